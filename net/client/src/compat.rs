//! Typed causes of errors that exist only as text. No other module classifies an error by its text.
//!
//! [`Error::Unreachable`] was released with a message as its only field, and rustls hides the type of some errors.

use annulus_wire::Status;
use rustls::CertificateError;

use crate::Error;

/// Why an attempt to connect has failed.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnreachableCause {
    /// Nothing listens at the address.
    ConnectionRefused,
    /// TLS has failed because of a certificate.
    Certificate,
    /// The node has refused the login, or requires one.
    LoginRefused,
    /// The node belongs to another cluster than the client's.
    WrongCluster,
}

impl Error {
    /// Whether a node has rejected the client's login, or the user lacks a permission. Trying again does not help.
    ///
    /// The first of these cases is usually [`Error::Unreachable`], and the second is [`Error::Refused`].
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self, Error::Refused { status: Status::DENIED, .. })
            || self.has_cause(UnreachableCause::LoginRefused)
    }

    /// Whether this is [`Error::Unreachable`], and an attempt has failed with this cause. An error can have several
    /// causes, because a client tries several addresses.
    #[doc(hidden)]
    #[must_use]
    pub fn has_cause(&self, cause: UnreachableCause) -> bool {
        let text = match cause {
            UnreachableCause::ConnectionRefused => "Connection refused",
            UnreachableCause::Certificate => "certificate",
            UnreachableCause::LoginRefused => Status::DENIED.name(),
            UnreachableCause::WrongCluster => Status::WRONG_CLUSTER.name(),
        };
        matches!(self, Error::Unreachable { what } if what.contains(text))
    }
}

/// Whether the server has presented the certificate of a certificate authority as its own.
pub(crate) fn is_ca_certificate(error: &CertificateError) -> bool {
    matches!(error, CertificateError::Other(other) if format!("{other:?}").contains("CaUsedAsEndEntity"))
}
