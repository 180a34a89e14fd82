//! Tests of the manifest with lost and torn writes, flipped bits and a full disk.

use super::super::edit::Level;
use super::super::layout::tests::table;
use super::*;
use crate::log::Lsn;
use crate::sim::{Fault, Op, Rule, SimDisk, SimDiskOptions, SimExecutor};
use crate::sstable::TableId;
use crate::steps::at_once;

const OWNER: Owner = Owner { cluster: 7, shard: 3 };

struct World {
    executor: SimExecutor,
    disk: SimDisk,
    dir: PathBuf,
}

impl World {
    fn new(seed: u64, alignment: usize) -> World {
        let executor = SimExecutor::new(seed);
        let options = SimDiskOptions { alignment, ..SimDiskOptions::seeded(seed) };
        let disk = SimDisk::new(&executor.runtime(), options);
        let dir = PathBuf::from("shard");
        executor.run(async { disk.create_dir(&dir).await.unwrap() });
        executor.run(async { disk.sync_dir(Path::new("")).await.unwrap() });
        World { executor, disk, dir }
    }

    fn create(&self) -> Manifest<SimDisk> {
        let layout = Layout::default();
        let created = Manifest::create(self.disk.clone(), &self.dir, OWNER, &layout);
        self.executor.run(created).unwrap()
    }

    fn open(&self) -> Result<(Manifest<SimDisk>, Layout)> {
        self.executor.run(Manifest::open(self.disk.clone(), &self.dir, OWNER))
    }

    fn append(&self, manifest: &mut Manifest<SimDisk>, history: &History, number: usize) {
        let (edit, after) = (&history.edits[number], &history.layouts[number + 1]);
        self.executor.run(manifest.append(edit, after)).unwrap();
    }

    fn path(&self, id: u64) -> PathBuf {
        self.dir.join(manifest_name(id))
    }
}

/// Edits, and the layouts before and after each.
struct History {
    edits: Vec<TableSetEdit>,
    layouts: Vec<Layout>,
}

/// Each edit adds a table, each third removes an old one; every fifth edit is long.
fn history(count: u64) -> History {
    let mut layouts = vec![Layout::default()];
    let mut edits = Vec::new();
    for number in 1..=count {
        let row = if number % 5 == 0 { 30 } else { 1 };
        let added = (0..row)
            .map(|n| {
                table(number * 100 + n, Level::Upper { order: number }, (n * 10, n * 10 + 9), 5)
            })
            .collect();
        let removed = if number % 3 == 0 { vec![TableId((number - 1) * 100)] } else { Vec::new() };
        let released = Some(Lsn(number));
        let edit = TableSetEdit { added, removed, released, ..TableSetEdit::default() };
        layouts.push(layouts.last().unwrap().apply(&edit).unwrap());
        edits.push(edit);
    }
    History { edits, layouts }
}

/// The edit of a failed append can be readable without being durable. A power failure would lose it below later edits.
#[test]
fn open_syncs_the_manifest_before_appending() {
    for seed in 0..20 {
        let (mut world, history) = (World::new(seed, 512), history(6));
        let mut manifest = world.create();
        (0..3).for_each(|number| world.append(&mut manifest, &history, number));
        world.disk.inject(Rule::nth(Op::Write, 1, Fault::Eio));
        let (edit, after) = (&history.edits[3], &history.layouts[4]);
        world.executor.run(manifest.append(edit, after)).expect_err("the disk failed");
        let (mut manifest, layout) = world.open().unwrap();
        let kept = history.layouts.iter().position(|it| *it == layout).unwrap();
        world.append(&mut manifest, &history, kept);
        world.executor.kill_tasks();
        world.disk = world.disk.crash(seed);
        let (_, layout) = world.open().unwrap();
        assert_eq!(layout, history.layouts[kept + 1], "seed {seed}");
    }
}

#[test]
fn reopened_manifest_contains_the_appended_edits() {
    for alignment in [512, 4096] {
        let (world, history) = (World::new(1, alignment), history(40));
        let mut manifest = world.create();
        for number in 0..40 {
            world.append(&mut manifest, &history, number);
            if number % 7 == 0 {
                let (reopened, layout) = world.open().unwrap();
                assert_eq!(layout, history.layouts[number + 1]);
                manifest = reopened;
            }
        }
        assert_eq!((manifest.id(), manifest.is_doubtful()), (1, false));
    }
}

