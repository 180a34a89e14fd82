//! Checks the logins of the admin port, and writes them and the refusals to the audit log.
//!
//! Invariant: of a request, only the method, the path without its query, and the user name are recorded.

use std::net::IpAddr;
use std::time::SystemTime;

use annulus_engine::model::WallMicros;
use annulus_net::hex;
use annulus_net::login::Credential;
use annulus_node::{AuditedClient, AuditedPort};
use axum::extract::Request;
use axum::http::{HeaderMap, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::Source;

/// The client's address, as an extension of each request.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientIp(pub(super) IpAddr);

/// Whether `permits` accepts the request's login. Audits the outcome, with `reason` if a valid login is not enough.
pub(super) fn authorize(
    source: &dyn Source,
    request: &Request,
    reason: &str,
    permits: impl FnOnce(Option<Credential<'_>>) -> bool,
) -> bool {
    let is_permitted = with_login(request.headers(), permits);
    let Some((name, _)) = basic_login(request.headers()) else {
        if !is_permitted {
            audit_refusal(request, "no login");
        }
        return is_permitted;
    };
    let (client, now) = (client(request, &name), now());
    let is_valid =
        with_login(request.headers(), |it| it.is_some_and(|it| source.is_valid_login(it)));
    match (is_valid, is_permitted) {
        (true, true) => client.logged_in(now),
        (true, false) => client.denied(request.method().as_str(), &object(request), reason, now),
        (false, false) => client.login_refused("unknown user, or wrong or expired secret", now),
        // No login is required.
        (false, true) => {}
    }
    is_permitted
}

/// Calls `check` with the login of a request, if it has one.
pub(super) fn with_login(
    headers: &HeaderMap,
    check: impl FnOnce(Option<Credential<'_>>) -> bool,
) -> bool {
    let login = basic_login(headers).and_then(|(name, it)| Some((name, hex::decode(it.trim())?)));
    check(login.as_ref().map(|(name, secret)| Credential { name, secret }))
}

/// Audits a request that was refused before any login was checked.
pub(super) fn audit_refusal(request: &Request, reason: &str) {
    client(request, "").denied(request.method().as_str(), &object(request), reason, now());
}

/// The user and the password of an `Authorization: Basic` header.
fn basic_login(headers: &HeaderMap) -> Option<(String, String)> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let decoded = STANDARD.decode(encoded.trim()).ok()?;
    let (name, secret) = std::str::from_utf8(&decoded).ok()?.split_once(':')?;
    scheme.eq_ignore_ascii_case("basic").then(|| (name.to_owned(), secret.to_owned()))
}

fn client<'a>(request: &Request, name: &'a str) -> AuditedClient<'a> {
    let from = request.extensions().get::<ClientIp>().map(|from| from.0);
    AuditedClient::new(AuditedPort::Admin, name, from)
}

fn object(request: &Request) -> String {
    format!("path:{}", request.uri().path())
}

/// The audit log only counts entries per second and per hour with it, so the epoch does not matter.
#[expect(clippy::disallowed_methods, reason = "the admin thread has no runtime with a clock")]
fn now() -> WallMicros {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    WallMicros(since.as_secs() * 1_000_000)
}
