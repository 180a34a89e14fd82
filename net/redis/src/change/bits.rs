//! Commands on the bits of a string; bit 0 is the highest of the first byte.
//!
//! Invariant: a bit beyond the end is 0, and setting one extends the string with zeros.

use super::strings::part;
use super::{Call, Data, Done, Entry, NO_INTEGER, Refusal, SYNTAX, TOO_LONG, refuse};
use crate::number::parse_integer;
use crate::table::Verb;

const NO_OFFSET: &str = "ERR bit offset is not an integer or out of range";

fn offset(text: &[u8]) -> Result<usize, Refusal> {
    let offset = parse_integer(text).and_then(|it| usize::try_from(it).ok());
    match offset.filter(|it| *it < 1 << 32) {
        Some(offset) => Ok(offset),
        None => refuse(NO_OFFSET),
    }
}

fn bit(value: &[u8], at: usize) -> bool {
    value.get(at / 8).is_some_and(|byte| byte >> (7 - at % 8) & 1 == 1)
}

/// The range of bits that arguments from this index on name: start, end, and whether those are bits.
fn range(
    verb: Verb,
    call: &Call<'_, '_>,
    index: usize,
    size: usize,
) -> Result<std::ops::Range<usize>, Refusal> {
    let arguments = call.arguments;
    let number = |at: usize| parse_integer(arguments.get(at));
    let is_bits = match arguments.get(index + 2).to_ascii_uppercase().as_slice() {
        b"BIT" => true,
        b"" | b"BYTE" => false,
        _ => return refuse(SYNTAX),
    };
    let last = if arguments.len() > index + 1 { number(index + 1) } else { Some(-1) };
    let (Some(first), Some(last)) = (number(index), last) else { return refuse(NO_INTEGER) };
    let units = i64::try_from(if is_bits { size * 8 } else { size }).unwrap_or(i64::MAX);
    // BITPOS limits both ends to the string before it compares them.
    let first = if verb == Verb::Bitpos && first < 0 { (units + first).max(0) } else { first };
    Ok(match is_bits {
        true => part(size * 8, first, last),
        false => {
            let bytes = part(size, first, last);
            bytes.start * 8..bytes.end * 8
        }
    })
}

pub(super) fn execute(verb: Verb, entry: &mut Entry, call: &mut Call<'_, '_>) -> Done {
    let arguments = call.arguments;
    match verb {
        Verb::Getbit => {
            let at = offset(arguments.get(2))?;
            call.reply.integer(i64::from(bit(entry.text()?.unwrap_or_default(), at)));
        }
        Verb::Setbit => {
            let at = offset(arguments.get(2))?;
            let is_on = match arguments.get(3) {
                b"0" => false,
                b"1" => true,
                _ => return refuse("ERR bit is not an integer or out of range"),
            };
            let mut value = entry.text()?.map(<[u8]>::to_vec).unwrap_or_default();
            if at / 8 >= call.size_max {
                return refuse(TOO_LONG);
            }
            if value.len() <= at / 8 {
                value.resize(at / 8 + 1, 0);
            }
            call.reply.integer(i64::from(bit(&value, at)));
            let mask = 1 << (7 - at % 8);
            match is_on {
                true => value[at / 8] |= mask,
                false => value[at / 8] &= !mask,
            }
            entry.put(Data::Text(value));
        }
        Verb::Bitcount => {
            let value = entry.text()?.unwrap_or_default();
            let bits = match arguments.len() {
                2 => 0..value.len() * 8,
                4 | 5 => range(verb, call, 2, value.len())?,
                _ => return refuse(SYNTAX),
            };
            let (mut count, mut at) = (0, bits.start);
            while at < bits.end {
                if at.is_multiple_of(8) && at + 8 <= bits.end {
                    count += i64::from(value[at / 8].count_ones());
                    at += 8;
                } else {
                    count += i64::from(bit(value, at));
                    at += 1;
                }
            }
            call.reply.integer(count);
        }
        _ => {
            let wanted = match arguments.get(2) {
                b"0" => false,
                b"1" => true,
                text if parse_integer(text).is_some() => {
                    return refuse("ERR The bit argument must be 1 or 0.");
                }
                _ => return refuse(NO_INTEGER),
            };
            let Some(value) = entry.text()? else {
                call.reply.integer(if wanted { -1 } else { 0 });
                return Ok(());
            };
            let bits = match arguments.len() {
                3 => 0..value.len() * 8,
                4..=6 => range(verb, call, 3, value.len())?,
                _ => return refuse(SYNTAX),
            };
            // Without an end the string goes on with zeros.
            let has_end = arguments.len() > 4;
            let is_empty = bits.is_empty();
            let found = bits.clone().find(|at| bit(value, *at) == wanted);
            call.reply.integer(match found {
                Some(at) => i64::try_from(at).unwrap_or(i64::MAX),
                None if !wanted && !has_end && !is_empty => {
                    i64::try_from(value.len() * 8).unwrap_or(i64::MAX)
                }
                None => -1,
            });
        }
    }
    Ok(())
}
