//! Taking the steps of a plan.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs;
use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Container as Spec, Node as NodeObject, Pod, PodSpec, Service};
use client::k8s_openapi::api::node::v1::RuntimeClass;
use client::kube::{Api, Client};
use client::{EventQueue, Informer};
use jiff::Timestamp;
use k8s_cri::v1 as cri;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::action::Action;
use super::config::names::{Resolver, hosts_file};
use super::config::{self, Ingredients};
use super::env::{self, Given};
use super::env_file;
use super::ephemeral;
use super::fields::NodeFacts;
use super::identity::{self, PodIdentity, of_container};
use super::observe::{Container, Observed};
use super::remembered::Waiting;
use super::room::Admitted;
use super::sources::{SourceError, Sources};
use super::turns::Turns;
use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::eviction::Eviction;
use crate::images::ImageUse;
use crate::node::Offered;
use crate::stats::Stats;
use crate::volumes::{BoundParts, Content, Place, Volumes, check_sub_path};

/// At least this long a container has between being asked to end and being killed, as upstream.
const GRACE_MIN: Duration = Duration::from_secs(2);
/// A hook that hangs before a container counts as started does not hang for ever.
const POST_START_LIMIT: Duration = Duration::from_secs(600);

const SERVICES_WAIT: Duration = Duration::from_secs(10);

/// What all workers of a node use.
pub(crate) struct Node {
    pub(crate) config: KubeletConfig,
    pub(crate) cri: Cri,
    pub(crate) client: Client,
    /// For what must not wait behind what pods ask.
    pub(crate) heartbeats: Client,
    pub(crate) events: EventQueue,
    pub(crate) sources: Sources,
    pub(crate) volumes: Volumes,
    pub(crate) services: Informer<Service>,
    pub(crate) nodes: Informer<NodeObject>,
    pub(crate) facts: NodeFacts,
    /// The Node as it is registered: what is known before the API was asked.
    pub(crate) registered: NodeObject,
    /// What pods may ask for in all.
    pub(crate) allocatable: Offered,
    pub(crate) admitted: Admitted,
    pub(crate) resolver: Resolver,
    /// Bounds how many images are pulled at once.
    pub(crate) pulls: Semaphore,
    pub(crate) turns: Turns,
    pub(crate) stats: Stats,
    pub(crate) eviction: Eviction,
    pub(crate) image_use: ImageUse,
}

/// Why a container did not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StartFailure {
    /// The image cannot be pulled.
    Pull(String),
    /// It waits for something that may be mended.
    Blocked(Waiting),
    /// It was started and its postStart hook failed, as `error` says: it has to go.
    Condemned { id: String, error: String },
    /// The runtime failed to start it: its exit is observed.
    Ran(Waiting),
}

pub(super) fn waiting(reason: &str, message: impl Into<String>) -> Waiting {
    Waiting { reason: reason.to_owned(), message: message.into() }
}

impl Node {
    /// Makes volumes and sandbox. The error is shown nowhere but in events, which are written here.
    pub(crate) async fn create_sandbox(&self, pod: &Pod, attempt: u32, now: Timestamp) -> Result<(), ()> {
        let identity = PodIdentity::of(pod);
        if attempt > 0 {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            self.events.normal(identity.reference(None), "SandboxChanged", message);
        }
        let failed = |error: String| {
            let message = format!("Failed to create pod sandbox: {error}");
            self.events.warning(identity.reference(None), "FailedCreatePodSandBox", message);
        };
        let spec = pod.spec.as_ref();
        if spec.and_then(|spec| spec.host_users) == Some(false) {
            // Without one, the pod's root would be the node's.
            failed("RuntimeClass handler \"\" does not support user namespaces".to_owned());
            return Err(());
        }
        // What its volumes need of the API is asked for when it is about to begin, and not by hundreds at once.
        let next = self.turns.next_sandbox().await;
        let content = self.content(pod, &[], true, now);
        if let Err(error) = self.volumes.set_up(&content).await {
            self.events.warning(identity.reference(None), "FailedMount", error.to_string());
            return Err(());
        }
        // A pod's logs lie among those of other nodes' pods: by its own folder teardown knows them.
        let own = fs::create_dir_all(self.config.pod_folder(&identity.uid));
        if let Err(error) = own.and_then(|()| fs::create_dir_all(identity.log_folder(&self.config))) {
            failed(error.to_string());
            return Err(());
        }
        if let Err(error) = self.prepare_cgroup(pod) {
            failed(format!(
                "failed to ensure that the pod: {} cgroups exist and are correctly applied: {error}",
                identity.uid
            ));
            return Err(());
        }
        let sandbox = config::sandbox(&self.config, pod, attempt, &self.resolver);
        let handler = self.runtime_handler(pod).await.map_err(&failed)?;
        let _turn = self.turns.to_begin().await;
        drop(next);
        self.cri.run_sandbox(sandbox, handler).await.map(|_| ()).map_err(|error| failed(error.to_string()))
    }

