//! The commands between nodes that serve Redis clients: options and scripts. The mode of a new database follows from the
//! options.
//!
//! Invariant: the mode depends on the set of the nodes' options, not on which node evaluates them.

use serde::{Deserialize, Serialize};

use crate::metadata::namespaces::Mode;

/// Between nodes only: requests the [`RedisOptions`]; no arguments. Earlier releases reply that they do not support it.
pub(crate) const REDIS_OPTIONS: &str = "members.redis";

/// Between nodes only: a [`ScriptRequest`]. The reply is a [`SharedScript`] or `null`.
pub(crate) const REDIS_SCRIPTS: &str = "members.scripts";

/// What a node requests of another node's cache of Redis scripts.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ScriptRequest {
    /// Adds a script.
    Load(SharedScript),
    /// Returns the script with this hexadecimal digest.
    Find(String),
    /// Removes all scripts.
    Flush,
}

/// A Redis script on its way to another node.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedScript {
    pub(crate) text_base64: String,
    /// Whether it comes from SCRIPT LOAD rather than from EVAL.
    pub(crate) is_loaded: bool,
}

/// The options of one node that affect the Redis clients of other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RedisOptions {
    /// `redis-mode`; `None` is `auto`.
    pub(crate) mode: Option<Mode>,
    /// Whether `durability` is `sync`. Nodes of format version 6 require this field.
    pub(crate) is_synced: bool,
    /// The port of `redis-cluster-listen`.
    pub(crate) cluster_port: Option<u16>,
}

/// The options of one node that affect only its own Redis clients.
#[derive(Clone, Copy, Debug, Default)]
pub struct RedisBehaviour {
    /// `redis-strict-multi`.
    pub is_multi_strict: bool,
    /// `redis-tracking` is false.
    pub refuses_tracking: bool,
    /// `redis-cluster-redirect` is false.
    pub never_redirects: bool,
    /// `redis-cluster-own-slots`.
    pub lists_own_slots: bool,
}

/// The mode of a new database: `lww` only if a node is configured so, and none as linearizable.
pub(crate) fn database_mode(nodes: &[RedisOptions]) -> Mode {
    let is_configured = |mode: &Mode| nodes.iter().any(|it| it.mode == Some(*mode));
    [Mode::Linearizable, Mode::Lww].into_iter().find(is_configured).unwrap_or(Mode::Linearizable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_mode_is_the_same_in_any_order_of_the_nodes() {
        let node = |mode| RedisOptions { mode, ..RedisOptions::default() };
        let (exact, lww) = (Mode::Linearizable, Mode::Lww);
        for (one, other, expected) in
            [(None, None, exact), (Some(lww), None, lww), (Some(exact), Some(lww), exact)]
        {
            for nodes in [[one, other], [other, one]] {
                assert_eq!(database_mode(&nodes.map(node)), expected, "{nodes:?}");
            }
        }
    }
}
