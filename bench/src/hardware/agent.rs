//! The part of `xebec bench hardware` that runs on each host.
//!
//! It prints a greeting, and answers each line of standard input, a [`Request`], with one line, a [`Response`]. When its
//! input ends, for whatever reason, it stops its member and deletes its files.

use std::fs::{self, Permissions};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::TempDir;
use testbed::ports::free_url;
use testbed::store::{ClusterState, Member, initial_cluster, name};

use super::probe::{self, Echo};
use crate::interrupt;
use crate::store::endpoint::Endpoint;
use crate::store::member::{program, wait_until_healthy};
use crate::store::session::{Generator, Owner, Session, Subject};
use crate::store::workload::{KUBERNETES_WATCHERS, Layout, Workload};

/// The first line of output is this and the version. A login script may print other lines before it.
pub(super) const GREETING: &str = "xebec bench agent ";
/// Members form a cluster within 30 s even if fsync takes a second.
const START_WAIT: Duration = Duration::from_secs(45);
/// Few enough keys of each kind that a slow disk writes them in seconds.
const KEYS: usize = 500;
const POLL: Duration = Duration::from_millis(100);

/// The steps of a survey, in order.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Listens for pings on `address`, and returns the `Machine`.
    Probe { dir: PathBuf, address: SocketAddr, window: Duration },
    /// Returns the `Distribution` of round trips.
    Ping { peer: SocketAddr, window: Duration },
    /// Starts a member in place of the ping listener, and returns whether it leads.
    Start { peers: Vec<SocketAddr>, identity: Identity },
    /// Writes the initial keys.
    Prepare { budget_bytes: u64, window: Duration },
    /// Returns a `Trial`, or null if it would exceed the budget.
    Run { rate: u32 },
}

#[derive(Serialize, Deserialize)]
pub(super) enum Response {
    Done(Value),
    Failed(String),
}

/// The PEM files with which the members of one survey authenticate each other.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Identity {
    ca: String,
    certificate: String,
    key: String,
}

impl Identity {
    pub(super) fn generate(peers: &[SocketAddr]) -> Result<Identity> {
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(DnType::CommonName, "xebec-bench-ca");
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let addresses: Vec<String> = peers.iter().map(|peer| peer.ip().to_string()).collect();
        let certificate = CertificateParams::new(addresses)?.signed_by(&key, &ca)?;
        Ok(Identity { ca: ca.pem(), certificate: certificate.pem(), key: key.serialize_pem() })
    }
}

/// What the steps so far have set up. The member is dropped before its directory.
#[derive(Default)]
struct Agent {
    echo: Option<(SocketAddr, Echo)>,
    session: Option<Session>,
    member: Option<Member>,
    scratch: Option<TempDir>,
}

/// Serves until standard input ends or a signal arrives.
pub(super) fn serve(out: &mut dyn Write) -> Result<()> {
    interrupt::catch_signals()?;
    let (sender, requests) = mpsc::sync_channel(1);
    // A thread of its own notices the end of the input also during a step.
    std::thread::spawn(move || {
        std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.send(line)).ok();
        interrupt::raise();
    });
    writeln!(out, "{GREETING}{}", env!("CARGO_PKG_VERSION"))?;
    let mut agent = Agent::default();
    while interrupt::check().is_ok() {
        let Ok(line) = requests.recv_timeout(POLL) else { continue };
        let response = match agent.handle(serde_json::from_value(line.parse()?)?) {
            Ok(value) => Response::Done(value),
            Err(error) => Response::Failed(format!("{error:#}")),
        };
        if interrupt::check().is_ok() {
            writeln!(out, "{}", json!(response))?;
        }
    }
    Ok(())
}

impl Agent {
    fn handle(&mut self, request: Request) -> Result<Value> {
        match request {
            Request::Probe { dir, address, window } => {
                let scratch = self.scratch.insert(create_scratch(&dir)?);
                self.echo = Some((address, Echo::listen(address)?));
                Ok(json!(probe::machine(scratch.path(), window)?))
            }
            Request::Ping { peer, window } => Ok(json!(probe::round_trip(peer, window)?)),
            Request::Start { peers, identity } => Ok(json!(self.start(&peers, &identity)?)),
            Request::Prepare { budget_bytes, window } => Ok(json!(self.prepare(budget_bytes, window)?)),
            Request::Run { rate } => {
                let session = self.session.as_mut().context("the store is not prepared")?;
                if session.check_budget(rate, 1).is_err() {
                    return Ok(Value::Null);
                }
                Ok(json!(session.run(rate)?))
            }
        }
    }

    fn start(&mut self, peers: &[SocketAddr], identity: &Identity) -> Result<bool> {
        let dir = self.scratch.as_ref().context("the host was not probed")?.path();
        let (address, echo) = self.echo.take().context("a member was already started")?;
        let client_url = free_url("http")?;
        echo.stop();
        let mut program = program(&std::env::current_exe()?, false);
        for (flag, pem) in [
            ("peer-trusted-ca-file", &identity.ca),
            ("peer-cert-file", &identity.certificate),
            ("peer-key-file", &identity.key),
        ] {
            fs::write(dir.join(flag), pem)?;
            program.add_file(&format!("--{flag}"), &dir.join(flag));
        }
        let describe = |(index, peer)| {
            Member::new(&name(index), dir.join("member"), client_url.clone(), format!("https://{peer}"))
        };
        let mut members: Vec<Member> = peers.iter().enumerate().map(describe).collect();
        let cluster = initial_cluster(&members);
        let index = peers.iter().position(|peer| *peer == address).context("this host is not a peer")?;
        let member = self.member.insert(members.swap_remove(index));
        member.start(&program, &cluster, ClusterState::New)?;
        wait_until_healthy(member, START_WAIT)?;
        Endpoint::of(member).is_leader()
    }

    fn prepare(&mut self, budget_bytes: u64, duration: Duration) -> Result<()> {
        let member = self.member.as_ref().context("no member was started")?;
        let subject =
            Subject { endpoints: vec![Endpoint::of(member)], owner: Owner::Benchmark, budget_bytes };
        let layout =
            Layout { prefix: "/bench/".to_owned(), keys: KEYS, key_bytes: 32, watchers: KUBERNETES_WATCHERS };
        let generator = Generator {
            clients: Generator::DEFAULT_CLIENTS.into(),
            threads: Generator::default_threads(),
            duration,
        };
        self.session.insert(Session::new(subject, Workload::kubernetes(layout), generator)).prepare(None)
    }
}

fn create_scratch(dir: &Path) -> Result<TempDir> {
    // Private, because it will hold the members' key.
    let created = tempfile::Builder::new()
        .prefix("xebec-bench-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(dir);
    created.with_context(|| format!("--dir {} must be an existing, writable directory", dir.display()))
}
