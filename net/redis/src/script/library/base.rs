//! Replacements for functions of Lua's base, table and math libraries. The originals would change read-only tables,
//! keep state between scripts, or loop over billions of indices without an instruction that the meter counts.

use mlua::{MultiValue, Result, Table, Value};

use crate::script::library::{Functions, NativeCall};
use crate::script::reply::truncate;

pub(super) const READ_ONLY: &str = "Attempt to modify a readonly table";
/// Most values on the stack of a C function in Lua 5.1.
pub(super) const RESULTS_MAX: usize = 8000;
/// Cost of reading one element of a table into Rust. Moving an element within Lua costs one step.
const ELEMENT_STEPS: usize = 8;

pub(super) const GLOBALS: Functions = &[
    ("collectgarbage", collect_garbage),
    ("gcinfo", |call| call.values_of(call.lua.used_memory() / 1024)),
    ("rawset", |call| {
        let table = writable_table(call)?;
        if call.get(1).is_nil() {
            return Err(mlua::Error::runtime("table index is nil"));
        }
        table.raw_set(call.get(1), call.get(2))?;
        call.values_of(table)
    }),
    ("unpack", unpack),
];

pub(super) const TABLE: Functions = &[("insert", insert), ("remove", remove)];

pub(super) const MATH: Functions = &[
    ("random", random),
    ("randomseed", |call| {
        call.state.random.set(call.integer(0)?.cast_unsigned());
        call.values_of(())
    }),
];

/// The first argument, for a function that bypasses `__newindex`.
fn writable_table<'a>(call: &'a NativeCall<'_>) -> Result<&'a Table> {
    let table = call.table(0)?;
    if call.state.protected.borrow().contains(&table.to_pointer()) {
        return Err(mlua::Error::runtime(READ_ONLY));
    }
    Ok(table)
}

fn length(table: &Table) -> i64 {
    i64::try_from(table.raw_len()).unwrap_or(0)
}

/// Charges for moving the elements from `position` up to `end`.
fn charge_moves(call: &NativeCall<'_>, position: i64, end: i64) -> Result<()> {
    call.state.meter.charge(usize::try_from(end.saturating_sub(position)).unwrap_or(0))
}

fn collect_garbage(call: &NativeCall<'_>) -> Result<MultiValue> {
    let option = if call.get(0).is_nil() { b"collect".to_vec() } else { call.bytes(0)?.to_vec() };
    match option.as_slice() {
        b"count" => call.values_of(call.lua.used_memory() as f64 / 1024.0),
        b"collect" | b"step" => {
            call.state.meter.charge_bytes(call.lua.used_memory())?;
            call.lua.gc_collect()?;
            if option == b"step" { call.values_of(true) } else { call.values_of(0) }
        }
        // These would affect later scripts.
        b"stop" | b"restart" | b"setpause" | b"setstepmul" => call.values_of(0),
        _ => Err(call.bad_argument(0, format!("invalid option '{}'", option.escape_ascii()))),
    }
}

fn unpack(call: &NativeCall<'_>) -> Result<MultiValue> {
    let table = call.table(0)?;
    let (first, last) = (call.integer_or(1, 1)?, call.integer_or(2, length(table))?);
    let count = usize::try_from(last.saturating_sub(first).saturating_add(1)).unwrap_or(0);
    if count >= RESULTS_MAX {
        return Err(call.error("too many results to unpack"));
    }
    call.state.meter.charge(ELEMENT_STEPS * (1 + count))?;
    (first..=last).map(|index| table.raw_get::<Value>(index)).collect()
}

fn insert(call: &NativeCall<'_>) -> Result<MultiValue> {
    let table = writable_table(call)?;
    let end = length(table) + 1;
    let (position, value) = match call.values.len() {
        2 => (end, call.get(1)),
        3 => (call.integer(1)?, call.get(2)),
        _ => return Err(call.error("wrong number of arguments to 'insert'")),
    };
    charge_moves(call, position, end)?;
    if (1..end).contains(&position) {
        table.raw_insert(position, value)?;
    } else {
        // Lua also accepts a position below 1, and moves the elements from there.
        for index in (position..end).rev() {
            call.state.meter.charge(ELEMENT_STEPS)?;
            table.raw_set(index + 1, table.raw_get::<Value>(index)?)?;
        }
        table.raw_set(position, value)?;
    }
    call.values_of(())
}

fn remove(call: &NativeCall<'_>) -> Result<MultiValue> {
    let table = writable_table(call)?;
    let last = length(table);
    let position = call.integer_or(1, last)?;
    if !(1..=last).contains(&position) {
        return call.values_of(());
    }
    let removed: Value = table.raw_get(position)?;
    charge_moves(call, position, last)?;
    table.raw_remove(position)?;
    call.values_of(removed)
}

fn random(call: &NativeCall<'_>) -> Result<MultiValue> {
    let fraction = (call.state.next_random() >> 11) as f64 / (1u64 << 53) as f64;
    let (low, high) = match call.values.len() {
        0 => return call.values_of(fraction),
        1 => (1, call.integer(0)?),
        2 => (call.integer(0)?, call.integer(1)?),
        _ => return Err(call.error("wrong number of arguments")),
    };
    if low > high {
        return Err(call.bad_argument(call.values.len() - 1, "interval is empty"));
    }
    call.values_of(truncate((fraction * (high as f64 - low as f64 + 1.0)).floor() + low as f64))
}
