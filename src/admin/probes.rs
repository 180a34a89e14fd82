//! The checks for load balancers and orchestrators: `/health`, `/ready` and `/safe-to-stop`.
//!
//! Invariant: a probe needs no login and sends no request to another node. Over plain HTTP from another host, a
//! secured node reveals only the result. It names namespaces and other nodes only to users who may observe.

use annulus_node::health::Fault;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, options};
use serde_json::json;

use crate::access;
use crate::shared::Shared;
use crate::source::Source;

/// The paths of the probes.
pub(super) const PATHS: [&str; 3] = ["/health", "/ready", "/safe-to-stop"];

pub(super) fn routes() -> Router<Shared> {
    Router::new()
        .route("/health", get(health).options(health))
        .route("/ready", get(ready).options(ready))
        .route("/safe-to-stop", get(safe_to_stop).options(safe_to_stop))
}

/// Serves the connections that lack the required TLS. The `Host` header is not checked, because a load balancer may
/// send any name, and the result is public.
pub(super) fn without_tls(shared: Shared) -> Router {
    let refusal = |request: Request| async move {
        access::audit_refusal(&request, "requires TLS");
        (StatusCode::FORBIDDEN, "use https://\n")
    };
    let other = move |shared: State<Shared>, request: Request| async move {
        match (request.method(), request.uri().path()) {
            (&Method::OPTIONS, "*") => without_details(ready(shared).await.status()),
            _ => refusal(request).await.into_response(),
        }
    };
    let strip =
        |request: Request, next: Next| async { without_details(next.run(request).await.status()) };
    routes()
        .route("/", options(ready).fallback(refusal))
        .route_layer(middleware::from_fn(strip))
        .fallback(other)
        .with_state(shared)
}

fn without_details(status: StatusCode) -> Response {
    let body = match status {
        StatusCode::OK => "ok\n",
        StatusCode::SERVICE_UNAVAILABLE => "failed\n",
        _ => "use https://\n",
    };
    (status, [(header::CACHE_CONTROL, "no-store")], body).into_response()
}

/// Healthy: every shard replies, and a drive completes writes. Other nodes do not matter. A restart would not repair
/// one of several drives, and would interrupt the others.
async fn health(State(shared): State<Shared>) -> Result<Response, StatusCode> {
    let collected = shared.collected().await?;
    let poisoned: Vec<u32> = collected
        .node
        .shards
        .iter()
        .filter(|shard| shard.gauges.log_poisoned > 0)
        .map(|shard| shard.shard)
        .collect();
    let (faults, drives) =
        shared.source.health_report().map(|it| (it.faults, it.drives)).unwrap_or_default();
    let can_write = drives.iter().any(|it| !it.has_failed)
        || (poisoned.is_empty() && faults.breakdown().is_none());
    let healthy = collected.missing == 0 && can_write && !faults.contains(Fault::ShardStalled);
    let document = json!({
        "healthy": healthy,
        "faults": faults,
        "shards_silent": collected.missing,
        "shards_poisoned": poisoned,
        "disk_level": collected.node.disk_level,
    });
    let status = if healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok((status, [(header::CONTENT_TYPE, "application/json")], format!("{document}\n"))
        .into_response())
}

/// Ready: the node can serve clients.
pub(super) async fn ready(State(shared): State<Shared>) -> Response {
    match shared.source.ready() {
        Ok(()) => (StatusCode::OK, "ready\n").into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

/// Safe to stop: every namespace and the metadata keep their quorums without this node.
async fn safe_to_stop(State(shared): State<Shared>, headers: HeaderMap) -> Response {
    let source = shared.source.as_ref();
    let body = match source.health_report().map(|report| report.stop_blocker) {
        Some(None) => return (StatusCode::OK, "safe to stop\n").into_response(),
        Some(Some(blocker)) if is_permitted(source, &headers) => {
            format!("not safe to stop: {blocker}\n")
        }
        _ => "not safe to stop\n".to_owned(),
    };
    (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
}

/// Whether the sender of a probe may see its details. A probe is never refused, so it is not audited.
fn is_permitted(source: &dyn Source, headers: &HeaderMap) -> bool {
    !source.is_guarded()
        || access::with_login(headers, |it| it.is_some_and(|it| source.may_observe(it)))
}
