//! The file of `import --checkpoint`, which lets an interrupted import continue.
//!
//! Invariant: the file counts only records whose writes were acknowledged, and all records before them. A later import
//! skips those records only if they have the same checksum and go to the same namespaces of the same cluster.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::hash::{Hash, Hasher};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use annulus_net::client::{BlockingClient, BlockingNamespace, Error, ReadOptions};
use annulus_net::wire::{OperationFlags, Status};
use annulus_node::commands::AdminRequest;
use serde::{Deserialize, Serialize};

use crate::cli::lines::{Expiry, Line};
use crate::cli::output::print_error;
use crate::cli::{Failure, remote};

/// Minimum time between two saves. Each waits for all writes in flight.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// A number of records from the start of the input, with their CRC-32C.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Position {
    records: u64,
    checksum: u32,
}

impl Hasher for Position {
    fn write(&mut self, bytes: &[u8]) {
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
    }

    fn finish(&self) -> u64 {
        self.checksum.into()
    }
}

/// The content of the file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Saved {
    /// The cluster, and the options that select namespaces.
    destination: String,
    /// The ID of each namespace that was written.
    namespaces: BTreeMap<String, Option<u32>>,
    position: Position,
}

/// The progress of one import.
pub(super) struct Checkpoint {
    path: PathBuf,
    saved: Saved,
    saved_at: Instant,
    /// Includes the current record.
    read: Position,
    /// The records whose writes have been started.
    sent: Position,
    /// Number of records that earlier imports have stored.
    resumed: u64,
    /// The last skipped line whose key should still exist, until it is checked.
    witness: Option<(BlockingNamespace, Line)>,
    /// A namespace is known to have a default TTL.
    has_default_ttl: bool,
}

#[expect(clippy::disallowed_methods, reason = "a tool saves its progress by the real clock")]
impl Checkpoint {
    /// Reads the file, or creates it. `choice` describes which namespaces the user has selected.
    pub(super) fn open(
        path: &Path,
        client: &BlockingClient,
        choice: &str,
    ) -> Result<Checkpoint, Failure> {
        let cluster = client.welcome().map_or(0, |welcome| welcome.cluster);
        Checkpoint::open_for(path, format!("{cluster:032x} {choice}"))
    }

    fn open_for(path: &Path, destination: String) -> Result<Checkpoint, Failure> {
        let text = std::fs::File::open(path)
            .and_then(|file| bounded::read_text(file, SMALL_FILE_SIZE_MAX));
        let saved = match text {
            Err(error) if error.kind() == ErrorKind::NotFound => Saved {
                destination: destination.clone(),
                namespaces: BTreeMap::new(),
                position: Position::default(),
            },
            Err(error) => return Err(unusable(path, error)),
            Ok(text) => serde_json::from_str(&text)
                .map_err(|_| unusable(path, "it is another kind of file; choose a new name"))?,
        };
        let checkpoint = Checkpoint {
            path: path.to_owned(),
            resumed: saved.position.records,
            saved,
            saved_at: Instant::now(),
            read: Position::default(),
            sent: Position::default(),
            witness: None,
            has_default_ttl: false,
        };
        if checkpoint.saved.destination != destination {
            return Err(checkpoint.mismatch("it belongs to another cluster or namespace"));
        }
        checkpoint.write()?;
        Ok(checkpoint)
    }

    /// Checks that a namespace still is the one that earlier imports wrote to.
    pub(super) fn bind(&mut self, client: &BlockingClient, name: &str) -> Result<(), Failure> {
        let found = describe(client, name)?;
        let id = found.as_ref().map(|it| it.id);
        self.has_default_ttl |= found.is_some_and(|it| it.ttl_ms > Some(0));
        match *self.saved.namespaces.entry(name.to_owned()).or_insert(id) == id {
            true => Ok(()),
            false => Err(self.mismatch(format_args!("`{name}` has been dropped or truncated"))),
        }
    }

    /// Starts the next record. Returns whether an earlier import has stored it.
    pub(super) fn begin(&mut self, record: &impl Hash) -> Result<bool, Failure> {
        record.hash(&mut self.read);
        self.read.records += 1;
        if self.read.records == self.resumed && self.read != self.saved.position {
            return Err(self.mismatch("the input has changed"));
        }
        Ok(self.read.records <= self.resumed)
    }

    /// Takes a line that an earlier import has stored.
    pub(super) fn skip(&mut self, namespace: &BlockingNamespace, line: Line) {
        let is_lasting = (line.expiry == Expiry::Default && !self.has_default_ttl)
            || line.expiry == Expiry::After(Default::default());
        if line.value.is_some() && is_lasting {
            self.witness = Some((namespace.clone(), line));
        } else {
            self.witness.take_if(|(_, witness)| witness.key == line.key);
        }
    }

