//! Commands on strings: SET with its options, counters, parts.
//!
//! Invariant: a counter that cannot be read as a number, or would overflow, stays as it is.

use super::{Call, Data, Done, Entry, NO_FLOAT, NO_INTEGER, Refusal, SYNTAX, TOO_LONG, refuse};
use crate::expiry::Unit;
use crate::number::{Decimal, parse_integer};
use crate::request::Arguments;
use crate::table::Verb;

/// The options of SET.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetOptions {
    /// Only if the key is absent.
    pub if_absent: bool,
    /// Only if it is there.
    pub if_present: bool,
    /// Reply with the old value.
    pub gets: bool,
    /// Keep the old time of expiry.
    pub keeps_ttl: bool,
    /// The new one, in milliseconds since 2024-01-01.
    pub expiry_ms: Option<u64>,
}

fn expire_time(verb: &str, unit: Unit, text: &[u8], now_ms: u64) -> Result<u64, Refusal> {
    let invalid = || format!("ERR invalid expire time in '{verb}' command").into();
    match unit.moment(text, now_ms) {
        // Only a moment may lie in the past.
        Ok(moment) if !unit.is_moment && moment <= now_ms => Err(invalid()),
        Ok(_) if unit.is_moment && parse_integer(text).is_some_and(|it| it <= 0) => Err(invalid()),
        Ok(moment) => Ok(moment),
        Err(None) => refuse(NO_INTEGER),
        Err(Some(())) => Err(invalid()),
    }
}

impl SetOptions {
    /// Reads those of `SET key value ...`.
    ///
    /// # Errors
    /// The text of the reply.
    pub fn parse(arguments: &Arguments<'_>, now_ms: u64) -> Result<SetOptions, Refusal> {
        let (mut options, mut at) = (SetOptions::default(), 3);
        while at < arguments.len() {
            let name = arguments.get(at);
            at += 1;
            let is = |word: &[u8]| name.eq_ignore_ascii_case(word);
            match name {
                _ if is(b"NX") && !options.if_present => options.if_absent = true,
                _ if is(b"XX") && !options.if_absent => options.if_present = true,
                _ if is(b"GET") => options.gets = true,
                _ if is(b"KEEPTTL") && options.expiry_ms.is_none() => options.keeps_ttl = true,
                _ => {
                    let is_free = options.expiry_ms.is_none() && !options.keeps_ttl;
                    let unit = Unit::of_option(name).filter(|_| is_free && at < arguments.len());
                    let Some(unit) = unit else { return refuse(SYNTAX) };
                    options.expiry_ms = Some(expire_time("set", unit, arguments.get(at), now_ms)?);
                    at += 1;
                }
            }
        }
        Ok(options)
    }
}

/// The argument at this index as a value to store.
fn value_at(call: &Call<'_, '_>, index: usize) -> Result<Data, Refusal> {
    match call.arguments.get(index) {
        value if value.len() > call.size_max => refuse(TOO_LONG),
        value => Ok(Data::Text(value.to_vec())),
    }
}

/// MSET and MSETNX, whose keys are all the same. The last value is stored.
fn set_pairs(verb: Verb, entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    let count = call.arguments.len();
    if count.is_multiple_of(2) {
        let name = if verb == Verb::Mset { "mset" } else { "msetnx" };
        return Err(format!("ERR wrong number of arguments for '{name}' command").into());
    }
    let is_set = verb == Verb::Mset || entry.data == Data::Absent;
    if is_set {
        entry.renew(value_at(call, count - 1)?);
    }
    match verb {
        Verb::Mset => call.reply.simple("OK"),
        _ => call.reply.integer(i64::from(is_set)),
    }
    Ok(())
}

fn set(entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    let options = SetOptions::parse(&call.arguments, call.now_ms)?;
    let is_there = entry.data != Data::Absent;
    let old = if options.gets { entry.text()?.map(<[u8]>::to_vec) } else { None };
    let is_set = !(options.if_absent && is_there || options.if_present && !is_there);
    if is_set {
        let value = value_at(call, 2)?;
        match (options.keeps_ttl, options.expiry_ms) {
            (true, _) => entry.put(value),
            (false, None) => entry.renew(value),
            (false, Some(moment)) => {
                entry.put(value);
                entry.expire(moment);
            }
        }
    }
    match (options.gets, is_set) {
        (true, _) => call.reply.optional(old.as_deref()),
        (false, true) => call.reply.simple("OK"),
        (false, false) => call.reply.null(),
    }
    Ok(())
}

fn add(entry: &mut Entry, call: &mut Call<'_, '_>, by: Option<i64>) -> Done {
    let Some(by) = by else { return refuse(NO_INTEGER) };
    let Some(old) = entry.text()?.map_or(Some(0), parse_integer) else { return refuse(NO_INTEGER) };
    let Some(new) = old.checked_add(by) else {
        return refuse("ERR increment or decrement would overflow");
    };
    entry.put(Data::Text(new.to_string().into_bytes()));
    call.reply.integer(new);
    Ok(())
}

