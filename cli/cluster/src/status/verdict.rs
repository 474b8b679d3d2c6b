//! Judges the health of a cluster from its [`Report`].

use cluster_probes::Mutant;
use component_base::Impact;
use endpoints::pressure::{self, Shortage};
use serde::{Serialize, Serializer};

use crate::backup::recovery_key::SERVICE_FILE;
use crate::status::{MasterReport, Node, Report, SLOW, STANDBY, UNREACHABLE};

/// The lines about nodes that a report spells out. One fault can affect thousands.
const NODE_LINES_MAX: usize = 20;

/// The health of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing needs attention.
    Healthy,
    /// The cluster serves, but something needs attention.
    Degraded,
    /// A master refuses requests or responds slowly, or the controllers are far behind.
    Overloaded,
    /// The store refuses new data.
    Full,
    /// No master can serve.
    NoQuorum,
}

impl Verdict {
    /// Returns the word that `xebec status` prints.
    pub fn name(self) -> &'static str {
        match self {
            Verdict::Healthy => "healthy",
            Verdict::Degraded => "degraded",
            Verdict::Overloaded => "overloaded",
            Verdict::Full => "full",
            Verdict::NoQuorum => "no quorum",
        }
    }

    /// Returns the exit code of `xebec status`.
    pub fn exit_code(self) -> u8 {
        match self {
            Verdict::Healthy => 0,
            Verdict::Degraded | Verdict::Overloaded | Verdict::Full => 1,
            Verdict::NoQuorum => 2,
        }
    }
}

