//! The file survives crashes and detects damage; a vote that could not be written is not given.

use annulus_cluster::consensus::{AcceptResult, Ballot, PrepareResult};
use annulus_engine::sim::{Fault, Op, Rule, SimDisk, SimDiskOptions, SimExecutor};

use super::*;
use crate::metadata::compression::Compression;
use crate::metadata::namespaces::Settings;

const NODE: NodeId = NodeId(2);
const REGISTER: RegisterId = RegisterId::NAMESPACES;

struct Setup {
    executor: SimExecutor,
    disk: SimDisk,
    registers: Registers,
}

fn ballot(counter: u64) -> Ballot {
    Ballot { counter, node: NodeId(1), session: 1 }
}

impl Setup {
    fn new() -> Setup {
        let executor = SimExecutor::new(7);
        let disk = SimDisk::new(&executor.runtime(), SimDiskOptions::seeded(1));
        executor.run(async {
            disk.create_dir(Path::new("data")).await.unwrap();
            disk.sync_dir(Path::new("")).await.unwrap();
        });
        let schema = Schema::new(Compression::Lz4);
        let mut setup = Setup { executor, disk, registers: Registers::new(NODE) };
        assert!(!setup.recall(None));
        assert!(setup.recall(Some(Acceptor::new(state_of(&schema)))));
        setup
    }

    fn recall(&mut self, word: Option<Acceptor>) -> bool {
        let Setup { executor, disk, registers } = self;
        let recalled = registers.recall(disk, Path::new("data"), REGISTER, word);
        executor.run(recalled).unwrap()
    }

