//! The drives of a node: inspects each directory, and accounts for every shard.
//!
//! Invariant: a shard that was not checked is always named. In a list of drives, its absence is damage.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;

use annulus_config::SHARDS_MAX;
use annulus_config::internal::shard_dir_name;
use annulus_engine::error::Error;
use annulus_engine::identity::Identity;

use crate::inspect::report::Report;
use crate::inspect::{Failure, directory, read_identity, subdirectories};

pub(super) fn inspect<W: Write>(
    dirs: &[PathBuf],
    report: &mut Report<'_, W>,
) -> Result<(), Failure> {
    let mut found: BTreeMap<u32, (Identity, PathBuf)> = BTreeMap::new();
    for dir in dirs {
        match directory(dir, report) {
            // A drive may be empty. If it has failed, its shards are reported as missing.
            Err(Failure::Usage(what)) if dirs.len() > 1 => report.note(dir, &what)?,
            inspected => inspected?,
        }
        for path in subdirectories(dir, "shard-") {
            let Some(own) =
                Identity::copies(&read_identity(&path)).into_iter().find_map(Result::ok)
            else {
                continue;
            };
            let conflicts = |it: &Identity| {
                it.shard == own.shard || (it.cluster, it.node) != (own.cluster, own.node)
            };
            if let Some((_, other)) = found.values().find(|(it, _)| conflicts(it)) {
                let what =
                    format!("{} is the same shard, or belongs to another node", other.display());
                report.note(&path, &what)?;
            }
            found.insert(own.shard, (own, path));
        }
    }
    let count = found.values().map(|(it, _)| it.shard_count.min(SHARDS_MAX)).max();
    let missing = (0..count.unwrap_or(0)).filter(|it| !found.contains_key(it));
    let missing = missing.map(|it| shard_dir_name(it as usize)).collect::<Vec<_>>().join(", ");
    match dirs {
        [_, _, ..] if count.is_none() => {
            return Err(Failure::Usage("none of the directories contains a shard".to_owned()));
        }
        _ if missing.is_empty() => {}
        [only] => {
            let advice = "to include other drives, list all directories as in data-dir";
            report.note(only, &format!("not checked: {missing}; {advice}"))?;
        }
        _ => report.damage(&Error::corrupt(
            &dirs[0],
            0,
            format!("none of the directories contains {missing}"),
        ))?,
    }
    Ok(())
}
