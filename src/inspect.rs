//! `annulus inspect`: prints the files of a data directory as text or JSON, and verifies them.
//!
//! Invariant: only reads, by the engine's own readers of its formats, and needs memory in proportion to one
//! block or batch. Damage is reported with file and offset, and reading continues with the next file.
//! `--verify` checks every checksum that a server would rely on; the torn tail of a log and the obsolete
//! parts of a table are not damage.

mod drives;
pub mod files;
mod log;
mod report;
mod shard;
mod table;

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use annulus_cluster::NodeId;
use annulus_cluster::consensus::Ballot;
use annulus_config::data_dirs;
use annulus_engine::disk::{Disk, File, OpenMode};
use annulus_engine::error::Error;
use annulus_engine::identity::{self, Identity};
use annulus_engine::sstable::TableId;
use annulus_engine::tables::manifest::{Owner, parse_manifest_name};
use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use annulus_node::metadata::acceptor::{self, Registers};
use annulus_node::metadata::namespaces::{self, Schema};
use serde_json::json;

use crate::inspect::files::{Files, now};
use crate::inspect::report::Report;

/// Options of `annulus inspect`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Check every checksum.
    pub verify: bool,
    /// Print JSON, one document per line.
    pub json: bool,
    /// Print records, also for directories. A single file's are printed unless it is verified.
    pub records: bool,
}

/// Inspection could not be completed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The file is not an Annulus file, or cannot be read alone.
    #[error("{0}")]
    Usage(String),
    /// The result cannot be written.
    #[error("cannot write the result: {0}")]
    Output(#[from] io::Error),
}

/// Inspects a file, a directory or a list of drives as in `data-dir`, and writes the findings to `out`.
/// Returns whether no damage was found.
///
/// # Errors
/// [`Failure`]; damage is a result, not an error.
pub fn run(path: &Path, options: Options, out: &mut impl Write) -> Result<bool, Failure> {
    let dirs = if path.exists() { vec![path.to_owned()] } else { data_dirs::split(path) };
    let unreadable = |error| Failure::Usage(format!("cannot read {}: {error}", path.display()));
    let is_file = dirs.len() == 1 && !path.metadata().map_err(unreadable)?.is_dir();
    let records = options.records || (is_file && !options.verify);
    let mut report = Report::new(out, Options { records, ..options });
    let done = if is_file { file(path, &mut report) } else { drives::inspect(&dirs, &mut report) };
    match done.and_then(|()| report.finish().map_err(Failure::Output)) {
        // The reader has closed the pipe (`| head`).
        Err(Failure::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            Ok(report.is_whole())
        }
        Err(failure) => Err(failure),
        Ok(()) => Ok(report.is_whole()),
    }
}

/// The kind of a file, from its name; of a renamed copy, from its first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileKind {
    Identity,
    Log,
    Manifest(u64),
    Namespaces,
    Registers,
    Table(TableId),
}

fn kind_of(path: &Path) -> Option<FileKind> {
    let name = path.file_name()?.to_str()?;
    // A node renames a damaged file instead of deleting it.
    if let Some(kind) = kind_of_name(name.strip_suffix(".damaged").unwrap_or(name)) {
        return Some(kind);
    }
    let mut head = [0; 8];
    io::Read::read_exact(&mut std::fs::File::open(path).ok()?, &mut head).ok()?;
    match &head {
        b"ANNIDN\r\n" => Some(FileKind::Identity),
        b"ANNLOG\r\n" => Some(FileKind::Log),
        b"ANLSNMSP" => Some(FileKind::Namespaces),
        b"ANLSREGS" => Some(FileKind::Registers),
        _ => None,
    }
}

fn kind_of_name(name: &str) -> Option<FileKind> {
    match name {
        identity::FILE_NAME => Some(FileKind::Identity),
        namespaces::FILE_NAME => Some(FileKind::Namespaces),
        acceptor::FILE_NAME => Some(FileKind::Registers),
        _ => annulus_engine::log::format::parse_name(name)
            .map(|_| FileKind::Log)
            .or_else(|| parse_manifest_name(name).map(FileKind::Manifest))
            .or_else(|| TableId::from_file_name(name).map(FileKind::Table)),
    }
}

