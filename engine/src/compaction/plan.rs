//! Compaction planning: pure, from a [`Layout`] to at most one [`Step`].
//!
//! # The policy: clock-hand lazy leveling
//! A flush adds an upper table. The **last level** holds each key's oldest state once, in tables of
//! about `table_size` that do not overlap. A **hand** moves around the ring, as in the clock algorithm:
//! a step takes the next last-level table, merges *every* upper table's slice of that token range into
//! it, rewrites the range and marks it as consumed in the upper tables. So each step is small, only the
//! last level is left where the hand has just been, and space never doubles.
//!
//! # Why: its cost
//! Let `r` be the ratio of upper to last-level bytes. A range collects slices for one round of the
//! hand, so the average is half of what the hand finds: a round takes in `2 r` of the data and writes
//! all of it once. Write amplification is `1 (flush) + 1 / (2 r)`, space amplification is `1 + r`. The
//! simulation in the tests, with real keys, random overwrites, and 80 memtables of data (as 5 GiB with
//! memtables of 64 MiB), gives for flush and compaction together:
//!
//! | `space_target` | 0.20 | 0.25 | 0.30 | 0.35 | 0.50 |
//! |---|---|---|---|---|---|
//! | write amplification | 3.45 | 2.97 | 2.64 | 2.42 | 2.00 |
//! | peak space, a step's output included | 1.25 | 1.30 | 1.33 | 1.40 | 1.55 |
//!
//! Loading new keys has a write amplification of 2.67. At most 49 upper tables overlap at a token,
//! half of that on average; limiting them to 32 raises write amplification to 3.11, to 16 to 3.58.
//!
//! Leveled compaction with a fanout of 10 writes each byte several times per level; plain tiering
//! needs space for a full copy. "Lazy leveling" is from Dayan and Idreos, "Dostoevsky" (2018).
//!
//! # Tiers
//! A shard of many memtables would collect too many upper tables at a token (`2 r x data /
//! memtable`). Where more than `runs_max` overlap, the `tier_width` adjacent ones with the fewest
//! bytes are merged into one, only in the token range that exceeds the limit.
//!
//! `ratio.rs` chooses `r` for a shard. On a nearly full disk, `plan/room.rs` selects steps whose output fits.
//!
//! Invariant: a step's inputs are all the live slices it names, in one token range; a step into the
//! last level names every upper table with a live token in the range. Called by the compactor after
//! each flush and step.

use crate::model::{Instant, Token, TokenRange, WallMicros};
use crate::options::Options;
use crate::sstable::TableId;
use crate::tables::arcs::Arcs;
use crate::tables::edit::{AddedTable, Consumed, Level, TableSetEdit};
use crate::tables::layout::{Entry, Layout, to_f64};

/// How compaction trades writes, space, and reads.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PlanOptions {
    /// The ring has `2^partition_bits` partitions; tables are split at their boundaries.
    pub partition_bits: u32,
    /// Target size of a table in bytes, 64 MiB by default. Larger: fewer files and filters;
    /// smaller: shorter steps and less temporary space.
    pub table_size: u64,
    /// Bytes of a memtable: what a flush adds.
    pub memtable_size: u64,
    /// Allowed ratio of upper to last-level bytes, 0.30 by default. Space amplification is one plus
    /// this, write amplification about one plus half its inverse.
    pub space_target: f64,
    /// Upper tables allowed at one token, 64 by default. Each costs a read one filter probe.
    pub runs_max: usize,
    /// Upper tables merged into one where too many overlap, 12 by default.
    pub tier_width: usize,
    /// When idle, the hand starts if upper bytes are above this ratio, 0.15 by default. It bounds
    /// the cost for a store written in bursts: one rewrite each time that much was written.
    pub settle_start: f64,
    /// Once started, it continues until upper bytes are below this ratio, 0.02 by default.
    pub settle_target: f64,
    /// A last-level table is rewritten when this share of its records has expired since it was
    /// written, 0.5 by default.
    pub expired_target: f64,
}

