//! Scenarios for connections that end, and for the HELLO of new ones.

use std::time::Duration;

use annulus_wire::Status;
use annulus_wire::hello::{FEATURE_DEADLINE, FEATURE_MAP, FEATURE_ONCE};

use crate::check::{Checked, ensure};
use crate::mock::topology::CLUSTER_ID;
use crate::session::{PATIENCE, Session, healthy};

/// Reads `a`, which has the value 1. A program with a fixed timeout may need several calls.
fn reconnect(s: &mut Session<'_>) -> Checked {
    s.require("rules 23 and 26, reconnect and repeat a read");
    if s.has_all_commands() {
        return s.expect("get a", "value 1");
    }
    s.eventually(PATIENCE, |s| {
        let outcome = s.run("get a", healthy)?;
        outcome.is_one_of(&["value 1", "not-started"]).map(|()| outcome.is("value 1"))
    })
}

pub(super) fn lost(s: &mut Session<'_>) -> Checked {
    s.expect("put a 1", "ok")?;
    s.require("rules 26 and 30, do not resend a write after its connection is lost");
    s.run("put gone 1", |cluster, request| cluster.links[request.link].close())?.is("perhaps")?;
    reconnect(s)?;
    if s.has_all_commands() {
        s.require("rule 11, do not take the status of CLOSE for the result of a request");
        let outcome = s.run("put closed 1", |cluster, request| {
            cluster.send_close(request.link, Status::EXPIRED);
            cluster.links[request.link].close();
        });
        outcome?.is("perhaps")?;
        reconnect(s)?;
    }
    s.require("rule 26, do not resend a write whose outcome is unknown");
    for key in ["gone", "closed"] {
        let count = s.cluster.attempts(key).len();
        ensure!(count <= 1, "the write of `{key}` was sent {count} times");
    }
    Ok(())
}

pub(super) fn drain(s: &mut Session<'_>) -> Checked {
    s.require("rule 11, accept the remaining replies after SHUTTING_DOWN");
    let call = s.begin("put a 1");
    let request = s.next_request()?;
    s.cluster.send_close(request.link, Status::SHUTTING_DOWN);
    s.cluster.answer(&request);
    s.finish(call, healthy)?.is("ok")?;
    reconnect(s)?;
    s.expect("put b 1", "ok")?;
    s.require("rule 11, send no request after CLOSE");
    let count = s.cluster.seen.iter().filter(|it| it.link == request.link).count();
    ensure!(count == 1 || !s.has_all_commands(), "a later call used the draining connection");
    s.cluster.links[request.link].close();
    Ok(())
}

pub(super) fn restart(s: &mut Session<'_>) -> Checked {
    s.expect("put a 1", "ok")?;
    s.require("rules 23 and 28, wait for a connection while the only node is down");
    let node = s.cluster.ports[0].node.take();
    s.cluster.close_all();
    let call = s.begin("get a");
    s.serve_for(Duration::from_millis(300), healthy)?;
    s.cluster.ports[0].node = node;
    let outcome = s.finish(call, healthy)?;
    if s.has_all_commands() {
        outcome.is("value 1")?;
    }
    outcome.is_one_of(&["value 1", "not-started"])?;
    reconnect(s)?;
    s.expect("put b 1", "ok")
}

pub(super) fn features(s: &mut Session<'_>) -> Checked {
    const REQUIRED: u64 = FEATURE_ONCE | FEATURE_MAP | FEATURE_DEADLINE;
    s.expect("put a 1", "ok")?;
    // Opening an unknown namespace sends a HELLO on the existing connection.
    s.require("rule 40, refuse an unknown namespace");
    s.expect("get a ns=unknown", "refused")?;
    let offered = s.cluster.welcome.features;
    // As during an upgrade that is rolled back.
    for features in [FEATURE_ONCE | FEATURE_MAP, offered] {
        s.cluster.welcome.features = features;
        s.cluster.close_all();
        reconnect(s)?;
        s.require("rule 13, send the time that remains with every attempt");
        s.expect("put b 1", "ok")?;
        let has_time = s.cluster.seen.iter().all(|it| !it.remaining.is_zero());
        ensure!(has_time, "a request had no deadline");
    }
    let hellos = s.cluster.hellos.iter().filter_map(|it| it.hello());
    let hellos: Vec<_> = hellos.map(|it| (it.features, it.cluster)).collect();
    for &(features, cluster) in &hellos {
        s.require("rule 5, request the same features in every HELLO");
        ensure!(
            features & REQUIRED == REQUIRED,
            "the features {features} lack ONCE, MAP or DEADLINE"
        );
        ensure!(features == hellos[0].0, "HELLOs requested {} and {features}", hellos[0].0);
        s.require("rule 4, send the cluster ID in all later HELLOs");
        ensure!(cluster == CLUSTER_ID, "a HELLO had the cluster ID {cluster:x}");
    }
    Ok(())
}
