//! Seeded API clients, several per master, that record every request and response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use http::Method;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::Interval;
use tokio_util::sync::CancellationToken;

use crate::api::{Api, CONFIG_MAPS, config_map};
use crate::readers;
use crate::recorder::Recorder;

/// The client request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
const CLIENTS_PER_MASTER: u64 = 3;
const KEYS: u32 = 5;
/// The start of the names of all recorded objects.
pub(crate) const PREFIX: &str = "xebec-drill-";

/// Under a light load, clients create no more objects than this, because each recorded list holds them all.
const LIGHT_OBJECTS_MAX: u64 = 10;

/// How hard the clients work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// For drills that test the store.
    Heavy,
    /// For drills that last minutes, or leave the host to an application.
    Light,
    /// For the simulator, where requests take hardly any virtual time but cost real CPU time.
    Sparse,
    /// For thousands of simulated runs, which do not need to show steady service.
    Trickle,
}

impl Load {
    /// Returns the factor on the pauses between requests. A light load still shows steady service within seconds.
    pub(crate) fn slowdown(self) -> u32 {
        match self {
            Load::Heavy => 1,
            Load::Light => 6,
            Load::Sparse => 16,
            Load::Trickle => 96,
        }
    }
}

/// A client operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// A PUT, optionally conditional on a resourceVersion.
    Put {
        /// The object's name.
        key: String,
        /// The new value.
        value: String,
        /// The expected current version, or `None` for an unconditional update.
        expected: Option<Object>,
    },
    /// A POST.
    Create {
        /// The object's name.
        key: String,
        /// The initial value.
        value: String,
    },
    /// A GET without a resourceVersion: linearizable.
    Get {
        /// The object's name.
        key: String,
    },
    /// A LIST without a resourceVersion: linearizable.
    List,
}

/// One version of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The value.
    pub value: String,
    /// The resourceVersion.
    pub resource_version: u64,
}

/// The response to an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// A successful write, with the new resourceVersion.
    Wrote(u64),
    /// 409: the precondition failed.
    Conflict,
    /// The result of a GET.
    Object(Option<Object>),
    /// The result of a LIST: its resourceVersion and the objects by name.
    Objects(u64, BTreeMap<String, Object>),
    /// A definite failure.
    Rejected,
    /// An indeterminate result.
    Indeterminate,
}

/// A recorded request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The client ID.
    pub client: u64,
    /// The index of the master that received the request.
    pub master: usize,
    /// The invocation time.
    pub called: u64,
    /// The time of the response or the timeout.
    pub returned: u64,
    /// The operation.
    pub op: Op,
    /// The response.
    pub response: Response,
}

impl Request {
    /// Returns whether this is an acknowledged write.
    pub fn is_acknowledged_write(&self) -> bool {
        matches!(self.response, Response::Wrote(_))
    }

    /// Returns whether this is an acknowledged write or a successful read.
    pub fn is_acknowledged(&self) -> bool {
        matches!(self.response, Response::Wrote(_) | Response::Object(_) | Response::Objects(..))
    }
}

/// A handle to the running clients.
pub(crate) struct Traffic {
    tasks: JoinSet<Vec<Request>>,
    stop: CancellationToken,
}

impl Traffic {
    /// Starts the clients.
    pub(crate) fn start(apis: &[Arc<Api>], recorder: &Arc<Recorder>, load: Load, seed: u64) -> Traffic {
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let mut next_reader = apis.len() as u64 * CLIENTS_PER_MASTER;
        for (master, api) in apis.iter().enumerate() {
            let client = |id| Client {
                id,
                load,
                master,
                api: api.clone(),
                recorder: recorder.clone(),
                random: StdRng::seed_from_u64(seed.wrapping_mul(1_000).wrapping_add(id)),
                known: BTreeMap::new(),
                written: 0,
            };
            for number in 0..CLIENTS_PER_MASTER {
                tasks.spawn(client(master as u64 * CLIENTS_PER_MASTER + number).work(stop.clone()));
            }
            if load == Load::Heavy {
                for turns in readers::turns(REQUEST_TIMEOUT) {
                    tasks.spawn(client(next_reader).keep_reading(turns, stop.clone()));
                    next_reader += 1;
                }
            }
        }
        Traffic { tasks, stop }
    }

    /// Stops the clients and returns their requests.
    pub(crate) async fn stop(mut self) -> Result<Vec<Request>> {
        self.stop.cancel();
        let mut requests = Vec::new();
        while let Some(more) = self.tasks.join_next().await {
            requests.extend(more?);
        }
        Ok(requests)
    }
}

struct Client {
    id: u64,
    load: Load,
    master: usize,
    api: Arc<Api>,
    recorder: Arc<Recorder>,
    random: StdRng,
    /// The last observed version of each object.
    known: BTreeMap<String, Object>,
    written: u64,
}