    /// Checks once that the cluster has not lost the end of the skipped lines, as a return to older data would do.
    pub(super) fn check_skipped(&mut self) -> Result<(), Failure> {
        let Some((namespace, line)) = self.witness.take() else { return Ok(()) };
        let flags = OperationFlags::default().with_if(line.is_hashed, OperationFlags::HASHED);
        match namespace.read(&line.key, &ReadOptions { flags, ..ReadOptions::default() }) {
            Ok(read) if read.values.is_empty() => {
                Err(self.mismatch("a key that the earlier import stored no longer exists"))
            }
            Ok(_) => Ok(()),
            Err(Error::Refused { status: Status::DENIED, .. }) => {
                print_error(
                    "warning: cannot check that the keys of the earlier import still exist: no permission to read them",
                );
                Ok(())
            }
            Err(error) => Err(remote::failure(error)),
        }
    }

    /// Ends the current record. Returns whether it is time to [save](Checkpoint::save).
    pub(super) fn end(&mut self) -> bool {
        self.sent = self.read;
        self.saved_at.elapsed() >= SAVE_INTERVAL
    }

    /// Saves the progress. All writes so far must have been acknowledged.
    pub(super) fn save(&mut self) -> Result<(), Failure> {
        self.saved_at = Instant::now();
        if self.sent.records <= self.saved.position.records {
            return Ok(());
        }
        self.saved.position = self.sent;
        self.write()
    }

    /// Deletes the file after the whole input has been stored.
    pub(super) fn complete(&mut self) -> Result<(), Failure> {
        self.check_skipped()?;
        if self.read.records < self.resumed {
            return Err(self.mismatch("the input has become shorter"));
        }
        std::fs::remove_file(&self.path).map_err(|error| unusable(&self.path, error))
    }

    /// Number of records that earlier imports have stored.
    pub(super) fn resumed(&self) -> u64 {
        self.resumed
    }

    fn write(&self) -> Result<(), Failure> {
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let replace = || -> std::io::Result<()> {
            let mut file = tempfile::NamedTempFile::new_in(dir.unwrap_or(Path::new(".")))?;
            file.write_all(&serde_json::to_vec(&self.saved)?)?;
            // The directory needs no sync, because the previous checkpoint is also correct.
            file.as_file().sync_all()?;
            file.persist(&self.path).map(drop).map_err(|failed| failed.error)
        };
        replace().map_err(|error| unusable(&self.path, error))
    }

    fn mismatch(&self, reason: impl Display) -> Failure {
        unusable(&self.path, format_args!("{reason}; delete it to import from the beginning"))
    }
}

#[derive(Deserialize)]
pub(in crate::cli) struct Namespace {
    name: String,
    /// Changes with each truncation.
    pub(in crate::cli) id: u32,
    ttl_ms: Option<u64>,
}

/// A user without the `observe` permission receives only the first ID of the namespace, and no TTL.
pub(in crate::cli) fn describe(
    client: &BlockingClient,
    name: &str,
) -> Result<Option<Namespace>, Failure> {
    #[derive(Deserialize)]
    struct Reply {
        namespaces: Vec<Namespace>,
    }
    match client.admin(AdminRequest::NsList.name(), &AdminRequest::NsList.arguments(), None) {
        Err(Error::Refused { status: Status::DENIED, .. }) => {
            let welcome = client.welcome();
            let mut known = welcome.iter().flat_map(|welcome| &welcome.namespaces);
            Ok(known.find(|it| it.name == name).map(|it| Namespace {
                name: it.name.clone(),
                id: it.id.0,
                ttl_ms: None,
            }))
        }
        reply => {
            let Reply { namespaces } = remote::parse(&reply.map_err(remote::failure)?)?;
            Ok(namespaces.into_iter().find(|it| it.name == name))
        }
    }
}

fn unusable(path: &Path, reason: impl Display) -> Failure {
    Failure::usage(format!("cannot use the checkpoint {}: {reason}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads these records, and saves after the first `stored` of them. Returns those that were not skipped.
    fn import(path: &Path, records: &str, stored: usize) -> Result<String, Failure> {
        let mut checkpoint = Checkpoint::open_for(path, "here".into())?;
        let mut written = String::new();
        for record in records.chars() {
            let is_stored = checkpoint.begin(&record)?;
            if written.len() == stored && !is_stored {
                return checkpoint.save().map(|()| written);
            }
            written.extend((!is_stored).then_some(record));
            checkpoint.end();
        }
        checkpoint.complete().map(|()| written)
    }

    #[test]
    fn import_continues_only_with_the_same_input_and_destination() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("progress");
        assert_eq!(import(&path, "abcdef", 2).unwrap(), "ab");
        assert_eq!(import(&path, "abcdef", 1).unwrap(), "c");
        assert!(import(&path, "aXcdef", 9).unwrap_err().message.contains("has changed"));
        assert!(import(&path, "ab", 9).unwrap_err().message.contains("shorter"));
        assert!(Checkpoint::open_for(&path, "elsewhere".into()).is_err());
        assert_eq!(import(&path, "abcDef", 9).unwrap(), "Def");
        assert!(!path.exists());
    }

    #[test]
    fn other_file_is_not_overwritten() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "key,value\n").unwrap();
        assert!(import(file.path(), "a", 9).unwrap_err().message.contains("another kind"));
        assert_eq!(std::fs::read(file.path()).unwrap(), b"key,value\n");
    }
}
