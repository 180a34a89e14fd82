//! Backups and archives in the form of earlier releases: snapshots with *tails*, which end at a
//! timestamp. Such a backup is still made while the cluster runs an earlier release, or may return to one.
//!
//! Invariant: a restore from such an archive is refused where its documents show that the result
//! could be wrong. They record neither the time of schema changes nor steps of the clock.

use std::collections::BTreeSet;

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_engine::model::{Timestamp, WallMicros};
use annulus_node::commands::{BackupBegin, BackupBegun, BackupEnd, BackupEnded, Command};
use annulus_node::metadata::namespaces::{Level, Settings};
use futures_util::future::try_join_all;
use serde_json::Value;

use super::copy::NodeFiles;
use super::history::StoredNamespace;
use super::interval::Gap;
use super::manifest::{Backup, format_time, load};
use super::nodes::{FLUSH_TIMEOUT, Node, ReachableNodes, name_nodes};
use super::plan::{Plan, RestoreOptions, UnusableBackup, Writes, choose};
use super::selection::Point;
use super::snapshots::missing_error;
use super::target::Target;
use super::{BackupError, Connector, Result, chain, send_command};

/// Timestamps that are further ahead of the archiver's clock do not tell the time, in microseconds.
const LEAD_US_MAX: u64 = 2_000_000;

/// Adds the namespaces and the missing nodes to a backup.
///
/// # Errors
/// A node is missing that may have the only copy of a write.
pub(super) async fn describe(
    connector: &Connector,
    reached: &ReachableNodes,
    backup: &mut Backup,
) -> Result<()> {
    let client = connector.connect(None).await?;
    backup.namespaces =
        namespaces_of(&send_command(&client, &Command::NsList, FLUSH_TIMEOUT).await?)?;
    backup.missing_nodes.clone_from(&reached.unreachable);
    let members = reached.nodes.len() + reached.unreachable.len();
    check_missing(&backup.namespaces, &reached.unreachable, members)
        .map_err(|gap| missing_error(&gap))
}

/// Takes snapshots of all nodes that end at one timestamp.
pub(super) async fn snapshots(
    nodes: &[Node],
    name: &str,
    backup: &mut Backup,
) -> Result<Vec<NodeFiles>> {
    let begun = nodes.iter().map(async |node| {
        let begin = BackupBegin { node: node.id, name: name.to_owned(), tables: true };
        node.call::<BackupBegun>(&Command::BackupBegin(begin), FLUSH_TIMEOUT).await
    });
    let moment = try_join_all(begun).await?.iter().map(|it| it.moment).max().unwrap_or(0);
    let ended = nodes.iter().map(async |node| {
        let end = BackupEnd { node: node.id, name: name.to_owned(), moment };
        node.call::<BackupEnded>(&Command::BackupEnd(end), FLUSH_TIMEOUT).await
    });
    let ended = try_join_all(ended).await?;
    if ended.iter().flat_map(|it| it.generations).collect::<BTreeSet<u64>>().len() != 1 {
        let what = "partitions or namespaces kept changing; try again when `annulus status` shows no partition \
             moves";
        return Err(BackupError::Failed(what.to_owned()));
    }
    backup.moment = moment;
    Ok(ended.into_iter().map(NodeFiles::from).collect())
}

/// The namespaces in the reply of `ns.list`.
fn namespaces_of(reply: &Value) -> Result<Vec<StoredNamespace>> {
    let rows = reply["namespaces"].as_array().map(Vec::as_slice).unwrap_or_default();
    let unreadable = || BackupError::Failed("cannot read the namespace list of a node".to_owned());
    let stored = |row: &Value| {
        let mut row = row.as_object()?.clone();
        let (id, name) = (row.remove("id")?.as_u64()?, row.remove("name")?.as_str()?.to_owned());
        // The ID contains it.
        row.remove("items");
        let settings: Settings = serde_json::from_value(Value::Object(row)).ok()?;
        let quota = serde_json::from_value(reply["quotas"][&name].clone()).unwrap_or_default();
        let changes_ms = reply["changes_ms"][&name].as_u64();
        Some(StoredNamespace {
            id: u32::try_from(id).ok()?,
            name,
            settings,
            quota,
            changes_ms,
            separate: false,
        })
    };
    rows.iter().map(|row| stored(row).ok_or_else(unreadable)).collect()
}