impl Client {
    async fn work(mut self, stop: CancellationToken) -> Vec<Request> {
        let mut requests = Vec::new();
        loop {
            let pause = Duration::from_millis(self.random.random_range(5..40)) * self.load.slowdown();
            if stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return requests;
            }
            self.recorder.await_end_of_lull().await;
            let op = self.choose();
            requests.push(self.send(op).await);
        }
    }

    async fn keep_reading(mut self, mut turns: Interval, stop: CancellationToken) -> Vec<Request> {
        let mut requests = Vec::new();
        while stop.run_until_cancelled(turns.tick()).await.is_some() {
            let key = self.choose_key();
            requests.push(self.send(Op::Get { key }).await);
        }
        requests
    }

    async fn send(&mut self, op: Op) -> Request {
        let called = self.recorder.now();
        let response = execute(&self.api, &op, REQUEST_TIMEOUT).await;
        let returned = self.recorder.now();
        self.learn(&op, &response);
        let is_write = matches!(op, Op::Put { .. } | Op::Create { .. });
        let request = Request { client: self.id, master: self.master, called, returned, op, response };
        if request.response != Response::Conflict {
            self.recorder.observe(self.master, called..returned, is_write, request.is_acknowledged());
        }
        request
    }

    fn choose_key(&mut self) -> String {
        format!("{PREFIX}k{}", self.random.random_range(0..KEYS))
    }

    fn choose(&mut self) -> Op {
        let mut key = self.choose_key();
        self.written += 1;
        let value = format!("{}-{}", self.id, self.written);
        match self.random.random_range(0..100) {
            0..20 => Op::List,
            20..45 => Op::Get { key },
            45..50 => {
                // Derive the name from the clock so that clients of all masters race to create it.
                let mut second = self.recorder.now() / 1_000_000_000;
                if self.load != Load::Heavy {
                    second %= LIGHT_OBJECTS_MAX;
                }
                key = format!("{PREFIX}new{second}");
                Op::Create { key, value }
            }
            50..60 => Op::Put { key, value, expected: None },
            _ => match self.known.get(&key).cloned() {
                Some(expected) => Op::Put { key, value, expected: Some(expected) },
                None => Op::Create { key, value },
            },
        }
    }

    fn learn(&mut self, op: &Op, response: &Response) {
        match (op, response) {
            (Op::Put { key, value, .. } | Op::Create { key, value }, Response::Wrote(version)) => {
                let object = Object { value: value.clone(), resource_version: *version };
                self.known.insert(key.clone(), object);
            }
            (Op::Get { key }, Response::Object(Some(object))) => {
                self.known.insert(key.clone(), object.clone());
            }
            (Op::List, Response::Objects(_, objects)) => self.known.clone_from(objects),
            _ => {}
        }
    }
}

/// Sends a request once.
pub(crate) async fn execute(api: &Api, op: &Op, timeout: Duration) -> Response {
    let (method, path, body) = match op {
        Op::Put { key, value, expected } => {
            let version = expected.as_ref().map(|object| object.resource_version);
            (Method::PUT, format!("{CONFIG_MAPS}/{key}"), Some(config_map(key, value, version)))
        }
        Op::Create { key, value } => {
            (Method::POST, CONFIG_MAPS.to_owned(), Some(config_map(key, value, None)))
        }
        Op::Get { key } => (Method::GET, format!("{CONFIG_MAPS}/{key}"), None),
        Op::List => (Method::GET, CONFIG_MAPS.to_owned(), None),
    };
    let response = api.request(method, &path, body.as_ref(), timeout).await;
    let Some((status, body)) = response else { return Response::Indeterminate };
    let body: Value = serde_json::from_str(&body).unwrap_or_default();
    classify(op, status, &body).unwrap_or(Response::Indeterminate)
}

/// Classifies a response, or returns `None` if it is indeterminate.
fn classify(op: &Op, status: u16, body: &Value) -> Option<Response> {
    let write = matches!(op, Op::Put { .. } | Op::Create { .. });
    Some(match (op, status) {
        (_, 200 | 201) if write => Response::Wrote(resource_version(body)?),
        // For an unconditional update, 409 means only that the server ran out of retries.
        (Op::Put { expected: None, .. }, 409) => Response::Rejected,
        (_, 409) if write => Response::Conflict,
        (Op::Get { .. }, 200) => Response::Object(Some(object(body)?)),
        (Op::Get { .. }, 404) => Response::Object(None),
        (Op::List, 200) => {
            let items = body["items"].as_array()?.iter();
            let ours = items.filter_map(|item| Some((item["metadata"]["name"].as_str()?, item)));
            let ours = ours.filter(|(name, _)| name.starts_with(PREFIX));
            let objects = ours.map(|(name, item)| Some((name.to_owned(), object(item)?)));
            Response::Objects(resource_version(body)?, objects.collect::<Option<_>>()?)
        }
        (_, 400..500) => Response::Rejected,
        _ => return None,
    })
}

/// Extracts the value and resourceVersion of a ConfigMap.
pub(crate) fn object(body: &Value) -> Option<Object> {
    let value = body["data"]["value"].as_str()?.to_owned();
    Some(Object { value, resource_version: resource_version(body)? })
}

/// Returns the resourceVersion of an object or a list.
pub fn resource_version(body: &Value) -> Option<u64> {
    body["metadata"]["resourceVersion"].as_str()?.parse().ok()
}
