//! One operation of a call, and the rules by which the results of its attempts become final.
//!
//! Invariant: an entry ends with an answer only if no other attempt can still change what the answer reports.

use std::ops::{Deref, DerefMut, Range};

use annulus_model::Token;
use annulus_wire::fields::{Condition, OnceId};
use annulus_wire::frame::Opcode;
use annulus_wire::hello::Mode;
use annulus_wire::operation::{Delete, Operation, Put, WriteOptions};
use annulus_wire::request::Outgoing;
use annulus_wire::status::{Class, Status};

/// What a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// It is an operation, a batch or a page in a namespace with this mode.
    Keys(Mode),
    /// Any other request that changes nothing.
    Query,
    /// An admin command that must not run twice.
    Command,
}

/// What makes a second attempt harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protection {
    ReadOnly,
    IdempotencyKey,
    Cap,
    /// An unconditional `lww` write that has no cap.
    Uncapped,
    /// Any other write.
    Nothing,
    /// Its batch also writes its key in another entry, which a second attempt could overtake.
    Ordered,
}

/// The result of one attempt for one entry.
#[derive(Clone, Debug)]
pub(super) struct EntryResult {
    pub(super) attempt: usize,
    pub(super) status: Status,
    pub(super) body: Body,
}

/// Where the body of a result is in the reply to its attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Body {
    All,
    Part(Range<usize>),
    Invalid,
}

pub(super) struct Entry {
    pub(super) opcode: Opcode,
    pub(super) protection: Protection,
    pub(super) key: Token,
    pub(super) id: Option<OnceId>,
    has_effect: bool,
    is_if_absent: bool,
    /// Earlier attempts had an idempotency key that can no longer be applied.
    pub(super) first_attempt: usize,
    /// The last attempt with an unknown outcome.
    unknown: Option<usize>,
    /// An answer that depends on the outcome of other attempts.
    provisional: Option<EntryResult>,
    /// The latest result, or the final one.
    pub(super) result: Option<EntryResult>,
    pub(super) is_open: bool,
}

/// The entries of a call. A single one needs no allocation.
pub(super) enum Entries {
    Single([Entry; 1]),
    Batch(Vec<Entry>),
}

pub(super) fn write_options<'a>(operation: &'a Operation<'_>) -> Option<&'a WriteOptions<'a>> {
    match operation {
        Operation::Get(_) => None,
        Operation::Put(Put { options, .. }) | Operation::Delete(Delete { options, .. }) => {
            Some(options)
        }
    }
}

impl Entry {
    fn read(opcode: Opcode) -> Entry {
        Entry {
            opcode,
            protection: Protection::ReadOnly,
            key: Token::MIN,
            id: None,
            has_effect: false,
            is_if_absent: false,
            first_attempt: 0,
            unknown: None,
            provisional: None,
            result: None,
            is_open: true,
        }
    }

    fn of(operation: &Operation<'_>, mode: Mode) -> Entry {
        let condition = write_options(operation).map(|it| it.condition);
        let protection = match (condition, mode) {
            (None, _) => Protection::ReadOnly,
            (Some(_), Mode::Linearizable) => Protection::IdempotencyKey,
            _ if matches!(operation, Operation::Put(put) if put.delta().is_some()) => {
                Protection::Nothing
            }
            (Some(Condition::Always), Mode::Lww) => Protection::Uncapped,
            (Some(_), _) => Protection::Nothing,
        };
        let (key, is_if_absent) = (operation.key_token(), condition == Some(Condition::IfAbsent));
        let has_effect = condition.is_some();
        Entry { protection, key, has_effect, is_if_absent, ..Entry::read(operation.opcode()) }
    }

    pub(super) fn is_write(&self) -> bool {
        matches!(self.opcode, Opcode::Put | Opcode::Delete)
    }

    /// Whether it is a write, or a command that changes something.
    pub(super) fn has_effect(&self) -> bool {
        self.has_effect
    }

    /// Whether its key exists now, but may be deleted before another attempt arrives.
    pub(super) fn has_unstored_refusal(&self) -> bool {
        self.is_if_absent && self.provisional.is_some()
    }

    pub(super) fn is_repeatable(&self) -> bool {
        matches!(
            self.protection,
            Protection::ReadOnly | Protection::IdempotencyKey | Protection::Cap
        )
    }

    pub(super) fn is_answered(&self) -> bool {
        !self.is_open && self.result.as_ref().is_some_and(|it| it.status.class() == Class::Answered)
    }

    /// Whether it has no final answer, although an attempt that has ended may have been applied.
    pub(super) fn is_uncertain(&self) -> bool {
        self.has_effect && self.unknown.is_some() && !self.is_answered()
    }

