//! The disk and the runtime with which a restore lets the engine replay a shard's manifest and log.
//!
//! Invariant: the names of files exist only in memory, so nothing is left when the process is killed, and nothing is
//! synced. Calls block the thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use annulus_engine::buffer::AlignedBuf;
use annulus_engine::disk::{Disk, File, OpenMode, Space, WriteMode};
use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_engine::model::{HostClocks, Instant, NodeClock, WallMicros};
use annulus_engine::runtime::{Class, Runtime};
use annulus_engine::{Error, Result};

const ALIGNMENT: usize = 512;

/// A file system of anonymous temporary files. Each file occupies a descriptor until it is removed.
#[derive(Clone)]
pub(super) struct ScratchDisk {
    /// The directory of this host that provides the space.
    dir: Rc<Path>,
    files: Rc<RefCell<BTreeMap<PathBuf, Rc<std::fs::File>>>>,
}

#[derive(Clone)]
pub(super) struct LocalFile {
    file: Rc<std::fs::File>,
    path: PathBuf,
}

/// Adds the operation and the path to the error of a system call.
fn call<T>(what: &str, path: &Path, done: io::Result<T>) -> Result<T> {
    done.map_err(|error| Error::io(what, path, error))
}

/// Reads up to `len` bytes with blocking system calls. The result is shorter only at the end of the file.
pub fn read_blocking(
    file: &std::fs::File,
    path: &Path,
    offset: u64,
    len: usize,
) -> Result<AlignedBuf> {
    let failed = |error| Error::io(format!("read at offset {offset} of"), path, error);
    // Never allocates more than the file's size, whatever length was requested.
    let available = file.metadata().map_err(failed)?.len().saturating_sub(offset);
    let len = usize::try_from(available).unwrap_or(usize::MAX).min(len);
    let (mut buf, mut done) = (AlignedBuf::zeroed(len), 0);
    while done < len {
        match file.read_at(&mut buf[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(count) => done += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(failed(error)),
        }
    }
    buf.truncate(done);
    Ok(buf)
}

impl ScratchDisk {
    pub(super) fn new(dir: &Path) -> ScratchDisk {
        ScratchDisk { dir: dir.into(), files: Rc::default() }
    }

    /// Creates a file with this content, or replaces it.
    pub(super) fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = tempfile::tempfile_in(&self.dir)?;
        file.write_all_at(bytes, 0)?;
        self.files.borrow_mut().insert(path.to_owned(), Rc::new(file));
        Ok(())
    }

    /// Replaces all files below `to` by those below `from`.
    pub(super) fn replace_dir(&self, from: &Path, to: &Path) {
        let kept = self.files.take().into_iter().filter(|(path, _)| !path.starts_with(to));
        let moved = |path: &Path| Some(to.join(path.strip_prefix(from).ok()?));
        self.files.replace(kept.map(|(path, file)| (moved(&path).unwrap_or(path), file)).collect());
    }

    fn get(&self, path: &Path) -> io::Result<Rc<std::fs::File>> {
        self.files
            .borrow()
            .get(path)
            .cloned()
            .ok_or_else(|| io::Error::from_raw_os_error(libc::ENOENT))
    }

    fn take(&self, path: &Path) -> io::Result<Rc<std::fs::File>> {
        self.get(path).inspect(|_| drop(self.files.borrow_mut().remove(path)))
    }

    fn add(&self, path: &Path, file: Rc<std::fs::File>) -> io::Result<()> {
        if self.files.borrow().contains_key(path) {
            return Err(io::Error::from_raw_os_error(libc::EEXIST));
        }
        self.files.borrow_mut().insert(path.to_owned(), file);
        Ok(())
    }
}

impl Disk for ScratchDisk {
    type File = LocalFile;
    type Lock = ();

    async fn open(&self, path: &Path, mode: OpenMode) -> Result<LocalFile> {
        if mode == OpenMode::Create {
            let file =
                call("create a temporary file in", &self.dir, tempfile::tempfile_in(&self.dir))?;
            call("create", path, self.add(path, Rc::new(file)))?;
        }
        Ok(LocalFile { file: call("open", path, self.get(path))?, path: path.to_owned() })
    }

