//! The library `redis`: runs commands on the entry of the script's key, and builds replies.
//!
//! Invariant: a command runs only if each key that it names is the script's key. The entry as it was before the first
//! write is kept until the run ends.

use annulus_model::WallMicros;
use annulus_model::timestamp::EPOCH_UNIX_MICROS;
use mlua::{Error, MultiValue, Result, Table, Value};

use crate::change::dump::{dump, restore};
use crate::change::{self, Call, Data, Entry};
use crate::compare;
use crate::extended::{ExtendedCommand, ExtendedVerb};
use crate::lookup::{self, TableEntry, may_grow};
use crate::reply::Reply;
use crate::request::{Arguments, OwnedArguments};
use crate::script::causes::is_unsupported_feature;
use crate::script::library::{BUFFER_BYTES_MAX, Functions, NativeCall, Raised};
use crate::script::meter::Abort;
use crate::script::reply::{self, field_table, format_double, number_of, text_field};
use crate::script::{Digest, Writes};
use crate::started_ttl::StartedTtl;
use crate::table::{Class, Command, Verb};

/// Cost of a command, besides that of its arguments, its reply and the value.
const COMMAND_STEPS: usize = 64;
/// A command may copy the whole value, which is faster than most work on bytes.
const VALUE_BYTES_PER_STEP: usize = 128;

pub(super) const FUNCTIONS: Functions = &[
    ("call", |call| {
        let result = run_command(call)?;
        match result.as_table().map(|table| text_field(table, "err")).transpose()?.flatten() {
            Some(text) => Err(raised(&text.to_string_lossy())),
            None => call.values_of(result),
        }
    }),
    ("error_reply", |call| match only_string(call) {
        Some(text) => call.values_of(field_table(call.lua, "err", &with_error_code(&text))?),
        None => wrong_arguments(call),
    }),
    ("log", log),
    ("pcall", |call| call.values_of(run_command(call)?)),
    // Only the result of a script is ever replicated.
    ("replicate_commands", |call| call.values_of(true)),
    ("setresp", |call| match call.integer(0)? {
        version @ (2 | 3) => {
            call.state.target.borrow_mut().is_resp3 = version == 3;
            call.values_of(())
        }
        _ => Err(raised("ERR RESP version must be 2 or 3.")),
    }),
    ("sha1hex", |call| {
        if call.values.len() != 1 {
            return Err(raised("ERR wrong number of arguments"));
        }
        let text = call.lua.coerce_string(call.get(0).clone())?.map(|text| text.as_bytes());
        let bytes = text.as_deref().unwrap_or_default();
        call.state.meter.charge_bytes(bytes.len())?;
        call.values_of(Digest::of(bytes).to_string())
    }),
    ("status_reply", |call| match only_string(call) {
        Some(text) => call.values_of(field_table(call.lua, "ok", &text)?),
        None => wrong_arguments(call),
    }),
];

pub(super) fn add_constants(library: &Table) -> Result<()> {
    for (level, name) in
        ["LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"].iter().enumerate()
    {
        library.set(*name, level)?;
    }
    library.set("REDIS_VERSION", "7.2.4")?;
    library.set("REDIS_VERSION_NUM", 0x07_02_04)
}

/// Why a command of a script is refused. The script can catch these, and the text of each is its reply.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("ERR Please specify at least one argument for this redis lib call")]
    NoArguments,
    #[error("ERR Lua redis lib command arguments must be strings or integers")]
    ArgumentType,
    #[error("ERR string exceeds maximum allowed size (value-size-max)")]
    ArgumentSize,
    #[error("ERR Unknown Redis command called from script")]
    Unknown,
    #[error("ERR Wrong number of args calling Redis command from script")]
    Arity,
    #[error("ERR This Redis command is not allowed from script")]
    NotAllowed,
    #[error("ERR Write commands are not allowed from read-only scripts.")]
    ReadOnly,
    #[error(
        "OOM storage quota exceeded: the script may only read and delete; delete keys, or raise the limit with \
         `annulus ns set --max-stored-bytes`"
    )]
    StorageQuota,
    #[error("NOPERM '{command}' needs the permission `write` on the namespace `{namespace}`")]
    NoPermission { command: &'static str, namespace: String },
}

