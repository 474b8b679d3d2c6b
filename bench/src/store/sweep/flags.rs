//! The flags of `xebec bench store`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum, value_parser};

use crate::results_dir::DEFAULT_DIR;
use crate::store::endpoint::Credentials;
use crate::store::ladder::RATE_MAX;
use crate::store::session::Generator;
use crate::store::workload::{KUBERNETES_WATCHERS, Layout, Share, Verb, Workload, parse_share};

/// Measure a store's latency at rising rates, and compare Xebec with etcd.
///
/// Without --endpoints, it starts members of Xebec on this host, and with --etcd also of etcd. Operations are sent at a
/// fixed rate, and latency counts from when each was due.
#[derive(Args, Clone, Debug)]
pub struct Store {
    /// Also start members of this etcd binary, and compare with them.
    #[arg(long, value_name = "BINARY", conflicts_with = "endpoints")]
    pub(super) etcd: Option<PathBuf>,
    /// Number of members to start for each system [default: 3].
    #[arg(long, value_parser = value_parser!(u8).range(1..=7))]
    pub(super) members: Option<u8>,
    /// Directory for the report, and for the data of those members.
    #[arg(long, default_value = DEFAULT_DIR)]
    pub(super) dir: PathBuf,
    #[command(flatten, next_help_heading = "A running store")]
    pub(super) running: Running,
    #[command(flatten, next_help_heading = "Workload")]
    pub(super) shape: Shape,
    #[command(flatten, next_help_heading = "Load")]
    pub(super) load: Load,
}

#[derive(Args, Clone, Debug)]
pub(super) struct Running {
    /// Measure the store at these client URLs.
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(super) endpoints: Vec<String>,
    /// Compare it with `xebec store` at these URLs, with the same credentials. `local` starts members on this host.
    #[arg(long, value_name = "URLS|local", value_delimiter = ',', requires = "endpoints")]
    pub(super) compare_with: Vec<String>,
    #[command(flatten)]
    pub(super) credentials: Credentials,
    /// Use only keys under this prefix, which must have none yet.
    #[arg(long, default_value = "/xebec-bench/", value_parser = NonEmptyStringValueParser::new())]
    pub(super) prefix: String,
    /// Stop before the store could grow by more than this [default: half of what its quota leaves].
    #[arg(long, value_name = "MIB", requires = "endpoints")]
    pub(super) max_write_mib: Option<u32>,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub(super) yes: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Preset {
    /// Lease renewals, the lives of pods and their Events, with three watches.
    Kubernetes,
}

#[derive(Args, Clone, Debug)]
pub(super) struct Shape {
    /// A predefined mix of operations and value sizes.
    #[arg(long, conflicts_with_all = ["mix", "value_size"])]
    workload: Option<Preset>,
    /// Weights of put, get, txn (compare-and-put), list (500 keys), create and delete, as in put=20,get=80.
    #[arg(long, value_delimiter = ',', default_value = "put", value_parser = parse_share)]
    mix: Vec<Share>,
    /// Number of keys, which are written before the first run.
    #[arg(long, alias = "key-space-size", default_value_t = 2_000, value_parser = value_parser!(u32).range(1..=10_000_000))]
    keys: u32,
    /// Size of a key after its prefix.
    #[arg(long, value_name = "BYTES", default_value_t = 8, value_parser = value_parser!(u16).range(8..))]
    key_size: u16,
    /// Size of a value.
    #[arg(long, alias = "val-size", value_name = "BYTES", default_value_t = 256, value_parser = value_parser!(u32).range(..=10 << 20))]
    value_size: u32,
    /// Number of watches that receive every write [default: 0, or 3 for the kubernetes workload].
    #[arg(long)]
    watchers: Option<u16>,
}

impl Shape {
    fn watchers(&self) -> usize {
        match (self.watchers, self.workload) {
            (Some(watchers), _) => watchers.into(),
            (None, Some(Preset::Kubernetes)) => KUBERNETES_WATCHERS,
            (None, None) => 0,
        }
    }

    pub(super) fn workload(&self, prefix: &str) -> Result<Workload> {
        let layout = Layout {
            prefix: prefix.to_owned(),
            keys: self.keys as usize,
            key_bytes: self.key_size.into(),
            watchers: self.watchers(),
        };
        match self.workload {
            Some(Preset::Kubernetes) => Ok(Workload::kubernetes(layout)),
            None => Workload::custom(layout, &self.mix, self.value_size as usize),
        }
    }

    pub(super) fn describe(&self) -> String {
        let share = |(verb, weight): &(Verb, u32)| format!("{verb:?}={weight}").to_lowercase();
        let mix = match self.workload {
            Some(Preset::Kubernetes) => "kubernetes".to_owned(),
            None => {
                let shares: Vec<String> = self.mix.iter().map(share).collect();
                format!("{} with values of {} bytes", shares.join(","), self.value_size)
            }
        };
        format!("workload: {mix}; {} keys of {} bytes; {} watches", self.keys, self.key_size, self.watchers())
    }
}

#[derive(Args, Clone, Debug)]
pub(super) struct Load {
    /// Operations per second to offer, as in 500,1000 [default: rising from 250 until the store saturates].
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u32).range(1..=i64::from(RATE_MAX)))]
    pub(super) rate: Vec<u32>,
    /// Length of each run.
    #[arg(long, default_value = "5s", value_parser = crate::parse_window)]
    duration: Duration,
    /// Number of runs of each system at each rate. A ratio needs three.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u8).range(1..))]
    pub(super) runs: u8,
    /// Highest p99 latency at which a rate counts as sustained.
    #[arg(long, value_name = "DURATION", default_value = "250ms", value_parser = parse_objective)]
    pub(super) max_p99: Duration,
    /// Number of clients, each with at most one operation in flight.
    #[arg(long, default_value_t = Generator::DEFAULT_CLIENTS, value_parser = value_parser!(u16).range(1..))]
    clients: u16,
    /// Number of threads for the clients [default: a quarter of the cores, from 1 to 4].
    #[arg(long, value_parser = value_parser!(u8).range(1..))]
    threads: Option<u8>,
}

impl Load {
    pub(super) fn generator(&self) -> Generator {
        let threads = self.threads.map_or_else(Generator::default_threads, usize::from);
        Generator { clients: self.clients.into(), threads, duration: self.duration }
    }

    pub(super) fn describe(&self) -> String {
        let Generator { clients, threads, duration } = self.generator();
        format!("{} run(s) of {duration:?} at each rate; {clients} clients on {threads} thread(s)", self.runs)
    }
}

fn parse_objective(text: &str) -> Result<Duration> {
    let objective = client::duration::parse(text)?;
    ensure!(!objective.is_zero(), "it must be above zero");
    Ok(objective)
}
