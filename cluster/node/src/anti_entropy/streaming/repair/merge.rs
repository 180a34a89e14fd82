//! Decides which records of repair are merged although their writes are seen.
//!
//! One version with two contents is the result of a fault. The majority of the replicas wins; with two
//! replicas, the greater content.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::repair::sum::for_each_part;
use annulus_cluster::repair::{HashSeed, Sum};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Dot, NamespaceId, RecordRef, Token};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::MergedIn;

use crate::anti_entropy::streaming::page::ReceivedPage;
use crate::metadata::namespaces::Mode;
use crate::replica::with_header;

/// Most contents that are voted on at a time.
const VOTES_MAX: usize = 4096;

/// Which nodes have sent which content of a version.
#[derive(Default)]
pub(super) struct Votes(BTreeMap<(Token, NamespaceId, Dot, u64), BTreeSet<NodeId>>);

impl Votes {
    /// Adds a vote; returns how many nodes have sent this content.
    fn count(&mut self, record: &RecordRef<'_>, content: Sum, from: NodeId) -> usize {
        if self.0.len() >= VOTES_MAX {
            self.0.clear();
        }
        let voters = self
            .0
            .entry((record.token, record.namespace, record.dot, content.digest()))
            .or_default();
        voters.insert(from);
        voters.len()
    }
}

/// A page of records to merge although their writes are seen.
pub(super) struct MergeAgain<D: Disk, R: Runtime> {
    pub(super) page: ReceivedPage<D, R>,
    pub(super) from: NodeId,
    /// Number of replicas of each record.
    pub(super) copies: usize,
    pub(super) seed: HashSeed,
    pub(super) votes: Rc<RefCell<Votes>>,
}

impl<D: Disk, R: Runtime> MergeAgain<D, R> {
    /// Merges the page, and waits until all of it is visible. Returns how many records were new.
    pub(super) async fn apply(&self) -> Result<u64, Error> {
        self.page.apply(self.page.records(), async |it, mode| self.merge(it, mode).await).await
    }

    async fn merge(&self, record: &RecordRef<'_>, mode: Mode) -> Result<MergedIn, Error> {
        let ReceivedPage { shard, runtime, seen, .. } = &self.page;
        // The engine would wait too, but after the check of the seen sets.
        if shard.has_write_backlog() {
            return Err(Error::Busy { what: "memory is full until the next flush is done" });
        }
        // Catch-up fills a new directory, under the rules of `succession.rs`.
        if !shard.is_founded(shard.partition_of(record.token))
            && !shard.has_seen(record.token, record.dot)
        {
            return Ok(MergedIn::Duplicate);
        }
        // The partition is looked up each time: it may have been split since.
        let seen_here = || shard.seen(shard.partition_of(record.token));
        let is_current = || seen.covers(&seen_here());
        if mode == Mode::Siblings {
            if !is_current() {
                return Ok(MergedIn::Duplicate);
            }
            return shard.restore_state(record, seen).await;
        }
        let found = shard.get(record.token, record.namespace, record.key).await;
        let found = match found {
            Ok(found) => found,
            // The whole range will be rebuilt.
            Err(Error::Corrupt { .. }) => return Ok(MergedIn::Duplicate),
            Err(error) => return Err(error),
        };
        let is_wanted = match &found {
            None => true,
            Some(ours) if ours.as_ref().version() != record.version() => {
                record.version() > ours.as_ref().version()
            }
            Some(ours) => self.prefers(record, &ours.as_ref()),
        };
        // No await after this check, so no other write can interleave.
        if !is_wanted || !is_current() {
            return Ok(MergedIn::Duplicate);
        }
        match mode {
            Mode::Linearizable => {
                Ok(self.page.merge_register(record, None)?.unwrap_or(MergedIn::Duplicate))
            }
            _ => shard.merge_again(record, runtime.wall()).map(MergedIn::Applied),
        }
    }

    /// Whether the other replica's content of the same version replaces this one.
    fn prefers(&self, theirs: &RecordRef<'_>, ours: &RecordRef<'_>) -> bool {
        let sum_of = |record: &RecordRef<'_>| {
            let (record, mut sum) = (with_header(&self.page.schema, record), Sum::ZERO);
            for_each_part(&record.as_ref(), self.seed, |_, part| sum += part);
            sum
        };
        let (content, own) = (sum_of(theirs), sum_of(ours));
        if content == own {
            return false;
        }
        let votes = self.votes.borrow_mut().count(theirs, content, self.from);
        if self.copies <= 2 { content.0 > own.0 } else { votes > self.copies / 2 }
    }
}