/// Why a command of a script has not run.
#[derive(Debug, thiserror::Error)]
enum NotRun {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Aborted(#[from] Abort),
}

/// What the commands of a running script work on.
#[derive(Debug, Default)]
pub(crate) struct Target {
    key: Option<Vec<u8>>,
    entry: Entry,
    /// The entry before the first write.
    original: Option<Entry>,
    /// `None` between runs.
    writes: Option<Writes>,
    now_ms: u64,
    size_max: usize,
    /// Whether the script receives replies in RESP3. This does not depend on the client.
    pub(crate) is_resp3: bool,
    pub(crate) started: StartedTtl,
}

impl Target {
    pub(crate) fn new(
        key: Option<&[u8]>,
        writes: &Writes,
        entry: Entry,
        call: &Call<'_, '_>,
    ) -> Target {
        let (key, writes) = (key.map(<[u8]>::to_vec), Some(writes.clone()));
        let Call { now_ms, size_max, .. } = *call;
        let started = StartedTtl::default();
        Target { key, entry, original: None, writes, now_ms, size_max, is_resp3: false, started }
    }

    /// The entry with the writes of the script.
    pub(crate) fn commit(self) -> Entry {
        self.entry
    }

    /// The entry without them.
    pub(crate) fn roll_back(self) -> Entry {
        self.original.unwrap_or(self.entry)
    }

    fn value_steps(&self) -> usize {
        match &self.entry.data {
            Data::Absent => 0,
            Data::Text(bytes) => bytes.len() / VALUE_BYTES_PER_STEP,
            Data::Hash(hash) => hash
                .iter()
                .map(|(field, value)| 1 + (field.len() + value.len()) / VALUE_BYTES_PER_STEP)
                .sum(),
        }
    }

    fn run(&mut self, mut call: Call<'_, '_>) -> std::result::Result<(), NotRun> {
        let arguments = call.arguments;
        if arguments.is_empty() {
            return Err(Refusal::NoArguments.into());
        }
        let Some(entry) = lookup::find(arguments.get(0)) else {
            let name = String::from_utf8_lossy(arguments.get(0)).to_lowercase();
            return Err(match is_unsupported_feature(arguments) && name.len() < 32 {
                // Redis would run the command.
                true => Abort::Unsupported(name).into(),
                false => Refusal::Unknown.into(),
            });
        };
        if !entry.takes(arguments.len()) {
            return Err(Refusal::Arity.into());
        }
        let command = match entry {
            TableEntry::Plain(command) => command,
            TableEntry::Extended(command) => return self.run_extended(command, call),
        };
        if command.class == Class::Connection {
            return self.run_keyless(command, call);
        }
        if command.class == Class::Database {
            return Err(Abort::Unsupported(command.name.to_owned()).into());
        }
        command
            .keys(arguments.len())
            .try_for_each(|at| self.check_key(command.name, arguments.get(at)))?;
        if command.writes() {
            self.begin_write(command.name, arguments)?;
        }
        match command.verb {
            Verb::Set => compare::set(&mut self.entry, call),
            _ if command.class == Class::Keys => self.run_on_repeated_key(command, &mut call),
            verb => change::apply(verb, &mut self.entry, call),
        }
        Ok(())
    }

    fn run_extended(
        &mut self,
        command: &ExtendedCommand,
        call: Call<'_, '_>,
    ) -> std::result::Result<(), NotRun> {
        let arguments = call.arguments;
        let run: fn(&mut Entry, Call<'_, '_>) = match command.verb {
            ExtendedVerb::Delifeq => compare::delete,
            ExtendedVerb::Dump => |entry, call| dump(entry, call),
            ExtendedVerb::Restore => restore,
            _ => return Err(Refusal::NotAllowed.into()),
        };
        self.check_key(command.name, arguments.get(1))?;
        if command.class() == Some(Class::Key) {
            self.begin_write(command.name, arguments)?;
        }
        run(&mut self.entry, call);
        Ok(())
    }

