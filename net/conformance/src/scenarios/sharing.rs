//! Scenarios for a client that a whole process shares for a long time.

use std::collections::BTreeSet;

use annulus_wire::changes::PRESENT;
use annulus_wire::{Opcode, Status};

use crate::check::{Checked, Violation};
use crate::mock::store::{DEFAULT, USERS};
use crate::session::{PATIENCE, Session, healthy, kit_error};

pub(super) fn stalled_callers(s: &mut Session<'_>) -> Checked {
    s.require("rule 59, send a request although other shares fill the window");
    s.cluster.window = 2;
    s.expect("get a ns=users", "absent")?;
    for command in ["put KEY 1", "get KEY ns=users", "feed ns=users"] {
        let calls = ["a", "b", "c", "d", "e", "f"].map(|key| s.begin(&command.replace("KEY", key)));
        let mut held = vec![s.next_request()?, s.next_request()?];
        let outcome = s.run("get other", |cluster, request| {
            match request.opcode == Opcode::Get && request.entries[0].namespace == DEFAULT {
                true => cluster.answer(&request),
                false => held.push(request),
            }
        });
        outcome?.is("absent")?;
        held.iter().for_each(|request| s.cluster.answer(request));
        calls.into_iter().try_for_each(|call| s.finish(call, healthy).map(drop))?;
    }
    Ok(())
}

pub(super) fn copy_without_a_node(s: &mut Session<'_>) -> Checked {
    s.require(
        "rule 43, read the records while `present` is unavailable, and request it afterwards",
    );
    s.cluster.store.set(USERS, b"a", Some(b"1"));
    let (mut read, mut completed) = (BTreeSet::new(), BTreeSet::new());
    let outcome = s.run("feed ns=users", |cluster, request| {
        match request.changes() {
            Some(it) if it.flags & PRESENT == 0 => _ = read.insert(it.first_token()),
            Some(_) if read.len() < 2 => return cluster.fail(&request, Status::UNAVAILABLE),
            other => completed.extend(other.map(|it| it.first_token())),
        }
        cluster.answer(&request);
    })?;
    match outcome.words()?.len() > 1 && completed == read {
        true => Ok(()),
        false => Err(outcome.instead_of("a record, and a cursor above each lane's `present`")),
    }
}

pub(super) fn outdated_address(s: &mut Session<'_>) -> Checked {
    s.require("rule 61, connect to the IP address that another node reports");
    let cluster = &mut s.cluster;
    let port = cluster.listen(Some(1)).map_err(kit_error)?.port();
    // Like a host name with an outdated record, this address does not lead to the node.
    let outdated = cluster.listen_at(&format!("127.0.0.2:{port}"), None).map_err(kit_error)?;
    cluster.welcome.nodes[0].address = outdated.to_string();
    cluster.ports[0].node = None;
    cluster.links.iter_mut().filter(|link| link.node == 1).for_each(|link| link.close());
    s.eventually(PATIENCE, |s| {
        s.run("get a", healthy)?.is_one_of(&["absent", "not-started"])?;
        let is_found = s.cluster.links.iter().any(|link| link.node == 1 && link.is_open);
        Ok(if is_found { Ok(()) } else { Err(Violation::new("node 1 received no connection")) })
    })
}
