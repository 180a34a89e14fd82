//! Chooses nodes for a request, by the table of peers and by the state of this shard's own disk.

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::Token;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::SpaceLevel;

use crate::context::Context;
use crate::health::abilities::{
    ANSWERS, Abilities, CAUGHT_UP, FAULTLESS, HAS_SPACE, TAKES_FORWARDS, TIMELY, TRUSTED, UNSTALLED,
};
use crate::health::{Fault, Faults};
use crate::peers::taken_by;

impl<D: Disk, R: Runtime> Context<D, R> {
    /// Whether a node, which may be this one, has all these abilities for a key. Without a token, a fault of any of its
    /// drives counts.
    #[inline]
    pub(crate) fn can(&self, node: NodeId, needed: Abilities, token: Option<Token>) -> bool {
        (needed & FAULTLESS == 0
            || self.all_can(needed & FAULTLESS)
            || self.lacks(node, token) & needed == 0)
            && (needed & !FAULTLESS == 0
                || self.network.peers.is_in_contact(self.now, node, needed))
    }

    /// Whether no fault takes one of these abilities from any node, so that a request need not check its replicas.
    #[inline]
    pub(crate) fn all_can(&self, needed: Abilities) -> bool {
        debug_assert_eq!(needed & !FAULTLESS, 0, "only faults are summarized");
        (self.network.peers.lacks | self.own_disk_lacks()) & needed == 0
    }

    /// The first of the other replicas that is not suspected and can take over a request that needs these abilities.
    /// Silent ones come last.
    pub(crate) fn best(
        &self,
        replicas: &[NodeId],
        needed: Abilities,
        token: Token,
    ) -> Option<NodeId> {
        let others = replicas.iter().copied().filter(|it| *it != self.network.topology.own());
        let able =
            others.filter(|it| self.can(*it, needed | TRUSTED | TAKES_FORWARDS, Some(token)));
        able.min_by_key(|it| !self.can(*it, ANSWERS | TIMELY, None))
    }

    /// The faults that a node has reported for the drive of a key.
    pub(crate) fn reported_faults(&self, node: NodeId, token: Token) -> Faults {
        let faults = self.network.peers.faults_of(node);
        faults.of_token(self.network.topology.partitioning(), token)
    }

    /// Whether this shard refuses new data.
    #[inline]
    pub(crate) fn is_disk_full(&self) -> bool {
        self.store.space_level() >= SpaceLevel::RefuseData
    }

    /// Whether this shard has [`Fault::Behind`].
    #[inline]
    pub(crate) fn is_catching_up(&self) -> bool {
        self.watched.serving.is_behind && !self.is_disk_full()
    }

    #[cold]
    fn lacks(&self, node: NodeId, token: Option<Token>) -> Abilities {
        let reported = match (self.network.peers.lacks_of(node), token) {
            // A stalled drive fills the request window of its whole node, whose other drives then miss writes too.
            (lacks @ 1.., Some(token)) if lacks & UNSTALLED == 0 => {
                taken_by(self.reported_faults(node, token))
            }
            (lacks, _) => lacks,
        };
        match node == self.network.topology.own() {
            true => reported & !(HAS_SPACE | CAUGHT_UP) | self.own_disk_lacks(),
            false => reported,
        }
    }

    /// This shard knows the state of its disk sooner than gossip does.
    #[inline]
    fn own_disk_lacks(&self) -> Abilities {
        let faults = Faults::default()
            .with(Fault::DiskFailed, self.store.is_poisoned())
            .with(Fault::DiskFull, self.is_disk_full())
            .with(Fault::Behind, self.is_catching_up());
        if faults == Faults::default() { 0 } else { taken_by(faults) }
    }
}
