//! The start of a node that has no cluster yet: rounds of a probe and a decision, until the node has created a cluster
//! or joined one, or may give the cluster name to its single node.
//!
//! Invariant: nothing is stored while the node waits, and no round acts on a directory other than the locked one.
//! Runs before any shard serves, and blocks the thread.

use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use annulus_config::init::{self, Outcome};
use annulus_config::{cluster_name, cluster_secret};
use annulus_net::client::{Access, Tls};
use annulus_node::metadata::secret::ClusterSecret;
use annulus_node::start::{
    Directory, Formation, Options, Position, Refusal, Reply, Request, Start, Wait, decide,
};

use crate::error::{JoinError, NodeError};
use crate::node::data_directory::DataDirectory;
use crate::node::{Node, State};
use crate::pause::pause;
use crate::start::confirmation::Confirmer;
use crate::start::former_peers::FormerPeers;
use crate::start::initial::{self, Begun};
use crate::start::probe::{self, Probe};
use crate::start::{join, options};

/// Pause between two rounds.
const PAUSE: Duration = Duration::from_millis(250);
/// An unchanged reason for waiting is logged again after this time.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// How long a node without a cluster secret waits for a majority. It then exits, as released versions do at once.
const MAJORITY_WAIT_MAX: Duration = Duration::from_secs(15);
/// Attempts to find a cluster before `bootstrap` creates one.
const SEARCH_TRIES: u32 = 3;

/// A locked data directory that contains no node, or a single node without the cluster name.
#[derive(Clone, Copy)]
pub(super) struct NewDirectory<'a> {
    pub(super) evidence: Directory,
    pub(super) locked: &'a [DataDirectory],
    pub(super) free_bytes: u64,
}

/// The ports of the node, which no shard uses yet.
#[derive(Clone, Copy)]
pub(crate) struct Listeners<'a> {
    pub(crate) client: Option<&'a TcpListener>,
    pub(crate) peer: Option<&'a TcpListener>,
}

/// How the wait has ended.
pub(super) enum Formed {
    /// The node has created a cluster or joined one.
    New(Box<Begun>),
    /// The single node in the directory begins the cluster.
    Kept,
    /// The directory has been replaced meanwhile, as by a mount.
    Replaced,
}

/// The result of a round.
enum Round {
    Kept,
    Created(Begun),
    Joined(Begun),
    /// The reason, for the log.
    Waiting(String),
}

/// A node that has no cluster yet.
struct Newcomer<'a> {
    node: &'a Node,
    directory: NewDirectory<'a>,
    options: Options,
    /// Only on a named node that may create the cluster.
    former_peers: Option<FormerPeers<'a>>,
    /// With a cluster secret.
    confirmer: Option<&'a Confirmer<'a>>,
    /// Whether this directory has asked to join, so that a member with its address may be the node itself. A named
    /// node stores the name first, so that it knows this after a crash too.
    has_requested_join: bool,
    no_majority_since: Option<Instant>,
}

/// Waits until the node has a cluster.
pub(super) fn run(
    node: &Node,
    directory: NewDirectory<'_>,
    options: Options,
    listeners: Listeners<'_>,
) -> Result<Formed, NodeError> {
    let (file, contacts) = (node.settings.cluster_secret_file(), options::contacts(node));
    if file.is_some() && options::lists_own_peer_address(node) {
        return Err(NodeError::SecretWithPeerList);
    }
    let first = contacts.first().map_or("", String::as_str);
    let (dir, name) = (&node.config().data_dir, node.settings.cluster_name());
    // Nodes with different names must not confirm to each other.
    let first = name.as_ref().map_or_else(|| first.to_owned(), |name| format!("{first} {name}"));
    let confirmer = file.as_deref().map(|file| Confirmer::new(file, node.client_address(), &first));
    let has_requested_join = name.is_some() && cluster_name::load(dir).is_ok_and(|it| it == name);
    let former_peers =
        listeners.peer.filter(|_| options.formation.may_init()).map(FormerPeers::new);
    let (confirmer, is_done) = (confirmer.as_ref(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        if let Some((confirmer, listener)) = confirmer.zip(listeners.client) {
            scope.spawn(|| confirmer.serve(listener, &is_done));
        }
        let begun = Newcomer {
            node,
            directory,
            options,
            former_peers,
            confirmer,
            has_requested_join,
            no_majority_since: None,
        }
        .wait();
        is_done.store(true, Ordering::Release);
        begun
    })
}

