//! The commit log alone, over several restarts, with a crash at each change of the disk.
//!
//! Invariant checked: replay finds a prefix of the appended records, which contains all
//! acknowledged ones, and finds the same when the log is read again, also when power fails once
//! more while the log starts. A crash alone is never reported as damage.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use annulus_engine::Result;
use annulus_engine::disk::Disk;
use annulus_engine::log::{CommitLog, Control, LogIdentity, Lsn, ReplayEnd, ReplayItem, replay};
use annulus_engine::model::{Dot, Kind, NamespaceId, RecordRef, Timestamp, Token};
use annulus_engine::options::{Durability, LogOptions};
use annulus_engine::runtime::Runtime;
use annulus_engine::sim::{Fault, Op, Rng, Rule, SimDisk, SimDiskOptions, SimExecutor, SimRuntime};

const IDENTITY: LogIdentity = LogIdentity { cluster: 9, shard: 2 };

fn dir() -> PathBuf {
    PathBuf::from("shard/log")
}

fn options(periodic: bool) -> LogOptions {
    let durability =
        if periodic { Durability::Periodic { window_ms: 40 } } else { Durability::Sync };
    LogOptions {
        durability,
        segment_size: 64 << 10,
        batch_size: 4096,
        overlap_size: 512,
        segments_free_max: 2,
        quiet_mark_ms: 50,
        ..LogOptions::default()
    }
}

/// The expected state of the log.
#[derive(Default)]
struct Known {
    /// Value of each record appended in the present state of the log; `None` for a control record.
    appended: RefCell<BTreeMap<u64, Option<Vec<u8>>>>,
    /// Greatest LSN that must survive.
    acknowledged: Cell<u64>,
    /// Greatest LSN that is stored in tables.
    released: Cell<u64>,
    periodic: bool,
}

type Log = CommitLog<SimDisk, SimRuntime>;

/// Reads the log. Panics if it differs from what was appended.
async fn read(disk: &SimDisk, known: &Known) -> Result<ReplayEnd> {
    let from = Lsn(known.released.get() + 1);
    let mut next = None;
    let end = replay(disk, &dir(), IDENTITY, from, &mut |lsn, item| {
        assert_eq!(lsn.0, next.unwrap_or(lsn.0), "a hole");
        next = Some(lsn.0 + 1);
        match item {
            ReplayItem::Record(record) => {
                let appended = known.appended.borrow();
                let expected = appended.get(&lsn.0).unwrap_or_else(|| panic!("{lsn:?} is new"));
                assert_eq!(
                    Some(record.value),
                    expected.as_deref().map(Into::into),
                    "{lsn:?} has another value"
                );
                assert_eq!(record.dot.sequence, lsn.0);
            }
            ReplayItem::Control(Control::Close) => {}
            ReplayItem::Control(_) => assert_eq!(known.appended.borrow()[&lsn.0], None),
        }
    })
    .await?;
    if let Some(next) = next {
        assert_eq!(end.last.0, next - 1);
    }
    assert!(
        end.last.0.max(known.released.get()) >= known.acknowledged.get(),
        "acknowledged {} but found {}",
        known.acknowledged.get(),
        end.last.0
    );
    Ok(end)
}

async fn start(disk: &SimDisk, runtime: &SimRuntime, end: ReplayEnd, o: LogOptions) -> Result<Log> {
    let last = Cell::new(end.next.0 - 1);
    let sink = move |lsn: Lsn, _: &ReplayItem<'_>| {
        assert!(lsn.0 > last.get(), "the sink goes back");
        last.set(lsn.0);
    };
    CommitLog::start(disk.clone(), runtime.clone(), dir(), o, end, Box::new(sink)).await
}

fn append(log: &Log, known: &Known, value: Vec<u8>) -> Result<Lsn> {
    let next = log.appended().0 + 1;
    let record = RecordRef {
        token: Token(next),
        namespace: NamespaceId(1),
        incarnation: 1,
        kind: Kind::Put,
        dot: Dot { sequence: next, ..Dot::default() },
        timestamp: Timestamp(next),
        expiry_ms: 0,
        key: b"key",
        value: (&value).into(),
    };
    // Before the append: in `Periodic` mode the record may be written at once.
    known.appended.borrow_mut().insert(next, Some(value.clone()));
    let appended = log.append(&record);
    match &appended {
        Ok(lsn) => assert_eq!(lsn.0, next),
        Err(_) => drop(known.appended.borrow_mut().remove(&next)),
    }
    appended
}

