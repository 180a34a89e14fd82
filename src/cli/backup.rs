//! `annulus backup` and its subcommands.

use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use annulus_backup::archive::INTERVAL;
use annulus_backup::catalog::{Catalog, Listing};
use annulus_backup::cluster::short_id;
use annulus_backup::create::{self, BackupSummary, create};
use annulus_backup::manifest::{self, Backup};
use annulus_backup::schedule::{CHECK_INTERVAL, Event, Plan, pause_after, wait};
use annulus_backup::session::{Leases, keep_leases, release};
use annulus_backup::target::{Key, Target};
use annulus_backup::verify::verify;
use annulus_backup::{
    BackupError, Connector, chain, lower_thread_priority, marker, survive_full_files,
};
use annulus_node::units::Size;
use futures_util::future::{Either, join, select as race};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Value, json};

use crate::cli::arguments::{
    BackupArguments, BackupCommand, DeleteBackupArguments, StoredBackupArguments, TransferArguments,
};
use crate::cli::output::{Output, Table, confirm, finish, is_interactive, many, print_error};
use crate::cli::signals::Signals;
use crate::cli::{Exit, Failure, Outcome, remote};

/// Time for an interrupted backup to release the target's lock.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        let exit = match &error {
            BackupError::Usage(_) => Exit::Usage,
            BackupError::Negative(_) => Exit::Negative,
            BackupError::Unreachable(_) => Exit::Unreachable,
            BackupError::Uncertain(_) => Exit::MayBeApplied,
            _ => Exit::NotStarted,
        };
        Failure::new(exit, error.to_string())
    }
}

/// Runs a future with the timers and threads that a target needs.
pub(super) fn run<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    // The client may connect to every shard of the cluster. A small cluster fits the old limit too.
    #[cfg(feature = "uring")]
    let _ = annulus_engine::driver::descriptors::raise_limit();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::usage(format!("cannot start: {error}")))?;
    runtime.block_on(tokio::task::LocalSet::new().run_until(work))
}

/// Runs `work`, and renews the leases that it takes on the nodes. After SIGINT or SIGTERM the leases are released, and
/// the process then ends by that signal.
fn run_with_leases<T>(
    connector: Connector,
    bar: ProgressBar,
    work: impl AsyncFnOnce(&Connector) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let signals = Signals::catch()?;
    let session =
        Rc::new(signals.session().with_notices(move |it| bar.suspend(|| print_error(it))));
    let connector = &Connector::new(connector.options, connector.access, session);
    run(async {
        let stopped = pin!(async {
            connector.session.stopped().await;
            tokio::time::sleep(STOP_TIMEOUT).await;
        });
        let renewals = pin!(keep_leases(|| Some(connector.clone())));
        let done = match race(pin!(work(connector)), race(stopped, renewals)).await {
            Either::Left((done, _)) => done,
            Either::Right(_) => {
                Err(Failure::new(Exit::NotStarted, "the backup was interrupted".to_owned()))
            }
        };
        join(release(connector, Leases::Backups), release(connector, Leases::Archive)).await;
        done.inspect_err(|_| signals.raise_again())
    })
}

pub(super) fn key(file: Option<&std::path::PathBuf>) -> Result<Option<Key>, Failure> {
    file.map(|file| Key::read(file).map_err(Failure::from)).transpose()
}

/// A progress bar on a terminal. `unit`: whether it counts bytes.
pub(super) fn bar(counts_bytes: bool) -> ProgressBar {
    use std::io::IsTerminal as _;
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let template = match counts_bytes {
        true => "{wide_bar} {bytes}/{total_bytes} {binary_bytes_per_sec} {eta}",
        false => "{wide_bar} {percent}% {msg} {eta}",
    };
    let bar = ProgressBar::new(0);
    bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(5));
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

