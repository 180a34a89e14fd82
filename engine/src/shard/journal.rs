//! Journals: copies of all records that a shard makes visible, for backups and the archive.
//!
//! Invariant: a journal that closes without an error contains exactly the records that became
//! visible between its opening and its end. Both happen without I/O, so one journal can end and the
//! next one begin at the same point of the log. An ingested record counts from the time at which it
//! is merged (`ingest.rs`). A journal without records creates no file.
//!
//! On the write path, called by the log's sink: without an open journal a write costs one
//! comparison.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::{Memory, Notify, Shard};
use crate::buffer::AlignedBuf;
use crate::disk::{Disk, File as _, OpenMode, WriteMode};
use crate::journal::{FILE_HEADER_SIZE, JournalEntry, seal_file};
use crate::log::ReplayItem;
use crate::model::{Instant, Record, RecordRef};
use crate::runtime::{Class, Runtime, named};
use crate::{Error, Result};

/// A file is written when it has this many bytes.
const FILE_SIZE: usize = 4 << 20;
/// Most bytes that wait for the disk. Beyond that the journal fails, and writes are not delayed.
const PENDING_SIZE_MAX: usize = 64 << 20;
/// Most bytes of one journal, so that one that is never ended cannot fill the disk.
const SIZE_MAX: u64 = 4 << 30;

/// A complete file of a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalFile {
    /// Its name in the journal's directory.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
}

impl JournalFile {
    /// A file that an earlier process has written.
    #[doc(hidden)]
    #[must_use]
    pub fn new(name: String, size: u64) -> JournalFile {
        JournalFile { name, size }
    }
}

/// An open journal. Dropping it stops the copying; the owner of the directory removes the files.
pub struct Journal<D: Disk, R: Runtime> {
    writer: Rc<Writer<D, R>>,
    journals: Rc<Journals<D, R>>,
}

/// A journal that takes no more records. Its last files may still be on their way to the disk.
#[derive(Clone)]
pub struct EndedJournal<D: Disk, R: Runtime>(Rc<Writer<D, R>>);

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Starts to copy records to the files `PREFIX-N.jnl` in `dir`, which must exist.
    #[must_use]
    pub fn open_journal(&self, dir: &Path, prefix: String) -> Journal<D, R> {
        self.resume_journal(dir, prefix, Vec::new(), 0)
    }

    /// Continues a journal that an earlier process opened `elapsed_us` ago, and of which it wrote `files`.
    /// The caller checks that no record has become visible since that process ended the journal.
    #[doc(hidden)]
    #[must_use]
    pub fn resume_journal(
        &self,
        dir: &Path,
        prefix: String,
        files: Vec<JournalFile>,
        elapsed_us: u64,
    ) -> Journal<D, R> {
        let (state, size) = (&*self.state, files.iter().map(|file| file.size).sum());
        let writer = Rc::new(Writer {
            disk: state.disk.clone(),
            runtime: state.runtime.clone(),
            dir: dir.to_owned(),
            prefix,
            opened: state.runtime.now(),
            earlier_us: elapsed_us,
            progress: RefCell::new(Progress { files, size, ..Progress::default() }),
            written: Notify::default(),
        });
        state.journals.open.borrow_mut().push(Rc::clone(&writer));
        state.journals.is_any_open.set(true);
        Journal { writer, journals: Rc::clone(&state.journals) }
    }
}

impl<D: Disk, R: Runtime> Journal<D, R> {
    /// Microseconds since the journal was opened, as in [`JournalEntry::elapsed_us`].
    #[must_use]
    pub fn elapsed_us(&self) -> u64 {
        self.writer.elapsed_us()
    }

    /// Ends the journal now. It is incomplete unless `shard` is the instance that opened it.
    #[must_use]
    pub fn end(self, shard: &Shard<D, R>) -> EndedJournal<D, R> {
        let progress = &mut *self.writer.progress.borrow_mut();
        if !Rc::ptr_eq(&self.journals, &shard.state.journals) {
            progress.fail(Error::Busy { what: "the shard was reopened after a disk error" });
        }
        self.writer.write_file(progress);
        EndedJournal(Rc::clone(&self.writer))
    }
}

impl<D: Disk, R: Runtime> Drop for Journal<D, R> {
    fn drop(&mut self) {
        let open = &mut *self.journals.open.borrow_mut();
        open.retain(|writer| !Rc::ptr_eq(writer, &self.writer));
        self.journals.is_any_open.set(!open.is_empty());
    }
}

