//! The objects that `TYPE NAME` arguments, selectors and files name. The upstream counterpart is cli-runtime's
//! `resource.Builder`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use apimachinery::json::{is_ready, items, text};
use apimachinery::selector::LabelSelector;
use clap::Args;
use component_base::Backoff;
use rest::{JSON, with_query};
use serde_json::Value;

use crate::discovery::Resource;
use crate::manifest::FileArgs;
use crate::session::Session;
use crate::terminal;

/// How long kubectl waits for the first pod of a workload that has just been created.
const FIRST_POD_WAIT: Duration = Duration::from_secs(60);
/// The pauses of a verb that polls, because its user may not be allowed to watch.
pub(crate) const POLL: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// Arguments that select any number of objects.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Selection {
    /// TYPE[,TYPE...] [NAME...], or TYPE/NAME...
    #[arg(value_name = "TYPE|NAME")]
    arguments: Vec<String>,
    /// Label selector, such as app=web,tier!=db.
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: String,
    /// Field selector, such as status.phase=Running.
    #[arg(long, default_value = "", hide_default_value = true)]
    field_selector: String,
    /// Select objects in all namespaces.
    #[arg(short = 'A', long)]
    pub(crate) all_namespaces: bool,
    #[command(flatten)]
    files: FileArgs,
}

/// Arguments that select one object.
#[derive(Args, Clone, Debug)]
pub(crate) struct OneObject {
    /// Resource type, or TYPE/NAME.
    #[arg(value_name = "TYPE")]
    pub(crate) kind: String,
    /// Object name.
    pub(crate) name: Option<String>,
}

/// An object, or a collection if the name is empty.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) resource: Resource,
    /// Empty for all namespaces and for a cluster-scoped type.
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// The file that names the object, if one does.
    pub(crate) source: Option<String>,
}

impl Target {
    pub(crate) fn new(resource: &Resource, namespace: &str, name: &str) -> Target {
        let namespace = if resource.namespaced { namespace } else { "" };
        Target {
            resource: resource.clone(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            source: None,
        }
    }

    pub(crate) fn path(&self) -> String {
        self.resource.path(&self.namespace, &self.name)
    }

    /// Returns the path of the collection, restricted to this object, for a list or a watch.
    pub(crate) fn watch_path(&self) -> String {
        let selector = format!("metadata.name={}", self.name);
        with_query(&self.resource.path(&self.namespace, ""), &[("fieldSelector", &selector)])
    }

    pub(crate) fn title(&self) -> String {
        format!("{}/{}", self.resource.label(), self.name)
    }

    pub(crate) fn of(resource: &Resource, object: &Value) -> Target {
        Target::new(resource, text(&object["metadata"]["namespace"]), text(&object["metadata"]["name"]))
    }

    /// Resolves `TYPE/NAME`, or the `NAME` of an object of `default_kind`.
    pub(crate) fn parse(session: &Session, argument: &str, default_kind: &str) -> Result<Target> {
        let (kind, name) = argument.split_once('/').unwrap_or((default_kind, argument));
        ensure!(!kind.is_empty(), "expected TYPE/NAME, found {argument:?}");
        ensure!(!name.is_empty(), "resource name may not be empty");
        Ok(Target::new(session.discovery.find(kind)?, &session.namespace, name))
    }

    /// Passes each state of the object to `is_done`, with `null` while it is absent. Returns the first that it accepts.
    pub(crate) async fn wait_until(
        &self,
        session: &Session,
        mut is_done: impl FnMut(&Value) -> Result<bool>,
    ) -> Result<Value> {
        let list = session.api.get(&self.watch_path()).await?;
        let revision = text(&list["metadata"]["resourceVersion"]).to_owned();
        let mut latest = self.resource.items(list).pop().unwrap_or_default();
        if !is_done(&latest)? {
            let changed = |event: &str, object: &Value| {
                latest = if event == "DELETED" { Value::Null } else { object.clone() };
                is_done(&latest)
            };
            session.api.watch(&self.watch_path(), JSON, &revision, changed).await?;
        }
        Ok(latest)
    }
}

/// Splits arguments into pairs of a type and a name, which is empty for a collection.
pub(crate) fn pairs(arguments: &[String]) -> Result<Vec<(&str, &str)>> {
    let Some((types, names)) = arguments.split_first() else {
        bail!("a resource type is required; `xebec api-resources` lists them");
    };
    if arguments.iter().all(|argument| !argument.contains('/')) {
        ensure!(names.iter().all(|name| !name.is_empty()), "resource name may not be empty");
        let names: Vec<&str> =
            if names.is_empty() { vec![""] } else { names.iter().map(String::as_str).collect() };
        return Ok(types.split(',').flat_map(|kind| names.iter().map(move |name| (kind, *name))).collect());
    }
    let mut pairs = Vec::new();
    for argument in arguments {
        let (kind, name) = argument.split_once('/').with_context(|| {
            format!("unexpected argument {argument}: use either TYPE NAME... or TYPE/NAME..., not both")
        })?;
        ensure!(!name.contains('/'), "arguments in resource/name form may not have more than one slash");
        ensure!(
            !kind.is_empty() && !name.is_empty(),
            "arguments in resource/name form must have a single resource and name"
        );
        pairs.push((kind, name));
    }
    Ok(pairs)
}

impl OneObject {
    fn parts(&self) -> Result<(String, String)> {
        let arguments: Vec<String> = std::iter::once(&self.kind).chain(&self.name).cloned().collect();
        match pairs(&arguments)?[..] {
            [(kind, "")] => {
                bail!("an object name is required, as in {kind} NAME; use `xebec get {kind}` to list objects")
            }
            [(kind, name)] => Ok((kind.to_owned(), name.to_owned())),
            _ => bail!("this command takes one object"),
        }
    }

