//! What a replica sends to one that lacks writes.

use annulus_cluster::message::PeerMessage;
use annulus_engine::model::Record;
use annulus_engine::model::causality::{Context, KeyState};
use annulus_engine::model::seen::SeenSet;
use annulus_engine::shard::{Condition, Merge, MergedIn, Mutation, Outcome};

use super::*;

const SIBLINGS: NamespaceId = NamespaceId(8);

/// Writes to one shard only, and returns the key's record as it is sent to other replicas.
fn put_here(cluster: &Cluster, node: usize, value: &[u8], context: Option<&Context>) -> Record {
    let shard = cluster.nodes[node].server.shard();
    let token = Token::of(SIBLINGS, b"k", 3);
    let mutation = Mutation {
        token,
        namespace: SIBLINGS,
        merge: Merge::Siblings,
        key: b"k",
        value: Some(value.into()),
        expiry_ms: 0,
        context,
        condition: Condition::None,
    };
    cluster.executor.run(async {
        let outcome = shard.apply_after_read(&mutation).await.expect("it is taken");
        let Outcome::Applied(applied) = outcome else { panic!("it has no condition") };
        shard.wait_visible(applied.lsn).await.expect("a disk that works");
        let found = shard.get(token, SIBLINGS, b"k").await.expect("it can be read");
        shard.filled(&found.expect("it was written")).expect("a state")
    })
}

/// A key that is written while its page is built is stored without the partition's version vector. With an older
/// vector, the other replica would keep what the write has replaced.
#[test]
fn key_written_during_sync_page_is_sent_with_its_full_state() {
    let mut cluster = Cluster::new(3);
    let settings = Settings { mode: Some(namespaces::Mode::Siblings), ..Settings::default() };
    assert_eq!(cluster.create(1, "siblings", settings).0, Status::OK);
    for at in 1..=3 {
        assert_eq!(cluster.put(at, SIBLINGS.0, "k", OperationFlags::default()).0, Status::OK);
    }
    // Until all replicas know that no earlier write is missing: only then records are stored without the
    // version vector of the partition.
    cluster.run(10_000 * MS);

    let partition = Token::of(SIBLINGS, b"k", 3).partition(BITS);
    let mut nothing = Vec::new();
    SeenSet::new().encode(&mut nothing);
    let request = PeerMessage::Sync {
        id: 77,
        partition,
        seen: &nothing,
        from: partition.range(BITS).first,
        after: None,
        bytes_max: 64 << 10,
    };
    let mut bytes = Vec::new();
    request.encode(&mut bytes);
    let needy = PeerShard { node: NodeId(2), shard: 0 };
    cluster.nodes[0].server.peer_message(needy, 1, &bytes, &mut NoWires);
    // The page is read in the next loop iteration.
    let replaced = put_here(&cluster, 2, b"replaced", None);
    let shard = cluster.nodes[0].server.shard();
    let merged = cluster.executor.run(shard.merge_in_state(&replaced.as_ref()));
    let Ok(MergedIn::Applied(lsn)) = merged else { panic!("{merged:?}") };
    cluster.executor.run(shard.wait_visible(lsn)).expect("a disk that works");
    assert!(shard.base(replaced.token).covers(replaced.dot));
    let context = KeyState::of_borrowed(&replaced).expect("a state").context();
    put_here(&cluster, 0, b"newest", Some(&context));

    let page = (0..1_000).find_map(|_| {
        cluster.turn();
        let is_page = |(_, bytes): &&(PeerShard, Vec<u8>)| {
            matches!(PeerMessage::decode(bytes), Ok(PeerMessage::SyncPage { id: 77, .. }))
        };
        cluster.nodes[1].inbox.iter().find(is_page).map(|(_, bytes)| bytes.clone())
    });
    let page = page.expect("an answer");
    let Ok(PeerMessage::SyncPage { records, .. }) = PeerMessage::decode(&page) else {
        panic!("it was one")
    };
    let record = records.iter().next().expect("the key");
    let state = KeyState::of_record(&record).expect("a state");
    let values: Vec<Vec<u8>> = state.siblings().iter().map(|it| it.value.to_vec()).collect();
    assert_eq!(values, [b"newest"]);
    assert!(state.vector().covers(replaced.dot), "{state:?}");
}
