//! Checks the method and the `Host` and `Origin` headers of a request.
//!
//! Invariant: a web page cannot read the node through DNS rebinding or a cross-origin request.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::{Method, StatusCode, header};

/// Paths that accept OPTIONS, as HAProxy sends it: for a check without a path, `/` or `*`, the reply is that
/// of `/ready`.
const CHECKS: [&str; 5] = ["/", "*", "/health", "/ready", "/safe-to-stop"];

/// A host name or address without the port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Host {
    Address(IpAddr),
    /// In lower case, without a trailing dot.
    Name(String),
}

impl Host {
    /// Parses `HOST`, `HOST:PORT`, `[ADDRESS]:PORT` or an address alone.
    pub(super) fn parse(text: &str) -> Option<Host> {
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
pub(super) struct Hosts {
    pub(super) listening: IpAddr,
    pub(super) names: Vec<Host>,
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
    pub(super) fn refuse(&self, request: &Request) -> Option<(StatusCode, &'static str)> {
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
