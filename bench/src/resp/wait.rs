//! A Redis connection whose writes complete only when replicas have confirmed them.
//!
//! One `WAIT` follows all writes that are sent together, as in a pipeline of a real client. It covers every earlier
//! write of its connection.
//!
//! Invariant: no write is reported before the reply to a later `WAIT`.

use std::time::Duration;

use super::{Resp, bulk};
use crate::target::{Reply, Target, Write};

/// The request id of a `WAIT`. The ids of the load are below its depth.
const WAIT_ID: u32 = u32::MAX;

#[derive(Debug)]
pub(crate) struct Waiting {
    resp: Resp,
    /// The argument of `WAIT`.
    replicas: String,
    /// Whether a write was sent after the last `WAIT`.
    has_written: bool,
    /// Writes that the primary has acknowledged.
    unconfirmed: Vec<u32>,
}

impl Waiting {
    pub(crate) fn new(replicas: u8) -> Waiting {
        let (resp, replicas) = (Resp::default(), replicas.to_string());
        Waiting { resp, replicas, has_written: false, unconfirmed: Vec::new() }
    }
}

impl Target for Waiting {
    fn start(&mut self, _out: &mut Vec<u8>) {}

    fn ready(&self) -> bool {
        true
    }

    fn get(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>) {
        self.resp.get(id, key, out);
    }

    fn ping(&mut self, id: u32, out: &mut Vec<u8>) {
        self.resp.ping(id, out);
    }

    fn put(&mut self, id: u32, write: &Write<'_>, out: &mut Vec<u8>) {
        self.has_written = true;
        self.resp.put(id, write, out);
    }

    fn put_with_ttl(
        &mut self,
        id: u32,
        write: &Write<'_>,
        ttl: Duration,
        out: &mut Vec<u8>,
    ) -> bool {
        self.has_written = true;
        self.resp.put_with_ttl(id, write, ttl, out)
    }

    fn delete(&mut self, id: u32, key: &[u8], out: &mut Vec<u8>) -> bool {
        self.has_written = true;
        self.resp.delete(id, key, out)
    }

    fn flush(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.has_written) {
            // Without a timeout, the reply comes only when enough replicas have confirmed.
            self.resp.waiting.push(WAIT_ID);
            out.extend_from_slice(b"*3\r\n$4\r\nWAIT\r\n");
            bulk(out, self.replicas.as_bytes());
            bulk(out, b"0");
        }
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        done: &mut dyn FnMut(u32, Reply<'_>),
    ) -> Result<(), String> {
        let unconfirmed = &mut self.unconfirmed;
        self.resp.receive(bytes, out, &mut |id, reply| match (id, reply) {
            (WAIT_ID, Reply::Refused(why)) => {
                unconfirmed.drain(..).for_each(|id| done(id, Reply::MayBeApplied(why.clone())));
            }
            (WAIT_ID, _) => unconfirmed.drain(..).for_each(|id| done(id, Reply::Written)),
            (_, Reply::Written) => unconfirmed.push(id),
            (_, other) => done(id, other),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_complete_with_the_one_wait_that_follows_them() {
        let (mut target, mut out) = (Waiting::new(1), Vec::new());
        let write = Write { key: b"k", value: b"v" };
        target.put(0, &write, &mut out);
        target.get(1, b"k", &mut out);
        target.put(2, &write, &mut out);
        (0..2).for_each(|_| target.flush(&mut out));
        let sent = String::from_utf8(out.clone()).unwrap();
        assert!(sent.ends_with("v\r\n*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n"), "{sent}");
        target.put(3, &write, &mut out);
        target.flush(&mut out);
        let mut completed = |bytes: &[u8]| {
            let mut seen = Vec::new();
            let mut done = |id, reply: Reply<'_>| seen.push(format!("{id} {reply:?}"));
            target.receive(bytes, &mut Vec::new(), &mut done).unwrap();
            seen
        };
        assert_eq!(completed(b"+OK\r\n$-1\r\n+OK\r\n"), ["1 Absent"]);
        assert_eq!(completed(b":2\r\n+OK\r\n"), ["0 Written", "2 Written"]);
        assert_eq!(completed(b"-ERR no\r\n"), ["3 MayBeApplied(\"ERR no\")"]);
    }
}
