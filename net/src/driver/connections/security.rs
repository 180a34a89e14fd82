//! TLS on accepted connections that begin with it, as their first bytes tell, and on those that are dialled by it.
//!
//! Invariant: one step of one handshake a loop iteration, whatever the number of clients that connect at once,
//! so that requests of others wait for 0.2 ms at most. Slower steps run elsewhere: see `signing.rs`. Between the
//! handshake's steps and after it, plaintext takes the same way as that of connections without TLS.

use std::borrow::Cow;
use std::mem;
use std::sync::Arc;

use annulus_client::internal::has_exchanged_keys;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};

use super::{ClosedBy, ConnId, Connections, ListenerKind, Notice, Phase};
use crate::driver::connection::Layer;
use crate::tls::{NODE_NAME, TlsSession, is_tls};

/// Bytes that wait for the next step of a handshake, above which nothing more is received.
pub(in crate::driver) const HANDSHAKE_BYTES_MAX: usize = 64 << 10;

/// TLS on the connections of a door.
#[derive(Clone, Debug)]
pub struct ListenerTls {
    /// For accepted connections.
    pub server: Arc<ServerConfig>,
    /// For connections that are dialled by TLS.
    pub client: Option<Arc<ClientConfig>>,
    /// Sent to a connection without TLS before it is closed. If this is empty, such connections are served.
    pub refusal: Vec<u8>,
    /// Whether connections from this host are served without TLS in any case.
    pub spares_own_host: bool,
}

impl ListenerTls {
    /// Accepts connections with and without TLS.
    #[must_use]
    pub fn optional(server: Arc<ServerConfig>) -> ListenerTls {
        ListenerTls { server, client: None, refusal: Vec::new(), spares_own_host: true }
    }
}

impl Connections {
    /// Speaks TLS on new connections of this door.
    pub fn set_tls(&mut self, listener_kind: ListenerKind, tls: ListenerTls) {
        self.tls[listener_kind as usize] = Some(tls);
    }

    /// The client's end of a connection that is dialled by TLS.
    pub(super) fn secure_dial(&self) -> std::io::Result<Box<TlsSession>> {
        let listener_kind = self.tls[ListenerKind::Peers as usize].as_ref();
        let config = listener_kind.and_then(|tls| tls.client.as_ref());
        // As if the other end had not accepted it.
        let config = config.ok_or_else(|| std::io::Error::from_raw_os_error(libc::EPROTO))?;
        let name = ServerName::try_from(NODE_NAME).map_err(std::io::Error::other)?;
        TlsSession::client(config, name).map(Box::new).map_err(std::io::Error::other)
    }

    /// Fingerprint of the certificate that a client has shown. Returned once: ask before its first bytes are used.
    #[inline]
    pub fn take_key(&mut self, id: ConnId) -> Option<[u8; 32]> {
        let connection = self.table.get_mut(id.index as usize)?;
        if !mem::take(&mut connection.is_new) {
            return None;
        }
        match &connection.layer {
            Layer::Tls(session) => session.peer_key(),
            Layer::Unknown(_) | Layer::Plain | Layer::Signing(_) => None,
        }
    }

    /// Whether the connection, which has begun without TLS, may go on.
    fn may_be_plain(&mut self, index: u32) -> bool {
        let (id, listener_kind) = (self.id(index), self.table[index as usize].listener_kind);
        let Some(tls) =
            self.tls[listener_kind as usize].as_ref().filter(|tls| !tls.refusal.is_empty())
        else {
            return true;
        };
        let spares_own_host = tls.spares_own_host;
        spares_own_host && self.peer(id).is_ok_and(|from| from.ip().to_canonical().is_loopback())
    }

    fn refuse_plain(&mut self, index: u32) {
        let (id, connection) = (self.id(index), &mut self.table[index as usize]);
        connection.layer = Layer::Plain;
        if let Some(tls) = &self.tls[connection.listener_kind as usize] {
            connection.out.extend_from_slice(&tls.refusal);
        }
        self.stats.refused += 1;
        self.notify(Notice::Closed(id, ClosedBy::Error(libc::EPROTO)));
        self.start_closing(index);
    }

