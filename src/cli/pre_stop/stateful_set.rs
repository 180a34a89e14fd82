//! Reads a pod's StatefulSet from the Kubernetes API, with the pod's service account.
//!
//! Invariant: read-only. The token is sent only to a server that the service account's CA has certified.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_net::address;
use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use annulus_net::tls::provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;

use crate::cli::arguments::PodName;
use crate::cli::http;

const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(5);

/// Why a pod is being stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The pod will be created again.
    Restart,
    /// The set no longer includes the pod, which has this many pods before it, if it follows the remaining ones.
    ScaleDown { position: Option<u64> },
    /// All pods are being stopped.
    Shutdown,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    #[error("{0} is not set; this command must run in a pod")]
    Variable(&'static str),
    #[error("{ACCOUNT_DIR}/{name}: {source}; set `automountServiceAccountToken: true`")]
    Account { name: &'static str, source: io::Error },
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Tls(#[from] rustls::Error),
    #[error("the pod's service account was deleted, or its token is invalid")]
    Unauthorized,
    #[error("the pod's service account needs the permission `get` on it")]
    Forbidden,
    #[error("unexpected response with HTTP status {0}")]
    Response(u16),
}

/// Finds out why a pod is being stopped.
pub(super) fn cause(pod: &PodName) -> Result<Cause, ApiError> {
    let variable = |name| std::env::var(name).map_err(|_| ApiError::Variable(name));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?.parse().map_err(io::Error::other)?;
    let server = address::join(&host, port);
    let (namespace, token) = (account_file("namespace")?, account_file("token")?);
    let path = format!("/apis/apps/v1/namespaces/{}/statefulsets/{}", namespace.trim(), pod.set);
    let authorization = format!("Bearer {}", token.trim());
    let headers = [("Host", server.as_str()), ("Authorization", &authorization)];
    let stream = StreamOwned::new(session(host)?, http::connect(&server, TIMEOUT)?);
    let response = http::get(stream, &path, &headers)?;
    match response.status {
        200 => cause_in(pod, &response.body).ok_or(ApiError::Response(200)),
        401 => Err(ApiError::Unauthorized),
        403 => Err(ApiError::Forbidden),
        404 => Ok(Cause::Shutdown),
        status => Err(ApiError::Response(status)),
    }
}

fn cause_in(pod: &PodName, document: &str) -> Option<Cause> {
    let set: Value = serde_json::from_str(document).ok()?;
    let replicas = set["spec"]["replicas"].as_u64()?;
    let position = pod.ordinal.checked_sub(set["spec"]["ordinals"]["start"].as_u64().unwrap_or(0));
    Some(match position {
        _ if replicas == 0 || !set["metadata"]["deletionTimestamp"].is_null() => Cause::Shutdown,
        Some(position) if position < replicas => Cause::Restart,
        position => Cause::ScaleDown { position },
    })
}

fn account_file(name: &'static str) -> Result<String, ApiError> {
    File::open(Path::new(ACCOUNT_DIR).join(name))
        .and_then(|file| bounded::read_text(file, SMALL_FILE_SIZE_MAX))
        .map_err(|source| ApiError::Account { name, source })
}

fn session(host: String) -> Result<ClientConnection, ApiError> {
    let (pem, mut roots) = (account_file("ca.crt")?, RootCertStore::empty());
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    Ok(ClientConnection::new(Arc::new(config), name)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_is_scaled_down_only_if_the_set_continues_without_it() {
        let cause = |document: &str| cause_in(&"my-db-3".parse().unwrap(), document);
        let scale_down = |position| Some(Cause::ScaleDown { position });
        for (document, expected) in [
            (r#"{"spec":{"replicas":4}}"#, Some(Cause::Restart)),
            (r#"{"spec":{"replicas":3}}"#, scale_down(Some(3))),
            (r#"{"spec":{"replicas":0}}"#, Some(Cause::Shutdown)),
            (r#"{"spec":{"replicas":3,"ordinals":{"start":1}}}"#, Some(Cause::Restart)),
            (r#"{"spec":{"replicas":3,"ordinals":{"start":4}}}"#, scale_down(None)),
            (
                r#"{"spec":{"replicas":3},"metadata":{"deletionTimestamp":"x"}}"#,
                Some(Cause::Shutdown),
            ),
            (r#"{"spec":{}}"#, None),
            (r#"{"spec":{"replicas":3"#, None),
        ] {
            assert_eq!(cause(document), expected, "{document}");
        }
        for name in ["annulus", "annulus-x", "a/../b-1"] {
            assert!(name.parse::<PodName>().is_err(), "{name}");
        }
    }
}
