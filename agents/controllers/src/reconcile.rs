//! The loop that every controller runs in.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client::informer::Kind;
use client::kube::Client;
use client::{HeldLease, Informer, ObjectKey, Recorder, Workqueue, catch_panic, while_held};
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::action::{Action, ActionError, Answer, execute};

/// What a plan asks for.
#[derive(Debug, Default, PartialEq)]
pub struct Planned {
    /// To be done now, in order.
    pub actions: Vec<Action>,
    /// Look again after this time, even if nothing changes.
    pub again_after: Option<Duration>,
}

impl From<Vec<Action>> for Planned {
    fn from(actions: Vec<Action>) -> Planned {
        Planned { actions, again_after: None }
    }
}

/// One controller.
pub trait Controller: Send + Sync + 'static {
    /// Its name in events and logs, as upstream's: `deployment-controller`.
    fn name(&self) -> &'static str;

    /// Every cache that plans are made from. A key is not planned again before they show what its
    /// last plan wrote.
    fn caches(&self) -> Vec<Cached>;

    /// Connects caches to the queue: called once, on every master. Handlers only add keys, which the queue takes
    /// where the leader lease is held.
    fn watch(&self, queue: &Arc<Workqueue<ObjectKey>>);

    /// Every key there may be work for: queued when the leader lease is taken, since neither what changed before nor
    /// the previous holder's timers are known here.
    fn keys(&self) -> Vec<ObjectKey>;

    /// A term begins: what was remembered of another is forgotten.
    fn take_over(&self) {}

    /// Decides, from caches, the time, and what was remembered in this term.
    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Planned;

    /// Hears how an action of a plan for `key` went, to remember it for the next plan or to record an
    /// event about it.
    fn answered(
        &self,
        _key: &ObjectKey,
        _action: &Action,
        _answer: Result<&Answer, &ActionError>,
    ) -> Option<Action> {
        None
    }
}

/// The cache of one kind, as far as the loop needs to know it.
pub trait Cache: Send + Sync {
    /// The resourceVersion up to which it is complete.
    fn synced_version(&self) -> u64;
    /// Whether it shows this very object, not yet marked for deletion.
    fn shows_alive(&self, key: &ObjectKey, uid: &str) -> bool;
}

impl<K: Kind> Cache for Informer<K> {
    fn synced_version(&self) -> u64 {
        Informer::synced_version(self)
    }

    fn shows_alive(&self, key: &ObjectKey, uid: &str) -> bool {
        self.get(key).is_some_and(|object| {
            let meta = object.meta();
            meta.uid.as_deref() == Some(uid) && meta.deletion_timestamp.is_none()
        })
    }
}

/// A cache and what it holds.
#[derive(Clone)]
pub struct Cached {
    plural: String,
    cache: Arc<dyn Cache>,
}

impl Cached {
    /// The cache behind `informer`.
    pub fn new<K: Kind>(informer: &Informer<K>) -> Cached {
        Cached::named(K::plural(&()), informer)
    }

    /// The cache behind an `informer` whose type does not tell the plural of what it holds.
    pub(crate) fn named<K: Kind>(plural: impl Into<String>, informer: &Informer<K>) -> Cached {
        Cached { plural: plural.into(), cache: Arc::new(informer.clone()) }
    }

    /// The resourceVersion up to which it is complete.
    pub(crate) fn synced_version(&self) -> u64 {
        self.cache.synced_version()
    }
}

/// How many keys of one controller are worked on at once.
const WORKERS: usize = 4;
const CACHE_POLL: Duration = Duration::from_millis(20);
/// A fresh decision right after a conflict would be made from the same stale cache.
const CONFLICT_PAUSE: Duration = Duration::from_millis(20);
/// When a cache has not shown a write for so long, something else is wrong: the key goes on.
const UNSEEN_MAX: Duration = Duration::from_secs(300);
/// Above this many keys, those whose writes are seen meanwhile are dropped from the table.
const UNSEEN_SWEEP: usize = 1024;

/// Makes a client for a term: every write of it carries the fence.
pub type FencedClient = Arc<dyn Fn(HeldLease) -> Client + Send + Sync>;

