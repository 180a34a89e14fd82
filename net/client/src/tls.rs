//! TLS 1.3 on a connection, by rustls: bytes of the socket in, plaintext out, and back.
//!
//! Invariant: bytes may be cut anywhere. A part of a record stays here until the rest has arrived, and records
//! leave in the order in which they were encrypted.

use std::mem;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::client::UnbufferedClientConnection;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::aws_lc_rs::{self, cipher_suite, kx_group};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus};
use rustls::{ClientConfig, DigitallySignedStruct, Error, ServerConfig};
use sha2::{Digest as _, Sha256};

/// Name of the clients' protocol in the handshake (ALPN), so that no client is led to another kind of port.
pub const ALPN: &[u8] = b"annulus";
/// The same for the protocol between nodes.
pub const PEER_ALPN: &[u8] = b"annulus-peer";
/// A name in the certificate that each node has from the authority of its cluster. A client that requests this name
/// receives that certificate, whatever others are configured.
pub const NODE_NAME: &str = "node.annulus.internal";

/// A time at which certificates of a cluster's authority are valid. They never expire, as all nodes can make new
/// ones, and they are checked for this time: a wrong clock must not part a cluster.
#[must_use]
pub fn any_time() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000))
}

/// SHA-256 of the public key in a certificate; `None` if it is none.
#[must_use]
pub fn fingerprint(certificate: &CertificateDer<'_>) -> Option<[u8; 32]> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    Some(Sha256::digest(parsed.subject_public_key_info()).into())
}

/// Bytes that a record of TLS 1.3 adds to its plaintext: header, type and tag.
const RECORD_OVERHEAD: usize = 22;
/// Most plaintext of a record.
const FRAGMENT_SIZE: usize = 16 << 10;

/// What both ends offer, best first: AES-128 costs the least where the processor has it, and the first key
/// exchange also withstands quantum computers.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_AES_256_GCM_SHA384,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1],
        ..aws_lc_rs::default_provider()
    })
});

/// The cryptography of all connections.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&PROVIDER)
}

/// Checks that the sender of a certificate holds its private key.
///
/// # Errors
/// The signature is invalid.
pub fn verify_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let known = &PROVIDER.signature_verification_algorithms;
    verify_tls13_signature(message, certificate, signature, known)
}

/// Whether a connection that begins with these bytes speaks TLS; `None` if there are too few to tell. A TLS
/// client begins with a handshake record, version 3.1 to 3.4. The third byte of a HELLO frame is 0.
#[must_use]
pub fn is_tls(first: &[u8]) -> Option<bool> {
    match first {
        [] | [0x16] | [0x16, 3] => None,
        [0x16, 3, minor, ..] => Some((1..=4).contains(minor)),
        _ => Some(false),
    }
}

enum End {
    Server(UnbufferedServerConnection),
    Client(UnbufferedClientConnection),
}

/// One end of a TLS connection. When idle it holds no buffer.
pub struct TlsSession {
    end: End,
    /// Received records that are incomplete, or wait for [`TlsSession::receive`].
    received: Vec<u8>,
    /// Plaintext to send after the handshake.
    early: Vec<u8>,
    /// Records to send before any others.
    records: Vec<u8>,
    /// The other end has announced that it sends no more.
    has_ended: bool,
    has_failed: bool,
}

impl std::fmt::Debug for TlsSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsSession").field("is_handshaking", &self.is_handshaking()).finish()
    }
}

impl TlsSession {
    fn new(end: End) -> TlsSession {
        let (received, early, records) = (Vec::new(), Vec::new(), Vec::new());
        TlsSession { end, received, early, records, has_ended: false, has_failed: false }
    }

    /// The server's end.
    ///
    /// # Errors
    /// When the configuration cannot be used.
    pub fn server(config: &Arc<ServerConfig>) -> Result<TlsSession, Error> {
        let connection = UnbufferedServerConnection::new(Arc::clone(config))?;
        Ok(TlsSession::new(End::Server(connection)))
    }

    /// The client's end of a connection to a server with this name or address.
    ///
    /// # Errors
    /// When the configuration cannot be used.
    pub fn client(
        config: &Arc<ClientConfig>,
        name: ServerName<'static>,
    ) -> Result<TlsSession, Error> {
        let connection = UnbufferedClientConnection::new(Arc::clone(config), name)?;
        let mut session = TlsSession::new(End::Client(connection));
        session.receive(&mut [], &mut Vec::new())?;
        Ok(session)
    }

