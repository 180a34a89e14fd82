//! Scenarios for frames: slices, checksums, request IDs and windows.

use std::thread;
use std::time::Duration;

use annulus_wire::Opcode;
use annulus_wire::frame::{HEADER_SIZE, flag};
use annulus_wire::hello::{FEATURE_DEADLINE, FEATURE_GROWTH};

use crate::check::{Checked, ensure};
use crate::mock::Cluster;
use crate::mock::link::{Link, Part};
use crate::mock::store::DEFAULT;
use crate::session::{Handler, Session, healthy};

/// A value of four slices that differ from each other.
fn long_value(letter: char) -> String {
    (0..12_500).map(|index| format!("{letter}{index:07}")).collect()
}

fn converse(s: &mut Session<'_>, mut handler: impl Handler) -> Checked {
    let long = long_value('x');
    let steps = [
        ("get a", "absent"),
        ("put a 1", "ok"),
        ("get a", "value 1"),
        (&format!("put a {long}"), "ok"),
        ("get a", &format!("value {long}")),
        ("delete a", "ok"),
        ("get a", "absent"),
    ];
    steps.into_iter().try_for_each(|(command, result)| s.run(command, &mut handler)?.is(result))
}

pub(super) fn values(s: &mut Session<'_>) -> Checked {
    s.require("rule 10, send and receive values of any size");
    converse(s, healthy)
}

pub(super) fn pieces(s: &mut Session<'_>) -> Checked {
    s.require("rule 10, decode frames that arrive in pieces");
    converse(s, |cluster, request| {
        let parts = cluster.prepare(&request);
        let link = &mut cluster.links[request.link];
        let bytes = link.encode(&parts);
        let (start, rest) = bytes.split_at(bytes.len().min(70));
        for piece in start.chunks(7) {
            link.write(piece);
            thread::sleep(Duration::from_millis(1));
        }
        rest.chunks(1021).for_each(|piece| link.write(piece));
    })
}

pub(super) fn events(s: &mut Session<'_>) -> Checked {
    s.require("rule 7, ignore unknown events and the flag HOT");
    converse(s, |cluster, request| {
        let mut parts = cluster.prepare(&request);
        parts.iter_mut().for_each(|part| part.head.flags |= flag::HOT);
        let link = &mut cluster.links[request.link];
        if link.has(FEATURE_GROWTH | FEATURE_DEADLINE) {
            // The second has the size of a clock report, but another kind.
            link.send(&[Cluster::event(b"something new"), Cluster::event(&[0x70; 16])]);
        }
        link.send(&parts);
    })
}

/// Reads a value whose first reply is sent by `damage`. The driver must close that connection, and read again.
fn read_despite(s: &mut Session<'_>, value: &str, damage: fn(&mut Link, Vec<Part>)) -> Checked {
    let key = s.new_key();
    s.cluster.store.set(DEFAULT, key.as_bytes(), Some(value.as_bytes()));
    let call = s.begin(&format!("get {key}"));
    let request = s.next_request()?;
    let parts = s.cluster.prepare(&request);
    damage(&mut s.cluster.links[request.link], parts);
    s.finish(call, healthy)?.is(&format!("value {value}"))?;
    ensure!(s.cluster.attempts(&key).len() > 1, "the driver accepted the invalid reply");
    s.wait_until("the driver closes the connection", |it| !it.links[request.link].is_open)
}

fn flip_bit(link: &mut Link, parts: &[Part], offset: usize) {
    let mut bytes = link.encode(parts);
    bytes[offset] ^= 1;
    link.write(&bytes);
}

pub(super) fn header_checksums(s: &mut Session<'_>) -> Checked {
    s.require("rule 7, close the connection after a wrong header checksum");
    // The bit belongs to the window.
    read_despite(s, "1", |link, parts| flip_bit(link, &parts, 8))?;
    s.require("rule 7, verify the stream position in the header checksum");
    read_despite(s, "1", |link, parts| {
        link.position += HEADER_SIZE as u64;
        link.send(&parts);
    })
}

