//! Begins the commands of `extended.rs`. Scripts and commands on a key become changes; SCRIPT works on the caches
//! of all nodes.
//!
//! Invariant: a script reaches a change or a transaction only with its text, after that text has compiled on some
//! node. What happens to the cache afterwards does not affect it.

use std::sync::Arc;

use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_redis::change::{Call, Entry};
use annulus_redis::internal::extended::{ExtendedCommand, ExtendedVerb, KeyCountError};
use annulus_redis::internal::lookup::TableEntry;
use annulus_redis::internal::script::cache::{Origin, ShardScripts};
use annulus_redis::internal::script::{self, Digest, Reader, SourceError, Writes};
use annulus_redis::internal::started_ttl::StartedTtl;
use annulus_redis::reply::Reply;
use annulus_redis::request::{Arguments, OwnedArguments};
use annulus_redis::table::{COMMANDS, Verb};

use crate::accounting::timing::{Immediate, Label};
use crate::commands::redis::ScriptRequest;
use crate::context::Context;
use crate::delivery::answer::ConnectionKey;
use crate::frontend::access::{self, Action};
use crate::frontend::audit::{AuditedClient, Port, Subject};
use crate::frontend::reply_memory::ReplyKind;
use crate::redis::changes::change::{Change, ReplyContext};
use crate::redis::changes::key_command::KeyCommand;
use crate::redis::changes::turns::{ScriptClient, Waiter};
use crate::redis::commands::permissions::{
    authorize_extended, authorize_script_flush, authorize_slowlog,
};
use crate::redis::commands::{info, script_sharing};
use crate::redis::connection::quota;
use crate::redis::connection::session::{Access, RedisSession};
use crate::redis::connection::step::{ScriptsStep, Step};
use crate::redis::error::{CommandError, LOG_IN};
use crate::redis::slowlog::{Slowlog, SlowlogError};
use crate::redis::{Begun, RedisHandler, check_key, refuse};

/// Why a command has not begun. The text of each error is its reply.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(&'static str),
    #[error("{LOG_IN}")]
    NoLogin,
    #[error("ERR scripts are turned off on this node: start it with `--redis-scripts=true`")]
    Disabled,
    #[error("NOSCRIPT No matching script. Please use EVAL.")]
    NoScript,
    #[error("ERR unknown subcommand '{0}'. Try SCRIPT HELP.")]
    Subcommand(String),
    #[error("ERR SCRIPT FLUSH only support SYNC|ASYNC option")]
    FlushMode,
    #[error("NOTBUSY No scripts in execution right now.")]
    NotBusy,
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    KeyCount(#[from] KeyCountError),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Slowlog(#[from] SlowlogError),
}

/// Begins a command, or adds it to the transaction that is being gathered.
pub(crate) fn begin<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    connection: ConnectionKey,
    session: &mut RedisSession,
    command: &'static ExtendedCommand,
    arguments: Arguments<'_>,
    out: &mut Vec<u8>,
) -> Begun {
    if script::must_yield() && uses_lua(&mut handler.connections.scripts, command, arguments) {
        if !std::mem::replace(&mut session.awaits_turn, true) {
            let turns = &mut handler.connections.turns;
            turns.push(ScriptClient::Connection(connection), Waiter::Command(connection));
        }
        return Begun::Later;
    }
    let verb = ExtendedVerb::of(command);
    let begun = if !TableEntry::Extended(command).takes(arguments.len()) {
        Err(Refusal::Arity(command.name))
    } else if !handler.is_admitted(session, command.name) {
        Err(Refusal::NoLogin)
    } else if session.transaction.is_some() {
        queue(handler, session, command, arguments, out)
    } else if verb == ExtendedVerb::Script {
        manage(handler, session, arguments, out)
    } else if verb == ExtendedVerb::Slowlog {
        begin_slowlog(handler.cx, session, arguments)
    } else if verb == ExtendedVerb::Latency {
        session.reply(out, |reply| info::latency(arguments, reply));
        Ok(Begun::Yes)
    } else {
        execute(handler, session, command, arguments, out)
    };
    let begun = begun.unwrap_or_else(|refusal| refuse(session, out, &refusal.to_string()));
    if begun == Begun::Yes {
        session.requested_script = None;
    }
    begun
}