    /// Which of the runtime's handlers runs the pod; empty stands for its usual one.
    async fn runtime_handler(&self, pod: &Pod) -> Result<String, String> {
        let name = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref()).unwrap_or_default();
        if name.is_empty() {
            return Ok(String::new());
        }
        let classes: Api<RuntimeClass> = Api::all(self.client.clone());
        match classes.get(name).await {
            Ok(class) => Ok(class.handler),
            Err(error) => Err(format!("failed to get RuntimeClass {name:?}: {error}")),
        }
    }

    /// Brings the content of mounted volumes up to date.
    pub(crate) async fn refresh_volumes(&self, pod: &Pod, ips: &[String], now: Timestamp) {
        self.volumes.refresh(&self.content(pod, ips, false, now)).await;
    }

    fn content<'a>(&'a self, pod: &'a Pod, ips: &'a [String], fresh: bool, now: Timestamp) -> Content<'a> {
        Content { pod, ips, node: &self.facts, sources: &self.sources, fresh, now }
    }

    /// Pulls, makes and starts one container.
    pub(crate) async fn start_container(
        &self,
        pod: &Pod,
        observed: &Observed,
        name: &str,
        attempt: u32,
        sandbox: &str,
    ) -> Result<(), StartFailure> {
        let Some(spec) = find(pod, name) else {
            return Err(StartFailure::Blocked(waiting("CreateContainerError", "container not found in pod")));
        };
        let spec = spec.as_ref();
        let about = of_container(pod, name);
        let sandbox_attempt =
            observed.sandboxes.iter().find(|known| known.id == sandbox).map_or(0, |known| known.attempt);
        let sandbox_config = config::sandbox(&self.config, pod, sandbox_attempt, &self.resolver);
        let image = self.ensure_image(pod, spec, &about, &sandbox_config).await?;
        self.mount_images(pod, spec, &about, &sandbox_config).await?;

        let error_event = |text: &str| self.events.warning(about.clone(), "Failed", format!("Error: {text}"));
        let ips: Vec<String> = self.pod_ips(pod, observed);
        let target = target(pod, observed, name);
        let configured = self.container_config(pod, spec, &ips, attempt, &image, target).await;
        let (container_config, parts) = configured.map_err(|error| {
            error_event(&error);
            StartFailure::Blocked(waiting("CreateContainerConfigError", error))
        })?;
        let turn = self.turns.to_begin().await;
        let created = self.cri.create_container(sandbox, container_config, sandbox_config).await;
        let id = created.map_err(|error| {
            error_event(&error.to_string());
            StartFailure::Blocked(waiting("CreateContainerError", error.message))
        })?;
        self.events.normal(about.clone(), "Created", "Container created");
        if let Err(error) = self.cri.start_container(&id).await {
            error_event(&error.to_string());
            return Err(StartFailure::Ran(waiting("RunContainerError", error.message)));
        }
        // By now the container has mounts of its own.
        drop((turn, parts));
        self.events.normal(about.clone(), "Started", "Container started");

        let hook = spec.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref());
        if let Some(hook) = hook {
            let ip = ips.first().map(String::as_str).unwrap_or_default();
            let result = match Action::of_hook(hook, spec, ip) {
                Ok(action) => action.run(&self.cri, &id, POST_START_LIMIT).await,
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                let pod = PodIdentity::of(pod).in_messages();
                tracing::warn!(%error, %pod, container = name, "a postStart hook failed");
                // What a hook says may be secret, and more people read events than pods and logs.
                self.events.warning(about, "FailedPostStartHook", "PostStartHook failed");
                return Err(StartFailure::Condemned { id, error });
            }
        }
        Ok(())
    }

    /// The addresses of the pod; in the node's network, the node's.
    pub(crate) fn pod_ips(&self, pod: &Pod, observed: &Observed) -> Vec<String> {
        if pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true) {
            return vec![self.config.node_ip.to_string()];
        }
        observed.ready_sandbox().map(|sandbox| sandbox.ips.clone()).unwrap_or_default()
    }

    /// Asks a container to end: hook first, then the signal when it is its turn, all within `grace`. False:
    /// it failed.
    pub(crate) async fn stop_container(
        &self,
        pod: &Pod,
        container: &Container,
        grace: Duration,
        ips: &[String],
        why: &str,
        turn: impl Future<Output = ()>,
    ) -> bool {
        let spec = find(pod, &container.name);
        let spec = spec.as_deref();
        let about = of_container(pod, &container.name);
        self.events.normal(about.clone(), "Killing", why.to_owned());
        let started = Instant::now();
        let hook = spec.and_then(|spec| Some((spec, spec.lifecycle.as_ref()?.pre_stop.as_ref()?)));
        if let Some((spec, hook)) = hook.filter(|_| !grace.is_zero()) {
            let ip = ips.first().map(String::as_str).unwrap_or_default();
            let result = match Action::of_hook(hook, spec, ip) {
                Ok(action) => action.run(&self.cri, &container.id, grace).await,
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                let pod = PodIdentity::of(pod).in_messages();
                tracing::warn!(%error, %pod, container = %container.name, "a preStop hook failed");
                self.events.warning(about.clone(), "FailedPreStopHook", "PreStopHook failed");
            }
        }
        // When the time is up, everybody's turn has come.
        let _ = tokio::time::timeout(grace.saturating_sub(started.elapsed()), turn).await;
        let left =
            if grace.is_zero() { grace } else { grace.saturating_sub(started.elapsed()).max(GRACE_MIN) };
        let stopped = self.cri.stop_container(&container.id, left).await;
        if let Err(error) = &stopped {
            self.events.warning(about, "FailedKillPod", format!("error killing pod: {error}"));
        }
        stopped.is_ok()
    }

    /// Drops the volumes of a pod that is over but stays to be asked about.
    pub(crate) fn release_volumes(&self, pod: &Pod) -> std::io::Result<()> {
        self.volumes.release(&PodIdentity::of(pod).uid)
    }

    /// Drops the pod's folders and cgroups.
    pub(crate) fn clean_up(&self, pod: &Pod) -> std::io::Result<()> {
        let identity = PodIdentity::of(pod);
        self.volumes.tear_down(&identity.uid)?;
        let logs = identity.log_folder(&self.config);
        if logs.exists() {
            fs::remove_dir_all(&logs)?;
        }
        self.remove_cgroups(&identity.uid);
        Ok(())
    }

    async fn container_config(
        &self,
        pod: &Pod,
        spec: &Spec,
        ips: &[String],
        attempt: u32,
        image: &cri::Image,
        target: Option<String>,
    ) -> Result<(cri::ContainerConfig, BoundParts), String> {
        check_not_root(pod, spec, image)?;
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let (config_maps, secrets) = env::references(spec);
        // Without its Services a container would never learn where the API server is.
        if !identity::is_static(pod)
            && tokio::time::timeout(SERVICES_WAIT, self.services.wait_for_version(1)).await.is_err()
        {
            return Err("services have not yet been read at least once, cannot construct envvars".to_owned());
        }
        let services = self.services.list();
        let mut given =
            Given { services: &services, pod_ips: ips, node: self.facts.clone(), ..Given::default() };
        for name in config_maps {
            let found = exists(self.sources.config_map(namespace, &name, true).await)?;
            given.config_maps.insert(name, found);
        }
        for name in secrets {
            let found = exists(self.sources.secret(namespace, &name, true).await)?;
            given.secrets.insert(name, found);
        }
        let places = self.volumes.places(pod).await.map_err(|error| error.to_string())?;
        for wanted in env_file::references(spec) {
            let place = places.get(&wanted.volume_name).ok_or_else(|| {
                format!("cannot find the volume {:?} referenced by FileKeyRef", wanted.volume_name)
            })?;
            let file = (wanted.volume_name.clone(), wanted.path.clone());
            given.files.insert(file, env_file::read(&place.path, &wanted.path)?);
        }
        let environment = env::environment(pod, spec, &given)?;
        let (mounts, parts) = self.mounts(pod, spec, ips, attempt, &environment, &places)?;
        let devices = devices(spec, &places)?;
        let ingredients = Ingredients {
            attempt,
            image,
            target,
            environment,
            mounts,
            devices,
            node_memory_bytes: self.facts.machine_memory_bytes,
            config: &self.config,
        };
        Ok((config::container(pod, spec, ingredients), parts))
    }

    /// What is mounted into a container, and the parts of volumes among it, which are to be kept until it runs.
    fn mounts(
        &self,
        pod: &Pod,
        spec: &Spec,
        ips: &[String],
        attempt: u32,
        environment: &[(String, String)],
        places: &BTreeMap<String, Place>,
    ) -> Result<(Vec<cri::Mount>, BoundParts), String> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let (mut mounts, mut parts) = (Vec::new(), BoundParts::default());
        for (index, wanted) in spec.volume_mounts.iter().flatten().enumerate() {
            let place = places.get(&wanted.name).ok_or_else(|| {
                format!("cannot find volume {:?} to mount into container {:?}", wanted.name, spec.name)
            })?;
            if place.is_device {
                return Err(format!(
                    "volume {} has volumeMode Block, but is specified in volumeMounts",
                    wanted.name
                ));
            }
            if wanted.recursive_read_only.as_deref() == Some("Enabled") {
                return Err(format!(
                    "failed to resolve recursive read-only mode: volume {:?} requested recursive read-only \
                     mode, but it is not supported by the runtime",
                    wanted.name
                ));
            }
            let sub_path = match (&wanted.sub_path_expr, &wanted.sub_path) {
                (Some(expression), _) if !expression.is_empty() => {
                    Some(env::expand_path(expression, environment)?)
                }
                (_, Some(path)) if !path.is_empty() => Some(path.clone()),
                _ => None,
            };
            let host_path = match sub_path {
                Some(path) => {
                    check_sub_path(&path)?;
                    let bound = self.volumes.place_of_part(uid, &spec.name, index);
                    parts.bind(&place.path, &path, &bound).map_err(|error| {
                        let (volume, container) = (&wanted.name, &spec.name);
                        // Whoever made links there must not learn from it what the node has.
                        tracing::warn!(%error, uid, container, volume, path, "a subPath cannot be mounted");
                        format!(
                            "failed to prepare subPath for volumeMount {volume:?} of container {container:?}"
                        )
                    })?;
                    bound
                }
                None => place.path.clone(),
            };
            let propagation = match wanted.mount_propagation.as_deref() {
                Some("HostToContainer") => cri::MountPropagation::PropagationHostToContainer,
                Some("Bidirectional") => cri::MountPropagation::PropagationBidirectional,
                _ => cri::MountPropagation::PropagationPrivate,
            };
            mounts.push(cri::Mount {
                container_path: wanted.mount_path.clone(),
                host_path: text(&host_path),
                readonly: wanted.read_only == Some(true) || place.read_only,
                propagation: propagation.into(),
                ..Default::default()
            });
        }
        let folder = self.config.pod_folder(uid);
        let failed = |error: std::io::Error| format!("failed to prepare files of the container: {error}");
        let own = folder.join("containers").join(&spec.name);
        fs::create_dir_all(&own).map_err(failed)?;
        let taken = |path: &str| mounts.iter().any(|mount| mount.container_path == path);
        let mut extra = Vec::new();
        if !taken("/etc/hosts") {
            let path = folder.join("etc-hosts");
            // Only a pod in the node's network has the node's names, too.
            let of_node = fs::read_to_string("/etc/hosts").unwrap_or_default();
            let hosts = hosts_file(&self.config, pod, ips, &of_node);
            // The pod's other containers have this very file, and would find it empty for a moment.
            if !fs::read_to_string(&path).is_ok_and(|there| there == hosts) {
                fs::write(&path, hosts).map_err(failed)?;
            }
            extra.push(bind("/etc/hosts", &path));
        }
        let message_path = config::message_path(spec);
        if !message_path.is_empty() && !taken(message_path) {
            let path = own.join(format!("message-{attempt}"));
            fs::write(&path, b"").map_err(failed)?;
            // Whatever user the container runs as has to write it.
            fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o666))
                .map_err(failed)?;
            extra.push(bind(message_path, &path));
        }
        mounts.extend(extra);
        Ok((mounts, parts))
    }
}