    fn run_keyless(
        &self,
        command: &Command,
        call: Call<'_, '_>,
    ) -> std::result::Result<(), NotRun> {
        let Call { arguments, reply, .. } = call;
        match (command.verb, arguments.len()) {
            (Verb::Ping, 1) => reply.simple("PONG"),
            (Verb::Ping | Verb::Echo, 2) => reply.bulk(arguments.get(1)),
            (Verb::Ping, _) => reply.error("ERR wrong number of arguments for 'ping' command"),
            (Verb::Publish, _) => reply.integer(0),
            (Verb::Time, _) => {
                let unix_us = EPOCH_UNIX_MICROS + self.now_ms * 1000;
                reply.array(2);
                reply.bulk((unix_us / 1_000_000).to_string().as_bytes());
                reply.bulk((unix_us % 1_000_000).to_string().as_bytes());
            }
            (
                Verb::Cluster
                | Verb::Command
                | Verb::Info
                | Verb::Lastsave
                | Verb::Select
                | Verb::Wait,
                _,
            ) => {
                return Err(Abort::Unsupported(command.name.to_owned()).into());
            }
            _ => return Err(Refusal::NotAllowed.into()),
        }
        Ok(())
    }

    /// Runs a command that takes a list of keys, all of which are the script's key.
    fn run_on_repeated_key(&mut self, command: &Command, call: &mut Call<'_, '_>) {
        let Call { arguments, now_ms, chance: random, size_max, .. } = *call;
        let count = arguments.len() - 1;
        let is_present = self.entry.data != Data::Absent;
        let mut apply = |verb, arguments, reply: &mut Reply<'_>| {
            let call = Call { arguments, now_ms, chance: random, size_max, reply };
            change::apply(verb, &mut self.entry, call);
        };
        match command.verb {
            Verb::Exists | Verb::Touch => call.reply.count(if is_present { count } else { 0 }),
            Verb::Mget => {
                call.reply.array(count);
                for _ in 0..count {
                    // The caller aborts the script if the reply is larger than this.
                    if call.reply.out.len() <= BUFFER_BYTES_MAX {
                        apply(Verb::Mget, arguments, call.reply);
                    }
                }
            }
            Verb::Mset | Verb::Msetnx if count % 2 == 1 => {
                let name = command.name;
                call.reply.error(&format!("ERR wrong number of arguments for '{name}' command"));
            }
            // The last value wins. The argument before its key takes the place of the name.
            Verb::Mset => apply(Verb::Set, arguments.from(count - 2), call.reply),
            Verb::Msetnx => apply(Verb::Setnx, arguments.from(count - 2), call.reply),
            verb => apply(verb, arguments, call.reply),
        }
    }

    fn check_key(&self, command: &'static str, key: &[u8]) -> std::result::Result<(), Abort> {
        match &self.key {
            None => Err(Abort::UndeclaredKey(command)),
            Some(own) if own == key => Ok(()),
            Some(_) => Err(Abort::SecondKey(command)),
        }
    }

    fn begin_write(
        &mut self,
        command: &'static str,
        arguments: Arguments<'_>,
    ) -> std::result::Result<(), Refusal> {
        match &self.writes {
            Some(Writes::WithoutGrowth) if may_grow(command) => return Err(Refusal::StorageQuota),
            Some(Writes::Allowed | Writes::WithoutGrowth) => {}
            Some(Writes::ReadOnly) | None => return Err(Refusal::ReadOnly),
            Some(Writes::Denied(reader)) => {
                (reader.audit)(reader, command, WallMicros(self.now_ms * 1000));
                return Err(Refusal::NoPermission { command, namespace: reader.namespace.clone() });
            }
        }
        if arguments.from(2).iter().any(|argument| argument.len() > self.size_max) {
            return Err(Refusal::ArgumentSize);
        }
        self.original.get_or_insert_with(|| self.entry.clone());
        Ok(())
    }
}