    /// Whether the handshake is incomplete.
    #[must_use]
    pub fn is_handshaking(&self) -> bool {
        match &self.end {
            End::Server(connection) => connection.is_handshaking(),
            End::Client(connection) => connection.is_handshaking(),
        }
    }

    pub(crate) fn has_exchanged_keys(&self) -> bool {
        match &self.end {
            End::Server(connection) => connection.negotiated_key_exchange_group().is_some(),
            End::Client(connection) => connection.negotiated_key_exchange_group().is_some(),
        }
    }

    /// Fingerprint of the certificate that the other end has shown, after the handshake.
    #[must_use]
    pub fn peer_key(&self) -> Option<[u8; 32]> {
        let certificates = match &self.end {
            End::Server(connection) => connection.peer_certificates(),
            End::Client(connection) => connection.peer_certificates(),
        };
        fingerprint(certificates?.first()?)
    }

    /// Bytes of records that wait for [`TlsSession::send`], those of the handshake for example.
    #[must_use]
    pub fn unsent(&self) -> usize {
        self.records.len()
    }

    /// Bytes that were received and not yet decrypted.
    #[must_use]
    pub fn unread(&self) -> usize {
        self.received.len()
    }

    /// Whether the other end has announced that it sends no more.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Keeps received bytes for the next [`TlsSession::receive`].
    pub fn keep(&mut self, bytes: &[u8]) {
        self.received.extend_from_slice(bytes);
    }

    /// Decrypts bytes of the socket, in place, and appends their plaintext to `plain`.
    ///
    /// # Errors
    /// When they break the protocol. [`TlsSession::send`] then has an alert for the other end.
    pub fn receive(&mut self, bytes: &mut [u8], plain: &mut Vec<u8>) -> Result<(), Error> {
        if self.has_ended || self.has_failed {
            return Ok(());
        }
        let early = mem::take(&mut self.early);
        let mut work = Work::new(&early, &mut self.records);
        work.plain = Some(plain);
        let outcome = if self.received.is_empty() {
            let (used, outcome) = drive(&mut self.end, bytes, &mut work);
            self.received.extend_from_slice(&bytes[used..]);
            outcome
        } else {
            self.received.extend_from_slice(bytes);
            let (used, outcome) = drive(&mut self.end, &mut self.received, &mut work);
            self.received.drain(..used);
            outcome
        };
        let is_early_sent = work.data.is_empty();
        self.has_ended = work.has_ended;
        self.has_failed = outcome.is_err();
        if self.has_failed {
            // One more call gives the alert, if there is one. A third would break a rule of rustls.
            let _ = step(&mut self.end, &mut self.received, &mut Work::new(&[], &mut self.records));
        }
        if !is_early_sent {
            self.early = early;
        }
        if self.received.is_empty() || self.has_ended || self.has_failed {
            self.received = Vec::new();
        }
        outcome
    }

    /// Encrypts plaintext, and appends it to `out` behind all records that were waiting. During the handshake
    /// the plaintext is kept until that is complete.
    ///
    /// # Errors
    /// When the connection has failed.
    pub fn send(&mut self, plain: &[u8], out: &mut Vec<u8>) -> Result<(), Error> {
        out.append(&mut self.records);
        self.records = Vec::new();
        if self.is_handshaking() {
            self.early.extend_from_slice(plain);
            return Ok(());
        }
        if plain.is_empty() {
            return Ok(());
        }
        drive(&mut self.end, &mut self.received, &mut Work::new(plain, out)).1
    }

    /// Encrypts the last plaintext and the announcement that no more follows, for the next
    /// [`TlsSession::send`].
    pub fn finish(&mut self, plain: &[u8]) {
        if self.is_handshaking() || self.has_failed {
            return;
        }
        let mut work = Work::new(plain, &mut self.records);
        work.is_last = true;
        // The connection ends anyway.
        let _ = drive(&mut self.end, &mut self.received, &mut work);
    }
}

/// What to do as soon as the connection allows it.
struct Work<'a> {
    /// Gets received plaintext.
    plain: Option<&'a mut Vec<u8>>,
    /// Plaintext to encrypt.
    data: &'a [u8],
    /// No data follows.
    is_last: bool,
    /// Gets records to send.
    records: &'a mut Vec<u8>,
    /// The other end sends no more.
    has_ended: bool,
}