/// The part of a string from `first` to `last`, which count from the end if negative.
pub(super) fn part(size: usize, first: i64, last: i64) -> std::ops::Range<usize> {
    let size_i = i64::try_from(size).unwrap_or(i64::MAX);
    let place = |at: i64| if at < 0 { (size_i + at).max(0) } else { at };
    if first < 0 && last < 0 && first > last {
        return 0..0;
    }
    let (first, last) = (place(first), place(last).min(size_i - 1));
    match (usize::try_from(first), usize::try_from(last)) {
        (Ok(first), Ok(last)) if first <= last => first..last + 1,
        _ => 0..0,
    }
}

fn getex(entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    let value = entry.text()?.map(<[u8]>::to_vec);
    let is_there = value.is_some();
    match (call.arguments.len(), call.arguments.get(2)) {
        (2, _) => {}
        (3, option) if option.eq_ignore_ascii_case(b"persist") => {
            if is_there && entry.expiry_ms != 0 {
                entry.expire(0);
            }
        }
        (4, option) => {
            let Some(unit) = Unit::of_option(option) else { return refuse(SYNTAX) };
            let moment = expire_time("getex", unit, call.arguments.get(3), call.now_ms)?;
            match moment > call.now_ms {
                true if is_there => entry.expire(moment),
                false if is_there => entry.delete(),
                _ => {}
            }
        }
        _ => return refuse(SYNTAX),
    }
    call.reply.optional(value.as_deref());
    Ok(())
}

fn set_range(entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    let Some(at) = parse_integer(call.arguments.get(2)) else { return refuse(NO_INTEGER) };
    let Ok(at) = usize::try_from(at) else { return refuse("ERR offset is out of range") };
    let piece = call.arguments.get(3);
    let mut value = entry.text()?.map(<[u8]>::to_vec).unwrap_or_default();
    if !piece.is_empty() {
        if at.saturating_add(piece.len()) > call.size_max {
            return refuse(TOO_LONG);
        }
        if value.len() < at + piece.len() {
            value.resize(at + piece.len(), 0);
        }
        value[at..at + piece.len()].copy_from_slice(piece);
        call.reply.count(value.len());
        entry.put(Data::Text(value));
    } else {
        call.reply.count(value.len());
    }
    Ok(())
}

pub(super) fn execute(verb: Verb, entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    let arguments = call.arguments;
    let number = |index: usize| parse_integer(arguments.get(index));
    match verb {
        Verb::Set => set(entry, call)?,
        Verb::Get => call.reply.optional(entry.text()?),
        // One of several keys: what is no string is nothing.
        Verb::Mget => call.reply.optional(entry.text().ok().flatten()),
        Verb::Strlen => call.reply.count(entry.text()?.map_or(0, <[u8]>::len)),
        Verb::Getset => {
            let old = entry.text()?.map(<[u8]>::to_vec);
            entry.renew(value_at(call, 2)?);
            call.reply.optional(old.as_deref());
        }
        Verb::Getdel => {
            let old = entry.text()?.map(<[u8]>::to_vec);
            if old.is_some() {
                entry.delete();
            }
            call.reply.optional(old.as_deref());
        }
        Verb::Getex => getex(entry, call)?,
        Verb::Setnx | Verb::Mset | Verb::Msetnx => set_pairs(verb, entry, call)?,
        Verb::Setex | Verb::Psetex => {
            let is_seconds = verb == Verb::Setex;
            let name = if is_seconds { "setex" } else { "psetex" };
            let unit = Unit { is_seconds, is_moment: false };
            let moment = expire_time(name, unit, arguments.get(2), call.now_ms)?;
            entry.put(value_at(call, 3)?);
            entry.expire(moment);
            call.reply.simple("OK");
        }
        Verb::Incr => add(entry, call, Some(1))?,
        Verb::Decr => add(entry, call, Some(-1))?,
        Verb::Incrby => add(entry, call, number(2))?,
        Verb::Decrby => {
            let by = number(2);
            if by == Some(i64::MIN) {
                return refuse("ERR decrement would overflow");
            }
            add(entry, call, by.map(|by| -by))?;
        }
        Verb::Incrbyfloat => {
            let old = entry.text()?.map_or(Some(Decimal::Finite(0)), Decimal::parse);
            let (Some(old), Some(by)) = (old, Decimal::parse(arguments.get(2))) else {
                return refuse(NO_FLOAT);
            };
            let Some(new) = old.plus(by) else {
                return refuse("ERR increment would produce NaN or Infinity");
            };
            let text = new.to_string().into_bytes();
            call.reply.bulk(&text);
            entry.put(Data::Text(text));
        }
        Verb::Append => {
            let mut value = entry.text()?.map(<[u8]>::to_vec).unwrap_or_default();
            if value.len() + arguments.get(2).len() > call.size_max {
                return refuse(TOO_LONG);
            }
            value.extend_from_slice(arguments.get(2));
            call.reply.count(value.len());
            entry.put(Data::Text(value));
        }
        Verb::Setrange => set_range(entry, call)?,
        Verb::Getrange | Verb::Substr => {
            let (Some(first), Some(last)) = (number(2), number(3)) else {
                return refuse(NO_INTEGER);
            };
            let value = entry.text()?.unwrap_or_default();
            call.reply.bulk(&value[part(value.len(), first, last)]);
        }
        _ => return refuse("ERR this command is not carried out on a key"),
    }
    Ok(())
}