/// Whether the other nodes have all that was acknowledged.
fn check_missing(
    namespaces: &[StoredNamespace],
    missing: &[u32],
    members: usize,
) -> std::result::Result<(), Gap> {
    let is_short =
        |it: &&StoredNamespace| copies_of_a_write(&it.settings, members) <= missing.len();
    match namespaces.iter().find(is_short).filter(|_| !missing.is_empty()) {
        Some(short) => Err(Gap { namespace: short.name.clone(), nodes: missing.to_vec() }),
        None => Ok(()),
    }
}

/// Least number of nodes that have an acknowledged write.
fn copies_of_a_write(settings: &Settings, members: usize) -> usize {
    let copies = usize::from(settings.n.unwrap_or(1)).min(members);
    match settings.w.unwrap_or(Level::Quorum) {
        Level::Count(count) => usize::from(count).min(copies),
        Level::All => copies,
        Level::Quorum | Level::Global | Level::Each => copies / 2 + 1,
        // Of one data centre only.
        Level::Local => 1,
    }
}

/// The documents that continue a backup without a gap, until they reach the timestamp `until`.
pub(super) async fn chain(target: &Target, backup: &Backup, until: u64) -> Result<Vec<Backup>> {
    let (mut documents, mut reached) = (Vec::new(), backup.moment);
    for entry in chain::entries(target).await? {
        if reached >= until || entry.moment() <= Some(backup.moment) {
            continue;
        }
        let document = match load(target, &entry).await {
            Err(BackupError::Negative(_)) => continue,
            document => document?,
        };
        if document.cluster != backup.cluster {
            continue;
        }
        if document.interval.is_some()
            || document.link.as_ref().is_none_or(|link| link.since > reached)
        {
            break;
        }
        reached = document.moment;
        documents.push(document);
    }
    Ok(documents)
}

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
        UnusableBackup::Final(BackupError::Negative(format!("cannot restore {wanted}: {cause}")))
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

/// Whether the archive has documents with files after this one.
async fn has_later_writes(target: &Target, last: &Backup) -> Result<bool> {
    for entry in chain::entries(target).await?.iter().filter(|it| it.moment() > Some(last.moment)) {
        match load(target, entry).await {
            Ok(document) if document.cluster != last.cluster || !document.has_files() => {}
            Ok(_) | Err(BackupError::Negative(_)) => return Ok(true),
            Err(error) => return Err(error),
        }
    }
    Ok(false)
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
    Departure { gap: super::interval::Gap, end_us: u64 },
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_may_be_missing_only_if_others_have_its_writes() {
        let check = |missing: &[u32], n, w| {
            let settings = Settings { n: Some(n), w: Some(w), ..Settings::default() };
            check_missing(
                &[StoredNamespace {
                    id: 0,
                    name: "users".to_owned(),
                    settings,
                    quota: Default::default(),
                    changes_ms: None,
                    separate: false,
                }],
                missing,
                3,
            )
        };
        check(&[], 1, Level::Count(1)).unwrap();
        check(&[2], 3, Level::Quorum).unwrap();
        check(&[2, 3], 3, Level::All).unwrap();
        for (missing, n, w) in
            [(&[2, 3][..], 3, Level::Quorum), (&[2], 3, Level::Count(1)), (&[2], 1, Level::All)]
        {
            assert_eq!(
                check(missing, n, w),
                Err(Gap { namespace: "users".to_owned(), nodes: missing.to_vec() })
            );
        }
    }

    #[test]
    fn namespaces_are_stored_with_all_their_settings() {
        let schema = annulus_node::metadata::namespaces::Schema::new(
            annulus_node::metadata::compression::Compression::Lz4,
        );
        let listed = serde_json::json!({ "namespaces": schema.iter().collect::<Vec<_>>() });
        let stored = namespaces_of(&listed).unwrap();
        let default = schema.by_name("default").unwrap();
        assert_eq!(
            (stored[0].name.as_str(), &stored[0].settings),
            ("default", &default.settings())
        );
    }
}