fn file<W: Write>(path: &Path, report: &mut Report<'_, W>) -> Result<(), Failure> {
    match kind_of(path) {
        Some(FileKind::Identity) => {
            inspect_identity(path, report).map(drop).map_err(Failure::Output)
        }
        Some(FileKind::Log) => Ok(log::inspect(path, report)?),
        Some(FileKind::Namespaces) => Ok(inspect_namespaces(path, report)?),
        Some(FileKind::Registers) => {
            let node = node_of(path)?;
            Ok(inspect_registers(path, node, report)?)
        }
        Some(FileKind::Manifest(id)) => {
            let owner = owner_of(path)?;
            Ok(shard::inspect_manifest(path, owner, id, report).map(drop)?)
        }
        Some(FileKind::Table(id)) => {
            let owner = owner_of(path)?;
            Ok(table::inspect(path, owner, id, None, report)?)
        }
        None => Err(Failure::Usage(format!(
            "cannot inspect {}: expected a file named IDENTITY, MANIFEST-*, NAMESPACES, REGISTERS, *.log or *.sst",
            path.display()
        ))),
    }
}

/// The owner of the tables and manifest here, which their checksums include.
fn owner_of(path: &Path) -> Result<Owner, Failure> {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    for dir in absolute.ancestors().skip(1).take(2) {
        let bytes = read_identity(dir);
        if let Some(identity) = Identity::copies(&bytes).into_iter().find_map(Result::ok) {
            return Ok(Owner::of(&identity));
        }
    }
    Err(Failure::Usage(format!(
        "cannot inspect {} outside its shard directory: its checksums depend on the shard's IDENTITY file",
        path.display()
    )))
}

/// The node that owns the registers here, which their checksum includes; any shard's identity has it.
fn node_of(path: &Path) -> Result<NodeId, Failure> {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    let dir = absolute.parent().unwrap_or(&absolute);
    for shard in subdirectories(dir, "shard-") {
        let bytes = read_identity(&shard);
        if let Some(identity) = Identity::copies(&bytes).into_iter().find_map(Result::ok) {
            return Ok(NodeId(identity.node.0));
        }
    }
    Err(Failure::Usage(format!(
        "cannot inspect {} outside its data directory: its checksum depends on the node's identity",
        path.display()
    )))
}

/// The bytes of a directory's identity file; none if it cannot be read.
fn read_identity(dir: &Path) -> Vec<u8> {
    std::fs::File::open(dir.join(identity::FILE_NAME))
        .and_then(|file| bounded::read(file, SMALL_FILE_SIZE_MAX))
        .unwrap_or_default()
}

/// Inspects a data directory, a shard's directory, or one below.
fn directory<W: Write>(dir: &Path, report: &mut Report<'_, W>) -> Result<(), Failure> {
    if dir.join(identity::FILE_NAME).exists() {
        return Ok(shard::inspect(dir, report)?);
    }
    let names = now(Files.list(dir)).map_err(|error| Failure::Usage(error.to_string()))?;
    let shards = subdirectories(dir, "shard-");
    let known: Vec<&String> = names.iter().filter(|name| kind_of_name(name).is_some()).collect();
    if shards.is_empty() && known.is_empty() {
        let what = format!("{} contains no shards or other Annulus files", dir.display());
        return Err(Failure::Usage(what));
    }
    for name in known {
        let path = dir.join(name);
        match name == acceptor::FILE_NAME && node_of(&path).is_err() {
            true => report
                .note(&path, "not checked: this directory has no shard that identifies the node")?,
            false => file(&path, report)?,
        }
    }
    for shard in shards {
        if shard.join(identity::FILE_NAME).exists() {
            shard::inspect(&shard, report)?;
        } else if let Err(error) = shard.metadata() {
            report.damage(&Error::io("open", &shard, error))?;
        } else {
            let path = shard.join(identity::FILE_NAME);
            report.damage(&Error::corrupt(path, 0, "the shard's directory has no IDENTITY"))?;
        }
    }
    for snapshot in subdirectories(&dir.join("snapshots"), "") {
        // A snapshot gets the schema last, and the directory of a backup never does. Either may lack any file.
        if snapshot.join(namespaces::FILE_NAME).exists() {
            directory(&snapshot, report)?;
        } else {
            let what = "not checked: temporary files of a backup or the archive, or an interrupted snapshot";
            report.note(&snapshot, what)?;
        }
    }
    Ok(())
}

