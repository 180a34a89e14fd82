//! Scenarios for calls with several pages: scans, range reads and range deletes.

use annulus_model::items::item_key;
use annulus_wire::{Opcode, Status};

use crate::check::{Checked, encode, ensure};
use crate::mock::pages::PAGE_KEYS;
use crate::mock::store::{CHAT, USERS, context};
use crate::session::{Handler, Session, healthy};

/// The items of the group `room`, ascending. Pages end at items that begin others, and prefixes end with 0xff.
const ITEMS: [&[u8]; 11] =
    [b"\0", b"0", b"a", b"a\0", b"a\xff", b"a\xff\xff", b"b", b"x", b"\x80", b"\xff", b"\xff\x01"];

/// Refuses the second request, and loses the connection at the fourth.
fn unsteady() -> impl Handler {
    let mut count = 0;
    move |cluster, request| {
        count += 1;
        match count {
            2 => cluster.fail(&request, Status::BUSY),
            4 => cluster.links[request.link].close(),
            _ => cluster.answer(&request),
        }
    }
}

pub(super) fn scans(s: &mut Session<'_>) -> Checked {
    s.require("rule 41, continue a scan past empty and failed pages");
    let store = &mut s.cluster.store;
    for index in 0..30 {
        store.set(USERS, format!("u{index}").as_bytes(), Some(b"1"));
    }
    let records = store.records(USERS).into_iter().flatten();
    let mut keys: Vec<Vec<u8>> = records.map(|((_, key), _)| key.clone()).collect();
    for key in keys.drain(2..2 + 2 * PAGE_KEYS) {
        store.set(USERS, &key, None);
    }
    let mut expected: Vec<String> = keys.iter().map(|key| format!("{},1", encode(key))).collect();
    let outcome = s.run("scan ns=users", unsteady())?;
    let mut found = outcome.words()?;
    found.sort_unstable();
    expected.sort_unstable();
    if found != expected {
        return Err(outcome.instead_of(&format!("each of {} keys once", expected.len())));
    }
    s.require("the protocol, split the keys of ordered items");
    s.expect("put g%2F/i%00 1 ns=chat", "ok")?;
    s.expect("scan ns=chat", "ok g%2F/i%00,1")
}

/// Writes [`ITEMS`], enough deleted items after `b` for an empty page, and an item of another group.
fn fill(s: &mut Session<'_>) {
    let mut set = |group: &[u8], item: &[u8], value| {
        s.cluster.store.set(CHAT, &item_key(group, item).expect("a short key"), value);
    };
    ITEMS.iter().for_each(|item| set(b"room", item, Some(b"1")));
    (0..2 * PAGE_KEYS).for_each(|index| set(b"room", format!("c{index}").as_bytes(), None));
    set(b"rooms", b"a", Some(b"1"));
}

/// The result of `range` with these items.
fn listed<'a>(items: impl IntoIterator<Item = &'a &'a [u8]>) -> String {
    items.into_iter().fold("ok".to_owned(), |line, item| format!("{line} {},1", encode(item)))
}

pub(super) fn ranges(s: &mut Session<'_>) -> Checked {
    fill(s);
    s.require("rule 41, continue a range past empty and failed pages");
    s.run("range room ns=chat", unsteady())?.is(&listed(&ITEMS))?;
    s.run("range room ns=chat reverse=1", unsteady())?.is(&listed(ITEMS.iter().rev()))?;
    s.require("rule 41, keep the bounds and the limit of a range across pages");
    for (options, expected) in [
        ("from=a to=x", listed(&ITEMS[2..7])),
        ("from=a to=x reverse=1", listed(ITEMS[2..7].iter().rev())),
        ("to=a%00", listed(&ITEMS[..3])),
        ("from=x to=a", listed([])),
        ("limit=8", listed(&ITEMS[..8])),
        ("reverse=1 limit=5", listed(ITEMS[6..].iter().rev())),
        ("prefix=a", listed(&ITEMS[2..6])),
        ("prefix=a%FF", listed(&ITEMS[4..6])),
        ("prefix=%FF", listed(&ITEMS[9..])),
    ] {
        s.expect(&format!("range room ns=chat {options}"), &expected)?;
    }
    s.expect("get room/a%00 ns=chat", "value 1")
}

pub(super) fn range_deletes(s: &mut Session<'_>) -> Checked {
    fill(s);
    s.require("rule 42, refuse a range delete whose bounds are missing or empty");
    for options in ["", " prefix=%", " from=%"] {
        s.expect(&format!("delete-range room ns=chat{options}"), "refused")?;
    }
    let is_unchanged = s.cluster.seen.iter().all(|it| it.entries.is_empty());
    ensure!(is_unchanged, "the refused call deleted items");

    s.require("rule 42, delete the items of a range with their contexts");
    let mut has_contexts = true;
    let outcome = s.run("delete-range room ns=chat from=a%00 to=%80", |cluster, request| {
        for entry in request.entries.iter().filter(|it| it.verb == Opcode::Delete) {
            let version = cluster.store.record(CHAT, &entry.key).version;
            has_contexts &= entry.context == Some(context(version.timestamp));
        }
        cluster.answer(&request);
    });
    outcome?.is("ok 5")?;
    ensure!(has_contexts, "a delete lacked the context of its item");
    s.expect("delete-range room ns=chat prefix=%FF", "ok 2")?;
    s.run("range room ns=chat", healthy)?.is(&listed(ITEMS[..3].iter().chain(&ITEMS[8..9])))?;
    s.expect("range rooms ns=chat", "ok a,1")
}
