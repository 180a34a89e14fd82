//! The objects of a backup target: a directory, or a bucket of S3, Google Cloud Storage or Azure.
//!
//! Invariant: an object appears whole or not at all, and in a directory it is durable when it appears. With a key, all
//! objects are encrypted. Opening and reading a target never changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::{join, ready};
use hyper::body::Bytes;
use object_store::client::{HttpError, HttpErrorKind};
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectStoreExt as _, PutMode, PutOptions};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::bucket::{self, Bucket, describe};
use super::compat::is_read_error;
use super::directory::{Deletion, Directory, READ_SIZE_CEILING};
use super::location::Location;
#[doc(hidden)]
pub use super::location::without_password;
use super::mounts::{Mount, mount_of};
pub use super::seal::Key;
use super::seal::{CHUNK_SIZE, Encryptor, HEAD_SIZE, Seal, chunk_offset, is_sealed, sealed_size};
use super::upload::Upload;
use super::{BackupError, Result};

/// How often a request is sent whose response ends in the middle.
const ATTEMPTS_MAX: u32 = 8;
/// The pause before an attempt grows by this.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a failed backup waits for the aborts of its multipart uploads.
const ABORT_TIMEOUT: Duration = Duration::from_secs(30);
/// The range of a whole object.
const WHOLE: Range<u64> = 0..u64::MAX;

/// A directory or bucket that contains backups, with its encryption key if it has one.
#[derive(Clone, Debug)]
pub struct Target {
    store: Store,
    key: Option<Key>,
    /// As the user has written it.
    shown: String,
    /// Number of multipart uploads that are being aborted.
    aborts: watch::Sender<usize>,
}

#[derive(Clone, Debug)]
pub(super) enum Store {
    Directory(Directory),
    Bucket(Bucket),
}

/// An object in the list of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) path: String,
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.shown)
    }
}

impl Target {
    /// The directory or URL that the user has named. A directory must exist unless `may_create`; the first write creates it.
    pub fn open(text: &str, key: Option<Key>, may_create: bool) -> Result<Target> {
        let shown = without_password(text);
        let invalid = |why: &dyn std::fmt::Display| {
            BackupError::Usage(format!("cannot use the backup target `{shown}`: {why}"))
        };
        let store = match Location::parse(text) {
            // Earlier releases wrote backups to directories with mistyped names.
            Err(_) if !may_create && std::path::Path::new(text).is_dir() => {
                Store::Directory(Directory(text.into()))
            }
            Err(why) => return Err(invalid(&why)),
            Ok(Location::Bucket(url)) => {
                Store::Bucket(bucket::open(&url).map_err(|why| invalid(&why))?)
            }
            Ok(Location::Directory(dir)) => {
                let is_empty = || !std::fs::read_dir(&dir).is_ok_and(|mut it| it.next().is_some());
                if let Mount::Missing(point) = mount_of(&dir)
                    && is_empty()
                {
                    let point = point.display();
                    return Err(invalid(&format!(
                        "/etc/fstab lists a volume at {point}, which is not mounted; mount it"
                    )));
                }
                match std::fs::metadata(&dir) {
                    Ok(metadata) if metadata.is_dir() => {}
                    Ok(_) => return Err(invalid(&"it is not a directory")),
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        return Err(invalid(&error));
                    }
                    Err(_) if may_create => {}
                    Err(_) => {
                        return Err(BackupError::Usage(format!(
                            "backup directory {shown} not found"
                        )));
                    }
                }
                Store::Directory(Directory(dir))
            }
        };
        Ok(Target { store, key, shown, aborts: watch::Sender::new(0) })
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    /// The directory, unless the target is a bucket.
    pub(super) fn directory(&self) -> Option<&Directory> {
        match &self.store {
            Store::Directory(directory) => Some(directory),
            Store::Bucket(_) => None,
        }
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// How many reads should be in progress at once. Each takes a descriptor, or two if it is encrypted.
    pub(super) fn requests_max(&self) -> usize {
        let descriptors = if self.directory().is_some() { 16 } else { 64 };
        if self.is_encrypted() { descriptors / 2 } else { descriptors }
    }

    /// Bytes of a sequential read, beyond which a larger one gains nothing.
    pub(super) fn read_size_max(&self) -> u64 {
        if self.directory().is_some() { 1 << 20 } else { 8 << 20 }
    }

    pub(super) fn failed(&self, error: &Error) -> BackupError {
        BackupError::Failed(format!("{self}: {}", describe(error)))
    }

    fn damaged(&self, path: &str, what: &str) -> BackupError {
        BackupError::Negative(format!("{self}/{path}: {what}"))
    }

    /// Runs a file operation or a long computation on another thread, if the caller's thread has a runtime that it would block.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(&str) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let owned = path.to_owned();
        let done = match tokio::runtime::Handle::try_current() {
            Ok(runtime) => runtime
                .spawn_blocking(move || work(&owned))
                .await
                .unwrap_or_else(|error| Err(error.into())),
            Err(_) => work(path),
        };
        done.map_err(|error| BackupError::Failed(format!("{self}/{path}: {error}")))
    }

