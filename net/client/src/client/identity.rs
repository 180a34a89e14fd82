//! Follows a namespace that was dropped and created again under the same name.
//!
//! Requests name a namespace by its ID, and a new namespace gets a new ID. When a server refuses a
//! request because of the ID, the client looks the name up again and resends the request. That is
//! safe because a refused request was not applied.
//!
//! Invariant: a handle never returns to an earlier namespace, even if a node with an old schema still
//! lists it. The IDs of a cluster only increase. A handle also keeps its kind: it does not follow its name from a
//! namespace of ordered items to an ordinary one, or back, because its keys would change their meaning.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_model::{Instant, NamespaceId, Token};
use annulus_wire::hello::{FEATURE_MAP, Hello, Mode, Welcome, want};
use annulus_wire::range::NO_ITEMS;
use annulus_wire::request::Outgoing;
use annulus_wire::status::Status;

use super::health::Kind;
use super::race::RequestSpec;
use super::types::{Error, Result};
use super::{Client, Namespace};
use crate::hedging::Subject;

/// Most pauses of one operation for a node that has not received the latest schema.
const PAUSES_MAX: u32 = 5;
/// The first of these pauses; each further one is twice as long.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// The name of a namespace, and the latest namespace known under it. Shared by the clones of a
/// handle. It has no lock, so a forked process can keep using it.
pub(super) struct Identity {
    pub(super) name: String,
    /// The cluster's seed for tokens.
    pub(super) hash_seed: u64,
    /// The ID when the handle was created.
    pub(super) first_id: NamespaceId,
    name_hash: u64,
    /// The ID in the upper half, and the mode in the lowest byte.
    latest: AtomicU64,
    /// The client has warned that conditions are not exact here.
    pub(super) has_warned: AtomicBool,
}

impl Identity {
    /// Returns `None` if the server lists no namespace with this name.
    pub(super) fn find(welcome: &Welcome, name: &str) -> Option<Identity> {
        let found = welcome.namespaces.iter().find(|entry| entry.name == name)?;
        Some(Identity {
            name: name.to_owned(),
            hash_seed: welcome.hash_seed,
            first_id: found.id,
            name_hash: Token::of_key(name.as_bytes(), 0).0,
            latest: AtomicU64::new(pack(found.id, found.mode)),
            has_warned: AtomicBool::new(false),
        })
    }

    pub(super) fn latest(&self) -> (NamespaceId, Mode) {
        let packed = self.latest.load(Ordering::Relaxed);
        let mode = Mode::from_u8(packed.to_le_bytes()[0]).expect("packed from a mode");
        (NamespaceId((packed >> 32) as u32), mode)
    }

    /// Identifies a key in the client's queues. Unlike the key's token it does not depend on the ID,
    /// so an operation that is resent with a new ID keeps its place.
    pub(super) fn order_key(&self, key: &[u8]) -> Token {
        Token::of_key(key, self.name_hash)
    }

    /// Adopts the namespace that the client's list has under this name, if that one is newer. Returns
    /// whether the list has the name.
    pub(super) fn learn(&self, client: &Client) -> bool {
        let listed = client.pool.namespace(&self.name);
        let Some((id, mode)) = listed.filter(|(id, _)| id.has_items() == self.first_id.has_items())
        else {
            return false;
        };
        // An empty node of a bootstrap list can have reported another mode for the same ID.
        let newer = |old: u64| (old >> 32 <= u64::from(id.0)).then(|| pack(id, mode));
        let _ = self.latest.try_update(Ordering::Relaxed, Ordering::Relaxed, newer);
        true
    }
}

fn pack(id: NamespaceId, mode: Mode) -> u64 {
    u64::from(id.0) << 32 | mode as u64
}

/// Whether an old ID can be the cause of this error. Servers check permissions first, and a user's
/// permissions on a namespace are dropped with it.
pub(super) fn may_be_outdated(error: &Error) -> bool {
    matches!(error, Error::Refused { status: Status::NO_NAMESPACE | Status::DENIED, .. })
}

/// Decides whether one operation is resent after a refusal.
pub(super) struct Follower<'a> {
    identity: &'a Identity,
    client: &'a Client,
    deadline: Instant,
    pauses: u32,
}

impl<'a> Follower<'a> {
    /// `client` must be [local](Client::local).
    pub(super) fn new(identity: &'a Identity, client: &'a Client, deadline: Instant) -> Self {
        Follower { identity, client, deadline, pauses: 0 }
    }

