//! Whether a certificate is valid, when it ends, and when to remind the operator of that.
//!
//! Invariant: no parser of ours. The dates come from the error with which the TLS library rejects the certificate.

use std::time::{Duration, SystemTime};

use annulus_net::tls::{NODE_NAME, provider};
use annulus_node::metadata::authority::Authority;
use annulus_node::metadata::secret::ClusterSecret;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, Error, RootCertStore};

const DAY: u64 = 24 * 3600;
/// So many days before the end the log reminds of it.
const REMINDERS: [u64; 3] = [1, 7, 30];

/// Why every client would reject a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Invalidity {
    #[error("expired at {}", date(*.0))]
    Expired(u64),
    #[error("is not valid before {}", date(*.0))]
    NotYetValid(u64),
    #[error("may not be used by a server: its extended key usage lacks serverAuth")]
    Purpose,
}

fn date(unix_seconds: u64) -> impl std::fmt::Display {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(unix_seconds))
}

/// Checks a server's certificate at a time in seconds of Unix time, regardless of its issuer and its names.
pub(super) fn invalidity(certificate: &CertificateDer<'_>, at: u64) -> Option<Invalidity> {
    // Whom the verifier trusts does not matter: it looks at the time and the purpose first.
    let mut roots = RootCertStore::empty();
    let root = Authority::of(&ClusterSecret([1; 32])).and_then(|it| it.certificate()).ok()?;
    roots.add(root.der().clone()).ok()?;
    let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider());
    let at = UnixTime::since_unix_epoch(Duration::from_secs(at));
    let name = ServerName::try_from(NODE_NAME).ok()?;
    let verified = verifier.build().ok()?.verify_server_cert(certificate, &[], &name, &[], at);
    let Err(Error::InvalidCertificate(error)) = verified else { return None };
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            Some(Invalidity::Expired(not_after.as_secs()))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            Some(Invalidity::NotYetValid(not_before.as_secs()))
        }
        CertificateError::InvalidPurposeContext { .. } => Some(Invalidity::Purpose),
        _ => None,
    }
}

/// When the certificate ends, in seconds of Unix time; `None` if that cannot be told.
pub(super) fn end_of(certificate: &CertificateDer<'_>) -> Option<u64> {
    match invalidity(certificate, u64::from(u32::MAX) * 50)? {
        Invalidity::Expired(end) => Some(end),
        Invalidity::NotYetValid(_) | Invalidity::Purpose => None,
    }
}

/// Reminds of a certificate's end, once for each of [`REMINDERS`].
#[derive(Debug, Default)]
pub(super) struct Reminder {
    /// The end of which it has reminded last, and how many days before.
    last_reminder: Option<(u64, u64)>,
}

impl Reminder {
    /// The days that are left, if it is time to say so. Both times are seconds of Unix time.
    pub(super) fn reminder_due(&mut self, end: u64, now: u64) -> Option<u64> {
        let left = end.saturating_sub(now).div_ceil(DAY);
        let stage = *REMINDERS.iter().find(|days| left <= **days)?;
        if self.last_reminder.is_some_and(|(of, at)| of == end && at <= stage) {
            return None;
        }
        self.last_reminder = Some((end, stage));
        Some(left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_parsed_and_reported_three_times() {
        let mut params = rcgen::CertificateParams::new(vec!["db1".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(2027, 1, 1);
        let signed = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let end = end_of(signed.der()).unwrap();
        assert_eq!(end, 1_798_761_600);
        let mut reminder = Reminder::default();
        let last_reminder: Vec<u64> =
            (0..40).rev().filter_map(|days| reminder.reminder_due(end, end - days * DAY)).collect();
        assert_eq!(last_reminder, [30, 7, 1]);
        assert_eq!(reminder.reminder_due(end + 5 * DAY, end), Some(5), "another certificate");
    }
}