impl Default for PlanOptions {
    fn default() -> PlanOptions {
        PlanOptions {
            partition_bits: 12,
            table_size: 64 << 20,
            memtable_size: 64 << 20,
            space_target: 0.30,
            runs_max: 64,
            tier_width: 12,
            settle_start: 0.15,
            settle_target: 0.02,
            expired_target: 0.5,
        }
    }
}

impl PlanOptions {
    /// The part of a shard's options that planning needs.
    #[must_use]
    pub fn of(options: &Options) -> PlanOptions {
        PlanOptions {
            partition_bits: options.partition_bits,
            table_size: options.compaction.table_size,
            memtable_size: to_u64_len(options.memtable_size),
            space_target: options.compaction.space_target,
            runs_max: options.compaction.runs_max,
            ..PlanOptions::default()
        }
    }
}

fn to_u64_len(size: usize) -> u64 {
    u64::try_from(size).expect("a length fits 64 bits")
}

/// How eagerly to compact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Clients are active: only what the targets require.
    Busy,
    /// No client is waiting: start to reduce the upper tables if there are enough of them.
    Idle,
    /// No client is waiting, and the hand has started: continue.
    Settle,
    /// Until no upper table is left: requested by an operator.
    Drain,
    /// The disk is nearly full: the steps that free most space come first.
    Relieve,
}

/// One compaction step: small, and committed atomically by one edit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The tokens it rewrites.
    pub range: TokenRange,
    /// Upper tables whose live slice of the range it merges, newest first.
    pub upper: Vec<TableId>,
    /// Last-level tables it replaces, all inside the range.
    pub last: Vec<TableId>,
    /// Level of its output.
    pub into: Level,
    /// Bytes it reads, estimated.
    pub bytes: u64,
    /// Position of the hand afterwards, if the step moves it.
    pub hand: Option<Token>,
}

impl Step {
    /// Whether everything older than its inputs is among its inputs, so that a tombstone has
    /// nothing left to hide.
    #[must_use]
    pub fn is_bottom(&self) -> bool {
        self.into == Level::Last
    }

    /// The edit that replaces the inputs by `outputs` in the current layout, to which flushes may
    /// have added tables since the plan was made. `read` returns how many bytes of each upper table
    /// the step has read.
    #[must_use]
    pub fn edit(
        &self,
        layout: &Layout,
        outputs: Vec<AddedTable>,
        read: &dyn Fn(TableId) -> u64,
    ) -> TableSetEdit {
        let mut edit = TableSetEdit {
            added: outputs,
            removed: self.last.clone(),
            hand: self.hand,
            ..TableSetEdit::default()
        };
        for entry in layout.upper().iter().filter(|entry| self.upper.contains(&entry.id())) {
            let mut left = entry.live.clone();
            left.subtract(&self.range);
            if left.is_empty() {
                edit.removed.push(entry.id());
            } else {
                let bytes = read(entry.id());
                edit.consumed.push(Consumed { table: entry.id(), range: self.range, bytes });
            }
        }
        edit
    }
}

/// A token range in which a table could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnreadableRange {
    /// The table.
    pub table: TableId,
    /// The range of the step that failed.
    pub range: TokenRange,
    /// When a step may read it again.
    pub until: Instant,
}

#[doc(hidden)]
pub use self::UnreadableRange as Place;

/// What compaction avoids for a while. Undamaged blocks are still read, and newer tables are still
/// merged among themselves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Avoid {
    /// Unreadable ranges.
    pub places: Vec<UnreadableRange>,
    /// Bytes that a step may write before it frees any: no step that needs more is started.
    pub room: u64,
}

impl Default for Avoid {
    /// No restrictions.
    fn default() -> Avoid {
        Avoid { places: Vec::new(), room: u64::MAX }
    }
}

impl Avoid {
    /// Whether this table cannot be an input of a step over this range.
    fn holds(&self, table: TableId, range: &TokenRange) -> bool {
        self.places.iter().any(|place| place.table == table && place.range.overlaps(range))
    }

