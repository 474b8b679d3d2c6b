//! What a master is short of, and who causes that. It is a part of the master's status. `xebec status` and the dashboard
//! both describe it with [`findings`].

use serde::{Deserialize, Serialize};

/// The most consumers that a report names.
pub const CONSUMERS_MAX: usize = 5;
/// The use of the quota from which a store is nearly full.
const NEARLY_FULL_PERCENT: u64 = 80;

/// What one master is short of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Pressure {
    /// Present while the master refuses requests, or keeps delaying them, because it cannot serve all of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overload: Option<Overload>,
    /// Present while work has been waiting long for its scheduler or controllers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog: Option<Backlog>,
    /// The use of its store.
    pub space: Space,
    /// Present during a NOSPACE alarm. It is `Full` on the leader, whose alarm stops the writes of all masters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<Shortage>,
}

/// A client, a namespace or a resource, and how much it uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consumer {
    /// A phrase such as `user alice`, `namespace shop` or `secrets in namespace shop`.
    pub name: String,
    /// How much it uses. The field that holds the list gives the unit.
    pub amount: u64,
}

/// Requests that exceed a master's capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Overload {
    /// The clients that cause it, the largest first, in requests that wait or were refused during this overload.
    pub clients: Vec<Consumer>,
}

/// Work that waits for the scheduler or the controllers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Backlog {
    /// The number of waiting objects.
    pub items: u64,
    /// How long the oldest has waited.
    pub oldest_seconds: u64,
    /// The namespaces with the most waiting objects, the largest first.
    pub namespaces: Vec<Consumer>,
}

/// The use of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Space {
    /// The bytes that count toward the quota.
    pub used_bytes: u64,
    /// The quota. Zero if the master is of a release that does not report it.
    pub quota_bytes: u64,
    /// Whether writes that need more space are refused.
    pub full: bool,
    /// What takes the most space, the largest first, in bytes.
    pub largest: Vec<Consumer>,
}

impl Space {
    /// Returns whether the store should get more room soon. A full store is nearly full too.
    pub fn is_nearly_full(&self) -> bool {
        self.full || (self.quota_bytes > 0 && self.used_bytes >= self.quota_bytes / 100 * NEARLY_FULL_PERCENT)
    }

    /// Describes the use, as in `12.0 MiB of 64.0 MiB`.
    pub fn usage(&self) -> String {
        format!("{} of {}", mebibytes(self.used_bytes), mebibytes(self.quota_bytes))
    }
}

/// The ways in which a cluster can be short of something, from the least to the most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Shortage {
    /// The store still accepts all writes.
    NearlyFull,
    /// Requests are refused, or controllers are late.
    Overloaded,
    /// The store refuses writes that need more space.
    Full,
}

/// A shortage in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Its kind.
    pub shortage: Shortage,
    /// One line with the cause and the remedy.
    pub message: String,
}

/// Describes the shortages of a cluster, the most severe first, from each master's name and report.
pub fn findings(masters: &[(&str, &Pressure)]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, pressure) in masters {
        if let Some(overload) = &pressure.overload {
            let clients = name_consumers(", mostly those of", &overload.clients, |count| count.to_string());
            let message = format!(
                "{name} is overloaded and delays or refuses requests{clients}; slow the clients down, or give the masters more CPU"
            );
            findings.push(Finding { shortage: Shortage::Overloaded, message });
        }
        if let Some(Backlog { items, oldest_seconds, namespaces }) = &pressure.backlog {
            let namespaces = name_consumers(", mostly in", namespaces, |count| count.to_string());
            let message = format!(
                "the controllers on {name} are behind: {items} objects have waited for up to {oldest_seconds}s{namespaces}; \
                 wait, or delete the objects that are not wanted"
            );
            findings.push(Finding { shortage: Shortage::Overloaded, message });
        }
        if let Some(shortage) = pressure.disk {
            let state = match shortage {
                Shortage::Full => "the store refuses new data for lack of disk space; check every master",
                _ => &format!("{name} lacks disk space; check it"),
            };
            let message =
                format!("NOSPACE alarm: {state} with `df -h`, and make room for its data directory");
            findings.push(Finding { shortage, message });
        }
    }
    findings.extend(fullest(masters).and_then(space_finding));
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.shortage));
    findings
}

/// Returns the report with the least room. All masters hold the same objects, so one stands for the cluster.
pub fn fullest<'a>(masters: &[(&str, &'a Pressure)]) -> Option<&'a Space> {
    let reported = masters.iter().map(|(_, pressure)| &pressure.space).filter(|space| space.quota_bytes > 0);
    reported.min_by_key(|space| (!space.full, space.quota_bytes.saturating_sub(space.used_bytes)))
}

fn space_finding(space: &Space) -> Option<Finding> {
    let (shortage, state) = if space.full {
        (Shortage::Full, "full and refuses new data")
    } else if space.is_nearly_full() {
        (Shortage::NearlyFull, "nearly full")
    } else {
        return None;
    };
    let (usage, largest) = (space.usage(), name_consumers(", mostly", &space.largest, mebibytes));
    let message = format!(
        "the store is {state}: it holds {usage}{largest}; delete objects, or give every master more memory"
    );
    Some(Finding { shortage, message })
}

/// Lists the consumers after `introduction`, apart from those that use less than a tenth of what the first does.
fn name_consumers(introduction: &str, consumers: &[Consumer], unit: fn(u64) -> String) -> String {
    let Some(first) = consumers.first() else { return String::new() };
    let large = consumers.iter().take(CONSUMERS_MAX).filter(|consumer| consumer.amount >= first.amount / 10);
    let names: Vec<String> =
        large.map(|consumer| format!("{} ({})", consumer.name, unit(consumer.amount))).collect();
    format!("{introduction} {}", names.join(", "))
}

/// Formats a size, as in `1.5 MiB`.
pub fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / 1_048_576.0)
}
