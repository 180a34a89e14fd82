//! Runs scripts. Each shard has one Lua state, which it creates on first use and which keeps the compiled scripts.
//!
//! Invariant: between runs, the state holds nothing that a script can observe. A state that has grown is discarded,
//! which returns its memory.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use mlua::chunk::ChunkMode;
use mlua::state::{GcIncParams, GcMode};
use mlua::{Function, HookTriggers, Lua, LuaOptions, RegistryKey, StdLib, Value, VmState};

use crate::change::{Call, Entry};
use crate::error_code::ErrorCode;
use crate::extended::script_keys;
use crate::reply::Reply;
use crate::request::Arguments;
use crate::script::library::redis::Target;
use crate::script::library::{CHUNK_NAME, RAISED_VALUE, State, error_value};
use crate::script::meter::{Abort, HOOK_INTERVAL_STEPS, STEPS_MAX};
use crate::script::reply::{self, text_field};
use crate::script::sandbox::Sandbox;
use crate::script::{CpuClock, Digest, Ending, SourceError, Writes, split_shebang};
use crate::started_ttl::StartedTtl;

/// Above this size of the heap, single instructions can be slow, so each call of the hook reads the clock.
const LARGE_HEAP_BYTES: usize = 512 << 10;
/// Largest heap that is kept between runs.
const KEPT_HEAP_BYTES_MAX: usize = 4 << 20;
/// A script may allocate this much, or [`VALUES_IN_MEMORY`] values of the largest size if that is more.
const MEMORY_BYTES: usize = 16 << 20;
const VALUES_IN_MEMORY: usize = 8;
/// After scripts have taken so many steps in one loop iteration, further scripts wait for the next iteration.
const ITERATION_STEPS: usize = 500_000;
/// Scripts that cannot wait, such as those of one transaction, are refused after so many steps in one iteration.
pub const ITERATION_STEPS_MAX: usize = 4 * STEPS_MAX;
const NOT_STARTED: &str =
    "TRYAGAIN the script was not started: earlier scripts have used up the shard's time";
/// Cost of starting a script.
const START_STEPS: usize = 100;
/// Cost of compiling one byte.
const COMPILE_STEPS: usize = 8;

thread_local! {
    static INTERPRETER: RefCell<Option<Interpreter>> = const { RefCell::new(None) };
    static CLOCK: Cell<Option<CpuClock>> = const { Cell::new(None) };
    /// The steps of all scripts since the loop iteration began.
    static STEPS: Cell<usize> = const { Cell::new(0) };
    /// The refused scripts that the shard's metrics do not include yet.
    static REFUSED: Cell<u64> = const { Cell::new(0) };
    static HAS_LOGGED_REFUSAL: Cell<bool> = const { Cell::new(false) };
}

pub(super) fn set_clock(clock: Option<CpuClock>) {
    CLOCK.set(clock);
}

/// Lets scripts run again.
#[inline]
pub fn begin_iteration() {
    STEPS.set(0);
}

/// Whether the shard should serve its other requests before it starts another script.
#[inline]
pub fn must_yield() -> bool {
    STEPS.get() >= ITERATION_STEPS
}

/// The number of scripts since the last call that needed another key or an unsupported command.
#[inline]
pub fn take_refused_count() -> u64 {
    REFUSED.take()
}

/// Libraries often hide such an error, for example when they renew a lock in the background.
fn count_refusal(digest: Digest, reason: &Abort) {
    REFUSED.set(REFUSED.get() + 1);
    if !HAS_LOGGED_REFUSAL.replace(true) {
        tracing::warn!(
            script = %digest,
            %reason,
            "refused a Redis script; libraries that depend on such scripts, as Redisson's locks do, are not safe to use"
        );
    }
}

/// Checks that a script compiles.
pub(super) fn compile(digest: Digest, text: &[u8]) -> Result<(), SourceError> {
    with_interpreter(|interpreter| interpreter.function(digest, text).map(drop)).map_err(|error| {
        SourceError::Syntax(match error {
            mlua::Error::SyntaxError { message, .. } => message,
            error => error.to_string(),
        })
    })
}