    async fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let file = call("rename", from, self.take(from))?;
        self.files.borrow_mut().insert(to.to_owned(), file);
        Ok(())
    }

    async fn link(&self, from: &Path, to: &Path) -> Result<()> {
        call("link", from, self.get(from).and_then(|file| self.add(to, file)))
    }

    async fn remove(&self, path: &Path) -> Result<()> {
        call("remove", path, self.take(path).map(drop))
    }

    /// Every directory exists.
    async fn create_dir(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    async fn list(&self, dir: &Path) -> Result<Vec<String>> {
        let files = self.files.borrow();
        let paths = files.keys().filter(|path| path.parent() == Some(dir));
        Ok(paths.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    async fn sync_dir(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    /// Enough: what is written here is short, and an error if it does not fit.
    async fn space(&self, _: &Path) -> Result<Space> {
        Ok(Space { free: 1 << 50, total: 1 << 50 })
    }

    async fn lock(&self, _: &Path) -> Result<()> {
        Ok(())
    }
}

impl LocalFile {
    fn size(&self) -> Result<u64> {
        call("length of", &self.path, self.file.metadata()).map(|metadata| metadata.len())
    }
}

impl File for LocalFile {
    fn alignment(&self) -> usize {
        ALIGNMENT
    }

    fn read_at(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = Result<AlignedBuf>> + 'static {
        let file = self.clone();
        async move { read_blocking(&file.file, &file.path, offset, len) }
    }

    fn write_at(
        &self,
        offset: u64,
        buf: AlignedBuf,
        _: WriteMode,
    ) -> impl Future<Output = (AlignedBuf, Result<()>)> + 'static {
        let written = call("write", &self.path, self.file.write_all_at(&buf, offset));
        std::future::ready((buf, written))
    }

    fn sync(&self) -> impl Future<Output = Result<()>> + 'static {
        std::future::ready(Ok(()))
    }

    fn len(&self) -> impl Future<Output = Result<u64>> + 'static {
        std::future::ready(self.size())
    }

    fn set_len(&self, len: u64) -> impl Future<Output = Result<()>> + 'static {
        std::future::ready(call("resize", &self.path, self.file.set_len(len)))
    }

    fn allocate(&self, len: u64) -> impl Future<Output = Result<()>> + 'static {
        self.set_len(len)
    }

    /// Parts that are no longer needed stay.
    fn punch(&self, _: u64, _: u64) -> impl Future<Output = Result<()>> + 'static {
        std::future::ready(Ok(()))
    }
}

/// A file in memory that can only be read.
#[derive(Clone)]
pub(super) struct BytesFile(pub(super) Rc<[u8]>);

impl BytesFile {
    fn refusal() -> std::future::Ready<Result<()>> {
        std::future::ready(call(
            "write",
            Path::new("backup"),
            Err(io::ErrorKind::ReadOnlyFilesystem.into()),
        ))
    }
}

impl File for BytesFile {
    fn alignment(&self) -> usize {
        ALIGNMENT
    }

    fn read_at(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = Result<AlignedBuf>> + 'static {
        let rest = usize::try_from(offset).ok().and_then(|it| self.0.get(it..)).unwrap_or_default();
        let mut buf = AlignedBuf::with_capacity(len.min(rest.len()));
        buf.extend_from_slice(&rest[..len.min(rest.len())]);
        std::future::ready(Ok(buf))
    }

    fn len(&self) -> impl Future<Output = Result<u64>> + 'static {
        std::future::ready(Ok(self.0.len() as u64))
    }

    fn write_at(
        &self,
        _: u64,
        buf: AlignedBuf,
        _: WriteMode,
    ) -> impl Future<Output = (AlignedBuf, Result<()>)> + 'static {
        std::future::ready((buf, BytesFile::refusal().into_inner()))
    }

    fn sync(&self) -> impl Future<Output = Result<()>> + 'static {
        BytesFile::refusal()
    }

    fn set_len(&self, _: u64) -> impl Future<Output = Result<()>> + 'static {
        BytesFile::refusal()
    }

    fn allocate(&self, _: u64) -> impl Future<Output = Result<()>> + 'static {
        BytesFile::refusal()
    }

    fn punch(&self, _: u64, _: u64) -> impl Future<Output = Result<()>> + 'static {
        BytesFile::refusal()
    }
}

/// The clocks of this host, and tasks of the thread that restores.
#[derive(Clone, Copy, Debug)]
pub(super) struct HostRuntime;

#[expect(clippy::disallowed_methods, reason = "this is the driver of a tool")]
impl Runtime for HostRuntime {
    fn now(&self) -> Instant {
        Instant(self.host_clocks().steady_us * 1000)
    }

    fn wall(&self) -> WallMicros {
        self.host_clocks().wall
    }

    fn host_clocks(&self) -> HostClocks {
        let micros = |since: Duration| u64::try_from(since.as_micros()).unwrap_or(u64::MAX);
        let unix = std::time::SystemTime::now().duration_since(std::time::SystemTime::UNIX_EPOCH);
        let wall = WallMicros(micros(unix.unwrap_or_default()).saturating_sub(EPOCH_UNIX_MICROS));
        HostClocks { steady_us: micros(STARTED.elapsed()), wall }
    }

    fn node_clock(&self) -> Option<&NodeClock> {
        None
    }

    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + 'static {
        tokio::time::sleep(Duration::from_nanos(deadline.0.saturating_sub(self.now().0)))
    }

    fn yield_now(&self) -> impl Future<Output = ()> + 'static {
        tokio::task::yield_now()
    }

    fn spawn(&self, _: Class, task: impl Future<Output = ()> + 'static) {
        drop(tokio::task::spawn_local(task));
    }

    fn seed(&self) -> u64 {
        1
    }
}

#[expect(clippy::disallowed_methods, reason = "this is the driver of a tool")]
static STARTED: std::sync::LazyLock<std::time::Instant> =
    std::sync::LazyLock::new(std::time::Instant::now);
