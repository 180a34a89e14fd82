//! The operator's own certificate for clients: read from files, and again when they change.
//!
//! Invariant: certificate and key are used in pairs. A pair replaces the current one only if the files had the same
//! content in two consecutive checks, the key matches, and clients can accept the certificate now. Otherwise the log says
//! why, and the next check tries again.

mod expiry;

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use annulus_net::client::pem::{PemError, PemFile, certified_key};
use annulus_tuning::terminal::{path_option_text, secret_file_name};
use rustls::SignatureAlgorithm::RSA;
use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;

use crate::tls::certificates::expiry::{Invalidity, invalidity};

/// How often the files are read. Their modification times are not used: copies and symbolic links can keep them.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest encoding of a public RSA key of 2,048 bits, in bytes.
const RSA_2048_SIZE_MAX: usize = 300;

/// The certificate files, and the certificate that was last read from them.
#[derive(Debug)]
pub(crate) struct Certificates {
    cert: PathBuf,
    key: PathBuf,
    current: RwLock<Arc<CertifiedKey>>,
    /// When the certificate ends, in seconds of Unix time; 0 if that is unknown.
    end: AtomicU64,
    is_slow: AtomicBool,
}

/// Whether a signature takes milliseconds, which is too long for a shard.
fn is_slow(pair: &CertifiedKey) -> bool {
    pair.key.algorithm() == RSA
        && pair.key.public_key().is_none_or(|it| it.len() > RSA_2048_SIZE_MAX)
}

fn end_of(key: &CertifiedKey) -> u64 {
    key.cert.first().and_then(expiry::end_of).unwrap_or(0)
}

/// Seconds of Unix time.
#[expect(clippy::disallowed_methods, reason = "certificates end by the wall clock")]
pub(crate) fn now() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Why the files in `tls-cert` and `tls-key` cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error("tls-cert: {path}: {1}", path = path_option_text("tls_cert", .0))]
    Chain(PathBuf, PemError),
    #[error("tls-cert: {path}: the certificate {1}", path = .0.display())]
    Invalid(PathBuf, Invalidity),
    #[error("tls-cert: {path}: an intermediate certificate {1}", path = .0.display())]
    InvalidIssuer(PathBuf, Invalidity),
    #[error("tls-key: {path}: {1}", path = secret_file_name(.0))]
    Key(PathBuf, PemError),
    #[error("tls-key: {}: does not match {}: {source}", key.display(), cert.display())]
    Mismatch { cert: PathBuf, key: PathBuf, source: rustls::Error },
    #[error("tls: cannot start the thread that reloads the certificate: {0}")]
    Watch(std::io::Error),
}

impl Certificates {
    /// The certificate chain and key in these PEM files, up to date.
    ///
    /// # Errors
    /// The files cannot be used.
    pub(crate) fn serve(cert: &Path, key: &Path) -> Result<Arc<Certificates>, CertificateError> {
        let mut reloader = Reloader::open(cert, key)?;
        let served = Arc::clone(&reloader.certificates);
        // The node starts anyway: its other clients and the other nodes do not use this certificate.
        if let Err(what) = served.check_validity(&served.current(), now()) {
            tracing::warn!(what = what.to_string(), "clients will reject the certificate");
        }
        let thread = std::thread::Builder::new().name("annulus-tls".into());
        thread.spawn(move || reloader.watch()).map(|_| served).map_err(CertificateError::Watch)
    }

    /// Seconds until the certificate ends; `None` if that is unknown.
    pub(crate) fn seconds_left(&self) -> Option<i64> {
        let end = self.end.load(Ordering::Relaxed);
        (end > 0).then(|| end.cast_signed() - now().cast_signed())
    }

    /// The pair for new connections.
    pub(crate) fn current(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether the key for new connections is too slow to sign on a shard.
    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
    }

    /// Checks that clients can accept a chain at `now`, in seconds of Unix time.
    fn check_validity(&self, found: &CertifiedKey, now: u64) -> Result<(), CertificateError> {
        let (own, issuers) = found.cert.split_first().expect("a chain has a certificate");
        if let Some(why) = invalidity(own, now) {
            return Err(CertificateError::Invalid(self.cert.clone(), why));
        }
        // Clients may have another path than this chain. So an invalid issuer counts only if it is new, and only while
        // the current certificate is valid.
        let current = self.current();
        let added = issuers.iter().filter(|issuer| !current.cert.contains(issuer));
        match added.filter_map(|it| invalidity(it, now)).find(|it| *it != Invalidity::Purpose) {
            Some(why) if invalidity(&current.cert[0], now).is_none() => {
                Err(CertificateError::InvalidIssuer(self.cert.clone(), why))
            }
            _ => Ok(()),
        }
    }
}