    pub(crate) fn target(&self, session: &Session) -> Result<Target> {
        let (kind, name) = self.parts()?;
        Ok(Target::new(session.discovery.find(&kind)?, &session.namespace, &name))
    }
}

impl Selection {
    pub(crate) fn has_selector(&self) -> bool {
        !self.selector.trim().is_empty() || !self.field_selector.trim().is_empty()
    }

    /// Returns the targets. With `allows_collections` unset, a type needs names or a selector.
    pub(crate) fn targets(&self, session: &Session, allows_collections: bool) -> Result<Vec<Target>> {
        let (mut targets, manifests) = (Vec::new(), self.files.read()?);
        if !self.files.filename.is_empty() {
            ensure!(
                self.arguments.is_empty(),
                "when paths, URLs, or stdin is provided as input, you may not specify resource arguments as well"
            );
            ensure!(self.field_selector.is_empty(), "--field-selector cannot be combined with --filename");
            let selector = LabelSelector::parse(&self.selector).context("invalid --selector")?;
            for mut manifest in manifests.into_iter().filter(|it| selector.matches_object(&it.object)) {
                if let Some(resource) = session.check(manifest.resolve(session, &session.discovery)) {
                    targets.push(Target {
                        source: Some(manifest.source),
                        ..Target::of(&resource, &manifest.object)
                    });
                }
            }
            return Ok(targets);
        }
        let namespace = if self.all_namespaces { "" } else { &session.namespace };
        for (kind, name) in pairs(&self.arguments)? {
            for resource in session.discovery.expand(kind)? {
                if name.is_empty() {
                    ensure!(
                        allows_collections || self.has_selector(),
                        "resource(s) were provided, but no name was specified"
                    );
                } else {
                    ensure!(!self.has_selector(), "name cannot be provided when a selector is specified");
                    ensure!(
                        !(self.all_namespaces && resource.namespaced),
                        "a resource cannot be retrieved by name across all namespaces"
                    );
                }
                targets.push(Target::new(resource, namespace, name));
            }
        }
        Ok(targets)
    }

    /// Returns the URL of a target, with the selectors if it is a collection.
    pub(crate) fn path(&self, target: &Target) -> String {
        let selectors = [("labelSelector", self.selector.as_str()), ("fieldSelector", &self.field_selector)];
        with_query(&target.path(), if target.name.is_empty() { &selectors } else { &[] })
    }

