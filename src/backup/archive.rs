//! The writes between backups, so that a restore can stop at any time.
//!
//! ```text
//! tail 7  |-----------------|                    on each node: a snapshot without tables
//! tail 8                  |-----------------|    begins before the last one ends, so no write is in neither
//!                           archive/..json       has the logs of tail 7, and names tail 8
//! ```
//!
//! Invariant: each document says since when it has all writes, so a gap is seen. If the archiver dies, the next one ends the
//! tail that was open.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_engine::model::{Timestamp, WallMicros};
use indicatif::ProgressBar;

use super::copy::{Copying, copy};
use super::create::now;
use super::manifest::{ARCHIVE, Backup, Entry, Link, list, list_after, load};
use super::nodes::{Node, begin, check_missing, connect, drop_all, end};
use super::target::Target;
use super::{Connector, Result, Trouble};

/// How long a tail is: writes of this time may be lost with the cluster.
pub(crate) const INTERVAL: Duration = Duration::from_secs(10);
/// How old the last document is at most, while an archiver runs.
const RECENT: Duration = Duration::from_secs(600);

/// Begins a tail on all nodes, ends the one before, and copies it. Returns the timestamp since which there is no gap.
pub(crate) async fn step(connector: &Connector, target: &Target) -> Result<u64> {
    let last = match last_document(target).await? {
        None => None,
        Some(entry) => match load(target, &entry).await {
            Err(damaged @ Trouble::Negative(_)) => {
                tracing::warn!(%damaged, "the archive has a gap");
                None
            }
            last => Some(last?),
        },
    };
    let mut document = Backup::new(String::new());
    let nodes = connect(connector, &mut document).await?;
    let millis = now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
    let next = format!("tail-{millis:x}");
    let moment = begin(&nodes, &next, false).await?;
    (document.name, document.moment) = (format!("{moment:016x}"), moment);
    let open = last.and_then(|last| last.link.map(|link| (last.moment, link)));
    let link = Link { since: moment, unbroken_since: moment, next: next.clone() };
    let stored = add_link(target, &nodes, document, link, open).await;
    if stored.is_err() {
        // Nobody would end it.
        drop_all(&nodes, &next).await;
    }
    stored
}

/// The last document of the archive. There may be a hundred thousand: those of the last minutes are listed first.
async fn last_document(target: &Target) -> Result<Option<Entry>> {
    let unix = now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let micros = u64::try_from(unix.saturating_sub(RECENT).as_micros()).unwrap_or(u64::MAX);
    let since = Timestamp::new(WallMicros(micros.saturating_sub(EPOCH_UNIX_MICROS)), 0);
    match list_after(target, ARCHIVE, &format!("{:016x}", since.0)).await?.pop() {
        None => Ok(list(target, ARCHIVE).await?.pop()),
        found => Ok(found),
    }
}

async fn add_link(
    target: &Target,
    nodes: &[Node],
    mut document: Backup,
    mut link: Link,
    open: Option<(u64, Link)>,
) -> Result<u64> {
    if let Some((since, open)) = open
        && let Some(ended) = end_tail(nodes, &open.next, &mut document).await
    {
        let bar = ProgressBar::hidden();
        let copying = Copying::new(target, &open.next, "tails", &bar, None, Vec::new());
        let (there, files): (Vec<Node>, Vec<_>) = ended.into_iter().unzip();
        let copied = copy(&copying, &BTreeMap::new(), &there, &mut document, files).await;
        drop_all(nodes, &open.next).await;
        if copied.is_err() {
            // No document will name them.
            target.delete_all(&format!("tails/{}", document.name)).await?;
        }
        copied?;
        (link.since, link.unbroken_since) = (since, open.unbroken_since);
    }
    // Without files it only names the tail that is open.
    let unbroken_since = link.unbroken_since;
    document.link = Some(link);
    document.store(target, ARCHIVE).await?;
    Ok(unbroken_since)
}

/// The files of all nodes that have the tail; `None` if too many have not, for example after a restart.
async fn end_tail(
    nodes: &[Node],
    name: &str,
    document: &mut Backup,
) -> Option<Vec<(Node, crate::commands::BackupEnded)>> {
    let mut there = Vec::new();
    for (node, ended) in nodes.iter().zip(end(nodes, name, document.moment).await) {
        match ended {
            Ok(ended) => there.push((Node { id: node.id, client: node.client.clone() }, ended)),
            Err(why) => {
                tracing::info!(node = node.id, %why, "a node has not kept its last writes for the archive");
                document.missing_nodes.push(node.id);
            }
        }
    }
    let members = nodes.len().max(document.missing_nodes.len() + there.len());
    if check_missing(document, members).is_ok() {
        return Some(there);
    }
    drop_all(nodes, name).await;
    None
}

/// The documents that lead from the moment of a backup to a later time.
pub(super) async fn chain(target: &Target, from: u64, to: u64) -> Result<Vec<Backup>> {
    let (mut links, mut reached) = (Vec::new(), from);
    for entry in list(target, ARCHIVE).await? {
        // Names are timestamps.
        let is_earlier = u64::from_str_radix(&entry.name, 16).is_ok_and(|end| end <= from);
        if reached >= to || is_earlier {
            continue;
        }
        let document = load(target, &entry).await?;
        if document.link.as_ref().is_none_or(|link| link.since > reached) {
            break;
        }
        reached = document.moment;
        links.push(document);
    }
    if reached >= to {
        return Ok(links);
    }
    let end = SystemTime::UNIX_EPOCH
        + Duration::from_millis(super::manifest::unix_ms(Timestamp(reached)));
    let end = humantime::format_rfc3339_seconds(end);
    Err(Trouble::Negative(format!(
        "the archive has all writes up to {end}, and not those that follow"
    )))
}

/// The timestamp up to which the archive continues a backup without a gap.
pub(crate) async fn reach(target: &Target, backup: &Backup) -> Result<u64> {
    let mut reached = backup.moment;
    for entry in list_after(target, ARCHIVE, &format!("{reached:016x}")).await? {
        let document = match load(target, &entry).await {
            Err(Trouble::Negative(_)) => continue,
            document => document?,
        };
        if document.cluster != backup.cluster {
            continue;
        }
        if document.link.is_none_or(|link| link.since > reached) {
            break;
        }
        reached = reached.max(document.moment);
    }
    Ok(reached)
}
