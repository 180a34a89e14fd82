//! One namespace: its settings, their defaults, and the rules for changing them.
//!
//! Rules that involve other namespaces or the members are checked by the schema.

use std::collections::BTreeMap;

use annulus_cluster::Copies;
use annulus_engine::model::NamespaceId;
use annulus_engine::model::limits::TTL_MS_MAX;
use serde::{Deserialize, Serialize};

use crate::metadata::compression::Compression;
use crate::metadata::namespaces::{DATA_CENTRES_MAX, Level, NAME_SIZE_MAX, REPLICAS_MAX, Refusal};

/// How a namespace handles concurrent versions of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum Mode {
    /// Last write wins: of concurrent writes, the one with the greatest version is kept.
    Lww = 1,
    /// Concurrent values are all kept, until a write with the context of a read replaces them.
    Siblings = 2,
    /// Each key behaves like a single copy, so conditions are exact.
    Linearizable = 3,
}

/// Preference when replicas cannot reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum Availability {
    /// Let other nodes accept writes in place of unreachable replicas, and reconcile later.
    Ap = 1,
    /// Refuse requests when too few replicas can be reached.
    Cp = 2,
}

/// One namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Namespace {
    /// The number under which its records are stored. Never reused; truncation changes it.
    #[serde(serialize_with = "serialize_id")]
    pub id: NamespaceId,
    /// Name: letters, digits, `-`, `_`, `.`.
    pub name: String,
    /// Replicas of each record, if the cluster has as many nodes.
    pub n: u8,
    /// Replicas that must acknowledge a write, unless the request sets a level.
    pub w: Level,
    /// Replicas that must reply to a read, unless the request sets a level.
    pub r: Level,
    /// How concurrent versions are handled.
    pub mode: Mode,
    /// Behaviour during a network partition.
    pub availability: Availability,
    /// Compression of its blocks.
    pub compression: Compression,
    /// Default time to live of records, in milliseconds; 0: they never expire.
    pub ttl_ms: u64,
    /// Replicas per data centre; if empty, `n` is spread over all.
    pub dc: BTreeMap<String, u8>,
}

impl Namespace {
    /// Its settings, to make another like it.
    #[must_use]
    pub fn settings(&self) -> Settings {
        Settings {
            n: Some(self.n),
            w: Some(self.w),
            r: Some(self.r),
            mode: Some(self.mode),
            availability: Some(self.availability),
            compression: Some(self.compression),
            ttl_ms: Some(self.ttl_ms),
            dc: Some(self.dc.clone()),
        }
    }

    /// The number and placement of its replicas.
    #[inline]
    #[must_use]
    pub fn copies(&self) -> Copies {
        Copies { n: self.n, by_dc: self.dc.clone() }
    }
}

fn serialize_id<S: serde::Serializer>(id: &NamespaceId, s: S) -> Result<S::Ok, S::Error> {
    s.serialize_u32(id.0)
}

/// The settings to change; an absent one keeps its value, or its default in a new namespace. Also the format
/// between `annulus ns` and the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[expect(missing_docs, reason = "each field is documented in Namespace")]
pub struct Settings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub n: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub w: Option<Level>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub r: Option<Level>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub availability: Option<Availability>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dc: Option<BTreeMap<String, u8>>,
}

pub(super) fn fresh(id: NamespaceId, name: &str) -> Namespace {
    Namespace {
        id,
        name: name.to_owned(),
        n: 3,
        w: Level::Quorum,
        r: Level::Quorum,
        mode: Mode::Lww,
        availability: Availability::Ap,
        compression: Compression::Lz4,
        ttl_ms: 0,
        dc: BTreeMap::new(),
    }
}

pub(super) fn check_name(what: &str, name: &str) -> Result<(), Refusal> {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
    if (1..=NAME_SIZE_MAX).contains(&name.len()) && name.bytes().all(plain) {
        return Ok(());
    }
    Err(Refusal::Invalid(format!(
        "invalid {what} name `{}`: expected 1 to {NAME_SIZE_MAX} letters, digits, `-`, `_` or `.`",
        name.escape_debug()
    )))
}

/// Applies settings to a namespace, if the result is valid.
pub(super) fn changed(mut namespace: Namespace, settings: &Settings) -> Result<Namespace, Refusal> {
    if let Some(dc) = &settings.dc {
        let is_new = dc.len() > 1 && namespace.dc.len() <= 1;
        if is_new && settings.mode.unwrap_or(namespace.mode) != Mode::Linearizable {
            // The default level does not wait for other data centres.
            for level in [&mut namespace.w, &mut namespace.r] {
                if *level == Level::Quorum {
                    *level = Level::Local;
                }
            }
        }
        namespace.dc.clone_from(dc);
        // The number of replicas is the sum over the data centres, unless it is set too.
        if !dc.is_empty() && settings.n.is_none() {
            let sum = dc.values().try_fold(0u8, |sum, copies| sum.checked_add(*copies));
            namespace.n = sum.unwrap_or(u8::MAX);
        }
    }
    namespace.n = settings.n.unwrap_or(namespace.n);
    namespace.w = settings.w.unwrap_or(namespace.w);
    namespace.r = settings.r.unwrap_or(namespace.r);
    namespace.mode = settings.mode.unwrap_or(namespace.mode);
    namespace.availability = settings.availability.unwrap_or(namespace.availability);
    namespace.compression = settings.compression.unwrap_or(namespace.compression);
    namespace.ttl_ms = settings.ttl_ms.unwrap_or(namespace.ttl_ms);
    check(&namespace)?;
    Ok(namespace)
}

/// Returns the first rule that a namespace breaks. Also used to check files.
pub(super) fn check(namespace: &Namespace) -> Result<(), Refusal> {
    let invalid = |what: String| Err(Refusal::Invalid(what));
    check_name("namespace", &namespace.name)?;
    let n = namespace.n;
    if !(1..=REPLICAS_MAX).contains(&n) {
        return invalid(format!("n is {n}, but must be 1 to {REPLICAS_MAX}"));
    }
    for (what, level) in [("w", namespace.w), ("r", namespace.r)] {
        if !(1..=n).contains(&level.of(n)) {
            return invalid(format!("{what} is {level}, but must be 1 to n, which is {n}"));
        }
    }
    if namespace.mode == Mode::Linearizable && namespace.availability == Availability::Ap {
        return invalid(
            "a linearizable namespace cannot be ap: every operation requires a majority".into(),
        );
    }
    if namespace.ttl_ms > TTL_MS_MAX {
        return invalid(format!("ttl is {} ms, but may be {TTL_MS_MAX} at most", namespace.ttl_ms));
    }
    if namespace.dc.len() > DATA_CENTRES_MAX {
        return invalid(format!("more than {DATA_CENTRES_MAX} data centres"));
    }
    for name in namespace.dc.keys() {
        check_name("data centre", name)?;
    }
    let sum: u32 = namespace.dc.values().map(|copies| u32::from(*copies)).sum();
    if !namespace.dc.is_empty() && (sum != u32::from(n) || namespace.dc.values().any(|c| *c == 0)) {
        return invalid(format!(
            "each data centre needs at least 1 replica, and their sum ({sum}) must equal n ({n})"
        ));
    }
    Ok(())
}
