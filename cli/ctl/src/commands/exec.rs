//! `xebec exec`: runs a command in a container, over the WebSocket protocol `v5.channel.k8s.io` (KEP-4006).

use std::io::{IsTerminal, Write, stdin};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use futures::{Sink, SinkExt, Stream, StreamExt};
use http::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use nix::sys::termios::{self, SetArg, Termios};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::signal::unix::{SignalKind, signal};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::api::{items, rejection, text, with_query};
use crate::kubeconfig::ConnectionArgs;
use crate::selection::{container, one_pod};
use crate::session::Session;
use crate::terminal;

// The first byte of each message.
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

/// Run a command in a container, and exit with its exit code.
#[derive(Args, Clone, Debug)]
pub struct Exec {
    /// POD, or TYPE/NAME for one of a workload's pods.
    pod: String,
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    command: Vec<String>,
    /// Container name [default: the pod's default container].
    #[arg(short, long)]
    container: Option<String>,
    /// Pass standard input to the command.
    #[arg(short = 'i', long)]
    stdin: bool,
    /// With --stdin, give the command a terminal.
    #[arg(short, long)]
    tty: bool,
    /// Print only the command's output.
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Exec {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        let session = Session::open(&self.connection).await?;
        let (pod, _) = one_pod(&session, &self.pod).await?;
        let phase = text(&pod["status"]["phase"]);
        ensure!(
            !matches!(phase, "Succeeded" | "Failed"),
            "cannot exec into a container in a completed pod; current phase is {phase}"
        );
        let container = container(&pod, self.container.as_deref(), self.quiet)?;
        let has_tty = self.tty && self.stdin && stdin().is_terminal();
        if self.tty && self.stdin && !has_tty && !self.quiet {
            terminal::notice(None, "Unable to use a TTY - input is not a terminal or the right kind of file");
        }
        let mut command = form_urlencoded::Serializer::new(String::new());
        let command = command.extend_pairs(self.command.iter().map(|word| ("command", word))).finish();
        let path = format!("{}/exec?{command}", session.discovery.find("pods")?.path_of(&pod));
        let flags = [("stdin", self.stdin), ("stdout", true), ("stderr", !has_tty), ("tty", has_tty)];
        let flags = flags.map(|(name, is_set)| (name, if is_set { "true" } else { "" }));
        let request = Request::get(with_query(&with_query(&path, &flags), &[("container", container)]))
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, "websocket")
            .header(header::SEC_WEBSOCKET_VERSION, "13")
            .header(header::SEC_WEBSOCKET_KEY, generate_key())
            .header(header::SEC_WEBSOCKET_PROTOCOL, "v5.channel.k8s.io");
        let response = session.api.send(request.body(Bytes::new())?).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(rejection(response).await);
        }
        let connection = TokioIo::new(hyper::upgrade::on(response).await?);
        let (sink, stream) = WebSocketStream::from_raw_socket(connection, Role::Client, None).await.split();
        let raw_mode = has_tty.then(RawMode::enter).transpose()?;
        let input = async {
            // A command may exit without reading its input; only its status counts.
            let _ = send_input(sink, self.stdin, has_tty).await;
            std::future::pending().await
        };
        let status = tokio::select! { status = receive_output(stream) => status?, never = input => never };
        drop(raw_mode);
        exit_code(&status)
    }
}

async fn send_input(
    mut sink: impl Sink<Message, Error = Error> + Unpin,
    has_stdin: bool,
    has_tty: bool,
) -> Result<()> {
    let message = |channel: u8, payload: &[u8]| Message::binary([&[channel], payload].concat());
    let size = || message(RESIZE, window_size().to_string().as_bytes());
    if !has_stdin {
        return Ok(());
    }
    let mut resized = signal(SignalKind::window_change())?;
    if has_tty {
        sink.send(size()).await?;
    }
    let (mut input, mut buffer) = (tokio::io::stdin(), vec![0; 32 << 10]);
    loop {
        tokio::select! {
            _ = resized.recv(), if has_tty => sink.send(size()).await?,
            read = input.read(&mut buffer) => match read.unwrap_or(0) {
                0 => return Ok(sink.send(message(CLOSE, &[STDIN])).await?),
                length => sink.send(message(STDIN, &buffer[..length])).await?,
            },
        }
    }
}

/// Copies the command's output until the connection closes, and returns its `Status`.
async fn receive_output(mut stream: impl Stream<Item = Result<Message, Error>> + Unpin) -> Result<Value> {
    let mut status = Vec::new();
    while let Some(Ok(message)) = stream.next().await {
        match &message {
            Message::Binary(bytes) => match bytes.split_first() {
                Some((&STDOUT, payload)) => terminal::write_stream(payload)?,
                Some((&STDERR, payload)) => std::io::stderr().write_all(payload)?,
                Some((&STATUS, payload)) => status.extend(payload),
                _ => {}
            },
            Message::Close(_) => break,
            _ => {}
        }
    }
    serde_json::from_slice(&status).ok().context("the connection closed before the command had finished")
}

fn exit_code(status: &Value) -> Result<ExitCode> {
    let cause = items(&status["details"]["causes"]).iter().find(|cause| cause["reason"] == "ExitCode");
    match cause.and_then(|cause| text(&cause["message"]).parse::<u8>().ok()) {
        Some(code) => {
            terminal::notice(None, &format!("command terminated with exit code {code}"));
            Ok(ExitCode::from(code))
        }
        None if status["status"] == "Success" => Ok(ExitCode::SUCCESS),
        None => bail!("{}", text(&status["message"])),
    }
}

#[allow(unsafe_code, reason = "the enabled dependencies have no safe wrapper for TIOCGWINSZ")]
fn window_size() -> Value {
    let mut size = nix::libc::winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the request writes one `winsize` through the pointer, or nothing if it fails.
    unsafe { nix::libc::ioctl(nix::libc::STDIN_FILENO, nix::libc::TIOCGWINSZ, &raw mut size) };
    json!({"Width": size.ws_col, "Height": size.ws_row})
}

/// Passes every key to the remote terminal until dropped.
struct RawMode(Termios);

impl RawMode {
    fn enter() -> Result<RawMode> {
        let original = termios::tcgetattr(stdin())?;
        let mut raw = original.clone();
        termios::cfmakeraw(&mut raw);
        termios::tcsetattr(stdin(), SetArg::TCSANOW, &raw)?;
        Ok(RawMode(original))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _ = termios::tcsetattr(stdin(), SetArg::TCSANOW, &self.0);
    }
}
