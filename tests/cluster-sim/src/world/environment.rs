//! The environment and the sockets of simulated processes.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use component_base::env::{self, BoxFuture, Call, Environment, Erased};
use jiff::Timestamp;
use transport::Stream;
use transport::sockets::{self, ConnectOptions, ListenSocket, Sockets};

use super::process::Process;
use super::{events, net};

/// Answers for whichever process is running.
struct Simulated;

pub(super) fn install() -> Result<()> {
    ensure!(env::install(&Simulated) && sockets::install(&Simulated), "a simulation needs a new process");
    Ok(())
}

impl Environment for Simulated {
    fn now(&self) -> Timestamp {
        Timestamp::UNIX_EPOCH + Process::current().host().wall_clock()
    }

    fn boot_time(&self) -> Duration {
        Process::current().host().boot_clock()
    }

    fn random(&self) -> u64 {
        events::random()
    }

    fn disk_operation(&self, call: Call<Erased>) -> BoxFuture<io::Result<Erased>> {
        let (result, ends) = Process::current().host().disk().timed(call);
        Box::pin(async move {
            events::sleep_until(ends).await;
            Ok(result)
        })
    }

    fn spawn_thread(&self, _: &str, call: Call<()>) -> io::Result<()> {
        tokio::task::spawn_blocking(call);
        Ok(())
    }

    fn spawn_isolated(&self, _: &str, future: BoxFuture<()>) -> io::Result<()> {
        tokio::spawn(future);
        Ok(())
    }
}

impl Sockets for Simulated {
    fn listen(&self, address: SocketAddr) -> BoxFuture<io::Result<ListenSocket>> {
        Box::pin(std::future::ready(net::listen(Process::current().host(), address)))
    }

    fn connect(&self, address: &str, options: ConnectOptions) -> BoxFuture<io::Result<Stream>> {
        let address = address.parse().map_err(|_| io::Error::other("the simulated network has no DNS"));
        Box::pin(async move { net::connect(Process::current().host(), address?, options.user_timeout).await })
    }
}