    /// Whether received bytes are those of the protocol, without TLS.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_plain(&self, id: ConnId) -> bool {
        self.table.get(id.index as usize).is_some_and(|it| matches!(it.layer, Layer::Plain))
    }

    /// Bytes arrived. Returns the plaintext that goes to the owner now; the rest has been kept or discarded.
    pub(in crate::driver) fn received<'a>(
        &mut self,
        id: ConnId,
        bytes: &'a mut [u8],
    ) -> Option<Cow<'a, [u8]>> {
        self.stats.received_bytes += bytes.len() as u64;
        let connection = self.find(id)?;
        if matches!(connection.layer, Layer::Plain) {
            return self.passes_on(id, bytes).then_some(Cow::Borrowed(bytes));
        }
        if !matches!(connection.phase, Phase::Open | Phase::Detaching) {
            return None;
        }
        let plain = self.decrypt(id.index, bytes)?;
        if self.passes_on(id, &plain) && !plain.is_empty() {
            return Some(Cow::Owned(plain));
        }
        self.give_back(plain);
        None
    }

    fn decrypt(&mut self, index: u32, bytes: &mut [u8]) -> Option<Vec<u8>> {
        let connection = &mut self.table[index as usize];
        match &mut connection.layer {
            Layer::Plain => None,
            Layer::Unknown(first) => {
                first.extend_from_slice(bytes);
                if is_tls(first)? {
                    self.queue_handshake(index);
                    return None;
                }
                let first = mem::take(first);
                if !self.may_be_plain(index) {
                    self.refuse_plain(index);
                    return None;
                }
                self.table[index as usize].layer = Layer::Plain;
                Some(first)
            }
            Layer::Signing(signing) => {
                signing.later.extend_from_slice(bytes);
                self.settle(index);
                None
            }
            Layer::Tls(session) if session.is_handshaking() || connection.in_handshakes => {
                session.keep(bytes);
                self.queue_handshake(index);
                None
            }
            Layer::Tls(session) => {
                let mut plain = self.pool.pop().unwrap_or_default();
                let outcome = session.receive(bytes, &mut plain);
                self.answered(index, outcome).then_some(plain)
            }
        }
    }

    pub(super) fn queue_handshake(&mut self, index: u32) {
        let connection = &mut self.table[index as usize];
        if !mem::replace(&mut connection.in_handshakes, true) {
            self.handshakes.push_back(index);
            self.ring.wake();
        }
        self.settle(index);
    }

    /// Does the next step of one handshake. Returns whether there was one.
    #[inline]
    pub(in crate::driver) fn continue_handshake(&mut self) -> bool {
        !self.handshakes.is_empty() && self.continue_first_handshake()
    }

    fn continue_first_handshake(&mut self) -> bool {
        while let Some(index) = self.handshakes.pop_front() {
            let connection = &mut self.table[index as usize];
            connection.in_handshakes = false;
            if connection.phase != Phase::Open || !self.begin_session(index) {
                continue;
            }
            let mut plain = self.pool.pop().unwrap_or_default();
            let connection = &mut self.table[index as usize];
            let Layer::Tls(session) = &mut connection.layer else { continue };
            if connection.needs_signer && !has_exchanged_keys(session) {
                match connection.ended {
                    Some(by) => self.end(index, by),
                    None => self.queue_signing(index),
                }
            } else {
                let outcome = session.receive(&mut [], &mut plain);
                if self.answered(index, outcome) {
                    // The first requests may arrive together with the last message of the handshake, and the end
                    // of the connection behind them.
                    let connection = &mut self.table[index as usize];
                    connection.held.extend_from_slice(&plain);
                    if !plain.is_empty() || connection.ended.is_some() {
                        self.set_ready(index);
                    }
                }
            }
            self.give_back(plain);
            self.settle(index);
            if !self.handshakes.is_empty() {
                self.ring.wake();
            }
            return true;
        }
        false
    }

    /// Makes the session of a connection whose first bytes were TLS. Returns whether it has one.
    fn begin_session(&mut self, index: u32) -> bool {
        let id = self.id(index);
        let connection = &mut self.table[index as usize];
        let (listener_kind, layer) = (connection.listener_kind, &mut connection.layer);
        let Layer::Unknown(first) = layer else { return matches!(layer, Layer::Tls(_)) };
        let Some(tls) =
            self.tls[listener_kind as usize].as_ref().filter(|_| is_tls(first) == Some(true))
        else {
            return false;
        };
        let mut session = match TlsSession::server(&tls.server) {
            Ok(session) => session,
            Err(error) => {
                tracing::warn!(%error, "cannot start a TLS session");
                self.fail(index, ClosedBy::Error(libc::EPROTO));
                return false;
            }
        };
        session.keep(first);
        // If a slow key is loaded during this handshake, the shard makes that one signature.
        connection.needs_signer = self.signing.is_needed(listener_kind, first);
        *layer = Layer::Tls(Box::new(session));
        self.half_open.push_back(id);
        if self.half_open.len() > self.limits.half_open
            && let Some(oldest) = self.half_open.pop_front()
            && let Some(connection) = self.find_open(oldest)
            && match &connection.layer {
                Layer::Tls(session) => session.is_handshaking(),
                Layer::Signing(_) => true,
                Layer::Unknown(_) | Layer::Plain => false,
            }
        {
            self.stats.shed += 1;
            self.fail(oldest.index, ClosedBy::SlowReader);
        }
        true
    }

    /// After a session has received bytes: sends its answer. Returns whether the connection goes on.
    pub(super) fn answered(&mut self, index: u32, outcome: Result<(), rustls::Error>) -> bool {
        let connection = &mut self.table[index as usize];
        let has_answer = connection.unsent() > 0;
        if has_answer && !mem::replace(&mut connection.dirty, true) {
            self.dirty.push(index);
        }
        let Err(error) = outcome else { return true };
        tracing::debug!(%error, "TLS connection from a client failed");
        let id = self.id(index);
        self.notify(Notice::Closed(id, ClosedBy::Error(libc::EPROTO)));
        // Sends the alert that says why.
        self.start_closing(index);
        false
    }
}
