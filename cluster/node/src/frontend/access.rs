//! Checks logins against the users of the schema, and defines the permission that each request needs.
//!
//! The rules are matches without wildcards: a new operation, Redis command or admin command does not compile until it
//! has one. `entry.rs` applies them, on the node to which the client is connected.
//!
//! Invariant: while there are no users and the node only listens on localhost, every client may do everything.
//! Otherwise each client has a login, and each admitted request has the permission that it needs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::Rc;

use annulus_engine::model::causality::ContextSecret;
use annulus_engine::model::{NamespaceId, WallMicros};
use annulus_net::login::{Credential, SECRET_SIZE, is_user_name};
use annulus_net::server_connection::{Caller, Gate, User};
use annulus_net::wire::batch::Batch;
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;
use annulus_redis::internal::extended::{ExtendedCommand, ExtendedVerb};
use annulus_redis::table::{self, Verb};

use crate::commands::AdminRequest;
use crate::frontend::audit::{AuditedClient, Port, Subject};
use crate::metadata::namespaces::{Namespace, Schema, Settings};
use crate::metadata::users::{self, OPERATOR, Rights, SecretHash, cluster_right, right};

const LOG_IN: &str = "this cluster requires a login: set ANNULUS_LOGIN to the login that `annulus user add` printed, or \
                      use `annulus login`. In a program, pass that login to the driver in place of the address";
const REVOKED: &str = "this login has expired or was revoked";
const REFUSED: &str = "unknown user, or wrong secret";
/// The reason in the audit log for a client that has sent no login.
pub(crate) const NO_LOGIN: &str = "no login";

/// Checks the logins of a shard's clients.
pub(crate) struct Authenticator {
    schema: RefCell<Rc<Schema>>,
    /// The secret of the cluster's contexts.
    contexts: ContextSecret,
    /// The secrets of the user who always exists.
    operators: RefCell<Vec<SecretHash>>,
    /// Whether clients need a login before there are users.
    is_guarded: Cell<bool>,
    /// Logins refused so far.
    refused: Cell<u64>,
}

impl std::fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gatekeeper").field("refused", &self.refused).finish_non_exhaustive()
    }
}

impl Authenticator {
    pub(crate) fn new(schema: Rc<Schema>, contexts: ContextSecret) -> Authenticator {
        let authenticator = Authenticator {
            schema: RefCell::new(Rc::clone(&schema)),
            contexts,
            operators: RefCell::default(),
            is_guarded: Cell::new(false),
            refused: Cell::new(0),
        };
        authenticator.set_schema(schema);
        authenticator
    }

    /// Asks for a login also before there are users.
    pub(crate) fn require_login(&self) {
        self.is_guarded.set(true);
    }

    fn requires_login(&self) -> bool {
        self.is_guarded.get() || self.schema.borrow().requires_login()
    }

    pub(crate) fn refused(&self) -> u64 {
        self.refused.get()
    }

    pub(crate) fn set_schema(&self, schema: Rc<Schema>) {
        self.operators.replace(users::operator_hashes(schema.secrets(), self.contexts));
        self.schema.replace(schema);
    }

    /// Checks a login and writes it to the audit log. `secret` is `None` if it does not have the form of a secret.
    pub(crate) fn log_in(
        &self,
        port: Port,
        from: Option<IpAddr>,
        name: &str,
        secret: Option<&[u8; SECRET_SIZE]>,
        now: WallMicros,
    ) -> Result<Option<User>, &'static str> {
        let (schema, client) = (self.schema.borrow(), AuditedClient::new(port, name, from));
        let login = secret.filter(|_| is_user_name(name)).map(|secret| Credential { name, secret });
        let operators = self.operators.borrow();
        if let Some(hash) = login.and_then(|it| users::recognize(&schema, &operators, it, now)) {
            client.logged_in(now);
            return Ok(Some(User { name: name.into(), secret: hash.number(), from }));
        }
        if login.is_some() && !self.requires_login() {
            // A login for another cluster does no harm here.
            return Ok(None);
        }
        self.refused.set(self.refused.get() + 1);
        let is_known = name == OPERATOR || schema.user(name).is_some();
        client
            .login_refused(if is_known { "wrong or expired secret" } else { "unknown user" }, now);
        Err(REFUSED)
    }

    /// Why a connected client may no longer be connected.
    pub(crate) fn has_ended(&self, user: Option<&User>, now: WallMicros) -> Option<&'static str> {
        let schema = self.schema.borrow();
        let Some(user) = user else { return self.requires_login().then_some(LOG_IN) };
        let is_operator = *user.name == *OPERATOR
            && self.operators.borrow().iter().any(|it| it.number() == user.secret);
        let is_valid = is_operator
            || schema.user(&user.name).is_some_and(|known| {
                let mut secrets = known.secrets.iter();
                secrets.any(|it| it.hash.number() == user.secret && it.is_valid(now))
            });
        (!is_valid).then_some(REVOKED)
    }
}

