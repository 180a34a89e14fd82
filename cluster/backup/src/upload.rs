//! Writes a large object to a target in parts.
//!
//! Invariant: an upload that fails or is dropped leaves nothing behind. Its staged file is removed, or its multipart
//! upload is aborted.

use std::sync::Arc;

use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt as _};
use tokio::task::JoinSet;

use super::directory::{Directory, StagedFile};
use super::seal::Encryptor;
use super::target::{Store, Target};
use super::{BackupError, Result};

/// Bytes that are sent at a time. Some servers require that all parts but the last have the same size.
const PART_SIZE: usize = 8 << 20;
/// Parts of an object that are sent concurrently.
const PARTS_MAX: usize = 2;

/// A large object that is being written.
pub(super) struct Upload<'a> {
    target: &'a Target,
    path: String,
    encryptor: Option<Encryptor>,
    /// Bytes that have not been sent yet.
    buffer: Vec<u8>,
    staged: Option<StagedFile>,
    multipart: Option<Multipart>,
    /// Size and checksum of the plaintext so far.
    pub(super) size: u64,
    pub(super) crc32c: u32,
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
            encryptor,
            buffer,
            staged: None,
            multipart: None,
            size: 0,
            crc32c: 0,
        }
    }

    /// Appends bytes. They are checksummed and encrypted on another thread. After an error, the upload
    /// must be dropped.
    pub(super) async fn write(&mut self, bytes: Vec<u8>) -> Result<()> {
        self.size += bytes.len() as u64;
        let (crc32c, mut encryptor) = (self.crc32c, self.encryptor.take());
        let mut buffer = std::mem::take(&mut self.buffer);
        let add = move |_: &str| {
            match &mut encryptor {
                None => buffer.extend_from_slice(&bytes),
                Some(encryptor) => encryptor.update(&bytes, &mut buffer),
            }
            Ok((crc32c::crc32c_append(crc32c, &bytes), encryptor, buffer))
        };
        (self.crc32c, self.encryptor, self.buffer) = self.target.blocking(&self.path, add).await?;
        // The last part is never empty.
        while self.buffer.len() > PART_SIZE {
            let rest = self.buffer.split_off(PART_SIZE);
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

    /// Makes the object appear.
    pub(super) async fn finish(mut self) -> Result<()> {
        let (target, mut last) = (self.target, std::mem::take(&mut self.buffer));
        if let Some(encryptor) = self.encryptor.take() {
            encryptor.finish(&mut last);
        }
        match target.store() {
            Store::Directory(directory) => {
                let staged = self.append(directory, last).await?;
                target.blocking(&self.path, move |_| staged.publish()).await
            }
            Store::Bucket(bucket) if self.multipart.is_none() => {
                let stored = bucket.put(&Path::from(&*self.path), last.into()).await;
                stored.map(drop).map_err(|error| target.failed(&error))
            }
            Store::Bucket(bucket) => {
                // Encryption may have pushed the rest over the size of a part.
                let rest = last.split_off(last.len().min(PART_SIZE));
                for part in [last, rest].into_iter().filter(|part| !part.is_empty()) {
                    self.send(bucket, part).await?;
                }
                let multipart = self.multipart.as_mut().expect("checked above");
                multipart.wait(target, 0).await?;
                multipart.upload.complete().await.map_err(|error| target.failed(&error))?;
                self.multipart = None;
                Ok(())
            }
        }
    }

    async fn append(&mut self, directory: &Directory, part: Vec<u8>) -> Result<StagedFile> {
        let (directory, staged) = (directory.clone(), self.staged.take());
        let append = move |path: &str| {
            let mut staged = staged.map_or_else(|| directory.stage(path), Ok)?;
            staged.write(&part).map(|()| staged)
        };
        self.target.blocking(&self.path, append).await
    }

    async fn send(&mut self, bucket: &Arc<dyn ObjectStore>, part: Vec<u8>) -> Result<()> {
        let multipart = match &mut self.multipart {
            Some(multipart) => multipart,
            none => {
                let upload = bucket.put_multipart(&Path::from(&*self.path)).await;
                let upload = upload.map_err(|error| self.target.failed(&error))?;
                none.insert(Multipart { upload, parts: JoinSet::new() })
            }
        };
        multipart.wait(self.target, PARTS_MAX - 1).await?;
        multipart.parts.spawn(multipart.upload.put_part(part.into()));
        Ok(())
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