    /// Selects as the arguments and flags of the same names would.
    pub(crate) fn from_parts(arguments: Vec<String>, selector: &str, files: FileArgs) -> Selection {
        Selection { arguments, selector: selector.to_owned(), files, ..Selection::default() }
    }

    /// Removes and returns the `KEY=VALUE` and `KEY-` arguments, which follow the objects.
    pub(crate) fn take_assignments(&mut self, is_assignment: fn(&str) -> bool) -> Result<Vec<String>> {
        let count = self.arguments.iter().take_while(|argument| !is_assignment(argument)).count();
        let assignments = self.arguments.split_off(count);
        if let Some(late) = assignments.iter().find(|argument| !is_assignment(argument)) {
            bail!("all resources must be specified before the changes: {late}");
        }
        Ok(assignments)
    }

    /// Removes and returns the last argument.
    pub(crate) fn take_last(&mut self) -> Option<String> {
        self.arguments.pop()
    }

    /// Returns the objects as they are in the files, for `--local`.
    pub(crate) fn local_objects(&self) -> Result<Vec<Value>> {
        ensure!(
            self.arguments.is_empty() && !self.files.filename.is_empty(),
            "you must specify resources by --filename when --local is set"
        );
        let manifests = self.files.read_matching(&self.selector)?;
        Ok(manifests.into_iter().map(|manifest| manifest.object).collect())
    }

    /// Reads the objects of the targets. Those that cannot be read are reported.
    pub(crate) async fn fetch(&self, session: &Session, targets: &[Target]) -> Vec<(Target, Value)> {
        let mut objects = Vec::new();
        for target in targets {
            let found = if target.name.is_empty() {
                session.api.list(&self.path(target), JSON, "").await.map(|list| target.resource.items(list))
            } else {
                session.api.get(&target.path()).await.map(|object| vec![object])
            };
            for object in session.check(found).unwrap_or_default() {
                objects.push((Target::of(&target.resource, &object), object));
            }
        }
        objects
    }

