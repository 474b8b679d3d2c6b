//! The checks of the Pod Security Standards, with upstream's messages. The upstream counterpart is
//! `k8s.io/pod-security-admission/policy`.
//!
//! A restricted check can override a baseline check, in which case only the restricted one is reported.

use std::collections::BTreeSet;

use apimachinery::object;
use resources::json::{items, text};
use serde_json::Value;

use super::policy::{Level, Standard, Version};

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) reason: String,
    pub(super) detail: String,
}

impl Violation {
    fn new(reason: impl Into<String>, detail: impl Into<String>) -> Option<Violation> {
        Some(Violation { reason: reason.into(), detail: detail.into() })
    }
}

type Check = fn(&Pod<'_>, Version) -> Option<Violation>;

/// A check, the Kubernetes minor version that introduced it, and the baseline check that it overrides, if
/// any.
struct CheckEntry {
    id: &'static str,
    since: u32,
    overrides: &'static str,
    check: Check,
}

const fn row(id: &'static str, since: u32, check: Check) -> CheckEntry {
    CheckEntry { id, since, overrides: "", check }
}

const BASELINE: [CheckEntry; 12] = [
    row("appArmorProfile", 0, app_armor),
    row("capabilities_baseline", 0, capabilities_baseline),
    row("hostNamespaces", 0, host_namespaces),
    row("hostPathVolumes", 0, host_path),
    row("hostPorts", 0, host_ports),
    row("hostProbesAndHostLifecycle", 34, probe_hosts),
    row("privileged", 0, privileged),
    row("procMount", 0, proc_mount_baseline),
    row("seLinuxOptions", 0, selinux),
    row("seccompProfile_baseline", 19, seccomp_baseline),
    row("sysctls", 0, sysctls),
    row("windowsHostProcess", 0, windows_host_process),
];

const RESTRICTED: [CheckEntry; 7] = [
    row("allowPrivilegeEscalation", 8, escalation),
    CheckEntry {
        overrides: "capabilities_baseline",
        ..row("capabilities_restricted", 22, capabilities_restricted)
    },
    CheckEntry { overrides: "procMount", ..row("procMount_restricted", 35, proc_mount) },
    CheckEntry { overrides: "hostPathVolumes", ..row("restrictedVolumes", 0, volume_types) },
    row("runAsNonRoot", 0, non_root),
    row("runAsUser", 23, root_user),
    CheckEntry {
        overrides: "seccompProfile_baseline",
        ..row("seccompProfile_restricted", 19, seccomp_restricted)
    },
];

/// A pod or pod template.
pub(super) struct Pod<'a> {
    meta: &'a Value,
    spec: &'a Value,
}

/// Returns all violations of `standard` by a pod or pod template (an object with `metadata` and `spec`).
pub(super) fn violations(standard: Standard, pod: &Value) -> Vec<Violation> {
    let applies = |row: &&CheckEntry| standard.version >= Version::Minor(row.since);
    let restricted: Vec<&CheckEntry> = match standard.level {
        Level::Restricted => RESTRICTED.iter().filter(applies).collect(),
        Level::Baseline => Vec::new(),
        Level::Privileged => return Vec::new(),
    };
    let is_not_overridden = |row: &&CheckEntry| !restricted.iter().any(|strict| strict.overrides == row.id);
    let baseline = BASELINE.iter().filter(applies).filter(is_not_overridden);
    let pod = Pod { meta: pod, spec: &pod["spec"] };
    let all = baseline.chain(restricted.iter().copied());
    all.filter_map(|row| (row.check)(&pod, standard.version)).collect()
}

/// Formats violations with their details, for a rejection or warning.
pub(super) fn details(violations: &[Violation]) -> String {
    let display = violations.iter().map(|violation| format!("{} ({})", violation.reason, violation.detail));
    display.collect::<Vec<_>>().join(", ")
}

/// Formats violations without details, for the warning that lists existing pods.
pub(super) fn reasons(violations: &[Violation]) -> String {
    let reasons = violations.iter().map(|violation| violation.reason.as_str());
    reasons.collect::<Vec<_>>().join(", ")
}

