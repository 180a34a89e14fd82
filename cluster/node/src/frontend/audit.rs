//! The audit log: who logged in, who was refused, and who changed the cluster, with the object and the outcome. Entries
//! go to the log, or to the file in `audit-log`.
//!
//! Invariant: an entry contains names and addresses, never keys, values or secrets, and each field has a bounded size. A
//! change is written when its outcome is known, and only an entry that may have changed something has the field
//! `command`. Every such entry is written. Logins and refusals are limited per thread, each by a [`Limiter`] of its own.

mod subject;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::net::IpAddr;

use annulus_engine::model::WallMicros;
use annulus_net::server_connection::User;
use annulus_net::wire::status::Status;
use serde_json::Value;

use crate::commands::AdminRequest;
use crate::commands::error::AdminError;
pub(crate) use crate::frontend::audit::subject::Subject;
use crate::frontend::audit::subject::{bounded, without_secrets};

/// Target of the events that belong to the audit log.
pub const AUDIT: &str = "audit";

/// The message of a change that was applied.
const CHANGED: &str = "a user changes the cluster";
/// Entries per second that are written even if they repeat each other.
const REPEATED_LINES_MAX: usize = 10;
/// Most entries per second.
const LINES_MAX: usize = 50;
/// Most logins that are remembered, so that each is logged once an hour.
const LOGINS_MAX: usize = 4096;
/// Longest field of a refusal, and of a change, in bytes. Anyone can cause a refusal.
const REFUSAL_FIELD_SIZE_MAX: usize = 256;
const CHANGE_FIELD_SIZE_MAX: usize = 16 << 10;
const SECOND_US: u64 = 1_000_000;
const HOUR_US: u64 = 3_600 * SECOND_US;

thread_local! {
    /// Each shard has a thread, and so has the admin port.
    static STATE: RefCell<State> = RefCell::default();
}

/// The port on which a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Port {
    /// The client port.
    Native,
    /// A port for Redis clients.
    Redis,
    /// The HTTP admin port.
    Admin,
}

impl Port {
    fn name(self) -> &'static str {
        match self {
            Port::Native => "native",
            Port::Redis => "redis",
            Port::Admin => "admin",
        }
    }
}

/// The client that an entry is about.
#[derive(Clone, Copy, Debug, Hash)]
pub struct AuditedClient<'a> {
    /// Empty without a login.
    user: &'a str,
    from: Option<IpAddr>,
    port: Port,
}

impl<'a> AuditedClient<'a> {
    /// A client that has, or claims, this user name.
    #[must_use]
    pub fn new(port: Port, user: &'a str, from: Option<IpAddr>) -> AuditedClient<'a> {
        AuditedClient { user, from: from.map(|it| it.to_canonical()), port }
    }

    /// The client of a connection.
    pub(crate) fn of(port: Port, user: Option<&'a User>, from: Option<IpAddr>) -> Self {
        AuditedClient::new(port, user.map_or("", |user| &*user.name), from)
    }

    fn address(self) -> String {
        self.from.map_or_else(String::new, |from| from.to_string())
    }

    /// Records a successful login.
    pub fn logged_in(self, now: WallMicros) {
        if let Some(left_out) = STATE.with_borrow_mut(|it| it.admit_login(hash_of(self), now)) {
            let (user, address, port) = (self.user, self.address(), self.port.name());
            let (object, outcome) = (format!("user:{user}"), "ok");
            tracing::info!(target: AUDIT, user, address, port, object, outcome, left_out, "login");
        }
    }

    /// Records a refused login.
    pub fn login_refused(self, reason: &'static str, now: WallMicros) {
        let Some(left_out) = admit_refusal((self, reason), now) else { return };
        // People paste secrets into the wrong field.
        let is_name = annulus_net::login::is_user_name(self.user);
        let user = if is_name { without_secrets(self.user) } else { String::new() };
        let (address, port) = (self.address(), self.port.name());
        let (object, outcome) = (format!("user:{user}"), "denied");
        tracing::warn!(target: AUDIT, user, address, port, object, outcome, reason, left_out, "a login was refused");
    }

    /// Records a request that the client was not allowed to make.
    pub fn denied(self, request: &str, object: &str, reason: &str, now: WallMicros) {
        let subject = Subject { object: object.to_owned(), arguments: None };
        self.not_executed(request, &subject, Rejection::Denied, reason, now);
    }

    /// Records a change that the node has applied without an admin command.
    pub(crate) fn changed(self, command: &'static str, subject: &Subject) {
        let (user, address, port) = (self.user, self.address(), self.port.name());
        let (object, outcome) = (subject.object.as_str(), "ok");
        tracing::info!(target: AUDIT, user, address, command, port, object, outcome, "{CHANGED}");
    }

    /// Records a request that has changed nothing.
    pub(crate) fn not_executed(
        self,
        request: &str,
        subject: &Subject,
        rejection: Rejection,
        reason: &str,
        now: WallMicros,
    ) {
        let identity = (self, request, &subject.object, rejection);
        let Some(left_out) = admit_refusal(identity, now) else { return };
        let shown = |text: &str| bounded(without_secrets(text), REFUSAL_FIELD_SIZE_MAX);
        let (user, address, port) = (self.user, self.address(), self.port.name());
        let (request, object, reason) = (shown(request), shown(&subject.object), shown(reason));
        let arguments = subject.arguments.as_deref().map(shown);
        let (outcome, message) = match rejection {
            Rejection::Denied => ("denied", "a request was refused"),
            Rejection::Failed => ("failed", "a request failed"),
        };
        tracing::warn!(
            target: AUDIT, user, address, request, port, object, outcome, reason, arguments, left_out,
            "{message}"
        );
    }
}

/// Why a request has changed nothing.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) enum Rejection {
    /// The client lacks a login or a permission.
    Denied,
    /// The client was allowed to make it.
    Failed,
}