/// Subdirectories with this prefix, sorted. Links to directories count, and so do broken links.
fn subdirectories(dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let mut found: Vec<PathBuf> = entries
        .flatten()
        .filter(|entry| entry.path().metadata().map_or(true, |it| it.is_dir()))
        .filter(|entry| entry.file_name().to_str().is_some_and(|name| name.starts_with(prefix)))
        .map(|entry| entry.path())
        .collect();
    found.sort();
    found
}

/// Reads a small file as a whole; it is damaged if it exceeds `size_max`.
fn read_small(path: &Path, size_max: usize) -> Result<annulus_engine::buffer::AlignedBuf, Error> {
    now(async {
        let file = Files.open(path, OpenMode::Read).await?;
        let len = usize::try_from(file.len().await?).unwrap_or(usize::MAX);
        if len > size_max {
            return Err(Error::corrupt(path, 0, format!("the file is too large ({len} bytes)")));
        }
        file.read_at(0, len).await
    })
}

/// Prints an identity, and returns it if a copy is valid.
fn inspect_identity<W: Write>(
    path: &Path,
    report: &mut Report<'_, W>,
) -> io::Result<Option<Identity>> {
    let bytes = match read_small(path, 1 << 20) {
        Ok(bytes) => bytes,
        Err(error) => return report.damage(&error).map(|()| None),
    };
    let copies = Identity::copies(&bytes);
    for (copy, found) in copies.iter().enumerate() {
        if let Err(what) = found {
            let what = format!("copy {copy} of the identity: {what}");
            report.damage(&Error::corrupt(path, copy as u64 * 4096, what))?;
        }
    }
    let Some(identity) = copies.into_iter().find_map(Result::ok) else { return Ok(None) };
    report.file(
        path,
        "identity",
        &json!({
            "cluster": format!("{:032x}", identity.cluster),
            "node": identity.node.0,
            "shard": identity.shard,
            "shard_count": identity.shard_count,
            "partition_bits": identity.partition_bits,
            "created": report::format_time(identity.created.0),
        }),
    )?;
    Ok(Some(identity))
}

fn inspect_namespaces<W: Write>(path: &Path, report: &mut Report<'_, W>) -> io::Result<()> {
    let decoded = read_small(path, 16 << 20).and_then(|bytes| Schema::decode(&bytes, path));
    match decoded {
        Ok(schema) => report.file(
            path,
            "namespaces",
            &json!({
                "generation": schema.epoch(),
                "level": schema.level(),
                "namespaces": schema.iter().collect::<Vec<_>>(),
                "users": schema.users().iter().map(|user| &user.name).collect::<Vec<_>>(),
            }),
        ),
        Err(error) => report.damage(&error),
    }
}

/// Prints a node's acceptor state. The next start refuses a damaged file.
fn inspect_registers<W: Write>(
    path: &Path,
    node: NodeId,
    report: &mut Report<'_, W>,
) -> io::Result<()> {
    let decoded =
        read_small(path, 16 << 20).and_then(|bytes| Registers::decode(&bytes, path, node));
    let registers = match decoded {
        Ok(registers) => registers,
        Err(error) => return report.damage(&error),
    };
    let count = registers.iter().count();
    report.file(path, "registers", &json!({ "node": node.0, "registers": count }))?;
    let ballot = |ballot: Ballot| json!({ "counter": ballot.counter, "node": ballot.node.0, "session": ballot.session });
    for (register, acceptor) in registers.iter() {
        let names: Vec<String> = acceptor::schema_of(&acceptor.state)
            .map(|schema| schema.iter().map(|namespace| namespace.name.clone()).collect())
            .unwrap_or_default();
        report.entry(
            path,
            "register",
            &json!({
                "register": register.0,
                "promised": ballot(acceptor.promised),
                "accepted": ballot(acceptor.accepted),
                "version": acceptor.state.version,
                "value_size": acceptor.state.value.len(),
                "namespaces": names,
            }),
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