impl Newcomer<'_> {
    #[expect(clippy::disallowed_methods, reason = "the shard does not run yet")]
    fn wait(mut self) -> Result<Formed, NodeError> {
        let dir = &self.node.config().data_dir;
        let socket = self.options.formation.is_named().then(|| init::Listener::bind(dir));
        let socket = socket.transpose().map_err(NodeError::file(&dir.join(init::SOCKET_NAME)))?;
        let (begin, mut logged) = (Instant::now(), None);
        let locked = self.directory.locked;
        let is_in_place = || locked.iter().all(|it| it.is_in_place().unwrap_or(false));
        while self.node.state() != State::Draining {
            if !is_in_place() {
                return Ok(Formed::Replaced);
            }
            let caller = socket.as_ref().and_then(init::Listener::accept);
            let request = caller.as_ref().map(|caller| caller.request);
            let round = self.round(request, begin.elapsed());
            if let Some(caller) = caller {
                caller.reply(&self.outcome(&round, request));
            }
            match round? {
                _ if !is_in_place() => return Ok(Formed::Replaced),
                Round::Kept => return Ok(Formed::Kept),
                Round::Created(begun) | Round::Joined(begun) => {
                    return Ok(Formed::New(Box::new(begun)));
                }
                Round::Waiting(reason) => {
                    self.node.service_manager.waiting(&reason);
                    let is_recent = |(last, at): &(String, Instant)| {
                        *last == reason && at.elapsed() < LOG_INTERVAL
                    };
                    if !logged.as_ref().is_some_and(is_recent) {
                        tracing::info!("{reason}");
                        logged = Some((reason, Instant::now()));
                    }
                }
            }
            pause(PAUSE);
        }
        Err(NodeError::Starting)
    }

    /// The reply to `annulus init` after a round.
    fn outcome(&self, round: &Result<Round, NodeError>, request: Option<Request>) -> Outcome {
        let can_create = self.options.formation.may_init();
        match round {
            Ok(Round::Created(_) | Round::Kept) => {
                Outcome::Created { nodes: probe::listed_count(self.node) }
            }
            Ok(Round::Joined(_)) => Outcome::Joined,
            Ok(Round::Waiting(_)) if request == Some(Request::Create) && !can_create => {
                Outcome::Refused(format!(
                    "cannot create the cluster: this node advertises {}, but the first address in `join` is {}; \
                     run `annulus init` on that node, or make `advertise` and `join` agree",
                    self.node.client_address(),
                    options::contacts(self.node).first().map_or("", String::as_str)
                ))
            }
            Ok(Round::Waiting(reason)) => Outcome::Waiting(reason.clone()),
            Err(error) => Outcome::Refused(error.to_string()),
        }
    }

    fn round(&mut self, request: Option<Request>, waited: Duration) -> Result<Round, NodeError> {
        let node = self.node;
        let request = request.or(self.has_requested_join.then_some(Request::Replace));
        let (evidence, options) = (self.directory.evidence, Options { request, ..self.options });
        // Read each time, so that a corrected file takes effect without a restart.
        let secret = node.settings.cluster_secret_file().map(|file| cluster_secret::read(&file));
        let secret = secret.transpose()?;
        let (mut start, mut addresses, mut detail) =
            (decide(evidence, options, None), Vec::new(), String::new());
        if start == Start::Probe {
            let others = match secret.map(|_| probe::discovered_nodes(node, waited)) {
                None => probe::listed_nodes(node),
                Some(Ok(others)) => others,
                Some(Err(reason)) => return Ok(Round::Waiting(reason.to_string())),
            };
            addresses = others.iter().map(|it| it.address().to_owned()).collect();
            let mut probe = match options.formation {
                Formation::JoinOrCreate => search(node, &addresses),
                _ => probe::find_member(node, &addresses, access(node, secret.as_ref())?),
            };
            if let Some((confirmer, secret)) = self.confirmer.zip(secret.as_ref())
                && options.formation.position() == Some(Position::First)
            {
                probe.confirm(&others, confirmer, secret);
            }
            if let Some(unlisted) = self.former_peers.as_mut().and_then(|it| it.check(waited))
                && probe.replies.iter().all(|reply| *reply == Reply::Empty)
            {
                probe.replies.push(unlisted.0);
                probe.detail = unlisted.1;
            }
            (start, detail) = (decide(evidence, options, Some(&probe.replies)), probe.detail);
        }
        match start {
            Start::Create => {
                if !addresses.is_empty() {
                    tracing::info!("no node in `join` has data; creating the cluster");
                }
                initial::create(node, secret).map(Round::Created)
            }
            Start::CreateFromList => initial::create_from_list(node).map(Round::Created),
            Start::Join => self.join(&addresses, access(node, secret.as_ref())?),
            Start::Wait(wait) => Ok(Round::Waiting(self.reason(wait, &detail))),
            Start::Refuse(Refusal::MemberName) => Err(NodeError::MemberName {
                found: detail,
                wanted: node.settings.cluster_name().unwrap_or_default(),
            }),
            Start::Open => Ok(Round::Kept),
            Start::Refuse(Refusal::ClusterExists) => {
                Err(NodeError::ClusterExists(node.config().data_dir.clone()))
            }
            Start::OpenStandalone | Start::SetAside | Start::Probe | Start::Refuse(_) => {
                unreachable!("{start:?} is decided before the nodes are asked")
            }
        }
    }

    fn join(&mut self, addresses: &[String], access: Access) -> Result<Round, NodeError> {
        options::store_name(self.node)?;
        self.has_requested_join = true;
        let join = || join::join(self.node, addresses, access, self.directory.free_bytes);
        let joined = match self.confirmer {
            Some(confirmer) => confirmer.suspended(join),
            None => join(),
        };
        match joined {
            Ok(begun) => Ok(Round::Joined(begun)),
            Err(error @ JoinError::NoMajority(_)) if self.may_await_majority() => {
                Ok(Round::Waiting(format!(
                    "waiting for a majority of the cluster before joining: {error}"
                )))
            }
            Err(error)
                if matches!(error, JoinError::Unreachable(_))
                    || (self.confirmer.is_some() && error.may_pass()) =>
            {
                Ok(Round::Waiting(format!(
                    "waiting to try again, because the join failed: {error}"
                )))
            }
            Err(source) => Err(NodeError::join(addresses, source)),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the shard does not run yet")]
    fn may_await_majority(&mut self) -> bool {
        let since = *self.no_majority_since.get_or_insert_with(Instant::now);
        self.confirmer.is_some() || since.elapsed() < MAJORITY_WAIT_MAX
    }

    fn reason(&self, wait: Wait, detail: &str) -> String {
        let dir = &self.node.config().data_dir;
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.clone()).display().to_string();
        match (wait, self.options.formation) {
            (Wait::Member, Formation::Named(_)) => format!(
                "waiting to join the cluster ({detail}). If it is new, start all nodes in `join`, and run \
                 `annulus init` on the first one"
            ),
            (Wait::Member, Formation::Secret(_)) => format!(
                "waiting to join the cluster ({detail}). If it is new, the node that advertises the first address \
                 in `join` creates it once all listed nodes are running"
            ),
            (Wait::Member, _) => format!(
                "waiting for a node of the cluster to respond ({detail}). To join a cluster, set `join` to the \
                 client address of any node. To bootstrap one, list the peer addresses of all its nodes, including \
                 this one"
            ),
            (Wait::Confirmations, _) if self.directory.evidence.stored.is_some() => format!(
                "waiting to build the cluster on the single node in {dir}; start the other nodes in `join` with empty \
                 data directories. Waiting for a member {detail}"
            ),
            (Wait::Confirmations, _) => format!("waiting to join the cluster {detail}"),
            (Wait::CreateRequest, _) => format!(
                "waiting for `annulus init`, because no node in `join` has data. If the cluster is new, or all its \
                 data is lost, run `annulus init --data-dir {dir}`"
            ),
            (Wait::ReplaceRequest, _) => format!(
                "waiting for the data of the node at {}, because {dir} is empty and on the root file system. If its \
                 volume is not mounted, mount it. If the data is lost, run `annulus init --replace --data-dir {dir}`",
                self.node.peer_name()
            ),
        }
    }
}