impl Gate for Authenticator {
    fn admit(
        &self,
        caller: &Caller,
        credential: &[u8],
        wall_us: u64,
    ) -> Result<Option<User>, &'static str> {
        let (from, now) = (caller.from, WallMicros(wall_us));
        if !credential.is_empty() {
            let login = Credential::decode(credential);
            let (name, secret) = login.map_or(("", None), |it| (it.name, Some(it.secret)));
            return self.log_in(Port::Native, from, name, secret, now);
        }
        let (schema, key) = (self.schema.borrow(), caller.key.as_deref().map(|it| SecretHash(*it)));
        if let Some(key) = key
            && let Some(name) = users::recognize_key(&schema, key, now)
        {
            AuditedClient::new(Port::Native, name, from).logged_in(now);
            return Ok(Some(User { name: name.into(), secret: key.number(), from }));
        }
        if !self.requires_login() {
            return Ok(None);
        }
        let reason = if key.is_some() { "unknown or expired certificate" } else { NO_LOGIN };
        AuditedClient::new(Port::Native, "", from).login_refused(reason, now);
        Err(LOG_IN)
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
        None if !schema.requires_login() => Access::Everything,
        Some(user) if *user.name == *OPERATOR => Access::Everything,
        None => Access::Nothing,
        Some(user) => {
            schema.user(&user.name).map_or(Access::Nothing, |it| Access::Some(&it.rights))
        }
    }
}

/// What a client wants to do.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Action<'a> {
    Operation(&'a Operation<'a>),
    /// Refused only if all its operations are. Otherwise each of them is checked when it begins.
    Batch(&'a Batch<'a>),
    Scan(NamespaceId),
    /// A page of the change feed.
    Changes(NamespaceId),
    Command(&'a AdminRequest),
    /// An admin command that could not be parsed.
    InvalidCommand,
    /// A whole Redis command in this database.
    Redis(&'a table::Command, NamespaceId),
    RedisExtended(&'a ExtendedCommand, NamespaceId),
    /// It removes the scripts of all users.
    RedisScriptFlush,
}

impl Action<'_> {
    /// The name in the audit log.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Action::Operation(Operation::Get(_)) => "get",
            Action::Operation(Operation::Put(put)) if put.delta().is_some() => "add",
            Action::Operation(Operation::Put(_)) => "put",
            Action::Operation(Operation::Delete(_)) => "delete",
            Action::Batch(_) => "batch",
            Action::Scan(_) => "scan",
            Action::Changes(_) => "changes",
            Action::Command(command) => command.name(),
            Action::InvalidCommand => "admin",
            Action::Redis(command, _) => command.name,
            Action::RedisExtended(command, _) => command.name,
            Action::RedisScriptFlush => "script|flush",
        }
    }

    /// What was refused to this user, for the audit log.
    pub(crate) fn refused_subject(self, schema: &Schema, user: Option<&User>) -> Subject {
        let namespace = match self {
            Action::Command(command) => return Subject::of_command(command),
            Action::InvalidCommand | Action::RedisScriptFlush => None,
            Action::Operation(operation) => Some(operation.namespace()),
            Action::Batch(batch) => batch
                .iter()
                .find(|operation| check(schema, user, Action::Operation(operation)).is_err())
                .map(|operation| operation.namespace()),
            Action::Scan(id)
            | Action::Changes(id)
            | Action::Redis(_, id)
            | Action::RedisExtended(_, id) => Some(id),
        };
        namespace.map_or_else(Subject::cluster, |id| Subject::of_namespace(schema, id))
    }
}

/// Why an action is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Denial {
    NoLogin,
    UserDropped,
    NoPermission(Permission),
}