pub(super) fn body_checksums(s: &mut Session<'_>) -> Checked {
    s.require("rule 7, close the connection after a wrong body checksum");
    // Both bits belong to the value.
    read_despite(s, "1", |link, parts| flip_bit(link, &parts, HEADER_SIZE + 48))?;
    s.require("rule 7, verify the body checksum of every slice");
    read_despite(s, &long_value('x'), |link, parts| flip_bit(link, &parts, 50_000))
}

pub(super) fn unexpected_replies(s: &mut Session<'_>) -> Checked {
    s.require("rule 7, close the connection after a reply with an unknown ID");
    read_despite(s, "1", |link, mut parts| {
        parts[0].head.request_id ^= 0x4000_4000;
        link.send(&parts);
    })?;
    s.require("rule 7, close the connection after a reply with another opcode");
    read_despite(s, "1", |link, mut parts| {
        parts[0].head.opcode = Opcode::Put.reply();
        link.send(&parts);
    })
}

pub(super) fn out_of_order(s: &mut Session<'_>) -> Checked {
    s.require("rule 10, pipeline concurrent calls");
    let mut calls = Vec::new();
    for value in ["1".to_owned(), long_value('x'), "2".to_owned(), long_value('y')] {
        let key = s.new_key();
        s.cluster.store.set(DEFAULT, key.as_bytes(), Some(value.as_bytes()));
        calls.push((s.begin(&format!("get {key}")), value, s.next_request()?));
    }
    s.require("rule 17, share one connection per node and shard");
    let link = calls[0].2.link;
    ensure!(calls.iter().all(|it| it.2.link == link), "concurrent calls used several connections");
    s.require("rules 7 and 10, match replies and interleaved slices to requests by ID");
    let replies =
        calls.iter().rev().flat_map(|it| s.cluster.prepare(&it.2).into_iter().enumerate());
    let mut parts: Vec<(usize, Part)> = replies.collect();
    parts.sort_by_key(|(slice, _)| *slice);
    s.cluster.links[link].send(&parts.into_iter().map(|(_, part)| part).collect::<Vec<_>>());
    for (call, value, _) in calls {
        s.finish(call, healthy)?.is(&format!("value {value}"))?;
    }
    ensure!(s.cluster.seen.len() == 4, "the driver repeated a read that was answered");
    Ok(())
}

pub(super) fn late_replies(s: &mut Session<'_>) -> Checked {
    s.require("rules 13 and 30, end a read without a reply at its deadline");
    let (outcome, late) = s.time_out("get", "")?;
    outcome.is("not-started")?;
    s.require("rule 8, discard a late reply");
    s.cluster.store.set(DEFAULT, &late.entries[0].key, Some(b"late"));
    s.cluster.store.set(DEFAULT, b"a", Some(b"1"));
    let (read, read_request) = (s.begin("get a"), s.next_request()?);
    // The write cannot be repeated, so it fails if the late reply makes the driver close the connection.
    let (write, write_request) = (s.begin("put b 2"), s.next_request()?);
    for request in [late, read_request, write_request] {
        s.cluster.answer(&request);
    }
    s.finish(read, healthy)?.is("value 1")?;
    s.finish(write, healthy)?.is("ok")
}

pub(super) fn windows(s: &mut Session<'_>) -> Checked {
    s.require("rule 9, let calls wait for room in the window");
    s.cluster.window = 3;
    s.expect("get a", "absent")?;
    s.cluster.enforces_window = true;
    // A request keeps its place in the window after its call has ended.
    let (_, late) = s.time_out("get", "")?;
    s.cluster.links[late.link].send(&[Cluster::event(b"its window does not count")]);
    let calls: Vec<_> = (0..8).map(|index| s.begin(&format!("get w{index}"))).collect();
    let mut kept = Vec::new();
    for _ in 0..3 {
        if kept.is_empty() {
            kept.push(s.next_request()?);
        }
        s.run("sleep 60", |_, request| kept.push(request))?.is("ok")?;
        s.cluster.answer(&kept.remove(0));
    }
    kept.iter().for_each(|request| s.cluster.answer(request));
    calls.into_iter().try_for_each(|call| s.finish(call, healthy)?.is("absent"))
}
