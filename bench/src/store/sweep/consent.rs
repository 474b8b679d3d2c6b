//! What precedes the first write to a user's store: read-only checks, the plan and a question.

use std::io::Write;

use anyhow::{Context, Result, bail, ensure};

use super::flags::{Running, Store};
use crate::store::endpoint::Endpoint;
use crate::store::session::{Owner, Subject, count_keys};

const SIZE_METRICS: [&str; 2] = ["etcd_server_quota_backend_bytes", "etcd_mvcc_db_total_size_in_bytes"];

/// Checks that every endpoint serves and that the prefix is unused, and sets the write budget.
pub(super) fn inspect(urls: &[String], flags: &Running) -> Result<Subject> {
    let prefix = &flags.prefix;
    let mut subject = Subject { endpoints: Vec::new(), owner: Owner::User, budget_bytes: u64::MAX };
    for url in urls {
        let endpoint = Endpoint::parse(url, &flags.credentials)?;
        let keys = count_keys(&endpoint, prefix).with_context(|| {
            format!("failed to read {prefix} (check the URL, --cacert, --cert and --user)")
        })?;
        ensure!(keys == 0, "{url} already has {keys} key(s) under {prefix}; choose an unused --prefix");
        // A store that reaches its quota rejects everyone's writes until an operator steps in.
        let budget = match flags.max_write_mib {
            Some(mib) => u64::from(mib) << 20,
            None => free_quota(&endpoint)? / 2,
        };
        subject.budget_bytes = subject.budget_bytes.min(budget);
        subject.endpoints.push(endpoint);
    }
    Ok(subject)
}

fn free_quota(endpoint: &Endpoint) -> Result<u64> {
    // The status has the quota only from etcd 3.6 on, and may require the root role.
    if let Ok(status) = endpoint.status()
        && status.db_size_quota > 0
    {
        return Ok(status.db_size_quota.saturating_sub(status.db_size).max(0) as u64);
    }
    match endpoint.metrics(SIZE_METRICS) {
        [Some(quota @ 1..), Some(size)] => Ok(quota.saturating_sub(size)),
        _ => bail!("{} reports no quota; say how much it may grow with --max-write-mib", endpoint.url),
    }
}

/// Shows what will be done to `stores` under `prefix`, and fails unless the user agrees.
pub(super) fn ask(stores: &[&Subject], prefix: &str, flags: &Store, out: &mut dyn Write) -> Result<()> {
    let load = match flags.load.rate.iter().max() {
        Some(rate) => {
            format!("Send up to {rate} operations a second, which may slow down its other clients.")
        }
        None => "Raise the load until it saturates, which will slow down its other clients.".to_owned(),
    };
    for store in stores {
        let budget = store.budget_bytes >> 20;
        writeln!(out, "Plan for {}:", urls(store))?;
        writeln!(out, "  1. Read and write only under {prefix}.")?;
        writeln!(out, "  2. {load}")?;
        writeln!(
            out,
            "  3. Delete those keys. Their history, which is capped at {budget} MiB, stays until the store is compacted."
        )?;
    }
    if flags.running.yes {
        return Ok(());
    }
    writeln!(out, "Continue? [y/N]")?;
    let mut response = String::new();
    std::io::stdin().read_line(&mut response)?;
    ensure!(
        matches!(response.trim(), "y" | "Y" | "yes"),
        "canceled; nothing was written (--yes skips the question)"
    );
    Ok(())
}

pub(super) fn urls(store: &Subject) -> String {
    store.endpoints.iter().map(|endpoint| endpoint.url.as_str()).collect::<Vec<_>>().join(",")
}
