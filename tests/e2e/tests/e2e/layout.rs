//! The map in `docs/ARCHITECTURE.md` holds: which crate may name which, and who alone names a heavy
//! dependency.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::Scenario;
use serde_json::Value;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario { name: "layout::edges", run: edges }];

/// Which crates of ours a crate may name outside its tests. The binary may name all.
const MAY_NAME: &[(&str, &[&str])] = &[
    ("base2histogram", &[]),
    ("store-api", &[]),
    ("store-env", &["store-api"]),
    ("store-log", &["store-api", "store-env"]),
    ("store-mvcc", &["store-api"]),
    ("store-sled", &["store-api", "store-mvcc"]),
    ("store-backup", &["store-api", "store-mvcc"]),
    ("store-etcd", &["store-api"]),
    ("store-raft", &["store-api", "store-env", "store-log", "store-mvcc"]),
    (
        "store",
        &["store-api", "store-env", "store-mvcc", "store-sled", "store-backup", "store-etcd", "store-raft"],
    ),
    ("resources", &[]),
    ("apimachinery", &["resources"]),
    ("cron", &[]),
    ("kinds", &["resources", "apimachinery", "cron"]),
    ("auth", &["apimachinery"]),
    ("admission", &["resources", "apimachinery", "auth"]),
    ("registry", &["store-api", "apimachinery", "kinds", "auth"]),
    ("apiserver", &["store-api", "apimachinery", "kinds", "auth", "admission", "registry"]),
    ("client", &["resources"]),
    ("network", &[]),
    ("scheduler", &["client"]),
    ("controllers", &["client", "cron"]),
    ("kubelet", &["client", "network"]),
    ("proxy", &["client", "network"]),
    ("checker", &[]),
    ("sim", &["store-api", "store-env", "store-log", "store-mvcc", "store-raft", "checker"]),
    ("drill", &["client", "network", "checker"]),
    ("e2e", &["client", "network", "checker"]),
    // Measures the store without its door, too: three members in one process.
    ("bench", &["client", "store-api", "store-env", "store-raft"]),
];

/// The one product crate that names a dependency.
const ALONE: &[(&str, &str)] = &[
    ("openraft", "store-raft"),
    ("sled", "store-sled"),
    ("axum", "apiserver"),
    ("nftnl", "proxy"),
    ("nftnl-sys", "proxy"),
    ("containerd-client", "kubelet"),
    ("kube", "client"),
    ("rtnetlink", "network"),
];

fn edges() -> Result<()> {
    let output = Command::new(option_env!("CARGO").unwrap_or("cargo"))
        .args(["metadata", "--no-deps", "--offline", "--format-version", "1"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout)?;
    let mut names: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let own = package["name"].as_str().unwrap_or_default();
        let dependencies = package["dependencies"].as_array().into_iter().flatten();
        let normal = dependencies.filter(|dependency| dependency["kind"].is_null());
        let named = normal.filter_map(|dependency| dependency["name"].as_str()).map(str::to_owned);
        names.insert(own.to_owned(), named.collect());
    }
    let ours: BTreeSet<&String> = names.keys().collect();
    let mut wrong = Vec::new();
    for (crate_name, named) in names.iter().filter(|(name, _)| *name != "xebec") {
        let Some((_, allowed)) = MAY_NAME.iter().find(|(name, _)| name == crate_name) else {
            wrong.push(format!("{crate_name} is not on the map"));
            continue;
        };
        for other in named.iter().filter(|other| ours.contains(other) && !allowed.contains(&other.as_str())) {
            wrong.push(format!("{crate_name} names {other}"));
        }
    }
    for (dependency, owner) in ALONE {
        for (crate_name, _) in
            names.iter().filter(|(name, named)| *name != owner && named.contains(*dependency))
        {
            wrong.push(format!("{crate_name} names {dependency}, which is {owner}'s alone"));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}
