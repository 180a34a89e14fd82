//! The schema: namespaces with their settings, members, users and secrets, and the `NAMESPACES` file that stores it.
//!
//! Invariant: an id is never reused, so records of a dropped namespace can never appear in another; id 0 leads to
//! `default`, which always exists. The last three bits of an id are the placement group (`copies.rs`). A truncated
//! namespace has had several ids (`ids.rs`), and the highest bit marks ordered items (`items.rs`).
//! `settings.rs` defines one namespace, and `level.rs` its consistency levels.
//! Changes are pure and validated; the file is replaced as a whole (written aside, synced, renamed, directory
//! synced), so a crash leaves the old schema or the new one. Off the hot path: requests carry the id.

mod copies;
mod feed;
mod file;
mod ids;
mod items;
mod level;
pub(crate) mod losses;
mod quota;
mod removals;
mod settings;
mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use annulus_cluster::NodeId;
use annulus_cluster::rebalance::ClusterMap;
use annulus_engine::model::placement_group::PLACEMENT_GROUP_BITS;
use annulus_engine::model::{NamespaceId, WallMicros};

use crate::metadata::compression::Compression;
pub use crate::metadata::namespaces::feed::Feed;
pub(crate) use crate::metadata::namespaces::feed::{
    renew_feeds, renew_feeds_after_removal, renew_feeds_with_ids,
};
use crate::metadata::namespaces::ids::IdRanges;
pub(crate) use crate::metadata::namespaces::items::enable_items;
pub use crate::metadata::namespaces::level::Level;
pub(crate) use crate::metadata::namespaces::level::QuorumRule;
pub use crate::metadata::namespaces::quota::{Quota, QuotaSettings};
pub use crate::metadata::namespaces::settings::{Availability, Mode, Namespace, Settings};
use crate::metadata::namespaces::settings::{
    changed, check_mode_is_given, check_name, converted, created, fresh,
};
pub use crate::metadata::namespaces::topology::{TopologyChange, TopologySettings};
use crate::metadata::secret::ClusterSecret;
use crate::metadata::upgrade::Feature;
use crate::metadata::upgrade::LEVELS;
use crate::metadata::users::{Rights, SecretHash, StoredSecret, USERS_MAX, User};

/// The file, in the data directory.
pub const FILE_NAME: &str = "NAMESPACES";
/// The namespace that always exists; its first id is 0.
pub const DEFAULT_NAME: &str = "default";
/// Most namespaces that exist at once.
pub const NAMESPACES_MAX: usize = 1024;
/// Longest name of a namespace or a data centre, in bytes.
pub const NAME_SIZE_MAX: usize = 64;
/// Most replicas of a record.
pub const REPLICAS_MAX: u8 = 16;
/// Most data centres that a namespace names.
pub const DATA_CENTRES_MAX: usize = 16;
/// Difference between the id ranges of two namespaces: the bits below it are the placement group.
const ID_STEP: u32 = 1 << PLACEMENT_GROUP_BITS;
/// Secrets of a cluster that are valid at once: the newest, and the one that it replaced.
const SECRETS_MAX: usize = 2;
/// The greatest epoch of a cluster's schema before its first change.
const INITIAL_EPOCH: u64 = 2;

/// Why a change was refused. The schema is unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The name is in use.
    Exists(String),
    /// No namespace has that name.
    NotFound(String),
    /// A value is out of range, or does not fit the others.
    Invalid(String),
    /// The schema is not in the state that the change needs.
    State(String),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Exists(name) => write!(f, "namespace `{name}` exists"),
            Refusal::NotFound(name) => write!(f, "there is no namespace `{name}`"),
            Refusal::Invalid(what) | Refusal::State(what) => f.write_str(what),
        }
    }
}

impl std::error::Error for Refusal {}

