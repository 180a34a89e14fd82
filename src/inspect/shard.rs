//! A shard's directory: identity, manifest, the tables that it lists, and the log.
//!
//! Invariant: checks only what a server would read: tables that no manifest lists and manifests that a newer
//! one has replaced are leftovers, not damage.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use annulus_config::internal::owner_marker;
use annulus_engine::disk::{Disk, OpenMode};
use annulus_engine::error::Error;
use annulus_engine::identity;
use annulus_engine::log::{LogIdentity, Lsn, ReplayItem, replay};
use annulus_engine::model::TokenRange;
use annulus_engine::sstable::TableId;
use annulus_engine::tables::manifest::{
    Owner, Replay, manifest_name, parse_manifest_name, replay_file,
};
use serde_json::json;

use crate::inspect::files::{Files, now};
use crate::inspect::report::Report;
use crate::inspect::{inspect_identity, log, table};

const LOG_DIR: &str = "log";
const TABLE_DIR: &str = "table";

/// Prints a shard's directory.
pub(super) fn inspect<W: Write>(dir: &Path, report: &mut Report<'_, W>) -> io::Result<()> {
    let Some(identity) = inspect_identity(&dir.join(identity::FILE_NAME), report)? else {
        return report.note(dir, "the shard cannot be checked without its identity");
    };
    let owner = Owner::of(&identity);
    let names = list(dir, report)?;
    let newest = names.iter().filter_map(|name| parse_manifest_name(name)).max();
    let replayed = match newest {
        None => {
            let path = dir.join(manifest_name(1));
            report.damage(&Error::corrupt(path, 0, "the shard has no manifest"))?;
            None
        }
        Some(id) => inspect_manifest(&dir.join(manifest_name(id)), owner, id, report)?,
    };
    inspect_tables(&dir.join(TABLE_DIR), owner, replayed.as_ref(), report)?;
    let (released, logged) =
        replayed.map_or((Lsn::ZERO, Lsn::ZERO), |it| (it.layout.released, it.layout.logged));
    if let Err(error) = owner_marker::check(dir, &identity) {
        return report.damage(&error);
    }
    let of = LogIdentity { cluster: identity.cluster, shard: identity.shard };
    inspect_log(&dir.join(LOG_DIR), of, released.next(), logged, report)
}

fn list<W: Write>(dir: &Path, report: &mut Report<'_, W>) -> io::Result<Vec<String>> {
    match now(Files.list(dir)) {
        Ok(names) => Ok(names),
        Err(error) => report.damage(&error).map(|()| Vec::new()),
    }
}

/// Prints a manifest, and returns its state if it is valid.
pub(super) fn inspect_manifest<W: Write>(
    path: &Path,
    owner: Owner,
    id: u64,
    report: &mut Report<'_, W>,
) -> io::Result<Option<Replay>> {
    let replayed = now(async {
        let file = Files.open(path, OpenMode::Read).await?;
        replay_file(&file, path, owner, id).await
    });
    let replayed = match replayed {
        Ok(replayed) => replayed,
        Err(error) => return report.damage(&error).map(|()| None),
    };
    let stats = replayed.layout.stats();
    report.file(
        path,
        "manifest",
        &json!({
            "manifest": id,
            "edits": replayed.edits.len(),
            "upper_tables": stats.upper_tables,
            "upper_bytes": stats.upper_bytes,
            "last_tables": stats.last_tables,
            "last_bytes": stats.last_bytes,
            "released": replayed.layout.released.0,
            "logged": replayed.layout.logged.0,
            "partitions_seen": replayed.layout.replicas.len(),
            "splits": replayed.layout.splits,
            "ranges_lost": replayed.layout.lost.len(),
            "blocks_voided": replayed.layout.voided.iter().filter(|it| it.1 >> 62 == 0).count(),
            "next_table": replayed.layout.next_table,
        }),
    )?;
    if replayed.repaired > 0 {
        let what = format!("{} damaged sectors, each with an intact copy", replayed.repaired);
        report.damage(&Error::corrupt(path, 0, what))?;
    }
    if replayed.torn {
        report.note(path, "ends with an incomplete edit, which the next start removes")?;
    }
    if report.shows_records() {
        for (offset, edit) in &replayed.edits {
            let ids = |ids: &[TableId]| ids.iter().map(|id| id.0).collect::<Vec<_>>();
            report.entry(
                path,
                "edit",
                &json!({
                    "offset": offset,
                    "whole": edit.whole,
                    "added": edit.added.iter().map(|table| table.summary.id.0).collect::<Vec<_>>(),
                    "removed": ids(&edit.removed),
                    "consumed": edit.consumed.iter().map(|part| part.table.0).collect::<Vec<_>>(),
                    "released": edit.released.map(|lsn| lsn.0),
                }),
            )?;
        }
    }
    Ok(Some(replayed))
}

