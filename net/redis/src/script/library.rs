//! The Lua functions that are written in Rust: how they are registered, read their arguments and raise errors.
//!
//! Invariant: a function charges the meter for work that is not constant, and checks the size of a result while it
//! builds it. Scripts never see mlua's error objects: [`error_value`] converts them to strings and tables.

mod base;
mod bit;
mod json;
mod msgpack;
mod pattern;
pub(super) mod redis;
mod string;
mod structs;

use std::cell::{Cell, RefCell};
use std::ffi::c_void;
use std::fmt::Display;
use std::rc::Rc;

use mlua::{BorrowedBytes, Error, IntoLuaMulti, Lua, MultiValue, Result, Table, Value};

use crate::script::causes::is_lua_out_of_memory;
use crate::script::library::redis::Target;
use crate::script::meter::{Abort, HOOK_INTERVAL_STEPS, Meter};
use crate::script::reply::{field_table, truncate};

/// The name of every script in error messages.
pub(super) const CHUNK_NAME: &str = "@user_script";
/// The name of `sandbox.lua` in error messages.
pub(super) const SANDBOX_NAME: &str = "@annulus_sandbox";
/// Largest string that a function builds outside the memory of Lua.
const BUFFER_BYTES_MAX: usize = 32 << 20;
/// Cost of a call of a Rust function.
const CALL_STEPS: usize = 8;
/// Cost of a caught error, for which mlua may have built a traceback.
const ERROR_STEPS: usize = 256;
/// The name in the registry of the value that [`Raised::Value`] stands for.
pub(super) const RAISED_VALUE: &str = "raised";

/// What the functions of a Lua state share.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) meter: Meter,
    pub(super) target: RefCell<Target>,
    /// The state of the random number generator.
    pub(super) random: Cell<u64>,
    /// The line at which the script failed.
    pub(super) error_line: Cell<Option<usize>>,
    /// The addresses of the read-only tables.
    protected: RefCell<Vec<*const c_void>>,
}

impl State {
    /// SplitMix64.
    fn next_random(&self) -> u64 {
        self.random.set(self.random.get().wrapping_add(0x9E37_79B9_7F4A_7C15));
        let mut bits = self.random.get();
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        bits ^ (bits >> 31)
    }
}

/// An error whose Lua value is not a string.
#[derive(Debug, thiserror::Error)]
enum Raised {
    /// The table `{err = text}`.
    #[error("{0}")]
    Reply(String),
    /// The value that the registry holds as [`RAISED_VALUE`].
    #[error("a Lua value")]
    Value,
}

type Native = fn(&NativeCall<'_>) -> Result<MultiValue>;
type Functions = &'static [(&'static str, Native)];

/// Returns a table with a table for each library.
pub(super) fn create(lua: &Lua, state: &Rc<State>) -> Result<Table> {
    let libraries = lua.create_table()?;
    let add = |library_name: &str, functions: Functions| {
        let library = lua.create_table()?;
        for &(name, function) in functions {
            let state = Rc::clone(state);
            let call =
                move |lua: &Lua, values| function(&NativeCall { lua, state: &state, name, values });
            library.set(name, lua.create_function(call)?)?;
        }
        libraries.set(library_name, &library).map(|()| library)
    };
    add("base", base::GLOBALS)?;
    add("bit", bit::FUNCTIONS)?;
    add("cjson", json::FUNCTIONS)?.set("null", Value::NULL)?;
    add("cmsgpack", msgpack::FUNCTIONS)?;
    add("internal", INTERNAL)?.set("HOOK_INTERVAL_STEPS", HOOK_INTERVAL_STEPS)?;
    add("math", base::MATH)?;
    redis::add_constants(&add("redis", redis::FUNCTIONS)?)?;
    add("string", string::FUNCTIONS)?;
    add("struct", structs::FUNCTIONS)?;
    add("table", base::TABLE)?;
    Ok(libraries)
}

/// The functions that only the sandbox calls.
const INTERNAL: Functions = &[
    ("caught", |call| {
        let value = error_value(call.lua, call.state, call.get(0).clone())?;
        call.state.meter.charge(ERROR_STEPS)?;
        call.values_of(value)
    }),
    ("charge", |call| {
        call.state.meter.charge(usize::try_from(call.integer(0)?).unwrap_or(0))?;
        Ok(MultiValue::new())
    }),
    ("gmatch", string::next_match),
    ("protect", |call| {
        call.state.protected.borrow_mut().push(call.table(0)?.to_pointer());
        Ok(MultiValue::new())
    }),
    ("record_line", |call| {
        // The script is at most a few frames above the function that failed.
        call.state.error_line.set((1..8).find_map(|level| script_line(call.lua, level)));
        call.values_of(call.get(0))
    }),
    ("refuse_global", |call| {
        let name = String::from_utf8_lossy(&call.bytes(1)?).into_owned();
        Err(call.error(format!("Script attempted to access nonexistent global variable '{name}'")))
    }),
    ("refuse_write", |call| Err(call.error(base::READ_ONLY))),
    ("set_replacer", |call| {
        call.lua.set_named_registry_value(string::REPLACER, call.get(0))?;
        Ok(MultiValue::new())
    }),
];

