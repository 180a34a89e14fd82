//! Finds out whether the measured nodes use io_uring, so that no report hides the slower back end.

use std::fmt;
use std::time::Duration;

use annulus_net::client::{Access, BlockingClient, ClientOptions};
use serde::Serialize;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(5);

/// The I/O back end of a cluster.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Backend {
    /// `threads` if any node uses them; otherwise `uring`, or `unknown` if the status cannot be read.
    pub(crate) server_io: &'static str,
    /// Why the back end is not `uring`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) server_io_reason: Option<String>,
}

impl Backend {
    /// Reads it from the status of the cluster.
    pub(crate) fn ask(addresses: &[String], access: Access) -> Backend {
        let client = BlockingClient::connect_with(ClientOptions::new(addresses), access);
        match client.and_then(|client| client.admin("status", "{}", Some(TIMEOUT))) {
            Ok(status) => Backend::of_status(&status),
            Err(error) => Backend::unknown(error),
        }
    }

    fn of_status(status: &str) -> Backend {
        let status: Value = serde_json::from_str(status).unwrap_or_default();
        let Some(nodes) = status["nodes"].as_array() else {
            return Backend::unknown("it lists no nodes");
        };
        let reason = nodes.iter().find_map(|node| {
            Some(format!("on node {}, {}", node["id"], node["io_fallback"].as_str()?))
        });
        let server_io = if reason.is_some() { "threads" } else { "uring" };
        Backend { server_io, server_io_reason: reason }
    }

    fn unknown(reason: impl fmt::Display) -> Backend {
        let reason = format!("cannot read the status: {reason}");
        Backend { server_io: "unknown", server_io_reason: Some(reason) }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "server I/O back end: {}", self.server_io)?;
        self.server_io_reason.iter().try_for_each(|reason| write!(f, " ({reason})"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn back_end_is_uring_only_if_the_status_says_so() {
        for (status, expected) in [
            (r#"{"nodes":[{"id":1}]}"#, "uring"),
            (r#"{"nodes":[{"id":1},{"id":2,"io_fallback":"seccomp"}]}"#, "threads"),
            ("{}", "unknown"),
            ("not JSON", "unknown"),
        ] {
            assert_eq!(Backend::of_status(status).server_io, expected, "{status}");
        }
    }
}
