//! Applies a page of a rebuild.
//!
//! Invariant: a record is deleted here only if the page's sender has seen it, and no longer has it. A record that
//! may have been read from a damaged block is stored again.

use std::collections::BTreeMap;

use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{
    Dot, Kind, NamespaceId, Record, RecordRef, Timestamp, Token, TokenRange,
};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{MergedIn, ScanRequest};

use crate::context::done::MergedPage;
use crate::metadata::namespaces::Mode;
use crate::replication::anti_entropy::streaming::page::ReceivedPage;
use crate::replication::anti_entropy::streaming::session::{StreamPosition, first_token_after};

/// How often a merge is tried for a register that must be repaired first.
const REGISTER_TRIES_MAX: u32 = 400;

type Key = (Token, NamespaceId, Vec<u8>);

/// What happens to the record of a register that is below a promise of this replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LateRegister {
    /// The other replicas choose the key's record first.
    Repair,
    /// They are too few for that. Every majority then included the helper, or a replica whose data is given up.
    Merge,
}

fn key_of(record: &RecordRef<'_>) -> Key {
    (record.token, record.namespace, record.key.to_vec())
}

impl<D: Disk, R: Runtime> ReceivedPage<D, R> {
    /// Precedes the merge of a damaged replica's page. A read trusts a record that is newer than the damage, but such a
    /// state may lack siblings, and such a register may not be chosen.
    pub(super) async fn hide_until_rebuilt(&self, range: TokenRange) -> Result<(), Error> {
        let is_lww = |record: &RecordRef<'_>| {
            let mode = self.schema.get(record.namespace).map(|it| it.mode);
            record.kind != Kind::Siblings && mode == Some(Mode::Lww)
        };
        let records = self.records().filter(|it| range.contains(it.token) && !is_lww(it));
        match records.map(|it| it.timestamp).max() {
            Some(newest) => self.shard.extend_unknown(range, newest).await,
            None => Ok(()),
        }
    }

    /// Merges what this replica lacks of the range, and deletes what the helper has deleted. The page begins at `place`.
    pub(super) async fn rebuild(
        self,
        range: TokenRange,
        place: StreamPosition,
        late: LateRegister,
    ) -> Result<MergedPage, Error> {
        let (mut ours, shard) = (self.ours(range, &place).await?, &self.shard);
        let mut kept = Vec::new();
        let is_wanted = |record: &RecordRef<'_>| {
            let mode = self.schema.get(record.namespace).map(|it| it.mode);
            let is_state = record.kind == Kind::Siblings || mode == Some(Mode::Siblings);
            let own = ours.remove(&key_of(record));
            let own = own.filter(|own| !is_state && own.as_ref().version() >= record.version());
            own.map(|own| kept.push(own)).is_none()
        };
        let mut tries = 0;
        let mut merge = async |record: &RecordRef<'_>, mode| match mode {
            // If a register cannot be repaired, the whole rebuild is tried again.
            _ if tries == REGISTER_TRIES_MAX => Ok(MergedIn::Duplicate),
            Mode::Siblings => shard.restore_state(record, &self.seen).await,
            Mode::Lww => shard.merge_again(record, self.runtime.wall()).map(MergedIn::Applied),
            Mode::Linearizable => {
                let found = shard.get_readable(record.token, record.namespace, record.key).await?;
                let merged = match (found, late) {
                    // The scan could not read it.
                    (Some(own), _) if own.as_ref().version() >= record.version() => Some(
                        MergedIn::Applied(shard.merge_again(&own.as_ref(), self.runtime.wall())?),
                    ),
                    (found, LateRegister::Repair) => self.merge_register(record, found)?,
                    (_, LateRegister::Merge) => Some(self.merge_lost_register(record).await?),
                };
                tries = if merged.is_some() { 0 } else { tries + 1 };
                merged.ok_or(Error::Busy { what: "a linearizable key is being repaired" })
            }
        };
        let theirs = self.records().filter(|it| range.contains(it.token)).filter(is_wanted);
        let mut merged = self.apply(theirs, &mut merge).await?;
        // The helper does not have the remaining keys.
        let mut deletes = Vec::new();
        for own in ours.into_values() {
            match self.without_obsolete(&own) {
                Some(delete) => deletes.push(delete),
                None => kept.push(own),
            }
        }
        let delete = async |record: &RecordRef<'_>, mode| {
            // A tombstone has the version of the value that it replaces, so a register would ignore it.
            merge(record, if record.kind == Kind::Siblings { mode } else { Mode::Lww }).await
        };
        merged += self.apply(deletes.iter().map(Record::as_ref), delete).await?;
        let at_risk =
            kept.iter().map(Record::as_ref).filter(|it| shard.is_in_damaged_block(it.token));
        let store_again = async |record: &RecordRef<'_>, mode| {
            merge(record, if mode == Mode::Siblings { mode } else { Mode::Lww }).await
        };
        self.apply(at_risk, store_again).await?;
        let next = self.next.filter(|(token, namespace, key)| {
            first_token_after(*token, Some((*namespace, key))) <= range.last
        });
        Ok(MergedPage { merged, is_spoiled: tries == REGISTER_TRIES_MAX, ingest: None, next })
    }

    /// Merges a record without a repair, unless nothing of the key was lost. The own record is then stored again, and
    /// catch-up fetches the later one.
    async fn merge_lost_register(&self, record: &RecordRef<'_>) -> Result<MergedIn, Error> {
        match self.shard.get(record.token, record.namespace, record.key).await {
            Err(Error::Corrupt { .. }) => {}
            Ok(Some(own)) => {
                return self
                    .shard
                    .merge_again(&own.as_ref(), self.runtime.wall())
                    .map(MergedIn::Applied);
            }
            read => return read.map(|_| MergedIn::Duplicate),
        }
        let wall = self.runtime.wall();
        self.late.merge_despite_promises(&self.shard, record, wall).map(MergedIn::Applied)
    }

    /// The readable records here of the keys that the page covers.
    async fn ours(
        &self,
        range: TokenRange,
        (first, after): &StreamPosition,
    ) -> Result<BTreeMap<Key, Record>, Error> {
        let end = self.next.as_ref();
        let last = end.map_or(range.last, |(token, ..)| (*token).min(range.last));
        let after = after.as_ref().map(|(namespace, key)| (*namespace, key.as_slice()));
        let range = TokenRange { first: *first, last };
        let mut ours = BTreeMap::new();
        let request = ScanRequest { range, after, namespace: None, newer_than: Timestamp::ZERO };
        self.shard
            .scan_readable(&request, &mut |record| {
                let is_within = end.is_none_or(|(token, namespace, key)| {
                    record.cmp_key(*token, *namespace, key).is_le()
                });
                if is_within && self.schema.get(record.namespace).is_some() {
                    ours.insert(key_of(record), record.to_owned());
                }
                is_within
            })
            .await?;
        Ok(ours)
    }

    /// For a key that the helper does not have: a record that deletes from it all that the helper has seen.
    fn without_obsolete(&self, own: &Record) -> Option<Record> {
        let has_seen = |dot: Dot| self.seen.contains(dot);
        if own.kind == Kind::Siblings {
            let state = KeyState::of_borrowed(own).ok()?;
            if !state.siblings().iter().any(|sibling| has_seen(sibling.dot)) {
                return None;
            }
            let mut nothing = KeyState::new();
            nothing.fill(&self.seen.base());
            let record = nothing.to_record(&own.as_ref());
            return Some(Record { timestamp: own.timestamp, dot: own.dot, ..record });
        }
        // Of two records with the same version the later one wins.
        let is_obsolete = own.kind == Kind::Put && has_seen(own.dot);
        is_obsolete.then(|| Record {
            kind: Kind::Delete,
            expiry_ms: 0,
            value: Vec::new(),
            ..own.clone()
        })
    }
}
