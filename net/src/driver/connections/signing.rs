//! Handshake steps whose signature takes milliseconds, as with an RSA key of 3,072 bits or more. rustls signs within
//! the call that reads the client's greeting, so the whole session moves to another thread for that step.
//!
//! Invariant: a shard has at most [`RUNNING_MAX`] sessions at its signer. The others wait in their connections, which
//! count as half-open and hold as few bytes as in any handshake. No signature begins for a connection that has closed
//! while it waited there.

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::sync::{Arc, mpsc};

use annulus_engine::driver::RingWaker;
use annulus_engine::model::Instant;
use rustls::server::Acceptor;

use super::{ConnId, Connections, ListenerKind};
use crate::driver::connection::{Layer, Signing};
use crate::tls::{NODE_NAME, TlsSession};

/// With two, the signer need not wait for the shard between them.
const RUNNING_MAX: usize = 2;
/// If the oldest connection has waited for longer, the newest goes first. Otherwise, under overload, each signature
/// would go to a client that is about to give up. In nanoseconds.
const IN_ORDER_NANOS: u64 = 250_000_000;

/// A thread that takes the slow steps of handshakes for one or more shards. It ends with the last of its handles.
#[derive(Clone)]
pub struct Signer {
    jobs: mpsc::Sender<Job>,
    is_key_slow: Arc<dyn Fn() -> bool + Send + Sync>,
}

struct Job {
    id: ConnId,
    session: Box<TlsSession>,
    results: mpsc::Sender<Signed>,
    shard: RingWaker,
}

struct Signed {
    id: ConnId,
    session: Box<TlsSession>,
    outcome: Result<(), rustls::Error>,
}

/// The handshakes of one shard that need its signer.
pub(super) struct SigningQueue {
    signer: Option<Signer>,
    /// With the start of the wait, oldest first. Closed connections leave when they reach either end.
    waiting: VecDeque<(ConnId, Instant)>,
    running: usize,
    result_sender: mpsc::Sender<Signed>,
    results: mpsc::Receiver<Signed>,
}

impl Signer {
    /// Starts the thread, which may use the cores of the calling thread. `is_key_slow` reports whether clients now
    /// receive a certificate with a slow key, unless they request [`NODE_NAME`].
    ///
    /// # Errors
    /// The system refuses another thread.
    pub fn start(is_key_slow: impl Fn() -> bool + Send + Sync + 'static) -> io::Result<Signer> {
        let (jobs, received) = mpsc::channel();
        std::thread::Builder::new().name("annulus-sign".into()).spawn(move || {
            for Job { id, mut session, results, shard } in received {
                // No plaintext can arrive before the client has seen the signature.
                let outcome = session.receive(&mut [], &mut Vec::new());
                // The shard may have stopped.
                let _ = results.send(Signed { id, session, outcome });
                shard.wake();
            }
        })?;
        Ok(Signer { jobs, is_key_slow: Arc::new(is_key_slow) })
    }

    /// Takes the slow steps of these connections from now on.
    pub fn serve(&self, connections: &mut Connections) {
        connections.signing.signer = Some(self.clone());
    }
}

impl std::fmt::Debug for Signer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Signer").finish_non_exhaustive()
    }
}

impl SigningQueue {
    pub(super) fn new() -> SigningQueue {
        let (result_sender, results) = mpsc::channel();
        SigningQueue { signer: None, waiting: VecDeque::new(), running: 0, result_sender, results }
    }

    /// Whether a handshake that begins with these bytes may use a slow key.
    pub(super) fn is_needed(&self, listener_kind: ListenerKind, first: &[u8]) -> bool {
        listener_kind != ListenerKind::Peers
            && self.signer.as_ref().is_some_and(|signer| (signer.is_key_slow)())
            && !requests_node_name(first)
    }
}

/// False if the client's greeting is incomplete.
fn requests_node_name(mut first: &[u8]) -> bool {
    let mut acceptor = Acceptor::default();
    while acceptor.read_tls(&mut first).is_ok_and(|size| size > 0) {}
    matches!(acceptor.accept(), Ok(Some(it)) if it.client_hello().server_name() == Some(NODE_NAME))
}

impl Connections {
    /// Leaves the next step of this connection's handshake to the signer.
    pub(super) fn queue_signing(&mut self, index: u32) {
        let (id, layer) = (self.id(index), &mut self.table[index as usize].layer);
        let Layer::Tls(session) = mem::replace(layer, Layer::Plain) else {
            unreachable!("the handshake has a session")
        };
        *layer = Layer::Signing(Box::new(Signing { session: Some(session), later: Vec::new() }));
        self.signing.waiting.push_back((id, self.now));
        self.feed_signer();
    }

    /// Continues the handshakes that the signer has returned. Returns whether there were any.
    #[inline]
    pub(in crate::driver) fn collect_signatures(&mut self) -> bool {
        self.signing.running > 0 && self.collect_returned()
    }

    #[cold]
    fn collect_returned(&mut self) -> bool {
        let mut any = false;
        while let Ok(signed) = self.signing.results.try_recv() {
            (self.signing.running, any) = (self.signing.running - 1, true);
            self.resume_handshake(signed);
        }
        self.feed_signer();
        any
    }

    fn resume_handshake(&mut self, Signed { id, mut session, outcome }: Signed) {
        let Some(signing) = self.signing_of(id) else { return };
        let has_more = !signing.later.is_empty();
        session.keep(&signing.later);
        self.table[id.index()].layer = Layer::Tls(session);
        if self.answered(id.index, outcome) && has_more {
            self.queue_handshake(id.index);
        }
    }

    fn feed_signer(&mut self) {
        while let Some(&(oldest, since)) = self.signing.waiting.front() {
            let is_open = self.is_open(oldest);
            if is_open && self.signing.running == RUNNING_MAX {
                return;
            }
            let next = match is_open && self.now.nanos_since(since) > IN_ORDER_NANOS {
                true => self.signing.waiting.pop_back(),
                false => self.signing.waiting.pop_front(),
            };
            let (id, _) = next.expect("the queue is not empty");
            let Some(session) = self.signing_of(id).and_then(|it| it.session.take()) else {
                continue;
            };
            let (results, shard) = (self.signing.result_sender.clone(), self.ring.waker());
            let signer = self.signing.signer.as_ref().expect("only a signer's connections wait");
            signer.jobs.send(Job { id, session, results, shard }).expect("the signer is running");
            self.signing.running += 1;
        }
    }

    fn signing_of(&mut self, id: ConnId) -> Option<&mut Signing> {
        match &mut self.find_open(id)?.layer {
            Layer::Signing(signing) => Some(signing),
            Layer::Unknown(_) | Layer::Plain | Layer::Tls(_) => None,
        }
    }
}