/// Whether beginning the command may compile or run a script. A script with a key runs later, and waits for its turn
/// there.
fn uses_lua(
    scripts: &mut Option<ShardScripts>,
    command: &ExtendedCommand,
    arguments: Arguments<'_>,
) -> bool {
    let is_keyless = ExtendedVerb::of(command).keys(arguments).is_ok_and(|keys| keys.is_empty());
    let is_cached = |it: &mut ShardScripts| it.find(Digest::of(arguments.get(1))).is_some();
    match ExtendedVerb::of(command) {
        ExtendedVerb::Delifeq
        | ExtendedVerb::Dump
        | ExtendedVerb::Restore
        | ExtendedVerb::Latency
        | ExtendedVerb::Slowlog => false,
        ExtendedVerb::Script => true,
        ExtendedVerb::Evalsha | ExtendedVerb::EvalshaRo => is_keyless,
        ExtendedVerb::Eval | ExtendedVerb::EvalRo => {
            is_keyless || !scripts.as_mut().is_some_and(is_cached)
        }
    }
}

/// Asks the other nodes for a script that is not in the cache, once for each command. Returns whether the command must
/// wait for that.
fn fetches<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &mut RedisSession,
    digest: &[u8],
) -> bool {
    let Some(digest) = Digest::parse(digest) else { return false };
    if cx.network.topology.is_alone() || session.requested_script == Some(digest) {
        return false;
    }
    if session.is_idle() {
        session.requested_script = Some(digest);
        let (request, reply) = (ScriptRequest::Find(digest.to_string()), Vec::new());
        session.enter_alone(Step::Scripts(Box::new(ScriptsStep { request, reply })));
    }
    true
}

/// Replies after the other nodes have repeated a change of the cache. The session is idle unless there are none.
fn share<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &mut RedisSession,
    request: ScriptRequest,
    out: &mut Vec<u8>,
    fill: impl FnOnce(&mut Reply<'_>),
) {
    if cx.network.topology.is_alone() {
        return session.reply(out, fill);
    }
    let mut reply = Vec::new();
    fill(&mut Reply { out: &mut reply, is_resp3: session.client.is_resp3 });
    session.enter_alone(Step::Scripts(Box::new(ScriptsStep { request, reply })));
}

/// The command of a change, with the permissions of the connection's user. `arguments` come from [`resolve`].
pub(crate) fn key_command<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &RedisSession,
    namespace: NamespaceId,
    arguments: Arguments<'_>,
) -> KeyCommand {
    let command = KeyCommand::decode(arguments).expect("the command was checked and resolved");
    let set = Action::Redis(&COMMANDS[Verb::Set as usize], namespace);
    match (&command, &session.client.user) {
        (KeyCommand::Script(Writes::Allowed | Writes::WithoutGrowth), Some(user))
            if access::check(&cx.schema, Some(user), set).is_err() =>
        {
            let namespace = cx.schema.get(namespace).map(|it| it.name.clone()).unwrap_or_default();
            let reader = Reader {
                name: user.name.to_string(),
                from: user.from,
                namespace,
                audit: audit_denied_write,
            };
            KeyCommand::Script(Writes::Denied(Arc::new(reader)))
        }
        _ => command,
    }
}

fn audit_denied_write(reader: &Reader, command: &str, wall: WallMicros) {
    let client = AuditedClient::new(Port::Redis, &reader.name, reader.from);
    client.denied(command, &format!("namespace:{}", reader.namespace), "requires write", wall);
}

