//! `annulus cert ca|rotate`: the cluster's certificate authority.

use std::io::Write as _;

use annulus_node::commands::{CertRotate, Command};
use serde_json::Value;

use crate::cli::arguments::{CertArguments, CertCommand};
use crate::cli::output::{Output, finish, print_notice};
use crate::cli::{Exit, Failure, Outcome, remote};

pub(super) fn run(arguments: CertArguments) -> Outcome {
    match arguments.command {
        CertCommand::Ca(server) => {
            let reply: Value = remote::command(&server, &Command::CertCa)?;
            let mut output = Output::stdout();
            let printed = match server.json {
                true => output.json(&reply),
                false => write!(output, "{}", reply["pem"].as_str().unwrap_or_default()),
            };
            finish(output, printed)?;
        }
        CertCommand::Rotate(rotate) => {
            let command = Command::CertRotate(CertRotate { revoke: rotate.revoke });
            let reply: Value = remote::command(&rotate.server, &command)?;
            print_notice(match rotate.revoke {
                true => {
                    "revoked the old secret; connections between nodes are renewed within \
                     seconds, and clients on other hosts need new logins (`annulus user rotate`)"
                }
                false => {
                    "rotated the cluster secret; the old secret is accepted until the next \
                     rotation"
                }
            });
            if rotate.server.json {
                let mut output = Output::stdout();
                let printed = output.json(&reply);
                finish(output, printed).map_err(Failure::after_change)?;
            }
        }
    }
    Ok(Exit::Success)
}
