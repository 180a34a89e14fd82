//! Values that expire (P7): absent after their expiry time, and not earlier.
//!
//! Invariant checked: a value has the expiry time that its writer requested, by the clock of some node
//! during the write. A read does not return the value if the clocks of all nodes have passed that time.
//! One wrong clock excuses neither an early time of a linearizable value, nor a late read, nor a late condition on its
//! version.
//! That a value does not disappear earlier is checked by `register.rs`, `versions.rs` and
//! `siblings.rs`, which accept an absence only from then on.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Call, Event, EventId, Expect, History, Mode, ValueId};

/// Returns all violations.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let puts: BTreeMap<ValueId, (EventId, u64)> = history
        .iter()
        .filter_map(|(id, event)| match event.call {
            Call::Put { value, ttl_ms, .. } => Some((value, (id, ttl_ms))),
            _ => None,
        })
        .collect();
    let mut found = Vec::new();
    for (id, event, reading) in history.readings() {
        for seen in &reading.values {
            let Some((put, ttl_ms)) = puts.get(&seen.value) else { continue };
            if (*ttl_ms == 0) != (seen.expiry_ms == 0) {
                let what = format!("expiry {} for a time to live of {ttl_ms} ms", seen.expiry_ms);
                found.push(violation(event, id, what));
                continue;
            }
            if *ttl_ms == 0 {
                continue;
            }
            let (from, until) =
                (history.events[*put].invoked, history.stamped_by(*put).min(event.returned));
            let earliest = history.earliest_ttl_start_us(event.key, from, until) / 1000 + ttl_ms;
            let latest = history.latest_wall_us(from, until).div_ceil(1000) + ttl_ms;
            if !(earliest..=latest).contains(&seen.expiry_ms) {
                let what = format!(
                    "value {} expires at {} ms, not between {earliest} and {latest}",
                    seen.value, seen.expiry_ms
                );
                found.push(violation(event, id, what));
            }
            let began_ms =
                history.reached_expiry_us(event.key, event.invoked, event.returned) / 1000;
            if began_ms > seen.expiry_ms {
                let what = format!(
                    "value {} shows {} ms after its time",
                    seen.value,
                    began_ms - seen.expiry_ms
                );
                found.push(violation(event, id, what));
            }
        }
    }
    if history.rules.mode == Mode::Register {
        found.extend(late_conditions(history));
    }
    found
}

/// The writes whose condition has held for a version that had expired.
fn late_conditions(history: &History) -> impl Iterator<Item = Violation> {
    let expiries: BTreeMap<_, _> = history
        .iter()
        .filter_map(|(id, event)| {
            let Call::Put { ttl_ms: ttl_ms @ 1.., .. } = event.call else { return None };
            let start_us = history.latest_wall_us(event.invoked, history.stamped_by(id));
            Some(((event.key, event.receipt()?.version), start_us.div_ceil(1000) + ttl_ms))
        })
        .collect();
    history.iter().filter(|(_, event)| event.receipt().is_some()).filter_map(move |(id, event)| {
        let Expect::Version(version) = event.call.expect() else { return None };
        let began_ms = history.reached_expiry_us(event.key, event.invoked, event.returned) / 1000;
        let late_ms = began_ms.checked_sub(expiries.get(&(event.key, version))? + 1)? + 1;
        Some(violation(event, id, format!("the condition holds {late_ms} ms after the expiry")))
    })
}

fn violation(event: &Event, id: EventId, what: String) -> Violation {
    Violation { checker: "ttl", key: event.key, event: Some(id), what }
}

#[cfg(test)]
mod tests {
    use super::super::toy::{Bug, caught, clean};
    use super::*;
    use crate::history::Mode;

    #[test]
    fn valid_histories_pass() {
        clean(check, Mode::Lww);
        clean(check, Mode::Siblings);
    }

    #[test]
    fn value_outliving_its_ttl_is_caught() {
        caught(check, Mode::Lww, Bug::ServeExpired);
    }
}
