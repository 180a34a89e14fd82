//! DUMP and RESTORE. They have no `Verb`, because that released type cannot gain variants.
//!
//! Invariant: a refused RESTORE leaves the entry unchanged.

use super::{Call, Data, Done, Entry, NO_INTEGER, SYNTAX, refuse};
use crate::expiry::Unit;
use crate::number::parse_integer;
use crate::rdb::payload;

/// Runs `DUMP key`.
pub fn dump(entry: &Entry, call: Call<'_, '_>) {
    call.reply.optional(payload::encode(&entry.data).as_deref());
}

/// Runs `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`.
pub fn restore(entry: &mut Entry, call: Call<'_, '_>) {
    match try_restore(entry, &call) {
        Ok(()) => call.reply.simple("OK"),
        Err(refusal) => call.reply.error(&refusal),
    }
}

fn try_restore(entry: &mut Entry, call: &Call<'_, '_>) -> Done {
    let (mut replaces, mut is_moment, mut has_usage) = (false, false, false);
    let mut options = call.arguments.from(4).iter();
    while let Some(option) = options.next() {
        match option.to_ascii_uppercase().as_slice() {
            b"REPLACE" => replaces = true,
            b"ABSTTL" => is_moment = true,
            // These only guide eviction, and Annulus evicts nothing.
            name @ (b"IDLETIME" | b"FREQ") if !has_usage => {
                match (name, parse_integer(options.next().ok_or(SYNTAX)?).ok_or(NO_INTEGER)?) {
                    (b"FREQ", ..0 | 256..) => {
                        return refuse("ERR Invalid FREQ value, must be >= 0 and <= 255");
                    }
                    (_, ..0) => return refuse("ERR Invalid IDLETIME value, must be >= 0"),
                    _ => has_usage = true,
                }
            }
            _ => return refuse(SYNTAX),
        }
    }
    let (exists, ttl) = (entry.data != Data::Absent, call.arguments.get(2));
    if exists && !replaces {
        return refuse("BUSYKEY Target key name already exists.");
    }
    let expiry_ms = match parse_integer(ttl).ok_or(NO_INTEGER)? {
        ..0 => return refuse("ERR Invalid TTL value, must be >= 0"),
        0 => None,
        _ => {
            let moment = Unit { is_seconds: false, is_moment }.moment(ttl, call.now_ms);
            Some(moment.map_err(|_| "ERR invalid expire time in 'restore' command")?)
        }
    };
    let data =
        payload::decode(call.arguments.get(3), call.size_max).map_err(|it| it.to_string())?;
    match expiry_ms {
        None => entry.renew(data),
        Some(moment) if moment > call.now_ms => {
            entry.put(data);
            entry.expire(moment);
        }
        Some(_) if exists => entry.delete(),
        Some(_) => {}
    }
    Ok(())
}
