//! Where backups are: a directory, or a bucket of S3, Google or Azure and what speaks their protocols.
//!
//! Invariant: an object appears whole or not at all, and in a directory it is on the disk when it appears. With a key all
//! objects are encrypted.

use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use object_store::buffered::BufWriter;
use object_store::client::HttpError;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    Error, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, PutOptions, parse_url_opts,
};
use tokio::io::AsyncWrite as _;
use url::Url;

pub(crate) use super::seal::Key;
use super::seal::{CHUNK_SIZE, HEAD_SIZE, Seal, last_chunk, place_of};
use super::{Result, Trouble};

/// Bytes that are sent at a time; longer objects are sent in several parts.
const PART_SIZE: usize = 8 << 20;
/// Parts of an object that are sent at once.
const PARTS_MAX: usize = 2;
/// How often a list is requested whose reply ends in the middle.
const LIST_ATTEMPTS_MAX: u32 = 8;
/// The pause before an attempt grows by this.
const LIST_PAUSE: Duration = Duration::from_millis(50);

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    store: Arc<dyn ObjectStore>,
    /// If it is one of this host.
    dir: Option<PathBuf>,
    key: Option<Key>,
    /// As the user has written it.
    shown: String,
}

/// An object in the list of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) path: String,
    /// As stored, so with what encryption adds.
    pub(super) size: u64,
}

impl Target {
    /// Whether objects are written with a key.
    pub(super) fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// The directory or URL that the user has named. Credentials of buckets come from the environment, by the names that
    /// their own tools use. A directory is created only if `may_create`.
    pub(crate) fn open(text: &str, key: Option<Key>, may_create: bool) -> Result<Target> {
        let usage = |what: &dyn std::fmt::Display| Trouble::Usage(format!("{text}: {what}"));
        let shown = text.to_owned();
        if text.contains("://") && !text.starts_with("file://") {
            let url = Url::parse(text).map_err(|error| usage(&error))?;
            let variables = std::env::vars_os().filter_map(|(name, value)| {
                Some((name.into_string().ok()?, value.into_string().ok()?))
            });
            let (store, root) = parse_url_opts(&url, variables).map_err(|error| usage(&error))?;
            let store = Arc::new(PrefixStore::new(store, root));
            return Ok(Target { store, dir: None, key, shown });
        }
        let dir = text.strip_prefix("file://").unwrap_or(text);
        if may_create {
            std::fs::create_dir_all(dir).map_err(|error| usage(&error))?;
        }
        let store = LocalFileSystem::new_with_prefix(dir).map_err(|error| usage(&error))?;
        Ok(Target {
            store: Arc::new(store.with_fsync(true).with_automatic_cleanup(true)),
            dir: Some(dir.into()),
            key,
            shown,
        })
    }

    fn failed(&self, error: &Error) -> Trouble {
        Trouble::Failed(format!("{}: {}", self.shown, whole(error)))
    }

    fn damaged(&self, path: &str, what: &str) -> Trouble {
        Trouble::Negative(format!("{}/{path}: {what}", self.shown))
    }

    /// All objects whose path begins with this directory.
    pub(super) async fn list(&self, dir: &str) -> Result<Vec<Listed>> {
        self.listed(|| self.store.list(Some(&Path::from(dir)))).await
    }

    /// The same, only those whose names in the directory follow this one.
    pub(super) async fn list_after(&self, dir: &str, name: &str) -> Result<Vec<Listed>> {
        let after = Path::from(format!("{dir}/{name}"));
        self.listed(|| self.store.list_with_offset(Some(&Path::from(dir)), &after)).await
    }

    /// The store repeats failed requests and resumes objects, but gives up a list that ends in the middle.
    async fn listed(
        &self,
        list: impl Fn() -> BoxStream<'static, object_store::Result<ObjectMeta>>,
    ) -> Result<Vec<Listed>> {
        let mut attempts = 1;
        let mut found: Vec<Listed> = loop {
            let found = list().map_ok(|it| Listed { path: it.location.to_string(), size: it.size });
            match found.try_collect().await {
                Err(error) if is_cut_short(&error) && attempts < LIST_ATTEMPTS_MAX => attempts += 1,
                found => break found.map_err(|error| self.failed(&error))?,
            }
            tokio::time::sleep(LIST_PAUSE * attempts).await;
        };
        found.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(found)
    }