    /// `is_repeated`: the attempt had the flag `REPEATED`.
    pub(super) fn record(&mut self, result: EntryResult, is_repeated: bool) {
        match (result.status.class(), self.protection) {
            (Class::Answered, Protection::Cap) => {
                if self.provisional.as_ref().is_none_or(|it| it.attempt < result.attempt) {
                    self.provisional = Some(result);
                }
                return;
            }
            // The key may be deleted before another attempt arrives.
            (Class::Answered, Protection::IdempotencyKey)
                if self.is_if_absent
                    && result.status == Status::CONDITION_FALSE
                    && !is_repeated =>
            {
                self.provisional = Some(result);
                return;
            }
            (Class::Answered, _) => self.is_open = false,
            (Class::MayBeApplied, _) => self.unknown = self.unknown.max(Some(result.attempt)),
            // The caller reads it again in a smaller request.
            (_, Protection::ReadOnly) if result.status == Status::TOO_BIG => self.is_open = false,
            (_, Protection::Ordered) if result.body != Body::All => self.is_open = false,
            (Class::Refused | Class::NotStarted, _) => {}
        }
        self.result = Some(result);
    }

    /// Ends the entry if its results allow that. `awaited` is the call's last unanswered attempt.
    pub(super) fn evaluate(&mut self, awaited: Option<usize>) {
        let awaited = awaited.filter(|it| *it >= self.first_attempt);
        let undecided = awaited.max(self.unknown);
        // Earlier attempts have a cap below the timestamp of this answer.
        let is_final = |it: &mut EntryResult| {
            undecided.is_none_or(|other| self.protection == Protection::Cap && other < it.attempt)
        };
        if let Some(answer) = self.provisional.take_if(is_final) {
            (self.result, self.is_open) = (Some(answer), false);
        } else if awaited.is_none() {
            let is_refused =
                self.result.as_ref().is_some_and(|it| it.status.class() == Class::Refused);
            self.is_open = !is_refused && (self.unknown.is_none() || self.is_repeatable());
        }
    }

    /// Whether it has ended only because of its idempotency key, and no attempt was or will be applied.
    pub(super) fn may_drop_id(&self) -> bool {
        let is_old = self.result.as_ref().is_some_and(|it| it.status == Status::OLD_ID);
        is_old && !self.is_open && self.id.is_some() && self.unknown.is_none()
    }

    /// Forgets the attempts so far, of which none was or will be applied.
    pub(super) fn restart(&mut self, first_attempt: usize, id: Option<OnceId>) {
        let protection = id.map_or(Protection::Nothing, |_| Protection::IdempotencyKey);
        (self.protection, self.id, self.first_attempt) = (protection, id, first_attempt);
        (self.unknown, self.provisional, self.result, self.is_open) = (None, None, None, true);
    }

    /// Ends the entry without waiting for the call's last unanswered attempt.
    pub(super) fn abandon(&mut self, awaited: Option<usize>) {
        self.unknown = self.unknown.max(awaited.filter(|it| *it >= self.first_attempt));
        self.is_open = false;
    }
}

impl Entries {
    pub(super) fn of(request: &Outgoing<'_>, subject: Subject) -> Entries {
        let (operations, mode) = match (request, subject) {
            (Outgoing::Batch(operations), Subject::Keys(mode)) => (operations, mode),
            (Outgoing::Operation(operation), Subject::Keys(mode)) => {
                return Entries::Single([Entry::of(operation, mode)]);
            }
            (_, Subject::Command) => {
                let (protection, read) = (Protection::Nothing, Entry::read(request.opcode()));
                return Entries::Single([Entry { protection, has_effect: true, ..read }]);
            }
            _ => return Entries::Single([Entry::read(request.opcode())]),
        };
        let mut entries: Vec<Entry> = operations.iter().map(|it| Entry::of(it, mode)).collect();
        if entries.iter().any(Entry::is_write) {
            let mut by_key: Vec<_> =
                entries.iter_mut().zip(operations.iter().map(|it| it.key().1)).collect();
            by_key.sort_unstable_by_key(|(entry, key)| (entry.key, *key));
            for same in
                by_key.chunk_by_mut(|one, other| (one.0.key, one.1) == (other.0.key, other.1))
            {
                if same.len() > 1 && same.iter().any(|(entry, _)| entry.is_write()) {
                    same.iter_mut().for_each(|(entry, _)| entry.protection = Protection::Ordered);
                }
            }
        }
        Entries::Batch(entries)
    }

    pub(super) fn open(&self) -> impl Iterator<Item = &Entry> {
        self.iter().filter(|entry| entry.is_open)
    }

    pub(super) fn open_mut(&mut self) -> impl Iterator<Item = &mut Entry> {
        self.iter_mut().filter(|entry| entry.is_open)
    }
}

impl Deref for Entries {
    type Target = [Entry];

    fn deref(&self) -> &[Entry] {
        match self {
            Entries::Single(entry) => entry,
            Entries::Batch(entries) => entries,
        }
    }
}

impl DerefMut for Entries {
    fn deref_mut(&mut self) -> &mut [Entry] {
        match self {
            Entries::Single(entry) => entry,
            Entries::Batch(entries) => entries,
        }
    }
}