impl<'a> Work<'a> {
    fn new(data: &'a [u8], records: &'a mut Vec<u8>) -> Work<'a> {
        Work { plain: None, data, is_last: false, records, has_ended: false }
    }

    /// Does what this state of the connection asks for. Returns how many received bytes are used up, and
    /// whether there may be more to do.
    fn advance<Data>(
        &mut self,
        status: UnbufferedStatus<'_, '_, Data>,
    ) -> (usize, Result<bool, Error>) {
        let UnbufferedStatus { mut discard, state } = status;
        let outcome = state.and_then(|state| self.enter(state, &mut discard));
        (discard, outcome)
    }

    fn enter<Data>(
        &mut self,
        state: ConnectionState<'_, '_, Data>,
        discard: &mut usize,
    ) -> Result<bool, Error> {
        let goes_on = match state {
            ConnectionState::ReadTraffic(mut traffic) => {
                while let Some(record) = traffic.next_record() {
                    let record = record?;
                    *discard += record.discard;
                    if let Some(plain) = &mut self.plain {
                        plain.extend_from_slice(record.payload);
                    }
                }
                true
            }
            ConnectionState::EncodeTlsData(mut handshake) => {
                append(self.records, 0, |free| {
                    handshake.encode(free).map_err(|error| match error {
                        EncodeError::InsufficientSize(size) => Ok(size.required_size),
                        error @ EncodeError::AlreadyEncoded => {
                            Err(Error::General(error.to_string()))
                        }
                    })
                })?;
                true
            }
            ConnectionState::TransmitTlsData(handshake) => {
                handshake.done();
                true
            }
            ConnectionState::WriteTraffic(mut traffic) => {
                let needed = |error| match error {
                    EncryptError::InsufficientSize(size) => Ok(size.required_size),
                    EncryptError::EncryptExhausted => Err(Error::EncryptError),
                };
                let data = mem::take(&mut self.data);
                if !data.is_empty() {
                    let size = data.len() + (data.len() / FRAGMENT_SIZE + 1) * RECORD_OVERHEAD;
                    append(self.records, size, |free| traffic.encrypt(data, free).map_err(needed))?;
                }
                if mem::take(&mut self.is_last) {
                    append(self.records, RECORD_OVERHEAD + 2, |free| {
                        traffic.queue_close_notify(free).map_err(needed)
                    })?;
                }
                false
            }
            ConnectionState::PeerClosed => {
                self.has_ended = true;
                true
            }
            // No early data is accepted, and the rest waits for the other end.
            _ => false,
        };
        Ok(goes_on)
    }
}

fn step(end: &mut End, received: &mut [u8], work: &mut Work<'_>) -> (usize, Result<bool, Error>) {
    match end {
        End::Server(connection) => work.advance(connection.process_tls_records(received)),
        End::Client(connection) => work.advance(connection.process_tls_records(received)),
    }
}

/// Does all that can be done with these received bytes. Returns how many are used up, also after an error. The
/// others must be the first of the next call: rustls keeps places in them.
fn drive(end: &mut End, received: &mut [u8], work: &mut Work<'_>) -> (usize, Result<(), Error>) {
    let mut used = 0;
    loop {
        let (discard, outcome) = step(end, &mut received[used..], work);
        used += discard;
        match outcome {
            Ok(true) => {}
            Ok(false) => return (used, Ok(())),
            Err(error) => return (used, Err(error)),
        }
    }
}

/// Appends what `write` puts into a buffer of at least `size` bytes. It returns how many it has written, or how
/// many it needs.
fn append(
    out: &mut Vec<u8>,
    mut size: usize,
    mut write: impl FnMut(&mut [u8]) -> Result<usize, Result<usize, Error>>,
) -> Result<(), Error> {
    let begin = out.len();
    loop {
        out.resize(begin + size, 0);
        match write(&mut out[begin..]) {
            Ok(written) => {
                out.truncate(begin + written);
                return Ok(());
            }
            Err(Ok(needed)) => size = needed,
            Err(Err(error)) => {
                out.truncate(begin);
                return Err(error);
            }
        }
    }
}

#[cfg(test)]
mod tests;
