//! `annulus backup` and `annulus restore`.

use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use annulus_engine::model::Timestamp;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Value, json};

use crate::backup::archive::{self, INTERVAL};
use crate::backup::catalog::{Catalog, Listing};
use crate::backup::cluster::short_id;
use crate::backup::create::{self, Made, create};
use crate::backup::manifest::{self, Backup};
use crate::backup::restore::{self, restore};
use crate::backup::schedule::{Event, LOOK, Plan, pause_after};
use crate::backup::target::{Key, Target};
use crate::backup::users::UserRestore;
use crate::backup::verify::verify;
use crate::backup::{Trouble, give_way, marker, survive_full_files};
use crate::cli::arguments::{
    BackupArguments, BackupCommand, RestoreArguments, StoredBackupArguments, TransferArguments,
};
use crate::cli::output::{Output, Table, complain, finish, many};
use crate::cli::{Exit, Failure, Outcome, remote, restore_users};
use crate::units::{Size, parse_time};

impl From<Trouble> for Failure {
    fn from(trouble: Trouble) -> Failure {
        let exit = match &trouble {
            Trouble::Usage(_) => Exit::Usage,
            Trouble::Negative(_) => Exit::Negative,
            Trouble::Unreachable(_) => Exit::Unreachable,
            Trouble::Failed(_) => Exit::NotStarted,
        };
        Failure::new(exit, trouble.to_string())
    }
}

/// Runs a future with the timers and threads that a target needs.
fn run<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::usage(format!("cannot start: {error}")))?;
    runtime.block_on(tokio::task::LocalSet::new().run_until(work))
}

fn key(file: Option<&std::path::PathBuf>) -> Result<Option<Key>, Failure> {
    file.map(|file| Key::read(file).map_err(Failure::usage)).transpose()
}

/// A progress bar on a terminal. `unit`: whether it counts bytes.
fn bar(counts_bytes: bool) -> ProgressBar {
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
        Some(BackupCommand::Transfer(wanted)) => return transfer(&wanted),
        None => {}
    }
    // Also on the host of a node its clients come first.
    give_way();
    survive_full_files();
    let wish = create::Wish {
        keep: arguments.keep.map(|span| span.0),
        rate: arguments.rate.map(|size| size.0),
        users: arguments.users,
    };
    let target = arguments.target.unwrap_or_default();
    let target = Target::open(&target, key(arguments.key_file.as_ref())?, true)?;
    let connector = remote::connector(&arguments.server)?;
    let is_json = arguments.server.json;
    let Some(every) = arguments.every else {
        let bar = bar(true);
        let made = run(async { Ok(create(&connector, &target, &wish, &bar).await?) });
        bar.finish_and_clear();
        return tell(&made?, is_json);
    };
    if every.0 < Duration::from_secs(1) {
        return Err(Failure::usage("--every must be at least 1s"));
    }
    if wish.keep.is_some_and(|keep| keep < every.0) {
        complain("--keep is shorter than --every, so each backup removes all earlier ones");
    }
    let catalog = Rc::default();
    let archived_since = arguments.archive.then(Rc::default);
    let plan =
        &Plan { connector, target, catalog, wish, every: every.0, own: None, archived_since };
    // Whoever read the output may be gone: the backups go on.
    let mut report = |event| {
        if let Event::Made(made) = event {
            let _ = tell(&made, is_json);
        }
    };
    run(async {
        let archive = async || {
            if let Err(trouble) = plan.archive().await {
                complain(&format!("archive: {trouble}; it is tried again"));
            }
        };
        let archiving = async {
            while plan.archived_since.is_some() {
                tokio::time::sleep(INTERVAL).await;
                archive().await;
            }
        };
        let copying = async {
            loop {
                let due = plan.look(&mut report).await.unwrap_or_else(|trouble| {
                    complain(&format!("{trouble}; it is tried again"));
                    pause_after(&trouble)
                });
                tokio::time::sleep(due.min(LOOK)).await;
            }
        };
        // The archive leads on from backups that were begun after it.
        archive().await;
        futures_util::future::join(archiving, copying).await.1
    })
}

