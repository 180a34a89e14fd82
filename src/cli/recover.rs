//! `annulus recover`: shows what the loss of a majority costs, and removes the lost nodes once that is confirmed.
//!
//! Invariant: the nodes that are removed are those of the plan that was shown. Running the command again after an
//! interruption continues it.

use std::cell::RefCell;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use annulus_backup::nodes::name_nodes;
use annulus_node::commands::recovery::{NamespaceLoss, Recover, RecoveryPlan};
use annulus_node::commands::{AdminRequest, ClusterStatus};
use annulus_node::health::Fault;
use annulus_node::internal::Feature;
use annulus_node::internal::LossCause;

use crate::cli::arguments::{RecoverArguments, Server};
use crate::cli::output::{Output, confirm, finish, print_error, print_to_stderr};
use crate::cli::wait::{pause, wait_until};
use crate::cli::{Cause, Exit, Failure, Outcome, remote};

/// Attempts while the node cannot tell yet whether the others are lost, and the pause between them.
const TRIES: u32 = 40;
const PAUSE: Duration = Duration::from_millis(250);
const UNRECORDED_WARNING: &str = "warning: the cluster cannot record a loss before its upgrade is finalized, so \
    retention may delete the earlier backups; restore or copy them first. The rebuild of a damaged node may wait for \
    `annulus finalize`, which works as soon as you have confirmed this command";

pub(super) fn run(arguments: RecoverArguments) -> Outcome {
    let RecoverArguments { nodes, yes, force, server } = arguments;
    let plan = send(&server, Recover::plan(nodes))?;
    if !plan.is_applied {
        print_to_stderr(&describe(&plan));
        if plan.schema_epoch.is_none() {
            print_error(UNRECORDED_WARNING);
        }
        if plan.requires_force && !force {
            let message =
                "nothing was changed; to accept this loss, repeat the command with --force";
            return Err(Failure::new(Exit::NotStarted, message));
        }
        if !yes && !io::stdin().is_terminal() {
            let message = "nothing was changed; to confirm, repeat the command with --yes";
            return Err(Failure::new(Exit::NotStarted, message));
        }
        let question = match plan.lost.as_slice() {
            [] => "Accept this loss?".to_owned(),
            lost => format!("Remove {} for good?", name_nodes(lost)),
        };
        if !yes && !confirm(&question) {
            return Err(Failure::new(Exit::NotStarted, "cancelled; nothing was changed"));
        }
        send(&server, plan.confirmation())?;
    }
    // Before format version 6, a rebuild may wait for `finalize`.
    let is_rebuilding = |status: &ClusterStatus| {
        let is_damaged = |node| {
            let faults = status.details.get(node).map(|it| it.faults).unwrap_or_default();
            faults.contains(Fault::Damaged) && faults.stores_data()
        };
        status.reply.level >= Feature::Losses.level() && plan.incomplete.iter().any(is_damaged)
    };
    let further_loss = RefCell::new(None);
    let is_done = |status: &ClusterStatus| {
        let mut further = status.pending_losses().filter(|it| it.cause != LossCause::LostDrives);
        let is_later = status.membership().map(|it| it.schema_epoch) > plan.schema_epoch;
        further_loss.replace(further.find(|_| is_later).map(ToString::to_string));
        further_loss.borrow().is_some()
            || (status.nodes.iter().all(|it| !plan.lost.contains(&it.id))
                && status.incomplete_nodes().is_empty()
                && !status.has_lost_majority()
                && !is_rebuilding(status))
    };
    wait_until(&server, is_done).map_err(Failure::after_change)?;
    if let Some(loss) = further_loss.take() {
        let message = format!(
            "the rebuild has found a further loss: {loss}; repeat the command to accept it"
        );
        return Err(Failure::negative(message));
    }
    let advice = match plan.lost.is_empty() {
        true => "",
        false => {
            ". Add nodes to restore its replicas: start them with the usual options in a named cluster, or else use \
             `annulus invite`"
        }
    };
    print_error(&format!(
        "recovered: the cluster now consists of {}{advice}",
        name_nodes(&plan.survivors)
    ));
    for dc in &plan.lost_data_centres {
        print_error(&format!(
            "namespaces still name the data centre `{dc}`, which has no nodes; add a node there, or change \
             them together with `annulus ns set NAMES --dc`"
        ));
    }
    if server.json {
        let mut output = Output::stdout();
        let printed = output.json(&plan);
        finish(output, printed).map_err(Failure::after_change)?;
    }
    Ok(Exit::Success)
}

fn send(server: &Server, request: Recover) -> Result<RecoveryPlan, Failure> {
    let command = AdminRequest::MembersRecover(request);
    for _ in 1..TRIES {
        match remote::command(server, &command) {
            Err(failure) if failure.cause == Cause::NotYetLost => pause(PAUSE),
            reply => return reply,
        }
    }
    remote::command(server, &command)
}

fn describe(plan: &RecoveryPlan) -> String {
    let (lost, survivors) = (name_nodes(&plan.lost), name_nodes(&plan.survivors));
    let namespaces: String = plan.namespaces.iter().map(describe_loss).collect();
    let (action, advice) = match plan.lost.is_empty() {
        true => (String::new(), ""),
        false => (
            format!("removes {lost} for good, and "),
            "If a lost node still has its disk, start it instead. Otherwise, make sure that none of them runs again.\n",
        ),
    };
    let incomplete = match plan.incomplete.as_slice() {
        [] => String::new(),
        nodes => format!(
            "WARNING: the data of {} is damaged, or incomplete after a start with an empty data directory or drive. Keys \
             that no intact disk has are lost or revert to older values, also in namespaces that only the affected disks \
             contain.\n",
            name_nodes(nodes)
        ),
    };
    let losses: String = plan.losses.iter().map(|it| format!("WARNING: {it}.\n")).collect();
    format!(
        "This {action}continues with the data of {survivors}.\n\
         {losses}\
         {incomplete}\
         What may be lost:\n\
         {namespaces}  \
         writes at a lower consistency level than that of their namespace\n  \
         the latest changes to namespaces, users and membership\n\
         {advice}"
    )
}

fn describe_loss(loss: &NamespaceLoss) -> String {
    let NamespaceLoss { name, partitions, partitions_lost, partitions_at_risk, .. } = loss;
    let all_keys = format!("ALL KEYS in {partitions_lost} of {partitions} partitions");
    let writes = format!(
        "acknowledged writes that only the lost disks had received, in up to {partitions_at_risk} of {partitions} \
         partitions"
    );
    let what = match (partitions_lost, partitions_at_risk) {
        (0, 0) => "no write that was acknowledged at its consistency level".to_owned(),
        (0, _) => writes,
        (_, 0) => all_keys,
        _ => format!("{all_keys}, and {writes}"),
    };
    format!("  in namespace `{name}`: {what}\n")
}
