//! Test harness: a point at which a test can hold requests.

use tokio::sync::watch;

/// A gate, open at first.
#[derive(Default)]
pub(crate) struct Gate {
    /// The number of arrivals since the gate was closed, or `None` while it is open.
    arrivals: watch::Sender<Option<usize>>,
}

impl Gate {
    pub(crate) fn close(&self) {
        self.arrivals.send_replace(Some(0));
    }

    pub(crate) fn open(&self) {
        self.arrivals.send_replace(None);
    }

    /// Waits until the gate is open.
    pub(crate) async fn pass(&self) {
        self.arrivals.send_modify(|arrivals| *arrivals = arrivals.map(|count| count + 1));
        self.arrivals.subscribe().wait_for(Option::is_none).await.expect("the gate exists");
    }

    /// Waits until `count` callers have arrived at the closed gate.
    pub(crate) async fn holds(&self, count: usize) {
        let mut arrivals = self.arrivals.subscribe();
        arrivals.wait_for(|arrivals| *arrivals >= Some(count)).await.expect("the gate exists");
    }
}
