//! Sends the requests of a trace, each on a connection that serves its key.
//!
//! Invariant: requests are sent in the order of the feed. A request whose connections are all full delays
//! the following ones. Only a preload sends a refused request again.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::{Source, TRACE_POLL, drop_late};
use crate::load::connection::{Connection, Outstanding};
use crate::load::now;
use crate::report::{Kind, Report};
use crate::target::{Reply, Target};
use crate::trace::{Feed, Operation, Rejection, Request};

/// Each write of a preload adds this many retries to the budget, as each generated key does.
const RETRIES_PER_WRITE: u64 = 10;
/// Longest time to read on in a trace, only to count its unsent requests.
const SKIP_TIME_MAX: Duration = Duration::from_secs(1);

/// The writes of a preload that may have to be sent again. Their buffers are reused.
#[derive(Default)]
pub(super) struct Unacknowledged {
    writes: Vec<(Request, Vec<u8>)>,
    free: Vec<u64>,
}

impl Unacknowledged {
    /// Remembers a write and returns its id.
    fn insert(&mut self, request: Request, key: &[u8]) -> u64 {
        let id = self.free.pop().unwrap_or_else(|| {
            self.writes.push((request, Vec::new()));
            self.writes.len() as u64 - 1
        });
        let write = self.get(id);
        write.0 = request;
        key.clone_into(&mut write.1);
        id
    }

    fn get(&mut self, id: u64) -> &mut (Request, Vec<u8>) {
        &mut self.writes[usize::try_from(id).expect("an index")]
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.free.push(id);
    }
}

impl Source<'_> {
    /// Sends the refused writes of a preload and then all due requests of the feed, as long as connections
    /// have free slots.
    pub(super) fn replay<T: Target, S>(
        &mut self,
        feed: &mut Feed,
        connections: &mut [Connection<T, S>],
        ready: &mut VecDeque<usize>,
        report: &mut Report,
        time: Instant,
    ) {
        self.is_stalled = false;
        while !ready.is_empty()
            && let Some(intended) = self.due(time)
        {
            let request = if let Some(&id) = self.refused.last() {
                let (request, key) = self.unacknowledged.get(id);
                self.key.clone_from(key);
                *request
            } else {
                let Some((request, key)) = feed.peek(time) else { return };
                if request.index > self.sent {
                    // Other threads send the requests in between, so this one is due later.
                    self.sent = request.index;
                    continue;
                }
                key.clone_into(&mut self.key);
                request
            };
            if self.is_late(intended, time) {
                drop_late(kind_of(request), intended, time, report);
            } else {
                let serves = |index: &usize| connections[*index].target.serves(&self.key);
                let Some(index) = ready.iter().position(serves).and_then(|at| ready.remove(at))
                else {
                    self.is_stalled = true;
                    return;
                };
                let connection = &mut connections[index];
                self.set_time(connection, time, intended);
                self.send_request(feed, connection, request, intended, report);
                match self.load.rate {
                    _ if connection.free.is_empty() => {}
                    Some(_) => ready.push_back(index),
                    None => ready.push_front(index),
                }
            }
            self.sent += 1;
            match self.refused.pop() {
                Some(id) => self.unacknowledged.remove(id),
                None => {
                    self.retries += RETRIES_PER_WRITE;
                    feed.advance();
                }
            }
        }
    }

    /// Sends a request for `self.key`, or counts it as refused if the server would not accept it.
    fn send_request<T: Target, S>(
        &mut self,
        feed: &Feed,
        connection: &mut Connection<T, S>,
        request: Request,
        intended: Instant,
        report: &mut Report,
    ) {
        let kind = kind_of(request);
        let size = match request.operation {
            Operation::Read | Operation::Delete => 0,
            Operation::Write => request.value_size.unwrap_or_else(|| self.draw_size()),
        };
        if let Some((rejection, message)) = rejection(&connection.target, &self.key, size) {
            let reason = feed.reason(rejection, request.line, &message).to_owned();
            return report.fail(kind, &Reply::Refused(reason), intended);
        }
        let write_id =
            if self.load.sequential { self.unacknowledged.insert(request, &self.key) } else { 0 };
        let bytes = self.key.len() + size;
        let id =
            connection.take(Outstanding { bytes, ..Outstanding::new(kind, write_id, intended) });
        match request.operation {
            Operation::Read => connection.target.get(id, &self.key, &mut connection.out),
            Operation::Delete => {
                let is_sent = connection.target.delete(id, &self.key, &mut connection.out);
                assert!(is_sent, "every target of the command line can delete");
            }
            Operation::Write => {
                self.fill_random_value(size);
                self.put(
                    connection,
                    id,
                    request.ttl.or(self.extras.ttl).filter(|it| !it.is_zero()),
                );
            }
        }
    }
}

fn kind_of(request: Request) -> Kind {
    if request.operation == Operation::Read { Kind::Read } else { Kind::Write }
}

/// Skips the feed's requests before index `end` of the trace, and passes on the kind and the index of each. It ends
/// early if the file is slow.
#[expect(clippy::disallowed_methods, reason = "the measurement has ended, and this is no shard")]
pub(super) fn skip_until(feed: &mut Feed, end: u64, mut skipped: impl FnMut(Kind, u64)) {
    // The feed gets a constant time, so that this wait does not count as starvation.
    let begin = now();
    while !feed.is_ended() && now() - begin < SKIP_TIME_MAX {
        match feed.peek(begin).map(|(request, _)| request) {
            Some(request) if request.index >= end => break,
            Some(request) => {
                feed.advance();
                skipped(kind_of(request), request.index);
            }
            None => std::thread::sleep(TRACE_POLL),
        }
    }
}

/// Why the server would not accept this key and value size, with a message.
fn rejection(target: &impl Target, key: &[u8], value_size: usize) -> Option<(Rejection, String)> {
    if !target.accepts_key(key) {
        let message = "the server's protocol does not allow this key";
        return Some((Rejection::KeyBytes, message.to_owned()));
    }
    let message = target.check_sizes(key.len(), value_size).err()?;
    let key_fits = target.check_sizes(key.len(), 0).is_ok();
    Some((if key_fits { Rejection::ValueSize } else { Rejection::KeySize }, message))
}
