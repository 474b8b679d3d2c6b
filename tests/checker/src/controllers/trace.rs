//! What is recorded about a controller. Times are nanoseconds since the start of the run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

/// An object, or a collection if `name` is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectName {
    /// The resource with its group, such as `deployments.apps`.
    pub resource: String,
    /// The namespace, if any.
    pub namespace: String,
    /// The name.
    pub name: String,
}

impl ObjectName {
    /// Returns the resource without its group.
    pub fn plural(&self) -> &str {
        self.resource.split_once('.').map_or(&self.resource, |(plural, _)| plural)
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.plural())?;
        if !self.name.is_empty() {
            write!(f, "/{}", self.name)?;
        }
        match self.namespace.as_str() {
            "" | "default" => Ok(()),
            namespace => write!(f, " in {namespace}"),
        }
    }
}

/// A request of the controller.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The process that sent it. Each start has the next number.
    pub replica: usize,
    /// The number of steps of the workload that had begun.
    pub step: usize,
    /// The verb, as in RBAC.
    pub verb: &'static str,
    /// What it addresses.
    pub target: ObjectName,
    /// The subresource, if any.
    pub subresource: String,
    /// The time of its arrival.
    pub called: u64,
    /// The status of the response, if one was sent.
    pub code: Option<u16>,
    /// What a fault did to it.
    pub fault: Option<String>,
}

impl Request {
    /// Returns whether the request asks for a change.
    pub fn is_write(&self) -> bool {
        !matches!(self.verb, "get" | "list" | "watch")
    }
}

/// Who made a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Author {
    /// The controller, by the request at this index.
    Controller(usize),
    /// The manifests or a step.
    Workload,
    /// The harness, to cause a conflict.
    Nemesis,
    /// A built-in controller, such as the garbage collector.
    Cluster,
}

/// The kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The object is new.
    Created,
    /// The object existed before, and still does.
    Modified,
    /// The object is gone.
    Deleted,
}

/// An entry of the server's history.
#[derive(Clone, Debug)]
pub struct Change {
    /// The time.
    pub at: u64,
    /// The revision.
    pub revision: u64,
    /// The object.
    pub name: ObjectName,
    /// Its UID.
    pub uid: String,
    /// What happened to it.
    pub event: Event,
    /// Who did it.
    pub author: Author,
    /// The modified fields, for a reader.
    pub fields: Vec<String>,
    /// The object after the change, or before its deletion.
    pub object: Value,
}

/// One run of a controller.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    /// Its requests, in the order of their arrival.
    pub requests: Vec<Request>,
    /// All changes, in the order of their revisions.
    pub changes: Vec<Change>,
    /// When a replica first got a response about a resource that contained a UID.
    pub seen: BTreeMap<(usize, String, String), u64>,
}

impl Trace {
    /// Returns the controller's request that made a change.
    pub fn request_of(&self, change: &Change) -> Option<&Request> {
        match change.author {
            Author::Controller(index) => self.requests.get(index),
            _ => None,
        }
    }

    /// Returns the controller's first deletion of each object, which a finalizer may have kept for longer.
    pub(super) fn deletions(&self) -> impl Iterator<Item = (&Request, &Change)> {
        let mut deleted = BTreeSet::new();
        let writes = self.changes.iter().filter_map(|change| Some((self.request_of(change)?, change)));
        writes.filter(move |(request, change)| {
            request.verb.starts_with("delete") && deleted.insert(&change.uid)
        })
    }

    /// Returns the last change of each remaining object that the controller or the workload wrote. Other objects, such as
    /// a Deployment's old ReplicaSets, depend on timing.
    pub(super) fn survivors(&self) -> Vec<&Change> {
        let mut latest = BTreeMap::new();
        for change in &self.changes {
            let is_tested = matches!(change.author, Author::Controller(_) | Author::Workload);
            if change.event == Event::Deleted {
                latest.remove(&change.name);
            } else if is_tested || latest.contains_key(&change.name) {
                latest.insert(&change.name, change);
            }
        }
        latest.into_values().collect()
    }
}

/// Returns the UIDs in a message. They are plain text in JSON, protobuf and CBOR alike.
pub fn uids(bytes: &[u8]) -> impl Iterator<Item = &str> {
    find_shape(bytes, b"########-####-####-####-############")
}

/// Returns the parts of `bytes` that look like `shape`, in which `#` is a hexadecimal digit.
pub(super) fn find_shape<'a>(bytes: &'a [u8], shape: &'a [u8]) -> impl Iterator<Item = &'a str> {
    let fits =
        |(byte, wanted): (&u8, &u8)| if *wanted == b'#' { byte.is_ascii_hexdigit() } else { byte == wanted };
    let found = bytes.windows(shape.len()).filter(move |window| window.iter().zip(shape).all(fits));
    found.filter_map(|window| str::from_utf8(window).ok())
}
