//! Who may do what: checks logins and requests against the users of the schema.
//!
//! Invariant: as long as there are no users, and strangers cannot reach the node, anybody may connect and do
//! everything. Else each client has a login, and each request the right that it needs. Checked once, at the node that
//! has the client.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use annulus_engine::model::causality::ContextSecret;
use annulus_engine::model::{NamespaceId, WallMicros};
use annulus_net::login::Credential;
use annulus_net::server_connection::{Caller, Gate, User};
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::request::{Admin, Request};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::commands::Command;
use crate::frontend::audit::Audit;
use crate::metadata::member_commands::JOIN;
use crate::metadata::namespaces::Schema;
use crate::metadata::users::{self, OPERATOR, Rights, SecretHash, cluster_right, right};

const LOG_IN: &str = "this cluster asks for a login: set ANNULUS_LOGIN to what `annulus user add` has printed, or \
                      use `annulus login`";
const REFUSED: &str = "unknown user, or wrong secret";

/// Checks the logins of a shard's clients.
pub(crate) struct Gatekeeper {
    schema: RefCell<Rc<Schema>>,
    /// The secret of the cluster's contexts.
    contexts: ContextSecret,
    /// The secrets of the user who always exists.
    operators: RefCell<Vec<SecretHash>>,
    /// Whether clients need a login before there are users.
    is_guarded: Cell<bool>,
    /// Logins refused so far.
    refused: Cell<u64>,
    audit: Audit,
}

impl std::fmt::Debug for Gatekeeper {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gatekeeper").field("refused", &self.refused).finish_non_exhaustive()
    }
}

impl Gatekeeper {
    pub(crate) fn new(schema: Rc<Schema>, contexts: ContextSecret) -> Gatekeeper {
        let gatekeeper = Gatekeeper {
            schema: RefCell::new(Rc::clone(&schema)),
            contexts,
            operators: RefCell::default(),
            is_guarded: Cell::new(false),
            refused: Cell::new(0),
            audit: Audit::default(),
        };
        gatekeeper.set_schema(schema);
        gatekeeper
    }

    /// Asks for a login also before there are users.
    pub(crate) fn ask_for_login(&self) {
        self.is_guarded.set(true);
    }

    fn asks_for_login(&self) -> bool {
        self.is_guarded.get() || self.schema.borrow().asks_for_login()
    }

    pub(crate) fn refused(&self) -> u64 {
        self.refused.get()
    }

    pub(crate) fn set_schema(&self, schema: Rc<Schema>) {
        self.operators.replace(users::operator_hashes(schema.secrets(), self.contexts));
        self.schema.replace(schema);
    }

    /// Why a connected client may no longer be connected.
    pub(crate) fn has_ended(&self, user: Option<&User>, now: WallMicros) -> Option<&'static str> {
        let schema = self.schema.borrow();
        let Some(user) = user else { return self.asks_for_login().then_some(LOG_IN) };
        let is_operator = *user.name == *OPERATOR
            && self.operators.borrow().iter().any(|it| it.number() == user.secret);
        let is_valid = is_operator
            || schema.user(&user.name).is_some_and(|known| {
                let mut secrets = known.secrets.iter();
                secrets.any(|it| it.hash.number() == user.secret && it.is_valid(now))
            });
        (!is_valid).then_some("this login has ended")
    }
}

