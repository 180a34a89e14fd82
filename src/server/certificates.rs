//! The operator's own certificate for clients: read from files, and again when they change.
//!
//! Invariant: certificate and key are used in pairs. A pair that does not match, or that is half written, changes
//! nothing; the log says why.

mod expiry;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

/// How often the files are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Longest PKCS #8 encoding of an RSA key of 2,048 bits, in bytes.
const RSA_2048_SIZE_MAX: usize = 1300;

/// See the module.
#[derive(Debug)]
pub(super) struct Certificates {
    cert: PathBuf,
    key: PathBuf,
    current: RwLock<Arc<CertifiedKey>>,
    /// When the certificate ends, in seconds of Unix time; 0 if that is unknown.
    end: AtomicU64,
}

fn end_of(key: &CertifiedKey) -> u64 {
    key.cert.first().and_then(expiry::end_of).unwrap_or(0)
}

/// Seconds of Unix time.
#[expect(clippy::disallowed_methods, reason = "certificates end by the wall clock")]
pub(super) fn now() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Why the files in `tls-cert` and `tls-key` cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error("tls-cert: {path}: {1}", path = .0.display())]
    Chain(PathBuf, rustls::pki_types::pem::Error),
    #[error("tls-cert: {}: the file contains no certificate in PEM format", .0.display())]
    Empty(PathBuf),
    #[error("tls-key: {path}: {1}", path = .0.display())]
    Key(PathBuf, rustls::pki_types::pem::Error),
    #[error("tls-key: {}: does not match {}: {source}", key.display(), cert.display())]
    Mismatch { cert: PathBuf, key: PathBuf, source: rustls::Error },
    #[error(
        "tls-key: {}: RSA keys of more than 2,048 bits are not supported, because each signature would block \
         a shard for milliseconds; use an ECDSA P-256 key, or RSA with 2,048 bits",
        .0.display()
    )]
    SlowKey(PathBuf),
    #[error("tls: cannot start the thread that reloads the certificate: {0}")]
    Watch(std::io::Error),
}

impl Certificates {
    /// The certificate chain and key in these PEM files, up to date.
    ///
    /// # Errors
    /// The files cannot be used.
    pub(super) fn serve(cert: &Path, key: &Path) -> Result<Arc<Certificates>, CertificateError> {
        let found = read(cert, key)?;
        let (end, current) = (AtomicU64::new(end_of(&found)), RwLock::new(Arc::new(found)));
        let found = Certificates { cert: cert.to_owned(), key: key.to_owned(), current, end };
        let (found, watched) = (Arc::new(found), std::thread::Builder::new());
        let served = Arc::clone(&found);
        let watch = watched.name("annulus-tls".into()).spawn(move || found.watch());
        watch.map(|_| served).map_err(CertificateError::Watch)
    }

    /// Seconds until the certificate ends; `None` if that is unknown.
    pub(super) fn seconds_left(&self) -> Option<i64> {
        let end = self.end.load(Ordering::Relaxed);
        (end > 0).then(|| end.cast_signed() - now().cast_signed())
    }

    /// The last pair that matched.
    pub(super) fn current(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Reads a certificate chain and its key.
fn read(cert: &Path, key: &Path) -> Result<CertifiedKey, CertificateError> {
    let chain =
        CertificateDer::pem_file_iter(cert).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let chain = chain.map_err(|error| CertificateError::Chain(cert.to_owned(), error))?;
    if chain.is_empty() {
        return Err(CertificateError::Empty(cert.to_owned()));
    }
    let secret = PrivateKeyDer::from_pem_file(key)
        .map_err(|error| CertificateError::Key(key.to_owned(), error))?;
    let size = secret.secret_der().len();
    let found = CertifiedKey::from_der(chain, secret, &aws_lc_rs::default_provider()).map_err(
        |source| CertificateError::Mismatch { cert: cert.to_owned(), key: key.to_owned(), source },
    )?;
    if found.key.algorithm() == rustls::SignatureAlgorithm::RSA && size > RSA_2048_SIZE_MAX {
        return Err(CertificateError::SlowKey(key.to_owned()));
    }
    Ok(found)
}

impl Certificates {
    /// When the files changed last, as far as known.
    fn changed(&self) -> [Option<SystemTime>; 2] {
        [&self.cert, &self.key].map(|path| std::fs::metadata(path).ok()?.modified().ok())
    }

    /// Replaces the pair when both files have changed to another one that matches.
    fn watch(&self) {
        let (mut seen, mut reminder) = (self.changed(), expiry::Reminder::default());
        loop {
            if let end @ 1.. = self.end.load(Ordering::Relaxed)
                && let Some(days) = reminder.reminder_due(end, now())
            {
                let file = self.cert.display();
                tracing::warn!(%file, days, "the certificate expires soon; replace tls-cert and tls-key");
            }
            crate::server::pause(CHECK_INTERVAL);
            let changed = self.changed();
            if changed == seen {
                continue;
            }
            seen = changed;
            match read(&self.cert, &self.key) {
                Ok(found) => {
                    self.end.store(end_of(&found), Ordering::Relaxed);
                    *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(found);
                    tracing::info!("reloaded the certificate for new connections");
                }
                Err(what) => {
                    tracing::warn!(
                        what = what.to_string(),
                        "cannot reload the certificate; keeping the previous one"
                    )
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_accepted_only_with_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let made = || rcgen::generate_simple_self_signed(["db1".to_owned()]).unwrap();
        let (one, other) = (made(), made());
        let cert = write("cert.pem", &one.cert.pem());
        let key = write("key.pem", &one.signing_key.serialize_pem());
        read(&cert, &key).unwrap();
        let wrong = write("other.pem", &other.signing_key.serialize_pem());
        let refusal = |cert: &Path, key: &Path| read(cert, key).map(drop).unwrap_err().to_string();
        assert!(refusal(&cert, &wrong).contains("does not match"), "{}", refusal(&cert, &wrong));
        let half = write("half.pem", &one.cert.pem()[..100]);
        assert!(refusal(&half, &key).starts_with("tls-cert: "), "{}", refusal(&half, &key));
        assert!(refusal(&key, &key).contains("no certificate"));
        assert!(refusal(&cert, &dir.path().join("missing")).starts_with("tls-key: "));
    }
}