/// The arguments that a change carries for the command: for a script, `eval` or `eval_ro` and its text.
fn resolve(
    scripts: &mut Option<ShardScripts>,
    command: &ExtendedCommand,
    arguments: Arguments<'_>,
) -> Result<OwnedArguments, Refusal> {
    let (is_digest, is_read_only) = match ExtendedVerb::of(command) {
        ExtendedVerb::Delifeq
        | ExtendedVerb::Dump
        | ExtendedVerb::Restore
        | ExtendedVerb::Latency
        | ExtendedVerb::Script
        | ExtendedVerb::Slowlog => {
            return Ok(arguments.to_owned());
        }
        ExtendedVerb::Eval => (false, false),
        ExtendedVerb::EvalRo => (false, true),
        ExtendedVerb::Evalsha => (true, false),
        ExtendedVerb::EvalshaRo => (true, true),
    };
    let scripts = scripts.as_mut().ok_or(Refusal::Disabled)?;
    ExtendedVerb::of(command).keys(arguments)?;
    let script = if is_digest {
        Digest::parse(arguments.get(1)).and_then(|it| scripts.find(it)).ok_or(Refusal::NoScript)?
    } else {
        scripts.load(arguments.get(1), Origin::Eval)?
    };
    let name: &[u8] = if is_read_only || script.is_read_only { b"eval_ro" } else { b"eval" };
    let mut resolved = OwnedArguments::default();
    [name, &script.text]
        .into_iter()
        .chain(arguments.from(2).iter())
        .for_each(|it| resolved.push(it));
    Ok(resolved)
}

fn queue<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    session: &mut RedisSession,
    command: &ExtendedCommand,
    arguments: Arguments<'_>,
    out: &mut Vec<u8>,
) -> Result<Begun, Refusal> {
    let scripts = &mut handler.connections.scripts;
    // Later commands of the transaction may name the script. EXEC reports an error of the text.
    if ExtendedVerb::of(command) == ExtendedVerb::Script
        && arguments.get(1).eq_ignore_ascii_case(b"load")
        && let Some(scripts) = scripts
    {
        drop(scripts.load(arguments.get(2), Origin::Load));
    }
    let resolved = match resolve(scripts, command, arguments) {
        Err(Refusal::NoScript) if fetches(handler.cx, session, arguments.get(1)) => {
            return Ok(Begun::Later);
        }
        // EXEC reports this error, as in Redis. If another client loaded the script before then, it would run outside
        // the change of the transaction, so the digest is dropped.
        Err(Refusal::NoScript) => {
            let mut unknown = OwnedArguments::default();
            ["evalsha", "", "0"].iter().for_each(|it| unknown.push(it.as_bytes()));
            unknown
        }
        resolved => resolved?,
    };
    Ok(handler.queue_command(session, resolved.as_ref(), out))
}

fn execute<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    session: &mut RedisSession,
    command: &'static ExtendedCommand,
    arguments: Arguments<'_>,
    out: &mut Vec<u8>,
) -> Result<Begun, Refusal> {
    let Some(namespace) = handler.database(session, session.client.database)? else {
        return Ok(Begun::Later);
    };
    authorize_extended(handler.cx, session, command, namespace)?;
    if let Some(outcome) =
        quota::check(handler, session, namespace, Some(TableEntry::Extended(command)), out)
    {
        return Ok(outcome);
    }
    let resolved = match resolve(&mut handler.connections.scripts, command, arguments) {
        Err(Refusal::NoScript) if fetches(handler.cx, session, arguments.get(1)) => {
            return Ok(Begun::Later);
        }
        resolved => resolved?,
    };
    let resolved = session.quota.restrict(resolved);
    let key_command = key_command(handler.cx, session, namespace, resolved.as_ref());
    let key = ExtendedVerb::of(command).keys(arguments)?.next().map(|at| arguments.get(at));
    key.map(check_key).transpose()?;
    let access = if key_command.writes() && key.is_some() { Access::Change } else { Access::Read };
    let kind = key.map_or(ReplyKind::Final, |_| access.reply_kind());
    // A script that only reads runs as soon as its value arrives, so a connection has only one in flight.
    let runs_alone = access == Access::Read && matches!(key_command, KeyCommand::Script(_));
    if (runs_alone && !session.is_idle()) || !handler.may_read(session, kind, out) {
        return Ok(Begun::Later);
    }
    let Some(key) = key else {
        session.quota.charge(|| quota::demand(1, arguments));
        let label = || Label::of_namespace("script", namespace);
        handler.cx.timings.count_immediate(Immediate::Script, label);
        let ReplyContext { now_ms, random, size_max, .. } = ReplyContext::of(handler.cx);
        session.reply(out, |reply| {
            let call =
                Call { arguments: resolved.as_ref(), now_ms, chance: random, size_max, reply };
            key_command.apply(&mut Entry::default(), call, &mut StartedTtl::default());
        });
        return Ok(Begun::Yes);
    };
    let (token, memory) = (handler.token(namespace, key), &handler.connections.memory);
    if !session.has_room_for_change(memory, token, access, resolved.size()) {
        return Ok(Begun::Later);
    }
    session.quota.charge(|| quota::demand(1, arguments));
    let change = Change::new(namespace, key, session.client.is_resp3);
    session.enter_change(token, change.with(key_command, resolved));
    Ok(Begun::Yes)
}

