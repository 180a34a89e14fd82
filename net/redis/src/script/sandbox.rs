//! The global variables of scripts. `sandbox.lua` selects the functions that scripts may call.
//!
//! Invariant: every table that outlives a run is either unreachable for scripts, or an empty proxy that they cannot
//! change. So a script cannot leave anything for a later one.

use std::rc::Rc;

use mlua::{Function, Lua, Table, Value};

use crate::script::library::{self, CHUNK_NAME, SANDBOX_NAME, State};

/// Strings that must never be collected. Lua 5.1 does not protect the name of a chunk from the collector while it
/// compiles, and it creates the other strings where a failed allocation would end the process.
const PINNED_STRINGS: [&str; 4] = [
    CHUNK_NAME,
    "error in error handling",
    "C stack overflow",
    "cannot resume non-suspended coroutine",
];

/// The read-only global environment in which scripts run.
pub(super) struct Sandbox {
    /// The read-only proxy that scripts see as `_G`.
    pub(super) environment: Table,
    /// The table behind the proxy.
    pub(super) globals: Table,
    /// Lua's own `xpcall`.
    xpcall: Function,
    record_line: Function,
}

impl Sandbox {
    pub(super) fn new(lua: &Lua, state: &Rc<State>) -> mlua::Result<Sandbox> {
        lua.set_named_registry_value("pinned", PINNED_STRINGS)?;
        let natives = library::create(lua, state)?;
        let record_line = natives.get::<Table>("internal")?.get("record_line")?;
        let setup = lua.load(include_str!("sandbox.lua")).set_name(SANDBOX_NAME);
        let (environment, globals) = setup.call(natives)?;
        Ok(Sandbox { environment, globals, xpcall: lua.globals().get("xpcall")?, record_line })
    }

    /// Calls a script. Returns whether it succeeded, and its result or its error.
    pub(super) fn call(&self, script: &Function) -> mlua::Result<(bool, Value)> {
        self.xpcall.call((script, &self.record_line))
    }
}
