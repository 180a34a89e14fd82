//! Decides how a node starts: whether it opens its data directory, joins a cluster, creates one, waits or refuses.
//!
//! The server collects the evidence and calls [`decide`] until the result is final. `docs/internals/start-up.md` shows the
//! rules as a table. A directory that is opened must then pass the [`roll_call`].
//!
//! Invariant: a directory with data never gets another identity. A node with a cluster secret creates a cluster only if
//! every other listed node has confirmed that it has no data; with a cluster name, an operator must also request it.
//! A single node takes a cluster name only after the same confirmations.

pub mod roll_call;

use annulus_cluster::NodeId;

/// What the node finds in and around its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Directory {
    /// The node whose data it contains; `None` if it is empty or its first start was interrupted.
    pub stored: Option<Stored>,
    /// The file system that contains it.
    pub volume: Volume,
}

/// The file system under a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Volume {
    /// A volume other than the root file system.
    Mounted,
    /// The root file system. The directory may be the empty mount point of a volume.
    Root,
    /// The host's table of file systems lists a volume there, which is not mounted.
    NotMounted,
}

/// The node that a data directory belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// Whether it may still take part in its cluster.
    pub eligibility: Eligibility,
    /// What its cluster has been used for.
    pub history: History,
    /// How its stored cluster name compares with the option.
    pub name: Name,
    /// Whether its cluster has the secret in `cluster-secret-file`.
    pub has_secret: bool,
}

/// Whether a directory may take part in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eligibility {
    /// Nothing in the directory speaks against it.
    Member,
    /// It was separated from its cluster with `--standalone`.
    Standalone,
    /// It is a snapshot of one of several members.
    Snapshot,
    /// This other node has seen a later state of it.
    Copy(NodeId),
    /// Its node was removed from the cluster.
    Removed,
}

/// What the cluster of a directory has been used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum History {
    /// It has never had another node, and contains no record, user or namespace except `default`.
    Unused,
    /// It has never had another node.
    Alone,
    /// It has or had other nodes.
    Shared,
}

/// How the cluster of a directory or of another node compares with the option `cluster-name`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Name {
    /// It is the named cluster.
    Same,
    /// It has another name, or the directory has a name and the options have none.
    Other,
    /// There are no two names to compare.
    Unknown,
}

/// What the operator has specified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// How the cluster is formed.
    pub formation: Formation,
    /// The flag `--standalone`.
    pub is_standalone: bool,
    /// What a running `annulus init` requests.
    pub request: Option<Request>,
}

/// How the options form a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Formation {
    /// No `join`.
    Alone,
    /// `join` is a bootstrap list: the peer addresses of all nodes.
    List,
    /// `join` is an invitation, or lists client addresses.
    Join,
    /// The same with `bootstrap`.
    JoinOrCreate,
    /// `cluster-secret-file`.
    Secret(Position),
    /// `cluster-secret-file` and `cluster-name`.
    Named(Position),
}

/// The place of a node's own client address in `join`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// `join` is not set.
    Only,
    /// The node is listed first.
    First,
    /// It is listed later, or not at all.
    Other,
}

/// What an operator can request from a waiting node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Create the cluster.
    Create,
    /// Replace the member that has this node's address, because its data is lost.
    Replace,
}

/// What another node in `join` has replied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Nothing. It may have data.
    Silent,
    /// It has confirmed that it waits with an empty directory.
    Empty,
    /// It runs in a cluster, but this node cannot connect to it or log in.
    Refusing,
    /// It runs in a cluster.
    Member {
        /// The name of that cluster.
        name: Name,
        /// Whether a member has this node's peer address, and would be replaced by a join.
        lists_own_address: bool,
    },
}

/// The next step of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Open the directory as the node that it belongs to.
    Open,
    /// Open the directory apart from its cluster.
    OpenStandalone,
    /// Move the contents into a subdirectory, and decide again.
    SetAside,
    /// Ask the other nodes in `join`, and decide again.
    Probe,
    /// Create a cluster of this node alone.
    Create,
    /// Create this node's part of the cluster in the bootstrap list.
    CreateFromList,
    /// Join the cluster that has replied.
    Join,
    /// Ask again after a pause.
    Wait(Wait),
    /// Exit with an error.
    Refuse(Refusal),
}

/// What a node that belongs to no cluster of several nodes waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A member that accepts it.
    Member,
    /// A member, or the confirmation of every other listed node that it has no data.
    Confirmations,
    /// `annulus init`.
    CreateRequest,
    /// `annulus init --replace`, or its volume.
    ReplaceRequest,
}

/// Why a node must not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The volume of the directory is not mounted.
    NotMounted,
    /// `--standalone` was given for an empty directory.
    EmptyStandalone,
    /// The directory was separated from the named cluster, and `--standalone` is missing.
    Standalone,
    /// The directory is a snapshot.
    Snapshot,
    /// This other node has seen a later state of the directory.
    Copy(NodeId),
    /// The node was removed from its cluster.
    Removed,
    /// The directory contains a cluster of its own, but the options specify another one.
    OwnCluster,
    /// The directory contains a single node that could begin the named cluster, but that cluster exists already.
    ClusterExists,
    /// The directory has another cluster name.
    DirectoryName,
    /// A node in `join` has another cluster name.
    MemberName,
}