    pub(super) fn forbids(&self, step: &Step) -> bool {
        !self.places.is_empty()
            && step.upper.iter().chain(&step.last).any(|&table| self.holds(table, &step.range))
    }

    /// Whether a step may start: its inputs can be read, and its output fits.
    pub(super) fn allows(&self, layout: &Layout, step: &Step, now: WallMicros) -> bool {
        !self.forbids(step) && room::output_of(layout, step, now) <= self.room
    }
}

/// How far the layout is from its targets.
#[derive(Clone, Copy, Debug, PartialEq, Default)]
pub struct Pressure {
    /// Upper bytes, plus one hidden record for each tombstone among them.
    pub upper: f64,
    /// Bytes of the last level.
    pub last: f64,
    /// Upper bytes above which the hand moves.
    pub allowed: f64,
    /// Bytes of a memtable: what a flush adds at once.
    pub memtable: f64,
}

impl Pressure {
    /// The pressure of a layout.
    #[must_use]
    pub fn of(layout: &Layout, options: &PlanOptions) -> Pressure {
        let totals = layout.totals();
        let (last, records) = (to_f64(totals.last_bytes), to_f64(totals.last_records));
        let hidden = totals.upper_tombstones.min(records);
        let hidden_bytes = if records > 0.0 { hidden * last / records } else { 0.0 };
        Pressure {
            upper: to_f64(totals.upper_bytes) + hidden_bytes,
            last,
            // A store of a few memtables may keep them all: the ratio applies only beyond that.
            allowed: (options.space_target * last).max(4.0 * to_f64(options.memtable_size)),
            memtable: to_f64(options.memtable_size),
        }
    }

    /// The pressure that compaction can reduce: without the ranges that it must avoid.
    #[must_use]
    pub fn around(layout: &Layout, options: &PlanOptions, avoid: &Avoid) -> Pressure {
        let mut pressure = Pressure::of(layout, options);
        let mut stuck = Vec::new();
        for UnreadableRange { range, .. } in &avoid.places {
            if !stuck.contains(range) {
                stuck.push(*range);
                pressure.upper -= layout.upper_within(range);
            }
        }
        pressure.upper = pressure.upper.max(0.0);
        pressure
    }

    /// Bytes to be written until the upper tables are within the allowed size.
    #[must_use]
    pub fn debt(&self) -> f64 {
        let excess = self.upper - self.allowed;
        // The hand finds twice the average: merging one upper byte rewrites `last / (2 upper)`.
        if excess <= 0.0 { 0.0 } else { excess * (1.0 + self.last / (2.0 * self.upper)) }
    }

    /// Bytes written per byte of new records in the long run, the flush included.
    #[must_use]
    pub fn write_amplification(&self) -> f64 {
        if self.allowed > 0.0 { 2.0 + self.last / (2.0 * self.allowed) } else { 2.0 }
    }
}

/// The next step, if one is due. Costs O(tables).
#[must_use]
pub fn plan(layout: &Layout, options: &PlanOptions, now: WallMicros, mode: Mode) -> Option<Step> {
    plan_around(layout, options, now, mode, &Avoid::default())
}

/// [`plan`], without steps whose inputs cannot be read or whose output would not fit.
#[must_use]
pub fn plan_around(
    layout: &Layout,
    options: &PlanOptions,
    now: WallMicros,
    mode: Mode,
    avoid: &Avoid,
) -> Option<Step> {
    if mode == Mode::Relieve
        && let Some(step) = room::relief_step(layout, options, now, avoid)
    {
        return Some(step);
    }
    if let Some(step) = tier_step(layout, options, avoid)
        && (mode != Mode::Relieve || room::is_worthwhile(step.bytes, options))
    {
        return Some(step);
    }
    let pressure = Pressure::around(layout, options, avoid);
    let hand_is_due = match mode {
        Mode::Busy => pressure.upper > pressure.allowed,
        Mode::Idle => pressure.upper > options.settle_start * pressure.last,
        Mode::Settle => pressure.upper > options.settle_target * pressure.last,
        Mode::Drain => !layout.upper().is_empty(),
        // `relief_step` has considered them all.
        Mode::Relieve => false,
    };
    if hand_is_due && let Some(step) = hand_step(layout, options, now, avoid) {
        return Some(step);
    }
    expiry_step(layout, options, now, avoid)
}

