//! The coordinator's side of `backup.upload`: lets a node store and check its own tables (`uploader.rs`).
//!
//! Invariant: a node receives a transfer only after it has written an object that this process could read back. No
//! failure here fails the backup: the caller then copies the table itself, and the node must repeat its proof.

use std::cell::Cell;
use std::time::{Duration, Instant};

use annulus_node::commands::{
    AdminCommand, FileTransfer, TransferAction, UploadRequest, UploadStep,
};
use indicatif::ProgressBar;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::cluster::monotonic_now;
use super::nodes::{Node, REPLY_TIMEOUT};
use super::pacing::UploadLimits;
use super::table_check::Checked;
use super::target::Target;
use super::uploader::{PROOF_DIR, Progress, proof_path};
use super::{BackupError, Connector, Result, random_number};

/// How long after a failure a node may try to prove its target again.
const PROOF_INTERVAL: Duration = Duration::from_secs(30);

/// A node that may be able to upload for itself.
pub(super) struct Delegate<'a> {
    connector: &'a Connector,
    target: &'a Target,
    node: &'a Node,
    series: &'a str,
    /// The number in this process's lock.
    lock: u64,
    pub(super) limits: UploadLimits,
    /// When the last proof or transfer failed; `None` while the node is relied on.
    failed: Cell<Option<Instant>>,
    has_proof: Cell<bool>,
}

impl<'a> Delegate<'a> {
    pub(super) fn new(
        connector: &'a Connector,
        target: &'a Target,
        node: &'a Node,
        series: &'a str,
        lock: u64,
        limits: UploadLimits,
    ) -> Delegate<'a> {
        let failed = Cell::new(Some(monotonic_now()));
        Delegate {
            connector,
            target,
            node,
            series,
            lock,
            limits,
            failed,
            has_proof: Cell::new(false),
        }
    }

    /// Whether the node has left a proof in the target.
    pub(super) fn has_proof(&self) -> bool {
        self.has_proof.get()
    }

    /// The first proof, which precedes all transfers. Returns whether it has succeeded.
    pub(super) async fn begin(&self) -> bool {
        let proof = self.prove().await.inspect_err(|reason| {
            tracing::info!(node = self.node.id, %reason, "copying a node's tables for it");
        });
        proof.is_ok()
    }

    /// Returns the checksum and the bad ranges of the table; `None` if the caller must do the work.
    pub(super) async fn transfer(
        &self,
        transfer: FileTransfer,
        bar: &ProgressBar,
    ) -> Option<Checked> {
        if let Some(failed) = self.failed.get() {
            if failed.elapsed() < PROOF_INTERVAL {
                return None;
            }
            self.failed.set(Some(monotonic_now()));
            self.node.reconnect(self.connector).await.ok()?;
            self.prove().await.ok()?;
        }
        let mut offset = 0;
        let checked = self.drive(transfer, &mut offset, bar).await.inspect_err(|reason| {
            bar.dec(offset);
            if self.failed.replace(Some(monotonic_now())).is_none() {
                tracing::warn!(node = self.node.id, %reason, "copying a node's tables for it");
            }
        });
        checked.ok()
    }

    async fn prove(&self) -> Result<()> {
        let token = random_number()?;
        self.call::<Value>(UploadStep::Prove { lock: self.lock, token }, REPLY_TIMEOUT).await?;
        self.has_proof.set(true);
        let path = proof_path(token);
        if self.target.get(&path).await?.as_deref() != Some(self.series.as_bytes()) {
            let what = format!("what the node writes does not appear in {}", self.target);
            return Err(BackupError::Failed(what));
        }
        self.failed.set(None);
        Ok(())
    }

    /// Allows the node one step after another, at the rate of the backup. `offset` follows its progress.
    async fn drive(
        &self,
        transfer: FileTransfer,
        offset: &mut u64,
        bar: &ProgressBar,
    ) -> Result<Checked> {
        let mut allowed = 0;
        loop {
            let left = transfer.size - allowed;
            if *offset == allowed && left > 0 {
                allowed += match transfer.action {
                    // The rate limits only the reads from a node's disk.
                    TransferAction::Check => left.min(u32::MAX.into()),
                    TransferAction::Store => {
                        let size = left.min(self.limits.step_size);
                        self.connector.session.pace(size, self.limits.rate).await;
                        size
                    }
                };
            }
            let size = u32::try_from(allowed - *offset).expect("at most one step");
            let step = UploadStep::Transfer { transfer: transfer.clone(), offset: *offset, size };
            let progress: Progress = self.call(step, 3 * REPLY_TIMEOUT).await?;
            let is_valid = |crc32c| {
                progress.offset == transfer.size && transfer.crc32c.is_none_or(|it| it == crc32c)
            };
            if !(*offset..=allowed).contains(&progress.offset)
                || !progress.crc32c.is_none_or(is_valid)
            {
                return Err(BackupError::Failed(format!("invalid response: {progress:?}")));
            }
            bar.inc(progress.offset - std::mem::replace(offset, progress.offset));
            if let Some(crc32c) = progress.crc32c {
                return Ok(Checked { crc32c, bad_ranges: progress.bad_ranges });
            }
        }
    }

    async fn call<T: DeserializeOwned>(&self, step: UploadStep, timeout: Duration) -> Result<T> {
        let request = UploadRequest { node: self.node.id, name: self.series.to_owned(), step };
        self.node.call(&AdminCommand::BackupUpload(request), timeout).await
    }
}

/// Deletes the proofs of this backup, and those that interrupted ones have left.
pub(super) async fn delete_proofs(target: &Target) -> Result<()> {
    for proof in target.list(PROOF_DIR).await? {
        target.delete(&proof.path).await?;
    }
    Ok(())
}
