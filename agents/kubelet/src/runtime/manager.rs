//! Runtime manager: creates sandboxes and starts, stops and resizes containers through CRI. The upstream
//! counterpart is `kubeGenericRuntimeManager` in `pkg/kubelet/kuberuntime`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Container as Spec, ObjectReference, Pod, Volume, VolumeMount};
use client::k8s_openapi::api::node::v1::RuntimeClass;
use client::kube::Api;
use jiff::Timestamp;
use k8s_cri::v1 as cri;
use tokio::time::Instant;

use crate::config::PodNetwork;
use crate::context::NodeContext;
use crate::cri::path_text;
use crate::devices::manager::DeviceManager;
use crate::host::MountGuard;
use crate::images::pull::ImagePuller;
use crate::keyed_mutex::KeyedMutex;
use crate::pod::budget::Budget;
use crate::pod::env::{self, EnvSources};
use crate::pod::error::ResolveError;
use crate::pod::identity::{self, PodIdentity, container_ref, pod_ref};
use crate::pod::object_cache::{PodObject, Read};
use crate::pod::spec::{find_container, mount_path, volumes};
use crate::pod::start_failure::{StartFailure, waiting};
use crate::pod::{env_file, ephemeral};
use crate::prober::handler::Access;
use crate::qos::{CgroupLimits, container_resources, pod_limits};
use crate::resize::{Resize, check_memory_decrease};
use crate::resource_claims::manager::ClaimManager;
use crate::runtime::cri_config::{self, ContainerInputs};
use crate::runtime::dns::{fit_limits, hosts_file, or_upstream, parse_resolv_conf};
use crate::runtime::error::{ConfigError, ResizeError, SandboxError};
use crate::runtime::observed::{Container, Observed};
use crate::runtime::start_limiter::StartLimiter;
use crate::runtime::user_namespace::{self, IdRange};
use crate::volumes::csi::mounter::CsiVolumes;
use crate::volumes::error::VolumeError;
use crate::volumes::image::mount_image;
use crate::volumes::manager::{VolumeContext, VolumeLocation, VolumeManager, has_content};
use crate::volumes::nested;
use crate::volumes::sub_path::check_sub_path;
use crate::{log_links, stats};

/// Minimum time between the stop signal and SIGKILL, as upstream.
const GRACE_MIN: Duration = Duration::from_secs(2);
/// Timeout of a postStart hook, so that a hung hook cannot block its container indefinitely.
const POST_START_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for which a container waits for the list of Services that its environment is built from.
const SERVICES_WAIT: Duration = Duration::from_secs(10);
/// The longest that a deleted pod's other containers keep running because the start of one hangs.
const START_WAIT: Duration = Duration::from_secs(10);

/// Executes the steps of pod plans. One instance is shared by all pod workers.
pub(crate) struct RuntimeManager {
    node: Arc<NodeContext>,
    pub(crate) volumes: Arc<VolumeManager>,
    devices: Arc<DeviceManager>,
    pub(crate) claims: ClaimManager,
    puller: ImagePuller,
    pub(crate) limiter: StartLimiter,
    /// Locked by pod UID while the runtime creates and starts a container.
    starts: KeyedMutex<String>,
}

impl RuntimeManager {
    pub(crate) fn new(
        node: Arc<NodeContext>,
        csi: Arc<CsiVolumes>,
        devices: Arc<DeviceManager>,
        claims: ClaimManager,
    ) -> RuntimeManager {
        RuntimeManager {
            volumes: Arc::new(VolumeManager::new(
                &node.config.root_dir,
                &node.machine.boot_id,
                node.host.clone(),
                node.client.clone(),
                csi,
                node.config.token_key.clone(),
            )),
            devices,
            claims,
            puller: ImagePuller::new(node.clone()),
            starts: KeyedMutex::new(),
            // Starting containers is mostly CPU-bound.
            limiter: StartLimiter::new(node.machine.cpus.max(2)),
            node,
        }
    }

