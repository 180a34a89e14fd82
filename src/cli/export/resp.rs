//! Writes keys as Redis commands in the RESP encoding, which `redis-cli --pipe` sends to a server.
//!
//! Invariant: after the commands of a key, Redis has the type, value and expiry time that the Redis port shows for it,
//! whatever the key contained before.

use std::io::{self, Write};

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_net::redis::hash::Hash;

use annulus_node::metadata::redis::database_of;

use crate::cli::lines::{Expiry, Line};

/// Number of fields per HSET. Redis 6 limits the number of arguments.
const COMMAND_FIELDS_MAX: usize = 1000;

/// Selects database N for the namespace `redis-N`. Database 0 needs no SELECT, so the user can choose another one.
pub(super) fn write_select(output: &mut impl Write, namespace: &str) -> io::Result<()> {
    match database_of(namespace).filter(|database| *database > 0) {
        Some(database) => write_command(output, &[b"SELECT", database.to_string().as_bytes()]),
        None => Ok(()),
    }
}

pub(super) fn write_line(output: &mut impl Write, line: &Line) -> io::Result<()> {
    let key = line.key.as_slice();
    let Some(value) = &line.value else { return write_command(output, &[b"DEL", key]) };
    // The option of SET, the equivalent command, and their argument.
    let expiry = match line.expiry {
        Expiry::At(time_ms) => {
            Some(("PXAT", "PEXPIREAT", time_ms.saturating_add(EPOCH_UNIX_MICROS / 1000)))
        }
        Expiry::After(span) if !span.0.is_zero() => Some(("PX", "PEXPIRE", span.as_millis())),
        Expiry::After(_) | Expiry::Default => None,
    };
    let expiry = expiry.map(|(option, command, millis)| (option, command, millis.to_string()));
    let Some(hash) = Hash::decode(value) else {
        let mut words: Vec<&[u8]> = vec![b"SET", key, value];
        words.extend(
            expiry.iter().flat_map(|(option, _, millis)| [option.as_bytes(), millis.as_bytes()]),
        );
        return write_command(output, &words);
    };
    write_command(output, &[b"DEL", key])?;
    let pairs: Vec<&[u8]> = hash.iter().flat_map(<[&[u8]; 2]>::from).collect();
    for chunk in pairs.chunks(2 * COMMAND_FIELDS_MAX) {
        write_command(output, &[&[b"HSET", key], chunk].concat())?;
    }
    match expiry {
        Some((_, command, millis)) => {
            write_command(output, &[command.as_bytes(), key, millis.as_bytes()])
        }
        None => Ok(()),
    }
}

fn write_command(output: &mut impl Write, words: &[&[u8]]) -> io::Result<()> {
    write!(output, "*{}\r\n", words.len())?;
    for word in words {
        write!(output, "${}\r\n", word.len())?;
        output.write_all(word)?;
        output.write_all(b"\r\n")?;
    }
    Ok(())
}
