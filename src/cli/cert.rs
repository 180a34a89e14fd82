//! `annulus cert ca|rotate|secret`: the cluster's certificate authority.
//!
//! Invariant: whom a rotation locks out is printed before the rotation is requested. Without `--revoke`, which asks for
//! exactly that, such a rotation needs a confirmation.

use std::io::Write as _;

use annulus_net::hex;
use annulus_node::commands::{AdminRequest, CertRotate, NodeRow, NodeState, StatusReply};
use annulus_node::internal::Feature;
use serde_json::Value;

use crate::cli::arguments::{CertArguments, CertCommand, CertRotateArguments};
use crate::cli::output::{Output, confirm, finish, is_interactive, print_error, print_notice};
use crate::cli::{Exit, Failure, Outcome, login, remote};

pub(super) fn run(arguments: CertArguments) -> Outcome {
    match arguments.command {
        CertCommand::Ca(server) => {
            let reply: Value = remote::command(&server, &AdminRequest::CertCa)?;
            let mut output = Output::stdout();
            let printed = match server.json {
                true => output.json(&reply),
                false => write!(output, "{}", reply["pem"].as_str().unwrap_or_default()),
            };
            finish(output, printed)?;
            Ok(Exit::Success)
        }
        CertCommand::Rotate(arguments) => rotate(&arguments),
        CertCommand::Secret { data_dir } => {
            let schema = login::schema_of(&data_dir)?;
            let secret = schema.secrets().first().ok_or_else(|| {
                Failure::negative("the cluster has no secret; run `annulus finalize`")
            })?;
            let mut output = Output::stdout();
            let printed = writeln!(output, "{}", hex::encode(&secret.0));
            finish(output, printed)?;
            Ok(Exit::Success)
        }
    }
}

fn rotate(arguments: &CertRotateArguments) -> Outcome {
    let client = remote::connect(&arguments.server, remote::TIMEOUT_LONG)?;
    let authority: Value = remote::command_by(&client, &AdminRequest::CertCa)?;
    // A user who may not see the status may not rotate either, and gets that refusal below.
    let status = remote::command_by::<StatusReply>(&client, &AdminRequest::Status);
    let nodes = status.map(|status| status.nodes).unwrap_or_default();
    let previous = authority["previous_ca"].as_str();
    warnings(arguments.revoke, previous, &nodes).iter().for_each(|warning| print_error(warning));
    if (arguments.revoke || previous.is_some()) && !arguments.yes {
        if is_interactive() && !confirm("Rotate the cluster secret?") {
            return Err(Failure::new(Exit::NotStarted, "cancelled; nothing was changed"));
        }
        if !is_interactive() && !arguments.revoke {
            let what = "nothing was changed; move all clients to the current CA, then repeat the \
                        command with --yes";
            return Err(Failure::new(Exit::NotStarted, what));
        }
    }

    let command = AdminRequest::CertRotate(CertRotate { revoke: arguments.revoke });
    let reply: Value = remote::command_by(&client, &command)?;
    match (arguments.revoke, reply["ended_invitations"].as_array()) {
        (false, _) => print_notice(
            "rotated the cluster secret; the old secret is accepted until the next rotation",
        ),
        (true, Some(ended)) => {
            for name in ended.iter().filter_map(Value::as_str) {
                print_error(&format!("ended the invitation {name}"));
            }
            print_notice(
                "revoked the old secret; log in again with `annulus login --data-dir DIR`",
            );
        }
        (true, None) => print_error(
            "revoked the old secret, but the node runs an older version that keeps invitations; \
             find them with `annulus user list`, and end them with `annulus user drop`",
        ),
    }
    print_notice("if the nodes have a `cluster-secret-file`, update it with `annulus cert secret`");
    if arguments.server.json {
        let mut output = Output::stdout();
        let printed = output.json(&reply);
        finish(output, printed).map_err(Failure::after_change)?;
    }
    Ok(Exit::Success)
}

/// Whom the rotation affects. `previous` is the fingerprint of the CA before the last rotation, if it is still accepted.
fn warnings(revoke: bool, previous: Option<&str>, nodes: &[NodeRow]) -> Vec<String> {
    let mut warnings = Vec::new();
    match (revoke, previous) {
        (true, _) => warnings.push(
            "this rotation locks out every client that trusts the current CA, and ends all \
             invitations and `operator` logins. Clients need new logins (`annulus user rotate`) \
             or the new output of `annulus cert ca`"
                .to_owned(),
        ),
        (false, Some(previous)) => warnings.push(format!(
            "this rotation locks out every client that still trusts the CA from before the last \
             rotation: logins with `?ca={previous}`, and CA files and `operator` logins from that \
             time"
        )),
        (false, None) => {}
    }
    for node in nodes.iter().filter(|node| node.state() != NodeState::Replaced) {
        // Only a node that has replied reports its size.
        let effect = match (node.bytes.is_some(), revoke) {
            (false, true) => {
                "does not respond and will be locked out; afterwards, let it join again with an empty data \
                 directory, or remove it with `annulus replace`"
            }
            (false, false) if previous.is_some() => {
                "does not respond, and will be locked out if it also missed the last rotation; \
                 start it first"
            }
            (false, false) => "does not respond; start it before the next rotation",
            (true, true) if node.state() == NodeState::Joining => {
                "is joining and will receive the new secret; stop it first if you did not invite it"
            }
            (true, false) if node.level.is_some_and(|level| level <= Feature::Users.level()) => {
                "runs an older version, which locks out OpenSSL clients that trust the current CA; \
                 upgrade it first"
            }
            (true, _) => continue,
        };
        warnings.push(format!("node {} {effect}", node.id));
    }
    warnings
}
