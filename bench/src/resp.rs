//! The Redis protocol (RESP2), limited to GET, SET and DEL, so that the same tool can measure other
//! databases in the same run.

pub(crate) mod wait;

use std::time::Duration;

use crate::target::{InOrder, Parsed, Reply, Target, Write, append};

/// A RESP connection's state.
#[derive(Debug, Default)]
pub struct Resp {
    waiting: InOrder,
}

pub(crate) fn bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    append(out, format_args!("${}\r\n", bytes.len()));
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Parses one reply at the start of `input`; returns its length and content.
pub(crate) fn parse(input: &[u8]) -> Parsed<'_> {
    let Some(end) = input.windows(2).position(|pair| pair == b"\r\n") else { return Ok(None) };
    let (line, body) = (&input[1..end], end + 2);
    let length = || {
        let number = std::str::from_utf8(line).ok().and_then(|digits| digits.parse::<u32>().ok());
        number.ok_or_else(|| "a RESP length is not a number".to_owned())
    };
    match input[0] {
        b'+' | b':' => Ok(Some((body, Reply::Written))),
        b'-' => Ok(Some((body, Reply::Refused(String::from_utf8_lossy(line).into_owned())))),
        b'$' if line == b"-1" => Ok(Some((body, Reply::Absent))),
        b'$' => {
            let size = length()? as usize;
            let whole = body + size + 2;
            Ok((input.len() >= whole).then(|| (whole, Reply::Value(&input[body..body + size]))))
        }
        b'*' => {
            let (count, mut end) = (length()?, body);
            for _ in 0..count {
                if input.get(end).is_some_and(|kind| *kind != b'$') {
                    return Err("a RESP array contains something other than strings".to_owned());
                }
                let Some((size, _)) = parse(&input[end..])? else { return Ok(None) };
                end += size;
            }
            Ok(Some((end, Reply::Scanned(count))))
        }
        other => Err(format!("unexpected RESP type byte {other:#x}")),
    }
}

impl Target for Resp {
    fn start(&mut self, _out: &mut Vec<u8>) {}

    fn ready(&self) -> bool {
        true
    }

    fn get(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>) {
        self.waiting.push(id);
        out.extend_from_slice(b"*2\r\n$3\r\nGET\r\n");
        bulk(out, key);
    }

    fn put(&mut self, id: u32, write: &Write<'_>, out: &mut Vec<u8>) {
        self.waiting.push(id);
        out.extend_from_slice(b"*3\r\n$3\r\nSET\r\n");
        bulk(out, write.key);
        bulk(out, write.value);
    }

    fn put_with_ttl(
        &mut self,
        id: u32,
        write: &Write<'_>,
        ttl: Duration,
        out: &mut Vec<u8>,
    ) -> bool {
        self.waiting.push(id);
        out.extend_from_slice(b"*5\r\n$3\r\nSET\r\n");
        bulk(out, write.key);
        bulk(out, write.value);
        let millis = ttl.as_nanos().div_ceil(1_000_000).max(1);
        append(out, format_args!("$2\r\nPX\r\n${}\r\n{millis}\r\n", millis.ilog10() + 1));
        true
    }

    fn delete(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>) -> bool {
        self.waiting.push(id);
        out.extend_from_slice(b"*2\r\n$3\r\nDEL\r\n");
        bulk(out, key);
        true
    }

    fn ping(&mut self, id: u32, out: &mut Vec<u8>) {
        self.waiting.push(id);
        out.extend_from_slice(b"*1\r\n$4\r\nPING\r\n");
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
    fn replies_parse_identically_at_any_split() {
        let stream = b"+OK\r\n$5\r\nhe\r\no\r\n$-1\r\n-ERR no\r\n";
        for cut in 0..stream.len() {
            let (mut resp, mut out, mut seen) = (Resp::default(), Vec::new(), Vec::new());
            let write = Write { key: b"k", value: b"v" };
            resp.put(0, &write, &mut out);
            (1..3).for_each(|id| resp.get(id, b"k", &mut out));
            resp.put(3, &write, &mut out);
            for part in [&stream[..cut], &stream[cut..]] {
                let mut done = |id, reply: Reply<'_>| seen.push((id, format!("{reply:?}")));
                resp.receive(part, &mut Vec::new(), &mut done).unwrap();
            }
            let texts: Vec<_> = seen.iter().map(|(id, text)| (*id, text.as_str())).collect();
            assert_eq!(
                texts,
                [
                    (0, "Written"),
                    (1, "Value([104, 101, 13, 10, 111])"),
                    (2, "Absent"),
                    (3, "Refused(\"ERR no\")"),
                ]
            );
        }
    }
}
