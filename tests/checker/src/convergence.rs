//! Decides whether the workloads of a namespace have reached their desired state.
//!
//! It trusts no controller's status, and compares specs with pods and pods with containers. Each pod must have the
//! label `app` with the name of its workload, and a rollout must change the labels of the template.

use std::collections::BTreeSet;

use serde_json::Value;

/// A namespace at one moment.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// The Deployments, StatefulSets and DaemonSets.
    pub workloads: Vec<Value>,
    /// The Jobs.
    pub jobs: Vec<Value>,
    /// The pods.
    pub pods: Vec<Value>,
    /// The Services. Those that select pods do so by the label `app`.
    pub services: Vec<Value>,
    /// The EndpointSlices.
    pub endpoint_slices: Vec<Value>,
    /// The number of nodes.
    pub nodes: u64,
    /// The UIDs of the pods that have a running container, according to the runtimes.
    pub running: BTreeSet<String>,
}

/// Describes everything that has not converged.
pub fn differences(snapshot: &Snapshot) -> Vec<String> {
    let mut found = Vec::new();
    for workload in &snapshot.workloads {
        let wanted = workload["spec"]["replicas"].as_u64().unwrap_or(snapshot.nodes);
        let count = snapshot.pods_of(name(workload)).count() as u64;
        if count != wanted {
            found.push(format!("{} has {count} pods instead of {wanted}", name(workload)));
        }
    }
    for job in snapshot.jobs.iter().filter(|job| !has_condition(job, "Complete")) {
        found.push(format!("Job {} is not complete: {}", name(job), job["status"]));
    }
    for pod in snapshot.live_pods() {
        if let Some(problem) = snapshot.problem_of(pod) {
            found.push(format!(
                "pod {} on {} {problem}",
                name(pod),
                pod["spec"]["nodeName"].as_str().unwrap_or("no node")
            ));
        }
    }
    for uid in &snapshot.running {
        if !snapshot.live_pods().any(|pod| pod["metadata"]["uid"] == **uid) {
            found.push(format!("a container runs for the finished or deleted pod {uid}"));
        }
    }
    for service in &snapshot.services {
        let Some(app) = service["spec"]["selector"]["app"].as_str() else { continue };
        let wanted: BTreeSet<&str> =
            snapshot.pods_of(app).filter_map(|pod| pod["status"]["podIP"].as_str()).collect();
        let listed = snapshot.ready_endpoints(name(service));
        if listed != wanted {
            found.push(format!(
                "Service {} has the endpoints {listed:?} instead of {wanted:?}",
                name(service)
            ));
        }
    }
    found
}

impl Snapshot {
    /// Returns the pods that have not finished, or whose deletion has not.
    fn live_pods(&self) -> impl Iterator<Item = &Value> {
        let has_finished =
            |pod: &Value| matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
        self.pods.iter().filter(move |pod| !has_finished(pod) || is_terminating(pod))
    }

    fn pods_of(&self, app: &str) -> impl Iterator<Item = &Value> {
        self.live_pods().filter(move |pod| pod["metadata"]["labels"]["app"] == app)
    }

    fn problem_of(&self, pod: &Value) -> Option<String> {
        let labels = &pod["metadata"]["labels"];
        let Some(owner) = self.workloads.iter().chain(&self.jobs).find(|owner| labels["app"] == name(owner))
        else {
            return Some("belongs to a deleted workload".to_owned());
        };
        let mut wanted = owner["spec"]["template"]["metadata"]["labels"].as_object().into_iter().flatten();
        if is_terminating(pod) {
            Some("is terminating".to_owned())
        } else if !has_condition(pod, "Ready") {
            let reasons =
                items(&pod["status"]["conditions"]).filter_map(|condition| condition["message"].as_str());
            let state = &pod["status"]["containerStatuses"][0]["state"];
            Some(format!("is not ready: {} {state}", reasons.last().unwrap_or_default()))
        } else if wanted.any(|(key, value)| labels[key] != *value) {
            Some("has an old template".to_owned())
        } else if !self.running.contains(pod["metadata"]["uid"].as_str().unwrap_or_default()) {
            Some("is Ready without a running container".to_owned())
        } else {
            None
        }
    }

    fn ready_endpoints(&self, service: &str) -> BTreeSet<&str> {
        let is_own = |slice: &&Value| slice["metadata"]["labels"]["kubernetes.io/service-name"] == service;
        let endpoints =
            self.endpoint_slices.iter().filter(is_own).flat_map(|slice| items(&slice["endpoints"]));
        let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);
        ready.filter_map(|endpoint| endpoint["addresses"][0].as_str()).collect()
    }
}

fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn is_terminating(pod: &Value) -> bool {
    !pod["metadata"]["deletionTimestamp"].is_null()
}

fn has_condition(object: &Value, kind: &str) -> bool {
    items(&object["status"]["conditions"])
        .any(|condition| condition["type"] == kind && condition["status"] == "True")
}
