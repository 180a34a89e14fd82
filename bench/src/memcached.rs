//! The text protocol of memcached, limited to `get`, `set` and `delete`, so that the same tool can measure it
//! in the same run.

use std::time::Duration;

use crate::target::{InOrder, Parsed, Reply, Target, Write, append};

/// A connection's state.
#[derive(Debug, Default)]
pub struct Memcached {
    waiting: InOrder,
}

/// The longest TTL in seconds. Memcached interprets a larger number as a point in time.
const TTL_SECONDS_MAX: u128 = 30 * 24 * 3600;
const KEY_SIZE_MAX: usize = 250;

/// What ends a value.
const END: &[u8] = b"\r\nEND\r\n";

/// Parses one reply at the start of `input`; returns its length and content.
fn parse(input: &[u8]) -> Parsed<'_> {
    let Some(end) = input.windows(2).position(|pair| pair == b"\r\n") else { return Ok(None) };
    let (line, body) = (&input[..end], end + 2);
    let text = String::from_utf8_lossy(line);
    Ok(Some(match line {
        b"END" => (body, Reply::Absent),
        b"STORED" | b"DELETED" | b"NOT_FOUND" => (body, Reply::Written),
        _ if line.starts_with(b"VALUE ") => {
            let size = text.rsplit(' ').next().and_then(|digits| digits.parse::<usize>().ok());
            let size = size.ok_or_else(|| format!("`{text}` has no size"))?;
            let whole = body + size + END.len();
            if input.len() < whole {
                return Ok(None);
            }
            (whole, Reply::Value(&input[body..body + size]))
        }
        _ => (body, Reply::Refused(text.into_owned())),
    }))
}

impl Memcached {
    fn set(&mut self, id: u32, write: &Write<'_>, ttl_seconds: u128, out: &mut Vec<u8>) {
        self.waiting.push(id);
        [&b"set "[..], write.key].iter().for_each(|part| out.extend_from_slice(part));
        append(out, format_args!(" 0 {ttl_seconds} {}\r\n", write.value.len()));
        [write.value, b"\r\n"].iter().for_each(|part| out.extend_from_slice(part));
    }
}

impl Target for Memcached {
    fn start(&mut self, _out: &mut Vec<u8>) {}

    fn ready(&self) -> bool {
        true
    }

    fn accepts_key(&self, key: &[u8]) -> bool {
        key.len() <= KEY_SIZE_MAX
            && key.iter().all(|byte| *byte != b' ' && !byte.is_ascii_control())
    }

    fn get(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>) {
        self.waiting.push(id);
        [&b"get "[..], key, b"\r\n"].iter().for_each(|part| out.extend_from_slice(part));
    }

    fn put(&mut self, id: u32, write: &Write<'_>, out: &mut Vec<u8>) {
        self.set(id, write, 0, out);
    }

    fn put_with_ttl(
        &mut self,
        id: u32,
        write: &Write<'_>,
        ttl: Duration,
        out: &mut Vec<u8>,
    ) -> bool {
        self.set(id, write, ttl.as_nanos().div_ceil(1_000_000_000).min(TTL_SECONDS_MAX), out);
        true
    }

    fn delete(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>) -> bool {
        self.waiting.push(id);
        [&b"delete "[..], key, b"\r\n"].iter().for_each(|part| out.extend_from_slice(part));
        true
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        _out: &mut Vec<u8>,
        done: &mut dyn FnMut(u32, Reply<'_>),
    ) -> Result<(), String> {
        self.waiting.receive(bytes, parse, done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttls_are_whole_seconds_and_deletes_count_as_writes() {
        let (mut target, mut out, mut written) = (Memcached::default(), Vec::new(), 0);
        let write = Write { key: b"k", value: b"v" };
        target.put_with_ttl(0, &write, Duration::from_millis(1), &mut out);
        target.put_with_ttl(1, &write, Duration::from_secs(90 * 24 * 3600), &mut out);
        target.delete(2, b"k", &mut out);
        assert_eq!(out, b"set k 0 1 1\r\nv\r\nset k 0 2592000 1\r\nv\r\ndelete k\r\n");
        let mut done = |_, reply: Reply<'_>| written += u32::from(matches!(reply, Reply::Written));
        target.receive(b"STORED\r\nSTORED\r\nNOT_FOUND\r\n", &mut out, &mut done).unwrap();
        assert_eq!(written, 3);
        assert!(target.accepts_key(b"a:b") && !target.accepts_key(b"a b"));
    }

    #[test]
    fn replies_parse_identically_at_any_split() {
        let stream = b"STORED\r\nVALUE k 0 5\r\nhe\r\no\r\nEND\r\nEND\r\nSERVER_ERROR full\r\n";
        for cut in 0..stream.len() {
            let (mut target, mut out, mut seen) = (Memcached::default(), Vec::new(), Vec::new());
            let write = Write { key: b"k", value: b"v" };
            target.put(0, &write, &mut out);
            (1..3).for_each(|id| target.get(id, b"k", &mut out));
            target.put(3, &write, &mut out);
            assert!(out.starts_with(b"set k 0 0 1\r\nv\r\nget k\r\n"));
            for part in [&stream[..cut], &stream[cut..]] {
                let mut done = |id, reply: Reply<'_>| seen.push((id, format!("{reply:?}")));
                target.receive(part, &mut Vec::new(), &mut done).unwrap();
            }
            let texts: Vec<_> = seen.iter().map(|(id, text)| (*id, text.as_str())).collect();
            let value = "Value([104, 101, 13, 10, 111])";
            let refused = "Refused(\"SERVER_ERROR full\")";
            assert_eq!(texts, [(0, "Written"), (1, value), (2, "Absent"), (3, refused)]);
        }
    }
}
