//! The admin HTTP address: `/metrics`, `/stats`, the probes (`probes.rs`), and the console, a page for people, with the
//! documents `/cluster`, `/history` and `/hot` that it shows.
//!
//! Invariant: read-only; requests cannot change the node, and reach the shards' threads at most once per
//! [`COLLECT_INTERVAL`]. It runs on a thread of its own. Only GET and HEAD, and OPTIONS for load balancers; a
//! foreign `Host` (DNS rebinding by a web page) or `Origin` is refused. Health checks often send no `Host`,
//! browsers always do. Values are never shown, and keys only by `/hot`, to those who may run `annulus hot`.
//! Connections that begin with TLS get it; on an address that other hosts may reach, everything but the probes requires
//! TLS and a login.

mod access;
mod history;
mod probes;

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::{Arc, PoisonError, RwLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

#[cfg(feature = "uring")]
use annulus_engine::driver::descriptors::note_shortage;
use annulus_net::login::Credential;
use annulus_net::wire::status::Status;
use annulus_node::commands::{Attention, ClusterStatus, HotReply};
use annulus_node::health::{ClusterHealth, Fault, Faults, Traffic};
use annulus_node::metrics::{
    BackupMetrics, HealthMetrics, NodeSnapshot, Process, RowCacheMetrics, ShardSnapshot,
};
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use futures_channel::{mpsc, oneshot};
use futures_util::StreamExt;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;

use crate::admin::history::History;

/// Shortest interval between two requests to the shards; replies in between repeat the last result.
pub const COLLECT_INTERVAL: Duration = Duration::from_millis(100);
/// The same between two questions to all nodes.
const CLUSTER_INTERVAL: Duration = Duration::from_secs(1);
/// The interval over which a node measures its traffic, and between two points of the console's charts.
pub(crate) const TRAFFIC_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for a shard's reply; a shard that takes longer makes the node unhealthy.
pub const COLLECT_TIMEOUT: Duration = Duration::from_secs(2);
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

/// The page. It loads nothing but documents of this node.
const CONSOLE: &str = include_str!("admin/console.html");
const CONSOLE_POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; \
                              connect-src 'self'; img-src data:; frame-ancestors 'none'";

/// Paths that accept OPTIONS, as HAProxy sends it: for a check without a path, `/` or `*`, the reply is that
/// of `/ready`.
const CHECKS: [&str; 5] = ["/", "*", "/health", "/ready", "/safe-to-stop"];
/// The challenge of HTTP Basic authentication.
const CHALLENGE: (header::HeaderName, &str) = (header::WWW_AUTHENTICATE, "Basic realm=\"annulus\"");

/// How much detail to request from a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Counters only; zero for the rest.
    Counters,
    /// Also how far its replicas agree with others, which scans every partition.
    All,
}

/// What a node knows about its own health and the cluster's without a request.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct HealthReport {
    /// The health of the cluster.
    pub cluster: ClusterHealth,
    /// The faults of this node.
    pub faults: Faults,
    /// The quorum that stopping this node would break, if any.
    pub stop_blocker: Option<String>,
    /// The IDs of the drained nodes.
    pub drained: Vec<u32>,
    /// The recent traffic of all running nodes.
    pub traffic: Traffic,
}

impl HealthReport {
    fn into_metrics(self, is_ready: bool) -> HealthMetrics {
        let mut metrics = HealthMetrics::default();
        metrics.state = self.cluster.state as u8;
        metrics.has_metadata_quorum = self.cluster.metadata_quorum;
        metrics.is_ready = is_ready;
        metrics.is_safe_to_stop = self.stop_blocker.is_none();
        let namespaces = self.cluster.namespaces.into_iter();
        metrics.namespaces = namespaces.map(|it| (it.name, it.state as u8)).collect();
        metrics.faults =
            Fault::ALL.iter().map(|it| (it.name(), self.faults.contains(*it))).collect();
        metrics.drained = self.drained;
        metrics
    }
}