pub(super) fn backup(arguments: BackupArguments) -> Outcome {
    match arguments.command {
        Some(BackupCommand::List(wanted)) => return list(&wanted),
        Some(BackupCommand::Verify(wanted)) => return check(&wanted),
        Some(BackupCommand::Delete(wanted)) => return delete(&wanted),
        Some(BackupCommand::Transfer(wanted)) => return transfer(&wanted),
        None => {}
    }
    // Also on the host of a node its clients come first.
    lower_thread_priority();
    survive_full_files();
    let mut options = create::BackupOptions::default();
    options.keep = arguments.keep.map(|span| span.0);
    options.rate = arguments.rate.map(|size| size.0);
    options.users = arguments.users;
    let target = arguments.target.unwrap_or_default();
    let target = Target::open(&target, key(arguments.key_file.as_ref())?, true)?;
    let connector = remote::connector(&arguments.server)?;
    let is_json = arguments.server.json;
    let Some(every) = arguments.every else {
        let bar = bar(true);
        let summary = run_with_leases(connector, bar.clone(), async |connector| {
            Ok(create(connector, &target, &options, &bar).await?)
        });
        bar.finish_and_clear();
        let summary = summary?;
        let exit = print_summary(&summary, is_json)?;
        return summary.backup.incomplete_error().map_or(Ok(exit), |error| Err(error.into()));
    };
    if every.0 < Duration::from_secs(1) {
        return Err(Failure::usage("--every must be at least 1s"));
    }
    if options.keep.is_some_and(|keep| keep < every.0) {
        print_error("--keep is shorter than --every, so each backup removes all earlier ones");
    }
    run_with_leases(connector, ProgressBar::hidden(), async |connector| {
        let (connector, catalog) = (connector.clone(), Rc::default());
        let mut plan = Plan::new(connector, target, catalog, options, every.0);
        plan.unbroken_from = arguments.archive.then(Rc::default);
        follow(&plan, is_json).await;
        Err(Failure::new(Exit::NotStarted, "the backups were interrupted".to_owned()))
    })
}

/// Makes backups and continues the archive until the session is stopped.
async fn follow(plan: &Plan, is_json: bool) {
    let session = &*plan.connector.session;
    // Whoever read the output may be gone: the backups go on.
    let mut report = |event| {
        if let Event::Made(summary) = event {
            let _ = print_summary(&summary, is_json);
        }
    };
    let warn = |error: String| {
        if !session.is_stopped() {
            print_error(&format!("{error}; retrying"));
        }
    };
    let archive = async || {
        if !session.is_stopped()
            && let Err(cause) = plan.archive().await
        {
            warn(format!("archive: {cause}"));
        }
    };
    let archiving = async {
        while plan.unbroken_from.is_some() && !session.is_stopped() {
            wait(session, None, INTERVAL).await;
            archive().await;
        }
    };
    let backing_up = async {
        while !session.is_stopped() {
            let due = plan.back_up_if_due(&mut report).await.unwrap_or_else(|cause| {
                warn(cause.to_string());
                pause_after(&cause)
            });
            wait(session, plan.unbroken_from.as_ref(), due.min(CHECK_INTERVAL)).await;
        }
    };
    archive().await;
    join(archiving, backing_up).await;
}

fn row(backup: &Backup) -> Value {
    json!({
        "name": backup.name,
        "cluster": backup.cluster,
        "unix_ms": backup.unix_ms(),
        "bytes": backup.bytes(),
        "namespaces": backup.namespaces.iter().map(|it| &it.name).collect::<Vec<_>>(),
        "missing_nodes": backup.missing_nodes,
        "incomplete_namespaces": backup.incomplete_namespaces(),
        "damaged_namespaces": backup.damaged_namespaces,
        "damaged_nodes": backup.damaged_nodes,
        "has_users": backup.users.is_some(),
    })
}

fn print_summary(summary: &BackupSummary, is_json: bool) -> Outcome {
    let mut output = Output::stdout();
    // Otherwise the caller's error names the nodes.
    let damage = summary.backup.damage_error();
    let is_complete = summary.backup.incomplete_namespaces().is_empty() && damage.is_none();
    for node in summary.backup.missing_nodes.iter().filter(|_| is_complete) {
        print_error(&format!(
            "node {node} is down, or cannot write to a disk; other nodes had every write that was \
             acknowledged at its namespace's consistency level"
        ));
    }
    if is_complete && !summary.backup.damaged_nodes.is_empty() {
        print_error(
            "the backup is exact despite the damaged data; other nodes had every write that was acknowledged \
             at its namespace's consistency level",
        );
    }
    for damage in &summary.repaired {
        print_error(&format!("{damage}; the table was copied again"));
    }
    if let Some(spread_ms) = summary.backup.spread_ms {
        print_error(&format!(
            "the nodes replied too slowly to be backed up at a single instant. Of the writes in the last {spread_ms} ms of \
             the backup, it may contain a later one without an earlier one"
        ));
    }
    let (name, bytes) = (&summary.backup.name, summary.backup.bytes());
    let printed = if output.is_terminal() && !is_json {
        use std::io::Write as _;
        let (copied, whole) = (Size(summary.copied).rounded(), Size(bytes).rounded());
        writeln!(output, "created backup {name}: {whole}, of which {copied} are new")
    } else {
        let mut document = row(&summary.backup);
        document["copied"] = json!(summary.copied);
        document["copied_by_nodes"] = json!(summary.copied_by_nodes);
        document["repaired"] = json!(summary.repaired.len());
        document["removed"] = json!(summary.removed);
        output.json(&document)
    };
    damage.iter().chain(&summary.retention_error).for_each(|error| print_error(&error.to_string()));
    finish(output, printed)?;
    Ok(match summary.retention_error {
        None | Some(BackupError::Negative(_)) if damage.is_none() => Exit::Success,
        _ => Exit::NotStarted,
    })
}

