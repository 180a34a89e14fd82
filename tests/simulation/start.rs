//! The start-up rules on simulated hosts whose data directories are lost, unmounted, copied and rolled back.
//!
//! The decisions, the roll call and the comparison of boots are production's. Directories, joins and the network are
//! models. Each directory also has a list of all its events, which only the checks read.
//! `ANNULUS_START_SEEDS=FIRST..END` selects other seeds.

use std::collections::{BTreeMap, BTreeSet};

use annulus_cluster::NodeId;
use annulus_engine::model::OriginId;
use annulus_engine::model::rng::Rng;
use annulus_net::wire::boots::{Boot, BootInfo, LastSeen};
use annulus_node::start::roll_call::{Answer, RollCall, Verdict};
use annulus_node::start::{
    Directory, Eligibility, Formation, History, Name, Options, Position, Refusal, Reply, Request,
    Start, Stored, Volume, Wait, decide,
};

const STEPS: usize = 300;
/// `join` lists the first hosts. The others are not asked before a cluster is created.
const LISTED: usize = 3;
const NAME: &str = "shop";

/// How the hosts of a scenario are configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setup {
    Invitation,
    Bootstrap,
    List,
    Secret,
    Named,
}

#[derive(Clone, Debug)]
struct Dir {
    cluster: usize,
    node: u32,
    name: Option<&'static str>,
    eligibility: Eligibility,
    history: History,
    /// Whether its cluster has the secret in the hosts' file.
    has_shared_secret: bool,
    boots: BootInfo,
    log_end: u64,
    /// The unique numbers of its boots and writes.
    events: Vec<u64>,
    /// The same of other nodes, when they were last seen.
    seen_events: BTreeMap<u32, Vec<u64>>,
}