    fn request_vote(&mut self, request: &PeerMessage<'_>) -> Result<PeerMessage<'static>, NoVote> {
        let mut bytes = Vec::new();
        request.encode(&mut bytes);
        let Setup { executor, disk, registers } = self;
        let dir = Path::new("data");
        let answer = executor.run(registers.vote(disk, dir, WallMicros(0), &bytes))?;
        Ok(match PeerMessage::decode(&answer).unwrap() {
            PeerMessage::Promise { register, ballot, result } => {
                PeerMessage::Promise { register, ballot, result }
            }
            PeerMessage::Accepted { register, ballot, result } => {
                PeerMessage::Accepted { register, ballot, result }
            }
            other => panic!("{other:?}"),
        })
    }

    fn prepare(&mut self, counter: u64) -> Result<PrepareResult, NoVote> {
        let ballot = ballot(counter);
        match self.request_vote(&PeerMessage::Prepare { register: REGISTER, ballot })? {
            PeerMessage::Promise { result, .. } => Ok(result),
            other => panic!("{other:?}"),
        }
    }

    fn accept(&mut self, counter: u64, state: State) -> Result<AcceptResult, NoVote> {
        let (ballot, next) = (ballot(counter), ballot(counter + 1));
        match self.request_vote(&PeerMessage::Accept { register: REGISTER, ballot, next, state })? {
            PeerMessage::Accepted { result, .. } => Ok(result),
            other => panic!("{other:?}"),
        }
    }

    /// Cuts the power and restarts the node.
    fn crash(&mut self, seed: u64) {
        self.disk = self.disk.crash_onto(&self.executor.runtime(), seed);
        let loaded = Registers::load(&self.disk, Path::new("data"), NODE);
        let loaded = self.executor.run(loaded).expect("the file is whole");
        self.registers = loaded.unwrap_or_else(|| Registers::new(NODE));
    }
}

fn changed(name: &str) -> State {
    let mut schema = Schema::new(Compression::Lz4);
    schema.create(name, &Settings::default(), Compression::None).unwrap();
    State { recent: vec![ballot(3)], ..state_of(&schema) }
}

#[test]
fn acknowledged_vote_survives_a_crash() {
    for seed in 0..20 {
        let mut setup = Setup::new();
        let begun = state_of(&Schema::new(Compression::Lz4));
        assert_eq!(setup.prepare(3).unwrap(), PrepareResult::Promised(Ballot::ZERO, begun));
        setup.crash(seed);
        assert_eq!(setup.prepare(2).unwrap(), PrepareResult::Conflict(ballot(3)));
        assert_eq!(setup.accept(3, changed("a")).unwrap(), AcceptResult::Accepted);
        setup.crash(seed);
        let accepted = setup.prepare(9).unwrap();
        assert_eq!(accepted, PrepareResult::Promised(ballot(3), changed("a")));
        assert_eq!(setup.accept(4, changed("b")).unwrap(), AcceptResult::Conflict(ballot(9)));
    }
}

#[test]
fn unwritten_vote_is_not_sent_and_crash_is_atomic() {
    for (at, operation) in (1..).zip([Op::Write, Op::Sync, Op::Rename, Op::SyncDir]) {
        let mut setup = Setup::new();
        setup.prepare(3).unwrap();
        let before = setup.registers.clone();
        setup.disk.inject(Rule::nth(operation, 1, Fault::Eio));
        assert!(matches!(setup.accept(3, changed("a")), Err(NoVote::Disk(_))), "{operation:?}");
        assert_eq!(setup.registers, before);
        setup.disk.clear_faults();
        let mut other = before.clone();
        setup.crash(at);
        let acceptor = Acceptor { promised: ballot(4), accepted: ballot(3), state: changed("a") };
        other.acceptors.insert(REGISTER, acceptor);
        assert!([before, other].contains(&setup.registers), "{operation:?}");
        // A second request succeeds.
        assert_eq!(setup.accept(3, changed("a")).unwrap(), AcceptResult::Accepted);
    }
}

#[test]
fn corrupt_or_foreign_register_file_is_refused() {
    let mut setup = Setup::new();
    setup.accept(3, changed("a")).unwrap();
    let bytes = setup.registers.encode();
    let decode = |bytes: &[u8], node| Registers::decode(bytes, Path::new(FILE_NAME), node);
    assert_eq!(decode(&bytes, NODE).unwrap(), setup.registers);
    for at in 0..bytes.len() {
        let mut broken = bytes.clone();
        broken[at] ^= 1;
        assert!(decode(&broken, NODE).is_err(), "byte {at}");
        assert!(decode(&bytes[..at], NODE).is_err());
    }
    assert!(decode(&bytes, NodeId(3)).is_err());
}

#[test]
fn invalid_schema_is_not_accepted() {
    let mut setup = Setup::new();
    let wrong = |mut state: State| {
        state.version += 1;
        state
    };
    for state in [State::default(), wrong(changed("a"))] {
        assert!(matches!(setup.accept(3, state), Err(NoVote::Refused(_))));
    }
    let unknown = PeerMessage::Prepare { register: RegisterId(9), ballot: ballot(1) };
    assert!(matches!(setup.request_vote(&unknown), Err(NoVote::Refused(_))));
    let none = PeerMessage::Room { is_left: true };
    assert!(matches!(setup.request_vote(&none), Err(NoVote::Refused(_))));
    let begun = Acceptor::new(state_of(&Schema::new(Compression::Lz4)));
    assert_eq!(setup.registers.acceptor(REGISTER), Some(&begun));
}

#[test]
fn new_disk_does_not_vote_until_state_is_recalled() {
    let mut setup = Setup::new();
    setup.accept(3, changed("a")).unwrap();
    let word = setup.registers.acceptor(REGISTER).cloned();
    setup.registers = Registers::new(NODE);
    assert_eq!(setup.prepare(9).unwrap(), PrepareResult::Conflict(Ballot::ZERO));
    assert_eq!(setup.accept(9, changed("b")).unwrap(), AcceptResult::Conflict(Ballot::ZERO));
    assert!(setup.recall(word.clone()));
    // Existing acceptor state is kept.
    assert!(setup.recall(Some(Acceptor::new(changed("b")))));
    assert_eq!(setup.registers.acceptor(REGISTER).cloned(), word);
    assert_eq!(setup.prepare(9).unwrap(), PrepareResult::Promised(ballot(3), changed("a")));
}