    /// Runs an operation that only a directory needs.
    async fn in_directory(
        &self,
        path: &str,
        work: fn(&Directory, &str) -> io::Result<()>,
    ) -> Result<()> {
        let Some(directory) = self.directory().cloned() else { return Ok(()) };
        self.blocking(path, move |path| work(&directory, path)).await
    }

    /// All objects below a directory, sorted by path.
    pub(super) async fn list(&self, dir: &str) -> Result<Vec<Listed>> {
        self.list_from(dir, None).await
    }

    /// The same, only those whose names in the directory follow this one.
    pub(super) async fn list_after(&self, dir: &str, name: &str) -> Result<Vec<Listed>> {
        self.list_from(dir, Some(format!("{dir}/{name}"))).await
    }

    /// The stamps of those `paths` whose objects exist. The paths lie below `dir`, and other objects take no memory. A
    /// stamp is a text that changes whenever its object is written.
    pub(super) async fn stamps(
        &self,
        dir: &str,
        paths: BTreeSet<String>,
    ) -> Result<BTreeMap<String, String>> {
        match self.store.clone() {
            Store::Directory(directory) => {
                self.blocking(dir, move |_| directory.stamps(paths)).await
            }
            Store::Bucket(bucket) => {
                let dir = Path::from(dir);
                let found = || {
                    let all = bucket.list(Some(&dir)).map_ok(|it| {
                        let (tag, time) = (it.e_tag.unwrap_or_default(), it.last_modified);
                        (it.location.to_string(), format!("{} {time} {tag}", it.size))
                    });
                    all.try_filter(|(path, _)| ready(paths.contains(path))).try_collect()
                };
                retry_cut_short(found).await.map_err(|error| self.failed(&error))
            }
        }
    }

    async fn list_from(&self, dir: &str, after: Option<String>) -> Result<Vec<Listed>> {
        let mut paths = match self.store.clone() {
            Store::Directory(directory) => {
                self.blocking(dir, move |dir| directory.list(dir)).await?
            }
            Store::Bucket(bucket) => {
                let (dir, after) = (Path::from(dir), after.as_deref().map(Path::from));
                let list = || match &after {
                    None => bucket.list(Some(&dir)),
                    Some(after) => bucket.list_with_offset(Some(&dir), after),
                };
                let paths = || list().map_ok(|it| it.location.to_string()).try_collect();
                retry_cut_short(paths).await.map_err(|error| self.failed(&error))?
            }
        };
        paths.retain(|path| after.as_ref().is_none_or(|after| path > after));
        paths.sort();
        Ok(paths.into_iter().map(|path| Listed { path }).collect())
    }

    /// The names of the objects and directories in the root.
    pub(super) async fn root_names(&self) -> Result<Vec<String>> {
        match self.store.clone() {
            Store::Directory(directory) => self.blocking("", move |_| directory.root_names()).await,
            Store::Bucket(bucket) => {
                let found = retry_cut_short(|| bucket.list_with_delimiter(None)).await;
                let found = found.map_err(|error| self.failed(&error))?;
                let paths =
                    found.objects.iter().map(|it| &it.location).chain(&found.common_prefixes);
                // Web consoles represent an empty folder by an object with the folder's name.
                Ok(paths.map(Path::to_string).filter(|name| !name.is_empty()).collect())
            }
        }
    }

    /// Stores a small object.
    pub(super) async fn put(&self, path: &str, bytes: Vec<u8>) -> Result<()> {
        self.put_as(path, bytes, PutMode::Overwrite).await.map(drop)
    }

    /// Stores a small object unless one of this name exists. Returns whether it did.
    pub(super) async fn put_new(&self, path: &str, bytes: Vec<u8>) -> Result<bool> {
        self.put_as(path, bytes, PutMode::Create).await
    }