fn row(backup: &Backup) -> Value {
    json!({
        "name": backup.name,
        "cluster": backup.cluster,
        "unix_ms": backup.unix_ms(),
        "bytes": backup.bytes(),
        "namespaces": backup.namespaces.iter().map(|it| &it.name).collect::<Vec<_>>(),
        "missing_nodes": backup.missing_nodes,
        "has_users": backup.users.is_some(),
    })
}

fn tell(made: &Made, is_json: bool) -> Outcome {
    let mut output = Output::stdout();
    for node in &made.backup.missing_nodes {
        complain(&format!("node {node} did not answer; the others have what it had acknowledged"));
    }
    let (name, bytes) = (&made.backup.name, made.backup.bytes());
    let printed = if output.is_terminal() && !is_json {
        use std::io::Write as _;
        let (copied, whole) = (Size(made.copied).rounded(), Size(bytes).rounded());
        writeln!(output, "{name}: {whole}, of which {copied} are new")
    } else {
        let mut document = row(&made.backup);
        document["copied"] = json!(made.copied);
        document["removed"] = json!(made.removed);
        output.json(&document)
    };
    made.retention_error.iter().for_each(|error| complain(&error.to_string()));
    finish(output, printed)?;
    Ok(match made.retention_error {
        None | Some(Trouble::Negative(_)) => Exit::Success,
        Some(_) => Exit::NotStarted,
    })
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
            "{target} belongs to cluster {cluster}; backups of other clusters are kept"
        )
    } else {
        output.json(&json!({ "cluster": done.cluster, "previous": done.previous }))
    };
    finish(output, printed).map_err(Failure::after_change)?;
    Ok(Exit::Success)
}

/// The backups in the target that the options select.
async fn select(target: &Target, wanted: &StoredBackupArguments) -> Result<Listing, Trouble> {
    let mut listing = Catalog::default().read(target).await?;
    if let Some(cluster) = &wanted.cluster {
        listing.retain_cluster(cluster)?;
    }
    if let Some(name) = &wanted.backup {
        listing.backups.retain(|backup| backup.entry.name == *name);
        listing.damaged.retain(|(entry, _)| entry.name == *name);
    }
    Ok(listing)
}

/// Each backup, and the Unix time in milliseconds up to which the archive continues it.
async fn with_reach(
    target: &Target,
    listing: &Listing,
) -> Result<Vec<(Backup, Option<u64>)>, Trouble> {
    let (mut backups, mut reached) = (Vec::<(Backup, _)>::new(), 0);
    for summary in &listing.backups {
        let backup = manifest::load(target, &summary.entry).await?;
        // The archive is read once for all backups that lie on one unbroken stretch of it.
        let is_on_stretch = backups.last().is_some_and(|(previous, _)| {
            previous.cluster == backup.cluster
                && (previous.moment..reached).contains(&backup.moment)
        });
        if !is_on_stretch {
            reached = archive::reach(target, &backup).await?;
        }
        let until = (reached > backup.moment).then(|| manifest::unix_ms(Timestamp(reached)));
        backups.push((backup, until));
    }
    Ok(backups)
}

