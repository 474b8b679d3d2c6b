//! What a connection has to say at one time leaves in one piece.
//!
//! HTTP/2 flushes behind every frame of more than 256 bytes: a call of the system and a packet for each answer, and for
//! each 16 KiB of a long one. Here its flushes count only when it has nothing more to do, as with `TCP_CORK`.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// So much leaves without waiting for the rest; while the client does not take it, no more is written.
const HELD_BYTES_MAX: usize = 128 << 10;

/// A stream whose flushes are left to [`corked`].
pub(crate) struct Corked<S>(Arc<Mutex<BufWriter<S>>>);

/// Has a stream served, and sends what was written to it whenever that has to wait, and at the end.
pub(crate) async fn corked<S: AsyncWrite + Unpin, F: Future>(
    stream: S,
    serve: impl FnOnce(Corked<S>) -> F,
) -> io::Result<F::Output> {
    let stream = Corked(Arc::new(Mutex::new(BufWriter::with_capacity(HELD_BYTES_MAX, stream))));
    let mut serving = pin!(serve(Corked(Arc::clone(&stream.0))));
    poll_fn(|context| {
        let served = serving.as_mut().poll(context);
        // Who ends in order has shut the stream down, which waits until all is sent.
        match stream.with(|stream| stream.poll_flush(context)) {
            Poll::Ready(Err(error)) if served.is_pending() => Poll::Ready(Err(error)),
            _ => served.map(Ok),
        }
    })
    .await
}

impl<S: Unpin> Corked<S> {
    fn with<T>(&self, work: impl FnOnce(Pin<&mut BufWriter<S>>) -> T) -> T {
        // Both ends are on one task, which a panic ends.
        work(Pin::new(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_read(context, into))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_write(context, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_shutdown(context))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn all_arrives_at_a_slow_client_before_it_is_waited_for() -> io::Result<()> {
        let said: Vec<u8> = (0..=250).cycle().take(3 * HELD_BYTES_MAX + 1).collect();
        let (near, mut far) = tokio::io::duplex(1000);
        let server = corked(near, async |mut stream| {
            for piece in said.chunks(300) {
                stream.write_all(piece).await?;
            }
            stream.read_u8().await
        });
        let mut heard = vec![0; said.len()];
        let client = async {
            far.read_exact(&mut heard).await?;
            far.write_u8(7).await
        };
        let (answer, ()) = tokio::try_join!(server, client)?;
        assert_eq!((answer?, heard), (7, said));
        Ok(())
    }
}
