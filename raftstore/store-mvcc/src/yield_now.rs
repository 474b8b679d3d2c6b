//! Cooperative yielding for long-running futures.

use std::task::Poll;

/// Yields to the executor once, without depending on a particular runtime.
pub(crate) async fn yield_now() {
    let mut yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