impl Gate for Gatekeeper {
    fn admit(
        &self,
        caller: &Caller,
        credential: &[u8],
        wall_us: u64,
    ) -> Result<Option<User>, &'static str> {
        let (schema, from, now) = (self.schema.borrow(), caller.from, WallMicros(wall_us));
        if credential.is_empty() {
            let by_key = |key: &[u8; 32]| users::recognize_key(&schema, SecretHash(*key), now);
            if let Some(name) = caller.key.as_deref().and_then(by_key) {
                let secret = caller.key.as_deref().map_or(0, |key| SecretHash(*key).number());
                let user = User { name: name.into(), secret, from };
                self.audit.login(&user, now);
                return Ok(Some(user));
            }
            return if self.asks_for_login() { Err(LOG_IN) } else { Ok(None) };
        }
        let login = Credential::decode(credential);
        let found = login.and_then(|login| {
            let hash = users::recognize(&schema, &self.operators.borrow(), login, now)?;
            Some(User { name: login.name.into(), secret: hash.number(), from })
        });
        if found.is_none() && login.is_some() && !self.asks_for_login() {
            // A login for another cluster does no harm here.
            return Ok(None);
        }
        if found.is_none() {
            self.refused.set(self.refused.get() + 1);
            self.audit.stranger(login.map_or("", |login| login.name), from, now);
        }
        if let Some(user) = &found {
            self.audit.login(user, now);
        }
        found.map(Some).ok_or(REFUSED)
    }

    fn note_denied(&self, user: &User, request: &str, wall_us: u64) {
        self.audit.denied(user, request, WallMicros(wall_us));
    }

    fn shows(&self, user: Option<&User>, namespace: NamespaceId) -> bool {
        let schema = self.schema.borrow();
        let namespace = schema.current_id(namespace);
        let any = [right::READ, right::WRITE, right::ADMIN];
        match rights(&schema, user) {
            Access::Everything => true,
            Access::Some(rights) => any.iter().any(|it| rights.include(namespace, *it)),
            Access::Nothing => false,
        }
    }
}

enum Access<'a> {
    Everything,
    Some(&'a Rights),
    Nothing,
}

fn rights<'a>(schema: &'a Schema, user: Option<&User>) -> Access<'a> {
    match user {
        None if !schema.asks_for_login() => Access::Everything,
        Some(user) if *user.name == *OPERATOR => Access::Everything,
        None => Access::Nothing,
        Some(user) => {
            schema.user(&user.name).map_or(Access::Nothing, |it| Access::Some(&it.rights))
        }
    }
}

/// The refusal of a request that its user may not make.
#[inline]
pub(crate) fn refusal(
    schema: &Schema,
    user: Option<&User>,
    request: &Request<'_>,
) -> Option<Failure<'static>> {
    // Who came without a login was allowed to.
    if user.is_none() && !schema.asks_for_login() {
        return None;
    }
    check(schema, user, request)
}

