//! The filter table of iptables, which Docker and ufw use too.
//!
//! The cluster's rules are in chains of their own. A built-in chain jumps there only if it ends by dropping everything,
//! and only just before it does, so that `DOCKER-USER`, Docker's isolation and `ufw deny` still apply.

use network::Subnet;

use super::program::{self, ProgramError};
use super::trace::{self, Chains, Holds, Hook, Packet, Verdict};
use super::traffic::Bridge;

/// The built-in chains, and the suffixes of the cluster's. A name may have 28 characters.
const BUILT_IN: [(&str, &str); 3] = [("INPUT", "IN"), ("FORWARD", "FWD"), ("OUTPUT", "OUT")];
const CHAIN_PREFIX: &str = "XEBEC-";
/// The mark of a packet that a Service has translated and that will be masqueraded.
const SERVICE_MARK: &str = "0x4000/0x4000";

/// The two implementations of iptables. A host can have rules in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backend {
    Nft,
    Legacy,
}

/// Returns whether the calling thread's network namespace has a filter table of the legacy iptables.
pub(super) fn has_legacy_table() -> bool {
    let names = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names");
    names.is_ok_and(|names| names.lines().any(|name| name == "filter"))
}

impl Backend {
    pub(super) fn program(self) -> &'static str {
        match self {
            Backend::Nft => "iptables-nft",
            Backend::Legacy => "iptables-legacy",
        }
    }

    pub(super) async fn read(self) -> Result<Filter, ProgramError> {
        let text = self.run("save", &["-t", "filter"], "").await?;
        // A table of this name that was written with nft gives only a comment.
        if !text.lines().any(|line| line == "*filter") {
            return Err(ProgramError::Failed { command: format!("{}-save", self.program()), reason: text });
        }
        Ok(Filter::parse(&text))
    }

    /// Applies `script` to the filter table atomically.
    pub(super) async fn restore(self, script: &[String]) -> Result<(), ProgramError> {
        let input = format!("*filter\n{}\nCOMMIT\n", script.join("\n"));
        self.run("restore", &["--noflush", "--wait"], &input).await.map(drop)
    }

    async fn run(self, verb: &str, args: &[&str], input: &str) -> Result<String, ProgramError> {
        match program::run(&format!("{}-{verb}", self.program()), args, input).await {
            // A distribution with only one implementation may not name it.
            Err(ProgramError::Missing(_)) => program::run(&format!("iptables-{verb}"), args, input).await,
            result => result,
        }
    }
}

