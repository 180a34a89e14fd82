//! Plans a restore from a backup and an archive in the form of earlier releases.
//!
//! Invariant: a restore from such an archive is refused where its documents show that the result
//! could be wrong. They record neither the time of schema changes nor steps of the clock.

use std::collections::BTreeSet;

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_engine::model::{Timestamp, WallMicros};

use super::{Plan, RestoreOptions, UnusableBackup, Writes, choose, restore_advice};
use crate::history::StoredNamespace;
use crate::interval::Gap;
use crate::legacy::{chain, check_missing};
use crate::manifest::{Backup, format_time, list_archive, load};
use crate::nodes::name_nodes;
use crate::selection::Point;
use crate::target::Target;
use crate::{BackupError, Result, heads, stops};

/// Timestamps that are further ahead of the archiver's clock do not tell the time, in microseconds.
const LEAD_US_MAX: u64 = 2_000_000;

/// Plans a restore from a backup without journals.
pub(super) async fn plan(
    target: &Target,
    backup: Backup,
    options: &RestoreOptions,
) -> std::result::Result<Plan, UnusableBackup> {
    let until = match options.point {
        Point::Backup => Timestamp(backup.moment),
        Point::Latest => Timestamp::MAX,
        // Timestamps end in the year 2166; a later time must not wrap around.
        Point::Time(time_us) => Timestamp::new(WallMicros(time_us).min(Timestamp::MAX.wall()), 0),
    };
    if until.0 < backup.moment {
        return Err(UnusableBackup::IsLater);
    }
    let later = chain(target, &backup, until.0).await?;
    let last = later.last().unwrap_or(&backup);
    let refuse = |cause: Incomplete| {
        let wanted = if options.point == Point::Latest {
            "the latest state".to_owned()
        } else {
            format_time(until.wall().0)
        };
        let error = BackupError::Negative(format!("cannot restore {wanted}: {cause}"));
        let advice = format!("that state is restored with {}", restore_advice(&backup, None));
        UnusableBackup::Final(if later.is_empty() { error.with_advice(&advice) } else { error })
    };
    let is_short = match options.point {
        Point::Latest => has_later_writes(target, last).await?,
        Point::Backup | Point::Time(_) => last.moment < until.0,
    };
    if is_short {
        return Err(refuse(Incomplete::End { end_us: last.wall().0 }));
    }
    let namespaces = choose(&last.namespaces, options)?;
    let documents: Vec<&Backup> = [&backup].into_iter().chain(&later).collect();
    let wanted: Vec<StoredNamespace> =
        namespaces.iter().map(|(stored, _)| stored.clone()).collect();
    check_departures(&documents, &wanted).map_err(refuse)?;
    if let (Point::Time(_), [.., before, _]) = (options.point, &documents[..]) {
        check_time(&later, before, options).map_err(refuse)?;
    }
    let (moment, missing_nodes) = (Timestamp(last.moment).min(until), last.missing_nodes.clone());
    Ok(Plan {
        backup,
        writes: Writes::Tails(later, moment),
        namespaces,
        time_us: moment.wall().0,
        missing_nodes,
        ends_at_gap: false,
    })
}

/// Whether the archive has documents with files after this one, or a node has stopped with later writes.
async fn has_later_writes(target: &Target, last: &Backup) -> Result<bool> {
    for entry in list_archive(target).await?.iter().filter(|it| it.moment() > Some(last.moment)) {
        match load(target, entry).await {
            Ok(document) if !last.owns_document(&document) || !document.has_files() => {}
            Ok(_) | Err(BackupError::Negative(_)) => return Ok(true),
            Err(error) => return Err(error),
        }
    }
    let heads = heads::all(target, last).await?;
    let (stops, _) = stops::load_all(target, last, &heads).await?;
    Ok(stops.iter().any(|it| it.moment > last.moment && stops::may_have_writes(it)))
}

/// Why the archive of an earlier release cannot restore a state. Times are in microseconds since 2024.
#[derive(Debug, thiserror::Error)]
enum Incomplete {
    #[error("the archive is complete up to {}, but later writes are missing", format_time(*end_us))]
    End { end_us: u64 },
    #[error(
        "the archive lacks the last writes of {} to the namespace `{}`. It is complete up to {}",
        name_nodes(&gap.nodes),
        gap.namespace,
        format_time(*end_us)
    )]
    Departure { gap: Gap, end_us: u64 },
    #[error(
        "an earlier release wrote this archive while the cluster's timestamps were ahead of the clock. Use \
         `--at latest`, or a backup without --at"
    )]
    ClockAhead,
    #[error(
        "the namespace `{name}` was created, dropped or flushed between {} and {}, and the earlier release that \
         wrote this archive did not record when. Choose a time outside that period, or other namespaces with --ns",
        format_time(*from_us),
        format_time(*to_us)
    )]
    NamespaceChanged { name: String, from_us: u64, to_us: u64 },
}

/// The archiver did not count a node that had left as missing, although its last tail was lost.
fn check_departures(
    documents: &[&Backup],
    wanted: &[StoredNamespace],
) -> std::result::Result<(), Incomplete> {
    let present = |it: &Backup| it.shards.iter().map(|shard| shard.node).collect::<BTreeSet<u32>>();
    for pair in documents.windows(2) {
        let mut members = &present(pair[0]) | &present(pair[1]);
        members.extend(&pair[1].missing_nodes);
        let missing: Vec<u32> = members.difference(&present(pair[1])).copied().collect();
        check_missing(wanted, &missing, members.len())
            .map_err(|gap| Incomplete::Departure { gap, end_us: pair[0].wall().0 })?;
    }
    Ok(())
}

/// Checks that the wanted time can be located between the document `before` and the last of `later`.
fn check_time(
    later: &[Backup],
    before: &Backup,
    options: &RestoreOptions,
) -> std::result::Result<(), Incomplete> {
    let Some(last) = later.last() else { return Ok(()) };
    // Tails are named after the archiver's clock.
    let millis = last
        .link
        .as_ref()
        .and_then(|link| u64::from_str_radix(link.next.strip_prefix("tail-")?, 16).ok());
    let archiver_us =
        millis.map(|millis| millis.saturating_mul(1000).saturating_sub(EPOCH_UNIX_MICROS));
    if archiver_us.is_some_and(|archiver_us| last.wall().0 > archiver_us + LEAD_US_MAX) {
        return Err(Incomplete::ClockAhead);
    }
    let ids = |document: &Backup| -> BTreeSet<(String, u32)> {
        let is_wanted = |name: &str| {
            options.namespaces.is_empty() || options.namespaces.iter().any(|it| it.0 == name)
        };
        document
            .namespaces
            .iter()
            .filter(|it| is_wanted(&it.name))
            .map(|it| (it.name.clone(), it.id))
            .collect()
    };
    match ids(before).symmetric_difference(&ids(last)).next() {
        None => Ok(()),
        Some((name, _)) => Err(Incomplete::NamespaceChanged {
            name: name.clone(),
            from_us: before.wall().0,
            to_us: last.wall().0,
        }),
    }
}