/// The end of a manifest as releases up to format 3 compute it.
fn end_in_format_3(replay: &Replay, alignment: usize) -> u64 {
    replay.edits.iter().map(|(_, edit)| extent(edit.encode().len(), alignment) as u64).sum()
}

/// Rewrites the manifest of a shard as a release up to format 3 leaves it if it rolls the file
/// before edit `padded.start`, and the alignment falls from 4,096 to 512 bytes before edit
/// `padded.end`. Returns whether an edit is lost.
pub(crate) fn overwrite_as_format_3(
    executor: &SimExecutor,
    disk: &SimDisk,
    dir: &Path,
    owner: Owner,
    padded: std::ops::Range<usize>,
) -> bool {
    let id = newest(&executor.run(disk.list(dir)).unwrap()).unwrap();
    let path = dir.join(manifest_name(id));
    let replay = || {
        let file = executor.run(disk.open(&path, OpenMode::Read)).unwrap();
        executor.run(replay_file(&file, &path, owner, id))
    };
    let salt = file_salt(owner.cluster, owner.shard, id);
    let (mut bytes, mut ends) = (Vec::new(), [(0, 4096), (0, 512)]);
    let mut edits: Vec<_> = replay().unwrap().edits.into_iter().map(|(_, edit)| edit).collect();
    let rolled = edits[..padded.start].iter().try_fold(Layout::default(), Layout::edited);
    edits[padded.start - 1] = rolled.unwrap().to_edit();
    for (index, edit) in edits.iter().enumerate().skip(padded.start - 1) {
        let (at, alignment) = ends[usize::from(index >= padded.end)];
        let buf = at_once(to_sectors(&edit.encode(), salt, index as u64 + 1, at as u64, alignment));
        bytes.resize(bytes.len().max(at + buf.len()), 0);
        bytes[at..at + buf.len()].copy_from_slice(&buf);
        ends.iter_mut().for_each(|(end, unit)| *end += extent(edit.encode().len(), *unit));
    }
    disk.write_file(&path, &bytes);
    replay().is_err()
}

#[test]
fn manifest_grows_after_any_change_of_alignment() {
    let (history, alignments) = (history(12), [512, 1024, 2048, 4096]);
    for (from, to) in alignments.into_iter().flat_map(|from| alignments.map(|to| (from, to))) {
        for period in [1, 4] {
            let mut world = World::new(7, from);
            let mut manifest = world.create();
            for number in 0..12 {
                world.append(&mut manifest, &history, number);
                if (number + 1) % period > 0 {
                    continue;
                }
                let alignment = [to, from][number / period % 2];
                world.disk = world.disk.moved_to(alignment);
                let layout;
                (manifest, layout) = world.open().unwrap();
                assert_eq!(layout, history.layouts[number + 1], "{from} to {to}");
                let (path, id) = (world.path(manifest.id()), manifest.id());
                let replay = world.executor.run(replay_file(&manifest.file, &path, OWNER, id));
                let end = end_in_format_3(&replay.unwrap(), alignment);
                assert_eq!(end, manifest.size(), "{from} to {to}: format 3 continues the file");
                let bytes = world.disk.read_file(&path).unwrap();
                assert!(bytes.iter().skip(usize::try_from(end).unwrap()).all(|byte| *byte == 0));
            }
        }
    }
}

#[test]
fn manifest_of_another_alignment_opens_on_a_full_disk() {
    let (mut world, history) = (World::new(8, 512), history(4));
    let mut manifest = world.create();
    (0..3).for_each(|number| world.append(&mut manifest, &history, number));
    world.disk = world.disk.moved_to(4096);
    world.disk.set_capacity(world.disk.used());
    let (mut manifest, layout) = world.open().unwrap();
    assert_eq!(layout, history.layouts[3]);
    world.disk.set_capacity(1 << 20);
    world.append(&mut manifest, &history, 3);
    assert_eq!(world.open().unwrap().1, history.layouts[4]);
}