/// A filter table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Filter {
    chains: std::collections::BTreeMap<String, Chain>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Chain {
    is_policy_drop: bool,
    rules: Vec<Rule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Rule {
    /// The options before the target, without module names and comments.
    conditions: Vec<Condition>,
    target: String,
    is_goto: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    is_negated: bool,
    option: String,
    value: String,
}

impl Filter {
    /// Parses the output of `iptables-save`.
    pub(super) fn parse(text: &str) -> Filter {
        let mut filter = Filter::default();
        for line in text.lines() {
            match words(line).as_slice() {
                ["-A", chain, rest @ ..] => {
                    filter.chains.entry((*chain).to_owned()).or_default().rules.push(Rule::parse(rest));
                }
                [name, policy, ..] => {
                    if let Some(name) = name.strip_prefix(':') {
                        filter.chains.entry(name.to_owned()).or_default().is_policy_drop = *policy == "DROP";
                    }
                }
                _ => {}
            }
        }
        filter
    }

    /// A disabled ufw leaves its chains behind, but empty.
    pub(super) fn is_of_ufw(&self) -> bool {
        !self.rules("ufw-before-input").is_empty()
    }

    /// Returns the commands for `iptables-restore` that admit the traffic of `bridge`; none if it is admitted. Unless
    /// `has_written`, existing chains are rewritten.
    pub(super) fn admit(&self, bridge: &Bridge, cidr: Subnet, has_written: bool) -> Vec<String> {
        let mut script = Vec::new();
        for (built_in, suffix) in BUILT_IN {
            let own = own_chain(bridge, suffix);
            let rules = self.rules(built_in);
            let is_policy_drop = self.chains.get(built_in).is_some_and(|chain| chain.is_policy_drop);
            if !is_policy_drop && !rules.iter().any(|rule| self.drops_everything(rule)) {
                script.extend(self.remove_chain(built_in, &own));
                continue;
            }
            // Only the count is compared, because versions of iptables print a rule differently.
            let wanted = accepted(bridge, cidr, built_in);
            if !has_written || self.rules(&own).len() != wanted.len() {
                script.push(format!(":{own} - [0:0]"));
                script.extend(wanted.iter().map(|matches| format!("-A {own} {matches} -j ACCEPT")));
            }
            // ufw's last chains log a packet as blocked.
            let is_end = |rule: &Rule| self.drops_everything(rule) || rule.target.starts_with("ufw-after-");
            let end = rules.iter().position(is_end).unwrap_or(rules.len());
            let may_deny = |rule: &Rule| match self.verdict(rule) {
                Some(Verdict::Jump(chain) | Verdict::Goto(chain)) => !chain.starts_with(CHAIN_PREFIX),
                verdict => verdict == Some(Verdict::Drop),
            };
            let start = rules[..end].iter().rposition(may_deny).map_or(0, |last| last + 1);
            if !rules[start..end].iter().any(|rule| rule.is_jump_to(&own)) {
                let earlier = rules[..end].iter().filter(|rule| rule.is_jump_to(&own)).count();
                script.extend(self.remove_jumps(built_in, &own));
                script.push(format!("-I {built_in} {} -j {own}", end - earlier + 1));
            }
        }
        script
    }

    /// Returns the commands for `iptables-restore` that undo [`Filter::admit`].
    pub(super) fn remove(&self, bridge: &Bridge) -> Vec<String> {
        BUILT_IN
            .iter()
            .flat_map(|(built_in, suffix)| self.remove_chain(built_in, &own_chain(bridge, suffix)))
            .collect()
    }

    fn remove_chain(&self, built_in: &str, own: &str) -> Vec<String> {
        let mut script = self.remove_jumps(built_in, own);
        if self.chains.contains_key(own) {
            script.extend([format!("-F {own}"), format!("-X {own}")]);
        }
        script
    }

    fn remove_jumps(&self, built_in: &str, own: &str) -> Vec<String> {
        let jumps = self.rules(built_in).iter().filter(|rule| rule.is_jump_to(own));
        jumps.map(|_| format!("-D {built_in} -j {own}")).collect()
    }

    fn rules(&self, chain: &str) -> &[Rule] {
        self.chains.get(chain).map_or(&[], |chain| &chain.rules)
    }

    /// Returns whether no packet gets past `rule`, and the last resort is a drop.
    fn drops_everything(&self, rule: &Rule) -> bool {
        let is_plain_drop =
            |rule: &Rule| rule.conditions.is_empty() && self.verdict(rule) == Some(Verdict::Drop);
        let inner = self.rules(&rule.target);
        is_plain_drop(rule)
            || (rule.conditions.is_empty()
                && inner.last().is_some_and(is_plain_drop)
                && inner.iter().all(|rule| rule.target != "RETURN"))
    }

    fn verdict<'a>(&self, rule: &'a Rule) -> Option<Verdict<'a>> {
        match rule.target.as_str() {
            "ACCEPT" | "QUEUE" | "NFQUEUE" => Some(Verdict::Accept),
            "DROP" | "REJECT" => Some(Verdict::Drop),
            "RETURN" => Some(Verdict::Return),
            chain if rule.is_goto => Some(Verdict::Goto(chain)),
            chain if self.chains.contains_key(chain) => Some(Verdict::Jump(chain)),
            _ => None,
        }
    }

    /// Returns whether the table is certain to drop `packet`.
    pub(super) fn drops(&self, packet: &Packet) -> bool {
        let mut chains = Chains::new();
        for (name, chain) in &self.chains {
            let steps =
                chain.rules.iter().filter_map(|rule| Some((rule.matches(packet), self.verdict(rule)?)));
            chains.insert(name.as_str(), steps.collect());
        }
        let name = built_in(packet.hook);
        trace::drops(&chains, name, self.chains.get(name).is_some_and(|chain| chain.is_policy_drop))
    }
}

