//! Sends the requests of a trace, each on a connection that serves its key.
//!
//! Invariant: requests are sent in the order of the feed. A request whose connections are all full delays
//! the following ones.

use std::collections::VecDeque;
use std::time::Instant;

use super::Source;
use crate::annulus::UNSENT;
use crate::load::connection::{Connection, Outstanding};
use crate::report::{Kind, Report};
use crate::target::{Reply, Target};
use crate::trace::{Feed, Operation, Request};

impl Source<'_> {
    /// Sends all due requests of the feed for which connections have free slots.
    pub(super) fn replay<T: Target>(
        &mut self,
        feed: &mut Feed,
        connections: &mut [Connection<T>],
        ready: &mut VecDeque<usize>,
        report: &mut Report,
        time: Instant,
    ) {
        self.is_stalled = false;
        while !ready.is_empty()
            && let Some(intended) = self.due(time)
            && let Some((request, key)) = feed.peek(time)
        {
            if self.is_late(intended, time) {
                report.unsuccessful(Kind::Read, &Reply::NotStarted(UNSENT.to_owned()));
            } else {
                let serves = |index: &usize| connections[*index].target.serves(key);
                let Some(index) = ready.iter().position(serves).and_then(|at| ready.remove(at))
                else {
                    self.is_stalled = true;
                    return;
                };
                let connection = &mut connections[index];
                self.key.clear();
                self.key.extend_from_slice(key);
                self.set_time(connection, time, intended);
                self.send_request(connection, request, intended, report);
                match self.load.rate {
                    _ if connection.free.is_empty() => {}
                    Some(_) => ready.push_back(index),
                    None => ready.push_front(index),
                }
            }
            self.sent += 1;
            feed.advance();
        }
    }

    /// Sends a request for `self.key`, or counts it as refused if the server would not accept it.
    fn send_request<T: Target>(
        &mut self,
        connection: &mut Connection<T>,
        request: Request,
        intended: Instant,
        report: &mut Report,
    ) {
        let (kind, size) = match request.operation {
            Operation::Read => (Kind::Read, 0),
            Operation::Delete => (Kind::Write, 0),
            Operation::Write => {
                (Kind::Write, request.value_size.unwrap_or_else(|| self.draw_size()))
            }
        };
        let accepted = match connection.target.accepts_key(&self.key) {
            true => connection.target.check_sizes(self.key.len(), size),
            false => Err("the server's protocol does not allow this key".to_owned()),
        };
        if let Err(reason) = accepted {
            let reason = format!("line {}: {reason}", request.line);
            return report.unsuccessful(kind, &Reply::Refused(reason));
        }
        let bytes = self.key.len() + size;
        let id = connection.take(Outstanding { bytes, ..Outstanding::new(kind, 0, intended) });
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