/// Runs one boot: appends, waits and releases in a random order.
async fn live(log: &Log, runtime: &SimRuntime, known: &Rc<Known>, rng: &mut Rng, steps: u64) {
    for _ in 0..steps {
        match rng.below(12) {
            0 => {
                let _ = log.wait_visible(log.appended()).await;
            }
            1 => {
                runtime.sleep_until(runtime.now().after_nanos(rng.below(100_000_000))).await;
            }
            2 if rng.one_in(3) => {
                // Tables hold only durable records, or the log would have a hole after a crash.
                let up_to = log.visible().0.min(known.acknowledged.get());
                known.released.set(up_to.max(known.released.get()));
                log.release(Lsn(known.released.get()));
            }
            3 if rng.one_in(3) => {
                let next = log.appended().0 + 1;
                known.appended.borrow_mut().insert(next, None);
                let ceiling = Control::Ceiling { timestamp: Timestamp(1), sequence: 2 };
                if log.append_control(ceiling).is_err() {
                    known.appended.borrow_mut().remove(&next);
                }
            }
            4 => runtime.yield_now().await,
            _ => {
                let len = if rng.one_in(20) { 20_000 } else { rng.index(900) };
                let mut value = vec![0; len];
                rng.fill(&mut value);
                if append(log, known, value).is_err() {
                    runtime.sleep_until(runtime.now().after_nanos(1_000_000)).await;
                }
            }
        }
        let reached = if known.periodic { log.durable() } else { log.visible() };
        known.acknowledged.set(known.acknowledged.get().max(reached.0));
    }
}

/// Checks an image: reads it twice, restarts, crashes during the restart, reads it again.
fn check_image(image: &SimDisk, executor: &SimExecutor, known: &Known, seed: u64) {
    let mut image = image.clone();
    let mut rng = Rng::new(seed);
    let mut last = None;
    for round in 0..3 {
        let end = executor
            .run(read(&image, known))
            .unwrap_or_else(|error| panic!("round {round}: a crash is no damage: {error}"));
        let found = end.last.0.max(known.released.get());
        if let Some(last) = last {
            assert_eq!(found, last, "what was found once stays found");
        }
        // From the second read on, the start has made all records found durable.
        let cut = round == 0 && rng.one_in(2);
        if cut {
            image.cut_power_at(image.op_count() + rng.between(1, 30));
        }
        let started =
            executor.try_run(start(&image, &executor.runtime(), end, options(known.periodic)));
        if let Ok(log) = started {
            let log = log.unwrap();
            let runtime = executor.runtime();
            let pause = runtime.sleep_until(runtime.now().after_nanos(1_000_000));
            let _ = executor.try_run(pause);
            drop(log);
            last = Some(found);
        }
        executor.kill_tasks();
        image = image.crash_onto(&executor.runtime(), rng.next_u64());
    }
}

/// Parameters of a scenario with four boots of a log.
#[derive(Clone, Copy, Debug)]
pub struct LogScenario {
    /// The seed of everything random.
    pub seed: u64,
    /// Steps per boot.
    pub steps: u64,
    /// One change of the disk in this many is checked with crashes.
    pub image_one_in: u64,
    /// Whether one operation per boot fails.
    pub faults: bool,
    /// Whether the log acknowledges records before they are on disk; then only syncs count.
    pub periodic: bool,
}

/// Runs the scenario. Panics when a guarantee is violated.
pub fn run_scenario(scenario: LogScenario) {
    let LogScenario { seed, steps, image_one_in, faults, periodic } = scenario;
    let executor = SimExecutor::new(seed);
    let runtime = executor.runtime();
    let mut rng = Rng::new(seed ^ 0x10C);
    let known = Rc::new(Known { periodic, ..Known::default() });
    let mut disk = SimDisk::new(&runtime, SimDiskOptions::seeded(seed));
    disk.vary_alignment();
    executor.run(async {
        disk.create_dir(Path::new("shard")).await.unwrap();
        disk.sync_dir(Path::new("")).await.unwrap();
    });
    for boot_epoch in 0..4 {
        let observed = known.clone();
        let mut image_rng = rng.fork();
        let images = SimExecutor::new(rng.next_u64());
        disk.observe(move |disk| {
            if image_rng.one_in(image_one_in) {
                let seed = image_rng.next_u64();
                let image = disk.image_onto(&images.runtime(), seed);
                check_image(&image, &images, &observed, seed);
            }
        });
        let mut boot_rng = rng.fork();
        if faults && boot_epoch > 0 {
            let op = [Op::Write, Op::Sync, Op::SyncDir, Op::Rename, Op::Open][rng.index(5)];
            let fault = if rng.one_in(2) { Fault::Eio } else { Fault::NoSpace };
            disk.inject(Rule::nth(op, rng.between(1, 12), fault));
        }
        executor.run(async {
            let end = match read(&disk, &known).await {
                Ok(end) => end,
                Err(error) => {
                    assert!(faults, "life {boot_epoch}: a crash is no damage: {error}");
                    return;
                }
            };
            // Records that were not found are void, and their LSNs are reused.
            let last = end.last.0;
            known.appended.borrow_mut().retain(|lsn, _| *lsn <= last);
            let Ok(log) = start(&disk, &runtime, end, options(periodic)).await else {
                assert!(faults, "nothing failed but the log did not start");
                return;
            };
            known.acknowledged.set(known.acknowledged.get().max(last));
            live(&log, &runtime, &known, &mut boot_rng, steps).await;
            if boot_rng.one_in(3) && log.close().await.is_ok() {
                known.acknowledged.set(log.visible().0.max(known.acknowledged.get()));
            }
        });
        executor.kill_tasks();
        disk = disk.crash(rng.next_u64());
    }
    executor.run(read(&disk, &known)).unwrap();
}
