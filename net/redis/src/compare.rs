//! Valkey's commands that compare the value first: `SET key value IFEQ old` and `DELIFEQ key old`.
//!
//! Invariant: if the key is absent or has another value, the entry is unchanged.

use crate::change::{Call, Data, Entry, SetOptions, WRONG_TYPE, apply};
use crate::request::{Arguments, OwnedArguments};
use crate::table::Verb;

/// Index of the first option of SET.
const FIRST_OPTION: usize = 3;

/// Runs SET, with or without IFEQ.
pub fn set(entry: &mut Entry, call: Call<'_, '_>) {
    let arguments = call.arguments;
    let is_ifeq = |at: &usize| arguments.get(*at).eq_ignore_ascii_case(b"IFEQ");
    // IFEQ as the last argument is a syntax error, like any unknown option.
    let Some(at) = (FIRST_OPTION..arguments.len().saturating_sub(1)).find(is_ifeq) else {
        return apply(Verb::Set, entry, call);
    };
    let others = without_pair(arguments, at);
    let options = match SetOptions::parse(&others.as_ref(), call.now_ms) {
        Ok(options) if !options.if_absent && !options.if_present => options,
        Ok(_) => return call.reply.error("ERR syntax error"),
        Err(refusal) => return call.reply.error(&refusal),
    };
    match &entry.data {
        Data::Text(old) if old == arguments.get(at + 1) => {
            apply(Verb::Set, entry, Call { arguments: others.as_ref(), ..call });
        }
        Data::Text(old) if options.gets => call.reply.bulk(old),
        Data::Text(_) | Data::Absent => call.reply.null(),
        Data::Hash(_) => call.reply.error(WRONG_TYPE),
    }
}

/// Runs DELIFEQ.
pub fn delete(entry: &mut Entry, call: Call<'_, '_>) {
    match &entry.data {
        Data::Text(old) if old == call.arguments.get(2) => apply(Verb::Del, entry, call),
        Data::Text(_) | Data::Absent => call.reply.integer(0),
        Data::Hash(_) => call.reply.error(WRONG_TYPE),
    }
}

fn without_pair(arguments: Arguments<'_>, at: usize) -> OwnedArguments {
    let mut others = OwnedArguments::default();
    arguments.iter().take(at).chain(arguments.from(at + 2).iter()).for_each(|it| others.push(it));
    others
}