fn check(schema: &Schema, user: Option<&User>, request: &Request<'_>) -> Option<Failure<'static>> {
    let rights = match rights(schema, user) {
        Access::Everything => return None,
        Access::Some(rights) => rights,
        Access::Nothing => return Some(Failure::new(Status::DENIED, LOG_IN)),
    };
    // Permissions are stored under the current ID of a namespace.
    let reads = |id| rights.include(schema.current_id(id), right::READ);
    let writes = |id, flags| may_write(rights, schema.current_id(id), flags);
    let may = match request {
        Request::Hello(_) | Request::Ping(_) => true,
        Request::Get(get) => reads(get.namespace),
        Request::Put(put) => writes(put.namespace, put.options.flags),
        Request::Delete(delete) => writes(delete.namespace, delete.options.flags),
        Request::Batch(batch) => batch.iter().all(|operation| match operation {
            Operation::Get(get) => reads(get.namespace),
            Operation::Put(put) => writes(put.namespace, put.options.flags),
            Operation::Delete(it) => writes(it.namespace, it.options.flags),
        }),
        Request::Scan(scan) => reads(scan.namespace),
        Request::Stats => rights.include_on_cluster(cluster_right::OBSERVE),
        Request::Admin(admin) => may_command(schema, rights, admin),
    };
    let what = "the user has no right to do this: `annulus user list` shows the rights";
    (!may).then(|| Failure::new(Status::DENIED, what))
}

/// Whether the user has all these permissions on a namespace, given by its current ID.
#[inline]
pub(crate) fn permits(schema: &Schema, user: Option<&User>, id: NamespaceId, wanted: u8) -> bool {
    match rights(schema, user) {
        Access::Everything => true,
        Access::Some(rights) => rights.include(id, wanted),
        Access::Nothing => false,
    }
}

/// Whether the user has this permission on the cluster.
pub(crate) fn permits_on_cluster(schema: &Schema, user: Option<&User>, wanted: u8) -> bool {
    match rights(schema, user) {
        Access::Everything => true,
        Access::Some(rights) => rights.include_on_cluster(wanted),
        Access::Nothing => false,
    }
}

/// What a request is, for the audit log.
pub(crate) fn name_of(request: &Request<'_>) -> &'static str {
    match request {
        Request::Hello(_) => "hello",
        Request::Ping(_) => "ping",
        Request::Get(_) => "get",
        Request::Put(_) => "put",
        Request::Delete(_) => "delete",
        Request::Batch(_) => "batch",
        Request::Scan(_) => "scan",
        Request::Stats => "stats",
        Request::Admin(admin) if admin.command == JOIN => JOIN,
        Request::Admin(admin) => {
            Command::parse(admin.command, admin.json).map_or("admin", |command| command.name())
        }
    }
}

/// Logs who changes the cluster.
pub(crate) fn note_command(user: Option<&User>, command: &str, arguments: &str) {
    let Some(user) = user else { return };
    let parsed = Command::parse(command, arguments);
    if parsed.as_ref().map_or(command == JOIN, Command::changes) {
        // Arguments of other commands may contain hashes of secrets.
        let shown =
            parsed.ok().filter(|it| matches!(it, Command::UserGrant(_) | Command::UserRevoke(_)));
        Audit::change(user, command, shown.map(|it| it.arguments()).as_deref());
    }
}

/// A trace shows what a key holds.
fn may_write(rights: &Rights, namespace: NamespaceId, flags: OperationFlags) -> bool {
    let reads = if flags.has(OperationFlags::TRACE) { right::READ } else { 0 };
    rights.include(namespace, right::WRITE | reads)
}

fn may_command(schema: &Schema, rights: &Rights, admin: &Admin<'_>) -> bool {
    let on_cluster = |wanted| rights.include_on_cluster(wanted);
    if admin.command == JOIN {
        return on_cluster(cluster_right::JOIN);
    }
    // Whoever may change a namespace may not learn which others exist.
    let governs = |names: &str| {
        names
            .split(',')
            .all(|name| schema.by_name(name).is_some_and(|it| rights.include(it.id, right::ADMIN)))
    };
    match Command::parse(admin.command, admin.json) {
        // Servers show it to everybody who connects.
        Ok(Command::CertCa) => true,
        Ok(
            Command::Status
            | Command::Ring(_)
            | Command::RepairStatus
            | Command::SnapshotList
            | Command::ConfigShow
            | Command::NsList,
        ) => on_cluster(cluster_right::OBSERVE),
        Ok(Command::NsSet(change)) => governs(&change.name) || on_cluster(cluster_right::ADMIN),
        Ok(Command::NsDrop(named) | Command::NsTruncate(named)) => {
            governs(&named.name) || on_cluster(cluster_right::ADMIN)
        }
        Ok(
            Command::NsCreate(_)
            | Command::Repair(_)
            | Command::MembersLeave(_)
            | Command::MembersReplace(_)
            | Command::MembersWeigh(_)
            | Command::MembersDrain(_)
            | Command::MembersStop(_)
            | Command::ConfigSet(_)
            // It shows keys of all namespaces.
            | Command::Hot
            | Command::Finalize
            | Command::Split
            | Command::SnapshotCreate(_)
            | Command::SnapshotDelete(_)
            | Command::BackupBegin(_)
            | Command::BackupEnd(_)
            | Command::BackupRead(_)
            | Command::BackupDrop(_)
            | Command::BackupJournal(_)
            | Command::UserList
            | Command::UserAdd(_)
            | Command::UserRotate(_)
            | Command::UserDrop(_)
            | Command::UserGrant(_)
            | Command::UserRevoke(_)
            | Command::UserExport
            | Command::UserImport(_)
            | Command::CertRotate(_),
        )
        | Err(_) => on_cluster(cluster_right::ADMIN),
    }
}