impl Dir {
    /// Whether `witness` has seen a state of this node that the directory does not continue.
    fn is_outdated_for(&self, witness: &Dir) -> bool {
        let seen = witness.seen_events.get(&self.node);
        seen.is_some_and(|seen| seen[0] >= self.events[0] && !self.events.starts_with(seen))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Process {
    #[default]
    Down,
    Waiting,
    Running,
    Standalone,
}

#[derive(Debug, Default)]
struct Host {
    process: Process,
    /// The name in its options.
    name: Option<&'static str>,
    has_volume: bool,
    is_in_fstab: bool,
    /// The directory at the path of `data-dir`.
    dir: Option<Dir>,
    /// While the volume is unmounted: the directory on it.
    unmounted: Option<Box<Host>>,
    copy: Option<Dir>,
    is_cut_off: bool,
}

impl Host {
    fn volume(&self) -> Volume {
        match &self.unmounted {
            Some(_) if self.is_in_fstab => Volume::NotMounted,
            None if self.has_volume => Volume::Mounted,
            _ => Volume::Root,
        }
    }
}

/// The agreed members of a cluster, with their hosts.
#[derive(Debug, Default)]
struct Cluster {
    members: BTreeMap<u32, usize>,
    last_id: u32,
}

struct World {
    setup: Setup,
    hosts: Vec<Host>,
    clusters: Vec<Cluster>,
    events: u64,
    /// Every decision and verdict, without node IDs.
    outcomes: BTreeSet<String>,
}

fn compare(own: Option<&str>, other: Option<&str>) -> Name {
    own.zip(other).map_or(Name::Unknown, |(a, b)| if a == b { Name::Same } else { Name::Other })
}

impl World {
    fn new(rng: &mut Rng) -> World {
        let setups = [Setup::Invitation, Setup::Bootstrap, Setup::List, Setup::Secret];
        let setup = if rng.one_in(2) { Setup::Named } else { setups[rng.index(setups.len())] };
        let count = LISTED + rng.index(3);
        let host = |_| Host {
            name: (setup == Setup::Named).then_some(NAME),
            has_volume: !rng.one_in(4),
            is_in_fstab: rng.one_in(2),
            ..Host::default()
        };
        let hosts = (0..count).map(host).collect();
        // A list defines its cluster before any node starts.
        let listed = Cluster { members: (1..).zip(0..count).collect(), last_id: 9 };
        let clusters = if setup == Setup::List { vec![listed] } else { Vec::new() };
        World { setup, hosts, clusters, events: 0, outcomes: BTreeSet::new() }
    }

    fn formation(&self, at: usize) -> Formation {
        let position = if at == 0 { Position::First } else { Position::Other };
        match (self.setup, at) {
            (Setup::Invitation, 0) => Formation::Alone,
            (Setup::Bootstrap, 0) => Formation::JoinOrCreate,
            (Setup::Invitation | Setup::Bootstrap, _) => Formation::Join,
            (Setup::List, _) => Formation::List,
            (Setup::Secret, _) => Formation::Secret(position),
            (Setup::Named, _) => Formation::Named(position),
        }
    }

    fn next_event(&mut self) -> u64 {
        self.events += 1;
        self.events
    }

    fn note(&mut self, outcome: impl std::fmt::Debug) {
        self.outcomes.insert(format!("{outcome:?}").replace(|it: char| it.is_ascii_digit(), ""));
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        from != to && !self.hosts[from].is_cut_off && !self.hosts[to].is_cut_off
    }

    /// The directory of a running node that `from` can reach.
    fn running(&self, from: usize, to: usize) -> Option<&Dir> {
        let is_running = self.reaches(from, to) && self.hosts[to].process == Process::Running;
        self.hosts[to].dir.as_ref().filter(|_| is_running)
    }

    fn evidence(&self, at: usize) -> Directory {
        let host = &self.hosts[at];
        let stored = host.dir.as_ref().map(|dir| Stored {
            eligibility: dir.eligibility,
            history: dir.history,
            name: compare(host.name, dir.name),
            has_secret: dir.has_shared_secret,
        });
        Directory { stored, volume: host.volume() }
    }

    fn reply(&self, from: usize, to: usize) -> Reply {
        let has_secret = matches!(self.setup, Setup::Secret | Setup::Named);
        match self.running(from, to) {
            Some(dir) if has_secret && !dir.has_shared_secret => Reply::Refusing,
            Some(dir) => Reply::Member {
                name: compare(self.hosts[from].name, self.hosts[to].name),
                lists_own_address: self.clusters[dir.cluster]
                    .members
                    .values()
                    .any(|it| *it == from),
            },
            None if has_secret
                && self.reaches(from, to)
                && self.hosts[to].process == Process::Waiting =>
            {
                Reply::Empty
            }
            None => Reply::Silent,
        }
    }

    fn new_dir(&mut self, cluster: usize, node: u32, history: History) -> Dir {
        Dir {
            cluster,
            node,
            name: None,
            eligibility: Eligibility::Member,
            history,
            has_shared_secret: matches!(self.setup, Setup::Secret | Setup::Named),
            boots: BootInfo::default(),
            log_end: 0,
            events: vec![self.next_event()],
            seen_events: BTreeMap::new(),
        }
    }

    fn new_cluster(&mut self, at: usize) -> Dir {
        self.clusters.push(Cluster { members: [(1, at)].into(), last_id: 1 });
        self.new_dir(self.clusters.len() - 1, 1, History::Unused)
    }

    /// One round of a start. Returns its last decision.
    fn start(&mut self, at: usize, is_standalone: bool, request: Option<Request>) -> Start {
        let options = Options { formation: self.formation(at), is_standalone, request };
        let contacts: Vec<usize> = (0..LISTED).filter(|other| *other != at).collect();
        let mut replies: Option<Vec<Reply>> = None;
        let start = loop {
            let start = decide(self.evidence(at), options, replies.as_deref());
            self.note(start);
            match start {
                Start::Probe => {
                    assert!(replies.is_none(), "a probe is followed by a result");
                    replies = Some(contacts.iter().map(|other| self.reply(at, *other)).collect());
                }
                Start::SetAside => {
                    let dir = self.hosts[at].dir.take().unwrap();
                    let is_member = self.clusters[dir.cluster].members.contains_key(&dir.node);
                    assert!(!is_member || dir.history == History::Unused, "{dir:?} is needed");
                }
                _ => break start,
            }
        };
        self.hosts[at].process = Process::Down;
        match start {
            Start::Open => {
                let dir = self.hosts[at].dir.as_ref().unwrap();
                if self.setup == Setup::Named && dir.name.is_none() {
                    let is_empty = |other: &usize| self.hosts[*other].dir.is_none();
                    assert!(contacts.iter().all(is_empty), "a second cluster takes the name");
                }
                self.boot(at);
            }
            Start::OpenStandalone => {
                assert!(is_standalone || self.setup != Setup::Named, "it serves apart unasked");
                self.hosts[at].dir.as_mut().unwrap().eligibility = Eligibility::Standalone;
                self.hosts[at].process = Process::Standalone;
            }
            Start::Create => self.create(at, &contacts, request),
            Start::CreateFromList => {
                let node = u32::try_from(at).unwrap() + 1;
                self.hosts[at].dir = Some(self.new_dir(0, node, History::Shared));
                self.boot(at);
            }
            Start::Join => self.join(at, &contacts, request),
            Start::Wait(_) => self.hosts[at].process = Process::Waiting,
            Start::Refuse(_) | Start::Probe | Start::SetAside => {}
        }
        start
    }

    fn create(&mut self, at: usize, contacts: &[usize], request: Option<Request>) {
        assert!(self.hosts[at].dir.is_none());
        if matches!(self.setup, Setup::Secret | Setup::Named) {
            assert!(contacts.iter().all(|it| self.hosts[*it].dir.is_none()), "a second cluster");
        }
        assert!(self.setup != Setup::Named || request == Some(Request::Create), "nobody asked");
        assert!(at == 0, "two hosts could create at the same time");
        self.hosts[at].dir = Some(self.new_cluster(at));
        self.boot(at);
    }

    fn join(&mut self, at: usize, contacts: &[usize], request: Option<Request>) {
        assert!(self.hosts[at].dir.is_none());
        let is_member = |other: &usize| matches!(self.reply(at, *other), Reply::Member { .. });
        let contact = contacts.iter().copied().find(is_member).unwrap();
        assert_eq!(self.hosts[contact].name, self.hosts[at].name, "another cluster");
        let dir = self.hosts[contact].dir.as_mut().unwrap();
        dir.history = History::Shared;
        let cluster = dir.cluster;
        let Cluster { members, last_id } = &mut self.clusters[cluster];
        if self.setup == Setup::Named && members.values().any(|it| *it == at) {
            let is_confirmed = request == Some(Request::Replace);
            assert!(self.hosts[at].unmounted.is_none() || is_confirmed, "it replaces itself");
        }
        members.retain(|_, host| *host != at);
        *last_id += 1;
        let node = *last_id;
        members.insert(node, at);
        self.hosts[at].dir = Some(self.new_dir(cluster, node, History::Shared));
        self.boot(at);
    }

    /// Opens the directory, and holds the roll call.
    fn boot(&mut self, at: usize) {
        let (event, host) = (self.next_event(), &self.hosts[at]);
        let mut dir = host.dir.clone().unwrap();
        if self.setup == Setup::Named {
            assert!(host.volume() != Volume::NotMounted && dir.has_shared_secret, "{host:?}");
            assert!(dir.name.is_none() || dir.name == host.name, "{host:?}");
            assert!(at == 0 || dir.history == History::Shared, "a second cluster: {host:?}");
            dir.name = host.name;
        }
        // A new directory counts its boots from the time of its creation.
        let epoch = dir.boots.own.present().map_or(event * 1000, |boot| boot.epoch + 1);
        dir.boots.own.end_last(dir.log_end);
        dir.boots.own.begin(Boot { epoch, number: event });
        dir.events.push(event);
        let witnesses = (0..self.hosts.len()).filter_map(|other| self.running(at, other));
        let witnesses: Vec<&Dir> = witnesses
            .filter(|it| it.cluster == dir.cluster && dir.history == History::Shared)
            .collect();
        let is_member = self.clusters[dir.cluster].members.contains_key(&dir.node);
        let answer = |witness: &&Dir| {
            let answer = match witness.boots.check(OriginId(dir.node), 0, &dir.boots.own) {
                _ if !is_member => Answer::Removed,
                Err(_) => Answer::Copy,
                Ok(()) => Answer::Fine,
            };
            (NodeId(witness.node), answer)
        };
        let answers: Vec<(NodeId, Answer)> = witnesses.iter().map(answer).collect();
        let verdict = RollCall::default().evaluate(&answers);
        let is_outdated = witnesses.iter().any(|witness| dir.is_outdated_for(witness));
        let is_known_removed = !is_member && !witnesses.is_empty();
        assert_eq!(verdict == Verdict::Admitted, !is_outdated && !is_known_removed, "{verdict:?}");
        self.note(verdict);
        let host = &mut self.hosts[at];
        match verdict {
            Verdict::Admitted => (host.dir, host.process) = (Some(dir), Process::Running),
            Verdict::Removed => host.dir.as_mut().unwrap().eligibility = Eligibility::Removed,
            Verdict::Copy(by) => host.dir.as_mut().unwrap().eligibility = Eligibility::Copy(by),
            Verdict::Undecided | Verdict::Running(_) => panic!("{verdict:?} of {answers:?}"),
        }
    }

    /// A client writes to a node, and the members that it reaches remember the new end of its log.
    fn write(&mut self, at: usize) {
        let event = self.next_event();
        let dir = self.hosts[at].dir.as_mut().unwrap();
        dir.log_end += 1;
        dir.events.push(event);
        if dir.history == History::Unused {
            dir.history = History::Alone;
        }
        let dir = dir.clone();
        let seen = LastSeen { boot: dir.boots.own.present().unwrap(), log_end: dir.log_end };
        for other in 0..self.hosts.len() {
            if self.running(at, other).is_some_and(|it| it.cluster == dir.cluster) {
                let witness = self.hosts[other].dir.as_mut().unwrap();
                if witness.boots.check(OriginId(dir.node), 0, &dir.boots.own).is_ok() {
                    witness.boots.note_seen(OriginId(dir.node), 0, seen);
                    witness.seen_events.insert(dir.node, dir.events.clone());
                }
            }
        }
    }

    /// Stops a host's process, and does something to the host.
    fn accident(&mut self, at: usize, rng: &mut Rng) {
        let other = self.hosts[rng.index(self.hosts.len())].copy.clone();
        let is_named = self.setup == Setup::Named;
        let host = &mut self.hosts[at];
        host.process = Process::Down;
        match rng.below(14) {
            0 | 1 => host.dir = None,
            2 | 3 if host.copy.is_some() => host.dir = host.copy.clone(),
            4 if host.has_volume && host.unmounted.is_none() => {
                host.unmounted = Some(Box::new(Host { dir: host.dir.take(), ..Host::default() }));
            }
            5 => {
                let snapshot = other.filter(|it| it.history == History::Shared);
                host.dir = snapshot.map(|it| Dir { eligibility: Eligibility::Snapshot, ..it });
            }
            6 if is_named => host.name = Some("other"),
            // A start before the options were edited.
            7 if host.dir.is_none() && self.setup != Setup::List => {
                let history = if rng.one_in(2) { History::Unused } else { History::Alone };
                // With the secret, the first host is the cluster's beginning by the operator's choice.
                let has_shared_secret = is_named && rng.one_in(2);
                let dir = Dir { has_shared_secret, history, ..self.new_cluster(at) };
                self.hosts[at].dir = Some(dir);
            }
            8 => drop(self.start(at, true, None)),
            // `annulus replace`.
            9 if self.setup != Setup::List => {
                if let Some(dir) = host.dir.as_ref().filter(|it| it.history == History::Shared) {
                    self.clusters[dir.cluster].members.remove(&dir.node);
                }
            }
            _ => {}
        }
    }

    /// Undoes the accidents that leave the data intact.
    fn repair(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        if let Some(volume) = host.unmounted.take() {
            (host.dir, host.process) = (volume.dir, Process::Down);
        }
        if host.name.is_some_and(|name| name != NAME) {
            (host.name, host.process) = (Some(NAME), Process::Down);
        }
        host.is_cut_off = false;
    }

    fn step(&mut self, rng: &mut Rng) {
        let at = rng.index(self.hosts.len());
        let host = &mut self.hosts[at];
        match (rng.below(20), host.process) {
            (0 | 1, _) => self.accident(at, rng),
            (2, _) => host.copy = host.dir.clone(),
            (3, _) => host.is_cut_off = true,
            (4..=7, _) => self.repair(at),
            (_, Process::Running) => self.write(at),
            (8, Process::Down) => host.dir = None,
            (9..=12, Process::Waiting) => drop(self.start(at, false, Some(Request::Create))),
            (13, Process::Waiting) => drop(self.start(at, false, Some(Request::Replace))),
            (_, Process::Down | Process::Waiting) => drop(self.start(at, false, None)),
            (_, Process::Standalone) => {}
        }
    }

    /// An operator restarts every node, and follows the advice of each error and each wait.
    fn recover(&mut self) {
        for at in 0..self.hosts.len() {
            self.repair(at);
            self.hosts[at].process = Process::Down;
        }
        for _ in 0..6 {
            for at in 0..self.hosts.len() {
                if self.hosts[at].process == Process::Running {
                    continue;
                }
                match self.start(at, false, None) {
                    Start::Wait(Wait::CreateRequest) => {
                        self.start(at, false, Some(Request::Create));
                    }
                    Start::Wait(Wait::ReplaceRequest) => {
                        self.start(at, false, Some(Request::Replace));
                    }
                    Start::Refuse(_) => self.hosts[at].dir = None,
                    _ => {}
                }
            }
        }
        assert!(self.hosts.iter().all(|it| it.process == Process::Running), "{:?}", self.hosts);
    }
}

#[test]
fn start_rules_hold_with_lost_copied_and_rolled_back_directories() {
    let seeds = std::env::var("ANNULUS_START_SEEDS").unwrap_or_else(|_| "0..1000".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    let mut outcomes = BTreeSet::new();
    for seed in first.parse::<u64>().unwrap()..end.parse().unwrap() {
        let run = || {
            let mut rng = Rng::new(seed);
            let mut world = World::new(&mut rng);
            (0..STEPS).for_each(|_| world.step(&mut rng));
            if world.setup == Setup::Named {
                world.recover();
            }
            world.outcomes
        };
        outcomes.extend(std::panic::catch_unwind(run).unwrap_or_else(|_| panic!("seed {seed}")));
    }
    let node = NodeId(1);
    let waits = [Wait::Member, Wait::Confirmations, Wait::CreateRequest, Wait::ReplaceRequest];
    let refusals = [
        Refusal::NotMounted,
        Refusal::EmptyStandalone,
        Refusal::Standalone,
        Refusal::Snapshot,
        Refusal::Copy(node),
        Refusal::Removed,
        Refusal::OwnCluster,
        Refusal::ClusterExists,
        Refusal::DirectoryName,
        Refusal::MemberName,
    ];
    let steps = [Start::Open, Start::OpenStandalone, Start::SetAside, Start::Probe];
    let beginnings = [Start::Create, Start::CreateFromList, Start::Join];
    let starts = steps.into_iter().chain(beginnings);
    let starts = starts.chain(waits.map(Start::Wait)).chain(refusals.map(Start::Refuse));
    let verdicts =
        [Verdict::Admitted, Verdict::Removed, Verdict::Copy(node)].map(|it| format!("{it:?}"));
    let expected = starts.map(|it| format!("{it:?}")).chain(verdicts).map(|it| it.replace('1', ""));
    assert_eq!(outcomes, expected.collect(), "every outcome is reached");
}
