//! `annulus compact`: starts a compaction on all nodes or one, waits for it, and reports the freed space.
//!
//! Invariant: the exit code is 0 only if every selected node has reported that it has done everything.

use std::io::Write as _;
use std::time::Duration;

use annulus_net::client::{BlockingClient, Login};
use annulus_node::commands::{
    AdminRequest, CompactReply, CompactRequest, NodeRow, NodeState, StatusReply,
};
use annulus_node::units::Size;
use serde_json::json;

use crate::cli::arguments::{CompactArguments, Server};
use crate::cli::output::{Output, finish, many, print_error, print_to_stderr};
use crate::cli::remote::{TIMEOUT_LONG, command_by, connect_as, logged_in};
use crate::cli::wait::{bar, pause};
use crate::cli::{Cause, Exit, Failure, Outcome};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Without a terminal, the progress is printed once in this many checks.
const CHECKS_PER_LINE: u64 = 20;
/// A node has failed after this many consecutive requests without a reply.
const SILENCES_MAX: u32 = 20;
const NODE_DOWN: &str = "the node is down; run the command again when it is back";

/// One node's compaction.
struct Job {
    /// The node's own address, if it has one.
    server: Option<Server>,
    client: Option<BlockingClient>,
    silences: u32,
    /// The last known progress.
    reply: CompactReply,
}

impl Job {
    fn new(node: &NodeRow, server: &Server) -> Job {
        let address = node.address.clone().filter(|_| node.state() != NodeState::Down);
        let server = address.map(|address| Server { addr: vec![address], ..server.clone() });
        let mut reply = CompactReply::default();
        reply.node = node.id;
        Job { server, client: None, silences: 0, reply }
    }

    fn send(&mut self, command: &AdminRequest, login: Option<&Login>) -> Result<(), Failure> {
        let down = || Failure::negative(NODE_DOWN);
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                let server = self.server.as_ref().ok_or_else(down)?;
                connect_as(server, TIMEOUT_LONG, login.cloned()).map_err(without_start_advice)?
            }
        };
        let reply: CompactReply = command_by(&client, command).map_err(without_start_advice)?;
        if reply.node != self.reply.node {
            return Err(Failure::negative(format!("its address leads to node {}", reply.node)));
        }
        (self.client, self.silences, self.reply) = (Some(client), 0, reply);
        Ok(())
    }

    fn check(&mut self, login: Option<&Login>) {
        if let Err(failure) = self.send(&AdminRequest::CompactStatus, login) {
            self.silences += 1;
            if self.silences == SILENCES_MAX {
                self.fail(&failure);
            }
        }
    }

    fn fail(&mut self, failure: &Failure) {
        (self.reply.running, self.reply.error) = (false, Some(failure.message.clone()));
    }
}

/// The usual advice for a closed port is meant for a user who has no node yet.
fn without_start_advice(failure: Failure) -> Failure {
    match failure.cause {
        Cause::Unreachable { has_closed_port: true, .. } => {
            Failure { message: NODE_DOWN.to_owned(), ..failure }
        }
        _ => failure,
    }
}

pub(super) fn run(arguments: CompactArguments) -> Outcome {
    let (server, login) = logged_in(&arguments.server)?;
    let client = connect_as(&server, TIMEOUT_LONG, login.clone())?;
    let mut request = CompactRequest::default();
    request.namespace = arguments.ns;
    let command = AdminRequest::Compact(request);
    let status: StatusReply = match command_by(&client, &AdminRequest::Status) {
        // This user may not compact either. That refusal names the right permission, and is audited.
        Err(denial) if denial.cause == Cause::PermissionDenied => {
            return Err(command_by::<CompactReply>(&client, &command).err().unwrap_or(denial));
        }
        status => status?,
    };
    let selected = status.nodes.iter().filter(|node| arguments.node.is_none_or(|id| id == node.id));
    let mut jobs: Vec<Job> = selected.map(|node| Job::new(node, &server)).collect();
    match (&mut jobs[..], arguments.node) {
        ([], Some(id)) => {
            return Err(Failure::usage(format!("there is no node {id}; see `annulus status`")));
        }
        // The address that a single node advertises may be unreachable from here.
        ([job], _) if status.nodes.len() == 1 => {
            (job.server, job.client) = (Some(server), Some(client));
        }
        _ => {}
    }
    start(&mut jobs, &command, login.as_ref())?;
    wait(&mut jobs, login.as_ref());

    let replies: Vec<CompactReply> = jobs.into_iter().map(|job| job.reply).collect();
    let freed_bytes: u64 = replies.iter().map(|reply| reply.freed_bytes).sum();
    let failed = replies.iter().filter(|reply| reply.error.is_some()).count();
    let mut output = Output::stdout();
    let printed = match arguments.server.json {
        true => output.json(
            &json!({ "complete": failed == 0, "freed_bytes": freed_bytes, "nodes": replies }),
        ),
        false => print(&mut output, &replies, freed_bytes),
    };
    finish(output, printed)?;
    for reply in &replies {
        if let Some(error) = &reply.error {
            print_error(&format!("node {}: {error}", reply.node));
        }
    }
    match failed {
        0 => Ok(Exit::Success),
        _ => {
            Err(Failure::negative(format!("compaction is incomplete on {}", many(failed, "node"))))
        }
    }
}

