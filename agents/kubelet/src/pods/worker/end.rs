//! How a pod's containers are ended, and then the pod.

use std::collections::BTreeSet;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::Pod;
use client::kube::api::{DeleteParams, Preconditions};
use client::kube::{self, Api};
use futures::future::join_all;
use jiff::Timestamp;
use tokio::sync::watch;

use super::{Executed, Wanted, Worker, uid};
use crate::pods::identity::PodIdentity;
use crate::pods::observe::{Observed, observe};
use crate::pods::plan::{Ending, Op};

impl Worker {
    pub(super) fn ending(&mut self, wanted: &Wanted, now: Timestamp) -> Option<Ending> {
        let meta = &wanted.pod.metadata;
        if !wanted.gone && meta.deletion_timestamp.is_none() {
            return None;
        }
        let since = *self.ending_since.get_or_insert(now);
        let seconds = meta
            .deletion_grace_period_seconds
            .or(wanted.pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds))
            .unwrap_or(30);
        Some(Ending { since, grace: Duration::from_secs(u64::try_from(seconds).unwrap_or(0)) })
    }

    /// Stops containers, each in its turn and with its grace; a shorter grace meanwhile starts it anew.
    /// False: one could not be stopped.
    pub(super) async fn stop(&mut self, wanted: &Wanted, observed: &Observed, stops: &[Op]) -> bool {
        let node = self.node.clone();
        let ips = node.pod_ips(&wanted.pod, observed);
        let ended = watch::Sender::new(BTreeSet::new());
        let (node, ips, ended) = (&node, &ips, &ended);
        let all = stops.iter().filter_map(|op| match op {
            Op::StopContainer { id, grace, why, after } => {
                let container = observed.by_id(id)?;
                Some(async move {
                    let turn = async {
                        let all = |ended: &BTreeSet<&String>| after.iter().all(|id| ended.contains(id));
                        // The sender is there for as long as anybody waits.
                        let _ = ended.subscribe().wait_for(all).await;
                    };
                    let stopped = node.stop_container(&wanted.pod, container, *grace, ips, why, turn).await;
                    if stopped {
                        ended.send_modify(|ended| {
                            ended.insert(id);
                        });
                    }
                    stopped
                })
            }
            _ => None,
        });
        let mut watch = self.wanted.clone();
        let old = wanted.pod.metadata.deletion_grace_period_seconds;
        let changed = async {
            // Without a sender nothing changes any more.
            let shorter = |new: &Wanted| new.gone || new.pod.metadata.deletion_grace_period_seconds != old;
            if watch.wait_for(shorter).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        // A container that makes way for another, whatever the restart policy, must not be told to have ended.
        let is_condemned =
            |op: &Op| matches!(op, Op::StopContainer { id, .. } if self.memory.condemned.contains_key(id));
        let may_tell = self.ending_since.is_some() || stops.iter().all(is_condemned);
        tokio::select! {
            stopped = join_all(all) => stopped.into_iter().all(|stopped| stopped),
            () = changed, if !wanted.gone => true,
            () = self.keep_telling(wanted), if may_tell => true,
        }
    }

    /// Reports what probes find, for as long as it is asked: what ends may serve for a while, or hang.
    async fn keep_telling(&mut self, wanted: &Wanted) {
        while let Some(finding) = self.findings.recv().await {
            self.learn(finding);
            if let Ok(observed) = observe(&self.node.cri, uid(&wanted.pod)).await {
                self.hear_last_words(&observed);
                self.report(wanted, &observed, Timestamp::now()).await;
            }
        }
        // Without probes there is nothing to tell.
        std::future::pending().await
    }

    /// Drops what is left on the node and, if the pod was deleted, its object.
    pub(super) async fn finish(&mut self, wanted: &Wanted) -> Executed {
        self.probes.retain(|_, _| false);
        let identity = PodIdentity::of(&wanted.pod);
        if let Err(error) = self.node.clean_up(&wanted.pod) {
            tracing::warn!(%error, pod = %identity.in_messages(), "the pod's folders cannot be removed");
            return Executed::Trouble;
        }
        self.node.admitted.remove(&identity.uid);
        if wanted.gone {
            return Executed::Finished;
        }
        let api: Api<Pod> = Api::namespaced(self.node.client.clone(), &identity.namespace);
        let params = DeleteParams {
            grace_period_seconds: Some(0),
            preconditions: Some(Preconditions { uid: Some(identity.uid.clone()), resource_version: None }),
            ..DeleteParams::default()
        };
        match api.delete(&identity.name, &params).await {
            Ok(_) => Executed::Finished,
            Err(kube::Error::Api(answer)) if answer.code == 404 || answer.code == 409 => Executed::Finished,
            Err(error) => {
                tracing::warn!(%error, pod = %identity.in_messages(), "the ended pod cannot be deleted");
                Executed::Trouble
            }
        }
    }
}
