//! A tonic server whose Put does nothing. It gives the upper bound for any server built on tonic.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures::future::{BoxFuture, Ready, ready};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use super::client::Operation;
use super::figures::Figures;
use super::keyspace::Keyspace;
use super::load::{Extent, Load};
use super::message::{HeaderOnly, PutRequest, ResponseHeader, path};
use super::suite::Scale;
use super::target::Target;

const START_WAIT: Duration = Duration::from_secs(10);

/// Serves until the process is killed, with the same number of threads as a store member.
pub(crate) fn serve(address: SocketAddr) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        tonic::transport::Server::builder().add_service(NoopKv).serve(address).await?;
        Ok(())
    })
}

/// The no-op KV service.
#[derive(Clone)]
struct NoopKv;

impl NamedService for NoopKv {
    const NAME: &'static str = "etcdserverpb.KV";
}

impl Service<http::Request<Body>> for NoopKv {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async move {
            if request.uri().path() != path::PUT {
                return Ok(Status::unimplemented("only Put is implemented").into_http());
            }
            let codec = ProstCodec::<HeaderOnly, PutRequest>::default();
            Ok(Grpc::new(codec).unary(NoopKv, request).await)
        })
    }
}

impl UnaryService<PutRequest> for NoopKv {
    type Response = HeaderOnly;
    type Future = Ready<Result<Response<HeaderOnly>, Status>>;

    fn call(&mut self, _: Request<PutRequest>) -> Self::Future {
        let header = ResponseHeader { member_id: 1, revision: 1 };
        ready(Ok(Response::new(HeaderOnly { header: Some(header) })))
    }
}

/// The server process, killed on drop.
struct ServerProcess(Child);

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // The process may already have exited.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Measures the no-op server, run as a child process of `binary`, with the regular client.
pub(crate) fn measure(binary: &Path, scale: &Scale) -> Result<Vec<Figures>> {
    let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let served = Command::new(binary)
        .args(["bench", "store", "--serve-limit", &address.to_string()])
        .stdin(Stdio::null())
        .spawn()
        .with_context(|| format!("{}", binary.display()))?;
    let served = ServerProcess(served);
    let until = Instant::now() + START_WAIT;
    while std::net::TcpStream::connect(address).is_err() {
        if Instant::now() > until {
            bail!("the no-op server did not start within {START_WAIT:?}");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let target = Target { endpoints: vec![address.to_string()], pids: vec![served.0.id()] };
    let keys = Arc::new(Keyspace::new("limit", 10_000, 256));
    let measured = [1, 64, 1_000].into_iter().map(|clients| {
        let load = Load {
            name: format!("put-256B-{clients}"),
            clients,
            threads: scale.threads,
            operation: Operation::Put(keys.clone()),
            warm_up: Duration::from_secs_f64(scale.warm_up_seconds),
            extent: Extent::Time(Duration::from_secs_f64(scale.seconds)),
        };
        load.run(&target)
    });
    measured.collect()
}
