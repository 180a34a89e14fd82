//! A model of one key on three replicas and a fallback replica. It enumerates every history of three writes, every subset
//! that each member has seen, and every way to damage two members. Member 0 then rebuilds.

use annulus_engine::model::{Context, NamespaceId, OriginId, Record, Value};

use super::*;

const WRITES: usize = 3;
const ALL: u8 = (1 << WRITES) - 1;
const TOKEN: Token = Token(5);
const RANGE: TokenRange = TokenRange { first: Token(0), last: Token(9) };
const FALLBACK: usize = 3;

/// Write `i` has the timestamp `i + 1`, and bit `i` in every mask.
#[derive(Clone, Copy, Debug)]
struct History {
    has_siblings: bool,
    deletes: u8,
    /// The earlier writes that each one replaces.
    replaces: [u8; WRITES],
    /// Whether each write has its own coordinator.
    has_many_origins: bool,
    /// Whether states were stored by a release that stripped every entry which the seen-set implied.
    is_fully_stripped: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Member {
    seen: u8,
    /// The writes that its readable record results from.
    readable: u8,
    hole: Option<u64>,
    has_purged: bool,
}

/// A deviation from the rules.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    None,
    FillsInHoles,
    StripsFully,
    TrustsStrippedStates,
    HidesHoles,
    DropsNothing,
}

fn bits(mask: u8) -> impl Iterator<Item = usize> {
    (0..WRITES).filter(move |it| mask >> it & 1 == 1)
}

fn subsets(mask: u8) -> impl Iterator<Item = u8> + Clone {
    (0..=mask).filter(move |it| it & !mask == 0)
}

impl History {
    fn all() -> Vec<History> {
        let mut all = Vec::new();
        for (deletes, has_many_origins) in
            [0, 2, 4].into_iter().flat_map(|it| [(it, false), (it, true)])
        {
            let chain = History {
                has_siblings: false,
                deletes,
                replaces: [0, 1, 3],
                has_many_origins,
                is_fully_stripped: false,
            };
            all.push(chain);
            // A context that covers a write also covers what that write replaced.
            for replaces in [[0, 0, 0], [0, 1, 0], [0, 0, 1], [0, 0, 3], [0, 1, 3]] {
                if has_many_origins || replaces == chain.replaces {
                    all.extend([false, true].map(|is_fully_stripped| History {
                        has_siblings: true,
                        replaces,
                        is_fully_stripped,
                        ..chain
                    }));
                }
            }
        }
        all
    }

    fn version(&self, write: usize) -> (Timestamp, Dot) {
        let number = u32::try_from(write).unwrap() + 1;
        let (origin, sequence) = if self.has_many_origins { (number, 1) } else { (1, number) };
        (Timestamp(number.into()), Dot { origin: OriginId(origin), sequence: sequence.into() })
    }

    fn seen(&self, mask: u8) -> SeenSet {
        let mut seen = SeenSet::new();
        bits(mask).map(|it| self.version(it)).for_each(|(stamp, dot)| _ = seen.see(dot, stamp));
        seen
    }

    /// The writes that none of them replaces.
    fn current(&self, mask: u8) -> u8 {
        bits(mask).fold(mask, |left, it| left & !self.replaces[it])
    }

    fn values(&self, mask: u8) -> u8 {
        self.current(mask) & !self.deletes
    }

    fn record(&self, member: &Member, flaw: Flaw, is_own: bool) -> Option<Record> {
        let last = bits(member.readable).last().filter(|_| !member.has_purged)?;
        let (timestamp, dot) = self.version(last);
        let kind = if self.deletes >> last & 1 == 1 { Kind::Delete } else { Kind::Put };
        let (token, namespace, key, value) = (TOKEN, NamespaceId(0), b"k".as_slice(), Value::EMPTY);
        let plain = RecordRef {
            token,
            namespace,
            incarnation: 1,
            kind,
            dot,
            timestamp,
            expiry_ms: 0,
            key,
            value,
        };
        if !self.has_siblings {
            return Some(plain.to_owned());
        }
        let mut state = KeyState::new();
        for write in bits(member.readable) {
            let ((timestamp, dot), is_delete) =
                (self.version(write), self.deletes >> write & 1 == 1);
            let sibling =
                Sibling { dot, timestamp, is_delete, is_blind: false, expiry_ms: 0, value };
            let vector = bits(self.replaces[write]).map(|it| self.version(it).1).collect();
            let (earlier, base) =
                (state.clone(), self.seen(member.readable & ((1 << write) - 1)).base());
            state.fill(&base);
            state.write(sibling, &Context { vector, timestamp }).unwrap();
            state.strip_after(&earlier, &base);
        }
        if self.is_fully_stripped || flaw == Flaw::StripsFully {
            state.strip(&self.seen(member.readable).base());
        }
        if member.hole < Some(timestamp.0) || (flaw == Flaw::FillsInHoles && !is_own) {
            state.fill(&self.seen(member.seen).base());
        }
        Some(state.to_record(&plain))
    }