impl Pod<'_> {
    /// Returns the init, regular and ephemeral containers, in upstream's order.
    fn containers(&self) -> impl Iterator<Item = &Value> {
        ["initContainers", "containers", "ephemeralContainers"]
            .into_iter()
            .flat_map(|list| items(&self.spec[list]))
    }

    fn names(&self, is_bad: impl Fn(&Value) -> bool) -> Vec<&str> {
        self.containers().filter(|container| is_bad(container)).map(|c| text(&c["name"])).collect()
    }

    fn is_windows(&self, version: Version) -> bool {
        version >= Version::Minor(25) && self.spec["os"]["name"] == "windows"
    }

    /// Returns whether the pod's root is an unprivileged user of the host, for which some checks are waived.
    fn has_user_namespace(&self, version: Version) -> bool {
        version >= Version::Minor(35) && self.spec["hostUsers"] == false
    }

    /// Finds forbidden values at `field` of a security context. Returns where they are set (such as `pod and
    /// containers "a", "b"`) and the values.
    fn setters(&self, field: &[&str], is_bad: impl Fn(&Value) -> bool) -> Option<(String, BTreeSet<String>)> {
        let value = |holder: &Value| {
            let found = field.iter().try_fold(&holder["securityContext"], |value, name| value.get(*name));
            found.filter(|value| !value.is_null() && is_bad(value)).cloned()
        };
        let mut values: BTreeSet<String> = self.containers().filter_map(value).map(|v| display(&v)).collect();
        let mut setters = Vec::new();
        if let Some(own) = value(self.spec) {
            setters.push("pod".to_owned());
            values.insert(display(&own));
        }
        let names = self.names(|container| value(container).is_some());
        if !names.is_empty() {
            setters.push(containers(&names));
        }
        (!setters.is_empty()).then(|| (setters.join(" and "), values))
    }
}

fn display(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn plural<'a>(one: &'a str, many: &'a str, count: usize) -> &'a str {
    if count == 1 { one } else { many }
}

fn quoted<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> String {
    names.into_iter().map(|name| format!("\"{}\"", name.as_ref())).collect::<Vec<_>>().join(", ")
}

fn containers(names: &[&str]) -> String {
    format!("{} {}", plural("container", "containers", names.len()), quoted(names))
}

fn app_armor(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
    let is_bad = |kind: &Value| !matches!(text(kind), "RuntimeDefault" | "Localhost");
    let (mut setters, mut values) = match pod.setters(&["appArmorProfile", "type"], is_bad) {
        Some((setters, values)) => (vec![setters], values.into_iter().map(|v| format!("\"{v}\"")).collect()),
        None => (Vec::new(), Vec::new()),
    };
    let is_allowed = |profile: &str| {
        profile.is_empty() || profile == "runtime/default" || profile.starts_with("localhost/")
    };
    let forbidden = object::annotations(pod.meta)
        .filter(|(key, profile)| key.starts_with(ANNOTATION) && !is_allowed(profile));
    let mut forbidden: Vec<String> = forbidden.map(|(key, profile)| format!("{key}=\"{profile}\"")).collect();
    forbidden.sort();
    if !forbidden.is_empty() {
        setters.push(plural("annotation", "annotations", forbidden.len()).to_owned());
        values.extend(forbidden);
    }
    if setters.is_empty() {
        return None;
    }
    let reason = plural("forbidden AppArmor profile", "forbidden AppArmor profiles", values.len());
    let detail =
        format!("{} must not set AppArmor profile type to {}", setters.join(" and "), values.join(", "));
    Violation::new(reason, detail)
}

fn added<'a>(container: &'a Value, allowed: &'a [&str]) -> impl Iterator<Item = &'a str> {
    let added = items(&container["securityContext"]["capabilities"]["add"]).iter().map(text);
    added.filter(|capability| !allowed.contains(capability))
}

fn forbidden_capabilities(pod: &Pod<'_>, allowed: &[&str]) -> Option<String> {
    let names = pod.names(|container| added(container, allowed).next().is_some());
    let capabilities: BTreeSet<&str> = pod.containers().flat_map(|c| added(c, allowed)).collect();
    (!names.is_empty()).then(|| {
        format!(
            "{} must not include {} in securityContext.capabilities.add",
            containers(&names),
            quoted(&capabilities)
        )
    })
}

fn capabilities_baseline(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    const ALLOWED: [&str; 13] = [
        "AUDIT_WRITE",
        "CHOWN",
        "DAC_OVERRIDE",
        "FOWNER",
        "FSETID",
        "KILL",
        "MKNOD",
        "NET_BIND_SERVICE",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_CHROOT",
    ];
    Violation::new("non-default capabilities", forbidden_capabilities(pod, &ALLOWED)?)
}

fn capabilities_restricted(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    if pod.is_windows(version) {
        return None;
    }
    let keeps_capabilities = |container: &Value| {
        !items(&container["securityContext"]["capabilities"]["drop"]).iter().any(|dropped| dropped == "ALL")
    };
    let names = pod.names(keeps_capabilities);
    let missing = (!names.is_empty())
        .then(|| format!("{} must set securityContext.capabilities.drop=[\"ALL\"]", containers(&names)));
    let details: Vec<String> =
        missing.into_iter().chain(forbidden_capabilities(pod, &["NET_BIND_SERVICE"])).collect();
    if details.is_empty() { None } else { Violation::new("unrestricted capabilities", details.join("; ")) }
}

fn host_namespaces(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let shared = ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|field| pod.spec[field] == true);
    let shared: Vec<String> = shared.map(|field| format!("{field}=true")).collect();
    if shared.is_empty() { None } else { Violation::new("host namespaces", shared.join(", ")) }
}