/// A permission that a user lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    Read,
    Write,
    Govern,
    Observe,
    Join,
    Admin,
    /// No user has this one: the command is reserved for nodes.
    Node,
}

impl Permission {
    fn message(self) -> &'static str {
        macro_rules! message {
            ($name:literal, $scope:literal, $argument:literal) => {
                concat!(
                    "permission denied: this request requires the `",
                    $name,
                    "` permission",
                    $scope,
                    "; an administrator can grant it with `annulus user grant USER --",
                    $name,
                    $argument,
                    "`"
                )
            };
        }
        match self {
            Permission::Read => message!("read", " on the namespace", " NAMESPACE"),
            Permission::Write => message!("write", " on the namespace", " NAMESPACE"),
            Permission::Govern => message!("govern", " on the namespace", " NAMESPACE"),
            Permission::Observe => message!("observe", "", ""),
            Permission::Join => message!("join", "", ""),
            Permission::Admin => message!("admin", "", ""),
            Permission::Node => {
                "permission denied: only nodes of the cluster may send this command"
            }
        }
    }
}

impl Denial {
    /// The reason in the audit log.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Denial::NoLogin | Denial::UserDropped => NO_LOGIN,
            Denial::NoPermission(Permission::Read) => "requires read",
            Denial::NoPermission(Permission::Write) => "requires write",
            Denial::NoPermission(Permission::Govern) => "requires govern",
            Denial::NoPermission(Permission::Observe) => "requires observe",
            Denial::NoPermission(Permission::Join) => "requires join",
            Denial::NoPermission(Permission::Admin) => "requires admin",
            Denial::NoPermission(Permission::Node) => "reserved for nodes",
        }
    }

    pub(crate) fn failure(self) -> Failure<'static> {
        let what = match self {
            Denial::NoLogin => LOG_IN,
            Denial::UserDropped => REVOKED,
            Denial::NoPermission(missing) => missing.message(),
        };
        Failure::new(Status::DENIED, what)
    }
}

/// Checks that the user has the permissions for the action.
pub(crate) fn check(
    schema: &Schema,
    user: Option<&User>,
    action: Action<'_>,
) -> Result<(), Denial> {
    let rights = match rights(schema, user) {
        Access::Everything => return Ok(()),
        Access::Some(rights) => rights,
        Access::Nothing => return Err(user.map_or(Denial::NoLogin, |_| Denial::UserDropped)),
    };
    let on_namespace = |id, wanted: u8| {
        // Permissions are stored under the current ID of a namespace.
        let includes = |wanted| rights.include(schema.current_id(id), wanted);
        match () {
            () if includes(wanted) => Ok(()),
            () if !includes(wanted & right::WRITE) => Err(Permission::Write),
            () if !includes(wanted & right::READ) => Err(Permission::Read),
            () => Err(Permission::Govern),
        }
    };
    let may_execute = |operation: &Operation<'_>| {
        on_namespace(operation.namespace(), operation_permission(operation))
    };
    let satisfies = |rule, namespace| match rule {
        RedisRule::Open | RedisRule::Login => Ok(()),
        RedisRule::Database(wanted) => on_namespace(namespace, wanted),
    };
    let checked = match action {
        Action::Operation(operation) => may_execute(operation),
        Action::Batch(batch) if batch.iter().any(|it| may_execute(&it).is_ok()) => Ok(()),
        Action::Batch(batch) => batch.iter().try_for_each(|operation| may_execute(&operation)),
        Action::Scan(namespace) | Action::Changes(namespace) => {
            on_namespace(namespace, right::READ)
        }
        Action::Command(command) => check_command(schema, rights, command),
        Action::InvalidCommand | Action::RedisScriptFlush => {
            require(rights.include_on_cluster(cluster_right::ADMIN), Permission::Admin)
        }
        Action::Redis(command, namespace) => satisfies(redis_rule(command.verb), namespace),
        Action::RedisExtended(command, namespace) => {
            satisfies(extended_rule(ExtendedVerb::of(command)), namespace)
        }
    };
    checked.map_err(Denial::NoPermission)
}

fn require(is_granted: bool, permission: Permission) -> Result<(), Permission> {
    if is_granted { Ok(()) } else { Err(permission) }
}

