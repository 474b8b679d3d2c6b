//! The objects at the end of a run, without what differs from run to run: generated names, UIDs, times and addresses.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::trace::{Change, Event, ObjectName, Trace, find_shape, uids};

/// The annotation that a harness sets and removes to cause a conflict. A controller may copy it meanwhile.
pub const NEMESIS_ANNOTATION: &str = "xebec.io/conflict";
/// The ends of the paths of fields that count writes, or that the cluster assigns.
const SKIPPED: [&str; 9] = [
    "metadata.resourceVersion",
    "Ref.resourceVersion",
    "metadata.generation",
    "metadata.managedFields",
    "].nodePort",
    "].containerID",
    "deployment.kubernetes.io/revision",
    "kubectl.kubernetes.io/last-applied-configuration",
    NEMESIS_ANNOTATION,
];
/// Assigned values that controllers copy to other fields.
const ASSIGNED: [&str; 4] = ["/spec/clusterIP", "/spec/nodeName", "/status/podIP", "/status/hostIP"];
/// The start of the name of the volume that admission adds to a pod.
const TOKEN_VOLUME: &str = "kube-api-access-";
/// A value is cut to this length, so that a difference fits on a line.
const SHOWN_CHARS_MAX: usize = 80;

/// Objects or fields that the user exempts from the comparison.
#[derive(Clone, Debug)]
pub struct Ignore {
    /// The resource, with or without its group.
    pub resource: String,
    /// A field with all that it contains, or `None` for whole objects.
    pub field: Option<String>,
}

impl Ignore {
    /// Returns whether this exempts the field `path` of an object, or with an empty path the object itself.
    pub fn covers(&self, name: &ObjectName, path: &str) -> bool {
        let contains = |field: &String| {
            path.strip_prefix(field).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
        };
        (self.resource == name.resource || self.resource == name.plural())
            && self.field.as_ref().is_none_or(contains)
    }
}

pub(super) type EndState = BTreeMap<ObjectName, Group>;

/// The objects whose names differ only in a generated part.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) names: Vec<String>,
    /// The sorted values of each field, in all objects and list items.
    fields: BTreeMap<String, Vec<String>>,
}

impl Group {
    pub(super) fn differences<'a>(&'a self, other: &'a Group) -> BTreeSet<&'a String> {
        let paths = self.fields.keys().chain(other.fields.keys());
        paths.filter(|path| self.fields.get(*path) != other.fields.get(*path)).collect()
    }

    pub(super) fn has(&self, path: &str) -> bool {
        self.fields.contains_key(path)
    }

    pub(super) fn show(&self, path: &str) -> String {
        let Some(values) = self.fields.get(path) else { return "unset".to_owned() };
        let text = values.join(", ");
        match text.char_indices().nth(SHOWN_CHARS_MAX) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text,
        }
    }
}

/// Recognizes the names that a controller makes up without `generateName`.
#[derive(Debug, Default)]
pub(super) struct Names {
    random_resources: BTreeSet<String>,
    stable: BTreeSet<String>,
}

impl Names {
    pub(super) fn learn(first: &Trace, second: &Trace) -> Names {
        let [one, two] = [first, second]
            .map(|trace| of(trace, &Names::default(), &[]).into_keys().collect::<BTreeSet<_>>());
        Names {
            random_resources: one.symmetric_difference(&two).map(|name| name.resource.clone()).collect(),
            stable: one.intersection(&two).map(|name| name.name.clone()).collect(),
        }
    }

    /// Returns what stands for the name of an object, if it is generated.
    fn pattern(&self, change: &Change) -> Option<String> {
        let ObjectName { resource, name, .. } = &change.name;
        if let Some(prefix) = change.object["metadata"]["generateName"].as_str() {
            return Some(format!("{prefix}*"));
        }
        (self.random_resources.contains(resource) && !self.stable.contains(name)).then(|| "*".to_owned())
    }
}

