//! Compaction planning on a nearly full disk: starts only steps whose output fits, those that free
//! most space first.
//!
//! A step writes its output before it can free its inputs. If the output of the hand's next step
//! does not fit, a smaller one elsewhere may still free space for it: over tombstones or expired
//! records, which leave little to write; over a narrower range; or among upper tables alone, which
//! can be split anywhere.
//!
//! Invariant: each step leaves fewer candidates, so planning terminates: a step into the last level
//! leaves no upper table in its range, one among upper tables leaves one of them.

use super::{
    Avoid, PlanOptions, Step, deepest_first, expired_share, hand_steps, step_over, to_u64,
};
use crate::model::{Token, TokenRange, WallMicros};
use crate::tables::edit::Level;
use crate::tables::layout::{Entry, Layout, to_f64};

/// Divisors of the range that are tried when no step of the usual size fits.
pub(crate) const SMALLER: [u64; 3] = [1, 4, 16];

/// A merge of upper tables covers at least this fraction of a table: the freed space must be worth
/// the tables that it creates.
const NARROWEST: u64 = 16;

/// Whether a merge of this many bytes can free more than its new table and its manifest edit take.
pub(crate) fn is_worthwhile(bytes: u64, options: &PlanOptions) -> bool {
    bytes >= options.table_size / NARROWEST
}

/// Expected output of a step in bytes: each tombstone hides a record, and expired records are
/// dropped. Overwritten records are not known in advance, so they count as kept.
pub(crate) fn output_of(layout: &Layout, step: &Step, now: WallMicros) -> u64 {
    if step.into != Level::Last {
        return step.bytes;
    }
    let hidden = hidden_in(layout, step);
    let last = last_of(layout, step);
    let expired: f64 =
        last.clone().map(|entry| expired_share(entry, now) * to_f64(entry.summary.size)).sum();
    let last: f64 = last.map(|entry| to_f64(entry.summary.size)).sum();
    to_u64(to_f64(step.bytes) - (hidden + expired).min(last))
}

fn last_of<'a>(layout: &'a Layout, step: &'a Step) -> impl Iterator<Item = &'a Entry> + Clone {
    let entries = layout.last_in(&step.range).iter().map(AsRef::as_ref);
    entries.filter(|entry: &&Entry| step.last.contains(&entry.id()))
}

fn upper_of<'a>(layout: &'a Layout, step: &'a Step) -> impl Iterator<Item = &'a Entry> {
    layout.upper_in(&step.range).filter(|entry| step.upper.contains(&entry.id()))
}

/// Bytes of the last level that the step's tombstones hide.
fn hidden_in(layout: &Layout, step: &Step) -> f64 {
    let tombstones: f64 = upper_of(layout, step)
        .map(|entry| {
            let width = entry.live.width();
            let within = entry.live.width_within(&step.range);
            if width > 0.0 { entry.live_tombstones() * within / width } else { 0.0 }
        })
        .sum();
    let last = last_of(layout, step);
    let records: f64 = last.clone().map(|entry| to_f64(entry.summary.record_count)).sum();
    let bytes: f64 = last.map(|entry| to_f64(entry.summary.size)).sum();
    if records > 0.0 { tombstones.min(records) * bytes / records } else { 0.0 }
}

/// Bytes that a step can free at most: what it is known not to write, and its upper bytes, if all
/// of them are overwrites.
fn gain(layout: &Layout, step: &Step, now: WallMicros) -> f64 {
    let upper = upper_of(layout, step).map(|entry| entry.bytes_within(&step.range)).sum::<f64>();
    let kept = to_f64(output_of(layout, step, now));
    to_f64(step.bytes) - kept + upper.min((kept - upper).max(0.0))
}

/// Of the steps that fit, the one that frees most space.
pub(super) fn relief_step(
    layout: &Layout,
    options: &PlanOptions,
    now: WallMicros,
    avoid: &Avoid,
) -> Option<Step> {
    for part in SMALLER {
        let smaller = PlanOptions { table_size: (options.table_size / part).max(1), ..*options };
        let fitting = steps(layout, &smaller, now)
            .filter(|step| avoid.allows(layout, step, now))
            .map(|step| (gain(layout, &step, now), step));
        if let Some((_, best)) = fitting.max_by(|(a, _), (b, _)| a.total_cmp(b)) {
            return Some(best);
        }
    }
    upper_step(layout, options, avoid)
}

/// The hand's steps, and rewrites of last-level tables with expired records.
fn steps<'a>(
    layout: &'a Layout,
    options: &'a PlanOptions,
    now: WallMicros,
) -> impl Iterator<Item = Step> + 'a {
    let expired = layout
        .last()
        .iter()
        .filter(move |entry| expired_share(entry, now) >= options.expired_target);
    hand_steps(layout, options)
        .chain(expired.map(|entry| step_over(layout, entry.summary.span, None)))
}

/// The last token of the first `share` of a range; need not be a partition boundary.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "a rough cut of the range; the result is clamped to it"
)]
fn narrowed(range: &TokenRange, share: f64) -> Token {
    let width = (range.last.0 - range.first.0) as f64 * share;
    Token(range.first.0.saturating_add(width as u64)).min(range.last)
}

/// Merges all upper tables where most of them overlap, in the widest range that fits. This frees
/// the records that they overwrite among themselves.
fn upper_step(layout: &Layout, options: &PlanOptions, avoid: &Avoid) -> Option<Step> {
    let arcs = layout.arcs();
    deepest_first(arcs, 2).into_iter().find_map(|arc| {
        let entries: Vec<&Entry> = arcs
            .tables_of(arc)
            .iter()
            .map(|table| &*layout.upper()[usize::try_from(table.place).expect("64-bit host")])
            .collect();
        let mut range = arcs.range(arc);
        let bytes_of =
            |range: &TokenRange| entries.iter().map(|entry| entry.bytes_within(range)).sum::<f64>();
        let whole = bytes_of(&range);
        if !is_worthwhile(to_u64(whole).min(avoid.room), options) {
            return None;
        }
        if whole > to_f64(avoid.room) {
            range.last = narrowed(&range, to_f64(avoid.room) / whole);
        }
        let order = entries.iter().filter_map(|entry| match entry.level {
            Level::Upper { order } => Some(order),
            Level::Last => None,
        });
        let step = Step {
            range,
            upper: entries.iter().map(|entry| entry.id()).collect(),
            last: Vec::new(),
            into: Level::Upper { order: order.max()? },
            bytes: to_u64(bytes_of(&range)),
            hand: None,
        };
        (step.bytes <= avoid.room && !avoid.forbids(&step)).then_some(step)
    })
}
