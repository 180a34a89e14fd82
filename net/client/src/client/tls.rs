//! TLS of the client: whom it trusts, and its end of the handshake.
//!
//! It trusts the authorities of a file, for the host name that it connects to; or the authority of a cluster, whose
//! fingerprint its login has, for the name that all nodes have in common.
//!
//! Invariant: nothing is sent to a server whose certificate was not accepted.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, PeerIncompatible, RootCertStore,
    SignatureScheme,
};

use crate::client::ca_file::CaFile;
use crate::client::pem::{PemFile, certified_key};
use crate::compat::is_ca_certificate;
use crate::tls::{ALPN, NODE_NAME, TlsSession, any_time, fingerprint, provider, verify_signature};

/// Connections by TLS 1.3, to servers whose certificates the client accepts.
#[derive(Clone, Debug)]
pub struct Tls {
    config: Arc<ClientConfig>,
    /// The name that certificates must have; `None`: the host that the client connects to.
    name: Option<ServerName<'static>>,
    /// Replaces the verifier of `config` for each connection.
    file: Option<Arc<CaFile>>,
}

impl Tls {
    /// Accepts certificates that an authority in this PEM file has signed, if they have the host name or
    /// address that the client connects to. The file is read again for each new connection. If it is unusable
    /// then, its last usable content applies.
    ///
    /// # Errors
    /// The file cannot be read, or has no certificate.
    pub fn trusting(file: &Path) -> io::Result<Tls> {
        let (file, verifier) = CaFile::open(file)?;
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?;
        let mut config = config.with_webpki_verifier(verifier).with_no_client_auth();
        config.alpn_protocols = vec![ALPN.to_vec()];
        Ok(Tls { config: Arc::new(config), name: None, file: Some(Arc::new(file)) })
    }

    /// Accepts the nodes of the cluster whose authority has this fingerprint, whatever their addresses.
    ///
    /// # Errors
    /// TLS cannot be used here.
    pub fn of_cluster(authority: [u8; 32]) -> io::Result<Tls> {
        let verifier = Arc::new(Pinned { authority });
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?;
        let config = config.dangerous().with_custom_certificate_verifier(verifier);
        let mut config = config.with_no_client_auth();
        config.alpn_protocols = vec![ALPN.to_vec()];
        let name = ServerName::try_from(NODE_NAME).map_err(io::Error::other)?;
        Ok(Tls { config: Arc::new(config), name: Some(name), file: None })
    }

    /// The same, with a certificate by which the server knows the user. PEM files, the key unencrypted.
    ///
    /// # Errors
    /// The files cannot be read, or do not match.
    pub fn with_certificate(mut self, cert: &Path, key: &Path) -> io::Result<Tls> {
        let invalid = |error: &dyn std::fmt::Display| {
            io::Error::new(ErrorKind::InvalidData, error.to_string())
        };
        let chain = PemFile::read(cert)?.certificates()?;
        let key = PemFile::read(key)?.private_key()?;
        let certified = certified_key(chain, key, &provider());
        let certified = SingleCertAndKey::from(certified.map_err(|error| invalid(&error))?);
        let config = Arc::make_mut(&mut self.config);
        config.client_auth_cert_resolver = Arc::new(certified);
        Ok(self)
    }

    /// The same for another authority of the cluster, unless this trusts a file or a configuration.
    pub(super) fn with_authority(self, authority: [u8; 32]) -> io::Result<Tls> {
        if self.name.is_none() {
            return Ok(self);
        }
        let mut tls = Tls::of_cluster(authority)?;
        Arc::make_mut(&mut tls.config).client_auth_cert_resolver =
            Arc::clone(&self.config.client_auth_cert_resolver);
        Ok(tls)
    }

    /// Draws from the generator that handshakes on the calling thread use.
    pub(super) fn draw_random(&self) -> io::Result<()> {
        let drawn = self.config.crypto_provider().secure_random.fill(&mut [0]);
        drawn.map_err(|error| io::Error::other(Error::from(error)))
    }

    /// A session with the server `host` whose handshake has yet to be sent.
    pub(super) fn session(&self, host: &str) -> io::Result<TlsSession> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host.to_owned()).map_err(io::Error::other)?,
        };
        let mut config = Arc::clone(&self.config);
        if let Some(file) = &self.file {
            Arc::make_mut(&mut config).dangerous().set_certificate_verifier(file.verifier());
        }
        TlsSession::client(&config, name).map_err(io::Error::other)
    }

    /// Completes the handshake with the server `host` on a new connection, within the time that `left` returns.
    /// The session's first [`TlsSession::send`] completes it for the server.
    ///
    /// # Errors
    /// The server does not speak TLS, its certificate is not accepted, or the time is up.
    #[doc(hidden)]
    pub fn handshake(
        &self,
        mut socket: &TcpStream,
        host: &str,
        left: &dyn Fn() -> Duration,
    ) -> io::Result<TlsSession> {
        let mut session = self.session(host)?;
        let (mut buffer, mut out, mut plain) = (vec![0; 8 << 10], Vec::new(), Vec::new());
        while session.is_handshaking() {
            session.send(&[], &mut out).map_err(io::Error::other)?;
            socket.write_all(&out)?;
            out.clear();
            let left = left();
            if left.is_zero() {
                return Err(ErrorKind::TimedOut.into());
            }
            socket.set_read_timeout(Some(left))?;
            let read = match socket.read(&mut buffer) {
                Ok(0) => return Err(closed_in_handshake()),
                Ok(read) => read,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                // A socket returns WouldBlock when its read times out.
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return Err(ErrorKind::TimedOut.into());
                }
                Err(error) => return Err(error),
            };
            if let Err(error) = session.receive(&mut buffer[..read], &mut plain) {
                // The alert is for the server's log.
                let _ = session.send(&[], &mut out).map(|()| socket.write_all(&out));
                return Err(rejected(&error));
            }
        }
        Ok(session)
    }
}

impl From<Arc<ClientConfig>> for Tls {
    /// For own rules on whom to trust, or a client certificate.
    fn from(config: Arc<ClientConfig>) -> Tls {
        Tls { config, name: None, file: None }
    }
}

/// Accepts certificates of the authority with this fingerprint, which the server sends along.
#[derive(Debug)]
struct Pinned {
    authority: [u8; 32],
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_ours = |it: &&CertificateDer<'_>| fingerprint(it) == Some(self.authority);
        let unknown = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let authority = intermediates.iter().find(is_ours).ok_or(unknown)?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider());
        let verifier = verifier.build().map_err(|error| Error::General(error.to_string()))?;
        let now = any_time();
        verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::ServerDoesNotSupportTls12Or13.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

pub(super) fn closed_in_handshake() -> io::Error {
    let what = "the server closed the connection during the TLS handshake";
    io::Error::new(ErrorKind::UnexpectedEof, what)
}

/// The error of a handshake that the client has rejected.
pub(super) fn rejected(error: &Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, explain(error))
}

fn explain(error: &Error) -> String {
    match error {
        Error::InvalidMessage(_) => {
            "the server does not support TLS; start it with `--tls-cert` and `--tls-key`, or connect without TLS"
                .to_owned()
        }
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "the server's certificate is not signed by a trusted certificate authority"
                .to_owned()
        }
        Error::InvalidCertificate(error) if is_ca_certificate(error) => {
            "the server presented a CA certificate (CA:TRUE); issue a server certificate with CA:FALSE"
                .to_owned()
        }
        error => error.to_string(),
    }
}