pub(super) fn of(trace: &Trace, names: &Names, ignored: &[Ignore]) -> EndState {
    let mask = Mask::new(trace, names);
    let mut state = EndState::new();
    for Change { name, object, .. } in trace.survivors() {
        let is_compared = |path: &str| !ignored.iter().any(|ignore| ignore.covers(name, path));
        if !is_compared("") {
            continue;
        }
        let masked =
            ObjectName { namespace: mask.text(&name.namespace), name: mask.text(&name.name), ..name.clone() };
        let group = state.entry(masked).or_default();
        group.names.push(name.name.clone());
        mask.flatten("", object, &object["metadata"]["generation"], &mut |path, value| {
            if is_compared(path) {
                let values = group.fields.entry(path.to_owned()).or_default();
                values.insert(values.partition_point(|other| *other < value), value);
            }
        });
    }
    state
}

/// Replaces what is particular to one run.
struct Mask<'a> {
    /// Longest first, because one may contain another.
    replacements: BTreeMap<(Reverse<usize>, &'a str), String>,
    deleted_uids: BTreeSet<&'a str>,
}

impl<'a> Mask<'a> {
    fn new(trace: &'a Trace, names: &Names) -> Mask<'a> {
        let mut mask = Mask { replacements: BTreeMap::new(), deleted_uids: BTreeSet::new() };
        for change in &trace.changes {
            if let Some(pattern) = names.pattern(change) {
                mask.replacements.insert((Reverse(change.name.name.len()), &change.name.name), pattern);
            }
            for value in ASSIGNED.iter().filter_map(|pointer| change.object.pointer(pointer)?.as_str()) {
                if !["", "None"].contains(&value) {
                    mask.replacements.insert((Reverse(value.len()), value), "<assigned>".to_owned());
                }
            }
            if change.event == Event::Deleted {
                mask.deleted_uids.insert(&change.uid);
            }
        }
        mask
    }

    fn text(&self, original: &str) -> String {
        if original.starts_with(TOKEN_VOLUME) {
            return format!("{TOKEN_VOLUME}*");
        }
        let mut text = original.to_owned();
        for ((_, particular), general) in &self.replacements {
            text = text.replace(particular, general);
        }
        for uid in uids(original.as_bytes()) {
            text = text.replace(uid, if self.deleted_uids.contains(uid) { "<deleted UID>" } else { "<UID>" });
        }
        for shape in [b"####-##-##T##:##:##", b"####-##-## ##:##:##"] {
            for time in find_shape(original.as_bytes(), shape) {
                if let Some((before, after)) = text.split_once(time) {
                    let after =
                        after.trim_start_matches(|c: char| c == '.' || c == 'Z' || c.is_ascii_digit());
                    text = format!("{before}<time>{after}");
                }
            }
        }
        text
    }

    /// Passes each scalar to `emit`. A list item is known by its name or type, so the order of a list does not count.
    fn flatten(&self, path: &str, value: &Value, generation: &Value, emit: &mut dyn FnMut(&str, String)) {
        match value {
            Value::Null => {}
            _ if SKIPPED.iter().any(|end| path.ends_with(end)) => {}
            Value::Object(fields) => {
                let dot = if path.is_empty() { "" } else { "." };
                for (key, field) in fields {
                    self.flatten(&format!("{path}{dot}{}", self.text(key)), field, generation, emit);
                }
            }
            Value::Array(items) => {
                for item in items {
                    let key = item["name"].as_str().or(item["type"].as_str()).unwrap_or("");
                    self.flatten(&format!("{path}[{}]", self.text(key)), item, generation, emit);
                }
            }
            Value::String(text) => emit(path, format!("{:?}", self.text(text))),
            _ if path.ends_with(".observedGeneration") => {
                emit(path, if value == generation { "current" } else { "outdated" }.to_owned());
            }
            _ => emit(path, value.to_string()),
        }
    }
}