fn host_path(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let volumes = items(&pod.spec["volumes"]).iter().filter(|volume| !volume["hostPath"].is_null());
    let names: Vec<&str> = volumes.map(|volume| text(&volume["name"])).collect();
    if names.is_empty() {
        return None;
    }
    let detail = format!("{} {}", plural("volume", "volumes", names.len()), quoted(&names));
    Violation::new("hostPath volumes", detail)
}

fn host_ports(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let host_ports_of = |container: &Value| {
        let ports = items(&container["ports"]).iter().filter_map(|port| port["hostPort"].as_i64());
        ports.filter(|port| *port != 0).map(|port| port.to_string()).collect::<Vec<_>>()
    };
    let names = pod.names(|container| !host_ports_of(container).is_empty());
    let ports: BTreeSet<String> = pod.containers().flat_map(host_ports_of).collect();
    uses("hostPort", &names, ports)
}

fn uses(what: &str, names: &[&str], values: BTreeSet<String>) -> Option<Violation> {
    if names.is_empty() {
        return None;
    }
    let verb = plural("uses", "use", names.len());
    let many = format!("{what}s");
    let noun = plural(what, &many, values.len());
    let values = values.into_iter().collect::<Vec<_>>().join(", ");
    Violation::new(what, format!("{} {verb} {noun} {values}", containers(names)))
}

fn probe_hosts(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let hosts = |container: &Value| {
        let probes = ["livenessProbe", "readinessProbe", "startupProbe"].map(|probe| &container[probe]);
        let hooks = ["postStart", "preStop"].map(|hook| &container["lifecycle"][hook]);
        let handlers = probes.into_iter().chain(hooks);
        let hosts = handlers.flat_map(|handler| [&handler["httpGet"]["host"], &handler["tcpSocket"]["host"]]);
        hosts.map(text).filter(|host| !host.is_empty()).map(str::to_owned).collect::<Vec<_>>()
    };
    let names = pod.names(|container| !hosts(container).is_empty());
    let all: BTreeSet<String> = pod.containers().flat_map(hosts).collect();
    uses("probe or lifecycle host", &names, all)
}

fn privileged(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let names = pod.names(|container| container["securityContext"]["privileged"] == true);
    if names.is_empty() {
        return None;
    }
    let detail = format!("{} must not set securityContext.privileged=true", containers(&names));
    Violation::new("privileged", detail)
}

fn proc_mount_baseline(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    if pod.has_user_namespace(version) { None } else { proc_mount(pod, version) }
}

fn proc_mount(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let is_bad = |kind: &Value| kind != "Default";
    let names = pod.names(|container| {
        let kind = &container["securityContext"]["procMount"];
        !kind.is_null() && is_bad(kind)
    });
    let (_, values) = pod.setters(&["procMount"], is_bad)?;
    let detail =
        format!("{} must not set securityContext.procMount to {}", containers(&names), quoted(&values));
    Violation::new("procMount", detail)
}

fn selinux(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    let is_type = |kind: &str| {
        matches!(kind, "" | "container_t" | "container_init_t" | "container_kvm_t")
            || (kind == "container_engine_t" && version >= Version::Minor(31))
    };
    let is_set = |options: &Value, field: &str| !text(&options[field]).is_empty();
    let is_bad = |options: &Value| {
        !is_type(text(&options["type"])) || is_set(options, "user") || is_set(options, "role")
    };
    let (setters, _) = pod.setters(&["seLinuxOptions"], is_bad)?;
    let all: Vec<&Value> = std::iter::once(pod.spec)
        .chain(pod.containers())
        .map(|holder| &holder["securityContext"]["seLinuxOptions"])
        .collect();
    let types: BTreeSet<&str> =
        all.iter().map(|options| text(&options["type"])).filter(|kind| !is_type(kind)).collect();
    let mut bad = Vec::new();
    if !types.is_empty() {
        bad.push(format!("{} {}", plural("type", "types", types.len()), quoted(&types)));
    }
    for field in ["user", "role"] {
        if all.iter().any(|options| is_set(options, field)) {
            bad.push(format!("{field} may not be set"));
        }
    }
    let detail = format!("{setters} set forbidden securityContext.seLinuxOptions: {}", bad.join("; "));
    Violation::new("seLinuxOptions", detail)
}

fn is_bad_seccomp(kind: &Value) -> bool {
    !matches!(text(kind), "RuntimeDefault" | "Localhost")
}