    /// Replaces each collection by its objects.
    pub(crate) async fn expand(&self, session: &Session, targets: Vec<Target>) -> Vec<Target> {
        let mut objects = Vec::new();
        for target in targets {
            if !target.name.is_empty() {
                objects.push(target);
            } else if let Some(list) = session.check(session.api.list(&self.path(&target), JSON, "").await) {
                objects.extend(items(&list["items"]).iter().map(|item| Target::of(&target.resource, item)));
            }
        }
        objects
    }
}

/// Lists the pods that a label selector matches.
pub(crate) async fn pods(session: &Session, selector: &str) -> Result<Vec<Value>> {
    session.list("pods", &session.namespace, &[("labelSelector", selector)]).await
}

/// Returns the reference to an object's controller.
pub(crate) fn controller(object: &Value) -> Option<&Value> {
    items(&object["metadata"]["ownerReferences"]).iter().find(|owner| owner["controller"] == true)
}

/// Lists the objects of a type that a workload selects and controls.
pub(crate) async fn controlled(session: &Session, kind: &str, workload: &Value) -> Result<Vec<Value>> {
    let metadata = &workload["metadata"];
    let selector = selector_text(&workload["spec"]["selector"]);
    let mut objects =
        session.list(kind, text(&metadata["namespace"]), &[("labelSelector", &selector)]).await?;
    objects.retain(|object| controller(object).is_some_and(|owner| owner["uid"] == metadata["uid"]));
    Ok(objects)
}

/// Formats a `LabelSelector` or a map of labels as a query.
pub(crate) fn selector_text(selector: &Value) -> String {
    let is_structured = selector["matchLabels"].is_object() || selector["matchExpressions"].is_array();
    let parsed = match selector.as_object() {
        Some(labels) if !is_structured => Some(LabelSelector::from_match_labels(labels)),
        _ => LabelSelector::from_value(Some(selector)).ok().filter(|_| is_structured),
    };
    parsed.map(|selector| selector.to_string()).unwrap_or_default()
}

/// Returns the pod that `NAME` or `TYPE/NAME` stands for.
pub(crate) async fn one_pod(session: &Session, argument: &str) -> Result<Value> {
    Ok(pods_of(session, argument, FIRST_POD_WAIT).await?.swap_remove(0))
}

/// Returns the pods that `NAME` or `TYPE/NAME` stands for, the healthiest first. Fails if there is none after `wait`.
pub(crate) async fn pods_of(session: &Session, argument: &str, wait: Duration) -> Result<Vec<Value>> {
    let target = Target::parse(session, argument, "pods")?;
    let object = session.api.get(&target.path()).await?;
    if target.resource.is("", "pods") {
        return Ok(vec![object]);
    }
    let selector = selector_text(&object["spec"]["selector"]);
    ensure!(!selector.is_empty(), "{} has no pod selector", target.title());
    let preference = |pod: &Value| {
        let (metadata, is_running) = (&pod["metadata"], pod["status"]["phase"] == "Running");
        (
            !metadata["deletionTimestamp"].is_null(),
            !is_running,
            !is_ready(pod),
            text(&metadata["creationTimestamp"]).to_owned(),
        )
    };
    let started = Instant::now();
    let mut backoff = POLL;
    loop {
        let mut pods = pods(session, &selector).await?;
        if !pods.is_empty() {
            pods.sort_by_key(preference);
            return Ok(pods);
        }
        ensure!(
            started.elapsed() < wait && object["spec"]["replicas"] != 0,
            "{} has no pods",
            target.title()
        );
        backoff.wait().await;
    }
}

/// Returns the names of a pod's containers, each with the suffix that kubectl prints for its type.
pub(crate) fn containers(pod: &Value) -> Vec<(&str, &'static str)> {
    let lists = [("containers", ""), ("ephemeralContainers", " (ephem)"), ("initContainers", " (init)")];
    let names = |(list, suffix)| items(&pod["spec"][list]).iter().map(move |it| (text(&it["name"]), suffix));
    lists.into_iter().flat_map(names).collect()
}

/// Returns the container that was asked for, or else the pod's default one.
pub(crate) fn container<'a>(pod: &'a Value, wanted: Option<&'a str>, is_quiet: bool) -> Result<&'a str> {
    let all = containers(pod);
    let exists = |name: &&str| all.iter().any(|(known, _)| known == name);
    let listed = all.iter().map(|(name, suffix)| format!("{name}{suffix}")).collect::<Vec<_>>().join(", ");
    if let Some(name) = wanted.or(pod["metadata"]["annotations"][DEFAULT_CONTAINER].as_str().filter(exists)) {
        let pod = text(&pod["metadata"]["name"]);
        ensure!(exists(&name), "container {name} is not valid for pod {pod} out of: {listed}");
        return Ok(name);
    }
    let (first, _) = all.first().context("the pod has no containers")?;
    if all.len() > 1 && !is_quiet {
        terminal::notice(&format!("Defaulted container {first:?} out of: {listed}"));
    }
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_and_name_are_parsed_in_both_forms() {
        let check = |kind: &str, name: Option<&str>, expected: Result<(), &str>| match (
            OneObject { kind: kind.to_owned(), name: name.map(str::to_owned) }.parts(),
            expected,
        ) {
            (Ok((kind, name)), Ok(())) => assert_eq!((kind.as_str(), name.as_str()), ("pods", "web")),
            (Err(error), Err(expected)) => assert!(error.to_string().contains(expected), "{error}"),
            (found, _) => panic!("{kind} {name:?}: {found:?}"),
        };
        check("pods", Some("web"), Ok(()));
        check("pods/web", None, Ok(()));
        check("pods/web", Some("other"), Err("unexpected argument other"));
        check("pods", None, Err("use `xebec get pods` to list"));
        check("pods/", None, Err("must have a single resource and name"));
        // An unset shell variable must not turn a name into the whole collection.
        check("pods", Some(""), Err("may not be empty"));
    }
}
