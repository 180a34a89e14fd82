//! Commands on the time at which a key expires.
//!
//! Invariant: a time in the past deletes the key, and the reply is that of success.

use super::{Call, Data, Done, Entry, NO_INTEGER, refuse};
use crate::expiry::{Unit, to_unix_ms};
use crate::table::Verb;

/// The conditions of EXPIRE and its like.
#[derive(Default)]
struct Conditions {
    if_none: bool,
    if_some: bool,
    if_later: bool,
    if_earlier: bool,
}

fn conditions(call: &Call<'_, '_>) -> Result<Conditions, super::Refusal> {
    let mut it = Conditions::default();
    for option in call.arguments.from(3).iter() {
        match option.to_ascii_uppercase().as_slice() {
            b"NX" => it.if_none = true,
            b"XX" => it.if_some = true,
            b"GT" => it.if_later = true,
            b"LT" => it.if_earlier = true,
            _ => {
                let option = String::from_utf8_lossy(option);
                return Err(format!("ERR Unsupported option {option}").into());
            }
        }
    }
    if it.if_none && (it.if_some || it.if_later || it.if_earlier) {
        return refuse("ERR NX and XX, GT or LT options at the same time are not compatible");
    }
    if it.if_later && it.if_earlier {
        return refuse("ERR GT and LT options at the same time are not compatible");
    }
    Ok(it)
}

fn expire(verb: Verb, entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    let unit = Unit {
        is_seconds: matches!(verb, Verb::Expire | Verb::Expireat),
        is_moment: matches!(verb, Verb::Expireat | Verb::Pexpireat),
    };
    let it = conditions(call)?;
    let moment = match unit.moment(call.arguments.get(2), call.now_ms) {
        Ok(moment) => moment,
        Err(None) => return refuse(NO_INTEGER),
        Err(Some(())) => {
            let name = String::from_utf8_lossy(call.arguments.get(0)).to_lowercase();
            return Err(format!("ERR invalid expire time in '{name}' command").into());
        }
    };
    // Without a time a key lives for ever, which is later than any other.
    let old = if entry.expiry_ms == 0 { u64::MAX } else { entry.expiry_ms };
    let is_meant = entry.data != Data::Absent
        && !(it.if_none && old != u64::MAX)
        && !(it.if_some && old == u64::MAX)
        && !(it.if_later && moment <= old)
        && !(it.if_earlier && moment >= old);
    if is_meant {
        match moment > call.now_ms {
            true => entry.expire(moment),
            false => entry.delete(),
        }
    }
    call.reply.integer(i64::from(is_meant));
    Ok(())
}

pub(super) fn execute(verb: Verb, entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    let left = |unit: u64| match (&entry.data, entry.expiry_ms) {
        (Data::Absent, _) => -2,
        (_, 0) => -1,
        // Rounded, as Redis does.
        (_, at) => {
            let left = at.saturating_sub(call.now_ms);
            i64::try_from((left + unit / 2) / unit).unwrap_or(i64::MAX)
        }
    };
    let moment = |unit: i64| match (&entry.data, entry.expiry_ms) {
        (Data::Absent, _) => -2,
        (_, 0) => -1,
        (_, at) => to_unix_ms(at).saturating_add(unit / 2) / unit,
    };
    match verb {
        Verb::Ttl => call.reply.integer(left(1000)),
        Verb::Pttl => call.reply.integer(left(1)),
        Verb::Expiretime => call.reply.integer(moment(1000)),
        Verb::Pexpiretime => call.reply.integer(moment(1)),
        Verb::Persist => {
            let has_time = entry.data != Data::Absent && entry.expiry_ms != 0;
            if has_time {
                entry.expire(0);
            }
            call.reply.integer(i64::from(has_time));
        }
        _ => return expire(verb, entry, call),
    }
    Ok(())
}
