//! A TCP stream whose writes keep to a [`SendWindow`].

use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

use crate::transport::grpc::send_window::{LinkSample, SendWindow};

/// Interval at which a full window is checked. The kernel does not signal acknowledgments.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The socket of a connection to a peer.
pub(super) struct PacedStream {
    socket: TcpStream,
    window: SendWindow,
    pause: Option<Pin<Box<Sleep>>>,
}

impl PacedStream {
    pub(super) fn new(socket: TcpStream) -> PacedStream {
        PacedStream { socket, window: SendWindow::new(Instant::now()), pause: None }
    }

    /// Waits until `wanted` bytes or a whole segment may be written, and returns how many may.
    fn poll_room(&mut self, context: &mut Context<'_>, wanted: usize) -> Poll<usize> {
        loop {
            let now = Instant::now();
            if self.window.room(now) >= wanted as u64 {
                return Poll::Ready(wanted);
            }
            let Some(link) = sample(&self.socket) else { return Poll::Ready(wanted) };
            self.window.record_sample(now, link);
            let room = self.window.room(now);
            if room >= wanted as u64 {
                return Poll::Ready(wanted);
            }
            if room >= link.segment_bytes {
                return Poll::Ready((room - room % link.segment_bytes) as usize);
            }
            ready!(self.pause.get_or_insert_with(|| Box::pin(sleep(POLL_INTERVAL))).as_mut().poll(context));
            self.pause = None;
        }
    }
}

/// Reads `TCP_INFO`. Returns `None` if the connection has ended, or if the kernel or its emulator lacks the fields.
// None of the crates for system calls that the project uses wraps this option.
#[allow(unsafe_code)]
fn sample(socket: &TcpStream) -> Option<LinkSample> {
    const ESTABLISHED: u8 = 1;
    // SAFETY: the struct consists of integers, and the kernel writes at most `length` bytes of it. After a failure
    // it is still zero.
    let info = unsafe {
        let (mut info, mut length) =
            (std::mem::zeroed::<libc::tcp_info>(), size_of::<libc::tcp_info>() as u32);
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &mut length,
        );
        info
    };
    // The acknowledged bytes include the SYN, so they are zero only if they are not reported.
    (info.tcpi_state == ESTABLISHED && info.tcpi_bytes_acked > 0 && info.tcpi_snd_mss > 0).then(|| {
        LinkSample {
            acknowledged: info.tcpi_bytes_acked,
            segment_bytes: info.tcpi_snd_mss.into(),
            round_trip: Duration::from_micros(info.tcpi_rtt.into()),
            round_trip_min: Duration::from_micros(info.tcpi_min_rtt.min(info.tcpi_rtt).into()),
        }
    })
}

impl AsyncRead for PacedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for PacedStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let wanted = slices.iter().map(|slice| slice.len()).sum();
        let room = ready!(self.poll_room(context, wanted));
        let socket = Pin::new(&mut self.socket);
        let written = match slices.iter().find(|slice| !slice.is_empty()) {
            Some(first) if room < wanted => {
                ready!(socket.poll_write(context, &first[..room.min(first.len())]))?
            }
            _ => ready!(socket.poll_write_vectored(context, slices))?,
        };
        self.window.record_write(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
