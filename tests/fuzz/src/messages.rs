//! Fuzzing of the messages between nodes: no input may cause a panic or decode to a message that
//! has two encodings. Used by the fuzz target and, over the stored corpus, by
//! `cluster/tests/corpus.rs`.

use annulus_cluster::internal::KeyOffers;
use annulus_cluster::message::batch::{BatchMessage, REQUESTS_MAX, peek_tokens};
use annulus_cluster::message::heartbeats::Heartbeats;
use annulus_cluster::message::{PeerMessage, ReadResult, check_record};
use annulus_engine::model::WallMicros;

/// Input from a peer that has passed the handshake.
pub(crate) fn messages(data: &[u8]) {
    assert!(data.ends_with(annulus_cluster::message::envelope::open_with_basis(data).2));
    if let Some(Ok(message)) = BatchMessage::decode(data) {
        let count = match message {
            BatchMessage::Writes(it) => it.records().flatten().count(),
            BatchMessage::Digests(it) => it.keys().flatten().count(),
            BatchMessage::DigestsDone(it) => it.digests().flatten().count(),
            BatchMessage::KeyPrepares(it) => it.messages().count(),
            BatchMessage::KeyPromises(it) => it.promised.count_ones() as usize,
            BatchMessage::KeyAccepts(it) => it.messages().count(),
        };
        assert!(count <= REQUESTS_MAX);
        peek_tokens(data, |_, _| {});
    }
    if let Some(Ok(offers)) = KeyOffers::decode(data) {
        assert!(offers.messages().count() <= REQUESTS_MAX);
        peek_tokens(data, |_, _| {});
    }
    if let Some(Ok(all)) = Heartbeats::decode(data) {
        assert_eq!(all.encode(), data);
    }
    let Ok(message) = PeerMessage::decode(data) else { return };
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    assert_eq!(bytes, data, "one encoding a message");
    let records = match &message {
        PeerMessage::Write { record, .. } => vec![*record],
        PeerMessage::ReadDone { result: ReadResult::Full { record, .. }, .. } => {
            record.iter().copied().collect()
        }
        PeerMessage::SyncPage { records, .. } => {
            assert_eq!(records.iter().count(), records.count() as usize);
            records.iter().collect()
        }
        _ => Vec::new(),
    };
    for record in records {
        let _ = check_record(&record, 7, 4, WallMicros(1 << 40));
    }
}