fn delete(wanted: &DeleteBackupArguments) -> Outcome {
    let target = Target::open(&wanted.target, key(wanted.key_file.as_ref())?, false)?;
    let name = &wanted.backup;
    if !wanted.yes && is_interactive() {
        run(async { Ok(manifest::find_entry(&target, name).await?) })?;
        if !confirm(&format!("Delete the backup {name}?")) {
            return Err(Failure::new(Exit::NotStarted, "cancelled; nothing was deleted"));
        }
    }
    let done = run(async { Ok(annulus_backup::delete::delete(&target, name).await?) })?;
    if let Some(why) = &done.warning {
        print_error(&format!(
            "the backup {name} is deleted, but some of its files may remain: {why}"
        ));
    }
    let mut output = Output::stdout();
    let printed = if output.is_terminal() && !wanted.json {
        use std::io::Write as _;
        writeln!(output, "deleted backup {name} and {}", many(done.files, "file"))
    } else {
        output.json(&json!({ "name": name, "files": done.files }))
    };
    finish(output, printed).map_err(Failure::after_change)?;
    Ok(Exit::Success)
}

fn transfer(wanted: &TransferArguments) -> Outcome {
    let target = Target::open(&wanted.target, key(wanted.key_file.as_ref())?, false)?;
    let connector = remote::connector(&wanted.server)?;
    let done = run(async { Ok(marker::transfer(&connector, &target).await?) })?;
    let mut output = Output::stdout();
    let printed = if output.is_terminal() && !wanted.server.json {
        use std::io::Write as _;
        let cluster = short_id(&done.cluster);
        writeln!(
            output,
            "transferred {target} to cluster {cluster}; backups of other clusters are kept"
        )
    } else {
        output.json(&json!({ "cluster": done.cluster, "previous": done.previous }))
    };
    finish(output, printed).map_err(Failure::after_change)?;
    Ok(Exit::Success)
}

/// The backups of a listing that the options select.
fn select(mut listing: Listing, wanted: &StoredBackupArguments) -> Result<Listing, BackupError> {
    if let Some(cluster) = &wanted.cluster {
        listing.retain_cluster(cluster)?;
    }
    if let Some(name) = &wanted.backup {
        listing.backups.retain(|backup| backup.entry.name == *name);
        listing.damaged.retain(|(entry, _)| entry.name == *name);
    }
    Ok(listing)
}

/// What `backup list` prints about a backup.
struct ListRow {
    document: Value,
    cells: Vec<String>,
}