/// The source of the metrics; the server implements it over its shards' inboxes.
pub trait Source: Send + Sync + 'static {
    /// How many shards will reply to [`Source::ask`].
    fn shard_count(&self) -> usize;
    /// Requests a snapshot from each shard. Returns at once.
    fn ask(&self, detail: Detail, reply: mpsc::UnboundedSender<ShardSnapshot>);
    /// Asks for the status of the whole cluster. Returns at once; who cannot answer drops `reply`.
    fn ask_status(&self, _reply: oneshot::Sender<(Status, Vec<u8>)>) {}
    /// Facts that need no request to a shard. Returns at once; `shards` stays empty.
    fn describe(&self) -> NodeSnapshot;
    /// Whether clients are served, and if not, why: "starting", "draining".
    ///
    /// # Errors
    /// The reason.
    fn ready(&self) -> Result<(), String>;

    /// The state of the node's backups. Returns at once.
    fn backup_metrics(&self) -> BackupMetrics {
        BackupMetrics::default()
    }

    /// The health of the node and the cluster, if it is known. Does not wait for a shard.
    fn health_report(&self) -> Option<HealthReport> {
        None
    }

    /// Requests the hot keys of the whole cluster. Returns at once, and drops `reply` if it cannot answer.
    fn request_hot_keys(&self, _reply: oneshot::Sender<(Status, Vec<u8>)>) {}

    /// Whether a client with this login, or without one, may see the keys of all namespaces.
    fn may_see_keys(&self, _login: Option<Credential<'_>>) -> bool {
        false
    }

    /// The row cache of each shard, as of its last reply to [`Source::ask`].
    fn row_cache_metrics(&self) -> Vec<&RowCacheMetrics> {
        Vec::new()
    }

    /// TLS for connections that begin with it.
    fn tls(&self) -> Option<Arc<ServerConfig>> {
        None
    }

    /// Whether strangers may reach the address: other hosts need TLS, and counters a login.
    fn is_guarded(&self) -> bool {
        false
    }

    /// Whether this user may see the counters.
    fn may_observe(&self, _login: Credential<'_>) -> bool {
        false
    }

    /// Whether this is the login of a user, whatever the user's permissions.
    fn is_valid_login(&self, login: Credential<'_>) -> bool {
        self.may_observe(login)
    }
}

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

/// Whether the sender of a probe may see its details. A probe is never refused, so it is not audited.
fn is_permitted(source: &dyn Source, headers: &HeaderMap) -> bool {
    !source.is_guarded()
        || access::with_login(headers, |it| it.is_some_and(|it| source.may_observe(it)))
}

fn may_see_keys(source: &dyn Source, request: &Request) -> bool {
    access::authorize(source, request, "requires admin", |login| source.may_see_keys(login))
}

/// Refuses a request for counters on a guarded address, unless its user may see them.
fn refuse_unauthorized(source: &dyn Source, request: &Request) -> Option<Response> {
    let path = request.uri().path();
    let is_open = probes::PATHS.contains(&path) || request.method() == Method::OPTIONS;
    let may_observe =
        |login: Option<Credential<'_>>| login.is_some_and(|it| source.may_observe(it));
    if is_open
        || !source.is_guarded()
        || access::authorize(source, request, "requires observe", may_observe)
    {
        return None;
    }
    let what = "log in as a user with the observe permission; `annulus user add NAME --observe` prints \
         annulus://NAME:SECRET@..\n";
    Some((StatusCode::UNAUTHORIZED, [CHALLENGE], what).into_response())
}

/// A host name or address without the port.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Host {
    Address(IpAddr),
    /// In lower case, without a trailing dot.
    Name(String),
}

impl Host {
    /// Parses `HOST`, `HOST:PORT`, `[ADDRESS]:PORT` or an address alone.
    fn parse(text: &str) -> Option<Host> {
        let literal = |text: &str| {
            let text = text.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(text);
            text.parse::<IpAddr>().ok().map(|ip| Host::Address(ip.to_canonical()))
        };
        if let Some(host) = literal(text) {
            return Some(host);
        }
        let host = match text.rsplit_once(':') {
            Some((host, port)) if port.is_empty() || port.parse::<u16>().is_ok() => host,
            Some(_) => return None,
            None => text,
        };
        let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        literal(host).or_else(|| (!name.is_empty()).then_some(Host::Name(name)))
    }
}

