//! What simulated drivers need from the cluster: the partition map, a place in the histories, and time to run.
//!
//! Invariant: a call is one event of its history, however many attempts it takes.

use std::task::{Context, Poll};

use annulus_client::internal::Answer;
use annulus_engine::model::{Instant, OriginId, PlacementGroup, Token};
use annulus_net::wire::Operation;
use annulus_net::wire::hello::Replica;
use futures_util::FutureExt as _;

use super::SimCluster;
use super::history_log::{OwnedRequest, PendingCall, key_name};
use super::options::data_centre;
use crate::calls::PlannedCall;
use crate::workload::HASH_SEED;

/// The map that a server would send in its HELLO reply.
pub(crate) struct ClientMap {
    partition_bits: u32,
    /// By partition.
    replicas: Vec<Vec<Replica>>,
    /// By node.
    pub(crate) shard_counts: Vec<u32>,
}

/// A call whose start is in the history.
pub(crate) struct RecordedCall {
    call: PendingCall,
    request: OwnedRequest,
}

impl ClientMap {
    pub(crate) fn replicas(&self, token: Token) -> &[Replica] {
        &self.replicas[token.partition(self.partition_bits).0 as usize]
    }

    /// Keeps only the replicas in the data centre of this node, in a cluster of two.
    pub(crate) fn near(mut self, node: u32) -> ClientMap {
        let is_near = |it: &Replica| data_centre(it.node.0 - 1, 2) == data_centre(node, 2);
        self.replicas.iter_mut().for_each(|replicas| replicas.retain(is_near));
        self
    }

    pub(crate) fn first_replica(&self, plan: &PlannedCall) -> Replica {
        self.replicas(Token::of(plan.namespace, &key_name(plan.namespace, plan.key), HASH_SEED))[0]
    }
}

impl RecordedCall {
    pub(crate) fn operation(&self) -> Operation<'_> {
        self.request.operation()
    }
}

impl SimCluster {
    /// The present map of the first node, which must be running.
    pub(crate) fn client_map(&self) -> ClientMap {
        let server = self.nodes[0].hosts[0].server().expect("the first node runs");
        let (topology, partitioning) = (server.topology(), server.map().partitioning());
        let partition_bits = server.map().partition_bits();
        let shard_counts = self.common.shard_counts[..topology.nodes().len()].to_vec();
        let mut replicas = vec![Vec::new(); 1 << partition_bits];
        let groups =
            PlacementGroup::all().filter(|it| topology.placement_groups().get(*it).is_some());
        for partition in groups.flat_map(|group| partitioning.partitions_of(group)) {
            for node in topology.replicas(partition) {
                let shard = partitioning.shard_of(partition, shard_counts[node.0 as usize - 1]);
                replicas[partition.0 as usize].push(Replica { node: OriginId(node.0), shard });
            }
        }
        ClientMap { partition_bits, replicas, shard_counts }
    }

    pub(crate) fn record_start(
        &mut self,
        client: u32,
        node: u32,
        plan: &PlannedCall,
    ) -> RecordedCall {
        let (call, request) = self.history_log.begin(self.now(), client, node, plan, None);
        RecordedCall { call, request }
    }

    pub(crate) fn record_end(&mut self, recorded: &RecordedCall, at: Instant, answer: &Answer) {
        self.history_log.end(&recorded.call, at, answer.status, &answer.body);
    }

    /// Runs the cluster until this time, with scripted clients that may continue afterwards.
    pub(crate) fn poll_scripted(&mut self, until: Instant, mut poll: impl FnMut(&mut Context<'_>)) {
        let scripted = self.scripted();
        // The clients are not polled at the end, because their timers would prolong the run.
        self.run_scripted(vec![Box::pin(std::future::poll_fn(|context| {
            if scripted.sleep(until.nanos_since(scripted.now())).now_or_never().is_some() {
                return Poll::Ready(());
            }
            poll(context);
            Poll::Pending
        }))]);
    }
}
