//! One namespace: its settings, their defaults, and the rules for changing them.
//!
//! Rules that involve other namespaces or the members are checked by the schema.

use std::collections::BTreeMap;

use annulus_cluster::Copies;
use annulus_cluster::coordinator::quorum::overlaps;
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

impl Mode {
    /// The value of `--mode`.
    #[doc(hidden)]
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Mode::Lww => "lww",
            Mode::Siblings => "siblings",
            Mode::Linearizable => "linearizable",
        }
    }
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

#[cfg(test)]
impl Settings {
    /// The settings of an `lww` namespace with fallback replicas.
    pub(crate) fn sloppy() -> Settings {
        let (mode, availability) = (Some(Mode::Lww), Some(Availability::Ap));
        Settings { mode, availability, ..Settings::default() }
    }
}

/// A namespace with the default settings.
pub(super) fn fresh(id: NamespaceId, name: &str) -> Namespace {
    Namespace {
        id,
        name: name.to_owned(),
        n: 3,
        w: Level::Quorum,
        r: Level::Quorum,
        mode: Mode::Linearizable,
        availability: Availability::Cp,
        compression: Compression::Lz4,
        ttl_ms: 0,
        dc: BTreeMap::new(),
    }
}

/// Applies the settings of a new namespace. Without a mode, it is linearizable unless a setting requires `lww`.
pub(super) fn created(namespace: Namespace, settings: &Settings) -> Result<Namespace, Refusal> {
    let mut namespace = with_settings(namespace, settings);
    if settings.mode.is_none() && lww_option(settings, namespace.n).is_some() {
        namespace.mode = Mode::Lww;
    }
    check(&namespace).map(|()| namespace)
}

/// Refuses to choose the mode of a namespace in several data centres.
pub(super) fn check_mode_is_given(settings: &Settings) -> Result<(), Refusal> {
    if settings.mode.is_some() || settings.dc.as_ref().is_none_or(|dc| dc.len() <= 1) {
        return Ok(());
    }
    Err(Refusal::Invalid(
        "a namespace in several data centres requires --mode: with `--mode linearizable`, requests are exact but wait \
         for a majority of all replicas; with `--mode lww --w local --r local`, they wait only for their own data \
         centre but can miss the writes of another"
            .to_owned(),
    ))
}

/// The first of these settings that lets a request succeed without a majority of `n` replicas.
fn lww_option(settings: &Settings, n: u8) -> Option<String> {
    let levels = [("w", settings.w), ("r", settings.r)].into_iter().find_map(|(option, level)| {
        level.filter(|it| !it.is_majority_of(n)).map(|it| format!("--{option} {it}"))
    });
    let is_ap = settings.availability == Some(Availability::Ap);
    levels.or_else(|| is_ap.then(|| "--availability ap".to_owned()))
}

/// The namespace in another mode, without the settings that a linearizable namespace does not support or has ignored.
pub(super) fn converted(mut namespace: Namespace, mode: Mode) -> Namespace {
    let old_mode = std::mem::replace(&mut namespace.mode, mode);
    if mode == Mode::Linearizable || old_mode == Mode::Linearizable {
        namespace.availability = Availability::Cp;
        for level in [&mut namespace.w, &mut namespace.r] {
            if !level.is_majority_of(namespace.n) {
                *level = Level::Quorum;
            }
        }
    }
    namespace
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

/// Applies settings to an existing namespace, if they take effect and weaken no other setting.
pub(super) fn changed(old: &Namespace, settings: &Settings) -> Result<Namespace, Refusal> {
    let (new, name) = (with_settings(old.clone(), settings), &old.name);
    let conversion = |mode: Mode| {
        format!(
            "export the keys, run `annulus ns truncate {name} --mode {}`, and import them",
            mode.name()
        )
    };
    if new.mode != old.mode {
        return Err(Refusal::Invalid(format!(
            "cannot change the mode of `{name}` and keep its keys; {}",
            conversion(new.mode)
        )));
    }
    if old.mode == Mode::Linearizable
        && let Some(option) = lww_option(settings, new.n)
    {
        return Err(Refusal::Invalid(format!(
            "cannot set `{option}`: `{name}` is linearizable, so every request requires a majority. To change the \
             mode, {}",
            conversion(Mode::Lww)
        )));
    }
    check(&new)?;
    let overlaps = |it: &Namespace| overlaps(it.n, it.w.of(it.n), it.r.of(it.n));
    let keeps_level = new.n != old.n && (settings.w.is_none() || settings.r.is_none());
    if old.mode != Mode::Linearizable && keeps_level && overlaps(old) && !overlaps(&new) {
        return Err(Refusal::Invalid(format!(
            "cannot give `{name}` {} replicas with `--w {} --r {}`: reads could then miss acknowledged writes. Set \
             --w and --r in the same command, for example to `quorum`",
            new.n, new.w, new.r
        )));
    }
    Ok(new)
}

fn with_settings(mut namespace: Namespace, settings: &Settings) -> Namespace {
    if let Some(dc) = &settings.dc {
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
    namespace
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