    /// Reads the node's resolver configuration, which DHCP may have changed since the last sandbox.
    fn resolver(&self) -> Result<cri::DnsConfig, SandboxError> {
        let read = |path: &Path| {
            fs::read_to_string(self.node.host.locate(path)).map(|text| parse_resolv_conf(&text))
        };
        let Some(path) = &self.node.config.resolv_conf else {
            let [own, upstream] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"]
                .map(|path| read(path.as_ref()).unwrap_or_default());
            return Ok(or_upstream(own, upstream));
        };
        read(path).map_err(|source| SandboxError::Resolver { path: path.clone(), source })
    }

    /// Returns the configuration of an existing sandbox, for requests that do not use its DNS settings.
    fn sandbox_config(&self, pod: &Pod, observed: &Observed, sandbox: &str) -> cri::PodSandboxConfig {
        let attempt =
            observed.sandboxes.iter().find(|known| known.id == sandbox).map_or(0, |known| known.attempt);
        cri_config::sandbox(&self.node.config, pod, attempt, &cri::DnsConfig::default())
    }

    /// Sets up a pod's claims and its CSI, NFS and hostPath volumes, and reports a failure as an event.
    pub(crate) async fn mount_external_volumes(&self, pod: &Pod) -> Result<(), VolumeError> {
        self.volumes.set_up_external(pod, self.node.cached().as_deref()).await.inspect_err(|error| {
            self.node.events.warning(pod_ref(pod), "FailedMount", error.to_string());
        })
    }

    /// Returns why `pod` must wait for a third-party network to be installed. containerd would keep the failed sandbox
    /// until then, so the pod could not be deleted.
    async fn missing_network(&self, pod: &Pod) -> Option<String> {
        let is_on_host_network = pod.spec.as_ref()?.host_network == Some(true);
        if is_on_host_network || self.node.config.pod_network != PodNetwork::External {
            return None;
        }
        // If the runtime does not answer, the creation of the sandbox reports that.
        self.node.cri.ready().await.ok()?.network
    }

    /// Sets up a pod's other volumes and creates its sandbox. Failures are reported only as events.
    pub(crate) async fn create_sandbox(&self, pod: &Pod, attempt: u32, now: Timestamp) -> Result<(), ()> {
        let identity = PodIdentity::of(pod);
        if let Some(reason) = self.missing_network(pod).await {
            let message = format!("network is not ready: {reason}");
            self.node.events.warning(identity.reference(None), "NetworkNotReady", message);
            return Err(());
        }
        if attempt > 0 {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            self.node.events.normal(identity.reference(None), "SandboxChanged", message);
        }
        let failed = |error: SandboxError| {
            let message = format!("Failed to create pod sandbox: {error}");
            self.node.events.warning(identity.reference(None), "FailedCreatePodSandBox", message);
        };
        let unmounted = |error: VolumeError| {
            self.node.events.warning(identity.reference(None), "FailedMount", error.to_string());
        };
        self.claims.prepare(pod).await.map_err(|error| {
            let message = format!("Failed to prepare dynamic resources: {error}");
            self.node.events.warning(identity.reference(None), "FailedPrepareDynamicResources", message);
        })?;
        // Set up the other volumes only when the pod is next in line, which spreads their API requests over a burst.
        let next = self.limiter.next_sandbox().await;
        self.volumes.set_up(&self.content(pod, &[], Read::Mount, now)).await.map_err(&unmounted)?;
        // Always create the pod directory: teardown uses it to find this node's logs in a shared log
        // directory.
        let own = fs::create_dir_all(self.node.config.pod_dir(&identity.uid));
        let made = own.and_then(|()| fs::create_dir_all(identity.log_dir(&self.node.config)));
        made.map_err(|error| failed(SandboxError::Io(error)))?;
        let limits = pod.spec.as_ref().map(pod_limits).unwrap_or_default();
        self.node
            .host
            .set_pod_cgroup(&self.node.config, pod, limits)
            .await
            .map_err(|source| failed(SandboxError::Cgroups { uid: identity.uid.clone(), source }))?;
        let mut sandbox =
            cri_config::sandbox(&self.node.config, pod, attempt, &self.resolver().map_err(&failed)?);
        for message in sandbox.dns_config.iter_mut().flat_map(fit_limits) {
            self.node.events.warning(identity.reference(None), "DNSConfigForming", message);
        }
        let handler = self.runtime_handler(pod).await.map_err(&failed)?;
        if let Some(ids) = self.id_range(pod).await.map_err(&failed)? {
            // An old runtime ignores the request, which would make the pod's root the host's root.
            if !self.features(&handler).await.map_err(&failed)?.user_namespaces {
                failed(SandboxError::UserNamespace(handler));
                return Err(());
            }
            ids.apply_to_sandbox(&mut sandbox);
        }
        let _slot = self.limiter.acquire().await;
        drop(next);
        let created = self.node.cri.run_sandbox(sandbox, handler).await;
        created.map(drop).map_err(|error| failed(SandboxError::Runtime(error)))
    }