/// Converts a caught error to the value that a script sees. Fails if the error must end the script.
pub(super) fn error_value(lua: &Lua, state: &State, value: Value) -> Result<Value> {
    let mut error = match &value {
        Value::Error(error) => &**error,
        Value::String(text) if is_lua_out_of_memory(&text.as_bytes()) => {
            return Err(state.meter.abort(Abort::Memory));
        }
        Value::String(text) => {
            return match without_sandbox_line(&text.as_bytes()) {
                Some(rest) => lua.create_string(rest).map(Value::String),
                None => Ok(value.clone()),
            };
        }
        _ => return Ok(value),
    };
    while let Error::CallbackError { cause, .. } | Error::BadArgument { cause, .. } = error {
        error = cause;
    }
    state.meter.charge(1)?;
    match (error, error.downcast_ref()) {
        (Error::MemoryError(_), _) => Err(state.meter.abort(Abort::Memory)),
        (Error::RuntimeError(text), _) => {
            // mlua appends this to an error that Lua raises during a call from Rust.
            let text = text.split("\nstack traceback:").next().unwrap_or_default();
            lua.create_string(text).map(Value::String)
        }
        (_, Some(Raised::Reply(text))) => field_table(lua, "err", text.as_bytes()),
        (_, Some(Raised::Value)) => lua.named_registry_value(RAISED_VALUE),
        _ => lua.create_string(error.to_string()).map(Value::String),
    }
}

/// The rest of a message that starts with a line of `sandbox.lua`, which means nothing to the author of a script.
fn without_sandbox_line(message: &[u8]) -> Option<&[u8]> {
    let rest = message.strip_prefix(&SANDBOX_NAME.as_bytes()[1..])?;
    rest.splitn(2, |byte| *byte == b' ').nth(1)
}

/// The result of Lua's `type`.
fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        value => value.type_name(),
    }
}

/// The current line of the function at this level of the stack, if that function belongs to the script.
fn script_line(lua: &Lua, level: usize) -> Option<usize> {
    lua.inspect_stack(level, |frame| {
        frame.current_line().filter(|_| frame.source().source.as_deref() == Some(CHUNK_NAME))
    })?
}

/// A call of a library function. Arguments are counted from 0.
struct NativeCall<'a> {
    lua: &'a Lua,
    state: &'a State,
    name: &'static str,
    values: MultiValue,
}

impl NativeCall<'_> {
    fn get(&self, index: usize) -> &Value {
        self.values.get(index).unwrap_or(&Value::Nil)
    }

    /// A string, or a number as a string.
    fn bytes(&self, index: usize) -> Result<BorrowedBytes> {
        let text = self.lua.coerce_string(self.get(index).clone())?;
        text.map(|text| text.as_bytes()).ok_or_else(|| self.wrong_type(index, "string"))
    }

    /// A number, or a string as a number.
    fn number(&self, index: usize) -> Result<f64> {
        if let Value::String(text) = self.get(index) {
            self.state.meter.charge_bytes(text.as_bytes().len())?;
        }
        let number = self.lua.coerce_number(self.get(index).clone())?;
        number.ok_or_else(|| self.wrong_type(index, "number"))
    }

    fn integer(&self, index: usize) -> Result<i64> {
        self.number(index).map(truncate)
    }

    fn integer_or(&self, index: usize, default: i64) -> Result<i64> {
        if self.get(index).is_nil() { Ok(default) } else { self.integer(index) }
    }

    fn table(&self, index: usize) -> Result<&Table> {
        self.get(index).as_table().ok_or_else(|| self.wrong_type(index, "table"))
    }

    /// The results of the function.
    fn values_of(&self, results: impl IntoLuaMulti) -> Result<MultiValue> {
        self.state.meter.charge(CALL_STEPS)?;
        results.into_lua_multi(self.lua)
    }

    fn string(&self, bytes: &[u8]) -> Result<Value> {
        self.state.meter.charge_bytes(bytes.len())?;
        self.lua.create_string(bytes).map(Value::String)
    }

    /// Appends to a result that is not yet a Lua string, and so is not covered by the memory limit of Lua.
    fn append(&self, buffer: &mut Vec<u8>, bytes: &[u8]) -> Result<()> {
        if buffer.len() + bytes.len() > BUFFER_BYTES_MAX {
            return Err(self.state.meter.abort(Abort::Memory));
        }
        self.state.meter.charge_bytes(bytes.len())?;
        buffer.extend_from_slice(bytes);
        Ok(())
    }

    /// An error that names the calling line, like those of Lua's own functions.
    fn error(&self, text: impl Display) -> Error {
        Error::RuntimeError(match script_line(self.lua, 1) {
            Some(line) => format!("{}:{line}: {text}", &CHUNK_NAME[1..]),
            None => text.to_string(),
        })
    }

    fn bad_argument(&self, index: usize, problem: impl Display) -> Error {
        let is_method = self.lua.inspect_stack(0, |it| it.names().name_what == Some("method"));
        let number = index + usize::from(is_method != Some(true));
        self.error(format!("bad argument #{number} to '{}' ({problem})", self.name))
    }

    fn wrong_type(&self, index: usize, expected: &str) -> Error {
        let found = self.values.get(index).map_or("no value", type_name);
        self.bad_argument(index, format!("{expected} expected, got {found}"))
    }

    /// Raises any value as an error.
    fn raise(&self, value: Value) -> Error {
        let stored = self.lua.set_named_registry_value(RAISED_VALUE, value);
        stored.err().unwrap_or_else(|| Error::external(Raised::Value))
    }
}
