//! The audit log: who logged in, who was refused, and who changed the cluster. It goes the way of the log, or to a
//! file of its own: `audit-log`.
//!
//! Invariant: it has names and addresses, never keys, values or secrets. A shard writes at most [`LINES_MAX`] logins
//! and refusals a second, and counts the others. Refusals inside scripts have the same limit, separately. Every change
//! is written.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::IpAddr;

use annulus_engine::model::WallMicros;
use annulus_net::server_connection::User;

/// Target of the events that belong to the audit log.
pub const AUDIT: &str = "audit";

/// Most lines a second.
const LINES_MAX: u32 = 10;
/// Most logins that are remembered, so that each is logged once an hour.
const LOGINS_MAX: usize = 4096;
const SECOND_US: u64 = 1_000_000;
const HOUR_US: u64 = 3_600 * SECOND_US;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Audit(RefCell<State>);

#[derive(Debug, Default)]
struct State {
    second: u64,
    lines: u32,
    left_out: u64,
    hour: u64,
    logins: BTreeSet<(String, Option<IpAddr>)>,
}

impl State {
    /// Whether there may be a line; then also how many were left out before it.
    fn admit(&mut self, now: WallMicros) -> Option<Option<u64>> {
        let second = now.0 / SECOND_US;
        if self.second != second {
            (self.second, self.lines) = (second, 0);
        }
        self.lines += 1;
        if self.lines > LINES_MAX {
            self.left_out += 1;
            return None;
        }
        Some(Some(std::mem::take(&mut self.left_out)).filter(|count| *count > 0))
    }
}

fn shown(from: Option<IpAddr>) -> String {
    from.map_or_else(String::new, |from| from.to_string())
}

impl Audit {
    /// Somebody has logged in.
    pub(crate) fn login(&self, user: &User, now: WallMicros) {
        let mut state = self.0.borrow_mut();
        if state.hour != now.0 / HOUR_US || state.logins.len() >= LOGINS_MAX {
            state.hour = now.0 / HOUR_US;
            state.logins.clear();
        }
        if state.logins.insert((user.name.to_string(), user.from))
            && let Some(left_out) = state.admit(now)
        {
            let address = shown(user.from);
            tracing::info!(target: AUDIT, user = &*user.name, address, left_out, "login");
        }
    }

    /// Somebody was not let in, who called himself so.
    pub(crate) fn login_refused(&self, name: &str, from: Option<IpAddr>, now: WallMicros) {
        if let Some(left_out) = self.0.borrow_mut().admit(now) {
            let address = shown(from);
            tracing::warn!(target: AUDIT, user = name, address, left_out, "a login was refused");
        }
    }

    /// A user asked for something without the right to it.
    pub(crate) fn denied(&self, user: &User, request: &str, now: WallMicros) {
        if let Some(left_out) = self.0.borrow_mut().admit(now) {
            let address = shown(user.from);
            tracing::warn!(target: AUDIT, user = &*user.name, address, request, left_out, "a request was refused");
        }
    }

    /// A user changes the cluster.
    pub(crate) fn change(user: &User, command: &str, arguments: Option<&str>) {
        let address = shown(user.from);
        tracing::info!(target: AUDIT, user = &*user.name, address, command, arguments, "a user changes the cluster");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_refusals_are_counted_but_rate_limited_in_log() {
        let mut state = State::default();
        let admitted = (0..50).filter(|_| state.admit(WallMicros(7)).is_some()).count();
        assert_eq!(admitted, 10);
        assert_eq!(state.admit(WallMicros(7 + SECOND_US)), Some(Some(40)));
        assert_eq!(state.admit(WallMicros(7 + SECOND_US)), Some(None));
    }
}
