//! A file of certificate authorities, which may be replaced while the client runs.
//!
//! Invariant: the client trusts the last usable content of the file.

#![expect(clippy::disallowed_types, reason = "threads that open connections share the content")]

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;

use super::pem::PemFile;
use crate::tls::provider;

#[derive(Debug)]
pub(super) struct CaFile {
    path: PathBuf,
    /// An unchanged file keeps its verifier, because rustls resumes a session only with the same one.
    latest: Mutex<(PemFile, Arc<WebPkiServerVerifier>)>,
}

impl CaFile {
    /// Also returns the verifier of the present content.
    pub(super) fn open(path: &Path) -> io::Result<(CaFile, Arc<WebPkiServerVerifier>)> {
        let content = PemFile::read(path)?;
        let verifier = verifier_of(&content)?;
        let latest = Mutex::new((content, Arc::clone(&verifier)));
        Ok((CaFile { path: std::path::absolute(path)?, latest }, verifier))
    }

    /// Reads the file again, unless it is a pipe, which could block.
    pub(super) fn verifier(&self) -> Arc<WebPkiServerVerifier> {
        let found = self.path.is_file().then(|| PemFile::read(&self.path));
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(Ok(content)) = found
            && content != latest.0
            && let Ok(verifier) = verifier_of(&content)
        {
            *latest = (content, verifier);
        }
        Arc::clone(&latest.1)
    }
}

fn verifier_of(content: &PemFile) -> io::Result<Arc<WebPkiServerVerifier>> {
    let mut authorities = RootCertStore::empty();
    let (count, _) = authorities.add_parsable_certificates(content.certificates()?);
    if count == 0 {
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            "the file contains no valid certificate",
        ));
    }
    let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(authorities), provider());
    builder.build().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustls::ServerConfig;

    use super::*;
    use crate::client::tls::Tls;
    use crate::tls::TlsSession;

    /// A server, and the content of a CA file that accepts it.
    fn self_signed() -> (Arc<ServerConfig>, String) {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = made.signing_key.serialize_der().try_into().unwrap();
        let server = ServerConfig::builder_with_provider(provider());
        let server = server.with_protocol_versions(&[&rustls::version::TLS13]).unwrap();
        let server =
            server.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key);
        (Arc::new(server.unwrap()), made.cert.pem())
    }

    fn accepts(tls: &Tls, server: &Arc<ServerConfig>) -> bool {
        let mut ends = [tls.session("localhost").unwrap(), TlsSession::server(server).unwrap()];
        [0, 1].into_iter().all(|from| {
            let mut wire = Vec::new();
            ends[from].send(&[], &mut wire).unwrap();
            ends[1 - from].receive(&mut wire, &mut Vec::new()).is_ok()
        })
    }

    #[test]
    fn new_connections_use_the_last_usable_ca_file() {
        let ((old_server, old), (new_server, new)) = (self_signed(), self_signed());
        let path = std::env::temp_dir().join(format!("annulus-ca-file-{}.pem", std::process::id()));
        fs::write(&path, &old).unwrap();
        let tls = Tls::trusting(&path).unwrap();
        assert!(accepts(&tls, &old_server) && !accepts(&tls, &new_server));
        for content in [&new, "", &format!("{old}{}", &new[..100])] {
            fs::write(&path, content).unwrap();
            assert!(accepts(&tls, &new_server) && !accepts(&tls, &old_server), "{content}");
        }
        fs::remove_file(&path).unwrap();
        assert!(accepts(&tls, &new_server));
    }
}
