//! Turns errors that exist only as text into typed causes, and keeps a released constant.
//!
//! Invariant: no other module of this crate looks at the text of an error. The formats of earlier releases, which are
//! still read and written, are in `legacy.rs`.

pub(super) mod paths;

use super::BackupError;
use super::recorder::{NOT_RECORDED, PASSED};

/// Why a node has refused a step of a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JournalRefusal {
    /// The node has already opened a later journal.
    Passed,
    /// The node does not have the journal, so waiting for the node does not help.
    NotRecorded,
}

/// The cause of a failed step. A node of any release reports it only in the message of its reply.
pub(super) fn journal_refusal(error: &BackupError) -> Option<JournalRefusal> {
    let causes = [(PASSED, JournalRefusal::Passed), (NOT_RECORDED, JournalRefusal::NotRecorded)];
    find_cause(&error.to_string(), causes)
}

/// A failure of a bucket for which there is advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoreFailure {
    /// This host has no CA certificates.
    NoCertificates,
    /// The server requires a checksum with each upload, as under S3 Object Lock.
    ChecksumRequired,
}

/// The cause in the message of an error of `object_store`, which quotes the TLS library or the server. The process
/// tests in `backup_target.rs` provoke both causes.
pub(super) fn store_failure(message: &str) -> Option<StoreFailure> {
    let causes = [
        ("CA certificates", StoreFailure::NoCertificates),
        ("Content-MD5", StoreFailure::ChecksumRequired),
    ];
    find_cause(message, causes)
}

/// Whether a file of a node or of the target could not be read because of its medium, as for a bad sector.
pub(super) fn is_read_error(error: &impl std::fmt::Display) -> bool {
    error.to_string().contains(&format!("(os error {})", libc::EIO))
}

fn find_cause<T>(message: &str, causes: [(&str, T); 2]) -> Option<T> {
    causes.into_iter().find(|(text, _)| message.contains(text)).map(|(_, cause)| cause)
}

impl crate::reply::Offer {
    /// The format version from which a node may send `Partial`.
    pub const PARTIAL_LEVEL: u16 = annulus_node::internal::Feature::PartialOffers.level();
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use annulus_engine::identity::Identity;
    use annulus_engine::model::{OriginId, WallMicros};
    use annulus_engine::options::Options;
    use annulus_engine::shard::Shard;
    use annulus_engine::sim::{SimDisk, SimDiskOptions, SimExecutor};
    use annulus_node::metadata::compression::Compression;
    use annulus_node::metadata::namespaces::Schema;

    use super::*;
    use crate::recorder::Recorder;

    fn refusal_of(message: impl std::fmt::Display) -> Option<JournalRefusal> {
        journal_refusal(&BackupError::Failed(format!("node 1: {message}")))
    }

    #[test]
    fn journal_refusals_of_the_recorder_are_recognized() {
        let executor = SimExecutor::new(1);
        let disk = SimDisk::new(&executor.runtime(), SimDiskOptions::default());
        let mut options = Options { partition_bits: 6, ..Options::default() };
        options.log.segment_size = 256 << 10;
        let identity = Identity {
            cluster: 1,
            node: OriginId(1),
            shard: 0,
            shard_count: 1,
            hash_seed: 0,
            partition_bits: options.partition_bits,
            created: WallMicros(0),
        };
        executor.run(async {
            let (dir, schema) = (Path::new("shard"), Schema::new(Compression::Lz4));
            let shard = Shard::open(disk, executor.runtime(), dir, &identity, options, None);
            let (shard, mut recorder) = (shard.await.unwrap(), Recorder::new(executor.runtime()));
            recorder.rotate(&shard, &schema, ("series", dir), 2).unwrap();
            let late = recorder.rotate(&shard, &schema, ("series", dir), 1).unwrap_err();
            assert_eq!(refusal_of(late), Some(JournalRefusal::Passed));
            let missing = recorder.collect("series", 1..=1).await.unwrap_err();
            assert_eq!(refusal_of(missing), Some(JournalRefusal::NotRecorded));
        });
    }

    #[test]
    fn journal_refusals_of_released_nodes_are_recognized() {
        let late = "the node has already passed journal 1 of `archive-1`";
        assert_eq!(refusal_of(late), Some(JournalRefusal::Passed));
        let missing = "the journal does not exist: the node has restarted or joined";
        assert_eq!(refusal_of(missing), Some(JournalRefusal::NotRecorded));
        assert_eq!(refusal_of("too many changes of namespaces"), None);
    }
}