/// The block devices that a container wants.
fn devices(spec: &Spec, places: &BTreeMap<String, Place>) -> Result<Vec<cri::Device>, String> {
    let wanted = spec.volume_devices.iter().flatten().map(|wanted| {
        let place = places.get(&wanted.name).ok_or_else(|| {
            format!("cannot find volume {:?} to pass into container {:?}", wanted.name, spec.name)
        })?;
        if !place.is_device {
            return Err(format!(
                "volume {} has volumeMode Filesystem, but is specified in volumeDevices",
                wanted.name
            ));
        }
        Ok(cri::Device {
            container_path: wanted.device_path.clone(),
            // Links, as those below /dev/disk, mean nothing to the container.
            host_path: text(&place.path.canonicalize().map_err(|error| error.to_string())?),
            permissions: if place.read_only { "mr" } else { "mrw" }.to_owned(),
        })
    });
    wanted.collect()
}

fn bind(container_path: &str, host_path: &Path) -> cri::Mount {
    cri::Mount { container_path: container_path.to_owned(), host_path: text(host_path), ..Default::default() }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// The container called `name` among a pod's.
pub(crate) fn find<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, Spec>> {
    let spec: &PodSpec = pod.spec.as_ref()?;
    let usual = config::all_containers(spec).find(|container| container.name == name).map(Cow::Borrowed);
    usual.or_else(|| {
        let found = ephemeral::of(spec).iter().find(|container| container.name == name)?;
        Some(Cow::Owned(ephemeral::as_container(found)))
    })
}

/// The running container whose processes an ephemeral one is to see.
fn target(pod: &Pod, observed: &Observed, name: &str) -> Option<String> {
    let found = ephemeral::of(pod.spec.as_ref()?).iter().find(|container| container.name == name)?;
    let wanted = found.target_container_name.as_deref().filter(|wanted| !wanted.is_empty())?;
    observed.newest(wanted).filter(|container| container.is_running()).map(|container| container.id.clone())
}

/// What does not exist is for the caller to judge; what cannot be asked is an error.
fn exists<K>(found: Result<Arc<K>, SourceError>) -> Result<Option<Arc<K>>, String> {
    match found {
        Ok(object) => Ok(Some(object)),
        Err(SourceError::Missing { .. }) => Ok(None),
        Err(error @ SourceError::Api { .. }) => Err(error.to_string()),
    }
}

fn check_not_root(pod: &Pod, spec: &Spec, image: &cri::Image) -> Result<(), String> {
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let own = spec.security_context.as_ref();
    let non_root = own.and_then(|own| own.run_as_non_root).or(of_pod.and_then(|pod| pod.run_as_non_root));
    if non_root != Some(true) {
        return Ok(());
    }
    let user = own.and_then(|own| own.run_as_user).or(of_pod.and_then(|pod| pod.run_as_user));
    let why = match (user, image.uid.as_ref().map(|uid| uid.value)) {
        (Some(0), _) => "container's runAsUser breaks non-root policy".to_owned(),
        (Some(_), _) => return Ok(()),
        (None, Some(uid)) if uid != 0 => return Ok(()),
        (None, None) if !image.username.is_empty() => format!(
            "container has runAsNonRoot and image has non-numeric user ({}), cannot verify user is non-root",
            image.username
        ),
        (None, _) => "container has runAsNonRoot and image will run as root".to_owned(),
    };
    Err(format!("{why} (pod: {:?}, container: {})", PodIdentity::of(pod).in_messages(), spec.name))
}