/// Returns the name of the chain at `hook`.
pub(super) fn built_in(hook: Hook) -> &'static str {
    match hook {
        Hook::Input => "INPUT",
        Hook::Forward => "FORWARD",
    }
}

fn own_chain(bridge: &Bridge, suffix: &str) -> String {
    format!("{CHAIN_PREFIX}{}-{suffix}", bridge.name())
}

/// Returns the matches of the packets that the chain `built_in` must accept.
pub(super) fn accepted(bridge: &Bridge, cidr: Subnet, built_in: &str) -> Vec<String> {
    let replies = "-m conntrack --ctstate RELATED,ESTABLISHED";
    // A Service's endpoint can be outside the pod CIDR, as one with `hostNetwork` is.
    let to_service = format!("-m mark --mark {SERVICE_MARK}");
    match (bridge, built_in) {
        (Bridge::Pods(name), "INPUT") => vec![format!("-s {cidr} -i {name}"), to_service],
        (Bridge::Pods(name), "FORWARD") => vec![
            format!("-s {cidr} -i {name}"),
            format!("-d {cidr}"),
            to_service,
            format!("-m conntrack --ctstate DNAT {replies}"),
        ],
        (Bridge::Pods(_), _) => vec![format!("-d {cidr}")],
        (Bridge::Hosts(name), "INPUT") => vec![format!("-i {name}")],
        (Bridge::Hosts(name), "FORWARD") => vec![format!("-i {name}"), format!("-o {name} {replies}")],
        (Bridge::Hosts(name), _) => vec![format!("-o {name}")],
    }
}

impl Rule {
    fn parse(words: &[&str]) -> Rule {
        let mut rule = Rule::default();
        let mut is_negated = false;
        for (index, &word) in words.iter().enumerate() {
            let value = words.get(index + 1).copied().unwrap_or_default().to_owned();
            match word {
                "-j" | "-g" => return Rule { target: value, is_goto: word == "-g", ..rule },
                "-m" | "--comment" => {}
                option if option.starts_with('-') => {
                    rule.conditions.push(Condition { is_negated, option: option.to_owned(), value });
                }
                _ => {}
            }
            is_negated = word == "!";
        }
        rule
    }

    fn is_jump_to(&self, chain: &str) -> bool {
        self.conditions.is_empty() && self.target == chain
    }

    fn matches(&self, packet: &Packet) -> Holds {
        self.conditions.iter().map(|condition| condition.holds(packet)).min().unwrap_or(Holds::Yes)
    }
}

impl Condition {
    fn holds(&self, packet: &Packet) -> Holds {
        let value = self.value.as_str();
        let any = |test: &dyn Fn(&str) -> Holds| value.split(',').map(test).max().unwrap_or(Holds::Maybe);
        let has_port = |text: &str| {
            let (first, last) = text.split_once(':').unwrap_or((text, text));
            match (first.parse(), last.parse()) {
                (Ok(first), Ok(last)) => packet.has_port(first..=last),
                _ => Holds::Maybe,
            }
        };
        let holds = match self.option.as_str() {
            "-i" => trace::is_link(packet.input.as_deref(), value, '+'),
            "-o" => trace::is_link(packet.output.as_deref(), value, '+'),
            "-s" => packet.source.are_in(value),
            "-d" => packet.destination.are_in(value),
            "-p" => packet.has_protocol(value),
            "--dport" | "--dports" => any(&has_port),
            "--ctstate" | "--state" => any(&|state| packet.has_state(state)),
            "--mark" if value == SERVICE_MARK => Holds::No,
            _ => Holds::Maybe,
        };
        if self.is_negated { !holds } else { holds }
    }
}

/// Splits a line at the spaces that are not in quotes. A quoted word keeps its quotes.
fn words(line: &str) -> Vec<&str> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let is_separator = |character: char| {
        is_quoted ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        character == ' ' && !is_quoted
    };
    line.split(is_separator).filter(|word| !word.is_empty()).collect()
}
