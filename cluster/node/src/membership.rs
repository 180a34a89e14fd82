//! The members of the cluster and what they agree on.
//!
//! ```text
//! gossip, clock        which nodes are alive, and how far their clocks differ
//! pledge               whether a node may have the only copy of a write
//! conditions           the input of the cluster's health
//! consensus, settings  decide and spread the schema and the topology
//! truncation           switches the nodes to a namespace's new ID
//! rebalance            partitions that move, split, or lose a replica for good
//! ```

pub(crate) mod clock;
pub(crate) mod conditions;
pub(crate) mod consensus;
pub(crate) mod gossip;
mod pledge;
pub(crate) mod rebalance;
pub(crate) mod settings;
pub(crate) mod truncation;

use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_cluster::Topology;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::rebalance::plan::Rules;
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;

use crate::commands::error::AdminError;
use crate::context::Context;
use crate::context::admin::AcceptorError;
use crate::context::done::{Service, ServiceResult};
use crate::forward::Forwards;
use crate::membership::consensus::{Changed, Registers};
use crate::membership::rebalance::moves::Moves;
use crate::membership::truncation::{SwitchReply, note_switch_reply};
use crate::metadata::member_commands::LocationReport;

/// The result of a task of these services.
pub(crate) enum MembershipResult {
    /// The locations of all members, by ID; `None` if some did not reply.
    Places(Option<BTreeMap<u32, LocationReport>>),
    /// The register of namespaces has completed a change.
    Changed(Changed),
    /// A node has replied to a schema that truncates namespaces, or has failed to.
    Switched(SwitchReply),
    /// This node's vote on a register for another node, or why there is none.
    Voted { from: PeerShard, vote: Result<Vec<u8>, AcceptorError> },
    /// Whether this node has acceptor state for the register of namespaces.
    Recalled(Result<bool, AcceptorError>),
    /// Another node's newer schema was adopted, or could not be.
    Adopted(Result<(), AdminError>),
}

impl ServiceResult for MembershipResult {
    const SERVICE: Service = Service::Membership;
}

impl MembershipResult {
    pub(crate) fn finish<D: Disk, R: Runtime>(
        self,
        cx: &mut Context<D, R>,
        registers: &mut Registers,
        moves: &mut Moves,
        forwards: &mut Forwards,
    ) {
        match self {
            Self::Places(known) => moves.places_known(cx, registers, known),
            Self::Changed(change) => registers.changed(cx, forwards, change),
            Self::Switched(reply) => note_switch_reply(cx, reply),
            Self::Voted { from, vote } => registers.voted(cx, from, vote),
            Self::Recalled(has_word) => registers.recalled(cx, has_word),
            Self::Adopted(Ok(())) => {}
            Self::Adopted(Err(error)) => {
                let what = error.to_string();
                // Filters select this line by its released target.
                tracing::warn!(target: "annulus_node::event_loop::done", what, "cannot apply the schema from another node");
            }
        }
    }
}

/// Cluster configuration of a shard server.
#[derive(Clone, Debug)]
pub struct ReplicationOptions {
    /// Members and placement.
    pub topology: Rc<Topology>,
    /// Boot epoch: counts the starts of this node, so that peers can tell them apart.
    pub life: u64,
    /// Hint quota of this shard: most bytes of records kept for partitions that it is no replica of.
    pub room_bytes_max: u64,
    /// Rules by which partitions move: all of them, except in tests that show what each is for.
    pub rules: Rules,
    /// Nanoseconds that a node must be down before it is removed; `None`: it is never removed.
    pub replace_after: Option<u64>,
    /// Whether timestamps of other nodes are followed when they run far ahead of the clock: always, except
    /// in a test that shows why.
    pub follows_stamps: bool,
}