/// The accepted `Host` names.
#[derive(Clone, Debug)]
struct Hosts {
    listening: IpAddr,
    names: Vec<Host>,
}

impl Hosts {
    /// Whether a `Host` header names this server.
    fn allow(&self, host: &str) -> bool {
        let Some(host) = Host::parse(host) else { return false };
        let listening = self.listening.to_canonical();
        let is_own = match &host {
            Host::Address(ip) if listening.is_loopback() => ip.is_loopback(),
            // DNS rebinding works with names, not with literal addresses.
            Host::Address(ip) => *ip == listening || listening.is_unspecified(),
            Host::Name(name) => {
                name == "localhost" && (listening.is_loopback() || listening.is_unspecified())
            }
        };
        is_own || self.names.contains(&host)
    }

    /// Returns the refusal of a request, if it is to be refused.
    fn refuse(&self, request: &Request) -> Option<(StatusCode, &'static str)> {
        let (method, path) = (request.method(), request.uri().path());
        let is_check = method == Method::OPTIONS && CHECKS.contains(&path);
        if method != Method::GET && method != Method::HEAD && !is_check {
            return Some((
                StatusCode::METHOD_NOT_ALLOWED,
                "method not allowed: only GET is supported\n",
            ));
        }
        let all =
            |name| request.headers().get_all(name).iter().map(|it| it.to_str().unwrap_or("?"));
        // An empty header counts as none: HTTP/1.1 requires one even without a name.
        let hosts: Vec<&str> = all(header::HOST).filter(|host| !host.is_empty()).collect();
        if !hosts.iter().all(|host| self.allow(host)) {
            return Some((
                StatusCode::FORBIDDEN,
                "unknown host in the Host header; allow it with --admin-hosts\n",
            ));
        }
        for origin in all(header::ORIGIN) {
            let from = origin.split_once("://").map_or("", |(_, host)| host);
            if !hosts.first().is_some_and(|own| own.eq_ignore_ascii_case(from)) {
                return Some((StatusCode::FORBIDDEN, "cross-origin requests are not allowed\n"));
            }
        }
        None
    }
}

#[derive(Clone)]
struct Shared {
    hosts: Arc<Hosts>,
    source: Arc<dyn Source>,
    requests: mpsc::UnboundedSender<oneshot::Sender<Arc<Collected>>>,
    history: Arc<RwLock<History>>,
    /// The last answer to `/cluster`: it asks all nodes.
    cluster: Arc<Mutex<Option<(Instant, String)>>>,
    /// The same for `/hot`.
    hot: Arc<Mutex<Option<(Instant, String)>>>,
}

/// The shards' snapshots, and how many are missing.
struct Collected {
    node: NodeSnapshot,
    missing: usize,
}

fn router(shared: Shared) -> Router {
    probes::routes()
        .route("/", get(console).options(probes::ready))
        .route("/hot", get(hot))
        .route("/login", get(login))
        .route("/cluster", get(cluster))
        .route("/history", get(past))
        .route("/metrics", get(metrics))
        .route("/stats", get(stats))
        .fallback(other)
        .layer(middleware::from_fn_with_state(shared.clone(), guard))
        .with_state(shared)
}

async fn guard(State(shared): State<Shared>, request: Request, next: Next) -> Response {
    let mut response = match shared.hosts.refuse(&request) {
        Some(refusal) => {
            access::audit_refusal(&request, refusal.1.trim_end());
            refusal.into_response()
        }
        None => match refuse_unauthorized(shared.source.as_ref(), &request) {
            Some(refusal) => refusal,
            None => next.run(request).await,
        },
    };
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, header::HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, header::HeaderValue::from_static("nosniff"));
    response
}