    /// The states of a member that has seen these writes. Damage uncovers the record from before some of them arrived.
    fn states(&self, seen: u8, everywhere: u8, is_damaged: bool, is_replica: bool) -> Vec<Member> {
        let intact = Member { seen, readable: seen, hole: None, has_purged: false };
        let mut states = vec![intact];
        let covered = bits(seen).fold(seen, |all, it| all | self.replaces[it]);
        if is_replica && seen != 0 && self.values(seen) == 0 && covered & !everywhere == 0 {
            states.push(Member { has_purged: true, ..intact });
        }
        if !is_damaged {
            return states;
        }
        states.clear();
        for readable in subsets(seen) {
            // A state of siblings has the timestamp of its newest write, and the latest one is unreadable.
            let lost = if self.has_siblings && readable != seen { seen } else { seen & !readable };
            let least = bits(lost).last().map_or(1, |it| it as u64 + 1);
            states.extend((least..=3).map(|hole| Member { readable, hole: Some(hole), ..intact }));
        }
        states
    }

    /// Returns the values after the rebuild, and whether it records a loss.
    fn rebuild(&self, members: &[Member; 4], flaw: Flaw) -> (u8, bool) {
        let seen = members.map(|it| self.seen(it.seen));
        let records: Vec<_> = (0..4).map(|at| self.record(&members[at], flaw, at == 0)).collect();
        let holes: Vec<Vec<Hole>> = (0..4)
            .map(|at| members[at].hole.filter(|_| at == 0 || flaw != Flaw::HidesHoles))
            .map(|hole| hole.map(|it| Hole::new(RANGE, Timestamp(it))).into_iter().collect())
            .collect();
        let source = |at: usize| Source {
            node: NodeId(u32::try_from(at).unwrap()),
            is_replica: at != FALLBACK && flaw != Flaw::DropsNothing,
            has_amnesia: false,
            seen: &seen[at],
            holes: &holes[at],
        };
        let sources: Vec<Source<'_>> = (0..4).map(source).collect();
        let copy = |at: usize| KeyCopy {
            source: &sources[at],
            record: records[at].as_ref().map(Record::as_ref),
        };
        let copies = Copies { token: TOKEN, copies: (0..4).map(copy).collect() };
        let mut accounted = SeenSet::new();
        copies.records().for_each(|it| account_for(&mut accounted, &it));

        let kept = match (self.has_siblings, copies.choose()) {
            (true, _) => {
                copies.siblings().unwrap().siblings().iter().map(Sibling::version).collect()
            }
            (false, Choice::Keep(record) | Choice::Take(record)) => vec![record.version()],
            (false, Choice::Absent | Choice::Delete(_)) => Vec::new(),
        };
        let doubts_of = |at: usize| doubts(RANGE, &sources[at], &sources, &accounted);
        let mut holders = kept.iter().flat_map(|it| copies.unvouched_holders(*it));
        let is_loss = doubts_of(0).iter().any(|it| !it.shared_with.is_empty())
            || holders.any(|at| !doubts_of(at).is_empty())
            || (self.has_siblings
                && flaw != Flaw::TrustsStrippedStates
                && !copies.unsure_of_siblings(&copies.siblings().unwrap()).is_empty());
        (kept.iter().map(|it| 1 << (it.0.0 - 1)).sum::<u8>() & !self.deletes, is_loss)
    }