/// The content of both files.
#[derive(Clone, PartialEq, Eq)]
struct Content {
    cert: PemFile,
    key: PemFile,
}

impl Content {
    fn read(cert: &Path, key: &Path) -> Result<Content, CertificateError> {
        Ok(Content {
            cert: PemFile::read(cert).map_err(|it| CertificateError::Chain(cert.to_owned(), it))?,
            key: PemFile::read(key).map_err(|it| CertificateError::Key(key.to_owned(), it))?,
        })
    }

    /// The paths are for errors.
    fn parse(&self, cert: &Path, key: &Path) -> Result<CertifiedKey, CertificateError> {
        let (cert, key) = (cert.to_owned(), key.to_owned());
        let chain =
            self.cert.certificates().map_err(|it| CertificateError::Chain(cert.clone(), it))?;
        let secret = self.key.private_key().map_err(|it| CertificateError::Key(key.clone(), it))?;
        certified_key(chain, secret, &aws_lc_rs::default_provider())
            .map_err(|source| CertificateError::Mismatch { cert, key, source })
    }
}

/// Keeps [`Certificates`] up to date.
struct Reloader {
    certificates: Arc<Certificates>,
    /// The content that is served.
    loaded: Content,
    /// The content at the last check, if it could be read.
    seen: Option<Content>,
}

impl Reloader {
    fn open(cert: &Path, key: &Path) -> Result<Reloader, CertificateError> {
        let loaded = Content::read(cert, key)?;
        let found = loaded.parse(cert, key)?;
        let is_slow = AtomicBool::new(is_slow(&found));
        let (end, current) = (AtomicU64::new(end_of(&found)), RwLock::new(Arc::new(found)));
        let certificates =
            Certificates { cert: cert.to_owned(), key: key.to_owned(), current, end, is_slow };
        Ok(Reloader { certificates: Arc::new(certificates), loaded, seen: None })
    }

    /// Reads the files once. Returns whether the pair was replaced.
    fn check(&mut self, now: u64) -> Result<bool, CertificateError> {
        let Certificates { cert, key, current, end, .. } = &*self.certificates;
        let is_pipe =
            |path: &Path| std::fs::metadata(path).is_ok_and(|it| it.file_type().is_fifo());
        // A pipe delivers its content once.
        if is_pipe(cert) || is_pipe(key) {
            return Ok(false);
        }
        let before = self.seen.take();
        let content = &*self.seen.insert(Content::read(cert, key)?);
        // A chain that is still being written can end after any of its certificates.
        if *content == self.loaded || before.as_ref() != Some(content) {
            return Ok(false);
        }
        let found = content.parse(cert, key)?;
        self.certificates.check_validity(&found, now)?;
        end.store(end_of(&found), Ordering::Relaxed);
        self.certificates.is_slow.store(is_slow(&found), Ordering::Relaxed);
        *current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(found);
        self.loaded = content.clone();
        Ok(true)
    }

