//! Scenarios for single keys: options, limits, order, siblings, updates and namespaces.

use annulus_model::{Dot, NamespaceId, OriginId};
use annulus_wire::hello::Mode;
use annulus_wire::{Condition, Level, Opcode, Status, Ttl, Version};

use crate::check::{Checked, Violation, encode, ensure};
use crate::mock::request::Entry;
use crate::mock::store::{CARTS, DEFAULT, Record, Sibling, context, failure};
use crate::mock::topology::LIMITS;
use crate::session::{Session, healthy};

/// 2024-01-01 in milliseconds since 1970.
const EPOCH_MS: u64 = 1_704_067_200_000;

fn last_entry(s: &Session<'_>) -> Checked<Entry> {
    let entry = s.cluster.seen.last().and_then(|request| request.entries.last());
    entry.cloned().ok_or_else(|| Violation::new("the call sent no request"))
}

/// Runs `write` or `remove` on the key `a`, and checks the version and the context in the result.
fn write(s: &mut Session<'_>, command: &str) -> Checked<(Version, Entry)> {
    let outcome = s.run(command, healthy)?;
    let version = s.cluster.store.record(DEFAULT, b"a").version;
    outcome.is(&format!("ok {version} {}", encode(&context(version.timestamp))))?;
    Ok((version, last_entry(s)?))
}

pub(super) fn options(s: &mut Session<'_>) -> Checked {
    const TTL_MS: u64 = 500_000_000_000;
    s.require("the protocol, keys and values are any bytes");
    let all_bytes: Vec<u8> = (0..=255).collect();
    let word = encode(&all_bytes);
    s.expect(&format!("put {word} {word}"), "ok")?;
    let entry = last_entry(s)?;
    ensure!(entry.key == all_bytes && entry.value == all_bytes, "the bytes were changed");
    s.expect(&format!("get {word}"), &format!("value {word}"))?;
    s.expect("put empty %", "ok")?;
    s.expect("get empty", "value %")?;

    s.require("the protocol, send levels, TTLs and conditions");
    let (version, entry) = write(s, &format!("write a 1 level=all ttl={TTL_MS} if=absent"))?;
    let sent = (entry.level, entry.ttl, entry.condition);
    ensure!(sent == (Level::All, Ttl::Millis(TTL_MS), Condition::IfAbsent), "PUT had {sent:?}");
    let expiry = EPOCH_MS + s.cluster.store.record(DEFAULT, b"a").siblings[0].expiry_ms;
    let read_context = encode(&context(version.timestamp));
    s.expect("read a level=2", &format!("ok {read_context} 1,{version},{expiry}"))?;
    let level = last_entry(s)?.level;
    ensure!(level == Level::Count(2), "GET had the level {level:?}");
    s.expect("write a 2 if=absent", "condition-false")?;
    let (newer, _) = write(s, &format!("write a 2 if={version} context={read_context} ttl=1"))?;
    s.expect(&format!("remove a if={version}"), "condition-false")?;
    let (_, entry) = write(s, &format!("remove a if={newer} level=quorum"))?;
    let sent = (entry.level, entry.condition);
    ensure!(sent == (Level::Quorum, Condition::IfVersion(newer)), "DELETE had {sent:?}");
    Ok(())
}

pub(super) fn limits(s: &mut Session<'_>) -> Checked {
    let key = "k".repeat(LIMITS.key_size_max as usize);
    let value = "v".repeat(LIMITS.value_size_max as usize);
    s.require("rule 12, refuse an invalid call without sending it");
    // The size of the group takes two bytes of the key.
    let item = &key[3..];
    for command in [
        "get %",
        "put % 1",
        &format!("get {key}k"),
        &format!("put a {value}v"),
        "put %/item 1 ns=chat",
        "put group/% 1 ns=chat",
        &format!("put g/{item}k 1 ns=chat"),
        "range % ns=chat",
    ] {
        s.expect(command, "refused")?;
    }
    s.require("rule 12, accept what is within the limits");
    s.expect(&format!("put {key} {value}"), "ok")?;
    s.expect(&format!("put g/{item} 1 ns=chat"), "ok")
}

pub(super) fn pipeline(s: &mut Session<'_>) -> Checked {
    s.require("rule 33, keep the order of calls on one key across retries");
    let (mut busy, mut applied) = (vec![b'1', b'3'], Vec::new());
    let outcome = s.run("pipeline a 1,2,3,4,5", |cluster, request| {
        cluster.answer_except(&request, |entry| {
            if let Some(index) = busy.iter().position(|it| entry.value == [*it]) {
                busy.remove(index);
                return Some(failure(Status::BUSY).retry_after(30));
            }
            applied.push(encode(&entry.value));
            None
        });
    });
    outcome?.is("ok ok ok ok ok ok")?;
    let order = applied.join(",");
    ensure!(order == "1,2,3,4,5", "the values were applied in the order {order}");
    Ok(())
}

/// Gives a key two siblings with equal timestamps. The first is the greater by its origin, but not by its sequence number.
fn make_siblings(s: &mut Session<'_>, key: &[u8]) -> [Version; 2] {
    let timestamp = s.cluster.store.tick().timestamp;
    let versions = [(0x8000_0002, 1), (1, 9)].map(|(origin, sequence)| Version {
        timestamp,
        dot: Dot { origin: OriginId(origin), sequence },
    });
    let sibling = |version, value: &[u8]| Sibling { version, expiry_ms: 0, value: value.to_vec() };
    let siblings = vec![sibling(versions[1], b"y"), sibling(versions[0], b"x")];
    *s.cluster.store.record(CARTS, key) = Record { version: versions[0], siblings };
    versions
}

