//! The master's end of the connection to its controller process. See [`super::protocol`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use apiserver::{ApiServer, InProcess};
use auth::UserInfo;
use bytes::Bytes;
use component_base::Task;
use endpoints::pressure::Backlog;
use http::header::HOST;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tower::{BoxError, ServiceExt};
use transport::server::{Executor, HttpServer, Incoming};
use transport::{Body, Stream};

use super::protocol::{self, Heartbeat, View};

/// The limit on a heartbeat or a metrics report.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// Passes the API requests of the controller process to the filter chain, and responds to its heartbeats.
pub(super) struct Gateway {
    scheduler: InProcess,
    controller_manager: InProcess,
    view: watch::Receiver<View>,
    metrics: watch::Sender<String>,
    backlog: watch::Sender<Option<Backlog>>,
    has_heartbeat: AtomicBool,
    /// The health of the process's informers.
    informers: Task,
}

impl Gateway {
    pub(super) fn new(
        server: &ApiServer,
        view: watch::Receiver<View>,
        metrics: watch::Sender<String>,
        informers: Task,
    ) -> Arc<Gateway> {
        let client = |name: &str| server.in_process(UserInfo::new(name, [auth::AUTHENTICATED]));
        Arc::new(Gateway {
            scheduler: client(auth::SCHEDULER),
            controller_manager: client(auth::CONTROLLER_MANAGER),
            view,
            metrics,
            informers,
            backlog: server.controller_backlog(),
            has_heartbeat: AtomicBool::new(false),
        })
    }

    /// Returns whether a heartbeat has arrived since the last call.
    pub(super) fn take_heartbeat(&self) -> bool {
        self.has_heartbeat.swap(false, Ordering::Relaxed)
    }

    /// Serves one controller process on `runtime` until it closes `socket` or the handle is dropped.
    pub(super) fn serve(self: Arc<Self>, socket: Stream, runtime: &Handle) -> AbortOnDropHandle<()> {
        let _guard = runtime.enter();
        let mut http = HttpServer { first_request_timeout: None, ..HttpServer::new(Executor::Runtime) };
        // This also limits the wait for HTTP/2's preface, and a starved process cannot connect again.
        http.options.http1().header_read_timeout(None);
        http.options
            .http2()
            .initial_stream_window_size(protocol::STREAM_WINDOW)
            .initial_connection_window_size(protocol::CONNECTION_WINDOW)
            .max_header_list_size(protocol::HEADER_BYTES_MAX)
            // There is one watch per resource, and losing the lease cancels all writes at once.
            .max_concurrent_streams(None)
            .max_pending_accept_reset_streams(usize::from(u16::MAX))
            .max_local_error_reset_streams(None)
            .auto_date_header(false);
        let connection = http.serve(socket, move |request| {
            let gateway = self.clone();
            Box::pin(async move {
                gateway.respond(request).await.unwrap_or_else(|error| {
                    let mut response = Response::new(Body::full(error.to_string()));
                    *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
                    response
                })
            })
        });
        AbortOnDropHandle::new(runtime.spawn(connection))
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<Response<Body>, BoxError> {
        let api = match request.headers().get(HOST).and_then(|host| host.to_str().ok()) {
            Some(protocol::SCHEDULER) => self.scheduler.clone(),
            Some(protocol::CONTROLLER_MANAGER) => self.controller_manager.clone(),
            Some(protocol::METRICS) => {
                self.metrics.send_replace(String::from_utf8(read(request).await?.into())?);
                return Ok(Response::default());
            }
            _ => return Ok(Response::new(self.heartbeat(request).await?)),
        };
        Ok(api.oneshot(request).await?.map(Body::new))
    }

    async fn heartbeat(&self, request: Request<Incoming>) -> Result<Body, BoxError> {
        self.has_heartbeat.store(true, Ordering::Relaxed);
        let Heartbeat { seen, backlog, informer_failure } = serde_json::from_slice(&read(request).await?)?;
        self.backlog.send_replace(backlog);
        match informer_failure {
            Some(reason) => self.informers.fail(&reason),
            None => self.informers.succeed(),
        }
        let mut view = self.view.clone();
        let changed = async { view.wait_for(|view| *view != seen).await.map(drop) };
        tokio::time::timeout(protocol::HEARTBEAT_INTERVAL, changed).await.unwrap_or(Ok(()))?;
        let current = serde_json::to_vec(&*self.view.borrow())?;
        Ok(Body::full(current))
    }
}

async fn read(request: Request<Incoming>) -> Result<Bytes, BoxError> {
    Ok(Limited::new(request.into_body(), MESSAGE_BYTES_MAX).collect().await?.to_bytes())
}