    fn watch(&mut self) {
        let (mut reminder, mut logged) = (expiry::Reminder::default(), None);
        loop {
            if let end @ 1.. = self.certificates.end.load(Ordering::Relaxed)
                && let Some(days) = reminder.reminder_due(end, now())
            {
                let file = self.certificates.cert.display();
                tracing::warn!(%file, days, "the certificate expires soon; replace tls-cert and tls-key");
            }
            crate::pause::pause(CHECK_INTERVAL);
            let checked = self.check(now()).map_err(|error| error.to_string());
            match &checked {
                Ok(true) => tracing::info!("reloaded the certificate for new connections"),
                Err(what) if logged.as_ref() != Some(what) => {
                    tracing::warn!(what, "cannot reload the certificate; keeping the previous one");
                }
                Ok(false) | Err(_) => {}
            }
            logged = checked.err();
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair, RsaKeySize, date_time_ymd};

    use super::*;

    /// The first seconds of 2030 and of 2035.
    const NOW: u64 = 1_893_456_000;
    const LATER: u64 = 2_051_222_400;

    /// A certificate that is valid in these years, and its key.
    fn pair(from: i32, until: i32, purposes: &[ExtendedKeyUsagePurpose]) -> [String; 2] {
        let mut params = CertificateParams::new(["db1".to_owned()]).unwrap();
        (params.not_before, params.not_after) =
            (date_time_ymd(from, 1, 1), date_time_ymd(until, 1, 1));
        params.extended_key_usages = purposes.to_vec();
        let key = KeyPair::generate().unwrap();
        [params.self_signed(&key).unwrap().pem(), key.serialize_pem()]
    }

    /// Writes the files, always with the same modification time.
    fn write(dir: &Path, texts: [&str; 2]) {
        for (name, text) in ["cert", "key"].into_iter().zip(texts) {
            std::fs::write(dir.join(name), text).unwrap();
            let file = std::fs::File::open(dir.join(name)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
    }

    fn open_with_good_pair(dir: &Path) -> Reloader {
        let [cert, key] = pair(2020, 2032, &[]);
        write(dir, [&cert, &key]);
        Reloader::open(&dir.join("cert"), &dir.join("key")).unwrap()
    }

    #[test]
    fn reload_keeps_a_good_certificate_instead_of_an_unusable_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut reloader = open_with_good_pair(dir.path());
        let first = reloader.certificates.current();
        let ([cert, key], [expired, expired_key]) = (pair(2020, 2040, &[]), pair(2020, 2025, &[]));
        let [early, early_key] = pair(2034, 2040, &[]);
        let [client, client_key] = pair(2020, 2040, &[ExtendedKeyUsagePurpose::ClientAuth]);
        let (with_half, with_expired) =
            (format!("{cert}{}", &early[..100]), format!("{cert}{expired}"));
        for (texts, expected) in [
            ([&*expired, &expired_key], "the certificate expired at 2025-01-01T00:00:00Z"),
            ([&early, &early_key], "is not valid before 2034-01-01"),
            ([&client, &client_key], "serverAuth"),
            ([&cert, &early_key], "does not match"),
            ([&with_half, &key], "incomplete"),
            ([&cert, ""], "no private key"),
            ([&key, &key], "no certificate"),
            ([&with_expired, &key], "an intermediate certificate expired"),
        ] {
            write(dir.path(), texts);
            assert!(!reloader.check(NOW).unwrap());
            let refusal = reloader.check(NOW).unwrap_err().to_string();
            assert!(refusal.starts_with("tls-") && refusal.contains(expected), "{refusal}");
            assert!(Arc::ptr_eq(&first, &reloader.certificates.current()));
        }
        assert!(reloader.check(LATER).unwrap(), "the current certificate has expired by then");
    }

    #[test]
    fn only_rsa_keys_above_2048_bits_are_slow_also_after_a_reload() {
        let dir = tempfile::tempdir().unwrap();
        let mut reloader = open_with_good_pair(dir.path());
        assert!(!reloader.certificates.is_slow());
        for (size, expected) in [(RsaKeySize::_3072, true), (RsaKeySize::_2048, false)] {
            let key = KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, size).unwrap();
            let params = CertificateParams::new(["db1".to_owned()]).unwrap();
            write(dir.path(), [&params.self_signed(&key).unwrap().pem(), &key.serialize_pem()]);
            assert!(!reloader.check(NOW).unwrap() && reloader.check(NOW).unwrap());
            let opened = Reloader::open(&dir.path().join("cert"), &dir.path().join("key")).unwrap();
            assert_eq!([&reloader, &opened].map(|it| it.certificates.is_slow()), [expected; 2]);
        }
    }

    #[test]
    fn reload_is_retried_and_follows_content_and_links() {
        let dir = tempfile::tempdir().unwrap();
        let mut reloader = open_with_good_pair(dir.path());
        let [cert, key] = pair(2034, 2040, &[]);
        write(dir.path(), [&cert, &key]);
        assert!(!reloader.check(NOW).unwrap() && reloader.check(NOW).is_err());
        assert!(reloader.check(LATER).unwrap() && !reloader.check(LATER).unwrap());

        // One file with the key and the chain, which grows while it is checked.
        let ([cert, key], [issuer, _]) = (pair(2020, 2040, &[]), pair(2020, 2040, &[]));
        let both = dir.path().join("both");
        for name in ["cert", "key"] {
            std::fs::remove_file(dir.path().join(name)).unwrap();
            std::os::unix::fs::symlink(&both, dir.path().join(name)).unwrap();
        }
        assert!(reloader.check(LATER).is_err());
        for text in [format!("{key}{cert}"), format!("{key}{cert}{issuer}")] {
            std::fs::write(&both, text).unwrap();
            assert!(!reloader.check(LATER).unwrap());
        }
        assert!(reloader.check(LATER).unwrap());
        assert_eq!(reloader.certificates.current().cert.len(), 2);
    }
}
