//! What ends a WATCH, how soon, and what waiting costs.

use annulus_net::client_connection::{ClientConnection, Event};
use annulus_net::login::{Login, SECRET_SIZE};
use annulus_net::wire::fields::Version;
use annulus_net::wire::internal::{Watch, WatchKind};

use super::batches::{finalized, keys};
use super::linearizable_batches::with_namespace;
use super::*;
use crate::commands::UserAdd;
use crate::metadata::secret::ClusterSecret;
use crate::metadata::users::{Rights, SecretHash};

pub(super) const REGISTERS: NamespaceId = NamespaceId(8);
const CONNECTION: ConnectionKey = ConnectionKey(1);
/// A few round trips, and far less than the interval of polls.
pub(super) const PROMPT_MS: u64 = 15;

/// The status of a reply, and the version of its value.
type Reply = (Status, Option<Version>);

/// A connection to one node.
pub(super) struct Watcher {
    index: usize,
    wire: ClientConnection,
    namespace: NamespaceId,
    wait_ms: u32,
}

impl Watcher {
    pub(super) fn at(cluster: &mut Cluster, node: u32) -> Watcher {
        Watcher::log_in(cluster, node, &[])
    }

    fn log_in(cluster: &mut Cluster, node: u32, credential: &[u8]) -> Watcher {
        let (hello, mut bytes) = (Hello { credential, ..Hello::default() }, Vec::new());
        let wire = ClientConnection::new(&hello, Instant(u64::MAX), &mut bytes);
        let mut watcher =
            Watcher { index: node as usize - 1, wire, namespace: REGISTERS, wait_ms: 30_000 };
        cluster.nodes[watcher.index].server.accepted(CONNECTION);
        watcher.deliver(cluster, &bytes);
        watcher.replies(cluster, 0);
        watcher
    }

    fn deliver(&self, cluster: &mut Cluster, bytes: &[u8]) {
        let Node { server, outputs, .. } = &mut cluster.nodes[self.index];
        server.received(CONNECTION, bytes, outputs.0.entry(CONNECTION).or_default(), 0);
    }

    fn watch(&mut self, cluster: &mut Cluster, key: &str, version: Option<Version>) {
        self.send(cluster, key, version, WatchKind::Plain);
    }

    /// Returns the ID of the request.
    pub(super) fn send(
        &mut self,
        cluster: &mut Cluster,
        key: &str,
        version: Option<Version>,
        kind: WatchKind,
    ) -> u32 {
        let (namespace, key, wait_ms) = (self.namespace, key.as_bytes(), self.wait_ms);
        let (token, flags) = (Token::of(namespace, key, 3), OperationFlags::default());
        let body = Watch { token, namespace, key, flags, version, wait_ms, kind }.to_vec();
        let (deadline, mut bytes) = (Instant(31_000 * MS), Vec::new());
        let id =
            self.wire.send(Instant(0), deadline, 0, &Outgoing::Changes(&body), &mut bytes).unwrap();
        self.deliver(cluster, &bytes);
        id
    }

    /// Begins a watch that must wait.
    fn wait(&mut self, cluster: &mut Cluster, key: &str, version: Option<Version>) {
        self.watch(cluster, key, version);
        assert_eq!(self.replies(cluster, 50), []);
    }

    /// The replies after this time.
    fn replies(&mut self, cluster: &mut Cluster, millis: u64) -> Vec<Reply> {
        cluster.run(millis * MS);
        let reply = |(_, status, body): (u32, Status, Vec<u8>)| {
            let version = || response::ReadReply::decode(&body).unwrap().values[0].version;
            (status, (status == Status::OK).then(version))
        };
        self.bodies(cluster).into_iter().map(reply).collect()
    }

    /// The replies that have arrived, with the IDs of their requests.
    pub(super) fn bodies(&mut self, cluster: &mut Cluster) -> Vec<(u32, Status, Vec<u8>)> {
        let bytes =
            std::mem::take(cluster.nodes[self.index].outputs.0.entry(CONNECTION).or_default());
        let mut replies = Vec::new();
        let mut visit = |event: Event<'_>| {
            if let Event::Reply(reply) = event {
                replies.push((reply.id, reply.status, reply.body.to_vec()));
            }
        };
        self.wire.receive(&bytes, &mut visit).unwrap();
        replies
    }
}