/// Describes each backup, with the time up to which the archive continues it.
async fn list_rows(target: &Target, listing: &Listing) -> Result<Vec<ListRow>, BackupError> {
    let time = |unix_ms| {
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms)).to_string()
    };
    let (mut rows, mut previous, mut reached_us) = (Vec::new(), None::<Backup>, None);
    for summary in &listing.backups {
        let backup = manifest::load(target, &summary.entry).await?;
        // The archive is read once for all backups that lie on one unbroken stretch of it.
        let is_on_stretch = previous.zip(reached_us).is_some_and(|(previous, reached_us)| {
            previous.cluster == backup.cluster
                && (previous.wall().0..reached_us).contains(&backup.wall().0)
        });
        if !is_on_stretch {
            reached_us = chain::reach(target, &backup).await?;
        }
        let (mut document, until) = (row(&backup), reached_us.map(manifest::unix_ms));
        document["archive_until_unix_ms"] = json!(until);
        // The incomplete and damaged namespaces come first, because a narrow terminal cuts the column off.
        let (incomplete, damaged) = (backup.incomplete_namespaces(), &backup.damaged_namespaces);
        let complete = backup.namespaces.iter().map(|it| it.name.clone());
        let names: Vec<String> = (incomplete.iter().map(|name| format!("{name} (incomplete)")))
            .chain(damaged.iter().map(|name| format!("{name} (damaged)")))
            .chain(complete.filter(|name| !incomplete.contains(name) && !damaged.contains(name)))
            .collect();
        let cells = vec![
            backup.name.clone(),
            Size(backup.bytes()).rounded(),
            short_id(&backup.cluster).to_owned(),
            until.map_or_else(|| "-".to_owned(), time),
            names.join(", "),
        ];
        rows.push(ListRow { document, cells });
        previous = Some(backup);
    }
    Ok(rows)
}

fn list(wanted: &StoredBackupArguments) -> Outcome {
    let target = Target::open(&wanted.target, key(wanted.key_file.as_ref())?, false)?;
    let (backups, damaged) = run(async {
        let listing = select(Catalog::read_checked(&target).await?, wanted)?;
        Ok((list_rows(&target, &listing).await?, listing.damaged))
    })?;
    damaged.iter().for_each(|(_, damage)| print_error(&damage.to_string()));
    let mut output = Output::stdout();
    let printed = if wanted.json {
        let rows: Vec<Value> = backups.into_iter().map(|row| row.document).collect();
        output.json(&json!({ "backups": rows }))
    } else {
        let rows = backups.into_iter().map(|row| row.cells).collect();
        let header = &["NAME", "BYTES", "CLUSTER", "ARCHIVE UNTIL", "NAMESPACES"];
        output.table_to_fit(&Table { header, rows, least: &["NAMESPACES"], wide: false })
    };
    finish(output, printed)?;
    Ok(if damaged.is_empty() { Exit::Success } else { Exit::Negative })
}

fn check(wanted: &StoredBackupArguments) -> Outcome {
    let target = Target::open(&wanted.target, key(wanted.key_file.as_ref())?, false)?;
    let bar = bar(true);
    let checked = run(async {
        let backup = match &wanted.cluster {
            None => manifest::find(&target, wanted.backup.as_deref()).await?,
            Some(_) => {
                let listing = select(Catalog::default().read(&target).await?, wanted)?;
                manifest::load(&target, &listing.newest()?.entry).await?
            }
        };
        let verified = verify(&target, &backup, &bar).await?;
        let (files, wrong) = (verified.files, verified.wrong.clone());
        let damaged = verified.damaged_namespaces.clone();
        if wrong.is_empty()
            && (&wanted.backup, &wanted.cluster) == (&None, &None)
            && let Some(refusal) = verified.latest_refusal(&target, &backup).await
        {
            bar.suspend(|| print_error(&format!("warning: {refusal}")));
        }
        Ok((backup, files, wrong, damaged))
    });
    bar.finish_and_clear();
    let (backup, files, wrong, damaged) = checked?;
    let incomplete = backup.incomplete_namespaces();
    let mut output = Output::stdout();
    let printed = match wanted.json {
        true => output.json(&json!({
            "name": backup.name,
            "cluster": backup.cluster,
            "files": files,
            "wrong": wrong,
            "incomplete_namespaces": incomplete,
            "damaged_namespaces": damaged,
        })),
        false => {
            use std::io::Write as _;
            wrong.iter().try_for_each(|what| writeln!(output, "{what}")).and_then(|()| {
                writeln!(
                    output,
                    "{}: {} checked, {} damaged or missing",
                    backup.name,
                    many(files, "file"),
                    wrong.len()
                )
            })
        }
    };
    finish(output, printed)?;
    backup.incompleteness().iter().for_each(|what| print_error(what));
    backup.damage_error().iter().for_each(|error| print_error(&error.to_string()));
    if damaged != backup.damaged_namespaces {
        print_error(&format!(
            "a restore of `{}` may lack writes, because too few replicas are intact in this backup. Make a new backup",
            damaged.join("`, `")
        ));
    }
    let is_whole = wrong.is_empty() && incomplete.is_empty() && damaged.is_empty();
    Ok(if is_whole { Exit::Success } else { Exit::Negative })
}
