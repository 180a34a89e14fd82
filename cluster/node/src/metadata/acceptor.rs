//! The acceptor state of this node for replicated registers, and the `REGISTERS` file that stores it.
//!
//! Invariant: a reply is sent only when the state that it rests on is durable; a state that could not be
//! written is discarded, and no reply has shown it. A new directory has no acceptor state, and so no vote:
//! the node may have had one and lost its disk. It begins with what the other metadata replicas report
//! (`annulus_cluster::consensus::recall`). Off the hot path.

mod file;

use std::collections::BTreeMap;
use std::path::Path;

use annulus_cluster::NodeId;
use annulus_cluster::consensus::{
    AcceptResult, Acceptor, Ballot, PrepareResult, RegisterId, State, Vote,
};
use annulus_cluster::message::PeerMessage;
use annulus_engine::disk::Disk;
use annulus_engine::model::WallMicros;

use crate::metadata::namespaces::Schema;

/// The file, in the data directory.
pub const FILE_NAME: &str = "REGISTERS";

/// Why there is no vote. The state is unchanged; the file may hold a newer one, which no reply has shown.
#[derive(Debug, thiserror::Error)]
pub enum NoVote {
    /// The request is not valid for a node of this cluster.
    #[error("{0}")]
    Refused(&'static str),
    /// The state could not be made durable.
    #[error(transparent)]
    Disk(#[from] annulus_engine::Error),
}

/// The acceptor state of this node, by register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registers {
    node: NodeId,
    acceptors: BTreeMap<RegisterId, Acceptor>,
}

impl Registers {
    /// A node that has promised and accepted nothing.
    #[must_use]
    pub fn new(node: NodeId) -> Registers {
        Registers { node, acceptors: BTreeMap::new() }
    }

    /// The acceptor state of each known register.
    pub fn iter(&self) -> impl Iterator<Item = (RegisterId, &Acceptor)> {
        self.acceptors.iter().map(|(register, acceptor)| (*register, acceptor))
    }

    /// The acceptor state of a register; `None` if there is none.
    #[must_use]
    pub fn acceptor(&self, register: RegisterId) -> Option<&Acceptor> {
        self.acceptors.get(&register)
    }

    /// Begins a register with this acceptor state, if one is given and there is none. Returns whether there
    /// is one then, durable in `dir`.
    ///
    /// # Errors
    /// [`NoVote`]; there is no acceptor state.
    pub async fn recall<D: Disk>(
        &mut self,
        disk: &D,
        dir: &Path,
        register: RegisterId,
        word: Option<Acceptor>,
    ) -> Result<bool, NoVote> {
        if let Some(word) = word
            && !self.acceptors.contains_key(&register)
        {
            check(register, &word.state).map_err(NoVote::Refused)?;
            self.keep(disk, dir, register, word).await?;
        }
        Ok(self.acceptors.contains_key(&register))
    }

    async fn keep<D: Disk>(
        &mut self,
        disk: &D,
        dir: &Path,
        register: RegisterId,
        word: Acceptor,
    ) -> Result<(), NoVote> {
        let mut next = self.clone();
        next.acceptors.insert(register, word);
        next.save(disk, dir).await?;
        *self = next;
        Ok(())
    }

    /// Replies to PREPARE or ACCEPT, once the state that the reply rests on is durable in `dir`. A node
    /// without acceptor state refuses, with ballot zero.
    ///
    /// # Errors
    /// [`NoVote`].
    pub async fn vote<D: Disk>(
        &mut self,
        disk: &D,
        dir: &Path,
        wall: WallMicros,
        request: &[u8],
    ) -> Result<Vec<u8>, NoVote> {
        let request = PeerMessage::decode(request).map_err(|it| NoVote::Refused(it.0))?;
        let (PeerMessage::Prepare { register, .. } | PeerMessage::Accept { register, .. }) =
            request
        else {
            return Err(NoVote::Refused("the request is neither PREPARE nor ACCEPT"));
        };
        if register != RegisterId::NAMESPACES {
            return Err(NoVote::Refused("there is no such register"));
        }
        let acceptor = self.acceptors.get(&register);
        let (answer, durable_first) = match request {
            PeerMessage::Prepare { ballot, .. } => {
                let vote = acceptor.map(|acceptor| acceptor.handle_prepare(wall, ballot));
                let none = Vote::at_once(PrepareResult::Conflict(Ballot::ZERO));
                let Vote { answer: result, durable_first } = vote.unwrap_or(none);
                (PeerMessage::Promise { register, ballot, result }, durable_first)
            }
            PeerMessage::Accept { ballot, next, state, .. } => {
                check(register, &state).map_err(NoVote::Refused)?;
                let vote = acceptor.map(|it| it.handle_accept(wall, ballot, next, &state));
                let none = Vote::at_once(AcceptResult::Conflict(Ballot::ZERO));
                let Vote { answer: result, durable_first } = vote.unwrap_or(none);
                (PeerMessage::Accepted { register, ballot, result }, durable_first)
            }
            _ => return Err(NoVote::Refused("the request is neither PREPARE nor ACCEPT")),
        };
        if let Some(durable) = durable_first {
            debug_assert!(
                acceptor.is_some_and(|it| it.promised <= durable.promised),
                "a promise is never taken back"
            );
            self.keep(disk, dir, register, durable).await?;
        }
        let mut bytes = Vec::new();
        answer.encode(&mut bytes);
        Ok(bytes)
    }
}

/// Encodes a schema as a state of the register.
#[must_use]
pub fn state_of(schema: &Schema) -> State {
    State { version: schema.epoch(), recent: Vec::new(), value: schema.encode() }
}

/// Decodes the schema in a state of the register; `None` if it holds none.
#[must_use]
pub fn schema_of(state: &State) -> Option<Schema> {
    let schema = Schema::decode(&state.value, Path::new(FILE_NAME)).ok()?;
    (schema.epoch() == state.version && schema.encode() == state.value).then_some(schema)
}

/// Returns the first rule that a state of a register breaks.
fn check(register: RegisterId, state: &State) -> Result<(), &'static str> {
    match register {
        RegisterId::NAMESPACES if schema_of(state).is_some() => Ok(()),
        RegisterId::NAMESPACES => Err("the proposed metadata is not a valid schema"),
        _ => Err("there is no such register"),
    }
}

#[cfg(test)]
mod tests;