#[test]
fn damage_is_classified_alike_at_every_alignment() {
    let (world, history) = (World::new(9, 4096), history(3));
    let mut manifest = world.create();
    (0..3).for_each(|number| world.append(&mut manifest, &history, number));
    let whole = world.disk.read_file(&world.path(1)).unwrap();
    for sector in (0..whole.len() as u64).step_by(SECTOR) {
        let (_, layout) =
            damaged_copy(&world, &whole, |disk, path| disk.flip_bit(path, sector * 8));
        assert_eq!(layout.unwrap(), history.layouts[3], "offset {sector}");
    }
}

#[test]
fn edit_without_its_first_sector_is_confirmed_in_place() {
    let (world, history) = (World::new(10, 4096), history(2));
    let mut manifest = world.create();
    world.append(&mut manifest, &history, 0);
    world.disk.overwrite(&world.path(1), 4096, &[0; SECTOR]);
    let (mut manifest, _) = world.open().unwrap();
    world.append(&mut manifest, &history, 1);
    assert_eq!((manifest.id(), world.open().unwrap().1), (1, history.layouts[2].clone()));
}

#[test]
fn long_manifest_is_rolled_and_the_old_file_deleted() {
    let (world, history) = (World::new(2, 4096), history(30));
    let mut manifest = world.create();
    for number in 0..30 {
        world.append(&mut manifest, &history, number);
        if number % 10 == 9 {
            world.executor.run(manifest.roll(&history.layouts[number + 1])).unwrap();
        }
    }
    assert_eq!(manifest.id(), 4);
    let names = world.executor.run(world.disk.list(&world.dir)).unwrap();
    assert_eq!(names, [manifest_name(4)]);
    assert_eq!(world.open().unwrap().1, history.layouts[30]);
}

#[test]
fn open_fails_without_a_manifest() {
    let world = World::new(3, 512);
    let error = world.open().unwrap_err();
    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
    world.create();
    let layout = Layout::default();
    let again = Manifest::create(world.disk.clone(), &world.dir, OWNER, &layout);
    let error = world.executor.run(again).unwrap_err();
    assert!(matches!(error, Error::Mismatch { .. }), "{error}");
}

/// Appends edits, and rolls occasionally, until the power fails; then reopens what is left.
#[test]
fn crash_leaves_a_prefix_with_all_acknowledged_edits() {
    let history = history(12);
    for cut in 1.. {
        let mut ended = false;
        for seed in 0..6 {
            let world = World::new(seed, if seed % 2 == 0 { 512 } else { 4096 });
            let mut manifest = world.create();
            world.disk.cut_power_at(world.disk.op_count() + cut);
            let mut acknowledged = 0;
            let outcome = world.executor.try_run(async {
                for (number, edit) in history.edits.iter().enumerate() {
                    let after = &history.layouts[number + 1];
                    if number % 5 == 4 {
                        manifest.roll(&history.layouts[number]).await?;
                    }
                    manifest.append(edit, after).await?;
                    acknowledged = number + 1;
                }
                Ok::<(), Error>(())
            });
            ended = outcome.is_ok();
            if ended {
                break;
            }
            world.executor.kill_tasks();
            let disk = world.disk.crash(seed * 1000 + cut);
            let world = World { disk, ..world };
            let (mut manifest, layout) = world.open().unwrap_or_else(|error| {
                panic!("seed {seed} cut {cut}, {acknowledged} acknowledged: {error}")
            });
            let state = history.layouts.iter().position(|state| *state == layout);
            let state = state.expect("a state that the edits led through");
            assert!(
                state == acknowledged || state == acknowledged + 1,
                "seed {seed} cut {cut}: state {state}, {acknowledged} acknowledged"
            );
            // Further edits can be appended.
            for number in state..history.edits.len() {
                world.append(&mut manifest, &history, number);
            }
            assert_eq!(world.open().unwrap().1, history.layouts[12]);
        }
        if ended {
            assert!(cut > 20, "the sweep met {cut} operations");
            return;
        }
    }
}