/// Whether the user has this permission on the cluster.
pub(crate) fn permits_on_cluster(schema: &Schema, user: Option<&User>, wanted: u8) -> bool {
    match rights(schema, user) {
        Access::Everything => true,
        Access::Some(rights) => rights.include_on_cluster(wanted),
        Access::Nothing => false,
    }
}

/// The names of the namespaces whose keys the user may read.
pub(crate) fn readable_namespaces(schema: &Schema, user: Option<&User>) -> BTreeSet<String> {
    let readable = schema.iter().filter(|it| check(schema, user, Action::Scan(it.id)).is_ok());
    readable.map(|it| it.name.clone()).collect()
}

/// The permissions that an operation needs on its namespace.
fn operation_permission(operation: &Operation<'_>) -> u8 {
    let flags = match operation {
        Operation::Get(_) => return right::READ,
        Operation::Put(put) => put.options.flags,
        Operation::Delete(delete) => delete.options.flags,
    };
    // A trace and the sum of an ADD show the value of the key.
    if flags.has(OperationFlags::TRACE) || flags.has(OperationFlags::ADD) {
        right::WRITE | right::READ
    } else {
        right::WRITE
    }
}

fn check_command(
    schema: &Schema,
    rights: &Rights,
    command: &AdminRequest,
) -> Result<(), Permission> {
    let on_cluster = |wanted| rights.include_on_cluster(wanted);
    // A missing namespace is refused like any other, so that the user cannot find out which ones exist.
    let governs = |names: &str| {
        let is_governed =
            |name| schema.by_name(name).is_some_and(|it| rights.include(it.id, right::ADMIN));
        require(
            names.split(',').all(is_governed) || on_cluster(cluster_right::ADMIN),
            Permission::Govern,
        )
    };
    match command {
        // Every client receives this certificate, and a time, when it connects.
        AdminRequest::CertCa | AdminRequest::Clock => Ok(()),
        // Its reply has only the keys that the user may read.
        AdminRequest::Slow(query) if !query.reset => require(on_cluster(cluster_right::OBSERVE), Permission::Observe),
        AdminRequest::Stats
        | AdminRequest::Status
        | AdminRequest::Ring(_)
        | AdminRequest::RepairStatus
        | AdminRequest::SnapshotList
        | AdminRequest::ConfigShow
        | AdminRequest::NsList => require(on_cluster(cluster_right::OBSERVE), Permission::Observe),
        AdminRequest::MembersJoin(_)
        | AdminRequest::MembersRejoin(_)
        | AdminRequest::MembersPeers => require(on_cluster(cluster_right::JOIN), Permission::Join),
        AdminRequest::NsChange(change) if !change.creates && change.quota.is_none() => {
            governs(&change.name)?;
            // A quota counts data and requests before replication, so more replicas would multiply what it allows.
            let multiplies_quota = |name| {
                !schema.quota(name).is_unlimited()
                    && schema.by_name(name).is_some_and(|it| adds_replicas(it, &change.settings))
            };
            let is_within_quotas = !change.name.split(',').any(multiplies_quota);
            require(is_within_quotas || on_cluster(cluster_right::ADMIN), Permission::Admin)
        }
        AdminRequest::NsDrop(named)
        | AdminRequest::NsTruncate(named)
        | AdminRequest::RedisFlush(named) => governs(&named.name),
        AdminRequest::NsConvert(conversion) => governs(&conversion.name),
        // A quota protects other namespaces, so those who govern this one cannot change it.
        AdminRequest::NsChange(_)
        | AdminRequest::Repair(_)
        | AdminRequest::MembersLeave(_)
        | AdminRequest::MembersReplace(_)
        | AdminRequest::MembersWeigh(_)
        | AdminRequest::MembersDrain(_)
        | AdminRequest::MembersStop(_)
        | AdminRequest::ConfigSet(_)
        // It shows keys of all namespaces.
        | AdminRequest::Hot
        | AdminRequest::Slow(_)
        | AdminRequest::Finalize
        | AdminRequest::Split
        | AdminRequest::SnapshotCreate(_)
        | AdminRequest::SnapshotDelete(_)
        | AdminRequest::BackupBegin(_)
        | AdminRequest::BackupEnd(_)
        | AdminRequest::BackupRead(_)
        | AdminRequest::BackupDrop(_)
        | AdminRequest::UserList
        | AdminRequest::UserAdd(_)
        | AdminRequest::UserRotate(_)
        | AdminRequest::UserDrop(_)
        | AdminRequest::CertRotate(_)
        | AdminRequest::RedisCreate(_)
        | AdminRequest::Compact(_)
        | AdminRequest::CompactStatus
        | AdminRequest::MembersAddress(_)
        | AdminRequest::MembersRecover(_)
        | AdminRequest::Rebalance
        | AdminRequest::MapSet(_)
        | AdminRequest::MembersStay(_)
        | AdminRequest::UserGrant(_)
        | AdminRequest::UserRevoke(_)
        | AdminRequest::UserDropGuarded(_)
        | AdminRequest::UserRenew(_)
        | AdminRequest::UserExport
        | AdminRequest::UserImport(_)
        | AdminRequest::BackupUpload(_)
        | AdminRequest::BackupLoad(_)
        | AdminRequest::BackupJournal(_) => require(on_cluster(cluster_right::ADMIN), Permission::Admin),
        AdminRequest::AdoptSchema(_)
        | AdminRequest::Stopping
        | AdminRequest::ExtendGrace
        | AdminRequest::PlannedStop(_)
        | AdminRequest::WithdrawnStop(_)
        | AdminRequest::StopBefore(_)
        | AdminRequest::AcceptLoss
        | AdminRequest::Location
        | AdminRequest::StoredBytes
        | AdminRequest::LiveNodes
        | AdminRequest::RedisOptions
        | AdminRequest::NodeSlowLog(_)
        | AdminRequest::RedisScripts(_) => Err(Permission::Node),
    }
}

