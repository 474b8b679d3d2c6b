//! Reads another program's table with `nft`, in the format of libnftables-json(5). Such a table is never changed: its
//! owner replaces it as a whole.

use client::json::{items, text};
use serde_json::Value;

use super::program::{self, ProgramError};
use super::trace::{self, Chains, Holds, Hook, Packet, Verdict};
use crate::nft::TableName;

/// The objects of one table.
pub(super) struct Listing(Vec<Value>);

impl Listing {
    pub(super) async fn read(table: &TableName) -> Result<Listing, ProgramError> {
        let args = ["--json", "--terse", "list", "table", table.family, table.name.as_str()];
        let text = program::run("nft", &args, "").await?;
        Listing::parse(&text).map_err(|error| ProgramError::Failed {
            command: format!("nft {}", args.join(" ")),
            reason: error.to_string(),
        })
    }

    pub(super) fn parse(text: &str) -> serde_json::Result<Listing> {
        let mut document: Value = serde_json::from_str(text)?;
        serde_json::from_value(document.get_mut("nftables").map(Value::take).unwrap_or_default()).map(Listing)
    }

    fn objects(&self, kind: &'static str) -> impl Iterator<Item = &Value> {
        self.0.iter().filter_map(move |object| object.get(kind))
    }

    /// Returns the names of the chains at a hook.
    pub(super) fn base_chains(&self) -> Vec<&str> {
        // Some versions of nft print a wrong name for a table's only flag, so any flag may mean `dormant`.
        let may_be_dormant =
            |table: &Value| table["flags"].is_string() || table["flags"].to_string().contains("dormant");
        if self.objects("table").any(may_be_dormant) {
            return Vec::new();
        }
        self.objects("chain")
            .filter(|chain| chain["hook"].is_string())
            .map(|chain| text(&chain["name"]))
            .collect()
    }

    /// Returns whether the base chain `name` is certain to drop `packet`.
    pub(super) fn drops(&self, name: &str, packet: &Packet) -> bool {
        let hook = match packet.hook {
            Hook::Input => "input",
            Hook::Forward => "forward",
        };
        let Some(base) = self.objects("chain").find(|chain| chain["name"] == name && chain["hook"] == hook)
        else {
            return false;
        };
        let mut chains = Chains::new();
        for rule in self.objects("rule") {
            chains.entry(text(&rule["chain"])).or_default().extend(steps(items(&rule["expr"]), packet));
        }
        trace::drops(&chains, name, base["policy"] == "drop")
    }
}

/// Returns the verdicts of one rule, and whether each applies to `packet`.
fn steps<'a>(statements: &'a [Value], packet: &Packet) -> Vec<(Holds, Verdict<'a>)> {
    let mut found = Vec::new();
    let mut holds = Holds::Yes;
    for statement in statements {
        if let Some(verdict) = verdict(statement) {
            found.push((holds, verdict));
        } else if let Some(condition) = statement.get("match") {
            let is_member = is_member(&condition["left"], &condition["right"], packet);
            let matches = match text(&condition["op"]) {
                "==" | "in" => is_member,
                "!=" => !is_member,
                _ => Holds::Maybe,
            };
            holds = holds.min(has_header(&condition["left"], packet)).min(matches);
        } else if let Some(entries) = statement["vmap"]["data"]["set"].as_array() {
            let key = &statement["vmap"]["key"];
            for entry in entries {
                let matches = has_header(key, packet).min(is_member(key, &entry[0], packet));
                found.push((holds.min(matches), verdict(&entry[1]).unwrap_or(Verdict::Accept)));
            }
        } else if statement.get("vmap").or(statement.get("xt")).is_some() {
            // A named map or an extension of iptables can have any verdict.
            holds = holds.min(Holds::Maybe);
            found.push((holds, Verdict::Accept));
        } else if statement.get("counter").or(statement.get("log")).is_none() {
            holds = holds.min(Holds::Maybe);
        }
    }
    found
}

fn verdict(statement: &Value) -> Option<Verdict<'_>> {
    let (kind, details) = statement.as_object()?.iter().next()?;
    match kind.as_str() {
        "accept" | "queue" => Some(Verdict::Accept),
        "drop" | "reject" => Some(Verdict::Drop),
        "return" => Some(Verdict::Return),
        "jump" => Some(Verdict::Jump(text(&details["target"]))),
        "goto" => Some(Verdict::Goto(text(&details["target"]))),
        _ => None,
    }
}

/// Returns whether the packet has the header that `field` is in. If not, even a negated match fails.
fn has_header(field: &Value, packet: &Packet) -> Holds {
    match text(&field["payload"]["protocol"]) {
        "ip6" | "icmp" | "icmpv6" | "igmp" | "esp" | "ah" => Holds::No,
        protocol @ ("tcp" | "udp" | "sctp") => packet.has_protocol(protocol),
        _ => Holds::Yes,
    }
}

/// Returns whether the packet's `field` is `value`, or is in it.
fn is_member(field: &Value, value: &Value, packet: &Packet) -> Holds {
    if let Some(members) = value.as_array().or(value["set"].as_array()) {
        return members.iter().map(|member| is_member(field, member, packet)).max().unwrap_or(Holds::No);
    }
    if let (Some(first), Some(last)) = (value["range"][0].as_u64(), value["range"][1].as_u64()) {
        return if field["payload"]["field"] == "dport" {
            packet.has_port(first..=last)
        } else {
            Holds::Maybe
        };
    }
    let literal = match value {
        Value::String(name) if !name.starts_with('@') => name.clone(),
        Value::Number(number) => number.to_string(),
        _ if value["prefix"].is_object() => {
            format!("{}/{}", text(&value["prefix"]["addr"]), value["prefix"]["len"])
        }
        _ => return Holds::Maybe,
    };
    match (text(&field["meta"]["key"]), text(&field["payload"]["field"]), text(&field["ct"]["key"])) {
        ("iif" | "iifname", ..) => trace::is_link(packet.input.as_deref(), &literal, '*'),
        ("oif" | "oifname", ..) => trace::is_link(packet.output.as_deref(), &literal, '*'),
        ("nfproto", ..) => (literal == "ipv4").into(),
        ("l4proto", ..) | (_, "protocol", _) => packet.has_protocol(&literal),
        (_, "saddr", _) => packet.source.are_in(&literal),
        (_, "daddr", _) => packet.destination.are_in(&literal),
        (_, "dport", _) => literal.parse().map_or(Holds::Maybe, |port| packet.has_port(port..=port)),
        (.., "state" | "status") => packet.has_state(&literal),
        _ => Holds::Maybe,
    }
}