/// The hand's next step with something to merge.
fn hand_step(
    layout: &Layout,
    options: &PlanOptions,
    now: WallMicros,
    avoid: &Avoid,
) -> Option<Step> {
    hand_steps(layout, options).find(|step| avoid.allows(layout, step, now))
}

/// The hand's steps, at most one round of the ring from its position; ranges without upper bytes
/// are skipped.
fn hand_steps<'a>(layout: &'a Layout, options: &'a PlanOptions) -> impl Iterator<Item = Step> + 'a {
    let mut start = layout.hand;
    let round = (0..layout.last().len() + 2 * layout.upper().len() + 3).map(move |_| {
        let range = step_range(layout, options, start);
        start = Token(range.last.0.wrapping_add(1));
        step_over(layout, range, Some(start))
    });
    round.filter(|step| !step.upper.is_empty())
}

/// The step that the hand would take at `start`, but without moving the hand.
pub(super) fn step_from(layout: &Layout, options: &PlanOptions, start: Token) -> Step {
    step_over(layout, step_range(layout, options, start), None)
}

/// A step that merges everything in a range into the last level.
pub(super) fn step_over(layout: &Layout, range: TokenRange, hand: Option<Token>) -> Step {
    let upper: Vec<_> = layout.upper_in(&range).collect();
    let last = layout.last_in(&range);
    let bytes = upper.iter().map(|entry| entry.bytes_within(&range)).sum::<f64>()
        + last.iter().map(|entry| to_f64(entry.summary.size)).sum::<f64>();
    Step {
        range,
        upper: upper.iter().map(|entry| entry.id()).collect(),
        last: last.iter().map(|entry| entry.id()).collect(),
        into: Level::Last,
        bytes: to_u64(bytes),
        hand,
    }
}

/// The range of a step that starts at `start`: a last-level table or a few small ones, with the gap
/// up to the next; never splits a last-level table.
fn step_range(layout: &Layout, options: &PlanOptions, start: Token) -> TokenRange {
    let target = to_f64(options.table_size);
    let last = layout.last();
    let mut next = last.partition_point(|entry| entry.summary.span.last < start);
    let straddling = last.get(next).is_some_and(|entry| entry.summary.span.first < start);
    let first = if straddling { last[next].summary.span.first } else { start };
    // End of the range so far; `None` means that only a gap lies before `next`.
    let mut taken: Option<Token> = None;
    let mut bytes = 0.0;
    loop {
        let border = border_before(layout, options, next);
        let from = match taken {
            None => Some(first),
            Some(Token(u64::MAX)) => None,
            Some(token) => Some(Token(token.0 + 1)),
        };
        // The gap before the next table: new keys that no last-level table covers.
        if let Some(from) = from.filter(|&from| from <= border) {
            let gap = TokenRange { first: from, last: border };
            let weight = layout.upper_within(&gap);
            if weight > 2.0 * target {
                let end = taken.map(|token| end_of_partition(token, options).min(border));
                return TokenRange {
                    first,
                    last: end.unwrap_or(cut(&gap, target / weight, options)),
                };
            }
            bytes += weight;
            taken = Some(border);
        }
        let Some(entry) = last.get(next) else {
            return TokenRange { first, last: Token::MAX };
        };
        let with_next = bytes + to_f64(entry.summary.size);
        if let Some(end) = taken.filter(|_| bytes > 0.25 * target && with_next > 1.5 * target) {
            return TokenRange { first, last: end };
        }
        bytes = with_next;
        taken = Some(entry.summary.span.last);
        next += 1;
    }
}