/// Whether the settings raise the namespace's number of replicas, in total or in a data centre.
fn adds_replicas(namespace: &Namespace, settings: &Settings) -> bool {
    let mut by_dc = settings.dc.iter().flatten();
    settings.n.is_some_and(|n| n > namespace.n)
        || by_dc.any(|(dc, count)| namespace.dc.get(dc).is_none_or(|before| count > before))
}

/// What a Redis command requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RedisRule {
    /// Nothing: it may be sent before the login.
    Open,
    /// A login, if authentication is enabled.
    Login,
    /// This permission on the database. A write that depends on the old value also needs `read`, which is checked
    /// when it reads.
    Database(u8),
}

#[inline]
pub(crate) fn redis_rule(verb: Verb) -> RedisRule {
    match verb {
        Verb::Auth | Verb::Hello | Verb::Quit | Verb::Reset => RedisRule::Open,
        Verb::Acl
        | Verb::Client
        | Verb::Cluster
        | Verb::Command
        | Verb::Config
        | Verb::Discard
        | Verb::Echo
        | Verb::Exec
        | Verb::Function
        | Verb::Info
        | Verb::Lastsave
        | Verb::Multi
        | Verb::Ping
        | Verb::Publish
        | Verb::Readonly
        | Verb::Readwrite
        | Verb::Role
        | Verb::Select
        | Verb::Subscribe
        | Verb::Time
        | Verb::Unwatch
        | Verb::Wait
        | Verb::Watch => RedisRule::Login,
        Verb::Bitcount
        | Verb::Bitpos
        | Verb::Dbsize
        | Verb::Exists
        | Verb::Expiretime
        | Verb::Get
        | Verb::Getbit
        | Verb::Getrange
        | Verb::Hexists
        | Verb::Hget
        | Verb::Hgetall
        | Verb::Hkeys
        | Verb::Hlen
        | Verb::Hmget
        | Verb::Hrandfield
        | Verb::Hscan
        | Verb::Hstrlen
        | Verb::Hvals
        | Verb::Keys
        | Verb::Memory
        | Verb::Mget
        | Verb::Object
        | Verb::Pexpiretime
        | Verb::Pttl
        | Verb::Randomkey
        | Verb::Scan
        | Verb::Strlen
        | Verb::Substr
        | Verb::Touch
        | Verb::Ttl
        | Verb::Type => RedisRule::Database(right::READ),
        Verb::Append
        | Verb::Copy
        | Verb::Decr
        | Verb::Decrby
        | Verb::Del
        | Verb::Expire
        | Verb::Expireat
        | Verb::Getdel
        | Verb::Getex
        | Verb::Getset
        | Verb::Hdel
        | Verb::Hincrby
        | Verb::Hincrbyfloat
        | Verb::Hmset
        | Verb::Hset
        | Verb::Hsetnx
        | Verb::Incr
        | Verb::Incrby
        | Verb::Incrbyfloat
        | Verb::Move
        | Verb::Mset
        | Verb::Msetnx
        | Verb::Persist
        | Verb::Pexpire
        | Verb::Pexpireat
        | Verb::Psetex
        | Verb::Rename
        | Verb::Renamenx
        | Verb::Set
        | Verb::Setbit
        | Verb::Setex
        | Verb::Setnx
        | Verb::Setrange
        | Verb::Unlink => RedisRule::Database(right::WRITE),
        Verb::Flushall | Verb::Flushdb => RedisRule::Database(right::ADMIN),
    }
}