    /// Whether to resend a request that named `sent` and ended with `error`, now with
    /// [`Identity::latest`].
    pub(super) async fn should_resend(&mut self, sent: NamespaceId, error: &Error) -> bool {
        // Boxed, so that this rare path does not enlarge the future of every operation.
        may_be_outdated(error) && Box::pin(self.look_up(sent, error)).await
    }

    async fn look_up(&mut self, sent: NamespaceId, error: &Error) -> bool {
        let Follower { identity, client, deadline, .. } = *self;
        identity.learn(client);
        if identity.latest().0 != sent {
            return true;
        }
        if client.list_namespaces(deadline).await.is_err() {
            return false;
        }
        let is_listed = identity.learn(client);
        if identity.latest().0 != sent {
            return true;
        }
        // Nodes receive a new schema at slightly different times.
        let may_lag = matches!(error, Error::Refused { status: Status::NO_NAMESPACE, .. })
            && (is_listed || client.pool.is_many());
        let (timer, pause) = (&client.pool.timer, PAUSE_MIN * (1 << self.pauses));
        // A write that is resent just before its deadline would end as "may be applied".
        if !may_lag || self.pauses == PAUSES_MAX || timer.clock.after(pause * 4) >= deadline {
            return false;
        }
        self.pauses += 1;
        let _ = timer.wait_until(timer.clock.after(pause)).await;
        true
    }
}

impl Namespace {
    /// Reports a key of the wrong kind for this handle, so that opening the namespace again requests the current one.
    /// Returns the error for the call if the handle is known to be outdated.
    #[doc(hidden)]
    #[must_use]
    pub fn note_mismatch(&self) -> Option<Error> {
        self.client.local().ok()?.pool.lock().mismatched.insert(self.name().to_owned());
        self.replaced(Status::ITEMS_MISMATCH)
    }

    /// The error for an item in a handle without ordered items.
    pub(super) fn no_items(&self) -> Error {
        self.note_mismatch().unwrap_or_else(|| Error::Refused {
            status: Status::ITEMS_MISMATCH,
            detail: 0,
            message: format!("{}, and open it again", NO_ITEMS.reason),
        })
    }

    /// Replaces the message of a refusal if its cause is a new namespace of the other kind.
    pub(super) fn explain(&self, error: Error) -> Error {
        let explained = match &error {
            Error::Refused { status: Status::ITEMS_MISMATCH, .. } => self.note_mismatch(),
            Error::Refused { status, .. } if may_be_outdated(&error) => self.replaced(*status),
            _ => None,
        };
        explained.unwrap_or(error)
    }

    fn replaced(&self, status: Status) -> Option<Error> {
        let name = self.name();
        let (id, _) = self.client.local().ok()?.pool.namespace(name)?;
        let with = if id.has_items() { "with" } else { "without" };
        (id.has_items() != self.has_items()).then(|| Error::Refused {
            status,
            detail: 0,
            message: format!(
                "namespace `{name}` was dropped and created again {with} ordered items; open it again"
            ),
        })
    }
}

impl Client {
    /// Replaces the client's list of namespaces with one that a server sends after this call began.
    pub(super) async fn list_namespaces(&self, deadline: Instant) -> Result<()> {
        if self.pool.welcome().is_none_or(|welcome| welcome.features & FEATURE_MAP == 0) {
            // Such a server answers only one HELLO per connection. The first introduction may be one
            // that was already in progress.
            self.introduce(deadline).await?;
            return self.introduce(deadline).await;
        }
        let request = Outgoing::Hello(Hello { wants: want::NAMESPACES, ..self.pool.hello() });
        // With a token, the request fails over when its node does not answer.
        let token = Some(Token(self.pool.client_id));
        let spec = RequestSpec {
            token,
            request: &request,
            subject: Subject::Query,
            kind: Kind::Long,
            deadline,
        };
        let answer = self.settle(&spec).await?;
        let listed = Welcome::decode(&answer.body)
            .map_err(|malformed| Error::Protocol { what: malformed.0.to_owned() })?;
        self.pool.note_features(&listed);
        if let Some(known) = &mut self.pool.lock().welcome
            && known.namespaces != listed.namespaces
        {
            std::sync::Arc::make_mut(known).namespaces = listed.namespaces;
        }
        Ok(())
    }
}