/// Runs `EVAL text count key... argument...` on the entry of its first key, and appends one reply.
pub fn run(
    writes: &Writes,
    entry: &mut Entry,
    mut call: Call<'_, '_>,
    started: &mut StartedTtl,
) -> Ending {
    if STEPS.get() >= ITERATION_STEPS_MAX {
        call.reply.error(NOT_STARTED);
        return Ending::NotStarted;
    }
    let keys = match script_keys(call.arguments) {
        Ok(keys) => keys,
        Err(error) => {
            call.reply.error(&error.to_string());
            return Ending::Completed;
        }
    };
    let text = call.arguments.get(1);
    let digest = Digest::of(text);
    let ran = with_interpreter(|interpreter| {
        let function = interpreter.function(digest, text)?;
        Ok(interpreter.run(
            &Invocation { function, digest, keys, writes },
            entry,
            &mut call,
            started,
        ))
    });
    ran.unwrap_or_else(|error| {
        call.reply.error(&format!("ERR cannot start the script: {error}"));
        Ending::Aborted
    })
}

/// One run of a script.
struct Invocation<'a> {
    function: Function,
    digest: Digest,
    /// The indices of the keys among the arguments.
    keys: Range<usize>,
    writes: &'a Writes,
}

fn with_interpreter<T>(work: impl FnOnce(&mut Interpreter) -> mlua::Result<T>) -> mlua::Result<T> {
    let mut interpreter = INTERPRETER.take().map_or_else(Interpreter::new, Ok)?;
    let result = work(&mut interpreter);
    if interpreter.lua.used_memory() <= KEPT_HEAP_BYTES_MAX {
        INTERPRETER.set(Some(interpreter));
    }
    result
}

struct Interpreter {
    state: Rc<State>,
    sandbox: Sandbox,
    compiled: BTreeMap<Digest, RegistryKey>,
    lua: Lua,
}