impl<D: Disk, R: Runtime> EndedJournal<D, R> {
    /// Waits until all files are written, and returns them in order.
    ///
    /// # Errors
    /// The failure that made the journal incomplete.
    pub async fn files(&self) -> Result<Vec<JournalFile>> {
        loop {
            let ticket = self.0.written.ticket();
            {
                let progress = self.0.progress.borrow();
                if progress.pending_size == 0 {
                    return progress.failure.clone().map_or(Ok(progress.files.clone()), Err);
                }
            }
            self.0.written.changed(ticket).await;
        }
    }
}

/// The open journals of a shard.
pub(crate) struct Journals<D: Disk, R: Runtime> {
    open: RefCell<Vec<Rc<Writer<D, R>>>>,
    is_any_open: Cell<bool>,
}

impl<D: Disk, R: Runtime> Default for Journals<D, R> {
    fn default() -> Journals<D, R> {
        Journals { open: RefCell::default(), is_any_open: Cell::default() }
    }
}

impl<D: Disk, R: Runtime> Journals<D, R> {
    /// Adds an item that was just applied to `memory`.
    #[inline]
    pub(crate) fn note(&self, item: &ReplayItem<'_>, memory: &Memory) {
        if self.is_any_open.get()
            && let ReplayItem::Record(record) = item
        {
            self.copy(record, memory);
        }
    }

    #[cold]
    fn copy(&self, record: &RecordRef<'_>, memory: &Memory) {
        let filled = memory.replicas().filled(record);
        let record = filled.as_ref().map_or(*record, Record::as_ref);
        self.open.borrow().iter().for_each(|writer| writer.append(record));
    }
}

struct Writer<D: Disk, R: Runtime> {
    disk: D,
    runtime: R,
    dir: PathBuf,
    prefix: String,
    opened: Instant,
    /// The journal's age at `opened`, in microseconds; 0 unless it was resumed.
    earlier_us: u64,
    progress: RefCell<Progress>,
    /// Notified when a file has been written.
    written: Notify,
}

#[derive(Default)]
struct Progress {
    /// The next file, once it has an entry.
    buffer: Option<AlignedBuf>,
    files: Vec<JournalFile>,
    /// Bytes of the files that are being written.
    pending_size: usize,
    size: u64,
    /// Why the journal is incomplete.
    failure: Option<Error>,
}

impl Progress {
    fn fail(&mut self, error: Error) {
        self.failure.get_or_insert(error);
        self.buffer = None;
    }
}

impl<D: Disk, R: Runtime> Writer<D, R> {
    fn elapsed_us(&self) -> u64 {
        self.earlier_us + self.runtime.now().nanos_since(self.opened) / 1000
    }

    fn append(self: &Rc<Self>, record: RecordRef<'_>) {
        let progress = &mut *self.progress.borrow_mut();
        if progress.failure.is_some() {
            return;
        }
        let buffer = progress.buffer.get_or_insert_with(|| AlignedBuf::zeroed(FILE_HEADER_SIZE));
        let entry = JournalEntry { elapsed_us: self.elapsed_us(), record };
        entry.encode(|bytes| buffer.extend_from_slice(bytes));
        if buffer.len() >= FILE_SIZE {
            self.write_file(progress);
        }
    }

    /// Starts to write the buffer as the next file.
    fn write_file(self: &Rc<Self>, progress: &mut Progress) {
        let Some(buffer) = progress.buffer.take() else { return };
        if progress.pending_size > PENDING_SIZE_MAX {
            return progress.fail(Error::Busy { what: "the disk is too slow for the journal" });
        }
        if progress.size > SIZE_MAX {
            return progress.fail(Error::Busy { what: "the journal exceeded 4 GiB" });
        }
        let (number, size) = (progress.files.len(), buffer.len());
        let name = format!("{}-{number}.jnl", self.prefix);
        let path = self.dir.join(&name);
        progress.files.push(JournalFile { name, size: size as u64 });
        progress.pending_size += size;
        progress.size += size as u64;
        let writer = Rc::clone(self);
        self.runtime.spawn(Class::Foreground, async move {
            let written =
                named(&writer.runtime, "backup", write(&writer.disk, &path, buffer)).await;
            let progress = &mut *writer.progress.borrow_mut();
            progress.pending_size -= size;
            match written {
                Ok(size) => progress.files[number].size = size,
                Err(error) => progress.fail(error),
            }
            writer.written.notify();
        });
    }
}

/// Writes a file and returns its size. The name is not synced: a reader finds out if a crash lost it.
async fn write<D: Disk>(disk: &D, path: &Path, mut buffer: AlignedBuf) -> Result<u64> {
    let file = disk.open(path, OpenMode::Create).await?;
    seal_file(&mut buffer);
    buffer.pad_to(file.alignment());
    let (buffer, written) = file.write_at(0, buffer, WriteMode::Durable).await;
    written.map(|()| buffer.len() as u64)
}