/// Looks for any cluster, without a login: one that does not accept this node's login exists too.
fn search(node: &Node, addresses: &[String]) -> Probe {
    let mut probe = probe::find_member(node, addresses, Access::default());
    for attempt in 1..SEARCH_TRIES {
        if probe.replies.iter().all(|reply| *reply == Reply::Silent) {
            pause(PAUSE * attempt);
            probe = probe::find_member(node, addresses, Access::default());
        }
    }
    probe
}

/// How the node logs in: as `operator`, with its invitation, or as the environment specifies.
fn access(node: &Node, secret: Option<&ClusterSecret>) -> Result<Access, NodeError> {
    let failed = |source| NodeError::join(&options::contacts(node), source);
    let login = match (secret, &node.config().invitation) {
        (Some(secret), _) => Some(cluster_secret::operator(secret, Vec::new())?),
        (None, Some(invitation)) => Some(invitation.clone()),
        (None, None) => {
            let login = std::env::var("ANNULUS_LOGIN").ok().filter(|text| !text.is_empty());
            login.map(|text| text.parse()).transpose().map_err(|it| failed(JoinError::Login(it)))?
        }
    };
    let authority = std::env::var_os("ANNULUS_TLS_CA").filter(|file| !file.is_empty());
    let tls = authority.map(|file| Tls::trusting(Path::new(&file))).transpose();
    let tls = tls.map_err(|error| failed(JoinError::Authority(error.to_string())))?;
    Ok(Access { tls, login })
}