/// The schema of a cluster: namespaces, members and placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema {
    epoch: u64,
    /// Level of formats and messages that the members have agreed on: `upgrade.rs`.
    level: u16,
    /// All IDs whose [`NamespaceId::serial`] is below it are used; a multiple of [`ID_STEP`].
    next_id: u32,
    /// Sorted by id.
    namespaces: Vec<Namespace>,
    /// The ids of the namespaces that were truncated.
    id_ranges: IdRanges,
    /// By the name of their namespace.
    quotas: BTreeMap<String, Quota>,
    /// One bit for each placement group that no further namespace may join. It means nothing while the group is free.
    exclusive_groups: u8,
    /// The change feeds, by the name of their namespace.
    feeds: BTreeMap<String, Feed>,
    /// Members and placement; `None` in a file that a single node of the first release has left. Stored with
    /// the namespaces as one value of one register, so that the metadata replicas change together with the
    /// value.
    map: Option<ClusterMap>,
    /// The members that were removed by force, the latest last: `removals.rs`.
    forced_removals: Vec<NodeId>,
    topology_settings: TopologySettings,
    /// Where acknowledged writes may have been lost: `losses.rs`.
    losses: Vec<losses::Loss>,
    /// In a cluster that a single node founded: the random number that it drew, from which the cluster's
    /// identity is derived if there is no key. Otherwise 0.
    origin: u64,
    /// By name. Without any, clients need no login.
    users: Vec<User>,
    /// The newest first. None in a cluster that was not finalized since its members are older than secrets.
    secrets: Vec<ClusterSecret>,
    adopted_at: file::AdoptionTime,
}

impl Schema {
    /// The members and former members that were removed by force.
    #[doc(hidden)]
    #[must_use]
    pub fn forced_removals(&self) -> &[NodeId] {
        &self.forced_removals
    }

    /// The schema of a data directory that stores none: only `default`, with this compression and the settings under
    /// which the first release wrote such a directory.
    #[must_use]
    pub fn new(compression: Compression) -> Schema {
        let (mode, availability) = (Mode::Lww, Availability::Ap);
        let default =
            Namespace { compression, mode, availability, ..fresh(NamespaceId(0), DEFAULT_NAME) };
        // The lowest level, because the founders of a cluster may run two releases.
        let level = LEVELS.lowest;
        let (namespaces, users, secrets) = (vec![default], Vec::new(), Vec::new());
        let (epoch, next_id, map, origin) = (1, ID_STEP, None, 0);
        let (id_ranges, quotas) = (IdRanges::default(), BTreeMap::new());
        Schema {
            epoch,
            level,
            next_id,
            namespaces,
            id_ranges,
            quotas,
            exclusive_groups: 0,
            feeds: BTreeMap::new(),
            map,
            forced_removals: Vec::new(),
            topology_settings: TopologySettings::default(),
            losses: Vec::new(),
            origin,
            users,
            secrets,
            adopted_at: file::AdoptionTime::default(),
        }
    }

    /// The schema of a new cluster: only `default`, with the default settings and this compression.
    #[doc(hidden)]
    #[must_use]
    pub fn of_new_cluster(compression: Compression) -> Schema {
        let default = Namespace { compression, ..fresh(NamespaceId(0), DEFAULT_NAME) };
        Schema { namespaces: vec![default], ..Schema::new(compression) }
    }

    /// The schema with which an empty node of a bootstrap list starts. The node may have lost its disk in a cluster that
    /// has never changed its schema, and whose `default` is `lww`. That schema has [`INITIAL_EPOCH`], and must win.
    #[doc(hidden)]
    #[must_use]
    pub fn of_list(compression: Compression, map: ClusterMap) -> Schema {
        Schema { epoch: INITIAL_EPOCH - 1, ..Schema::of_new_cluster(compression).founded(map) }
    }

    /// The same schema as the base of a change, whose result is never [initial](Schema::is_initial).
    pub(crate) fn for_change(self) -> Schema {
        let least = if self.map.is_some() { INITIAL_EPOCH } else { 0 };
        Schema { epoch: self.epoch.max(least), ..self }
    }

    /// The same schema for a cluster that a node of this version founds alone, with a new secret.
    #[must_use]
    pub fn with_secret(self, secret: ClusterSecret) -> Schema {
        Schema { level: LEVELS.highest, secrets: vec![secret], ..self }
    }

    /// The cluster's secrets, the newest first.
    #[must_use]
    pub fn secrets(&self) -> &[ClusterSecret] {
        &self.secrets
    }