fn begin_slowlog<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    session: &mut RedisSession,
    arguments: Arguments<'_>,
) -> Result<Begun, Refusal> {
    let command = Slowlog::parse(arguments)?;
    authorize_slowlog(cx, session, command)?;
    if !session.is_idle() {
        return Ok(Begun::Later);
    }
    if command == Slowlog::Reset {
        let (user, from) = (session.client.user.as_ref(), session.client.caller.from);
        AuditedClient::of(Port::Redis, user, from).changed("slowlog|reset", &Subject::cluster());
    }
    session.enter_alone(Step::Slowlog(command));
    Ok(Begun::Yes)
}

/// Executes SCRIPT.
fn manage<D: Disk, R: Runtime>(
    handler: &mut RedisHandler<'_, D, R>,
    session: &mut RedisSession,
    arguments: Arguments<'_>,
    out: &mut Vec<u8>,
) -> Result<Begun, Refusal> {
    let scripts = handler.connections.scripts.as_mut().ok_or(Refusal::Disabled)?;
    let rest = arguments.from(2);
    match arguments.get(1).to_ascii_lowercase().as_slice() {
        b"load" if rest.len() != 1 => return Err(Refusal::Arity("script|load")),
        b"load" | b"flush" if !handler.cx.network.topology.is_alone() && !session.is_idle() => {
            return Ok(Begun::Later);
        }
        b"load" => {
            let digest = scripts.load(rest.get(0), Origin::Load)?.digest.to_string();
            let request = ScriptRequest::Load(script_sharing::encode(rest.get(0), Origin::Load));
            share(handler.cx, session, request, out, |reply| reply.bulk(digest.as_bytes()));
        }
        b"exists" if rest.is_empty() => return Err(Refusal::Arity("script|exists")),
        b"exists" => session.reply(out, |reply| {
            reply.array(rest.len());
            for digest in rest.iter().map(Digest::parse) {
                reply.integer(i64::from(digest.and_then(|it| scripts.find(it)).is_some()));
            }
        }),
        b"flush" => {
            let is_mode =
                |it: &[u8]| it.eq_ignore_ascii_case(b"sync") || it.eq_ignore_ascii_case(b"async");
            if rest.len() > 1 || !rest.iter().all(is_mode) {
                return Err(Refusal::FlushMode);
            }
            authorize_script_flush(handler.cx, session)?;
            scripts.flush();
            let (user, from) = (session.client.user.as_ref(), session.client.caller.from);
            AuditedClient::of(Port::Redis, user, from)
                .changed(Action::RedisScriptFlush.name(), &Subject::cluster());
            share(handler.cx, session, ScriptRequest::Flush, out, |reply| reply.simple("OK"));
        }
        // The limits end every script, and a shard reads no command while one runs.
        b"kill" => return Err(Refusal::NotBusy),
        b"help" => session.reply(out, |reply| {
            let lines = [
                "SCRIPT EXISTS <sha1> [<sha1> ...]",
                "SCRIPT FLUSH [ASYNC|SYNC]",
                "SCRIPT LOAD <script>",
            ];
            reply.array(lines.len());
            lines.iter().for_each(|line| reply.simple(line));
        }),
        _ => {
            let name = arguments.get(1);
            return Err(Refusal::Subcommand(
                String::from_utf8_lossy(&name[..name.len().min(128)]).into_owned(),
            ));
        }
    }
    Ok(Begun::Yes)
}
