//! The `/exec` endpoint (`kubectl exec`): runs a command in a container and streams its I/O over a WebSocket.
//! The upstream counterpart is the `remotecommand` package of the CRI streaming server.

use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::k8s_openapi::api::core::v1::Pod;
use http::{Request, Response};
use hyper::body::Incoming;
use k8s_cri::v1::ExecRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use transport::Body;

use crate::config::Containerd;
use crate::remote_runtime::RemoteRuntime;
use crate::server::attach::{StreamOptions, bridge};
use crate::server::channels::{self, Received, Receiver, STDERR, STDOUT, Sender, Upgrading};
use crate::server::exec_process::{ExecError, Process, ProcessHandle};
use crate::server::query::Query;
use crate::server::response::HttpError;
use crate::server::state::{Server, running};

const CHUNK_BYTES: usize = 32 * 1024;
/// Number of output chunks buffered for the client. A full buffer applies backpressure to the command.
const CHUNKS_MAX: usize = 8;
/// Idle timeout for output after the command has exited, since a background child may keep the pipes open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn handle(
    server: &Arc<Server>,
    pod: &Pod,
    container: &str,
    query: &Query,
    request: Request<Incoming>,
) -> Result<Response<Body>, HttpError> {
    let options @ StreamOptions { stdin, stdout, stderr, tty } = StreamOptions::of(query);
    let cmd = query.all("command");
    if cmd.is_empty() {
        return Err(HttpError::bad_request("a command is required"));
    }
    if !(stdin || stdout || stderr) {
        return Err(HttpError::bad_request("you must specify at least 1 of stdin, stdout, stderr"));
    }
    let slot = server.stream_slot(pod)?;
    let container_id = running(server, pod, container).await?;
    let (response, upgrading) = channels::accept(request, &channels::PROTOCOLS)?;
    let command = ExecRequest { container_id, cmd, tty, stdin, stdout, stderr };
    if let Containerd::Managed(managed) = &server.node.config.containerd {
        // The FIFOs are in the state directory, so that exec works on a full disk.
        let dir = managed.state_dir.join("exec");
        server.spawn_stream(slot, run(upgrading, server.runtime.clone(), dir, command));
    } else {
        // Every runtime offers this, but it may leave the command running when the client disconnects.
        let url = server.runtime.exec_url(command).await?;
        server.spawn_stream(slot, bridge(upgrading, url, options));
    }
    Ok(response)
}

/// Runs a command in the managed containerd, with its FIFOs under `dir`.
async fn run(upgrading: Upgrading, cri: RemoteRuntime, dir: PathBuf, command: ExecRequest) {
    let Ok((mut sender, receiver)) = upgrading.done().await else { return };
    // An empty message on the first output channel signals to the client that the session is established.
    sender.send(if command.stdout { STDOUT } else { STDERR }, b"").await;
    match Process::start(&cri, &dir, &command).await {
        Ok(process) => stream_io(process, sender, receiver).await,
        Err(error) => {
            let message = format!("error executing command in container: {error}");
            receiver.linger(sender.finish(&channels::failure_status(&message))).await;
        }
    }
}

/// Streams I/O until the command exits. Kills the command if the client disconnects first.
async fn stream_io(process: Process, sender: Sender, mut receiver: Receiver) {
    let Process { handle, stdin, stdout, stderr } = process;
    let (chunks, queue) = mpsc::channel::<(u8, Bytes)>(CHUNKS_MAX);
    let exited = CancellationToken::new();
    let stdout = pump(STDOUT, stdout, chunks.clone(), &exited);
    let stderr = pump(STDERR, stderr, chunks.clone(), &exited);
    let work = finish_when_done(handle.wait(), async { tokio::join!(stdout, stderr) }, &exited);
    tokio::pin!(work);
    let output = deliver(sender, queue);
    tokio::pin!(output);
    let ended = tokio::select! {
        ended = &mut work => Some(ended),
        // The queue is still open, so the client must have disconnected.
        _ = &mut output => None,
        () = feed(&mut receiver, stdin, &handle) => None,
    };
    let status = match ended {
        Some(Ok(code)) => channels::exit_status(code),
        Some(Err(error)) => channels::failure_status(&error.to_string()),
        None => {
            handle.kill().await;
            return handle.delete().await;
        }
    };
    // Flush the queued output before sending the status.
    drop(chunks);
    let closing = async {
        if let Some(sender) = output.await {
            sender.finish(&status).await;
        }
    };
    tokio::join!(receiver.linger(closing), handle.delete());
}