/// Collects snapshots for all waiting requests, at most once per interval.
async fn collect(
    source: Arc<dyn Source>,
    mut queue: mpsc::UnboundedReceiver<oneshot::Sender<Arc<Collected>>>,
) {
    let last: RefCell<Option<(Instant, Arc<Collected>)>> = RefCell::new(None);
    while let Some(reply) = queue.next().await {
        let fresh = last
            .borrow()
            .as_ref()
            .filter(|(at, _)| at.elapsed() < COLLECT_INTERVAL)
            .map(|(_, collected)| collected.clone());
        let collected = match fresh {
            Some(collected) => collected,
            None => {
                let collected = Arc::new(collect_once(source.as_ref(), Detail::All).await);
                *last.borrow_mut() = Some((Instant::now(), collected.clone()));
                collected
            }
        };
        // The client may be gone; the result serves the next one.
        let _ = reply.send(collected);
    }
}

/// The counters of a node, from the shards that reply in time.
pub(crate) async fn counters_of(source: &dyn Source) -> NodeSnapshot {
    collect_once(source, Detail::Counters).await.node
}

async fn collect_once(source: &dyn Source, detail: Detail) -> Collected {
    let (reply, answers) = mpsc::unbounded();
    source.ask(detail, reply);
    let count = source.shard_count();
    let mut shards = Vec::with_capacity(count);
    let mut answers = answers.take(count);
    let gather = async {
        while let Some(snapshot) = answers.next().await {
            shards.push(snapshot);
        }
    };
    // A shard that does not reply in time is not in the sums, and counted as missing.
    let _ = timeout(COLLECT_TIMEOUT, gather).await;
    shards.sort_by_key(|snapshot: &ShardSnapshot| snapshot.shard);
    let missing = count - shards.len();
    let node = NodeSnapshot { shards, process: Process::probe(), ..source.describe() };
    Collected { node, missing }
}

impl Shared {
    /// Starts the tasks that collect snapshots and keep the history.
    fn start(hosts: Hosts, source: Arc<dyn Source>) -> Shared {
        let (requests, queue) = mpsc::unbounded();
        tokio::task::spawn_local(collect(source.clone(), queue));
        let history = Arc::<RwLock<History>>::default();
        tokio::task::spawn_local(history::keep(source.clone(), history.clone()));
        tokio::task::spawn_local(history::keep_traffic(source.clone(), history.clone()));
        let (hosts, cluster, hot) = (Arc::new(hosts), Arc::default(), Arc::default());
        Shared { hosts, source, requests, history, cluster, hot }
    }

    fn collected(&self) -> impl Future<Output = Result<Arc<Collected>, StatusCode>> + Send + use<> {
        let (reply, answer) = oneshot::channel();
        let requested = self.requests.unbounded_send(reply);
        async move {
            requested.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
            answer.await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
        }
    }
}

async fn metrics(State(shared): State<Shared>) -> Result<impl IntoResponse, StatusCode> {
    let collected = shared.collected().await?;
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    let mut text = collected.node.to_prometheus_with(&shared.source.backup_metrics());
    text += &RowCacheMetrics::to_prometheus(&shared.source.row_cache_metrics());
    if let Some(report) = shared.source.health_report() {
        text += &report.into_metrics(shared.source.ready().is_ok()).to_prometheus();
    }
    Ok((kind, text))
}

async fn stats(State(shared): State<Shared>) -> Result<impl IntoResponse, StatusCode> {
    let collected = shared.collected().await?;
    let mut text = collected.node.to_json_with(&shared.source.backup_metrics()).to_string();
    text.push('\n');
    Ok(([(header::CONTENT_TYPE, "application/json")], text))
}

async fn console() -> impl IntoResponse {
    let kind = (header::CONTENT_TYPE, "text/html; charset=utf-8");
    ([kind, (header::CONTENT_SECURITY_POLICY, CONSOLE_POLICY)], CONSOLE)
}

