//! `annulus probe`: requests a probe of the local node's admin port, for images that contain no HTTP client.
//!
//! Invariant: every failed check exits with code 1, because container engines reserve the other codes.

use std::io::Write as _;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use crate::cli::arguments::{Probe, ProbeArguments};
use crate::cli::output::{Output, finish};
use crate::cli::{Exit, Failure, Outcome, http};
use crate::config::{ADMIN_LISTEN_DEFAULT, Flags};

/// A node waits up to 2 s for its shards.
const TIMEOUT: Duration = Duration::from_secs(4);

pub(super) fn run(arguments: ProbeArguments) -> Outcome {
    let flags = Flags { admin_listen: arguments.admin_listen, ..Flags::default() };
    let flags = flags.over_file(arguments.config.as_deref()).map_err(Failure::negative)?;
    let address = local(flags.admin_listen.as_deref().unwrap_or(ADMIN_LISTEN_DEFAULT));
    let path = match arguments.probe {
        Probe::Ready => "/ready",
        Probe::Health => "/health",
        Probe::SafeToStop => "/safe-to-stop",
    };
    let response = http::connect(&address, TIMEOUT).and_then(|it| http::get(it, path, &[]));
    let response = response.map_err(|error| {
        Failure::negative(format!(
            "cannot reach the admin port at {address}: {error}; the node is starting or stopped, or has \
             another `admin-listen`"
        ))
    })?;
    if response.status != 200 {
        return Err(Failure::negative(format!("{path} failed: {}", response.body.trim())));
    }
    let mut output = Output::stdout();
    let printed = output.write_all(response.body.as_bytes());
    finish(output, printed)?;
    Ok(Exit::Success)
}

/// The address at which this host reaches a listener.
fn local(listen: &str) -> String {
    match listen.parse::<SocketAddr>() {
        Ok(SocketAddr::V4(any)) if any.ip().is_unspecified() => {
            SocketAddr::from((Ipv4Addr::LOCALHOST, any.port())).to_string()
        }
        Ok(SocketAddr::V6(any)) if any.ip().is_unspecified() => {
            SocketAddr::from((Ipv6Addr::LOCALHOST, any.port())).to_string()
        }
        _ => listen.to_owned(),
    }
}