/// Returns the exit code once the outputs have been drained. Cancels `exited` when the command exits.
async fn finish_when_done<T>(
    exit: impl Future<Output = Result<u32, ExecError>>,
    outputs: impl Future<Output = T>,
    exited: &CancellationToken,
) -> Result<u32, ExecError> {
    let exit = async {
        let code = exit.await;
        exited.cancel();
        code
    };
    let (code, _) = tokio::join!(exit, outputs);
    code
}

/// Forwards one output until EOF, or until it is idle after the command has exited. Time spent waiting for a
/// slow client, such as a pager, does not count as idle.
async fn pump(
    channel: u8,
    from: Option<pipe::Receiver>,
    to: mpsc::Sender<(u8, Bytes)>,
    exited: &CancellationToken,
) {
    let Some(mut from) = from else { return };
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let idle = async {
            exited.cancelled().await;
            tokio::time::sleep(IDLE_TIMEOUT).await;
        };
        let read = tokio::select! {
            biased;
            read = from.read(&mut buffer) => read,
            () = idle => return,
        };
        match read {
            Ok(0) | Err(_) => return,
            Ok(count) => {
                if to.send((channel, Bytes::copy_from_slice(&buffer[..count]))).await.is_err() {
                    return;
                }
            }
        }
    }
}

/// Sends queued chunks. Returns the sender once the queue is closed and drained, or `None` if the client has
/// disconnected.
async fn deliver(mut sender: Sender, mut queue: mpsc::Receiver<(u8, Bytes)>) -> Option<Sender> {
    while let Some((channel, chunk)) = queue.recv().await {
        if !sender.send(channel, &chunk).await {
            return None;
        }
    }
    Some(sender)
}

/// Forwards the client's stdin and resize messages until it disconnects.
async fn feed(receiver: &mut Receiver, mut stdin: Option<pipe::Sender>, handle: &ProcessHandle) {
    while let Some(received) = receiver.next().await {
        match received {
            Received::Stdin(data) => {
                if let Some(pipe) = &mut stdin
                    && pipe.write_all(&data).await.is_err()
                {
                    stdin = None;
                }
            }
            Received::StdinClosed => {
                if stdin.take().is_some() {
                    handle.close_stdin().await;
                }
            }
            Received::Resize { width, height } => handle.resize(width, height).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_client_receives_all_output() -> std::io::Result<()> {
        let (mut command, output) = pipe::pipe()?;
        command.write_all(&[b'x'; 2 * CHUNK_BYTES]).await?;
        drop(command);
        let (chunks, mut queue) = mpsc::channel(1);
        let exited = CancellationToken::new();
        let work = finish_when_done(async { Ok(0) }, pump(STDOUT, Some(output), chunks, &exited), &exited);
        let client = async {
            let mut bytes = 0;
            loop {
                tokio::time::sleep(2 * IDLE_TIMEOUT).await;
                match queue.recv().await {
                    Some((_, chunk)) => bytes += chunk.len(),
                    None => return bytes,
                }
            }
        };
        let (code, bytes) = tokio::join!(work, client);
        assert_eq!((code.ok(), bytes), (Some(0), 2 * CHUNK_BYTES));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn background_process_does_not_block_the_exit() -> std::io::Result<()> {
        let (left_running, output) = pipe::pipe()?;
        let (chunks, _queue) = mpsc::channel(1);
        let exited = CancellationToken::new();
        let work = finish_when_done(async { Ok(3) }, pump(STDOUT, Some(output), chunks, &exited), &exited);
        assert_eq!(work.await.ok(), Some(3));
        drop(left_running);
        Ok(())
    }
}