/// The health of the cluster, the status of all nodes, and what needs an operator.
async fn cluster(State(shared): State<Shared>) -> Result<impl IntoResponse, StatusCode> {
    let kind = [(header::CONTENT_TYPE, "application/json")];
    // Whoever asks meanwhile waits for the same answer.
    let mut last = shared.cluster.lock().await;
    if let Some((_, document)) = last.as_ref().filter(|(at, _)| at.elapsed() < CLUSTER_INTERVAL) {
        return Ok((kind, document.clone()));
    }
    let (reply, answer) = oneshot::channel();
    shared.source.ask_status(reply);
    // Without a running shard there is no status, but the health explains why.
    let status: Option<ClusterStatus> = parsed(answer).await;
    let node = shared.collected().await?.node.clone();
    let attention: Vec<Attention> = node
        .attention()
        .into_iter()
        .chain(status.iter().flat_map(ClusterStatus::attention))
        .collect();
    let health = status.as_ref().and_then(|status| status.health.clone());
    let health = health.or_else(|| Some(shared.source.health_report()?.cluster));
    let ready = shared.source.ready().err().unwrap_or_else(|| "ready".to_owned());
    let document = json!({ "node": node.node, "ready": ready, "health": health, "attention": attention, "status": status });
    let document = format!("{document}\n");
    *last = Some((Instant::now(), document.clone()));
    Ok((kind, document))
}

/// The reply of a shard, if it arrives in time.
async fn parsed<T: DeserializeOwned>(answer: oneshot::Receiver<(Status, Vec<u8>)>) -> Option<T> {
    match timeout(COLLECT_TIMEOUT, answer).await {
        Ok(Ok((Status::OK, json))) => serde_json::from_slice(&json).ok(),
        _ => None,
    }
}

/// The hot keys of the whole cluster. The refusal has no challenge, so that the console opens without a prompt.
async fn hot(State(shared): State<Shared>, request: Request) -> Response {
    if !may_see_keys(shared.source.as_ref(), &request) {
        return (StatusCode::FORBIDDEN, "hot keys require the admin permission\n").into_response();
    }
    let mut last = shared.hot.lock().await;
    let (_, document) = match last.take().filter(|(at, _)| at.elapsed() < CLUSTER_INTERVAL) {
        Some(recent) => last.insert(recent),
        None => {
            let (reply, answer) = oneshot::channel();
            shared.source.request_hot_keys(reply);
            let Some(hot) = parsed::<HotReply>(answer).await else {
                return StatusCode::SERVICE_UNAVAILABLE.into_response();
            };
            last.insert((Instant::now(), format!("{}\n", json!(hot))))
        }
    };
    ([(header::CONTENT_TYPE, "application/json")], document.clone()).into_response()
}

/// Makes a browser prompt for a login that may see keys, and then returns to the console.
async fn login(State(shared): State<Shared>, request: Request) -> Response {
    if may_see_keys(shared.source.as_ref(), &request) {
        return Redirect::to("/").into_response();
    }
    let what = "log in as a user with the admin permission\n";
    (StatusCode::UNAUTHORIZED, [CHALLENGE], what).into_response()
}

/// The traffic and the latencies of the last hour.
async fn past(State(shared): State<Shared>) -> impl IntoResponse {
    let document = shared.history.read().unwrap_or_else(PoisonError::into_inner).to_json();
    ([(header::CONTENT_TYPE, "application/json")], format!("{document}\n"))
}

