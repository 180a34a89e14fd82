//! The scenario for the change feed: lanes, watermarks and cursors.

use std::collections::BTreeSet;

use annulus_model::Timestamp;
use annulus_wire::Status;

use crate::check::{Checked, encode, ensure};
use crate::mock::feed::cursor_text;
use crate::mock::store::USERS;
use crate::session::{Handler, Session, healthy};

/// Reads the feed from `since` until it has caught up, and checks the records and the cursor.
fn read(
    s: &mut Session<'_>,
    since: Option<Timestamp>,
    prefix: &str,
    handler: impl Handler,
) -> Checked<Timestamp> {
    let mut command = "feed ns=users".to_owned();
    if let Some(since) = since {
        command += &format!(" since={}", cursor_text(USERS, since, prefix.as_bytes()));
    }
    if !prefix.is_empty() {
        command += &format!(" prefix={prefix}");
    }
    let last_write = s.cluster.store.tick().timestamp;
    let outcome = s.run(&command, handler)?;
    let words = outcome.words()?;
    let cursor = words.first().copied().unwrap_or_default();
    let digits = cursor.split('-').next().unwrap_or_default();
    let reached = Timestamp(u64::from_str_radix(digits, 16).unwrap_or(0));
    ensure!(reached > last_write, "the reader stopped at `{digits}`, before it had caught up");
    let expected = cursor_text(USERS, reached, prefix.as_bytes());
    let is_common = cursor.split('-').nth(1) == expected.split('-').nth(1);
    ensure!(is_common, "the cursor is `{cursor}` instead of `{expected}`");

    let delivered: BTreeSet<&str> = words[1..].iter().copied().collect();
    for ((_, key), record) in s.cluster.store.records(USERS).into_iter().flatten() {
        let mut change = format!("{},{}", encode(key), record.version);
        if let Some(sibling) = record.siblings.first() {
            change += &format!(",{}", encode(&sibling.value));
        }
        let timestamp = record.version.timestamp;
        let is_due = key.starts_with(prefix.as_bytes()) && since < Some(timestamp);
        match delivered.contains(change.as_str()) {
            true => {
                ensure!(is_due, "`{change}` is outside of the prefix or before the cursor");
            }
            false => {
                ensure!(!is_due || timestamp > reached, "the cursor covers the missing `{change}`");
            }
        }
    }
    Ok(reached)
}

pub(super) fn lanes(s: &mut Session<'_>) -> Checked {
    s.require("rule 43, follow all lanes, and keep the minimum of the watermarks");
    let write_all = |s: &mut Session<'_>, value: Option<&[u8]>| {
        for index in 0..24 {
            s.cluster.store.set(USERS, format!("u{index}").as_bytes(), value);
        }
    };
    let mut cursor = None;
    for value in [Some(&b"1"[..]), None] {
        write_all(s, value);
        let (mut count, mut rewrites) = (0, 0);
        let reached = read(s, cursor, "", |cluster, request| {
            count += 1;
            if count == 3 {
                return cluster.fail(&request, Status::UNAVAILABLE);
            }
            // Another client writes a key that the current pass has left behind.
            if let Some(changes) =
                request.changes().filter(|it| it.continues_pass() && rewrites < 2)
            {
                rewrites += 1;
                cluster.store.set(USERS, changes.after_key(), Some(b"behind"));
            }
            cluster.answer(&request);
        });
        cursor = Some(reached?);
    }
    s.require("rule 43, tie a full copy to the feed of its first reply");
    let mut requests = s.cluster.seen.iter().filter_map(|it| it.changes());
    let is_tied = requests.all(|it| it.since.names_a_feed() || !it.continues_pass());
    ensure!(is_tied, "a later page of a full copy had no `since`");

    s.require("rule 43, read only the keys with a prefix");
    write_all(s, Some(b"2"));
    let reached = read(s, None, "u1", healthy)?;

    s.require("rule 43, report CURSOR_TOO_OLD instead of starting a full copy");
    let command = format!("feed ns=users since={}", cursor_text(USERS, reached, b""));
    let outcome = s.run(&command, |cluster, request| match request.changes() {
        Some(changes) if changes.since.timestamp == reached => {
            cluster.fail(&request, Status::CURSOR_TOO_OLD);
        }
        _ => cluster.answer(&request),
    });
    outcome?.is("refused")
}