fn list(wanted: &StoredBackupArguments) -> Outcome {
    let target = Target::open(&wanted.target, key(wanted.key_file.as_ref())?, false)?;
    let (backups, damaged) = run(async {
        let listing = select(&target, wanted).await?;
        Ok((with_reach(&target, &listing).await?, listing.damaged))
    })?;
    damaged.iter().for_each(|(_, damage)| complain(&damage.to_string()));
    let mut output = Output::stdout();
    let printed = if wanted.json {
        let rows = backups.iter().map(|(backup, until)| {
            let mut row = row(backup);
            row["archive_until_unix_ms"] = json!(until);
            row
        });
        output.json(&json!({ "backups": rows.collect::<Vec<_>>() }))
    } else {
        let time = |unix_ms| {
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms))
                .to_string()
        };
        let cells = |(backup, until): &(Backup, Option<u64>)| {
            let names: Vec<&str> = backup.namespaces.iter().map(|it| it.name.as_str()).collect();
            vec![
                backup.name.clone(),
                Size(backup.bytes()).rounded(),
                short_id(&backup.cluster).to_owned(),
                until.map_or_else(|| "-".to_owned(), time),
                names.join(", "),
            ]
        };
        let rows = backups.iter().map(cells).collect();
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
                manifest::load(&target, &select(&target, wanted).await?.newest()?.entry).await?
            }
        };
        let wrong = verify(&target, &backup, &bar).await;
        Ok((backup, wrong))
    });
    bar.finish_and_clear();
    let (backup, wrong) = checked?;
    let mut output = Output::stdout();
    let files = backup.files().count();
    let printed = match wanted.json {
        true => output.json(&json!({ "name": backup.name, "cluster": backup.cluster, "files": files, "wrong": wrong })),
        false => {
            use std::io::Write as _;
            wrong.iter().try_for_each(|what| writeln!(output, "{what}")).and_then(|()| {
                writeln!(output, "{}: {}, {} wrong", backup.name, many(files, "file"), wrong.len())
            })
        }
    };
    finish(output, printed)?;
    Ok(if wrong.is_empty() { Exit::Success } else { Exit::Negative })
}

/// The last timestamp of a time that somebody has written.
fn moment(text: &str) -> Result<Timestamp, Failure> {
    let time = parse_time(text).map_err(|error| Failure::usage(format!("--at: {error}")))?;
    // Timestamps end in the year 2166; a later time must not wrap around.
    Ok(Timestamp::new(time.min(Timestamp(u64::MAX).wall()), 0))
}

pub(super) fn fill(arguments: RestoreArguments) -> Outcome {
    let namespaces = arguments.ns.iter().map(|text| match text.split_once('=') {
        None => (text.clone(), text.clone()),
        Some((name, new_name)) => (name.to_owned(), new_name.to_owned()),
    });
    let at = arguments.at.as_deref().map(moment).transpose()?;
    let wish = restore::Wish { namespaces: namespaces.collect(), at };
    let target = Target::open(&arguments.target, key(arguments.key_file.as_ref())?, false)?;
    let connector = remote::connector(&arguments.server)?;
    if arguments.users_only {
        return run(restore_users::run_alone(&connector, &target, &wish.namespaces, &arguments));
    }
    let dir = tempfile::Builder::new().prefix("annulus-restore-").tempdir();
    let dir = dir.map_err(|error| Failure::usage(format!("no temporary directory: {error}")))?;
    let bar = bar(false);
    let done = run(async {
        let backup = match at {
            Some(at) => manifest::find_before(&target, at).await?,
            None => manifest::find(&target, arguments.backup.as_deref()).await?,
        };
        let users = match arguments.users {
            true => Some(UserRestore::prepare(&connector, &backup, &wish.namespaces).await?),
            false => None,
        };
        let done = restore(&connector, &target, &backup, &wish, dir.path(), &bar).await?;
        bar.finish_and_clear();
        let users = restore_users::after_data(
            users,
            &connector,
            &backup,
            &done.namespaces,
            &arguments.server,
        )
        .await?;
        Ok((backup, done, users))
    });
    bar.finish_and_clear();
    let (backup, done, users) = done?;
    let mut output = Output::stdout();
    let printed = if output.is_terminal() && !arguments.server.json {
        use std::io::Write as _;
        let (keys, bytes) = (done.keys, Size(done.bytes).rounded());
        let names = done.namespaces.join(", ");
        writeln!(output, "{names}: {keys} keys with {bytes}, as of {}", backup.name)
    } else {
        output.json(&json!({
            "backup": backup.name,
            "namespaces": done.namespaces,
            "keys": done.keys,
            "bytes": done.bytes,
            "damaged_nodes": done.damaged_nodes,
            "users": users.document,
        }))
    };
    finish(output, printed).map_err(Failure::after_change)?;
    for node in &done.damaged_nodes {
        complain(&format!(
            "files of node {node} are damaged, as `annulus backup verify` shows: what no other node had is missing"
        ));
    }
    Ok(if done.damaged_nodes.is_empty() { users.exit } else { Exit::Negative })
}