/// Any other path: lists the pages.
async fn other(shared: State<Shared>, method: Method) -> Response {
    match method {
        // `refuse` admits OPTIONS here only for a check without a path.
        Method::OPTIONS => probes::ready(shared).await,
        _ => (
            StatusCode::NOT_FOUND,
            "/ /metrics /health /ready /safe-to-stop /stats /cluster /history /hot\n",
        )
            .into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpStream;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[derive(Default)]
    struct Fake {
        collections: AtomicU32,
        silent: bool,
        poisoned: u64,
        draining: bool,
    }

    impl Source for Fake {
        fn shard_count(&self) -> usize {
            2
        }

        fn ask(&self, _: Detail, reply: mpsc::UnboundedSender<ShardSnapshot>) {
            self.collections.fetch_add(1, Ordering::Relaxed);
            for shard in (0..2).rev().filter(|shard| !(self.silent && *shard == 1)) {
                let mut snapshot = ShardSnapshot { shard, ..ShardSnapshot::default() };
                snapshot.metrics.counters.gets = 7;
                snapshot.gauges.log_poisoned = self.poisoned;
                reply.unbounded_send(snapshot).unwrap();
            }
        }

        fn ask_status(&self, reply: oneshot::Sender<(Status, Vec<u8>)>) {
            let node = json!({ "id": 3, "address": null, "dc": "dc1", "rack": "r", "state": "down",
                "weight": 100, "partitions": 8 });
            let status = json!({ "cluster": "c", "nodes": [node] });
            reply.send((Status::OK, status.to_string().into())).unwrap();
        }

        fn describe(&self) -> NodeSnapshot {
            NodeSnapshot { version: "1.2.3".into(), ..NodeSnapshot::default() }
        }

        fn ready(&self) -> Result<(), String> {
            if self.draining { Err("draining".into()) } else { Ok(()) }
        }
    }

    fn start(fake: Fake) -> (Admin, Arc<Fake>) {
        let fake = Arc::new(fake);
        let names = ["node-a", "db.example.com.:7301", "[2001:db8::7]:7301"].map(str::to_owned);
        let admin =
            Admin::start("127.0.0.1:0".parse().unwrap(), names.into(), fake.clone()).unwrap();
        (admin, fake)
    }

    fn send(admin: &Admin, head: &str) -> String {
        let mut stream = TcpStream::connect(admin.address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        // The server may close before it has read all of a head that is too long.
        let _ = stream.write_all(head.as_bytes());
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        String::from_utf8(answer).unwrap()
    }

    fn get(admin: &Admin, path: &str) -> String {
        let host = admin.address();
        send(admin, &format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"))
    }

    #[test]
    fn admin_pages_all_respond() {
        let (admin, _) = start(Fake::default());
        let metrics = get(&admin, "/metrics");
        assert!(metrics.contains("200 OK") && metrics.contains("text/plain; version=0.0.4"));
        assert!(metrics.contains("annulus_gets_total{shard=\"1\"} 7"));
        let stats = get(&admin, "/stats");
        let document: serde_json::Value =
            serde_json::from_str(stats.split_once("\r\n\r\n").unwrap().1).unwrap();
        assert_eq!(document["counters"]["gets"], 14);
        assert_eq!(document["version"], "1.2.3");
        assert!(get(&admin, "/health").contains("\"healthy\":true"));
        assert!(get(&admin, "/ready").contains("200 OK"));
        assert!(get(&admin, "/hot").contains("403") && get(&admin, "/login").contains("401"));
        assert!(get(&admin, "/nothing").contains("404"));
        let page = get(&admin, "/");
        assert!(
            page.contains("Content-Security-Policy") || page.contains("content-security-policy")
        );
        assert!(page.contains("<title>Annulus</title>") && !page.contains("src=\"http"));
        assert!(get(&admin, "/history").contains("\"samples\":["));
        let cluster = get(&admin, "/cluster");
        assert!(
            cluster.contains("\"ready\":\"ready\"") && cluster.contains("node 3 is down"),
            "{cluster}"
        );
    }

    #[test]
    fn unresponsive_or_poisoned_shard_makes_the_node_unhealthy() {
        let (admin, _) = start(Fake { silent: true, ..Fake::default() });
        let answer = get(&admin, "/health");
        assert!(answer.contains("503") && answer.contains("\"shards_silent\":1"), "{answer}");
        let (admin, _) = start(Fake { poisoned: 1, draining: true, ..Fake::default() });
        let answer = get(&admin, "/health");
        assert!(answer.contains("503") && answer.contains("\"shards_poisoned\":[0,1]"));
        let answer = get(&admin, "/ready");
        assert!(answer.contains("503") && answer.contains("draining"));
    }

    #[test]
    fn shards_are_polled_once_per_interval_for_all_scrapers() {
        let (admin, fake) = start(Fake::default());
        let begin = Instant::now();
        for _ in 0..50 {
            get(&admin, "/metrics");
        }
        let intervals = begin.elapsed().as_millis() / COLLECT_INTERVAL.as_millis() + 2;
        assert!(u128::from(fake.collections.load(Ordering::Relaxed)) <= intervals);
    }

    #[test]
    fn foreign_hosts_origins_and_methods_are_refused() {
        let (admin, _) = start(Fake::default());
        let own = admin.address();
        let request = |method: &str, headers: &str| {
            let head = format!("{method} /stats HTTP/1.1\r\nConnection: close\r\n{headers}\r\n");
            send(&admin, &head).lines().next().unwrap_or("").to_owned()
        };
        assert!(request("GET", &format!("Host: {own}\r\n")).contains("200"));
        assert!(request("GET", "Host: localhost\r\n").contains("200"));
        assert!(request("GET", "Host: NODE-A:80\r\n").contains("200"));
        assert!(
            request("GET", &format!("Host: {own}\r\nOrigin: http://{own}\r\n")).contains("200")
        );
        for host in ["evil.example", "10.0.0.1", "localhost.evil", "node-a.evil:80", "node-a:x"] {
            let headers = format!("Host: {host}\r\n");
            assert!(request("GET", &headers).contains("403"), "{host}");
            let second = format!("Host: {own}\r\n{headers}");
            assert!(!request("GET", &second).contains("200"), "{host} behind our own");
        }
        assert!(request("GET", "Origin: http://evil.example\r\n").contains("403"));
        for origin in ["http://evil.example", "null", "http://127.0.0.1:1", ""] {
            let headers = format!("Host: {own}\r\nOrigin: {origin}\r\n");
            assert!(request("GET", &headers).contains("403"), "{origin}");
        }
        for method in ["POST", "PUT", "DELETE", "OPTIONS"] {
            let headers = format!("Host: {own}\r\nContent-Length: 0\r\n");
            assert!(request(method, &headers).contains("405"), "{method}");
        }
    }

    #[test]
    fn load_balancer_health_checks_succeed() {
        let (admin, _) = start(Fake::default());
        let own = admin.address();
        for head in [
            "GET /health HTTP/1.0\r\n\r\n",
            "HEAD /health HTTP/1.0\r\n\r\n",
            "GET /ready HTTP/1.1\r\nConnection: close\r\n\r\n",
            "GET /ready HTTP/1.1\r\nHost:\r\nConnection: close\r\n\r\n",
            "OPTIONS / HTTP/1.0\r\n\r\n",
            "OPTIONS * HTTP/1.0\r\n\r\n",
            "OPTIONS /health HTTP/1.0\r\n\r\n",
        ] {
            assert!(send(&admin, head).contains("200 OK"), "{head}");
        }
        for host in
            ["DB.example.com", "db.example.com.:80", "[2001:db8::7]", "localhost", "[::1]:1"]
        {
            let head = format!("GET /health HTTP/1.0\r\nHost: {host}\r\n\r\n");
            assert!(send(&admin, &head).contains("200 OK"), "{host}");
        }
        let (admin, _) = start(Fake { draining: true, ..Fake::default() });
        assert!(send(&admin, "OPTIONS / HTTP/1.0\r\n\r\n").contains("503"));
        let preflight = format!("OPTIONS / HTTP/1.0\r\nHost: {own}\r\nOrigin: http://a.b\r\n\r\n");
        assert!(send(&admin, &preflight).contains("403"));
    }

    #[test]
    fn oversized_header_is_refused_and_next_request_is_served() {
        let (admin, _) = start(Fake::default());
        let answer = get(&admin, &format!("/{}", "a".repeat(10 << 20)));
        assert!(!answer.contains("200 OK"));
        assert!(get(&admin, "/ready").contains("200 OK"));
    }

    #[test]
    fn dropping_the_server_frees_the_port() {
        let (admin, _) = start(Fake::default());
        let address = admin.address();
        drop(admin);
        TcpListener::bind(address).unwrap();
    }
}