    /// Returns the handler of the pod's RuntimeClass, or an empty string for the default handler.
    async fn runtime_handler(&self, pod: &Pod) -> Result<String, SandboxError> {
        let name = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref()).unwrap_or_default();
        if name.is_empty() {
            return Ok(String::new());
        }
        let classes: Api<RuntimeClass> = Api::all(self.node.client.clone());
        match classes.get(name).await {
            Ok(class) => Ok(class.handler),
            Err(error) => Err(SandboxError::RuntimeClass { name: name.to_owned(), source: Box::new(error) }),
        }
    }

    /// Returns what the runtime reports that a handler can do.
    async fn features(&self, handler: &str) -> Result<cri::RuntimeHandlerFeatures, SandboxError> {
        let mut readiness = self.node.cri.ready().await.map_err(SandboxError::Runtime)?;
        Ok(readiness.handlers.remove(handler).unwrap_or_default())
    }

    /// Returns the IDs of the pod's user namespace, or `None` if it uses the host's.
    async fn id_range(&self, pod: &Pod) -> Result<Option<IdRange>, SandboxError> {
        if pod.spec.as_ref().and_then(|spec| spec.host_users) != Some(false) {
            return Ok(None);
        }
        let dir = self.node.config.pod_dir(&PodIdentity::of(pod).uid);
        IdRange::of(dir).await.map(Some).map_err(SandboxError::IdRange)
    }

    /// Returns whether the mounts below a volume are to be read-only too (KEP-3857).
    async fn is_recursive_read_only(&self, pod: &Pod, mount: &VolumeMount) -> Result<bool, ConfigError> {
        let Some(mode @ ("Enabled" | "IfPossible")) = mount.recursive_read_only.as_deref() else {
            return Ok(false);
        };
        let handler = self.runtime_handler(pod).await?;
        let is_possible = self.features(&handler).await?.recursive_read_only_mounts;
        if mode == "Enabled" && !is_possible {
            return Err(ConfigError::RecursiveReadOnly(mount.name.clone()));
        }
        Ok(is_possible)
    }

    /// Refreshes the contents of a pod's mounted volumes.
    pub(crate) async fn refresh_volumes(&self, pod: &Pod, ips: &[String], now: Timestamp) {
        let identity = PodIdentity::of(pod);
        if let Err(error) = self.volumes.refresh(&self.content(pod, ips, Read::Update, now)).await {
            self.node.events.warning(identity.reference(None), "FailedMount", error.to_string());
        }
        if let Some(message) = self.volumes.overdue_certificate(&identity.uid) {
            self.node.events.warning(identity.reference(None), "CertificateOverdueForRefresh", message);
        }
    }

    /// Reads an object that variables refer to, and counts it against `budget`.
    async fn env_source<K: PodObject>(
        &self,
        pod: &Pod,
        name: &str,
        budget: &mut Budget,
    ) -> Result<Option<Arc<K>>, ResolveError> {
        let found = self.node.objects.get::<K>(pod, name).await?;
        budget.spend(found.as_deref().map_or(0, K::bytes))?;
        Ok(found)
    }

    fn content<'a>(
        &'a self,
        pod: &'a Pod,
        ips: &'a [String],
        read: Read,
        now: Timestamp,
    ) -> VolumeContext<'a> {
        VolumeContext { pod, ips, node: &self.node.info, sources: &self.node.objects, read, now }
    }

    /// Returns the image of a container, after pulling it if necessary.
    pub(crate) async fn ensure_image(
        &self,
        pod: &Pod,
        observed: &Observed,
        name: &str,
        sandbox: &str,
    ) -> Result<cri::Image, StartFailure> {
        let spec = find_container(pod, name).ok_or_else(not_in_pod)?;
        let sandbox_config = self.sandbox_config(pod, observed, sandbox);
        self.puller.ensure_image(pod, &spec, &container_ref(pod, name), &sandbox_config).await
    }

    /// Creates and starts the container, and runs its postStart hook.
    pub(crate) async fn start_container(
        &self,
        pod: &Pod,
        observed: &Observed,
        name: &str,
        attempt: u32,
        sandbox: &str,
        image: &cri::Image,
    ) -> Result<(), StartFailure> {
        let spec = find_container(pod, name).ok_or_else(not_in_pod)?;
        let spec = spec.as_ref();
        let object_ref = container_ref(pod, name);
        let mut sandbox_config = self.sandbox_config(pod, observed, sandbox);
        self.mount_images(pod, spec, &object_ref, &sandbox_config).await?;

        let error_event =
            |text: &str| self.node.events.warning(object_ref.clone(), "Failed", format!("Error: {text}"));
        let ips: Vec<String> = self.pod_ips(pod, observed);
        let target = target(pod, observed, name);
        let configured = self.container_config(pod, spec, &ips, attempt, image, target).await;
        let blocked = |error: ConfigError| {
            error_event(&error.to_string());
            StartFailure::Blocked(waiting("CreateContainerConfigError", error.to_string()))
        };
        let (mut container_config, sub_paths) = configured.map_err(blocked)?;
        if let Some(ids) = self.id_range(pod).await.map_err(|error| blocked(error.into()))? {
            ids.apply_to_sandbox(&mut sandbox_config);
            ids.apply_to_container(&mut container_config);
        }
        let slot = self.limiter.acquire().await;
        let identity = PodIdentity::of(pod);
        let starting = self.starts.lock(identity.uid.clone()).await;
        let created = self.node.cri.create_container(sandbox, container_config, sandbox_config).await;
        let id = created.map_err(|error| {
            error_event(&error.to_string());
            StartFailure::Blocked(waiting("CreateContainerError", error.message))
        })?;
        self.node.events.normal(object_ref.clone(), "Created", "Container created");
        if let Err(error) = self.node.cri.start_container(&id).await {
            error_event(&error.to_string());
            return Err(StartFailure::RunFailed(waiting("RunContainerError", error.message)));
        }
        // The container has its own mounts now, so the subPath bind mounts can be released.
        drop((slot, sub_paths, starting));
        let log = identity.log_dir(&self.node.config).join(identity::log_path(name, attempt));
        log_links::create(&self.node.config, &identity, name, &id, &log);
        self.node.events.normal(object_ref.clone(), "Started", "Container started");

        if let Some(hook) = spec.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref())
            && let Err(error) =
                Access::of(&self.node).run_hook(hook, spec, &ips, &id, POST_START_TIMEOUT).await
        {
            let pod = PodIdentity::of(pod).log_name();
            // A support bundle masks the line from `hook_error` on, because it has the output of the hook.
            tracing::warn!(%pod, container = name, hook_error = ?error.to_string(), "postStart hook failed");
            // Hook output may be sensitive, and events are more widely readable than pods and logs.
            self.node.events.warning(object_ref, "FailedPostStartHook", "PostStartHook failed");
            return Err(StartFailure::HookFailed { id, error: error.to_string() });
        }
        Ok(())
    }

    /// Waits until no container of the pod is being started. A start that is cancelled would be reported as the
    /// container's failure.
    pub(crate) async fn wait_for_start(&self, pod: &Pod) {
        let _ = tokio::time::timeout(START_WAIT, self.starts.lock(PodIdentity::of(pod).uid)).await;
    }

    /// Pulls and mounts the image volumes that a container uses.
    async fn mount_images(
        &self,
        pod: &Pod,
        spec: &Spec,
        object_ref: &ObjectReference,
        sandbox_config: &cri::PodSandboxConfig,
    ) -> Result<(), StartFailure> {
        let is_wanted =
            |volume: &&Volume| spec.volume_mounts.iter().flatten().any(|wanted| wanted.name == volume.name);
        for volume in volumes(pod).filter(is_wanted) {
            let Some(source) = &volume.image else { continue };
            let as_container = Spec {
                image: source.reference.clone(),
                image_pull_policy: source.pull_policy.clone(),
                ..Spec::default()
            };
            let image = self.puller.ensure_image(pod, &as_container, object_ref, sandbox_config).await?;
            let dir = self.volumes.dir(pod, volume);
            mount_image(&self.node, &image.id, &dir).await.map_err(|why| {
                let text = format!("failed to mount image volume {:?}: {why}", volume.name);
                self.node.events.warning(object_ref.clone(), "Failed", format!("Error: {text}"));
                StartFailure::Blocked(waiting("CreateContainerConfigError", text))
            })?;
        }
        Ok(())
    }

    /// Applies the allocated resources to the cgroups of a pod and of `containers`, given as name and ID.
    pub(crate) async fn resize_pod(
        &self,
        pod: &Pod,
        resize: &mut Resize,
        containers: &[(String, String)],
    ) -> Result<(), ResizeError> {
        let (Some(spec), Some(before)) = (&pod.spec, &resize.actuated.spec) else { return Ok(()) };
        let unread = |source| ResizeError::Usage { pod: PodIdentity::of(pod).log_name(), source };
        let used = stats::memory_bytes(&*self.node.cri, &PodIdentity::of(pod).uid).await.map_err(unread)?;
        if let Some(problem) = check_memory_decrease(before, spec, containers, &used) {
            return Err(ResizeError::BelowUsage(problem));
        }
        let (old, new) = (pod_limits(before), pod_limits(spec));
        let apply = |limits: CgroupLimits| self.node.host.set_pod_cgroup(&self.node.config, pod, limits);
        // A container's limit may not exceed the pod's, so grow the pod first and shrink it last.
        apply(old.max(new)).await?;
        for (name, id) in containers {
            let Some(container) = find_container(pod, name) else { continue };
            let resources = container_resources(spec, &container, self.node.info.machine_memory_bytes);
            self.node.cri.update_container(id, resources).await?;
            resize.actuate(&container);
        }
        Ok(apply(new).await?)
    }

    /// Returns the pod IPs, or the node IP for a host network pod.
    pub(crate) fn pod_ips(&self, pod: &Pod, observed: &Observed) -> Vec<String> {
        if pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true) {
            return vec![self.node.config.node_ip.to_string()];
        }
        observed.ready_sandbox().map(|sandbox| sandbox.ips.clone()).unwrap_or_default()
    }

    /// Stops a container within `grace`: runs its preStop hook, waits for `predecessors` to complete, then
    /// sends the stop signal. Returns whether the container was stopped.
    pub(crate) async fn stop_container(
        &self,
        pod: &Pod,
        container: &Container,
        grace: Duration,
        ips: &[String],
        why: &str,
        predecessors: impl Future<Output = ()>,
    ) -> bool {
        let spec = find_container(pod, &container.name);
        let spec = spec.as_deref();
        let object_ref = container_ref(pod, &container.name);
        let PodIdentity { namespace, name, .. } = PodIdentity::of(pod);
        tracing::info!(namespace, pod = name, container = container.name, reason = why, "killing container");
        self.node.events.normal(object_ref.clone(), "Killing", why.to_owned());
        let started = Instant::now();
        if !grace.is_zero()
            && let Some(spec) = spec
            && let Some(hook) = spec.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref())
            && let Err(error) = Access::of(&self.node).run_hook(hook, spec, ips, &container.id, grace).await
        {
            let pod = PodIdentity::of(pod).log_name();
            // A support bundle masks the line from `hook_error` on, because it has the output of the hook.
            tracing::warn!(%pod, container = %container.name, hook_error = ?error.to_string(), "preStop hook failed");
            self.node.events.warning(object_ref.clone(), "FailedPreStopHook", "PreStopHook failed");
        }
        // Termination order no longer applies once the grace period has expired.
        let _ = tokio::time::timeout(grace.saturating_sub(started.elapsed()), predecessors).await;
        let left =
            if grace.is_zero() { grace } else { grace.saturating_sub(started.elapsed()).max(GRACE_MIN) };
        let stopped = self.node.cri.stop_container(&container.id, left).await;
        if let Err(error) = &stopped {
            self.node.events.warning(object_ref, "FailedKillPod", format!("error killing pod: {error}"));
        }
        stopped.is_ok()
    }

    /// Removes the volumes of a terminal pod and frees its user IDs, keeping its logs.
    pub(crate) async fn release_volumes(&self, pod: &Pod) -> std::io::Result<()> {
        let uid = PodIdentity::of(pod).uid;
        self.node.objects.release(&uid);
        self.volumes.release(&uid).await?;
        user_namespace::release(&self.node.config.pod_dir(&uid))
    }

    /// Removes a pod's directories and cgroups.
    pub(crate) async fn clean_up(&self, pod: &Pod) -> std::io::Result<()> {
        let identity = PodIdentity::of(pod);
        self.node.objects.release(&identity.uid);
        self.volumes.release(&identity.uid).await?;
        let logs = identity.log_dir(&self.node.config);
        if logs.exists() {
            fs::remove_dir_all(&logs)?;
        }
        log_links::remove_dangling(&self.node.config, &logs);
        self.node.host.remove_pod_cgroup(&self.node.config, &identity.uid).await;
        // This comes last: if the kubelet stops meanwhile, the directory is the only record of what is left.
        self.volumes.remove_pod_dir(&identity.uid).await
    }

    async fn container_config(
        &self,
        pod: &Pod,
        spec: &Spec,
        ips: &[String],
        attempt: u32,
        image: &cri::Image,
        target: Option<String>,
    ) -> Result<(cri::ContainerConfig, Vec<MountGuard>), ConfigError> {
        check_not_root(pod, spec, image)?;
        let (config_maps, secrets) = env::references(spec);
        // Without the Service variables, the container could not locate the API server.
        if !identity::is_static(pod)
            && tokio::time::timeout(SERVICES_WAIT, self.node.services.wait_for_version(1)).await.is_err()
        {
            return Err(ConfigError::ServicesUnknown);
        }
        let services = self.node.services.list();
        let mut given = EnvSources {
            services: &services,
            pod_ips: ips,
            node: self.node.info.clone(),
            ..EnvSources::default()
        };
        let mut sources = Budget::new("the sources of the environment", env::SOURCE_BYTES_MAX);
        for name in config_maps {
            let found = self.env_source(pod, &name, &mut sources).await?;
            given.config_maps.insert(name, found);
        }
        for name in secrets {
            let found = self.env_source(pod, &name, &mut sources).await?;
            given.secrets.insert(name, found);
        }
        let locations = self.volumes.locations(pod, self.node.cached().as_deref()).await?;
        let mut budget = Budget::new("the environment variable files", env::EXEC_BYTES_MAX);
        for wanted in env_file::references(spec) {
            let location = locations
                .get(&wanted.volume_name)
                .ok_or_else(|| ConfigError::MissingFileVolume(wanted.volume_name.clone()))?;
            let file = (wanted.volume_name.clone(), wanted.path.clone());
            if let Entry::Vacant(entry) = given.files.entry(file) {
                budget.spend(entry.insert(env_file::read(&location.path, &wanted.path)?).len())?;
            }
        }
        let mut environment = env::environment(pod, spec, &given)?;
        let cdi_devices = self.claims.cdi_devices(pod, spec).await?;
        let device_options = self.devices.prepare(pod, &spec.name).await?;
        device_options.extend_environment(&mut environment);
        let (mounts, sub_paths) = self.mounts(pod, spec, ips, attempt, &environment, &locations).await?;
        let devices = devices(spec, &locations)?;
        let inputs = ContainerInputs {
            attempt,
            image,
            target,
            environment,
            mounts,
            devices,
            node_memory_bytes: self.node.info.machine_memory_bytes,
            has_cgroup_v2: self.node.machine.has_cgroup_v2,
            config: &self.node.config,
        };
        let mut config = cri_config::container(pod, spec, inputs)?;
        if let Some(security) = config.linux.as_mut().and_then(|linux| linux.security_context.as_mut()) {
            security
                .supplemental_groups
                .extend(locations.values().filter_map(|location| location.group).map(i64::from));
        }
        config.cdi_devices = cdi_devices;
        device_options.apply(&mut config, &self.node.config.root_dir);
        Ok((config, sub_paths))
    }

    /// Builds a container's mounts. The returned subPath bind mounts must be kept until the container has
    /// started.
    async fn mounts(
        &self,
        pod: &Pod,
        spec: &Spec,
        ips: &[String],
        attempt: u32,
        environment: &[(String, String)],
        locations: &BTreeMap<String, VolumeLocation>,
    ) -> Result<(Vec<cri::Mount>, Vec<MountGuard>), ConfigError> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let variables = env::variables(environment);
        let (mut mounts, mut sub_paths) = (Vec::new(), Vec::new());
        for (index, wanted) in spec.volume_mounts.iter().flatten().enumerate() {
            let location =
                locations.get(&wanted.name).ok_or_else(|| missing_volume(&wanted.name, "mount", spec))?;
            if location.is_device {
                return Err(ConfigError::MountedDevice(wanted.name.clone()));
            }
            let recursive_read_only = self.is_recursive_read_only(pod, wanted).await?;
            let sub_path = match (&wanted.sub_path_expr, &wanted.sub_path) {
                (Some(expression), _) if !expression.is_empty() => {
                    Some(env::expand_path(expression, &variables)?)
                }
                (_, Some(path)) if !path.is_empty() => Some(path.clone()),
                _ => None,
            };
            let host_path = match sub_path {
                Some(path) => {
                    check_sub_path(&path)?;
                    let bound = self.volumes.sub_path_target(uid, &spec.name, index);
                    let (volume, part, target) = (location.path.clone(), path.clone(), bound.clone());
                    let host = self.node.host.clone();
                    // A network file system can hang, which must not stop the node's other work.
                    let bind = move || host.bind_sub_path(&volume, &part, &target);
                    let outcome = tokio::task::spawn_blocking(bind).await;
                    let guard = outcome.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
                        let (volume, container) = (&wanted.name, &spec.name);
                        // Only log the details: they would let a pod probe the host filesystem with symlinks.
                        tracing::warn!(%error, uid, container, volume, path, "failed to mount subPath");
                        ConfigError::BindSubPath { volume: volume.clone(), container: container.clone() }
                    })?;
                    sub_paths.push(guard);
                    bound
                }
                None => location.path.clone(),
            };
            let propagation = match wanted.mount_propagation.as_deref() {
                Some("HostToContainer") => cri::MountPropagation::PropagationHostToContainer,
                Some("Bidirectional") => cri::MountPropagation::PropagationBidirectional,
                _ => cri::MountPropagation::PropagationPrivate,
            };
            let root = &self.node.config.root_dir;
            if propagation != cri::MountPropagation::PropagationPrivate && host_path.starts_with(root) {
                self.node
                    .host
                    .make_shared(root)
                    .map_err(|source| ConfigError::Propagation { path: root.clone(), source })?;
            }
            mounts.push(cri::Mount {
                container_path: mount_path(wanted),
                host_path: path_text(&host_path),
                readonly: wanted.read_only == Some(true) || location.read_only,
                recursive_read_only,
                propagation: propagation.into(),
                ..Default::default()
            });
        }
        let dir = self.node.config.pod_dir(uid);
        let message_file = identity::message_file(&dir, &spec.name, attempt);
        fs::create_dir_all(message_file.parent().unwrap_or(&dir))?;
        let taken = |path: &str| mounts.iter().any(|mount| mount.container_path == path);
        let mut extra = Vec::new();
        if !taken("/etc/hosts") {
            let path = dir.join("etc-hosts");
            // The node's entries are only used for host network pods.
            let node_hosts =
                fs::read_to_string(self.node.host.locate("/etc/hosts".as_ref())).unwrap_or_default();
            let hosts = hosts_file(&self.node.config, pod, ips, &node_hosts);
            // Avoid rewriting the file: other containers have it mounted and would briefly see it empty.
            // They can also write to it, so it is read only if it has the expected size.
            let has_size = fs::metadata(&path).is_ok_and(|existing| existing.len() == hosts.len() as u64);
            if !(has_size && fs::read_to_string(&path).is_ok_and(|existing| existing == hosts)) {
                fs::write(&path, hosts)?;
            }
            extra.push(bind("/etc/hosts", &path));
        }
        let message_path = cri_config::message_path(spec);
        if !message_path.is_empty() && !taken(message_path) {
            let path = message_file;
            fs::write(&path, b"")?;
            // The file must be writable by whichever user the container runs as.
            fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o666))?;
            extra.push(bind(message_path, &path));
        }
        mounts.extend(extra);
        let is_generated = |name: &str| volumes(pod).any(|volume| volume.name == name && has_content(volume));
        let generated = spec.volume_mounts.iter().flatten().filter(|mount| is_generated(&mount.name));
        let generated: Vec<String> = generated.map(mount_path).collect();
        // This looks at the mounted volumes, so it can hang too.
        let create = move || {
            let generated: Vec<&str> = generated.iter().map(String::as_str).collect();
            nested::create_mount_points(&mounts, &generated).map(|()| mounts)
        };
        let mounts = tokio::task::spawn_blocking(create).await.map_err(std::io::Error::from)??;
        Ok((mounts, sub_paths))
    }
}