impl Serialize for Verdict {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// Returns the verdict and the reasons for it.
pub fn judge(report: &Report) -> (Verdict, Vec<String>) {
    let mut reasons =
        if Mutant::StatusMissesSecondCluster.is_active() { Vec::new() } else { report.disagreements.clone() };
    reasons.extend(report.members.iter().filter_map(master_problem));
    reasons.extend(report.members.iter().filter_map(leader_problem));
    if !Mutant::StatusIgnoresTasks.is_active() {
        reasons.extend(task_problems(&report.members, &[Impact::Degraded, Impact::Unready]));
    }
    let is_slow = report.members.iter().any(|member| member.role == SLOW);
    if !report.quorum && is_slow && may_have_quorum(&report.members) {
        reasons.push("the masters respond too slowly to confirm that they have a quorum".to_owned());
        return (Verdict::Overloaded, reasons);
    }
    if !report.quorum && report.members.iter().any(|member| member.role == STANDBY) {
        // A standby master has already reported what to do. Do not suggest `xebec recover`, because that would
        // supersede the restored cluster.
        return (Verdict::NoQuorum, reasons);
    }
    if !report.quorum {
        reasons.push(
            "to restore the quorum, start the stopped masters or repair the network between them; if most \
             masters are permanently lost, stop the others and run `xebec recover --plan`"
                .to_owned(),
        );
        return (Verdict::NoQuorum, reasons);
    }
    if report.leader_lease.is_none() {
        reasons.push("no reachable master holds the leader lease".to_owned());
    }
    if report.nodes.is_none() {
        reasons.push("the nodes could not be listed".to_owned());
    }
    reasons.extend(abridge(report.nodes.iter().flatten().flat_map(node_problems).collect()));
    let mut findings = pressure::findings(&report.pressures());
    findings.retain(|finding| finding.shortage != Shortage::NearlyFull);
    let verdict = match findings.first().map(|finding| finding.shortage) {
        Some(Shortage::Full) => Verdict::Full,
        Some(_) => Verdict::Overloaded,
        None if is_slow => Verdict::Overloaded,
        None if reasons.is_empty() => Verdict::Healthy,
        None => Verdict::Degraded,
    };
    // A shortage comes first, because it is the likely cause of the other problems.
    (verdict, findings.into_iter().map(|finding| finding.message).chain(reasons).collect())
}

/// Returns whether a majority of the masters runs and has not said that it lacks a leader.
fn may_have_quorum(members: &[MasterReport]) -> bool {
    let running = members.iter().filter(|member| member.role != UNREACHABLE && member.role != STANDBY);
    running.filter(|member| leader_problem(member).is_none()).count() > members.len() / 2
}

/// Returns advice about space, timeouts, backups, keys, certificates, settings and versions. None of it affects whether the
/// cluster serves, so it does not change the verdict.
pub fn warnings(report: &Report) -> Vec<String> {
    let members = &report.members;
    let mut findings = pressure::findings(&report.pressures());
    findings.retain(|finding| finding.shortage == Shortage::NearlyFull);
    let mut warnings: Vec<String> = findings.into_iter().map(|finding| finding.message).collect();
    warnings.extend(members.iter().filter_map(timeout_warning));
    warnings.extend(task_problems(members, &[Impact::Warning]));
    let backups: Vec<_> = members.iter().filter_map(|member| member.backups.as_ref()).collect();
    if !backups.is_empty() && backups.iter().all(|status| status.recovery_key.is_none()) {
        warnings.push(
            "backups fail without a recovery key; run `xebec snapshot new-recovery-key` once".to_owned(),
        );
    }
    warnings.extend(members.iter().filter_map(recovery_key_warning));
    warnings.extend(members.iter().filter_map(certificate_warning));
    for MasterReport { name, unchecked, .. } in members.iter().filter(|member| member.replica.is_some()) {
        warnings.extend(unchecked.iter().map(|(subject, error)| {
            format!("cannot check the {subject} of {name}: {error}; if this persists, check that master's log, load and disk")
        }));
    }
    let nodes = report.nodes.iter().flatten().filter(|node| node.ready);
    let lines = nodes.flat_map(|node| node.warnings.iter().map(|line| format!("node {}: {line}", node.name)));
    warnings.extend(abridge(lines.collect()));
    warnings.extend(settings_warning(members));
    warnings.extend(history_warning(members));
    // If no master has responded, the list may come from a kubeconfig that names only some of them.
    if members.len() == 2 && members.iter().any(|member| member.role != UNREACHABLE) {
        warnings.push("two masters stop serving if either fails; join a third".to_owned());
    }
    let mut versions = members.iter().filter_map(|member| member.version.as_ref());
    if versions.next().is_some_and(|first| versions.any(|other| other != first)) {
        warnings
            .push("the masters run different versions; finish the upgrade with `xebec upgrade`".to_owned());
    }
    warnings
}

/// This is no more than a warning, because a setting is changed by restarting one master after the other.
fn settings_warning(members: &[MasterReport]) -> Option<String> {
    let mut known = members.iter().filter_map(|member| Some((&member.name, member.endpoint.as_ref()?)));
    let (first, settings) = known.next()?;
    let (other, _) = known.find(|(_, own)| *own != settings)?;
    Some(format!(
        "{first} and {other} differ in shared settings such as --vip, which then depend on the leader; compare `endpoint` in \
         `xebec status -o json`, and restart all masters with the same flags"
    ))
}

fn history_warning(members: &[MasterReport]) -> Option<String> {
    let mut known = members.iter().filter_map(|member| Some((&member.name, member.history.as_ref()?)));
    let (first, limits) = known.next()?;
    let (other, own) = known.find(|(_, own)| *own != limits)?;
    Some(format!(
        "{first} has {limits}, but {other} has {own}; whichever leads drops the history beyond its limits, so restart \
         all masters with the same flags"
    ))
}

fn node_problems(node: &Node) -> Vec<String> {
    let name = &node.name;
    if node.ready {
        return node.problems.iter().map(|problem| format!("node {name} has {problem}")).collect();
    }
    // Its other conditions may be outdated.
    let error = node.error.as_deref().unwrap_or("it has not reported yet").trim_end_matches('.');
    vec![format!("node {name} is not ready: {error}; run `xebec doctor` on it")]
}

fn abridge(mut lines: Vec<String>) -> Vec<String> {
    if lines.len() > NODE_LINES_MAX {
        let more = lines.split_off(NODE_LINES_MAX).len();
        lines.push(format!("and {more} more about nodes, which `xebec status -o json` lists under `nodes`"));
    }
    lines
}

fn recovery_key_warning(member: &MasterReport) -> Option<String> {
    let (name, backups) = (&member.name, member.backups.as_ref()?);
    // A key that has been replaced no longer matters.
    let key =
        backups.uncollected_key.as_ref().filter(|key| backups.recovery_key.as_ref() == Some(&key.id))?;
    Some(if key.lost {
        format!(
            "nobody collected the recovery key before {name} rebooted, so backups cannot be restored onto new hosts; \
             unless you have a copy, run `xebec snapshot new-recovery-key`"
        )
    } else {
        format!(
            "nobody has collected the recovery key, which a reboot destroys; copy {SERVICE_FILE} from {name} to a safe \
             place, and delete it"
        )
    })
}

/// Names the certificate of a master that expires first, among those with a problem.
fn certificate_warning(member: &MasterReport) -> Option<String> {
    let name = &member.name;
    let first = member.certificates.iter().min_by_key(|certificate| certificate.expires)?;
    let until = first.expires.map(|end| format!(", valid until {}", end.strftime("%F"))).unwrap_or_default();
    let others = match member.certificates.len() - 1 {
        0 => String::new(),
        count => format!("; `xebec certs check` lists {count} more"),
    };
    let (path, problem) = (first.path.display(), first.problem.as_ref()?);
    Some(format!("certificate {path} of {name}{until}: {problem}{others}"))
}

/// Reports a fixed election timeout that is too short. Any other follows the latency by itself.
fn timeout_warning(member: &MasterReport) -> Option<String> {
    let replica = member.replica.as_ref()?;
    let (fixed, needed) = (replica.election_milliseconds, replica.needed_election_milliseconds);
    (needed / 2 > fixed).then(|| {
        format!(
            "the election timeout of {} is fixed at {fixed} ms, but latency calls for {needed} ms; restart it \
             without --election-timeout",
            member.name
        )
    })
}

fn leader_problem(member: &MasterReport) -> Option<String> {
    Some(format!("{} has no leader: {}", member.name, member.replica.as_ref()?.no_leader.as_ref()?))
}

/// Describes the background jobs with one of `impacts` that are not healthy, each with its remedy.
fn task_problems(members: &[MasterReport], impacts: &[Impact]) -> Vec<String> {
    let mut lines = Vec::new();
    for member in members {
        for task in &member.tasks {
            if let Some(problem) = &task.problem
                && impacts.contains(&task.impact)
            {
                lines.push(format!("task {} on {} has been {problem}", task.name, member.name));
            }
        }
    }
    lines
}

fn master_problem(member: &MasterReport) -> Option<String> {
    let name = &member.name;
    let error = member.error.as_deref().unwrap_or_default();
    match member.role.as_str() {
        UNREACHABLE => Some(format!("{name} is unreachable: {error}")),
        SLOW => Some(format!("{name} responds slowly; check the load of its host and its network")),
        _ if !member.ready => Some(format!("{name} is not ready: {error}")),
        "Learner" => Some(format!("{name} does not vote: it is still joining, or was removed")),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