pub(super) fn put(cluster: &mut Cluster, at: u32, key: &str, ttl: Ttl) -> Option<Version> {
    let Operation::Put(put) = put_of(REGISTERS.0, key, OperationFlags::default()) else {
        unreachable!("it is a put")
    };
    let (status, body) = cluster.operation(at, &Operation::Put(Put { ttl, ..put }));
    assert_eq!(status, Status::OK);
    Some(response::decode_write(&body).unwrap().version)
}

pub(super) fn change_schema(cluster: &mut Cluster, change: impl FnOnce(&mut Schema)) {
    let mut schema = cluster.nodes[0].services.schema();
    change(&mut schema);
    cluster.nodes.iter().for_each(|node| node.services.set(schema.clone()));
    cluster.turn();
}

pub(super) fn gets(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.server.cx.metrics.borrow().counters.gets).sum()
}

fn waiting(cluster: &Cluster) -> usize {
    let count: u64 = cluster.nodes[0].server.namespaces().iter().map(|it| it.watches).sum();
    usize::try_from(count).unwrap()
}

#[test]
fn write_and_expiry_end_a_watch_promptly_on_replicas_and_other_nodes() {
    for nodes in [1, 5] {
        let cluster = &mut with_namespace(finalized(nodes));
        let mut watchers: Vec<_> = (1..=nodes).map(|node| Watcher::at(cluster, node)).collect();
        let mut version = None;
        for ttl in [Ttl::Never, Ttl::Millis(400)] {
            watchers.iter_mut().for_each(|it| it.wait(cluster, "k", version));
            version = put(cluster, 1, "k", ttl);
            cluster.run(PROMPT_MS * MS);
            watchers
                .iter_mut()
                .for_each(|it| assert_eq!(it.replies(cluster, 0), [(Status::OK, version)]));
        }
        watchers.iter_mut().for_each(|it| it.watch(cluster, "k", version));
        assert_eq!(watchers[0].replies(cluster, 360), []);
        cluster.run(40 * MS);
        watchers
            .iter_mut()
            .for_each(|it| assert_eq!(it.replies(cluster, 0), [(Status::NOT_FOUND, None)]));
    }
}

#[test]
fn watch_returns_another_version_at_once_and_the_same_one_after_its_wait() {
    let cluster = &mut with_namespace(finalized(3));
    let (mut watcher, version) = (Watcher::at(cluster, 1), put(cluster, 1, "k", Ttl::Never));
    watcher.wait_ms = 200;
    watcher.wait(cluster, "k", version);
    watcher.watch(cluster, "k", None);
    assert_eq!(watcher.replies(cluster, PROMPT_MS), [(Status::OK, version)]);
    assert_eq!(watcher.replies(cluster, 120), []);
    assert_eq!(watcher.replies(cluster, 30), [(Status::OK, version)]);
}

#[test]
fn watch_finds_a_write_that_its_replica_has_missed_in_any_format_version() {
    for cluster in [finalized(3), Cluster::new(3)] {
        let cluster = &mut with_namespace(cluster);
        let (mut watcher, key) =
            (Watcher::at(cluster, 1), cluster.key_with_first_replica(REGISTERS, 2));
        watcher.wait(cluster, &key, None);
        (cluster.lossy, cluster.isolated) = (Some(Lane::Background), [1].into());
        let version = put(cluster, 2, &key, Ttl::Never);
        assert_eq!(watcher.replies(cluster, 50), []);
        cluster.isolated.clear();
        assert_eq!(watcher.replies(cluster, 1_000), [(Status::OK, version)]);
    }
}

#[test]
fn watch_outlasts_a_minority_and_fails_without_a_majority() {
    let cluster = &mut with_namespace(finalized(3));
    let mut watcher = Watcher::at(cluster, 1);
    watcher.wait(cluster, "k", None);
    cluster.cut_off(2);
    assert_eq!(watcher.replies(cluster, 2_000), []);
    cluster.paused = Some(3);
    assert_eq!(watcher.replies(cluster, 4_200), [(Status::UNAVAILABLE, None)]);
}