/// Runs controllers until `lease`'s sender is gone.
///
/// Keys are queued only under the leader lease: elsewhere nobody would take them out, and they would pile up. The
/// informers stay the caller's.
pub async fn run(
    controllers: Vec<Arc<dyn Controller>>,
    client: FencedClient,
    lease: watch::Receiver<Option<HeldLease>>,
) {
    let mut tasks = JoinSet::new();
    for controller in controllers {
        let (client, lease) = (client.clone(), lease.clone());
        let queue: Arc<Workqueue<ObjectKey>> = Arc::default();
        queue.close();
        controller.watch(&queue);
        tasks.spawn(while_held(lease, move |held| {
            lead(controller.clone(), queue.clone(), client(held), held)
        }));
    }
    while tasks.join_next().await.is_some() {}
}

async fn lead(
    controller: Arc<dyn Controller>,
    queue: Arc<Workqueue<ObjectKey>>,
    client: Client,
    held: HeldLease,
) {
    let caches = controller.caches();
    while !caches.iter().all(|cached| cached.cache.synced_version() >= held.since_resource_version.max(1)) {
        tokio::time::sleep(CACHE_POLL).await;
    }
    controller.take_over();
    // What changes from now on is queued, and then what is there already.
    let opened = queue.clone();
    let _open = opened.open();
    for key in controller.keys() {
        queue.add(key);
    }
    let recorder = Recorder::new(client.clone(), controller.name(), "");
    let term = Arc::new(Term { controller, queue, client, recorder, caches, unseen: Mutex::default() });
    let mut workers = JoinSet::new();
    for _ in 0..WORKERS {
        let term = term.clone();
        workers.spawn(async move {
            loop {
                let taken = term.queue.take().await;
                if catch_panic(term.work(taken.key())).await.is_err() {
                    let (controller, key) = (term.controller.name(), taken.key());
                    tracing::error!(controller, %key, "working on it panicked, will try again");
                    term.queue.retry(key.clone());
                }
                taken.finish();
            }
        });
    }
    while workers.join_next().await.is_some() {}
}

/// A controller at work in one term.
struct Term {
    controller: Arc<dyn Controller>,
    queue: Arc<Workqueue<ObjectKey>>,
    client: Client,
    recorder: Recorder,
    caches: Vec<Cached>,
    /// What was written for a key and the caches may not show yet.
    unseen: Mutex<BTreeMap<ObjectKey, Unseen>>,
}

struct Unseen {
    writes: Vec<Write>,
    since: Instant,
}

/// How a cache shows that it has seen a write.
enum Write {
    /// It is complete up to this resourceVersion.
    Version { cache: usize, resource_version: u64 },
    /// It does not show the object alive any more.
    Deletion { cache: usize, key: ObjectKey, uid: String },
}

impl Term {
    async fn work(&self, key: &ObjectKey) {
        if !self.caught_up(key) {
            self.queue.add_after(key.clone(), CACHE_POLL);
            return;
        }
        let now = Timestamp::now();
        let Some(planned) = decide(self.controller.as_ref(), key, now) else {
            tracing::error!(controller = self.controller.name(), %key, "deciding panicked, will try again");
            self.queue.retry(key.clone());
            return;
        };
        let heard = |action: &Action, answer: Result<&Answer, &ActionError>| {
            if let Ok(answer) = answer
                && let Some(write) = written(&self.caches, action, answer)
            {
                let mut unseen = self.unseen();
                let fresh = || Unseen { writes: Vec::new(), since: Instant::now() };
                unseen.entry(key.clone()).or_insert_with(fresh).writes.push(write);
            }
            self.controller.answered(key, action, answer)
        };
        match execute(&self.client, &self.recorder, &planned.actions, now, &heard).await {
            Ok(()) => {
                self.queue.forget(key);
                if let Some(delay) = planned.again_after {
                    self.queue.add_after(key.clone(), delay);
                }
            }
            Err(error) => self.failed(key, &error),
        }
    }

    fn failed(&self, key: &ObjectKey, error: &ActionError) {
        let controller = self.controller.name();
        match error {
            ActionError::Conflict { .. } | ActionError::Present { .. } | ActionError::Fenced => {
                tracing::debug!(controller, %key, %error, "decides again");
                self.queue.add_after(key.clone(), CONFLICT_PAUSE);
            }
            ActionError::Exists { .. } => self.queue.retry(key.clone()),
            ActionError::Failed { .. } => {
                tracing::warn!(controller, %key, %error, "will try again");
                self.queue.retry(key.clone());
            }
        }
    }