    /// Stores a short object.
    pub(super) async fn put(&self, path: &str, bytes: Vec<u8>) -> Result<()> {
        self.put_as(path, bytes, PutMode::Overwrite).await.map(drop)
    }

    /// Stores a short object unless there is one of this name. Returns whether it did.
    pub(super) async fn put_new(&self, path: &str, bytes: Vec<u8>) -> Result<bool> {
        self.put_as(path, bytes, PutMode::Create).await
    }

    async fn put_as(&self, path: &str, bytes: Vec<u8>, mode: PutMode) -> Result<bool> {
        let bytes = match &self.key {
            None => bytes,
            Some(key) => {
                let (seal, mut out) = Seal::new(key).map_err(Trouble::Failed)?;
                let last = last_chunk(bytes.len() as u64);
                let chunks = bytes.chunks(CHUNK_SIZE).chain(bytes.is_empty().then_some(&[][..]));
                for (number, chunk) in (0..).zip(chunks) {
                    out.extend(seal.seal_chunk(number, number == last, chunk.to_vec()));
                }
                out
            }
        };
        let options = PutOptions { mode, ..PutOptions::default() };
        match self.store.put_opts(&Path::from(path), bytes.into(), options).await {
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(false),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// A whole short object; `None` if there is none.
    pub(super) async fn get(&self, path: &str) -> Result<Option<Vec<u8>>> {
        let got = match self.store.get(&Path::from(path)).await {
            Err(Error::NotFound { .. }) => return Ok(None),
            got => got.map_err(|error| self.failed(&error))?,
        };
        let bytes = got.bytes().await.map_err(|error| self.failed(&error))?;
        let Some(key) = &self.key else {
            return match bytes.starts_with(b"ANNSEAL") {
                true => Err(Trouble::Usage(format!(
                    "{}: it is encrypted: name its --key-file",
                    self.shown
                ))),
                false => Ok(Some(bytes.to_vec())),
            };
        };
        let head = bytes.get(..HEAD_SIZE).and_then(|head| Seal::open(key, head));
        let seal =
            head.ok_or_else(|| self.damaged(path, "it is not encrypted: leave out --key-file"))?;
        let sealed = place_of(1) - place_of(0);
        let chunks: Vec<&[u8]> =
            bytes[HEAD_SIZE..].chunks(usize::try_from(sealed).expect("64-bit host")).collect();
        let mut plain = Vec::with_capacity(bytes.len());
        for (number, chunk) in (0..).zip(&chunks) {
            let opened = seal.open_chunk(number, number + 1 == chunks.len() as u64, chunk);
            plain.extend(opened.ok_or_else(|| self.not_opened(path))?);
        }
        Ok(Some(plain))
    }

    fn not_opened(&self, path: &str) -> Trouble {
        self.damaged(
            path,
            "it does not open: the key file is another one, or the object is damaged",
        )
    }

    /// A range of an object with so many plain bytes.
    pub(super) async fn read(&self, path: &str, size: u64, range: Range<u64>) -> Result<Vec<u8>> {
        let range = range.start..range.end.min(size);
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let place = Path::from(path);
        let get = async |range: Range<u64>| {
            let got = self.store.get_range(&place, range).await;
            got.map_err(|error| match error {
                Error::NotFound { .. } => self.damaged(path, "it is missing"),
                error => self.failed(&error),
            })
        };
        let Some(key) = &self.key else { return get(range).await.map(|bytes| bytes.to_vec()) };
        let head = get(0..HEAD_SIZE as u64).await?;
        let seal = Seal::open(key, &head).ok_or_else(|| self.not_opened(path))?;
        let (first, last) = (range.start / CHUNK_SIZE as u64, (range.end - 1) / CHUNK_SIZE as u64);
        let sealed = get(place_of(first)..place_of(last + 1)).await?;
        let chunk_size = usize::try_from(place_of(1) - place_of(0)).expect("64-bit host");
        let mut plain = Vec::with_capacity(sealed.len());
        for (number, chunk) in (first..=last).zip(sealed.chunks(chunk_size)) {
            let opened = seal.open_chunk(number, number == last_chunk(size), chunk);
            plain.extend(opened.ok_or_else(|| self.not_opened(path))?);
        }
        let skipped = usize::try_from(range.start - first * CHUNK_SIZE as u64).expect("in a chunk");
        let count = usize::try_from(range.end - range.start).expect("64-bit host");
        plain.drain(..skipped.min(plain.len()));
        plain.truncate(count);
        Ok(plain)
    }

    /// Deletes an object, if it is there.
    pub(super) async fn delete(&self, path: &str) -> Result<()> {
        match self.store.delete(&Path::from(path)).await {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Deletes all objects whose path begins with this directory.
    pub(super) async fn delete_all(&self, dir: &str) -> Result<()> {
        for found in self.list(dir).await? {
            self.delete(&found.path).await?;
        }
        Ok(())
    }

    /// Removes what a process that has died was writing in a directory: the store writes `NAME#1` first. Nobody else may
    /// write there meanwhile. Buckets forget unfinished objects by themselves.
    pub(super) fn remove_unfinished(&self, dir: &str) -> Result<()> {
        let failed = |error: &io::Error| Trouble::Failed(format!("{}: {error}", self.shown));
        let mut dirs: Vec<PathBuf> = self.dir.iter().map(|root| root.join(dir)).collect();
        while let Some(dir) = dirs.pop() {
            let entries = match std::fs::read_dir(&dir) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                entries => entries.map_err(|error| failed(&error))?,
            };
            for entry in entries {
                let entry = entry.map_err(|error| failed(&error))?;
                let path = entry.path();
                if path.is_dir() {
                    dirs.push(path);
                } else if entry.file_name().to_string_lossy().contains('#') {
                    std::fs::remove_file(&path).map_err(|error| failed(&error))?;
                }
            }
        }
        Ok(())
    }

    /// Begins a long object.
    pub(super) fn upload(&self, path: &str) -> Result<Upload<'_>> {
        let store = Arc::clone(&self.store);
        let writer = BufWriter::with_capacity(store, Path::from(path), PART_SIZE);
        let writer = writer.with_max_concurrency(PARTS_MAX);
        let (seal, waiting) = match &self.key {
            None => (None, Vec::new()),
            Some(key) => {
                Seal::new(key).map(|(seal, head)| (Some(seal), head)).map_err(Trouble::Failed)?
            }
        };
        Ok(Upload {
            target: self,
            writer,
            seal,
            head: waiting,
            open: Vec::new(),
            chunks: 0,
            size: 0,
            crc32c: 0,
        })
    }
}

/// Whether the body of a reply could not be read. Errors of requests, which the store has repeated, have more causes
/// in between.
fn is_cut_short(error: &Error) -> bool {
    let Error::Generic { source, .. } = error else { return false };
    source.source().is_some_and(<dyn std::error::Error>::is::<HttpError>)
}

/// The message of an error with those of its causes, which say what the server has answered.
fn whole(error: &dyn std::error::Error) -> String {
    let (mut text, mut next) = (error.to_string(), error.source());
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    // Servers answer with whole documents.
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// A long object that is being written.
pub(super) struct Upload<'a> {
    target: &'a Target,
    writer: BufWriter,
    seal: Option<Seal>,
    /// Head of the encrypted object, until it is written.
    head: Vec<u8>,
    /// Plain bytes of the open chunk.
    open: Vec<u8>,
    chunks: u64,
    pub(super) size: u64,
    pub(super) crc32c: u32,
}

impl Upload<'_> {
    pub(super) async fn write(&mut self, bytes: Vec<u8>) -> Result<()> {
        self.size += bytes.len() as u64;
        self.crc32c = crc32c::crc32c_append(self.crc32c, &bytes);
        let Some(seal) = &self.seal else { return self.put(bytes).await };
        let mut out = std::mem::take(&mut self.head);
        self.open.extend(bytes);
        // The last chunk stays open until the end is known.
        while self.open.len() > CHUNK_SIZE {
            let rest = self.open.split_off(CHUNK_SIZE);
            let chunk = std::mem::replace(&mut self.open, rest);
            out.extend(seal.seal_chunk(self.chunks, false, chunk));
            self.chunks += 1;
        }
        self.put(out).await
    }

    async fn put(&mut self, bytes: Vec<u8>) -> Result<()> {
        self.writer.put(bytes.into()).await.map_err(|error| self.target.failed(&error))
    }

    /// Makes the object appear.
    pub(super) async fn finish(mut self) -> Result<()> {
        if let Some(seal) = &self.seal {
            let mut out = std::mem::take(&mut self.head);
            out.extend(seal.seal_chunk(self.chunks, true, std::mem::take(&mut self.open)));
            self.put(out).await?;
        }
        let ended = poll_fn(|context| Pin::new(&mut self.writer).poll_shutdown(context)).await;
        ended.map_err(|error| Trouble::Failed(format!("{}: {}", self.target.shown, whole(&error))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
    }

    fn key(text: &str) -> Key {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("key"), text).unwrap();
        Key::read(&dir.path().join("key")).unwrap()
    }

    #[test]
    fn any_range_of_an_object_reads_back_plain_and_encrypted() {
        let long: Vec<u8> =
            (0..3 * CHUNK_SIZE as u64 + 77).map(|i| u8::try_from(i * 7 % 251).unwrap()).collect();
        for key in [None, Some(key("0123456789abcdef0123456789abcdef"))] {
            let dir = tempfile::tempdir().unwrap();
            let target = Target::open(dir.path().to_str().unwrap(), key, false).unwrap();
            for size in [0, 1, CHUNK_SIZE, CHUNK_SIZE + 1, 2 * CHUNK_SIZE, long.len()] {
                run(async {
                    let mut upload = target.upload("tables/a").unwrap();
                    for part in long[..size].chunks(50_000) {
                        upload.write(part.to_vec()).await.unwrap();
                    }
                    assert_eq!(
                        (upload.size, upload.crc32c),
                        (size as u64, crc32c::crc32c(&long[..size]))
                    );
                    upload.finish().await.unwrap();
                    assert_eq!(target.get("tables/a").await.unwrap().unwrap(), long[..size]);
                    for range in [0..10, 65_530..65_540, 1..200_000, 5..5, 196_000..u64::MAX] {
                        let read =
                            target.read("tables/a", size as u64, range.clone()).await.unwrap();
                        let end = usize::try_from(range.end).unwrap().min(size);
                        let start = usize::try_from(range.start).unwrap().min(end);
                        assert!(read == long[start..end], "{range:?} of {size}");
                    }
                });
            }
        }
    }

    #[test]
    fn what_a_dead_process_was_writing_is_removed_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), None, false).unwrap();
        target.remove_unfinished("tables").unwrap();
        run(target.put("tables/a/1.sst", vec![1])).unwrap();
        std::fs::write(dir.path().join("tables/a/2.sst#1"), [1]).unwrap();
        target.remove_unfinished("tables").unwrap();
        let left = std::fs::read_dir(dir.path().join("tables/a")).unwrap();
        assert_eq!(left.map(|it| it.unwrap().file_name()).collect::<Vec<_>>(), ["1.sst"]);
    }

    #[test]
    fn a_wrong_key_and_a_missing_one_are_told_apart_from_damage() {
        let dir = tempfile::tempdir().unwrap();
        let open = |key| Target::open(dir.path().to_str().unwrap(), key, false).unwrap();
        let (right, wrong) =
            (key("0123456789abcdef0123456789abcdef"), key("another key of thirty-two bytes.."));
        run(async {
            open(Some(right)).put("a", b"secret".to_vec()).await.unwrap();
            open(None).put("b", b"open".to_vec()).await.unwrap();
            let message = async |key, path| open(key).get(path).await.unwrap_err().to_string();
            assert!(message(None, "a").await.contains("--key-file"));
            assert!(
                message(Some(wrong.clone()), "a").await.contains("the key file is another one")
            );
            assert!(message(Some(wrong), "b").await.contains("leave out --key-file"));
            assert!(open(None).put_new("c", Vec::new()).await.unwrap());
            assert!(!open(None).put_new("c", Vec::new()).await.unwrap());
            assert_eq!(open(None).get("missing").await.unwrap(), None);
        });
    }
}