#[test]
fn waiters_share_their_reads_and_cause_none_while_other_keys_change() {
    let cluster = &mut with_namespace(finalized(3));
    let mut watcher = Watcher::at(cluster, 1);
    (0..100).for_each(|_| watcher.watch(cluster, "k", None));
    assert_eq!(watcher.replies(cluster, 50), []);
    let before = gets(cluster);
    keys(20).iter().for_each(|key| _ = put(cluster, 1, key, Ttl::Never));
    assert_eq!(watcher.replies(cluster, 2_500), []);
    assert_eq!((gets(cluster), waiting(cluster)), (before, 100));
    assert_eq!(cluster.nodes[0].server.load().1, 0);
    let version = put(cluster, 1, "k", Ttl::Never);
    assert_eq!(watcher.replies(cluster, PROMPT_MS), [(Status::OK, version); 100]);
    assert!(gets(cluster) <= 5, "{}", gets(cluster));
}

#[test]
fn waiters_are_limited_and_end_with_their_connection() {
    let cluster = &mut with_namespace(finalized(1));
    let mut watcher = Watcher::at(cluster, 1);
    (0..120).for_each(|it| watcher.watch(cluster, &format!("{it:04000}"), None));
    let refused = watcher.replies(cluster, 50);
    assert_eq!(refused, vec![(Status::BUSY, None); 120 - waiting(cluster)]);
    assert!((1..20).contains(&refused.len()), "{refused:?}");
    put(cluster, 1, "k", Ttl::Never);
    cluster.nodes[0].server.closed(CONNECTION);
    cluster.run(1_100 * MS);
    let server = &cluster.nodes[0].server;
    assert!(server.connections.watches.is_none() && server.cx.memory().charged() == 0);
}

#[test]
fn truncation_drop_and_drain_end_a_watch() {
    for status in [Status::NOT_FOUND, Status::NO_NAMESPACE, Status::SHUTTING_DOWN] {
        let cluster = &mut with_namespace(finalized(3));
        let (mut watcher, version) = (Watcher::at(cluster, 1), put(cluster, 1, "k", Ttl::Never));
        watcher.wait(cluster, "k", version);
        let Node { server, outputs, .. } = &mut cluster.nodes[0];
        match status {
            Status::NOT_FOUND => change_schema(cluster, |it| it.truncate("registers").unwrap()),
            Status::NO_NAMESPACE => change_schema(cluster, |it| _ = it.drop("registers").unwrap()),
            _ => server.drain(outputs),
        }
        assert_eq!(watcher.replies(cluster, 50), [(status, None)]);
    }
}

#[test]
fn watch_requires_the_read_permission_until_it_is_answered() {
    let cluster = &mut with_namespace(finalized(1));
    let login = Login {
        name: "app".into(),
        secret: [7; SECRET_SIZE],
        addresses: Vec::new(),
        authority: None,
    };
    let user = Command::UserAdd(UserAdd {
        name: login.name.clone(),
        secret_sha256: annulus_net::hex::encode(&SecretHash::of(&login.secret).0),
        cluster: Vec::new(),
        namespaces: [("registers".into(), vec!["read".into()])].into(),
        for_ms: 0,
        added_us: 0,
    });
    change_schema(cluster, |schema| {
        schema.add_secret(ClusterSecret([9; 32]));
        *schema = SchemaChange::Namespaces(user)
            .apply(schema, Compression::None)
            .unwrap()
            .changed
            .unwrap();
    });
    let mut watcher = Watcher::log_in(cluster, 1, &login.credential());
    watcher.send(cluster, "k", None, WatchKind::Queue { waiter: 1, waited_us: 0 });
    assert_eq!(watcher.replies(cluster, 0), [(Status::DENIED, None)], "a lock needs `write` too");
    watcher.wait(cluster, "k", None);
    change_schema(cluster, |it| it.set_user_rights("app", Rights::default()).unwrap());
    assert_eq!(watcher.replies(cluster, 0), [(Status::DENIED, None)]);
    watcher.watch(cluster, "k", None);
    assert_eq!(watcher.replies(cluster, 0), [(Status::DENIED, None)]);
}

#[test]
fn watch_is_refused_beyond_its_quota_and_in_other_modes() {
    let cluster = &mut with_namespace(finalized(1));
    let quota =
        crate::metadata::namespaces::Quota { requests_per_second: 10, ..Default::default() };
    change_schema(cluster, |it| it.set_quota("registers", quota.into()).unwrap());
    cluster.run(1_000 * MS);
    let mut watcher = Watcher::at(cluster, 1);
    (0..50).for_each(|_| watcher.watch(cluster, "k", None));
    assert!((1..25).contains(&waiting(cluster)), "{}", waiting(cluster));
    assert_eq!(
        watcher.replies(cluster, 0),
        vec![(Status::RATE_LIMITED, None); 50 - waiting(cluster)]
    );
    watcher.namespace = NamespaceId(0);
    watcher.watch(cluster, "k", None);
    assert_eq!(watcher.replies(cluster, 0), [(Status::BAD_REQUEST, None)]);
}