fn not_in_pod() -> StartFailure {
    StartFailure::Blocked(waiting("CreateContainerError", "container not found in pod"))
}

fn missing_volume(volume: &str, verb: &'static str, container: &Spec) -> ConfigError {
    ConfigError::MissingVolume { volume: volume.to_owned(), verb, container: container.name.clone() }
}

/// Builds a container's raw block devices.
fn devices(
    spec: &Spec,
    locations: &BTreeMap<String, VolumeLocation>,
) -> Result<Vec<cri::Device>, ConfigError> {
    let wanted = spec.volume_devices.iter().flatten().map(|wanted| {
        let location =
            locations.get(&wanted.name).ok_or_else(|| missing_volume(&wanted.name, "pass", spec))?;
        if !location.is_device {
            return Err(ConfigError::NotADevice(wanted.name.clone()));
        }
        Ok(cri::Device {
            container_path: wanted.device_path.clone(),
            // Symlinks such as those in /dev/disk do not resolve inside the container.
            host_path: path_text(&location.path.canonicalize()?),
            permissions: if location.read_only { "mr" } else { "mrw" }.to_owned(),
        })
    });
    wanted.collect()
}

fn bind(container_path: &str, host_path: &Path) -> cri::Mount {
    cri::Mount {
        container_path: container_path.to_owned(),
        host_path: path_text(host_path),
        ..Default::default()
    }
}

/// Returns the ID of an ephemeral container's target container, if that is running.
fn target(pod: &Pod, observed: &Observed, name: &str) -> Option<String> {
    let found = ephemeral::of(pod.spec.as_ref()?).iter().find(|container| container.name == name)?;
    let wanted = found.target_container_name.as_deref().filter(|wanted| !wanted.is_empty())?;
    observed.newest(wanted).filter(|container| container.is_running()).map(|container| container.id.clone())
}

fn check_not_root(pod: &Pod, spec: &Spec, image: &cri::Image) -> Result<(), ConfigError> {
    let pod_level = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let own = spec.security_context.as_ref();
    let non_root = own.and_then(|own| own.run_as_non_root).or(pod_level.and_then(|pod| pod.run_as_non_root));
    if non_root != Some(true) {
        return Ok(());
    }
    let user = own.and_then(|own| own.run_as_user).or(pod_level.and_then(|pod| pod.run_as_user));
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
    Err(ConfigError::MayRunAsRoot { why, pod: PodIdentity::of(pod).log_name(), container: spec.name.clone() })
}