    fn unseen(&self) -> MutexGuard<'_, BTreeMap<ObjectKey, Unseen>> {
        // What is noted before a panic is still true.
        self.unseen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the caches show all that was written for `key`.
    fn caught_up(&self, key: &ObjectKey) -> bool {
        let mut unseen = self.unseen();
        if unseen.len() > UNSEEN_SWEEP {
            unseen.retain(|_, unseen| !is_seen(&self.caches, unseen));
        }
        let seen = unseen.get(key).is_none_or(|unseen| is_seen(&self.caches, unseen));
        if seen {
            unseen.remove(key);
        }
        seen
    }
}

/// What a controller plans; nothing if that panics: one object that it cannot bear must not end its work on all
/// others.
fn decide(controller: &dyn Controller, key: &ObjectKey, now: Timestamp) -> Option<Planned> {
    // What plans share is behind locks, and is whole after a panic.
    catch_unwind(AssertUnwindSafe(|| controller.plan(key, now))).ok()
}

fn is_seen(caches: &[Cached], unseen: &Unseen) -> bool {
    unseen.since.elapsed() > UNSEEN_MAX
        || unseen.writes.iter().all(|write| match write {
            Write::Version { cache, resource_version } => {
                caches[*cache].cache.synced_version() >= *resource_version
            }
            Write::Deletion { cache, key, uid } => !caches[*cache].cache.shows_alive(key, uid),
        })
}

/// What to wait for after a successful action, if a cache will show it.
fn written(caches: &[Cached], action: &Action, answer: &Answer) -> Option<Write> {
    let (Action::Create { at, .. }
    | Action::CreateNew { at, .. }
    | Action::Update { at, .. }
    | Action::Patch { at, .. }
    | Action::Delete { at, .. }) = action
    else {
        return None;
    };
    let cache = caches.iter().position(|cached| cached.plural == at.plural)?;
    if let Action::Delete { uid, .. } = action {
        let key = ObjectKey::new(at.namespace.clone(), at.name.clone());
        return Some(Write::Deletion { cache, key, uid: uid.clone() });
    }
    let Answer::Object(object) = answer else { return None };
    let resource_version = object["metadata"]["resourceVersion"].as_str()?.parse().ok()?;
    Some(Write::Version { cache, resource_version })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::action::Target;

    struct FakeCache {
        reached: u64,
        alive: bool,
    }

    impl Cache for FakeCache {
        fn synced_version(&self) -> u64 {
            self.reached
        }
        fn shows_alive(&self, _: &ObjectKey, _: &str) -> bool {
            self.alive
        }
    }

    /// Panics over one object.
    struct Fragile;

    impl Controller for Fragile {
        fn name(&self) -> &'static str {
            "fragile"
        }
        fn caches(&self) -> Vec<Cached> {
            Vec::new()
        }
        fn watch(&self, _: &Arc<Workqueue<ObjectKey>>) {}
        fn keys(&self) -> Vec<ObjectKey> {
            Vec::new()
        }
        fn plan(&self, key: &ObjectKey, _: Timestamp) -> Planned {
            assert_ne!(key.name, "bad");
            Planned::default()
        }
    }

    #[test]
    fn a_panic_over_one_object_leaves_the_others_their_controller() {
        let planned = |name: &str| decide(&Fragile, &ObjectKey::new("ns", name), Timestamp::UNIX_EPOCH);
        assert_eq!(planned("bad"), None);
        assert_eq!(planned("good"), Some(Planned::default()));
    }

    fn check(reached: u64, alive: bool, action: &Action, expected: bool) {
        let caches =
            vec![Cached { plural: "pods".to_owned(), cache: Arc::new(FakeCache { reached, alive }) }];
        let answer = Answer::Object(json!({"metadata": {"resourceVersion": "7"}}));
        let writes = written(&caches, action, &answer).into_iter().collect();
        assert_eq!(is_seen(&caches, &Unseen { writes, since: Instant::now() }), expected, "{action:?}");
    }

    #[test]
    fn a_key_waits_until_its_writes_are_seen() {
        let create = |plural| Action::Create { at: Target::new("v1", plural, "ns", ""), object: json!({}) };
        check(6, false, &create("pods"), false);
        check(7, false, &create("pods"), true);
        check(6, false, &create("secrets"), true);
        let delete = Action::Delete {
            at: Target::new("v1", "pods", "ns", "a"),
            uid: "u".to_owned(),
            resource_version: String::new(),
            propagation: "",
            grace_seconds: None,
        };
        check(9, true, &delete, false);
        check(0, false, &delete, true);
    }
}