impl Formation {
    /// Whether the options name the cluster.
    #[must_use]
    pub fn is_named(self) -> bool {
        matches!(self, Formation::Named(_))
    }

    /// Whether this is the node of a named cluster on which `annulus init` creates the cluster.
    #[must_use]
    pub fn may_init(self) -> bool {
        matches!(self, Formation::Named(Position::First | Position::Only))
    }

    /// The node's place in `join`, if it has a cluster secret.
    #[must_use]
    pub fn position(self) -> Option<Position> {
        match self {
            Formation::Secret(position) | Formation::Named(position) => Some(position),
            Formation::Alone | Formation::List | Formation::Join | Formation::JoinOrCreate => None,
        }
    }
}

/// The next step. `replies` has one entry for each other node in `join`, or is `None` before they have been asked.
#[must_use]
pub fn decide(directory: Directory, options: Options, replies: Option<&[Reply]>) -> Start {
    let start = match directory.stored {
        Some(_) if options.is_standalone => Start::OpenStandalone,
        None if options.is_standalone => Start::Refuse(Refusal::EmptyStandalone),
        _ if options.formation.is_named() && directory.volume == Volume::NotMounted => {
            Start::Refuse(Refusal::NotMounted)
        }
        Some(stored) => with_data(stored, options.formation, replies),
        None => without_data(directory.volume, options, replies),
    };
    if matches!(start, Start::Create | Start::CreateFromList | Start::Join) {
        assert!(directory.stored.is_none(), "a directory with data keeps its identity");
    }
    if start == Start::Create && options.formation.is_named() {
        assert_eq!(options.request, Some(Request::Create), "only an operator creates it");
    }
    start
}

fn with_data(stored: Stored, formation: Formation, replies: Option<&[Reply]>) -> Start {
    let may_rejoin = matches!(formation.position(), Some(Position::First | Position::Other));
    match stored.eligibility {
        Eligibility::Standalone if formation.is_named() => Start::Refuse(Refusal::Standalone),
        Eligibility::Standalone => Start::OpenStandalone,
        _ if stored.name == Name::Other => Start::Refuse(Refusal::DirectoryName),
        Eligibility::Snapshot => Start::Refuse(Refusal::Snapshot),
        Eligibility::Copy(by) => Start::Refuse(Refusal::Copy(by)),
        Eligibility::Removed if may_rejoin => Start::SetAside,
        Eligibility::Removed => Start::Refuse(Refusal::Removed),
        Eligibility::Member => match (stored.history, formation) {
            (History::Shared, _) => Start::Open,
            // Only one node can be the beginning of the cluster, however many have run alone.
            _ if formation.may_init() && stored.name == Name::Same => Start::Open,
            (History::Unused, Formation::Named(_)) => Start::SetAside,
            _ if formation.may_init() && stored.has_secret => take_name(replies),
            (_, Formation::Named(_) | Formation::Join | Formation::Secret(Position::Other)) => {
                Start::Refuse(Refusal::OwnCluster)
            }
            _ => Start::Open,
        },
    }
}

/// A single node without a name may have been created after the disk of the named cluster's first node was lost.
fn take_name(replies: Option<&[Reply]>) -> Start {
    match replies {
        None => Start::Probe,
        Some(replies) if replies.iter().any(|it| matches!(it, Reply::Member { .. })) => {
            Start::Refuse(Refusal::ClusterExists)
        }
        Some(replies) if replies.iter().all(|it| *it == Reply::Empty) => Start::Open,
        Some(_) => Start::Wait(Wait::Confirmations),
    }
}

fn without_data(volume: Volume, options: Options, replies: Option<&[Reply]>) -> Start {
    let Options { formation, request, .. } = options;
    let replies = match (formation, replies) {
        (Formation::Alone, _) => return Start::Create,
        (Formation::List, _) => return Start::CreateFromList,
        (_, None) => return Start::Probe,
        (_, Some(replies)) => replies,
    };
    if let Some(&Reply::Member { name, lists_own_address }) =
        replies.iter().find(|reply| matches!(reply, Reply::Member { .. }))
    {
        let may_hide_its_data = formation.is_named() && volume == Volume::Root && lists_own_address;
        return match name {
            Name::Other => Start::Refuse(Refusal::MemberName),
            _ if may_hide_its_data && request != Some(Request::Replace) => {
                Start::Wait(Wait::ReplaceRequest)
            }
            _ => Start::Join,
        };
    }
    match formation.position() {
        // The join reports why the node is refused. A secret file, in contrast, can be corrected while the node waits.
        None if replies.contains(&Reply::Refusing) => Start::Join,
        None if formation == Formation::JoinOrCreate => Start::Create,
        None | Some(Position::Other) => Start::Wait(Wait::Member),
        _ if replies.iter().any(|reply| *reply != Reply::Empty) => Start::Wait(Wait::Confirmations),
        _ if formation.is_named() && request != Some(Request::Create) => {
            Start::Wait(Wait::CreateRequest)
        }
        _ => Start::Create,
    }
}
