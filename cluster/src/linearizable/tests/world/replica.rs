//! The replica side: it promises, replies, accepts, logs, catches up and purges.
//!
//! Invariant: what a replica returns or has accepted is on its disk before the reply is sent.

use annulus_engine::model::Timestamp;

use super::{Body, Broken, KEY, KeyReplica, Message, Rec, T, World, id};
use crate::linearizable::Goal;
use crate::member::NodeId;

impl KeyReplica {
    pub(super) fn taken(&self) -> Option<Rec> {
        let newest = self.log.iter().max_by_key(|rec| rec.stored).copied();
        newest.filter(|rec| rec.is_kept(self.dropped))
    }

    fn visible(&self) -> Option<Rec> {
        let newest = self.log[..self.synced].iter().max_by_key(|rec| rec.stored).copied();
        newest.filter(|rec| rec.is_kept(self.dropped))
    }

    /// No later write of this replica has a timestamp at or below it.
    fn promise(&self) -> u64 {
        let out = self.out.first().map_or(u64::MAX, |out| out.0 - 1);
        self.clock.min(self.ceiling).min(out)
    }

    /// The purge floor that it reports.
    fn purged(&self, broken: Broken) -> Timestamp {
        if broken == Broken::Purged { Timestamp::MAX } else { self.purged }
    }
}

impl World {
    /// Appends a record to the log of a replica.
    pub(super) fn log(&mut self, at: usize, rec: Rec) {
        let replica = &mut self.replicas[at];
        replica.promises.merged(KEY, rec.stored.0);
        replica.clock = replica.clock.max(rec.stored.0.0);
        replica.log.push(rec);
    }

    pub(super) fn prepare(&mut self, message: Message, ballot: Timestamp) {
        let Message { from, to, op, .. } = message;
        let replica = &mut self.replicas[to];
        if !replica.founded {
            return self.send(to, from, op, Body::Refused(ballot, Timestamp::ZERO));
        }
        if ballot == Timestamp::ZERO {
            let (purged, rec) = (replica.purged(self.broken), replica.visible());
            return self.send(to, from, op, Body::Promise(ballot, purged, rec));
        }
        replica.clock = replica.clock.max(ballot.0);
        if let Err(seen) = replica.promises.prepare(KEY, ballot, id(from)) {
            return self.send(to, from, op, Body::Refused(ballot, seen));
        }
        replica.ceiling_requested = replica.ceiling_requested.max(ballot.0);
        if replica.ceiling < ballot.0 && self.broken != Broken::Ceiling {
            replica.waiting_requests.push(message);
        } else {
            self.grant(message, ballot);
        }
    }

    fn grant(&mut self, message: Message, ballot: Timestamp) {
        let Message { from, to, op, .. } = message;
        let replica = &mut self.replicas[to];
        // It must not be lost after the reply, or a later read would not find what this one returned.
        if replica.synced < replica.log.len() {
            return replica.waiting_requests.push(message);
        }
        let (purged, rec) = (replica.purged(self.broken), replica.taken());
        let seen = rec.map_or(Timestamp::ZERO, |rec| rec.stored.0);
        let body = match seen < ballot && replica.promises.grant(KEY, ballot) {
            true => Body::Promise(ballot, purged, rec),
            false => Body::Refused(ballot, seen),
        };
        self.send(to, from, op, body);
    }

    /// Whether a replica accepts a proposal; if so it also promises further ballots.
    pub(super) fn takes(&mut self, at: usize, from: usize, rec: Rec, until: Timestamp) -> bool {
        let (broken, replica) = (self.broken, &mut self.replicas[at]);
        let is_above = replica.taken().is_none_or(|taken| taken.stored < rec.stored);
        let (ballot, nobody) = (rec.stored.0, NodeId(0));
        let is_taken = match broken {
            Broken::Promises => is_above,
            Broken::Ahead => is_above && replica.promises.may_merge(KEY, ballot, nobody),
            _ => false,
        };
        if !is_taken && !replica.promises.accepts(KEY, ballot, id(from)) {
            return false;
        }
        let until = if broken == Broken::Ahead { ballot } else { until };
        replica.ceiling_requested = replica.ceiling_requested.max(until.0);
        replica.promises.accepted(KEY, ballot, id(from), until);
        replica.clock = replica.clock.max(ballot.0);
        replica.log.push(rec);
        true
    }

