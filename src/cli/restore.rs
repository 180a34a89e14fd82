//! `annulus restore`.
//!
//! Invariant: the exit code is 0 only if everything that was requested has been restored.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::rc::Rc;

use annulus_backup::chain::has_newer_writes;
use annulus_backup::heads::plan_for;
use annulus_backup::internal::{is_of_former_owner, last_before_loss, prepare_users};
use annulus_backup::manifest::{format_time, unix_ms};
use annulus_backup::nodes::name_nodes;
use annulus_backup::plan::{Plan, RestoreOptions};
use annulus_backup::restore::{Restored, restore};
use annulus_backup::selection::Point;
use annulus_backup::settings::UnappliedSettings;
use annulus_backup::target::Target;
use annulus_node::units::{Size, parse_time};
use futures_util::future::{Either, select};
use serde_json::{Map, Value, json};

use crate::cli::arguments::RestoreArguments;
use crate::cli::backup::{bar, key, run};
use crate::cli::output::{Output, finish, print_error};
use crate::cli::restore_observer::RestoreObserver;
use crate::cli::restore_users::{self, UserReport};
use crate::cli::signals::Signals;
use crate::cli::{Exit, Failure, Outcome, remote};

pub(super) fn fill(arguments: &RestoreArguments) -> Outcome {
    let namespaces = arguments.ns.iter().map(|text| match text.split_once('=') {
        None => (text.clone(), text.clone()),
        Some((name, new_name)) => (name.to_owned(), new_name.to_owned()),
    });
    let point = arguments.at.as_deref().map_or(Ok(Point::Backup), parse_point)?;
    let options = RestoreOptions::new(arguments.backup.clone(), point, namespaces.collect());
    let target = Target::open(&arguments.target, key(arguments.key_file.as_ref())?, false)?;
    let connector = remote::connector(&arguments.server)?;
    if arguments.users_only {
        return run(restore_users::run_alone(&connector, &target, &options, arguments));
    }
    let (bar, signals) = (bar(false), Signals::catch()?);
    let restoring = async {
        let plan = plan_for(&connector, &target, &options).await?;
        // The note comes first, so that the user can stop a long restore. A damaged archive does
        // not keep a backup from being restored.
        let has_newer = match options.point == Point::Backup {
            true => has_newer_writes(&target, &plan.backup).await.ok(),
            false => None,
        };
        if has_newer == Some(true) {
            print_error(&format!(
                "the archive contains writes that are newer than the backup {}. They are not restored without `--at latest` \
                 or `--at TIME`",
                plan.backup.name
            ));
        }
        for loss in plan.losses() {
            print_error(&format!("warning: {loss}; this restore uses a later backup"));
        }
        if let Ok(Some(earlier)) =
            last_before_loss(&target, &plan.backup, &options.namespaces).await
        {
            print_error(&format!(
                "warning: the cluster had lost data before it made this backup. For the last state before that loss, \
                 use `{earlier}`"
            ));
        }
        let is_newest = options.backup.is_none() && !matches!(options.point, Point::Time(_));
        if is_newest && is_of_former_owner(&target, &plan.backup).await {
            print_error(
                "warning: the target was transferred to a cluster that has made no backup yet; this restore contains \
                 none of its writes",
            );
        }
        let users = match arguments.users {
            true => Some(prepare_users(&connector, &target, &plan, &options).await?),
            false => None,
        };
        let (dir, observer) = (std::env::temp_dir(), Rc::new(RestoreObserver::new(bar.clone())));
        let done = restore(&connector, &target, &plan, &dir, &bar, observer.clone()).await?;
        bar.finish_and_clear();
        let surplus_files = observer.surplus_files();
        report_keys(&done, &surplus_files);
        let users = restore_users::after_data(
            users,
            &connector,
            &plan.backup,
            &done.namespaces,
            &arguments.server,
        );
        report(&plan, &done, &surplus_files, users.await?, has_newer, arguments)
    };
    run(async {
        // A signal must not leave the progress bar on the terminal.
        let session = signals.session();
        let outcome = match select(Box::pin(restoring), Box::pin(session.stopped())).await {
            Either::Left((outcome, _)) => Some(outcome),
            Either::Right(((), restoring)) => {
                drop(restoring);
                None
            }
        };
        bar.finish_and_clear();
        outcome.unwrap_or_else(|| {
            signals.raise_again();
            Err(Failure::new(Exit::NotStarted, "the restore was interrupted".to_owned()))
        })
    })
}

fn parse_point(text: &str) -> Result<Point, Failure> {
    if text.trim().eq_ignore_ascii_case("latest") {
        return Ok(Point::Latest);
    }
    let time = parse_time(text).map_err(|error| Failure::usage(format!("--at: {error}")))?;
    Ok(Point::Time(time.0))
}