/// The last token before last-level table `next`, at a partition boundary if its neighbour allows.
fn border_before(layout: &Layout, options: &PlanOptions, next: usize) -> Token {
    let Some(entry) = layout.last().get(next) else { return Token::MAX };
    let first = entry.summary.span.first;
    let partition = first.partition(options.partition_bits).range(options.partition_bits).first;
    let before = next.checked_sub(1).map(|place| layout.last()[place].summary.span.last);
    let start = if before.is_none_or(|before| before < partition) { partition } else { first };
    Token(start.0.saturating_sub(1))
}

fn end_of_partition(token: Token, options: &PlanOptions) -> Token {
    token.partition(options.partition_bits).range(options.partition_bits).last
}

/// The end of the first `share` of a range, rounded up to a partition boundary.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "a rough cut of the range; the result is clamped to it"
)]
fn cut(range: &TokenRange, share: f64, options: &PlanOptions) -> Token {
    let width = (range.last.0 - range.first.0) as f64 * share;
    let token = Token(range.first.0.saturating_add(width as u64));
    end_of_partition(token, options).min(range.last)
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "an estimate, not negative"
)]
pub(crate) fn to_u64(bytes: f64) -> u64 {
    bytes as u64
}

/// Merges a few upper tables into one where too many overlap.
fn tier_step(layout: &Layout, options: &PlanOptions, avoid: &Avoid) -> Option<Step> {
    let arcs = layout.arcs();
    if arcs.depth_max() <= options.runs_max {
        return None;
    }
    let depth = |arc: usize| arcs.tables_of(arc).len();
    let deepest = (0..arcs.len()).find(|&arc| depth(arc) == arcs.depth_max())?;
    let step = tier_step_at(layout, options, avoid, deepest);
    if step.is_some() || (avoid.places.is_empty() && avoid.room == u64::MAX) {
        return step;
    }
    let deep = deepest_first(arcs, options.runs_max + 1);
    deep.into_iter().find_map(|arc| tier_step_at(layout, options, avoid, arc))
}

/// The arcs in which at least `depth_min` upper tables overlap, deepest first.
fn deepest_first(arcs: &Arcs, depth_min: usize) -> Vec<usize> {
    let depth = |arc: usize| arcs.tables_of(arc).len();
    let mut deep: Vec<usize> = (0..arcs.len()).filter(|&arc| depth(arc) >= depth_min).collect();
    deep.sort_by_key(|&arc| std::cmp::Reverse(depth(arc)));
    deep
}

/// Merges a few upper tables, starting at arc `start`.
fn tier_step_at(
    layout: &Layout,
    options: &PlanOptions,
    avoid: &Avoid,
    start: usize,
) -> Option<Step> {
    let arcs = layout.arcs();
    let depth = |arc: usize| arcs.tables_of(arc).len();
    let entry = |place: u32| &layout.upper()[usize::try_from(place).expect("64-bit host")];
    let here: Vec<u32> = arcs.tables_of(start).iter().map(|table| table.place).collect();
    let density = |place: &u32| to_f64(entry(*place).live_bytes) / entry(*place).live.width();
    // Of equally light windows the oldest: merged tables collect at the old end.
    let width = options.tier_width.min(here.len()).max(2);
    let weight = |window: &[u32]| window.iter().map(density).sum::<f64>();
    let is_whole = |window: &[u32], arc: usize| {
        let range = arcs.range(arc);
        avoid.places.is_empty() || !window.iter().any(|&at| avoid.holds(entry(at).id(), &range))
    };
    let lightest = |width: usize| {
        let windows = here.windows(width).rev().filter(|window| is_whole(window, start));
        windows.min_by(|a, b| weight(a).total_cmp(&weight(b)))
    };
    // Fewer than `width` only next to an unreadable table.
    let least = if avoid.places.is_empty() { width } else { 2 };
    let chosen = (least..=width).rev().find_map(lightest)?;

    // The output takes the place of the newest input, so it would overtake a table between the inputs.
    let are_adjacent = |arc: usize| {
        let mut windows = arcs.tables_of(arc).windows(chosen.len());
        windows.any(|window| window.iter().map(|table| &table.place).eq(chosen))
    };
    let mut range = arcs.range(start);
    let bytes_of =
        |range: &TokenRange| chosen.iter().map(|p| entry(*p).bytes_within(range)).sum::<f64>();
    let limit = 2.0 * to_f64(options.table_size);
    for arc in start + 1..arcs.len() {
        let merges_on = depth(arc) * 8 >= options.runs_max * 7 && are_adjacent(arc);
        if !merges_on || !is_whole(chosen, arc) || bytes_of(&range) >= limit {
            break;
        }
        range.last = arcs.range(arc).last;
    }
    let most = limit.min(to_f64(avoid.room));
    if bytes_of(&range) > (2.0 * limit).min(to_f64(avoid.room)) {
        range.last = cut(&range, most / bytes_of(&range), options);
    }
    if bytes_of(&range) > to_f64(avoid.room) {
        return None;
    }
    let order = chosen.iter().map(|place| match entry(*place).level {
        Level::Upper { order } => order,
        Level::Last => unreachable!("arcs hold upper tables"),
    });
    Some(Step {
        range,
        upper: chosen.iter().map(|place| entry(*place).id()).collect(),
        last: Vec::new(),
        into: Level::Upper { order: order.max()? },
        bytes: to_u64(bytes_of(&range)),
        hand: None,
    })
}