/// Prints the live tables, and reports missing and leftover ones.
fn inspect_tables<W: Write>(
    dir: &Path,
    owner: Owner,
    replayed: Option<&Replay>,
    report: &mut Report<'_, W>,
) -> io::Result<()> {
    let names = list(dir, report)?;
    let found: Vec<TableId> =
        names.iter().filter_map(|name| TableId::from_file_name(name)).collect();
    let Some(replayed) = replayed else {
        for id in found {
            table::inspect(&dir.join(id.file_name()), owner, id, None, report)?;
        }
        return Ok(());
    };
    let live: BTreeMap<TableId, Vec<TokenRange>> =
        replayed.layout.entries().map(|entry| (entry.id(), entry.live.iter().collect())).collect();
    for entry in replayed.layout.entries() {
        let (id, size) = (entry.id(), entry.summary.size);
        let path = dir.join(id.file_name());
        match std::fs::metadata(&path) {
            Ok(meta) if meta.len() == size => {
                table::inspect(&path, owner, id, live.get(&id).map(Vec::as_slice), report)?;
            }
            Ok(meta) => {
                let len = meta.len();
                let what = format!("the file has {len} bytes, but the manifest records {size}");
                report.damage(&Error::corrupt(&path, len.min(size), what))?;
            }
            Err(error) => {
                let what = format!("cannot open a table that the manifest lists: {error}");
                report.damage(&Error::corrupt(&path, 0, what))?;
            }
        }
    }
    for id in found.iter().filter(|id| !live.contains_key(id)) {
        let path = dir.join(id.file_name());
        report.note(&path, "the table is not in the manifest; the next start removes it")?;
    }
    Ok(())
}

/// Prints the log's records from `from` on, as replay at a start would read them. The log must reach `logged`.
fn inspect_log<W: Write>(
    dir: &Path,
    identity: LogIdentity,
    from: Lsn,
    logged: Lsn,
    report: &mut Report<'_, W>,
) -> io::Result<()> {
    if !report.verifies() && !report.shows_records() {
        for name in list(dir, report)?.iter().filter(|name| name.ends_with(".log")) {
            log::inspect(&dir.join(name), report)?;
        }
        return Ok(());
    }
    let mut written = Ok(());
    let replayed = now(replay(&Files, dir, identity, from, &mut |lsn, item| {
        if let (ReplayItem::Record(record), Ok(())) = (item, &written) {
            written = report.record(dir, ("lsn", lsn.0), &record);
        }
    }));
    written?;
    match replayed {
        Ok(end) => {
            report.file(
                dir,
                "log",
                &json!({
                    "from": from.0,
                    "last": end.last.0,
                    "records": end.records,
                    "bytes": end.bytes,
                    "clean": end.clean,
                }),
            )?;
            if end.last < logged {
                let what = format!(
                    "the log ends with record {}, but records up to {} had been synced",
                    end.last.0, logged.0
                );
                report.damage(&Error::corrupt(dir, 0, what))?;
            }
            match end.torn {
                Some(torn) => {
                    let what = format!("torn tail at offset {}: never acknowledged", torn.offset);
                    report.note(&torn.path, &what)
                }
                None => Ok(()),
            }
        }
        Err(error) => report.damage(&error),
    }
}