fn report(
    plan: &Plan,
    done: &Restored,
    surplus_files: &BTreeMap<String, String>,
    users: UserReport,
    has_newer: Option<bool>,
    arguments: &RestoreArguments,
) -> Outcome {
    let mut output = Output::stdout();
    let printed = if output.is_terminal() && !arguments.server.json {
        let (names, bytes) = (done.namespaces.join(", "), Size(done.bytes).rounded());
        // The end of the archive can contain later writes, whose times are not certain.
        let is_latest =
            arguments.at.as_deref().is_some_and(|at| matches!(parse_point(at), Ok(Point::Latest)));
        let extent = if is_latest { "complete at least until" } else { "as of" };
        writeln!(
            output,
            "restored {names}: {} keys, {bytes}, {extent} {}",
            done.keys,
            format_time(plan.time_us)
        )
    } else {
        output.json(&json!({
            "backup": plan.backup.name,
            "unix_ms": unix_ms(plan.time_us),
            "namespaces": done.namespaces,
            "keys": done.keys,
            "keys_loaded_by_nodes": done.keys_loaded_by_nodes,
            "bytes": done.bytes,
            "archive_has_newer_writes": has_newer,
            "missing_nodes": plan.missing_nodes,
            "incomplete_namespaces": done.incomplete_namespaces,
            "damaged_nodes": done.damaged_nodes,
            "damaged_namespaces": done.damaged_namespaces,
            "unapplied_settings": Vec::from_iter(done.unapplied_settings.iter().map(settings_document)),
            "surplus_sibling_files": surplus_files,
            "namespaces_written_by_clients": Vec::from_iter(done.client_keys.keys()),
            "users": users.document,
        }))
    };
    finish(output, printed).map_err(Failure::after_change)?;
    if let Some(what) =
        plan.backup.incompleteness().filter(|_| !done.incomplete_namespaces.is_empty())
    {
        print_error(&format!(
            "{what}. The key `annulus:restore-in-progress` remains in `{}`. Delete that key to accept the loss, or \
             truncate the namespace and restore it from an older backup",
            done.incomplete_namespaces.join("`, `")
        ));
    } else if !plan.missing_nodes.is_empty() {
        print_error(&format!(
            "the backup lacks data from {} for that time. The other replicas had every write to the restored \
             namespaces that was acknowledged at its namespace's consistency level",
            name_nodes(&plan.missing_nodes)
        ));
    }
    if plan.ends_at_gap {
        let time = format_time(plan.time_us);
        print_error(&format!(
            "too few nodes were archived after {time}; writes after that time are not restored"
        ));
    }
    for name in &done.without_data_centres {
        print_error(&format!(
            "the namespace `{name}` was created without its `--dc` setting, because this cluster lacks one \
             of its data centres; set it with `annulus ns set {name} --dc`"
        ));
    }
    for unapplied in &done.unapplied_settings {
        let current =
            unapplied.differences.iter().map(|it| format!("--{} {}", it.option, it.current));
        print_error(&format!(
            "warning: the namespace `{}` keeps settings that differ from the backup's ({}); to apply the backup's, run `{}`",
            unapplied.namespace,
            Vec::from_iter(current).join(" "),
            unapplied.command()
        ));
    }
    for name in &done.half_restored {
        print_error(&format!(
            "the namespace `{name}` is incomplete: at the restored time, another restore was still filling it"
        ));
    }
    if !done.damaged_nodes.is_empty() || !done.damaged_namespaces.is_empty() {
        let effect = match done.damaged_namespaces.join("`, `").as_str() {
            "" => "other nodes had every write that was acknowledged at its namespace's consistency level".to_owned(),
            names => format!(
                "these namespaces may be incomplete, and keep the key `annulus:restore-in-progress`: `{names}`"
            ),
        };
        let cause = match Vec::from_iter(done.damaged_nodes.iter().copied())[..] {
            [] => "nodes had lost data when the backup was made".to_owned(),
            ref nodes => format!("backup files of {} are damaged", name_nodes(nodes)),
        };
        print_error(&format!("{cause}; {effect}. Run `annulus backup verify` for details"));
    }
    let is_complete = done.half_restored.is_empty()
        && done.incomplete_namespaces.is_empty()
        && done.damaged_namespaces.is_empty()
        && done.overfull_keys.is_empty()
        && done.client_keys.is_empty();
    // Damage that the backup has recorded is no fault of the target.
    let is_target_intact = done.damaged_nodes.is_subset(&plan.backup.damaged_nodes);
    Ok(if is_complete && is_target_intact { users.exit } else { Exit::Negative })
}

/// Names the keys that differ from the backup.
fn report_keys(done: &Restored, surplus_files: &BTreeMap<String, String>) {
    let list = |keys: &BTreeSet<String>| Vec::from_iter(keys.iter().map(String::as_str)).join(", ");
    for (name, file) in surplus_files {
        print_error(&format!(
            "some keys of the namespace `{name}` have more siblings than a client may write. The values beyond the \
             limit are in {file}. Merge the siblings of those keys, and then run `annulus import {file} --ns {name}`. \
             The keys include: {}",
            list(&done.overfull_keys[name])
        ));
    }
    for (name, keys) in &done.client_keys {
        print_error(&format!(
            "clients wrote to the namespace `{name}` during the restore. Their values are kept in place of the \
             backup's, and all other keys are restored. The keys include: {}",
            list(keys)
        ));
    }
}

fn settings_document(unapplied: &UnappliedSettings) -> Value {
    let settings = unapplied
        .differences
        .iter()
        .map(|it| (it.option.to_owned(), json!({ "backup": it.backup, "current": it.current })));
    json!({
        "namespace": unapplied.namespace,
        "settings": Map::from_iter(settings),
        "command": unapplied.command(),
    })
}