/// Starts all jobs. Fails if none has started, as for an unknown namespace or a missing permission.
fn start(jobs: &mut [Job], command: &AdminRequest, login: Option<&Login>) -> Result<(), Failure> {
    let mut failures = Vec::new();
    for job in jobs.iter_mut() {
        if let Err(failure) = job.send(command, login) {
            job.fail(&failure);
            let message = format!("node {}: {}", job.reply.node, failure.message);
            failures.push(Failure { message, ..failure });
        }
    }
    let has_started = failures.len() < jobs.len();
    failures.into_iter().next().filter(|_| !has_started).map_or(Ok(()), Err)
}

fn wait(jobs: &mut [Job], login: Option<&Login>) {
    let (bar, mut checks) = (bar("{wide_bar} {msg}"), 1);
    while jobs.iter().any(|job| job.reply.running) {
        let sum = |field: fn(&CompactReply) -> u64| jobs.iter().map(|job| field(&job.reply)).sum();
        let (done, total) = (sum(|reply| reply.done_bytes), sum(|reply| reply.total_bytes));
        let text = format!("compacted {} of {}", Size(done).rounded(), Size(total).rounded());
        if bar.is_hidden() && checks % CHECKS_PER_LINE == 0 {
            print_to_stderr(&format!("{text}\n"));
        }
        bar.set_length(total.max(1));
        bar.set_position(done);
        bar.set_message(text);
        pause(CHECK_INTERVAL);
        checks += 1;
        jobs.iter_mut().filter(|job| job.reply.running).for_each(|job| job.check(login));
    }
    bar.finish_and_clear();
}

fn print(output: &mut Output, replies: &[CompactReply], freed_bytes: u64) -> std::io::Result<()> {
    let row = |reply: &CompactReply| {
        // A node that has never replied has no sizes.
        let size = |bytes| if reply.before_bytes == 0 { "-".into() } else { Size(bytes).rounded() };
        let result = if reply.error.is_some() { "failed" } else { "done" };
        let (before, after) = (size(reply.before_bytes), size(reply.after_bytes));
        vec![reply.node.to_string(), before, after, size(reply.freed_bytes), result.to_owned()]
    };
    let rows: Vec<Vec<String>> = replies.iter().map(row).collect();
    output.table(&["NODE", "BEFORE", "AFTER", "FREED", "RESULT"], &rows)?;
    writeln!(output, "freed {}", Size(freed_bytes).rounded())?;
    match replies.iter().map(|reply| reply.snapshot_bytes).sum() {
        0 => Ok(()),
        kept => writeln!(
            output,
            "snapshots or running backups keep {} of removed tables; see `annulus snapshot list`",
            Size(kept).rounded()
        ),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::arguments::{Arguments, Command};

    #[test]
    fn node_that_dies_during_a_compaction_is_reported_as_down() {
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let Command::Compact(arguments) = Arguments::parse_from(["annulus", "compact"]).command
        else {
            panic!("another command");
        };
        let node = NodeRow { address: Some(closed.to_string()), ..NodeRow::default() };
        let mut job = Job { silences: SILENCES_MAX - 1, ..Job::new(&node, &arguments.server) };
        job.check(None);
        assert_eq!(job.reply.error.as_deref(), Some(NODE_DOWN));
    }
}
