//! The arguments of `backup.load`, with which a node loads its share of a restore from its own `backup` target.
//!
//! ```text
//! plan -> poll ... -> prepare -> poll ... -> write -> poll ...
//! ```
//!
//! Invariant: no request names a target or contains a key. Every step returns at once, with the node's progress.

use serde::{Deserialize, Serialize};

/// Arguments of `backup.load`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadRequest {
    /// The node that the request is meant for; any other node refuses it.
    pub node: u32,
    /// Identifies the restore.
    pub name: String,
    /// What to do.
    #[serde(flatten)]
    pub step: LoadStep,
}

/// A step of `backup.load`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "lowercase")]
pub enum LoadStep {
    /// Plans the restore from the node's own target.
    Plan(LoadPlan),
    /// Reads what is needed to merge one of several equal parts of the ring.
    Prepare {
        /// The part, from 0.
        index: u16,
        /// The number of parts.
        count: u16,
    },
    /// Writes the keys of that part.
    Write(LoadOrder),
    /// Only lets the node continue.
    Poll,
}

/// What is restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadPlan {
    /// The name of the backup.
    pub backup: String,
    /// The state to restore.
    pub at: LoadPoint,
    /// The namespaces of the backup, and their names in the cluster.
    pub namespaces: Vec<(String, String)>,
    /// A hash of the sender's plan. The node refuses if its own plan has another one.
    pub digest: String,
}

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LoadPoint {
    /// That of the backup itself.
    Backup,
    /// That at this time, in microseconds since 2024.
    Time(u64),
    /// That at the end of the archive.
    Latest,
}

/// How the namespaces are filled. Their names are those in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadOrder {
    /// The value of the restore's markers. The node writes only to namespaces that have it.
    pub marker: String,
    /// The namespaces that may already contain some of the keys.
    pub resumed: Vec<String>,
    /// The namespaces that an interrupted restore has completed. Their keys are only counted.
    pub complete: Vec<String>,
}