    fn check(&self, members: &[Member; 4], flaw: Flaw) -> Result<(), &'static str> {
        let (values, is_loss) = self.rebuild(members, flaw);
        let union = |mask: fn(&Member) -> u8| members.iter().fold(0, |all, it| all | mask(it));
        let (anywhere, readable) = (union(|it| it.seen), union(|it| it.readable));
        let intact = members.iter().fold(0, |all, it| all | self.current(it.readable));
        let is_shared =
            |write: &usize| members.iter().filter(|it| it.seen >> write & 1 == 1).count() > 1;
        let due = bits(members[0].seen).filter(is_shared).fold(0, |all, it| all | 1 << it);
        let replaced = |mask| bits(mask).fold(0, |all, it| all | self.replaces[it]);
        if self.values(anywhere) & intact & !values != 0 {
            return Err("drops a value that has an intact copy");
        }
        if values & replaced(readable) != 0 && !self.is_fully_stripped {
            return Err("revives a value whose replacement has an intact copy");
        }
        if is_loss {
            let is_single_fault = members[1..].iter().all(|it| it.hole.is_none());
            return if is_single_fault { Err("records a loss after one fault") } else { Ok(()) };
        }
        if values & replaced(due) != 0 {
            return Err("revives a value without a loss");
        }
        // A write that reached only one disk may have replaced it.
        match due & !(readable | replaced(anywhere)) {
            0 => Ok(()),
            _ => Err("hides a loss"),
        }
    }
}

/// Returns the number of states, or the first violation.
fn explore(has_siblings: bool, flaw: Flaw) -> Result<usize, String> {
    let mut count = 0;
    for history in History::all().into_iter().filter(|it| it.has_siblings == has_siblings) {
        // A state of siblings contains what its coordinator had, and one coordinator's writes replace each other.
        let masks = || subsets(ALL);
        for (a, b, c) in
            masks().flat_map(|a| masks().flat_map(move |b| masks().map(move |c| (a, b, c))))
        {
            // The fallback replica has at most one hint, and the second fault is at a replica or at that hint.
            for (hint, damaged) in [(0, 0), (0, 1), (1, 1), (4, 0), (2, FALLBACK)] {
                let states = |at: usize, seen| {
                    history.states(seen, a & b & c, at == 0 || at == damaged, at != FALLBACK)
                };
                let (seconds, thirds, hints) = (states(1, b), states(2, c), states(FALLBACK, hint));
                for first in states(0, a) {
                    for (second, third) in
                        seconds.iter().flat_map(|it| thirds.iter().map(move |c| (it, c)))
                    {
                        for members in hints.iter().map(|hint| [first, *second, *third, *hint]) {
                            count += 1;
                            let checked = history.check(&members, flaw);
                            checked.map_err(|what| format!("{what}: {history:?} {members:?}"))?;
                        }
                    }
                }
            }
        }
    }
    Ok(count)
}

#[test]
fn rebuild_keeps_intact_writes_and_records_every_loss() {
    let count = explore(false, Flaw::None).unwrap();
    assert!(count > 100_000, "{count}");
}

#[test]
fn rebuild_of_siblings_keeps_intact_writes_and_records_every_loss() {
    let count = explore(true, Flaw::None).unwrap();
    assert!(count > 100_000, "{count}");
}

#[test]
fn rebuild_model_fails_without_each_rule() {
    for has_siblings in [false, true] {
        assert!(explore(has_siblings, Flaw::HidesHoles).is_err());
        assert!(explore(has_siblings, Flaw::DropsNothing).is_err());
    }
    assert!(explore(true, Flaw::FillsInHoles).is_err());
    assert!(explore(true, Flaw::StripsFully).is_err());
    assert!(explore(true, Flaw::TrustsStrippedStates).is_err());
}

#[test]
fn doubt_is_limited_to_the_overlap_of_holes_and_names_members_with_amnesia() {
    let history = History::all()[0];
    let (seen, nothing) = (history.seen(ALL), SeenSet::new());
    let hole =
        |first, last| [Hole { first: Token(first), last: Token(last), newest: Timestamp(3) }];
    let (own, other) = (hole(2, 6), hole(5, 8));
    let source = |node, seen, holes, has_amnesia| Source {
        node: NodeId(node),
        is_replica: true,
        has_amnesia,
        seen,
        holes,
    };
    let owner = source(0, &seen, &own, false);
    let found = |other: Source<'_>| -> Vec<_> {
        let found = doubts(RANGE, &owner, &[other], &nothing).into_iter();
        found.map(|it| (it.range.first.0, it.range.last.0, it.shared_with.len())).collect()
    };
    assert_eq!(found(source(1, &seen, &other, false)), [(5, 6, 1)]);
    assert_eq!(found(source(1, &nothing, &[], false)), [(2, 6, 0)]);
    assert_eq!(found(source(1, &nothing, &[], true)), [(2, 6, 1)]);
    assert_eq!(found(source(1, &seen, &[], true)), []);
}