    async fn put_as(&self, path: &str, mut bytes: Vec<u8>, mode: PutMode) -> Result<bool> {
        if let Some(mut encryptor) = self.encryptor(path)? {
            encryptor.update(&std::mem::take(&mut bytes), &mut bytes);
            encryptor.finish(&mut bytes);
        }
        let is_new = mode == PutMode::Create;
        match self.store.clone() {
            Store::Directory(directory) => {
                let write = move |path: &str| {
                    let mut staged = directory.stage(path)?;
                    staged.write(&bytes)?;
                    if is_new { staged.publish_new() } else { staged.publish().map(|()| true) }
                };
                self.blocking(path, write).await
            }
            Store::Bucket(bucket) => {
                let options = PutOptions { mode, ..PutOptions::default() };
                let (store, bytes) = (bucket.for_upload(bytes.len()), Bytes::from(bytes));
                match store.put_opts(&Path::from(path), bytes.clone().into(), options).await {
                    Ok(_) => Ok(true),
                    // An attempt whose response was lost may have stored it.
                    Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) if is_new => {
                        Ok(self.fetch(path, WHOLE).await?.is_some_and(|(found, _)| found == bytes))
                    }
                    Err(error) => Err(self.failed(&error)),
                }
            }
        }
    }

    fn encryptor(&self, path: &str) -> Result<Option<Encryptor>> {
        self.key.as_ref().map(|key| Encryptor::new(key, path)).transpose()
    }

    /// Begins a large object.
    pub(super) fn upload(&self, path: &str) -> Result<Upload<'_>> {
        Ok(Upload::new(self, path, self.encryptor(path)?))
    }

    /// Runs the abort of a multipart upload in the background.
    pub(super) fn spawn_abort(&self, abort: impl Future<Output = ()> + Send + 'static) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let aborts = self.aborts.clone();
        aborts.send_modify(|count| *count += 1);
        runtime.spawn(async move {
            abort.await;
            aborts.send_modify(|count| *count -= 1);
        });
    }

    /// Waits until the multipart uploads that were dropped are aborted. A process calls this before it exits.
    pub(crate) async fn wait_for_aborts(&self) {
        let mut aborts = self.aborts.subscribe();
        // After the timeout the parts are left to the bucket's lifecycle rule.
        let _ = tokio::time::timeout(ABORT_TIMEOUT, aborts.wait_for(|count| *count == 0)).await;
    }

    /// The stored bytes of an object in a range, and its stored size; `None` if it does not exist.
    async fn fetch(&self, path: &str, range: Range<u64>) -> Result<Option<(Vec<u8>, u64)>> {
        match self.store.clone() {
            Store::Directory(directory) => {
                self.blocking(path, move |path| directory.read(path, range)).await
            }
            Store::Bucket(bucket) => {
                let range = (range != WHOLE).then(|| range.into());
                let options = GetOptions { range, ..GetOptions::default() };
                let path = Path::from(path);
                let found = match retry_cut_short(|| bucket.get_opts(&path, options.clone())).await
                {
                    Err(Error::NotFound { .. }) => return Ok(None),
                    found => found.map_err(|error| self.failed(&error))?,
                };
                let size = found.meta.size;
                annulus_net::bounded::check(found.range.end - found.range.start, READ_SIZE_CEILING)
                    .map_err(|error| self.damaged(path.as_ref(), &error.to_string()))?;
                let bytes = found.bytes().await.map_err(|error| self.failed(&error))?;
                Ok(Some((bytes.into(), size)))
            }
        }
    }

    /// Whether an object exists, readable or not.
    pub(super) async fn contains(&self, path: &str) -> Result<bool> {
        Ok(self.fetch(path, WHOLE).await?.is_some())
    }

    /// A whole small object; `None` if it does not exist.
    pub(super) async fn get(&self, path: &str) -> Result<Option<Vec<u8>>> {
        let Some((bytes, _)) = self.fetch(path, WHOLE).await? else { return Ok(None) };
        match (&self.key, is_sealed(&bytes)) {
            (None, false) => Ok(Some(bytes)),
            (None, true) => Err(BackupError::Usage(format!(
                "{self}: it is encrypted; specify its key with --key-file"
            ))),
            (Some(_), false) => Err(self.damaged(
                path,
                "it is not encrypted; omit --key-file, or write encrypted backups to a new target",
            )),
            (Some(key), true) => {
                Seal::decrypt(key, path, &bytes).map(Some).ok_or_else(|| self.not_opened(path))
            }
        }
    }

    /// A JSON object that only saves work or space; the default if it is missing or damaged.
    pub(super) async fn get_hint<T: DeserializeOwned + Default>(&self, path: &str) -> Result<T> {
        let bytes = match self.get(path).await {
            Err(BackupError::Negative(_)) => None,
            bytes => bytes?,
        };
        Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default())
    }

    fn not_opened(&self, path: &str) -> BackupError {
        self.damaged(
            path,
            "cannot decrypt it: the key file is wrong, or the object was damaged or renamed",
        )
    }

    /// A range of an object whose plaintext has `size` bytes.
    pub(super) async fn read(&self, path: &str, size: u64, range: Range<u64>) -> Result<Vec<u8>> {
        let range = range.start..range.end.min(size);
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let expected = if self.key.is_some() { sealed_size(size) } else { size };
        let Some(key) = self.key.clone() else {
            return self.fetch_part(path, expected, range).await;
        };
        let (first, last) = (range.start / CHUNK_SIZE as u64, (range.end - 1) / CHUNK_SIZE as u64);
        let chunks = chunk_offset(first)..chunk_offset(last + 1).min(expected);
        let head = self.fetch_part(path, expected, 0..HEAD_SIZE as u64);
        let (head, sealed) = join(head, self.fetch_part(path, expected, chunks)).await;
        // If the object is truncated, the error of the head reports that.
        let (head, sealed) = (head?, sealed?);
        let decrypt = move |path: &str| {
            Ok(Seal::open(&key, path, &head)
                .and_then(|seal| seal.open_chunks(first, size, &sealed)))
        };
        let mut plain = self.blocking(path, decrypt).await?.ok_or_else(|| self.not_opened(path))?;
        let skipped = usize::try_from(range.start - first * CHUNK_SIZE as u64).expect("in a chunk");
        let count = usize::try_from(range.end - range.start).expect("64-bit host");
        plain.drain(..skipped.min(plain.len()));
        plain.truncate(count);
        Ok(plain)
    }

    /// The stored bytes in a range of an object whose stored size must be `expected`.
    async fn fetch_part(&self, path: &str, expected: u64, range: Range<u64>) -> Result<Vec<u8>> {
        match self.fetch(path, range).await.map_err(as_damage)? {
            None => Err(self.damaged(path, "it is missing")),
            Some((_, found)) if found != expected => Err(self.damaged(
                path,
                &format!("it is damaged: it has {found} bytes instead of {expected}"),
            )),
            Some((bytes, _)) => Ok(bytes),
        }
    }

    /// Deletes an object, if it exists.
    ///
    /// # Errors
    /// [`BackupError::Negative`] if its path leads through a symbolic link.
    pub(super) async fn delete(&self, path: &str) -> Result<()> {
        match self.store.clone() {
            Store::Directory(directory) => {
                match self.blocking(path, move |path| directory.delete(path)).await? {
                    Deletion::Done => Ok(()),
                    Deletion::BehindLink(link) => Err(BackupError::Negative(format!(
                        "{} is a symbolic link, and Annulus deletes nothing behind one; use a bind mount instead",
                        link.display()
                    ))),
                }
            }
            Store::Bucket(bucket) => match bucket.delete(&Path::from(path)).await {
                Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(self.failed(&error)),
            },
        }
    }

    /// Deletes the unfinished copies of an object that crashed processes have left in a directory.
    pub(super) async fn delete_staged(&self, path: &str) -> Result<()> {
        self.in_directory(path, Directory::delete_staged).await
    }

    /// Makes the deletions in a directory durable.
    pub(super) async fn sync(&self, dir: &str) -> Result<()> {
        self.in_directory(dir, Directory::sync).await
    }

    /// Removes the access of other users to a directory.
    pub(super) async fn make_private(&self, dir: &str) -> Result<()> {
        self.in_directory(dir, Directory::make_private).await
    }
}