/// An admitted change whose outcome is not known yet.
pub(crate) struct PendingChange {
    user: String,
    from: Option<IpAddr>,
    port: Port,
    command: AdminRequest,
    began: WallMicros,
}

impl PendingChange {
    pub(crate) fn new(client: AuditedClient<'_>, command: AdminRequest, now: WallMicros) -> Self {
        let AuditedClient { user, from, port } = client;
        PendingChange { user: user.to_owned(), from, port, command, began: now }
    }

    /// Writes the entry for the reply that the client gets.
    pub(crate) fn finish(self, reply: &Result<Vec<u8>, AdminError>) {
        let client = AuditedClient::new(self.port, &self.user, self.from);
        let name = self.command.name();
        let (subject, outcome, message, reason) = match reply {
            Ok(json) => {
                let reply: Value = serde_json::from_slice(json).unwrap_or_default();
                let subject = Subject::of_executed(&self.command, &reply);
                match reply["changed"] == false {
                    true => (subject, "unchanged", "a request changed nothing", None),
                    false => (subject, "ok", CHANGED, None),
                }
            }
            Err(error) => {
                let subject = Subject::of_command(&self.command);
                let reason = subject::reason(&self.command, error);
                if error.status() != Status::MAY_BE_APPLIED {
                    let failed = Rejection::Failed;
                    return client.not_executed(name, &subject, failed, &reason, self.began);
                }
                (subject, "unknown", "a change may have been applied", Some(reason))
            }
        };
        let (command, request) =
            if outcome == "unchanged" { (None, Some(name)) } else { (Some(name), None) };
        let shown = |text: &str| bounded(without_secrets(text), CHANGE_FIELD_SIZE_MAX);
        let (user, address, port) = (client.user, client.address(), client.port.name());
        let object = bounded(subject.object, CHANGE_FIELD_SIZE_MAX);
        let (arguments, reason) =
            (subject.arguments.as_deref().map(shown), reason.as_deref().map(shown));
        tracing::info!(
            target: AUDIT, user, address, command, request, port, object, outcome, reason, arguments,
            "{message}"
        );
    }
}

fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn admit_refusal(identity: impl Hash, now: WallMicros) -> Option<LeftOut> {
    STATE.with_borrow_mut(|state| state.refusals.admit(hash_of(identity), now))
}

/// The number of entries that were omitted before an entry, if any.
type LeftOut = Option<u64>;

#[derive(Debug, Default)]
struct State {
    refusals: Limiter,
    logins: Limiter,
    hour: u64,
    /// The clients whose login was written in this hour.
    logged_in: BTreeSet<u64>,
}

impl State {
    fn admit_login(&mut self, client: u64, now: WallMicros) -> Option<LeftOut> {
        if self.hour != now.0 / HOUR_US || self.logged_in.len() >= LOGINS_MAX {
            self.hour = now.0 / HOUR_US;
            self.logged_in.clear();
        }
        if self.logged_in.contains(&client) {
            return None;
        }
        let left_out = self.logins.admit(client, now)?;
        self.logged_in.insert(client);
        Some(left_out)
    }
}

/// Limits the entries per second, so that a client that repeats one refused request does not hide other refusals.
#[derive(Debug, Default)]
struct Limiter {
    second: u64,
    /// The identities of the entries in this second.
    written: Vec<u64>,
    left_out: u64,
}

impl Limiter {
    fn admit(&mut self, identity: u64, now: WallMicros) -> Option<LeftOut> {
        if self.second != now.0 / SECOND_US {
            self.second = now.0 / SECOND_US;
            self.written.clear();
        }
        let limit = if self.written.contains(&identity) { REPEATED_LINES_MAX } else { LINES_MAX };
        if self.written.len() >= limit {
            self.left_out += 1;
            return None;
        }
        self.written.push(identity);
        Some(Some(std::mem::take(&mut self.left_out)).filter(|count| *count > 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_refusals_are_counted_and_do_not_hide_other_refusals() {
        let mut limiter = Limiter::default();
        let admitted = (0..50).filter(|_| limiter.admit(0, WallMicros(7)).is_some()).count();
        assert_eq!(admitted, 10);
        assert_eq!(limiter.admit(1, WallMicros(7)), Some(Some(40)));
        let admitted = (2..102).filter(|it| limiter.admit(*it, WallMicros(7)).is_some()).count();
        assert_eq!(admitted, 39);
        assert_eq!(limiter.admit(0, WallMicros(7 + SECOND_US)), Some(Some(61)));
        assert_eq!(limiter.admit(0, WallMicros(7 + SECOND_US)), Some(None));
    }

    #[test]
    fn omitted_login_is_written_when_the_client_logs_in_again() {
        let mut state = State::default();
        let mut written = |now| (0..60).filter(|it| state.admit_login(*it, now).is_some()).count();
        let counts = [0, SECOND_US, 2 * SECOND_US, HOUR_US].map(|now| written(WallMicros(now)));
        assert_eq!(counts, [50, 10, 0, 50]);
    }
}
