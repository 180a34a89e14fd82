//! The admin HTTP address: `/metrics`, `/stats`, the probes (`probes.rs`), and the console, a page for people, with the
//! documents `/cluster`, `/history`, `/hot` and `/slow` that it shows.
//!
//! Invariant: read-only; requests cannot change the node, and reach the shards' threads at most once per
//! [`COLLECT_INTERVAL`]. It runs on a thread of its own. Only GET and HEAD, and OPTIONS for load balancers; a
//! foreign `Host` (DNS rebinding by a web page) or `Origin` is refused. Health checks often send no `Host`,
//! browsers always do. Values are never shown, and keys only by `/hot`, to those who may run `annulus hot`.
//! Connections that begin with TLS get it; on an address that other hosts may reach, everything but the probes requires
//! TLS and a login.
//!
//! Hidden items serve only the workspace, and are not offered to programs.

mod access;
mod attention;
mod collect;
mod history;
mod hosts;
mod pages;
mod probes;
mod shared;
mod source;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

#[cfg(feature = "uring")]
use annulus_engine::driver::descriptors::note_shortage;
use axum::Router;
use futures_channel::oneshot;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

#[doc(hidden)]
pub use crate::attention::attention;
#[doc(hidden)]
pub use crate::collect::counters_of;
pub use crate::collect::{COLLECT_INTERVAL, COLLECT_TIMEOUT};
use crate::hosts::{Host, Hosts};
use crate::pages::router;
use crate::shared::Shared;
pub use crate::source::{Detail, HealthReport, Source};

/// The interval over which a node measures its traffic, and between two points of the console's charts.
#[doc(hidden)]
pub const TRAFFIC_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for the complete head of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lifetime of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Most bytes in the head of a request.
const HEAD_SIZE_MAX: usize = 16 << 10;
/// First byte of a connection by TLS.
const TLS_HANDSHAKE: u8 = 0x16;
/// Most connections at once; further ones are closed.
const CONNECTIONS_MAX: usize = 64;

/// The admin server and its thread.
#[derive(Debug)]
pub struct Admin {
    address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Admin {
    /// Listens and starts the thread. `names` are accepted `Host` names, besides the address itself and, on
    /// loopback, `localhost`; ports in them are ignored.
    ///
    /// # Errors
    /// The system's error from binding or from starting a thread.
    pub fn start(
        address: SocketAddr,
        names: Vec<String>,
        source: Arc<dyn Source>,
    ) -> io::Result<Admin> {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new().name("annulus-admin".into()).spawn(move || {
            let local = tokio::task::LocalSet::new();
            let names = names.iter().filter_map(|name| Host::parse(name)).collect();
            let hosts = Hosts { listening: address.ip(), names };
            let serving = serve(listener, hosts, source, stopped);
            if let Err(error) = local.block_on(&runtime, serving) {
                tracing::error!(%error, "the admin listener stopped");
            }
        })?;
        Ok(Admin { address, stop: Some(stop), thread: Some(thread) })
    }

    /// The listening address, with the actual port.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Admin {
    /// Stops the thread and waits for it.
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // The panic hook has reported any panic there.
            let _ = thread.join();
        }
    }
}

async fn serve(
    listener: TcpListener,
    hosts: Hosts,
    source: Arc<dyn Source>,
    mut stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let (acceptor, is_guarded) = (source.tls().map(TlsAcceptor::from), source.is_guarded());
    let shared = Shared::start(hosts, source);
    let (router, probes_only) = (router(shared.clone()), probes::without_tls(shared));
    let open = Rc::new(());
    loop {
        let accepted =
            futures_util::future::select(Box::pin(listener.accept()), &mut stopped).await;
        let (stream, from) = match accepted {
            futures_util::future::Either::Right(_) => return Ok(()),
            futures_util::future::Either::Left((Ok(accepted), _)) => accepted,
            futures_util::future::Either::Left((Err(error), _)) => {
                // Probably out of file descriptors: wait until some are closed.
                #[cfg(feature = "uring")]
                note_shortage(error.raw_os_error().unwrap_or(0));
                tracing::warn!(%error, "cannot accept a connection on the admin port");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        if Rc::strong_count(&open) > CONNECTIONS_MAX {
            continue;
        }
        let (held, router, acceptor) = (open.clone(), router.clone(), acceptor.clone());
        let client = axum::Extension(access::ClientIp(from.ip()));
        let needs_tls = is_guarded && !from.ip().to_canonical().is_loopback();
        let router = router.layer(client);
        let plain = if needs_tls { probes_only.clone().layer(client) } else { router.clone() };
        tokio::task::spawn_local(async move {
            let _held = held;
            // Any error concerns the client only, which got a reply or is gone.
            let _ = timeout(CONNECTION_TIMEOUT, serve_connection(stream, router, acceptor, plain))
                .await;
        });
    }
}

/// Serves a connection: by TLS and with `router` if it begins with TLS, otherwise with `plain`.
async fn serve_connection(
    stream: TcpStream,
    router: Router,
    acceptor: Option<TlsAcceptor>,
    plain: Router,
) -> Result<(), Box<dyn std::error::Error>> {
    let mut first = [0];
    timeout(HEAD_TIMEOUT, stream.peek(&mut first)).await??;
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_SIZE_MAX);
    match acceptor.filter(|_| first == [TLS_HANDSHAKE]) {
        Some(acceptor) => {
            let stream = timeout(HEAD_TIMEOUT, acceptor.accept(stream)).await??;
            let service = TowerToHyperService::new(router);
            http.serve_connection(TokioIo::new(stream), service).await?;
        }
        None => {
            let service = TowerToHyperService::new(plain);
            http.serve_connection(TokioIo::new(stream), service).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
