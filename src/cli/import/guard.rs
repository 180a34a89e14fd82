//! Decides which requests store a line, so that `--if-absent` leaves existing keys alone.
//!
//! Outside a linearizable namespace, a condition tests only one replica, which may have missed the key. A read of the
//! key's own replicas therefore precedes the conditional put.
//!
//! Invariant: with `--if-absent`, nothing is deleted, and a put is unconditional only if it adds a sibling to a key that
//! the preceding line has created.

use std::cell::Cell;
use std::rc::Rc;

use annulus_net::wire::hello::Mode;

use crate::cli::lines::Line;

/// The next request for a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Write,
    /// A read that fails like a condition if the key exists.
    CheckAbsence,
    PutIfAbsent,
}

/// Issues the guards of the lines for one namespace, in the order of the input.
pub(super) struct Guards {
    mode: Mode,
    /// In a `siblings` namespace: the previous line's key, its `HASHED` flag, and its [`Guard::is_created`].
    previous: Option<(Vec<u8>, bool, Rc<Cell<bool>>)>,
}

/// What is known about the key of one line.
pub(super) struct Guard {
    needs_check: bool,
    /// The import has created the key. The consecutive siblings of a key share this.
    is_created: Rc<Cell<bool>>,
}

impl Guards {
    pub(super) fn new(mode: Mode) -> Guards {
        Guards { mode, previous: None }
    }

    pub(super) fn guard(&mut self, line: &Line) -> Guard {
        let is_created = match self.previous.take() {
            Some((key, is_hashed, shared)) if key == line.key && is_hashed == line.is_hashed => {
                shared
            }
            _ => Rc::default(),
        };
        if self.mode == Mode::Siblings {
            self.previous = Some((line.key.clone(), line.is_hashed, Rc::clone(&is_created)));
        }
        Guard { needs_check: self.mode != Mode::Linearizable, is_created }
    }
}

impl Guard {
    /// The earlier lines of the key must have ended.
    pub(super) fn step(&self, line: &Line) -> Step {
        match (&line.value, self.is_created.get(), self.needs_check) {
            (None, ..) | (_, false, true) => Step::CheckAbsence,
            (_, false, false) => Step::PutIfAbsent,
            (_, true, _) => Step::Write,
        }
    }

    /// Records that the step has succeeded. Returns whether the line needs another one.
    pub(super) fn advance(&mut self, line: &Line) -> bool {
        let was_check = self.step(line) == Step::CheckAbsence;
        self.needs_check = false;
        self.is_created.set(self.is_created.get() || !was_check);
        was_check && line.value.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steps of each line if all of them succeed.
    fn steps(mode: Mode, lines: &[(&str, Option<&str>)]) -> Vec<Vec<Step>> {
        let mut guards = Guards::new(mode);
        let of_line = |(key, value): &(&str, Option<&str>)| {
            let value = value.map(Vec::from);
            let line = Line { value, ..Line::pair(Vec::from(*key), Vec::new()) };
            let mut guard = guards.guard(&line);
            let mut steps = vec![guard.step(&line)];
            while guard.advance(&line) {
                steps.push(guard.step(&line));
            }
            steps
        };
        lines.iter().map(of_line).collect()
    }

    #[test]
    fn only_a_further_sibling_is_written_without_a_condition() {
        let (check, put, write) = (Step::CheckAbsence, Step::PutIfAbsent, Step::Write);
        let lines = [("a", Some("1")), ("a", Some("2")), ("a", None), ("b", Some("3"))];
        assert_eq!(steps(Mode::Linearizable, &lines), [[put], [put], [check], [put]]);
        assert_eq!(
            steps(Mode::Lww, &lines),
            [&[check, put][..], &[check, put], &[check], &[check, put]]
        );
        assert_eq!(
            steps(Mode::Siblings, &lines),
            [&[check, put][..], &[write], &[check], &[check, put]]
        );
    }
}
