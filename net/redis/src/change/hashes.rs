//! Commands on hashes.
//!
//! Invariant: a hash without fields is no key.

use super::{Call, Data, Done, Entry, NO_FLOAT, NO_INTEGER, Refusal, SYNTAX, TOO_LONG, refuse};
use crate::glob;
use crate::hash::Hash;
use crate::number::{Decimal, parse_integer};
use crate::table::Verb;

/// Most bytes of fields and values in a reply that may repeat them.
const REPLY_BYTES_MAX: usize = 32 << 20;

/// Refuses a reply with elements of these sizes before it is built, if it is too long.
fn check_reply_size(sizes: impl Iterator<Item = usize>) -> Done {
    if sizes.sum::<usize>() > REPLY_BYTES_MAX {
        return refuse("ERR the reply would exceed 32 MiB: request fewer fields");
    }
    Ok(())
}

/// Sets fields, unless the hash would become too long. Returns how many are new.
fn put(entry: &mut Entry, pairs: &[(&[u8], &[u8])], size_max: usize) -> Result<usize, Refusal> {
    let growth_max: usize = pairs.iter().map(|(field, value)| 8 + field.len() + value.len()).sum();
    if let Data::Hash(hash) = &mut entry.data
        && hash.size() + growth_max <= size_max
    {
        entry.is_changed = true;
        return Ok(hash.set_all(pairs));
    }
    // A refused command must leave the hash unchanged.
    let mut hash = entry.hash()?.cloned().unwrap_or_default();
    let added = hash.set_all(pairs);
    if hash.size() > size_max {
        return refuse(TOO_LONG);
    }
    entry.put(Data::Hash(hash));
    Ok(added)
}

fn set(verb: Verb, entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    let arguments = call.arguments;
    if !arguments.len().is_multiple_of(2) {
        let name = if verb == Verb::Hset { "hset" } else { "hmset" };
        return Err(format!("ERR wrong number of arguments for '{name}' command").into());
    }
    let pair = |at: usize| (arguments.get(at), arguments.get(at + 1));
    let pairs: Vec<_> = (2..arguments.len()).step_by(2).map(pair).collect();
    let added = put(entry, &pairs, call.size_max)?;
    match verb {
        Verb::Hset => call.reply.count(added),
        _ => call.reply.simple("OK"),
    }
    Ok(())
}

fn increase(verb: Verb, entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    let (field, by) = (call.arguments.get(2), call.arguments.get(3));
    if verb == Verb::Hincrby {
        let Some(by) = parse_integer(by) else { return refuse(NO_INTEGER) };
        let old = entry.hash()?.and_then(|hash| hash.get(field));
        let Some(old) = old.map_or(Some(0), parse_integer) else {
            return refuse("ERR hash value is not an integer");
        };
        let Some(new) = old.checked_add(by) else {
            return refuse("ERR increment or decrement would overflow");
        };
        put(entry, &[(field, new.to_string().as_bytes())], call.size_max)?;
        call.reply.integer(new);
        return Ok(());
    }
    let Some(by) = Decimal::parse(by) else { return refuse(NO_FLOAT) };
    if by == Decimal::Infinite {
        return refuse("ERR value is NaN or Infinity");
    }
    let old = entry.hash()?.and_then(|hash| hash.get(field));
    let Some(old) = old.map_or(Some(Decimal::Finite(0)), Decimal::parse) else {
        return refuse("ERR hash value is not a float");
    };
    let Some(new) = old.plus(by) else {
        return refuse("ERR increment would produce NaN or Infinity");
    };
    let text = new.to_string();
    put(entry, &[(field, text.as_bytes())], call.size_max)?;
    call.reply.bulk(text.as_bytes());
    Ok(())
}