impl Interpreter {
    fn new() -> mlua::Result<Interpreter> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
        let state = Rc::new(State::default());
        let sandbox = Sandbox::new(&lua, &state)?;
        // Garbage counts towards the memory limit, and the small steps of Lua's collector fall behind a script that
        // creates large strings. With a multiplier of 0, Lua collects all garbage whenever the heap has doubled.
        lua.gc_set_mode(GcMode::Incremental(GcIncParams::default().step_multiplier(0)));
        let triggers = HookTriggers::new().every_nth_instruction(HOOK_INTERVAL_STEPS.into());
        let hooked = Rc::clone(&state);
        // Coroutines inherit only a global hook.
        lua.set_global_hook(triggers, move |lua, _| {
            hooked.meter.charge(HOOK_INTERVAL_STEPS.into())?;
            if lua.used_memory() > LARGE_HEAP_BYTES {
                hooked.meter.check()?;
            }
            Ok(VmState::Continue)
        })?;
        Ok(Interpreter { state, sandbox, compiled: BTreeMap::new(), lua })
    }

    fn function(&mut self, digest: Digest, text: &[u8]) -> mlua::Result<Function> {
        if let Some(key) = self.compiled.get(&digest) {
            return self.lua.registry_value(key);
        }
        STEPS.set(STEPS.get().saturating_add(COMPILE_STEPS * text.len()));
        let chunk =
            self.lua.load(split_shebang(text).1).set_name(CHUNK_NAME).set_mode(ChunkMode::Text);
        let function = chunk.set_environment(self.sandbox.environment.clone()).into_function()?;
        self.compiled.insert(digest, self.lua.create_registry_value(&function)?);
        Ok(function)
    }

    fn run(
        &self,
        invocation: &Invocation<'_>,
        entry: &mut Entry,
        call: &mut Call<'_, '_>,
        started: &mut StartedTtl,
    ) -> Ending {
        let state = &self.state;
        state.meter.reset(CLOCK.get());
        state.random.set(call.chance);
        state.error_line.set(None);
        let key = invocation.keys.clone().next().map(|at| call.arguments.get(at));
        state.target.replace(Target::new(key, invocation.writes, std::mem::take(entry), call));
        let begin = call.reply.out.len();
        let result = self.execute(invocation, call);
        if result.and(self.clean_up()).is_err() {
            // Outside the script itself, only allocations can fail.
            state.meter.abort(Abort::Memory);
        }
        STEPS.set(STEPS.get().saturating_add(START_STEPS + state.meter.effort()));
        let target = state.target.take();
        let is_over_quota = matches!(invocation.writes, Writes::WithoutGrowth)
            && ErrorCode::of(&call.reply.out[begin..]) == Some(ErrorCode::OverQuota);
        match state.meter.aborted() {
            // Clients take this error to mean that nothing has changed.
            None if is_over_quota => *entry = target.roll_back(),
            None => {
                started.extend(target.started);
                *entry = target.commit();
            }
            Some(abort) => {
                if matches!(
                    abort,
                    Abort::SecondKey(_) | Abort::UndeclaredKey(_) | Abort::Unsupported(_)
                ) {
                    count_refusal(invocation.digest, &abort);
                }
                *entry = target.roll_back();
                call.reply.out.truncate(begin);
                let text = format!("ERR {abort}; nothing was written.");
                self.reply_error(&text, invocation.digest, call.reply);
                return Ending::Aborted;
            }
        }
        Ending::Completed
    }

    fn execute(&self, invocation: &Invocation<'_>, call: &mut Call<'_, '_>) -> mlua::Result<()> {
        let Invocation { function, digest, keys, .. } = invocation;
        let (lua, state) = (&self.lua, &*self.state);
        let memory_bytes = MEMORY_BYTES.max(VALUES_IN_MEMORY * call.size_max);
        lua.set_memory_limit(lua.used_memory() + memory_bytes)?;
        self.set_list("KEYS", call.arguments.from(keys.start), keys.len())?;
        self.set_list("ARGV", call.arguments.from(keys.end), usize::MAX)?;
        let (is_ok, value) = self.sandbox.call(function)?;
        if is_ok {
            let is_resp3 = state.target.borrow().is_resp3;
            return reply::write(&value, is_resp3, &state.meter, call.reply);
        }
        let text = match error_value(lua, state, value)? {
            Value::Table(table) => match text_field(&table, "err")? {
                Some(text) => text.to_string_lossy(),
                None => "ERR unknown error".to_owned(),
            },
            Value::Boolean(value) => format!("ERR {value}"),
            value => match lua.coerce_string(value.clone())? {
                Some(text) => format!("ERR {}", text.to_string_lossy()),
                None => format!("ERR {}", value.type_name()),
            },
        };
        self.reply_error(&text, *digest, call.reply);
        Ok(())
    }

    fn set_list(&self, name: &str, arguments: Arguments<'_>, count: usize) -> mlua::Result<()> {
        let list = self.lua.create_table_with_capacity(count.min(arguments.len()), 0)?;
        for (index, argument) in (1..).zip(arguments.iter().take(count)) {
            self.state.meter.charge(1)?;
            list.raw_seti(index, self.lua.create_string(argument)?)?;
        }
        self.sandbox.globals.raw_set(name, list)
    }

    fn clean_up(&self) -> mlua::Result<()> {
        self.lua.set_memory_limit(0)?;
        // An aborted script may have left an error value there.
        self.lua.unset_named_registry_value(RAISED_VALUE)?;
        ["KEYS", "ARGV"].iter().try_for_each(|name| self.sandbox.globals.raw_set(*name, Value::Nil))
    }

    fn reply_error(&self, text: &str, digest: Digest, reply: &mut Reply<'_>) {
        let line = self.state.error_line.get().map(|line| format!(", on {CHUNK_NAME}:{line}"));
        reply.error(&format!("{text} script: {digest}{}.", line.unwrap_or_default()));
    }
}
