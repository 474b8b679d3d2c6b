//! A member process of either system.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use super::endpoint::Endpoint;
use crate::interrupt;

const POLL: Duration = Duration::from_millis(50);

/// The settings of a new member. Both systems accept etcd's flags.
pub(crate) struct Config<'a> {
    /// The data directory. The log is written beside it.
    pub(crate) data: &'a Path,
    pub(crate) client_port: u16,
    pub(crate) listen_peer_url: &'a str,
    /// The advertised peer URLs of all members.
    pub(crate) peer_urls: &'a [String],
    /// This member's position in `peer_urls`.
    pub(crate) index: usize,
}

/// A process that is killed on drop.
pub(crate) struct Member {
    child: Child,
    log: PathBuf,
    pub(crate) endpoint: Endpoint,
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
        self.child.wait().ok();
    }
}

impl Member {
    /// Runs `command`, which is `etcd` or `xebec store`, with the flags for `config`.
    pub(crate) fn start(mut command: Command, config: &Config<'_>) -> Result<Member> {
        let endpoint = Endpoint::loopback(config.client_port);
        let all: Vec<String> = (1..).zip(config.peer_urls).map(|(n, url)| format!("m{n}={url}")).collect();
        command.arg("--name").arg(format!("m{}", config.index + 1)).arg("--data-dir").arg(config.data);
        command.args(["--listen-client-urls", &endpoint.url, "--advertise-client-urls", &endpoint.url]);
        command.args(["--listen-peer-urls", config.listen_peer_url]);
        command.args(["--initial-advertise-peer-urls", &config.peer_urls[config.index]]);
        command.args(["--initial-cluster", &all.join(",")]);
        // Only the benchmark triggers compaction, and the quota is large enough for every workload.
        command.args(["--auto-compaction-retention", "0", "--quota-backend-bytes", "8589934592"]);
        // The host's settings describe its real member, whose files this one must not open.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with("ETCD_") || name.starts_with("XEBEC_")) {
                command.env_remove(name);
            }
        }
        command.env("XEBEC_CONFIG_FILE", "/dev/null").env("XEBEC_LOG", "warn,openraft=error");
        let log = config.data.with_extension("log");
        let file = File::options().create(true).append(true).open(&log)?;
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let child = command
            .spawn()
            .with_context(|| format!("failed to start {}", command.get_program().display()))?;
        Ok(Member { child, log, endpoint })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL without waiting.
    pub(crate) fn kill(&mut self) {
        // The process may already have exited.
        self.child.kill().ok();
    }

    pub(crate) fn wait_until_healthy(&mut self, timeout: Duration) -> Result<()> {
        let begun = Instant::now();
        while self.endpoint.get("/health").is_err() {
            interrupt::sleep(POLL)?;
            let problem = match self.child.try_wait()? {
                Some(status) => format!("ended with {status}"),
                None if begun.elapsed() > timeout => format!("was not healthy within {timeout:?}"),
                None => continue,
            };
            let log = fs::read_to_string(&self.log)?;
            bail!("a member {problem}; its log ends with {:?}", log.lines().last().unwrap_or_default());
        }
        Ok(())
    }
}

/// Returns ports that are currently unused.
pub(crate) fn free_ports(count: usize) -> Result<Vec<u16>> {
    let listeners: Result<Vec<TcpListener>, _> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    listeners?.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}