/// Runs the command in the arguments, and returns its reply. An error reply is the table `{err = text}`.
fn run_command(call: &NativeCall<'_>) -> Result<Value> {
    let meter = &call.state.meter;
    let mut out = Vec::new();
    let ran = match command_arguments(call)? {
        None => Err(Refusal::ArgumentType.into()),
        Some(arguments) => {
            let mut target = call.state.target.borrow_mut();
            meter.charge(COMMAND_STEPS + target.value_steps())?;
            let (now_ms, size_max) = (target.now_ms, target.size_max);
            let reply = &mut Reply { out: &mut out, is_resp3: target.is_resp3 };
            let (arguments, random) = (arguments.as_ref(), call.state.next_random());
            let ran = target.run(Call { arguments, now_ms, chance: random, size_max, reply });
            let expiry_ms = target.entry.expiry_ms;
            ran.map(|()| target.started.note(arguments, now_ms, expiry_ms))
        }
    };
    match ran {
        Ok(()) if out.len() > BUFFER_BYTES_MAX => Err(meter.abort(Abort::Memory)),
        Ok(()) => {
            meter.charge_bytes(out.len())?;
            reply::read(call.lua, meter, &mut out.as_slice())
        }
        Err(NotRun::Refused(refusal)) => {
            field_table(call.lua, "err", refusal.to_string().as_bytes())
        }
        Err(NotRun::Aborted(abort)) => Err(meter.abort(abort)),
    }
}

/// `None` if an argument is neither a string nor a number.
fn command_arguments(call: &NativeCall<'_>) -> Result<Option<OwnedArguments>> {
    let mut arguments = OwnedArguments::default();
    for value in &call.values {
        let before = arguments.size();
        match (value, number_of(value)) {
            (Value::String(text), _) => arguments.push(&text.as_bytes()),
            (_, Some(number)) => arguments.push(format_double(number).as_bytes()),
            _ => return Ok(None),
        }
        call.state.meter.charge_bytes(arguments.size() - before)?;
        if arguments.size() > BUFFER_BYTES_MAX {
            return Err(call.state.meter.abort(Abort::Memory));
        }
    }
    Ok(Some(arguments))
}

fn raised(text: &str) -> Error {
    Error::external(Raised::Reply(text.to_owned()))
}

fn only_string(call: &NativeCall<'_>) -> Option<mlua::BorrowedBytes> {
    call.get(0).as_string().filter(|_| call.values.len() == 1).map(|text| text.as_bytes())
}

fn wrong_arguments(call: &NativeCall<'_>) -> Result<MultiValue> {
    call.values_of(field_table(call.lua, "err", b"ERR wrong number or type of arguments")?)
}

/// The first word of an error is its code. A single word gets the code `ERR`.
fn with_error_code(text: &[u8]) -> Vec<u8> {
    let mut text = text.strip_prefix(b"-").unwrap_or(text);
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    if text.contains(&b' ') { text.to_vec() } else { [b"ERR ", text].concat() }
}

/// Writes at the log level `debug`, whatever the level of the script, so that clients cannot flood the log.
fn log(call: &NativeCall<'_>) -> Result<MultiValue> {
    const SHOWN_BYTES_MAX: usize = 1024;
    if call.values.len() < 2 {
        return Err(raised("ERR redis.log() requires two arguments or more."));
    }
    if !(0..=3).contains(&call.integer(0)?) {
        return Err(raised("ERR Invalid log level."));
    }
    call.state.meter.charge(COMMAND_STEPS + call.values.len())?;
    if tracing::enabled!(tracing::Level::DEBUG) {
        let words = (1..call.values.len()).filter_map(|index| call.bytes(index).ok());
        let bytes = words.flat_map(|word| [&word[..], b" "].concat()).take(SHOWN_BYTES_MAX);
        let text = bytes.collect::<Vec<u8>>().trim_ascii_end().escape_ascii().to_string();
        tracing::debug!(text, "message of a script");
    }
    call.values_of(())
}
