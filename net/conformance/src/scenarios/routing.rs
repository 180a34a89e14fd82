//! Scenarios for several nodes: the key hash, the choice of a node, failover and changes of the map.
//!
//! A driver may use another node or shard while it connects, or while a slow host makes a node seem down. These scenarios
//! therefore repeat their calls until one whole round is routed correctly.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use annulus_model::{NamespaceId, Token};
use annulus_wire::Status;
use annulus_wire::hello::{FEATURE_MAP, Replica, map_hint};

use crate::check::{Checked, Violation, encode, ensure, quoted};
use crate::mock::store::{CHAT, DEFAULT, GLOBAL, LOCKS, USERS};
use crate::mock::topology::{HASH_SEED, LOCAL_DC, all_partitions_on};
use crate::session::{PATIENCE, Session, healthy, kit_error};

/// How long a driver may take to open its connections.
const SETTLING: Duration = Duration::from_secs(5);
/// Both ends of each range of sizes for which XXH3 has its own code, and the steps within the longer ranges.
const KEY_SIZES: [usize; 26] = [
    1, 2, 3, 4, 7, 8, 9, 12, 16, 17, 32, 33, 64, 65, 96, 97, 128, 129, 160, 240, 241, 512, 1024,
    1025, 2049, 4096,
];

/// A read with the replica that must receive it.
struct Probe {
    command: String,
    result: &'static str,
    token: Token,
    replica: Replica,
}

/// The replicas of a token in the client's data centre.
fn local_replicas(s: &Session<'_>, token: Token) -> Vec<Replica> {
    let welcome = &s.cluster.welcome;
    let is_local = |it: &Replica| welcome.nodes[it.node.0 as usize - 1].place.dc == LOCAL_DC;
    welcome.replicas(token).iter().copied().filter(is_local).collect()
}

impl Probe {
    fn new(s: &Session<'_>, command: String, result: &'static str, token: Token) -> Probe {
        Probe { command, result, token, replica: local_replicas(s, token)[0] }
    }

    /// A `get` of an absent key. `option` names the namespace.
    fn get(s: &Session<'_>, namespace: NamespaceId, key: &[u8], option: &str) -> Probe {
        let command = format!("get {}{option}", encode(key));
        Probe::new(s, command, "absent", Token::of(namespace, key, HASH_SEED))
    }
}

/// Runs the probes concurrently. They must have different tokens. The inner error is the first wrong route.
fn round(s: &mut Session<'_>, probes: &[Probe]) -> Checked<Checked> {
    let calls: Vec<_> = probes.iter().map(|probe| s.begin(&probe.command)).collect();
    let (mut first_attempts, mut routed) = (BTreeMap::new(), Ok(()));
    for (call, probe) in calls.into_iter().zip(probes) {
        let outcome = s.finish(call, |cluster, request| {
            cluster.answer(&request);
            first_attempts.entry(request.token()).or_insert(request);
        })?;
        outcome.is_one_of(&[probe.result, "not-started"])?;
        routed = routed.and(outcome.is(probe.result));
    }
    for Probe { command, token, replica, .. } in probes {
        let command = quoted(command);
        let Some(request) = first_attempts.get(&Some(*token)) else {
            return Ok(Err(Violation::new(format!("{command} sent no request for its key"))));
        };
        if (request.node, request.shard) != (replica.node.0, replica.shard) {
            s.cluster.trail = [Rc::clone(request)].into();
            let (token, node, shard) = (token.0, replica.node.0, replica.shard);
            return Ok(Err(Violation::new(format!(
                "{command} has the token {token:#018x}, which belongs to node {node}, shard {shard}"
            ))));
        }
    }
    Ok(routed)
}

/// A key whose first replica is on this node.
fn key_on(s: &mut Session<'_>, namespace: NamespaceId, node: u32) -> String {
    loop {
        let key = s.new_key();
        if local_replicas(s, Token::of(namespace, key.as_bytes(), HASH_SEED))[0].node.0 == node {
            return key;
        }
    }
}

pub(super) fn key_hash(s: &mut Session<'_>) -> Checked {
    s.require("rules 16 and 17, send a request to the node and shard of its token");
    let mut probes = Vec::new();
    for size in KEY_SIZES {
        // The second key of each size has bytes above 127.
        for (namespace, option, first) in [(DEFAULT, "", b'0'), (USERS, " ns=users", 0xb0)] {
            let key: Vec<u8> = (first..first + 71).cycle().skip(size).take(size).collect();
            probes.push(Probe::get(s, namespace, &key, option));
        }
    }
    s.eventually(SETTLING, |s| round(s, &probes))
}

pub(super) fn item_groups(s: &mut Session<'_>) -> Checked {
    s.require("rule 16, hash only the group of an item");
    let probe = |index: u32| {
        let group = format!("room{index}");
        let token = Token::of_group(CHAT, group.as_bytes(), HASH_SEED);
        match index % 2 {
            0 => Probe::new(s, format!("get {group}/item ns=chat"), "absent", token),
            _ => Probe::new(s, format!("range {group} ns=chat"), "ok", token),
        }
    };
    let probes: Vec<Probe> = (0..16).map(probe).collect();
    s.eventually(SETTLING, |s| round(s, &probes))
}