fn seccomp_baseline(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let (setters, values) = pod.setters(&["seccompProfile", "type"], is_bad_seccomp)?;
    let detail = format!("{setters} must not set securityContext.seccompProfile.type to {}", quoted(&values));
    Violation::new("seccompProfile", detail)
}

fn seccomp_restricted(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    if pod.is_windows(version) {
        return None;
    }
    let explicit = seccomp_baseline(pod, version);
    if explicit.is_some() || !pod.spec["securityContext"]["seccompProfile"].is_null() {
        return explicit;
    }
    let names = pod.names(|container| container["securityContext"]["seccompProfile"].is_null());
    if names.is_empty() {
        return None;
    }
    let detail = format!(
        "pod or {} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"",
        containers(&names)
    );
    Violation::new("seccompProfile", detail)
}

fn sysctls(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    /// Safe sysctls, with the minor version that first allowed each.
    const ALLOWED: [(&str, u32); 14] = [
        ("kernel.shm_rmid_forced", 0),
        ("net.ipv4.ip_local_port_range", 0),
        ("net.ipv4.tcp_syncookies", 0),
        ("net.ipv4.ping_group_range", 0),
        ("net.ipv4.ip_unprivileged_port_start", 0),
        ("net.ipv4.ip_local_reserved_ports", 27),
        ("net.ipv4.tcp_keepalive_time", 29),
        ("net.ipv4.tcp_fin_timeout", 29),
        ("net.ipv4.tcp_keepalive_intvl", 29),
        ("net.ipv4.tcp_keepalive_probes", 29),
        ("net.ipv4.tcp_rmem", 32),
        ("net.ipv4.tcp_wmem", 32),
        ("net.ipv4.tcp_slow_start_after_idle", 37),
        ("net.ipv4.tcp_notsent_lowat", 37),
    ];
    let is_allowed =
        |name: &str| ALLOWED.iter().any(|(known, since)| *known == name && version >= Version::Minor(*since));
    let names = items(&pod.spec["securityContext"]["sysctls"]).iter().map(|sysctl| text(&sysctl["name"]));
    let forbidden: Vec<&str> = names.filter(|name| !is_allowed(name)).collect();
    if forbidden.is_empty() { None } else { Violation::new("forbidden sysctls", forbidden.join(", ")) }
}

fn windows_host_process(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let (setters, _) = pod.setters(&["windowsOptions", "hostProcess"], |value| value == true)?;
    let detail = format!("{setters} must not set securityContext.windowsOptions.hostProcess=true");
    Violation::new("hostProcess", detail)
}

fn escalation(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    let names = pod.names(|container| container["securityContext"]["allowPrivilegeEscalation"] != false);
    if names.is_empty() || pod.is_windows(version) {
        return None;
    }
    let detail = format!("{} must set securityContext.allowPrivilegeEscalation=false", containers(&names));
    Violation::new("allowPrivilegeEscalation != false", detail)
}

fn volume_types(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    const ALLOWED: [&str; 9] = [
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "ephemeral",
        "image",
        "persistentVolumeClaim",
        "projected",
        "secret",
    ];
    let mut names = Vec::new();
    let mut types = BTreeSet::new();
    for volume in items(&pod.spec["volumes"]) {
        let sources = volume.as_object().into_iter().flatten();
        let mut sources = sources.filter(|(key, value)| *key != "name" && !value.is_null());
        let source = sources.next().map_or("unknown", |(key, _)| key.as_str());
        if !ALLOWED.contains(&source) {
            names.push(text(&volume["name"]));
            types.insert(source);
        }
    }
    if names.is_empty() {
        return None;
    }
    let detail = format!(
        "{} {} {} {} {}",
        plural("volume", "volumes", names.len()),
        quoted(&names),
        plural("uses", "use", names.len()),
        plural("restricted volume type", "restricted volume types", types.len()),
        quoted(&types)
    );
    Violation::new("restricted volume types", detail)
}

fn non_root(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if pod.has_user_namespace(version) {
        return None;
    }
    if let Some((setters, _)) = pod.setters(&["runAsNonRoot"], |value| value == false) {
        let detail = format!("{setters} must not set securityContext.runAsNonRoot=false");
        return Violation::new(REASON, detail);
    }
    let names = pod.names(|container| container["securityContext"]["runAsNonRoot"].is_null());
    if names.is_empty() || pod.spec["securityContext"]["runAsNonRoot"] == true {
        return None;
    }
    let detail = format!("pod or {} must set securityContext.runAsNonRoot=true", containers(&names));
    Violation::new(REASON, detail)
}

fn root_user(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    if pod.has_user_namespace(version) {
        return None;
    }
    let (setters, _) = pod.setters(&["runAsUser"], |value| value == 0)?;
    Violation::new("runAsUser=0", format!("{setters} must not set runAsUser=0"))
}

#[cfg(test)]
mod tests;