#[test]
fn replies_to_many_waiters_stay_within_the_memory_for_replies() {
    let cluster = &mut with_namespace(finalized(1));
    let mut watcher = Watcher::at(cluster, 1);
    (0..1_000).for_each(|_| watcher.watch(cluster, "k", None));
    assert_eq!(watcher.replies(cluster, 50), []);
    let Operation::Put(put) = put_of(REGISTERS.0, "k", OperationFlags::default()) else {
        unreachable!("it is a put")
    };
    cluster.operation(1, &Operation::Put(Put { value: [7; 10_000][..].into(), ..put }));
    cluster.run(PROMPT_MS * MS);
    let Node { server, outputs, .. } = &cluster.nodes[0];
    assert!(outputs.0[&CONNECTION].len() < 2 * server.cx.memory().total());
    assert_eq!(watcher.replies(cluster, 0).len(), 1_000);
}

#[test]
fn watch_with_the_id_from_before_a_truncation_finds_later_writes() {
    let cluster = &mut with_namespace(finalized(3));
    let mut watcher = Watcher::at(cluster, 1);
    change_schema(cluster, |it| it.truncate("registers").unwrap());
    watcher.wait(cluster, "k", None);
    let id = cluster.nodes[0].server.cx.schema.current_id(REGISTERS);
    assert_eq!(cluster.put(2, id.0, "k", OperationFlags::default()).0, Status::OK);
    assert!(matches!(watcher.replies(cluster, PROMPT_MS)[..], [(Status::OK, _)]));
}

#[test]
fn unchanged_reply_omits_the_value_and_a_cancelled_watch_ends_at_once() {
    let cluster = &mut with_namespace(finalized(3));
    let (mut watcher, version) = (Watcher::at(cluster, 1), put(cluster, 1, "k", Ttl::Never));
    watcher.wait_ms = 100;
    let sizes = [(None, 1), (version, 2)].map(|(version, waiter)| {
        watcher.send(cluster, "k", version, WatchKind::Change { waiter });
        cluster.run(150 * MS);
        response::ReadReply::decode(&watcher.bodies(cluster)[0].2).unwrap().values[0].value.len()
    });
    assert!(sizes[0] > 0 && sizes[1] == 0, "{sizes:?}");
    watcher.send(cluster, "k", version, WatchKind::Change { waiter: 3 });
    watcher.send(cluster, "k", None, WatchKind::Cancel { waiter: 3 });
    cluster.run(2 * MS);
    let statuses: Vec<Status> = watcher.bodies(cluster).iter().map(|it| it.1).collect();
    assert_eq!((statuses, waiting(cluster)), (vec![Status::OK, Status::EXPIRED], 0));
}

#[test]
fn full_table_is_shared_among_namespaces_and_has_room_for_locks() {
    let cluster = &mut with_namespace(finalized(1));
    let settings = Settings { mode: Some(namespaces::Mode::Linearizable), ..Settings::default() };
    let other = cluster.create(1, "other", settings).1["id"].as_u64().unwrap();
    let (mut watcher, version) = (Watcher::at(cluster, 1), put(cluster, 1, "lock", Ttl::Never));
    for namespace in [REGISTERS, NamespaceId(other.try_into().unwrap())] {
        watcher.namespace = namespace;
        (0..150).for_each(|it| watcher.watch(cluster, &format!("{it:04000}"), None));
        assert!(watcher.replies(cluster, 50).iter().all(|it| it.0 == Status::BUSY));
    }
    let rows = cluster.nodes[0].server.namespaces();
    let counts: Vec<u64> = rows.iter().map(|it| it.watches).filter(|it| *it > 0).collect();
    assert!(counts[0] > 30 && counts[0].abs_diff(counts[1]) <= 2, "{counts:?}");
    watcher.namespace = REGISTERS;
    let id = watcher.send(cluster, "lock", version, WatchKind::Queue { waiter: 1, waited_us: 0 });
    cluster.run(50 * MS);
    assert!(watcher.bodies(cluster).iter().all(|it| it.0 != id));
}
