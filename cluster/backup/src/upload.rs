//! Writes a large object to a target in parts.
//!
//! Invariant: an upload that fails or is dropped leaves nothing behind. Its staged file is removed, or its multipart
//! upload is aborted.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt as _};
use tokio::task::JoinSet;

use super::bucket::Bucket;
use super::directory::{Directory, StagedFile};
use super::seal::Encryptor;
use super::target::{Store, Target};
use super::{BackupError, Result};

/// Bytes that are sent to a bucket at a time. Some servers require that all parts but the last have the same size.
const PART_SIZE: usize = 8 << 20;
/// Bytes that are written to a directory at a time.
const WRITE_SIZE: usize = 1 << 20;
/// Parts of an object that are in memory at once, including the one that is being filled.
const PARTS_MAX: usize = 2;

/// A large object that is being written.
pub(super) struct Upload<'a> {
    target: &'a Target,
    path: String,
    compressor: Option<GzEncoder<Vec<u8>>>,
    encryptor: Option<Encryptor>,
    /// Bytes that have not been sent yet.
    buffer: Vec<u8>,
    staged: Option<StagedFile>,
    multipart: Option<Multipart>,
    /// Size and checksum of the plaintext so far.
    pub(super) size: u64,
    pub(super) crc32c: u32,
    /// The size after compression.
    packed_size: u64,
}

struct Multipart {
    upload: Box<dyn MultipartUpload>,
    parts: JoinSet<object_store::Result<()>>,
}

impl<'a> Upload<'a> {
    pub(super) fn new(target: &'a Target, path: &str, encryptor: Option<Encryptor>) -> Upload<'a> {
        let (path, buffer) = (path.to_owned(), Vec::new());
        Upload {
            target,
            path,
            compressor: None,
            encryptor,
            buffer,
            staged: None,
            multipart: None,
            size: 0,
            crc32c: 0,
            packed_size: 0,
        }
    }

    /// Compresses the object with gzip. Call this before the first write.
    pub(super) fn compressed(mut self) -> Upload<'a> {
        self.compressor = Some(GzEncoder::new(Vec::new(), Compression::fast()));
        self
    }

    /// Appends bytes. They are checksummed, compressed and encrypted on another thread. After an error, the upload
    /// must be dropped.
    pub(super) async fn write(&mut self, mut bytes: Vec<u8>) -> Result<()> {
        self.size += bytes.len() as u64;
        let (crc32c, mut buffer) = (self.crc32c, std::mem::take(&mut self.buffer));
        let (mut compressor, mut encryptor) = (self.compressor.take(), self.encryptor.take());
        let add = move |_: &str| {
            let crc32c = crc32c::crc32c_append(crc32c, &bytes);
            if let Some(compressor) = &mut compressor {
                compressor.write_all(&bytes)?;
                bytes = std::mem::take(compressor.get_mut());
            }
            seal(encryptor.as_mut(), &bytes, &mut buffer);
            Ok((crc32c, compressor, encryptor, buffer, bytes.len()))
        };
        let packed_size;
        (self.crc32c, self.compressor, self.encryptor, self.buffer, packed_size) =
            self.target.blocking(&self.path, add).await?;
        self.packed_size += packed_size as u64;
        let part_size = if self.target.directory().is_some() { WRITE_SIZE } else { PART_SIZE };
        // The last part is never empty.
        while self.buffer.len() > part_size {
            let rest = self.buffer.split_off(part_size);
            let part = std::mem::replace(&mut self.buffer, rest);
            match self.target.store() {
                Store::Directory(directory) => {
                    self.staged = Some(self.append(directory, part).await?)
                }
                Store::Bucket(bucket) => self.send(bucket, part).await?,
            }
        }
        Ok(())
    }

    /// Makes the object appear. Returns its size before encryption.
    pub(super) async fn finish(mut self) -> Result<u64> {
        let (target, mut last) = (self.target, std::mem::take(&mut self.buffer));
        if let Some(compressor) = self.compressor.take() {
            let rest = compressor.finish().expect("it writes to memory");
            self.packed_size += rest.len() as u64;
            seal(self.encryptor.as_mut(), &rest, &mut last);
        }
        if let Some(encryptor) = self.encryptor.take() {
            encryptor.finish(&mut last);
        }
        match target.store() {
            Store::Directory(directory) => {
                let staged = self.append(directory, last).await?;
                target.blocking(&self.path, move |_| staged.publish()).await?;
            }
            Store::Bucket(bucket) if self.multipart.is_none() => {
                let stored =
                    bucket.for_upload(last.len()).put(&Path::from(&*self.path), last.into()).await;
                stored.map_err(|error| target.failed(&error))?;
            }
            Store::Bucket(bucket) => {
                // Compression and encryption may have pushed the rest over the size of a part.
                let rest = last.split_off(last.len().min(PART_SIZE));
                for part in [last, rest].into_iter().filter(|part| !part.is_empty()) {
                    self.send(bucket, part).await?;
                }
                let multipart = self.multipart.as_mut().expect("checked above");
                multipart.wait(target, 0).await?;
                multipart.upload.complete().await.map_err(|error| target.failed(&error))?;
                self.multipart = None;
            }
        }
        Ok(self.packed_size)
    }

    async fn append(&mut self, directory: &Directory, part: Vec<u8>) -> Result<StagedFile> {
        let (directory, staged) = (directory.clone(), self.staged.take());
        let append = move |path: &str| {
            let mut staged = staged.map_or_else(|| directory.stage(path), Ok)?;
            staged.write(&part).map(|()| staged)
        };
        self.target.blocking(&self.path, append).await
    }

    async fn send(&mut self, bucket: &Bucket, part: Vec<u8>) -> Result<()> {
        let multipart = match &mut self.multipart {
            Some(multipart) => multipart,
            none => {
                let upload =
                    bucket.for_upload(PART_SIZE).put_multipart(&Path::from(&*self.path)).await;
                let upload = upload.map_err(|error| self.target.failed(&error))?;
                none.insert(Multipart { upload, parts: JoinSet::new() })
            }
        };
        multipart.parts.spawn(multipart.upload.put_part(part.into()));
        multipart.wait(self.target, PARTS_MAX - 1).await
    }
}

fn seal(encryptor: Option<&mut Encryptor>, bytes: &[u8], buffer: &mut Vec<u8>) {
    match encryptor {
        None => buffer.extend_from_slice(bytes),
        Some(encryptor) => encryptor.update(bytes, buffer),
    }
}

impl Multipart {
    /// Waits until at most `count` parts are in flight.
    async fn wait(&mut self, target: &Target, count: usize) -> Result<()> {
        while self.parts.len() > count {
            let sent = self.parts.join_next().await.expect("a part is in flight");
            let sent = sent.map_err(|error| BackupError::Failed(error.to_string()))?;
            sent.map_err(|error| target.failed(&error))?;
        }
        Ok(())
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        let Some(Multipart { mut upload, mut parts }) = self.multipart.take() else { return };
        let path = std::mem::take(&mut self.path);
        self.target.spawn_abort(async move {
            parts.shutdown().await;
            if let Err(error) = upload.abort().await {
                tracing::warn!(path, %error, "cannot abort a multipart upload; its parts stay in the bucket");
            }
        });
    }
}