#[test]
fn failed_append_is_resolved_by_a_new_manifest_file() {
    for fault in [Fault::Eio, Fault::NoSpace] {
        for seed in 0..20 {
            let (world, history) = (World::new(seed, 512), history(4));
            let mut manifest = world.create();
            world.append(&mut manifest, &history, 0);
            world.disk.inject(Rule::nth(Op::Write, 1, fault));
            let (edit, after) = (&history.edits[1], &history.layouts[2]);
            world.executor.run(manifest.append(edit, after)).unwrap_err();
            assert!(manifest.is_doubtful());
            // The caller has discarded that edit and continues with another.
            let other = TableSetEdit { released: Some(Lsn(99)), ..TableSetEdit::default() };
            let after = history.layouts[1].apply(&other).unwrap();
            world.executor.run(manifest.append(&other, &after)).unwrap();
            assert!(manifest.id() > 1);
            assert_eq!(world.open().unwrap().1, after);
            let disk = world.disk.crash(seed);
            assert_eq!(World { disk, ..world }.open().unwrap().1, after);
        }
    }
}

#[test]
fn flipped_bit_is_repaired_or_refused() {
    let (world, history) = (World::new(5, 512), history(6));
    let mut manifest = world.create();
    (0..6).for_each(|number| world.append(&mut manifest, &history, number));
    drop(manifest);
    let whole = world.disk.read_file(&world.path(1)).unwrap();
    let bits = whole.len() as u64 * 8;
    for bit in (0..bits).step_by(211) {
        let (damaged, layout) = damaged_copy(&world, &whole, |disk, path| disk.flip_bit(path, bit));
        assert_eq!(layout.unwrap(), history.layouts[6], "bit {bit}");
        // Repaired: the next open has nothing to repair.
        let (manifest, layout) = damaged.open().unwrap();
        assert_eq!((manifest.id(), layout), (2, history.layouts[6].clone()));
    }
}

#[test]
fn damage_in_both_copies_is_an_error_with_its_location() {
    let (world, history) = (World::new(6, 512), history(6));
    let mut manifest = world.create();
    let mut starts = vec![];
    for number in 0..6 {
        starts.push(manifest.size());
        world.append(&mut manifest, &history, number);
    }
    starts.push(manifest.size());
    drop(manifest);
    let whole = world.disk.read_file(&world.path(1)).unwrap();
    for pair in starts.windows(2) {
        let (_, result) = damaged_copy(&world, &whole, |disk, path| {
            let half = (pair[1] - pair[0]) / 2;
            disk.flip_bit(path, (pair[0] + 30) * 8);
            disk.flip_bit(path, (pair[0] + half + 30) * 8);
        });
        match result.unwrap_err() {
            Error::Corrupt { offset, .. } => {
                assert!((pair[0]..pair[1]).contains(&offset) || offset >= pair[1])
            }
            error => panic!("{error}"),
        }
    }
    // An empty file, and the file of another shard.
    let (_, result) = damaged_copy(&world, &whole, |disk, path| disk.truncate(path, 0));
    assert!(matches!(result.unwrap_err(), Error::Corrupt { .. }));
    let other_owner = Owner { shard: 4, ..OWNER };
    let opened = world.executor.run(Manifest::open(world.disk.clone(), &world.dir, other_owner));
    assert!(matches!(opened.unwrap_err(), Error::Corrupt { .. }));
}

/// Damages a copy of the manifest, and returns the result of opening it.
fn damaged_copy(
    world: &World,
    whole: &[u8],
    damage: impl Fn(&SimDisk, &Path),
) -> (World, Result<Layout>) {
    let copy = World::new(0, 512);
    copy.disk.write_file(&copy.path(1), whole);
    damage(&copy.disk, &copy.path(1));
    let layout = copy.open().map(|(_, layout)| layout);
    assert_eq!(world.disk.read_file(&world.path(1)).as_deref(), Some(whole));
    (copy, layout)
}

#[test]
fn append_is_followed_by_a_sync_that_can_fail_it() {
    let (world, history) = (World::new(1, 512), history(1));
    let mut manifest = world.create();
    world.disk.inject(Rule::nth(Op::Sync, 1, Fault::Eio).on(NAME));
    world.executor.run(manifest.append(&history.edits[0], &history.layouts[1])).unwrap_err();
    assert!(manifest.is_doubtful());
}