pub(crate) fn extended_rule(verb: ExtendedVerb) -> RedisRule {
    match verb {
        // SLOWLOG is also checked as the admin command `slow`.
        ExtendedVerb::Latency | ExtendedVerb::Script | ExtendedVerb::Slowlog => RedisRule::Login,
        // The commands of a script are checked when it runs them.
        ExtendedVerb::Eval
        | ExtendedVerb::EvalRo
        | ExtendedVerb::Evalsha
        | ExtendedVerb::EvalshaRo => RedisRule::Database(right::READ),
        ExtendedVerb::Delifeq | ExtendedVerb::Restore => RedisRule::Database(right::WRITE),
        ExtendedVerb::Dump => RedisRule::Database(right::READ),
    }
}

#[cfg(test)]
mod tests {
    use annulus_redis::table::{COMMANDS, Class};

    use super::*;
    use crate::commands::SlowQuery;
    use crate::metadata::compression::Compression;
    use crate::metadata::users::StoredSecret;

    #[test]
    fn observer_sees_the_slow_log_with_only_readable_keys() {
        let mut schema = Schema::new(Compression::Lz4);
        schema.raise(2);
        let carts = schema.create("carts", &Settings::default(), Compression::Lz4).unwrap();
        let namespaces = [(carts, right::READ), (NamespaceId(0), right::WRITE)].into();
        let rights = Rights { cluster: cluster_right::OBSERVE, everywhere: 0, namespaces };
        let secret = StoredSecret { hash: SecretHash([1; 32]), until: WallMicros(0) };
        schema.add_user("shop", secret, rights, WallMicros(0)).unwrap();
        let user = User { name: "shop".into(), secret: secret.hash.number(), from: None };
        assert_eq!(readable_namespaces(&schema, Some(&user)), ["carts".to_owned()].into());
        let slow = |reset| {
            let command = AdminRequest::Slow(SlowQuery { reset, ..SlowQuery::default() });
            check(&schema, Some(&user), Action::Command(&command))
        };
        assert_eq!([false, true].map(slow), [Ok(()), Err(Denial::NoPermission(Permission::Admin))]);
    }

    #[test]
    fn add_needs_both_permissions() {
        use annulus_net::wire::{Ttl, WriteOptions, operation::Put};
        let options = WriteOptions { flags: OperationFlags::ADD, ..WriteOptions::default() };
        let (token, value) = (annulus_engine::model::Token::MIN, b"12345678".into());
        let add =
            Put { token, namespace: NamespaceId(0), key: b"k", value, ttl: Ttl::Never, options };
        assert_eq!(operation_permission(&Operation::Put(add)), right::READ | right::WRITE);
    }

    #[test]
    fn dropped_user_is_not_advised_to_log_in() {
        let user = User { name: "shop".into(), secret: 1, from: None };
        let checked =
            check(&Schema::new(Compression::Lz4), Some(&user), Action::Scan(NamespaceId(0)));
        assert_eq!(checked.map_err(Denial::failure), Err(Failure::new(Status::DENIED, REVOKED)));
    }

    /// The connection answers the commands of its class before any database is checked.
    #[test]
    fn redis_rules_agree_with_the_command_table() {
        for command in COMMANDS {
            let (name, is_on_data) = (command.name, command.class != Class::Connection);
            match redis_rule(command.verb) {
                RedisRule::Open | RedisRule::Login => assert!(!is_on_data, "{name}"),
                RedisRule::Database(wanted) => {
                    assert!(is_on_data, "{name}");
                    assert_eq!(wanted != right::READ, command.writes(), "{name}");
                }
            }
        }
    }
}