    pub(super) fn accept(&mut self, message: Message, rec: Rec, until: Timestamp) {
        let Message { from, to, op, .. } = message;
        if !self.takes(to, from, rec, until) {
            return self.send(to, from, op, Body::Refused(rec.stored.0, rec.stored.0));
        }
        let replica = &mut self.replicas[to];
        replica.accepted.push((replica.log.len(), message));
    }

    pub(in crate::linearizable::tests) fn sync(&mut self, at: usize) {
        let replica = &mut self.replicas[at];
        replica.synced = replica.log.len();
        if replica.ceiling < replica.ceiling_requested {
            replica.ceiling = replica.ceiling_requested + 20;
        }
        replica.ceiling_requested = replica.ceiling_requested.max(replica.clock);
        let accepted = std::mem::take(&mut replica.accepted);
        let requested = std::mem::take(&mut replica.waiting_requests);
        let drawn = std::mem::take(&mut replica.drawn);
        for (_, message) in accepted {
            if let Body::Accept(rec, _) = message.body {
                if message.from == at {
                    self.replicas[at].out.remove(&rec.stored.0);
                }
                self.send(at, message.from, message.op, Body::Accepted(rec.stored.0));
            }
        }
        for message in requested {
            if let Body::Prepare(ballot) = message.body {
                self.grant(message, ballot);
            }
        }
        for (op, version) in drawn {
            self.balloted(at, op, version);
        }
    }

    /// A replica that lost its disk votes again once all others know of it, and it has their records.
    pub(in crate::linearizable::tests) fn found(&mut self, at: usize) {
        let boot_epoch = self.replicas[at].boot_epoch;
        let own = self.replicas[at].visible().map(|rec| rec.stored);
        let is_founded = (0..self.replicas.len()).filter(|other| *other != at).all(|other| {
            let replica = &self.replicas[other];
            let knows = self.knows.contains(&(other, at, boot_epoch)) && replica.is_up;
            let is_informed = replica.synced == replica.log.len();
            let has_it = replica.visible().is_none_or(|rec| own >= Some(rec.stored));
            knows && is_informed && has_it
        });
        if is_founded {
            self.replicas[at].founded = true;
        }
    }

    pub(super) fn pull(&mut self, at: usize, from: usize) {
        let (broken, Some(rec)) = (self.broken, self.replicas[from].visible()) else { return };
        let replica = &mut self.replicas[at];
        if replica.taken().is_some_and(|taken| taken.stored >= rec.stored) {
            return;
        }
        let proposer = NodeId(rec.stored.1.origin.0);
        if replica.promises.may_merge(KEY, rec.stored.0, proposer) || broken == Broken::Late {
            self.log(at, rec);
        } else if replica.ops.values().all(|op| op.event.is_some()) {
            self.begin(at, Goal::Mend(rec.stored.0), None);
        }
    }

    pub(super) fn purge(&mut self) {
        let is_informed = self.replicas.iter().all(|replica| replica.is_up && replica.founded);
        let floor = self.replicas.iter().map(|replica| replica.promise()).min().unwrap();
        // All records that will ever be at or below the floor are on all replicas.
        let records = || self.replicas.iter().flat_map(|replica| &replica.log);
        let is_complete = records().filter(|rec| rec.stored.0.0 <= floor).all(|rec| {
            self.replicas.iter().all(|replica| {
                replica.dropped >= rec.stored.0
                    || replica.log[..replica.synced].iter().any(|own| own.stored >= rec.stored)
            })
        });
        if !is_informed || !is_complete {
            return;
        }
        self.complete = self.complete.max(floor);
        for at in 0..self.replicas.len() {
            let (is_raised, is_dropped) = (self.below(2) == 0, self.below(2) == 0);
            let replica = &mut self.replicas[at];
            let floor = Timestamp(floor);
            if !is_raised || floor <= replica.purged {
                continue;
            }
            replica.purged = floor;
            replica.promises.purge(T.partition(3), floor);
            if is_dropped {
                replica.dropped = replica.dropped.max(floor);
            }
        }
    }
}
