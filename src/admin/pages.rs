//! The routes of the admin server, and the handlers of its pages and documents.
//!
//! Invariant: every request passes `guard` first.

use std::sync::PoisonError;
use std::time::Duration;

use annulus_net::login::Credential;
use annulus_net::wire::status::Status;
use annulus_node::commands::{Attention, ClusterStatus, HotReply, SlowReply};
use annulus_node::metrics::{RowCacheMetrics, SeriesScope};
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use futures_channel::oneshot;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::attention::attention;
use crate::collect::COLLECT_TIMEOUT;
use crate::shared::Shared;
use crate::source::Source;
use crate::{access, probes};

/// Shortest interval between two requests to all nodes.
const CLUSTER_INTERVAL: Duration = Duration::from_secs(1);

/// The page. It loads nothing but documents of this node.
const CONSOLE: &str = include_str!("console.html");
const CONSOLE_POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; \
                              connect-src 'self'; img-src data:; frame-ancestors 'none'";

/// The challenge of HTTP Basic authentication.
const CHALLENGE: (header::HeaderName, &str) = (header::WWW_AUTHENTICATE, "Basic realm=\"annulus\"");

pub(super) fn router(shared: Shared) -> Router {
    probes::routes()
        .route("/", get(console).options(probes::ready))
        .route("/hot", get(hot))
        .route("/slow", get(slow))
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

async fn metrics(State(shared): State<Shared>) -> Result<impl IntoResponse, StatusCode> {
    let collected = shared.collected().await?;
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    let (scope, backups) = (shared.source.series_scope(), shared.source.backup_metrics());
    let mut text = match scope {
        SeriesScope::Shard => collected.node.to_prometheus_by(scope, &backups),
        // Prometheus would take a sum that lacks a shard for a reset of its counter.
        SeriesScope::Node => collected.with_silent_shards().to_prometheus_by(scope, &backups),
    };
    text += &RowCacheMetrics::to_prometheus_by(scope, &shared.source.row_cache_metrics());
    text += &shared.source.timing_metrics().to_prometheus();
    if let Some(report) = shared.source.health_report() {
        text += &report.into_metrics(shared.source.ready().is_ok()).to_prometheus();
    }
    Ok((kind, text))
}

async fn stats(State(shared): State<Shared>) -> Result<impl IntoResponse, StatusCode> {
    let collected = shared.collected().await?;
    let document = collected.node.to_json_with(&shared.source.backup_metrics());
    let text = format!("{document}\n");
    Ok(([(header::CONTENT_TYPE, "application/json")], text))
}

async fn console() -> impl IntoResponse {
    let kind = (header::CONTENT_TYPE, "text/html; charset=utf-8");
    ([kind, (header::CONTENT_SECURITY_POLICY, CONSOLE_POLICY)], CONSOLE)
}

/// The health of the cluster, the status of all nodes, and what needs an operator.
async fn cluster(State(shared): State<Shared>) -> Result<impl IntoResponse, StatusCode> {
    let kind = [(header::CONTENT_TYPE, "application/json")];
    // Concurrent requests wait for the same response.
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
        .chain(
            status.iter().flat_map(|it| attention(it, |name| shared.source.is_linearizable(name))),
        )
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
    cached::<HotReply>(&shared.hot, |reply| shared.source.request_hot_keys(reply)).await
}

/// The slow log of the whole cluster, without keys.
async fn slow(State(shared): State<Shared>) -> Response {
    cached::<SlowReply>(&shared.slow, |reply| shared.source.request_slow_log(reply)).await
}

/// A document for which all nodes get a request, unless it was collected very recently.
async fn cached<T: DeserializeOwned + Serialize>(
    last: &Mutex<Option<(Instant, String)>>,
    request: impl FnOnce(oneshot::Sender<(Status, Vec<u8>)>),
) -> Response {
    let mut last = last.lock().await;
    let (_, document) = match last.take().filter(|(at, _)| at.elapsed() < CLUSTER_INTERVAL) {
        Some(recent) => last.insert(recent),
        None => {
            let (reply, answer) = oneshot::channel();
            request(reply);
            let Some(document) = parsed::<T>(answer).await else {
                return StatusCode::SERVICE_UNAVAILABLE.into_response();
            };
            last.insert((Instant::now(), format!("{}\n", json!(document))))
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
            "/ /metrics /health /ready /safe-to-stop /stats /cluster /history /hot /slow\n",
        )
            .into_response(),
    }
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
