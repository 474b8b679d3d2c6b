//! A deterministic watch channel that wakes receivers in creation order.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Deref;
use std::sync::Arc;
use std::task::{Poll, Waker};

use openraft_rt::watch::{RecvError, SendError};
use openraft_rt::{OptionalSend, OptionalSync, Watch, WatchReceiver, WatchSender};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

/// The watch channel implementation of the simulated runtime.
#[derive(Debug)]
pub struct SimWatch;

/// The sending half of a watch channel.
#[derive(Debug)]
pub struct Sender<T> {
    channel: Arc<Channel<T>>,
}

/// The receiving half of a watch channel.
#[derive(Debug)]
pub struct Receiver<T> {
    channel: Arc<Channel<T>>,
    id: u64,
    seen: u64,
}

/// A borrow of the latest value.
#[derive(Debug)]
pub struct Ref<'a, T>(RwLockReadGuard<'a, T>);

#[derive(Debug)]
struct Channel<T> {
    value: RwLock<T>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    version: u64,
    senders: usize,
    receivers: usize,
    next_receiver: u64,
    waiting: BTreeMap<u64, Waker>,
}

impl<T> Channel<T> {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn value(&self) -> Ref<'_, T> {
        Ref(self.value.read())
    }

    fn wake_all(&self) {
        let waiting = std::mem::take(&mut self.state().waiting);
        for waker in waiting.into_values() {
            waker.wake();
        }
    }

    /// Creates a receiver that has seen version `seen`, or the current version if `None`.
    fn receiver(self: &Arc<Self>, seen: Option<u64>) -> Receiver<T> {
        let mut state = self.state();
        let id = state.next_receiver;
        state.next_receiver += 1;
        state.receivers += 1;
        Receiver { channel: self.clone(), id, seen: seen.unwrap_or(state.version) }
    }
}

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl Watch for SimWatch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Sender<T>, Receiver<T>) {
        let state =
            State { version: 0, senders: 1, receivers: 0, next_receiver: 0, waiting: BTreeMap::new() };
        let channel = Arc::new(Channel { value: RwLock::new(init), state: Mutex::new(state) });
        let receiver = channel.receiver(None);
        (Sender { channel }, receiver)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<SimWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.channel.state().receivers == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        let modified = {
            let mut value = self.channel.value.write();
            modify(&mut value)
        };
        if modified {
            self.channel.state().version += 1;
            self.channel.wake_all();
        }
        modified
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.channel.value()
    }

    fn subscribe(&self) -> Receiver<T> {
        self.channel.receiver(None)
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Sender<T> {
        self.channel.state().senders += 1;
        Sender { channel: self.channel.clone() }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let last = {
            let mut state = self.channel.state();
            state.senders -= 1;
            state.senders == 0
        };
        if last {
            self.channel.wake_all();
        }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<SimWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        poll_fn(|context| {
            let mut state = self.channel.state();
            if state.version != self.seen {
                self.seen = state.version;
                return Poll::Ready(Ok(()));
            }
            if state.senders == 0 {
                return Poll::Ready(Err(RecvError(())));
            }
            state.waiting.insert(self.id, context.waker().clone());
            Poll::Pending
        })
        .await
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.channel.value()
    }

    fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.seen = self.channel.state().version;
        self.channel.value()
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Receiver<T> {
        self.channel.receiver(Some(self.seen))
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let waiting = {
            let mut state = self.channel.state();
            state.receivers -= 1;
            state.waiting.remove(&self.id)
        };
        drop(waiting);
    }
}
