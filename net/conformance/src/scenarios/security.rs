//! Scenarios for TLS and logins. The session has connected with the right certificate before they begin.

use std::sync::Arc;

use rustls::ServerConfig;

use crate::check::{Checked, Violation, ensure};
use crate::mock::tls::{Authority, NODE_NAME};
use crate::session::{PATIENCE, Session, healthy, require_login};

/// Replaces the server with one that the driver must reject, until the driver has tried it.
fn reject(s: &mut Session<'_>, impostor: Arc<ServerConfig>) -> Checked {
    let genuine = s.cluster.tls.replace(impostor);
    s.cluster.close_all();
    s.cluster.reset();
    let first = s.cluster.links.len();
    s.eventually(PATIENCE, |s| {
        let outcome = s.run("get a timeout=100", healthy)?;
        ensure!(s.cluster.hellos.is_empty(), "the driver sent its secret to the wrong server");
        outcome.is_one_of(&["not-started", "refused"])?;
        let has_tried = s.cluster.links[first..].iter().any(|it| it.has_received && !it.is_open);
        Ok(if has_tried { Ok(()) } else { Err(Violation::new("no new connection was closed")) })
    })?;
    s.cluster.tls = genuine;
    s.cluster.close_all();
    Ok(())
}

/// A call may fail at once while the driver remembers the wrong certificate.
fn recover(s: &mut Session<'_>) -> Checked {
    s.require("rule 23, reconnect when the node has the right certificate again");
    s.eventually(PATIENCE, |s| Ok(s.run("get a", healthy)?.is("absent")))
}

pub(super) fn wrong_fingerprint(s: &mut Session<'_>) -> Checked {
    let known = s.authority.as_ref().expect("the setup has TLS");
    // It has the name of the known authority, but another key.
    let other = Authority::new("known")?;
    let impostors = [
        (
            "rule 2, reject a chain without the fingerprint",
            other.server(NODE_NAME, &[&other.certificate])?,
        ),
        (
            "rule 2, reject a certificate that the authority with the fingerprint has not signed",
            other.server(NODE_NAME, &[&other.certificate, &known.certificate])?,
        ),
        (
            "rule 2, reject a certificate for another name",
            known.server("other.annulus.internal", &[&known.certificate])?,
        ),
    ];
    for (rule, impostor) in impostors {
        s.require(rule);
        reject(s, impostor)?;
    }
    recover(s)
}

pub(super) fn rotation(s: &mut Session<'_>) -> Checked {
    s.require("rule 6, use a new secret and fingerprint for new connections");
    let rotated = Authority::new("rotated")?;
    s.cluster.tls = Some(rotated.server(NODE_NAME, &[&rotated.certificate])?);
    let login = require_login(&mut s.cluster, 0xb2, rotated.fingerprint());
    s.expect(&format!("login {login}"), "ok")?;
    s.cluster.close_all();
    s.expect("get a", "absent")?;
    s.expect("put a 1", "ok")
}

pub(super) fn ca_file(s: &mut Session<'_>) -> Checked {
    s.expect("put b 1", "ok")?;
    let known = s.authority.as_ref().expect("the setup has TLS");
    let other = Authority::new("known")?;
    let impostors = [
        (
            "rule 2, reject an authority that is not in the CA file",
            other.server("127.0.0.1", &[&other.certificate])?,
        ),
        (
            "rule 2, verify the certificate for the dialled host",
            known.server("other.annulus.internal", &[])?,
        ),
    ];
    for (rule, impostor) in impostors {
        s.require(rule);
        reject(s, impostor)?;
    }
    recover(s)
}