/// Rewrites a last-level table if enough of its records have expired since it was written.
fn expiry_step(
    layout: &Layout,
    options: &PlanOptions,
    now: WallMicros,
    avoid: &Avoid,
) -> Option<Step> {
    let expired = |entry: &Entry| expired_share(entry, now);
    let worst = layout
        .last()
        .iter()
        .filter(|entry| !avoid.holds(entry.id(), &entry.summary.span))
        .max_by(|a, b| expired(a).total_cmp(&expired(b)))?;
    if expired(worst) < options.expired_target {
        return None;
    }
    let step = step_over(layout, worst.summary.span, None);
    avoid.allows(layout, &step, now).then_some(step)
}

/// The share of a table's records that has expired since it was written.
pub(super) fn expired_share(entry: &Entry, now: WallMicros) -> f64 {
    let summary = &entry.summary;
    // Records that had expired before it was written were kept because they may not be purged yet.
    let from = to_f64(summary.min_expiry_ms.max(summary.written_ms));
    let (to, now) = (to_f64(summary.max_expiry_ms), to_f64(now.as_millis()));
    if summary.expiring_count == 0 || now <= from || to <= to_f64(summary.written_ms) {
        return 0.0;
    }
    let passed = if now >= to { 1.0 } else { (now - from) / (to - from) };
    passed * to_f64(summary.expiring_count) / to_f64(summary.record_count.max(1))
}

/// Decides where a compaction's output is split into tables.
#[derive(Clone, Copy, Debug)]
pub struct Cutter {
    partition_bits: u32,
    table_size: u64,
    previous: Option<Token>,
    /// Estimated bytes still to be written.
    ahead: u64,
}

impl Cutter {
    /// For an output of about `expected` bytes.
    #[must_use]
    pub fn new(partition_bits: u32, table_size: u64, expected: u64) -> Cutter {
        Cutter { partition_bits, table_size, previous: None, ahead: expected }
    }

    /// Whether a new table starts with this record, after `written` bytes in the current one.
    /// `size` is the record's. At a partition boundary where possible; never between equal tokens.
    pub fn starts_table(&mut self, token: Token, size: u64, written: u64) -> bool {
        let previous = self.previous.replace(token);
        let ahead = self.ahead;
        self.ahead = self.ahead.saturating_sub(size);
        let Some(previous) = previous.filter(|&previous| previous != token) else { return false };
        let border =
            previous.partition(self.partition_bits) != token.partition(self.partition_bits);
        let full = written >= self.table_size && (border || written >= self.table_size * 2);
        // A small remainder is better kept in this table than written to a separate one.
        full && (ahead >= self.table_size / 3 || written >= self.table_size * 3)
    }
}

pub(crate) mod room;
#[cfg(test)]
mod tests;