fn random(hash: &Hash, call: &mut Call<'_, '_>) -> Done {
    let arguments = call.arguments;
    let fields: Vec<(&[u8], &[u8])> = hash.iter().collect();
    let mut rng = call.chance;
    let mut draw = |below: usize| {
        rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(rng >> 33).unwrap_or(0) % below.max(1)
    };
    if arguments.len() == 2 {
        let field = fields.get(draw(fields.len())).map(|(field, _)| *field);
        call.reply.optional(field);
        return Ok(());
    }
    let Some(count) = parse_integer(arguments.get(2)) else { return refuse(NO_INTEGER) };
    let with_values = match arguments.get(3) {
        b"" => false,
        option if option.eq_ignore_ascii_case(b"withvalues") && arguments.len() == 4 => true,
        _ => return refuse(SYNTAX),
    };
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let chosen: Vec<(&[u8], &[u8])> = if fields.is_empty() {
        Vec::new()
    } else if count < 0 {
        if wanted > 1 << 20 {
            return refuse("ERR value is out of range");
        }
        (0..wanted).map(|_| fields[draw(fields.len())]).collect()
    } else {
        let mut left = fields;
        for at in 0..wanted.min(left.len()) {
            let other = at + draw(left.len() - at);
            left.swap(at, other);
        }
        left.truncate(wanted);
        left
    };
    check_reply_size(
        chosen.iter().map(|(field, value)| field.len() + usize::from(with_values) * value.len()),
    )?;
    let is_resp3 = call.reply.is_resp3;
    call.reply.array(if with_values && !is_resp3 { 2 * chosen.len() } else { chosen.len() });
    for (field, value) in chosen {
        if with_values && is_resp3 {
            call.reply.array(2);
        }
        call.reply.bulk(field);
        if with_values {
            call.reply.bulk(value);
        }
    }
    Ok(())
}

/// All fields in one page: a hash is one value.
fn scan(hash: &Hash, call: &mut Call<'_, '_>) -> Done {
    let arguments = call.arguments;
    if parse_integer(arguments.get(2)).is_none() {
        return refuse("ERR invalid cursor");
    }
    let (mut pattern, mut at) = (&b"*"[..], 3);
    while at < arguments.len() {
        match arguments.get(at).to_ascii_uppercase().as_slice() {
            b"MATCH" if at + 1 < arguments.len() => pattern = arguments.get(at + 1),
            b"COUNT" if at + 1 < arguments.len() => match parse_integer(arguments.get(at + 1)) {
                Some(1..) => {}
                Some(_) => return refuse(SYNTAX),
                None => return refuse(NO_INTEGER),
            },
            _ => return refuse(SYNTAX),
        }
        at += 2;
    }
    let found: Vec<_> = hash.iter().filter(|(field, _)| glob::matches(pattern, field)).collect();
    call.reply.array(2);
    call.reply.bulk(b"0");
    call.reply.array(2 * found.len());
    for (field, value) in found {
        call.reply.bulk(field);
        call.reply.bulk(value);
    }
    Ok(())
}

pub(super) fn execute(verb: Verb, entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    let arguments = call.arguments;
    match verb {
        Verb::Hset | Verb::Hmset => return set(verb, entry, call),
        Verb::Hincrby | Verb::Hincrbyfloat => return increase(verb, entry, call),
        Verb::Hsetnx => {
            let is_new = entry.hash()?.is_none_or(|hash| hash.get(arguments.get(2)).is_none());
            if is_new {
                put(entry, &[(arguments.get(2), arguments.get(3))], call.size_max)?;
            }
            call.reply.integer(i64::from(is_new));
            return Ok(());
        }
        Verb::Hdel => {
            entry.hash()?;
            let mut removed = 0;
            if let Data::Hash(hash) = &mut entry.data {
                removed = hash.remove_all(&arguments.from(2).iter().collect());
                entry.is_changed |= removed > 0;
                if hash.is_empty() {
                    entry.delete();
                }
            }
            call.reply.count(removed);
            return Ok(());
        }
        _ => {}
    }
    let nothing = Hash::default();
    let hash = entry.hash()?.unwrap_or(&nothing);
    match verb {
        Verb::Hget => call.reply.optional(hash.get(arguments.get(2))),
        Verb::Hexists => call.reply.integer(i64::from(hash.get(arguments.get(2)).is_some())),
        Verb::Hlen => call.reply.count(hash.len()),
        Verb::Hstrlen => call.reply.count(hash.get(arguments.get(2)).map_or(0, <[u8]>::len)),
        Verb::Hmget => {
            let fields: Vec<&[u8]> = arguments.from(2).iter().collect();
            let values = hash.get_all(&fields);
            check_reply_size(values.iter().flatten().map(|value| value.len()))?;
            call.reply.array(values.len());
            values.into_iter().for_each(|value| call.reply.optional(value));
        }
        Verb::Hgetall => {
            call.reply.map(hash.len());
            for (field, value) in hash.iter() {
                call.reply.bulk(field);
                call.reply.bulk(value);
            }
        }
        Verb::Hkeys => {
            call.reply.array(hash.len());
            hash.iter().for_each(|(field, _)| call.reply.bulk(field));
        }
        Verb::Hvals => {
            call.reply.array(hash.len());
            hash.iter().for_each(|(_, value)| call.reply.bulk(value));
        }
        Verb::Hscan => return scan(hash, call),
        _ => return random(hash, call),
    }
    Ok(())
}