pub(super) fn choice(s: &mut Session<'_>) -> Checked {
    s.require("rule 19, stay in the client's data centre");
    let probe = |index| Probe::get(s, GLOBAL, format!("g{index}").as_bytes(), " ns=global");
    let probes: Vec<Probe> = (0..8).map(probe).collect();
    s.eventually(SETTLING, |s| round(s, &probes))?;

    s.require("rule 16, retry on the next replica");
    s.eventually(SETTLING, |s| {
        // Each round earns the retry that it uses.
        s.expect("load 10 10 10", "ok 0")?;
        let (key, mut nodes) = (key_on(s, DEFAULT, 1), Vec::new());
        let outcome = s.run(&format!("get {key}"), |cluster, request| {
            nodes.extend(request.has_key(&key).then_some(request.node));
            match nodes.len() {
                1 => cluster.fail(&request, Status::BUSY),
                _ => cluster.answer(&request),
            }
        });
        outcome?.is("absent")?;
        let detail = format!("a read with the replicas 1, 2, 3 was tried on the nodes {nodes:?}");
        Ok(if nodes == [1, 2] { Ok(()) } else { Err(Violation::new(detail)) })
    })
}

pub(super) fn silent_node(s: &mut Session<'_>) -> Checked {
    let [read, write] = [key_on(s, DEFAULT, 2), key_on(s, DEFAULT, 2)];
    let lock = key_on(s, LOCKS, 2);
    s.require("rule 16, send a request to its first replica");
    let probes = [
        Probe::get(s, DEFAULT, read.as_bytes(), ""),
        Probe::get(s, DEFAULT, write.as_bytes(), ""),
        Probe::get(s, LOCKS, lock.as_bytes(), " ns=locks"),
    ];
    s.eventually(SETTLING, |s| round(s, &probes))?;

    s.require("rules 22 and 24, repeat the requests of a silent node on another node");
    s.cluster.reset();
    s.cluster.silent_node = Some(2);
    let unrepeatable = s.begin(&format!("put {write} 1"));
    let calls = [
        (s.begin(&format!("get {read}")), "absent"),
        (s.begin(&format!("put {lock} 1 ns=locks")), "ok"),
    ];
    for (call, result) in calls {
        s.finish(call, healthy)?.is(result)?;
    }
    s.require("rule 31, repeat a write with the same idempotency key");
    let ids: Vec<_> = s.cluster.attempts(&lock).iter().map(|entry| entry.once).collect();
    ensure!(ids.iter().all(|id| id.is_some() && *id == ids[0]), "the attempts had {ids:?}");

    s.require("rule 24, let other writes wait for their reply");
    s.cluster.resume()?;
    // The driver may have closed the silent connection.
    s.finish(unrepeatable, healthy)?.is_one_of(&["ok", "perhaps"])?;
    let count = s.cluster.attempts(&write).len();
    ensure!(count <= 1, "the write of `{write}` was sent {count} times");

    s.require("rule 23, use a node again when it answers");
    s.eventually(PATIENCE, |s| round(s, &probes[..1]))
}

pub(super) fn changed_address(s: &mut Session<'_>) -> Checked {
    let key = key_on(s, DEFAULT, 2);
    let probes = [Probe::get(s, DEFAULT, key.as_bytes(), "")];
    s.require("rule 16, send a request to its first replica");
    s.eventually(SETTLING, |s| round(s, &probes))?;

    s.require("rule 21, find the new address of a node whose old one belongs to another node");
    let cluster = &mut s.cluster;
    cluster.welcome.nodes[1].address = cluster.listen(Some(2)).map_err(kit_error)?.to_string();
    cluster.ports[1].node = Some(3);
    cluster.links.iter_mut().filter(|link| link.node == 2).for_each(|link| link.close());
    s.eventually(PATIENCE, |s| round(s, &probes))
}

pub(super) fn moved_partitions(s: &mut Session<'_>) -> Checked {
    let key = key_on(s, DEFAULT, 1);
    s.require("rule 20, fetch the map after OLD_MAP");
    let old = s.cluster.welcome.clone();
    // Node 3 is the key's last replica, which failover alone hardly ever chooses.
    s.cluster.welcome.runs = all_partitions_on(3).into();
    s.cluster.welcome.map_version += 1;
    s.expect("put moved 1", "ok")?;
    s.expect("get moved", "value 1")?;
    if !s.has_all_commands() && !s.cluster.links.iter().any(|link| link.has(FEATURE_MAP)) {
        return Ok(());
    }
    let probes = [Probe::get(s, DEFAULT, key.as_bytes(), "")];
    s.eventually(PATIENCE, |s| round(s, &probes))?;
    if !s.has_all_commands() {
        return Ok(());
    }

    s.require("rule 20, put the hint of the current map into each request");
    let hint = map_hint(s.cluster.welcome.map_version);
    s.eventually(PATIENCE, |s| {
        s.cluster.reset();
        s.expect("put moved 2", "ok")?;
        let hints: Vec<u16> = s.cluster.seen.iter().map(|it| it.header.code).collect();
        let detail = format!("a write had the hints {hints:?} instead of {hint}");
        Ok(if hints.contains(&hint) { Ok(()) } else { Err(Violation::new(detail)) })
    })?;

    s.require("rule 20, do not adopt an older map");
    s.cluster.welcome = old;
    s.eventually(PATIENCE, |s| {
        s.expect("get moved", "value 2")?;
        let has_fetched = !s.cluster.hellos.is_empty();
        Ok(if has_fetched { Ok(()) } else { Err(Violation::new("no HELLO followed OLD_MAP")) })
    })?;
    s.serve_for(Duration::from_millis(100), healthy)?;
    s.eventually(SETTLING, |s| round(s, &probes))
}