pub(super) fn siblings(s: &mut Session<'_>) -> Checked {
    let [x, y] = make_siblings(s, b"a");
    s.require("rule 34, do not pick one of several siblings");
    s.expect("get a ns=carts", "refused")?;
    s.expect("get-many a,b ns=carts", "ok refused absent")?;
    let read_context = encode(&context(x.timestamp));
    s.run("read a ns=carts", healthy)?.is_one_of(&[
        &format!("ok {read_context} x,{x},0 y,{y},0"),
        &format!("ok {read_context} y,{y},0 x,{x},0"),
    ])?;
    s.run("scan ns=carts", healthy)?.is_one_of(&["ok a,x a,y", "ok a,y a,x"])?;
    s.require("rule 34, pass the context of a read to a write");
    s.run(&format!("write a z ns=carts context={read_context}"), healthy)?.words()?;
    s.expect("get a ns=carts", "value z")
}

pub(super) fn updates(s: &mut Session<'_>) -> Checked {
    s.require("rule 35, write with IF_ABSENT if the key was absent");
    s.expect("append a x", "value x")?;
    let condition = last_entry(s)?.condition;
    ensure!(condition == Condition::IfAbsent, "the write had the condition {condition:?}");

    s.require("rule 35, start again after a false condition or BAD_CONTEXT");
    let (mut writes, mut version) = (0, Version::default());
    let outcome = s.run("append a z", |cluster, request| {
        writes += u32::from(request.opcode == Opcode::Put);
        match (request.opcode, writes) {
            (Opcode::Put, 1) => version = cluster.store.set(DEFAULT, b"a", Some(b"y")),
            (Opcode::Put, 2) => return cluster.fail(&request, Status::BAD_CONTEXT),
            _ => {}
        }
        cluster.answer(&request);
    });
    outcome?.is("value yz")?;
    s.require("rule 35, write with the version and the context that were read");
    let entry = last_entry(s)?;
    ensure!(entry.condition == Condition::IfVersion(version), "PUT had {:?}", entry.condition);
    ensure!(entry.context == Some(context(version.timestamp)), "PUT had another context or none");

    s.require("rule 35, write with the greatest version of the siblings");
    let [greatest, _] = make_siblings(s, b"b");
    let mut condition = None;
    // The application's function may reject siblings.
    s.run("append b z ns=carts", |cluster, request| match request.entries.first() {
        Some(entry) if entry.verb == Opcode::Put => {
            condition = Some(entry.condition);
            cluster.fail(&request, Status::SIBLINGS_FULL);
        }
        _ => cluster.answer(&request),
    })?
    .is("refused")?;
    let is_right = condition.is_none_or(|it| it == Condition::IfVersion(greatest));
    ensure!(is_right, "PUT had {condition:?} instead of the version {greatest}");

    s.require("rule 35, do not start again after an unknown outcome");
    let outcome = s.run("append c x", |cluster, request| match request.opcode {
        Opcode::Put if cluster.attempts("c").len() == 2 => {
            cluster.fail(&request, Status::MAY_BE_APPLIED)
        }
        _ => cluster.answer(&request),
    });
    outcome?.is("perhaps")
}

pub(super) fn recreated_namespace(s: &mut Session<'_>) -> Checked {
    let create = |s: &mut Session<'_>, id: u32, mode: Mode| {
        s.cluster.store.create("orders", NamespaceId(id), mode);
        s.cluster.welcome.map_version += 1;
    };
    s.require("rule 40, fetch the namespaces if a name is unknown");
    create(s, 17, Mode::Lww);
    s.expect("put a 1 ns=orders", "ok")?;

    s.require("rule 40, resend with the new ID and mode after NO_NAMESPACE");
    create(s, 18, Mode::Linearizable);
    s.expect("put a 2 ns=orders", "ok")?;
    ensure!(last_entry(s)?.once.is_some(), "the linearizable write had no idempotency key");

    s.require("rule 40, resend with the new ID after DENIED");
    // A user's permissions refer to the new ID only.
    create(s, 19, Mode::Lww);
    let outcome = s.run("get a ns=orders", |cluster, request| {
        let denied = failure(Status::DENIED);
        cluster.answer_except(&request, |entry| (entry.namespace.0 != 19).then_some(denied));
    });
    outcome?.is("absent")?;

    s.require("rule 41, do not continue a scan in a namespace that was created again");
    for index in 0..20 {
        s.cluster.store.set(NamespaceId(19), format!("s{index}").as_bytes(), Some(b"1"));
    }
    let mut is_recreated = false;
    let outcome = s.run("scan ns=orders", |cluster, request| {
        // A request that continues after a key proves that a page has arrived.
        if !is_recreated && request.scan().is_some_and(|scan| !scan.after.is_empty()) {
            is_recreated = true;
            cluster.store.create("orders", NamespaceId(20), Mode::Lww);
            cluster.welcome.map_version += 1;
        }
        cluster.answer(&request);
    });
    outcome?.is("refused")
}