/// Counts a bad sector of a data file as damage, because other nodes' files may contain its records.
pub(super) fn as_damage(error: BackupError) -> BackupError {
    match error {
        BackupError::Failed(what) if is_read_error(&what) => BackupError::Negative(what),
        error => error,
    }
}

/// The library retries failed requests and resumes objects. It gives up on a list, or on the reply that an object is
/// missing, that ends in the middle.
async fn retry_cut_short<T, F: Future<Output = object_store::Result<T>>>(
    request: impl Fn() -> F,
) -> object_store::Result<T> {
    let mut attempts = 1;
    loop {
        match request().await {
            Err(error) if is_cut_short(&error) && attempts < ATTEMPTS_MAX => attempts += 1,
            found => return found,
        }
        tokio::time::sleep(RETRY_PAUSE * attempts).await;
    }
}

/// Whether the body of a response could not be read. Errors of requests have more causes in between, and the library has
/// retried them unless the body of an error was interrupted.
fn is_cut_short(error: &Error) -> bool {
    let Error::Generic { source, .. } = error else { return false };
    let causes = std::iter::successors(source.source(), |cause| cause.source());
    causes.enumerate().any(|(depth, cause)| {
        let cause = cause.downcast_ref::<HttpError>();
        cause.is_some_and(|it| depth == 0 || it.kind() == HttpErrorKind::Interrupted)
    })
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
    fn object_ranges_read_back_plain_and_encrypted() {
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
    fn deletion_removes_staged_files_and_follows_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let (root, elsewhere) = (dir.path().join("target"), dir.path().join("elsewhere"));
        let target = Target::open(root.to_str().unwrap(), None, true).unwrap();
        run(async {
            target.put("tables/a/1.sst", vec![1]).await.unwrap();
            for name in ["2.sst#1", "2.sst#2", "3.sst#1"] {
                std::fs::write(root.join("tables/a").join(name), [1]).unwrap();
            }
            target.delete_staged("tables/a/2.sst").await.unwrap();
            assert_eq!(std::fs::read_dir(root.join("tables/a")).unwrap().count(), 2);
            std::fs::rename(root.join("tables/a"), &elsewhere).unwrap();
            std::os::unix::fs::symlink(&elsewhere, root.join("tables/a")).unwrap();
            assert!(matches!(target.delete("tables/a/1.sst").await, Err(BackupError::Negative(_))));
            target.delete_staged("tables/a/3.sst").await.unwrap();
            assert!(target.delete("../elsewhere/1.sst").await.is_err());
            assert_eq!(std::fs::read_dir(&elsewhere).unwrap().count(), 2);
        });
    }

    #[test]
    fn renamed_or_resized_encrypted_object_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let key = key("0123456789abcdef0123456789abcdef");
        let target = Target::open(dir.path().to_str().unwrap(), Some(key), false).unwrap();
        let size = 2 * CHUNK_SIZE as u64;
        run(async {
            target.put("a", vec![7; 2 * CHUNK_SIZE]).await.unwrap();
            let whole = std::fs::read(dir.path().join("a")).unwrap();
            let (extended, boundary) =
                ([&whole[..], &[0]].concat(), usize::try_from(chunk_offset(1)).unwrap());
            for (path, bytes) in [
                ("b", &whole[..]),
                ("a", &whole[..HEAD_SIZE]),
                ("a", &whole[..boundary]),
                ("a", &whole[..3]),
                ("a", &extended),
            ] {
                std::fs::write(dir.path().join(path), bytes).unwrap();
                assert!(matches!(target.get(path).await, Err(BackupError::Negative(_))));
                assert!(matches!(
                    target.read(path, size, 0..size).await,
                    Err(BackupError::Negative(_))
                ));
            }
        });
    }

    #[test]
    fn wrong_or_missing_key_is_distinguished_from_damage() {
        let dir = tempfile::tempdir().unwrap();
        let open = |key| Target::open(dir.path().to_str().unwrap(), key, false).unwrap();
        let (right, wrong) =
            (key("0123456789abcdef0123456789abcdef"), key("another key of thirty-two bytes.."));
        run(async {
            open(Some(right)).put("a", b"secret".to_vec()).await.unwrap();
            open(None).put("b", b"open".to_vec()).await.unwrap();
            let message = async |key, path| open(key).get(path).await.unwrap_err().to_string();
            assert!(message(None, "a").await.contains("--key-file"));
            assert!(message(Some(wrong.clone()), "a").await.contains("the key file is wrong"));
            assert!(message(Some(wrong), "b").await.contains("omit --key-file"));
            assert!(open(None).put_new("c", Vec::new()).await.unwrap());
            assert!(!open(None).put_new("c", Vec::new()).await.unwrap());
            assert_eq!(open(None).get("missing").await.unwrap(), None);
        });
    }
}