    /// Begins to replace the secret: the next one is added by [`Schema::add_secret`]. If the old ones are revoked,
    /// nothing that follows from them is accepted any more.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub fn retire_secrets(&mut self, revokes: bool) -> Result<(), Refusal> {
        self.check_level("a cluster secret needs")?;
        self.secrets.truncate(if revokes { 0 } else { SECRETS_MAX - 1 });
        self.epoch += 1;
        Ok(())
    }

    /// Adds a secret to a schema that was just changed.
    pub fn add_secret(&mut self, secret: ClusterSecret) {
        self.secrets.insert(0, secret);
    }

    /// The same schema without the cluster's secrets, for the directory of a node that was removed.
    #[must_use]
    pub fn without_secrets(self) -> Schema {
        Schema { secrets: Vec::new(), ..self }
    }

    /// Whether the cluster is to have a secret, and has none.
    #[must_use]
    pub fn lacks_secret(&self) -> bool {
        self.has(Feature::Users) && self.secrets.is_empty()
    }

    fn check_level(&self, what: &str) -> Result<(), Refusal> {
        if self.has(Feature::Users) {
            return Ok(());
        }
        Err(Refusal::State(format!(
            "{what} level {required} of the cluster's formats, and it is at {}: run `annulus finalize` once \
             every node has this version",
            self.level,
            required = Feature::Users.level()
        )))
    }

    /// The same schema for a node that founds a cluster alone, with its random number.
    #[must_use]
    pub fn with_origin(self, origin: u64) -> Schema {
        Schema { origin, ..self }
    }

    /// The number from which the cluster's identity is derived if there is no key.
    #[must_use]
    pub fn origin(&self) -> u64 {
        self.map.as_ref().map_or(self.origin, |map| map.founding)
    }

    /// Whether that number is random, and not derived from a list of members.
    #[must_use]
    pub fn is_origin_drawn(&self) -> bool {
        self.origin != 0
    }

    /// The schema epoch: the number of changes that led to this schema. A greater one is newer.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The level of formats and messages that the members have agreed on.
    #[must_use]
    pub fn level(&self) -> u16 {
        self.level
    }

    /// Whether the cluster is finalized at a level with this feature.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn has(&self, feature: Feature) -> bool {
        self.level >= feature.level()
    }

    /// Raises the level, which never decreases.
    pub fn raise(&mut self, level: u16) {
        if level > self.level {
            self.level = level;
            removals::record(self);
            self.epoch += 1;
        }
    }

    /// The topology: members and placement; `None` in a file that a single node of the first release has
    /// left, which is converted at its start.
    #[must_use]
    pub fn map(&self) -> Option<&ClusterMap> {
        self.map.as_ref()
    }

    /// The same schema for a new cluster with this topology.
    #[must_use]
    pub fn founded(self, map: ClusterMap) -> Schema {
        let (placement_groups, epoch) = (self.placement_groups().used(), self.epoch + 1);
        Schema { map: Some(ClusterMap { placement_groups, ..map }), epoch, ..self }
    }

    /// The same schema for one member that is detached from the cluster for good: settings that need several
    /// data centres or nodes are reduced to what it has. `None` if it is no member.
    #[must_use]
    pub fn apart(self, own: NodeId) -> Option<Schema> {
        let map = Some(self.map?.apart(own)?);
        let mut namespaces = self.namespaces;
        for namespace in &mut namespaces {
            namespace.dc.clear();
            for level in [&mut namespace.w, &mut namespace.r] {
                if matches!(level, Level::Count(2..)) {
                    *level = Level::Quorum;
                }
            }
        }
        let topology_settings = TopologySettings::default();
        let mut apart =
            Schema { map, namespaces, topology_settings, epoch: self.epoch + 1, ..self };
        renew_feeds(&mut apart, own.0);
        Some(apart)
    }

    /// Replaces the topology with its successor.
    pub fn set_map(&mut self, map: ClusterMap) {
        self.map = Some(map);
        removals::record(self);
        self.epoch += 1;
    }

    /// The same schema with a recovered topology. It is newer than any that the lost metadata nodes can have proposed.
    pub(crate) fn superseding(mut self, map: ClusterMap) -> Schema {
        const EPOCHS_SKIPPED: u64 = 1_000_000;
        let epoch = self.epoch + EPOCHS_SKIPPED;
        self.set_map(map);
        Schema { epoch, ..self }
    }

    /// Whether this is the schema with which the nodes of a bootstrap list start.
    #[must_use]
    pub fn is_initial(&self) -> bool {
        self.epoch <= INITIAL_EPOCH
    }

    /// The greatest number of replicas of a namespace.
    #[must_use]
    pub fn copies_max(&self) -> u8 {
        self.namespaces.iter().map(|namespace| namespace.n).max().unwrap_or(1)
    }

    /// Returns the first rule that namespaces and members break together.
    fn check(&self) -> Result<(), Refusal> {
        let Some(map) = &self.map else { return Ok(()) };
        match self.missing_data_centre(map) {
            None => Ok(()),
            Some((dc, _)) => Err(Refusal::Invalid(format!(
                "no node is in data centre `{dc}`; `annulus status` lists the data centres"
            ))),
        }
    }

    /// A data centre without a node for the replicas that a namespace needs there, and the namespace.
    #[must_use]
    pub fn missing_data_centre(&self, map: &ClusterMap) -> Option<(&str, &str)> {
        let named = self.namespaces.iter().flat_map(|it| it.dc.keys().map(move |dc| (dc, it)));
        let mut missing = named.filter(|(dc, _)| !map.carriers().any(|it| it.dc == **dc));
        missing.next().map(|(dc, namespace)| (dc.as_str(), namespace.name.as_str()))
    }

    /// The namespace with this current id; `None` if it was dropped or truncated, or never existed. O(log n).
    #[inline]
    #[must_use]
    pub fn get(&self, id: NamespaceId) -> Option<&Namespace> {
        let index = self.namespaces.binary_search_by_key(&id, |namespace| namespace.id).ok()?;
        self.namespaces.get(index)
    }

    /// The namespace whose current or earlier ID this is. O(log n).
    #[inline]
    #[must_use]
    pub fn resolve(&self, id: NamespaceId) -> Option<&Namespace> {
        self.get(self.current_id(id))
    }

    /// The ID under which the records are stored now, given any ID of a namespace. Other IDs are returned unchanged.
    #[inline]
    #[must_use]
    pub fn current_id(&self, id: NamespaceId) -> NamespaceId {
        if id.0 == 0 && self.namespaces.first().is_none_or(|first| first.id != id) {
            return self.by_name(DEFAULT_NAME).map_or(id, |default| default.id);
        }
        self.id_ranges.owner(id).filter(|current| id < *current).unwrap_or(id)
    }

    /// The ID that the namespace with this current ID was created with. HELLO reports it, because every node knows it.
    #[inline]
    #[must_use]
    pub fn first_id(&self, current: NamespaceId) -> NamespaceId {
        self.id_ranges.used_by(current).next().unwrap_or(current)
    }

    /// The IDs that the namespace with this current ID had before, the newest first.
    pub fn earlier_ids(&self, current: NamespaceId) -> impl Iterator<Item = NamespaceId> + '_ {
        self.id_ranges.used_by(current).rev().skip(1)
    }

    /// Whether only a newer schema can know this ID.
    #[inline]
    #[must_use]
    pub fn is_future(&self, id: NamespaceId) -> bool {
        id.serial() >= self.next_id || self.id_ranges.owner(id).is_some_and(|current| id > current)
    }

    /// The IDs whose records may be deleted, as sorted ranges: all used ones except the current ones and `kept`.
    pub fn dropped_ranges(
        &self,
        kept: impl IntoIterator<Item = Range<NamespaceId>>,
    ) -> Vec<Range<NamespaceId>> {
        let current = self.namespaces.iter().map(|it| it.id..NamespaceId(it.id.0 + 1));
        let unused = [
            NamespaceId(self.next_id)..NamespaceId(NamespaceId::ITEMS_BIT),
            NamespaceId(self.next_id | NamespaceId::ITEMS_BIT)..NamespaceId(u32::MAX),
        ];
        ids::gaps(current.chain(kept).chain(unused).collect())
    }

    /// The namespace with this name. O(n).
    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<&Namespace> {
        self.namespaces.iter().find(|namespace| namespace.name == name)
    }

    /// IDs of ordinary namespaces that were dropped or truncated, one by one. [`Schema::dropped_ranges`] is faster,
    /// and includes namespaces with items.
    pub fn dropped(&self) -> impl Iterator<Item = NamespaceId> + '_ {
        (0..self.next_id).map(NamespaceId).filter(|id| self.get(*id).is_none())
    }

    /// All namespaces, by id.
    pub fn iter(&self) -> impl Iterator<Item = &Namespace> {
        self.namespaces.iter()
    }

    /// Whether the id belongs to a dropped namespace, so that its records may be deleted.
    #[must_use]
    pub fn is_dropped(&self, id: NamespaceId) -> bool {
        id.serial() < self.next_id && self.get(id).is_none()
    }

    /// Creates a namespace. It shares a placement group with the namespaces that have the same placement.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub fn create(
        &mut self,
        name: &str,
        settings: &Settings,
        compression: Compression,
    ) -> Result<NamespaceId, Refusal> {
        check_name("namespace", name)?;
        if self.by_name(name).is_some() {
            return Err(Refusal::Exists(name.to_owned()));
        }
        if self.namespaces.len() >= NAMESPACES_MAX {
            return Err(Refusal::Invalid(format!("there are {NAMESPACES_MAX} namespaces already")));
        }
        let mut next_id = self.next_id;
        ids::take_ids(&mut next_id, 1)?;
        check_mode_is_given(settings)?;
        let namespace = Namespace { compression, ..fresh(NamespaceId(self.next_id), name) };
        let mut namespace = created(namespace, &self.with_usual_copies(settings))?;
        let mut next = self.clone();
        let placement_group = next.begin_in_placement_group(&namespace.copies())?;
        namespace.id.0 |= u32::try_from(placement_group.index()).expect("one of eight");
        let id = namespace.id;
        debug_assert!(
            self.namespaces.iter().all(|it| it.id.serial() < id.0),
            "an ID is never reused"
        );
        next.namespaces.insert(self.namespaces.partition_point(|it| it.id < id), namespace);
        next.check()?;
        debug_assert!(
            next.conflicting_placements().is_none(),
            "a placement group has one placement"
        );
        next.next_id = next_id;
        next.epoch += 1;
        *self = next;
        Ok(id)
    }

    /// Changes the settings of a namespace, or of several whose names are separated by commas.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed. The mode cannot change, because the records depend on it.
    pub fn set(&mut self, names: &str, settings: &Settings) -> Result<(), Refusal> {
        let mut next = self.clone();
        for name in names.split(',') {
            let index = self.index(name)?;
            next.namespaces[index] = changed(&self.namespaces[index], settings)?;
        }
        next.check()?;
        next.move_copies(self)?;
        next.epoch += 1;
        *self = next;
        Ok(())
    }

    /// The quota of the namespace with this name.
    #[must_use]
    pub fn quota(&self, name: &str) -> Quota {
        self.quotas.get(name).copied().unwrap_or_default()
    }

    /// The namespaces that have a limit, by ID.
    pub fn quotas(&self) -> impl Iterator<Item = (&Namespace, Quota)> {
        self.namespaces.iter().filter_map(|it| Some((it, *self.quotas.get(&it.name)?)))
    }

    /// Changes the quota of a namespace, or of several whose names are separated by commas.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub fn set_quota(&mut self, names: &str, settings: QuotaSettings) -> Result<(), Refusal> {
        let mut quotas = self.quotas.clone();
        for name in names.split(',') {
            self.index(name)?;
            let old = quotas.remove(name).unwrap_or_default();
            let new = old.with(settings);
            quotas.extend((!new.is_unlimited()).then(|| (name.to_owned(), new)));
        }
        if !self.has(Feature::Quotas) && !quotas.is_empty() {
            return Err(Refusal::State(format!(
                "cannot set a quota: quotas require format version {required}, and the cluster has version {}; \
                 run `annulus finalize` once every node runs this version",
                self.level,
                required = Feature::Quotas.level()
            )));
        }
        self.quotas = quotas;
        self.epoch += 1;
        Ok(())
    }

    /// Drops a namespace; its id is never reused.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed. `default` cannot be dropped, and a drop never turns authentication off.
    pub fn drop(&mut self, name: &str) -> Result<NamespaceId, Refusal> {
        let index = self.droppable(name)?;
        let (id, mut users) = (self.namespaces[index].id, self.users.clone());
        for user in &mut users {
            user.rights.namespaces.remove(&id);
        }
        if self.requires_login() && users.iter().all(User::is_invitation) {
            return Err(Refusal::State(format!(
                "cannot drop `{name}`: this would turn authentication off, because all users could only add nodes; add \
                 another user first"
            )));
        }
        self.epoch += 1;
        self.users = users;
        self.namespaces.remove(index);
        self.id_ranges.remove(id);
        self.quotas.remove(name);
        self.feeds.remove(name);
        debug_assert!(self.resolve(NamespaceId(0)).is_some(), "`default` always exists");
        Ok(id)
    }

    /// Empties a namespace, or several whose names are separated by commas. Names, settings and permissions stay.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub fn truncate(&mut self, names: &str) -> Result<(), Refusal> {
        self.truncate_to(names, None)
    }

    /// The same, and gives the namespaces this mode. One whose mode changes is created again, because drivers learn a
    /// mode only with a new ID.
    pub(crate) fn truncate_to(&mut self, names: &str, mode: Option<Mode>) -> Result<(), Refusal> {
        if !self.has(Feature::Truncation) {
            return Err(Refusal::State(format!(
                "cannot truncate a namespace: that needs level {required} of the cluster's formats, and the \
                 cluster is at level {}; run `annulus finalize` once every node has this version",
                self.level,
                required = Feature::Truncation.level()
            )));
        }
        let mut next = self.clone();
        for name in names.split(',').collect::<BTreeSet<_>>() {
            let index = next.index(name)?;
            if let Some(mode) = mode.filter(|it| *it != next.namespaces[index].mode) {
                next.convert(index, mode)?;
                continue;
            }
            let id = next.id_ranges.advance(next.namespaces[index].id, &mut next.next_id)?;
            next.change_id(index, id);
        }
        next.epoch += 1;
        *self = next;
        Ok(())
    }

    /// Empties namespaces in a way that every level can store: each is dropped and created again in one change,
    /// with its settings and permissions. Its old ID leads nowhere afterwards.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed. `default` cannot be dropped.
    pub(crate) fn recreate(&mut self, names: &str) -> Result<(), Refusal> {
        let mut next = self.clone();
        for name in names.split(',').collect::<BTreeSet<_>>() {
            let index = next.droppable(name)?;
            next.replace_id(index)?;
        }
        next.epoch += 1;
        *self = next;
        Ok(())
    }

    fn convert(&mut self, index: usize, mode: Mode) -> Result<(), Refusal> {
        let name = &self.namespaces[index].name;
        if !self.has(Feature::Conversions) {
            return Err(Refusal::State(format!(
                "cannot change the mode of `{name}`: that requires format version {}, and the cluster has version {}; \
                 run `annulus finalize` once every node runs this version",
                Feature::Conversions.level(),
                self.level
            )));
        }
        if mode == Mode::Siblings && self.feeds.contains_key(name) {
            return Err(Refusal::Invalid(format!(
                "cannot change the mode of `{name}` to `siblings`, which has no change feed; turn the feed off with \
                 `annulus ns set {name} --changes 0s`"
            )));
        }
        self.namespaces[index] = converted(self.namespaces[index].clone(), mode);
        self.replace_id(index)
    }

    /// Gives a namespace a new ID, to which its old IDs other than 0 do not lead.
    fn replace_id(&mut self, index: usize) -> Result<(), Refusal> {
        let old = self.namespaces[index].id;
        let kept_bits = (old.0 % ID_STEP) | (old.0 & NamespaceId::ITEMS_BIT);
        let id = NamespaceId(ids::take_ids(&mut self.next_id, 1)?.start | kept_bits);
        self.id_ranges.remove(old);
        self.change_id(index, id);
        Ok(())
    }

    /// Gives a namespace another ID, and moves the permissions on it there.
    fn change_id(&mut self, index: usize, id: NamespaceId) {
        let old = std::mem::replace(&mut self.namespaces[index].id, id);
        self.namespaces.sort_by_key(|namespace| namespace.id);
        for user in &mut self.users {
            if let Some(rights) = user.rights.namespaces.remove(&old) {
                user.rights.namespaces.insert(id, rights);
            }
        }
        debug_assert!(self.id_ranges.are_valid(&self.namespaces, self.next_id));
    }

    /// The users, by name. Without any, clients need no login.
    #[inline]
    #[must_use]
    pub fn users(&self) -> &[User] {
        &self.users
    }

    /// The user with this name. O(log n).
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&User> {
        let index = self.users.binary_search_by(|user| user.name.as_str().cmp(name)).ok()?;
        self.users.get(index)
    }

    /// Whether clients need a login. An invitation alone does not change what others may do.
    #[inline]
    #[must_use]
    pub fn requires_login(&self) -> bool {
        self.users.iter().any(|user| !user.is_invitation())
    }

    /// Adds a user who logs in with this secret, and removes invitations that are over.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub fn add_user(
        &mut self,
        name: &str,
        secret: StoredSecret,
        rights: Rights,
        now: WallMicros,
    ) -> Result<(), Refusal> {
        self.check_level("users need")?;
        let user = User { name: name.to_owned(), secrets: vec![secret], rights };
        user.check()?;
        self.users.retain(|user| !user.is_over(now));
        if self.users.len() >= USERS_MAX {
            return Err(Refusal::State(format!("there are {USERS_MAX} users already")));
        }
        match self.users.binary_search_by(|it| it.name.as_str().cmp(name)) {
            Ok(_) => return Err(Refusal::State(format!("user `{name}` exists"))),
            Err(index) => self.users.insert(index, user),
        }
        self.epoch += 1;
        Ok(())
    }

    /// Adds complete users in one change.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub fn add_users(&mut self, added: Vec<User>) -> Result<(), Refusal> {
        self.check_level("users need")?;
        if added.is_empty() {
            return Ok(());
        }
        added.iter().try_for_each(User::check)?;
        let mut users = [self.users.clone(), added].concat();
        if users.len() > USERS_MAX {
            return Err(Refusal::State(format!("a cluster has at most {USERS_MAX} users")));
        }
        users.sort_by(|one, other| one.name.cmp(&other.name));
        if let Some(pair) = users.windows(2).find(|pair| pair[0].name == pair[1].name) {
            return Err(Refusal::State(format!("user `{}` exists", pair[0].name)));
        }
        self.users = users;
        self.epoch += 1;
        Ok(())
    }

    /// Gives a user another secret. The old one ends at this time.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub fn rotate_user(
        &mut self,
        name: &str,
        hash: SecretHash,
        until: WallMicros,
    ) -> Result<(), Refusal> {
        self.change_user(name, |user| user.rotate(hash, until))
    }

    /// Changes the secrets of a user. The epoch stays the same if they do.
    pub(crate) fn change_user(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut User),
    ) -> Result<(), Refusal> {
        let index = self.user_index(name)?;
        let mut user = self.users[index].clone();
        change(&mut user);
        self.epoch += u64::from(user != self.users[index]);
        self.users[index] = user;
        Ok(())
    }

    /// Replaces the permissions of a user.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub fn set_user_rights(&mut self, name: &str, rights: Rights) -> Result<(), Refusal> {
        let index = self.user_index(name)?;
        let user = User { rights, ..self.users[index].clone() };
        user.check()?;
        self.users[index] = user;
        self.epoch += 1;
        Ok(())
    }

    /// Removes a user.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub fn drop_user(&mut self, name: &str) -> Result<(), Refusal> {
        let index = self.user_index(name)?;
        self.users.remove(index);
        self.epoch += 1;
        Ok(())
    }

    fn user_index(&self, name: &str) -> Result<usize, Refusal> {
        let found = self.users.binary_search_by(|user| user.name.as_str().cmp(name));
        found.map_err(|_| Refusal::State(format!("there is no user `{}`", name.escape_debug())))
    }

    /// The index of a namespace that may be dropped.
    fn droppable(&self, name: &str) -> Result<usize, Refusal> {
        if name == DEFAULT_NAME {
            return Err(Refusal::Invalid(format!(
                "`{DEFAULT_NAME}` cannot be dropped; `annulus ns truncate {DEFAULT_NAME}` deletes its keys"
            )));
        }
        self.index(name)
    }

    fn index(&self, name: &str) -> Result<usize, Refusal> {
        let found = self.namespaces.iter().position(|namespace| namespace.name == name);
        found.ok_or_else(|| Refusal::NotFound(name.to_owned()))
    }

    /// The change feed of the namespace with this name.
    #[must_use]
    pub fn feed(&self, name: &str) -> Option<&Feed> {
        self.feeds.get(name)
    }

    /// The namespaces that have a change feed, by ID.
    pub fn feeds(&self) -> impl Iterator<Item = (&Namespace, &Feed)> {
        let namespaces = if self.feeds.is_empty() { &[] } else { &self.namespaces[..] };
        namespaces.iter().filter_map(|it| Some((it, self.feeds.get(&it.name)?)))
    }

    /// Sets the retention of the change feed of a namespace, or of several whose names are separated by commas. 0 turns
    /// the feed off.
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    pub fn set_feed(
        &mut self,
        names: &str,
        retention_ms: u64,
        now: WallMicros,
    ) -> Result<(), Refusal> {
        feed::set(self, names, retention_ms, now)
    }
}

#[cfg(test)]
mod tests;
