//! Write coalescing for client connections, like `TCP_CORK` in user space.
//!
//! The HTTP/2 library flushes after every frame larger than 256 bytes, which costs a system call and a packet
//! per response, and per 16 KiB of a large one. This wrapper ignores those flushes and flushes once whenever
//! the connection task goes idle.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// Size of the write buffer. A full buffer is flushed immediately, and applies backpressure if the client is
/// slow.
const BUFFER_BYTES: usize = 128 << 10;

/// A buffered stream that only [`corked`] flushes.
pub(crate) struct Corked<S>(Arc<Mutex<BufWriter<S>>>);

/// Runs `serve` on the stream, flushing the buffered writes each time it yields and when it completes.
pub(crate) async fn corked<S: AsyncWrite + Unpin, F: Future>(
    stream: S,
    serve: impl FnOnce(Corked<S>) -> F,
) -> io::Result<F::Output> {
    let stream = Corked(Arc::new(Mutex::new(BufWriter::with_capacity(BUFFER_BYTES, stream))));
    let mut serving = pin!(serve(Corked(Arc::clone(&stream.0))));
    poll_fn(|context| {
        let served = serving.as_mut().poll(context);
        // On a clean exit, `serve` has already shut the stream down, which waits for the buffer to drain.
        match stream.with(|stream| stream.poll_flush(context)) {
            Poll::Ready(Err(error)) if served.is_pending() => Poll::Ready(Err(error)),
            _ => served.map(Ok),
        }
    })
    .await
}

impl<S: Unpin> Corked<S> {
    fn with<T>(&self, work: impl FnOnce(Pin<&mut BufWriter<S>>) -> T) -> T {
        work(Pin::new(&mut self.0.lock()))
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
    async fn buffer_is_flushed_before_waiting_for_the_client() -> io::Result<()> {
        let sent: Vec<u8> = (0..=250).cycle().take(3 * BUFFER_BYTES + 1).collect();
        let (near, mut far) = tokio::io::duplex(1000);
        let server = corked(near, async |mut stream| {
            for piece in sent.chunks(300) {
                stream.write_all(piece).await?;
            }
            stream.read_u8().await
        });
        let mut received = vec![0; sent.len()];
        let client = async {
            far.read_exact(&mut received).await?;
            far.write_u8(7).await
        };
        let (response, ()) = tokio::try_join!(server, client)?;
        assert_eq!((response?, received), (7, sent));
        Ok(())
    }
}
