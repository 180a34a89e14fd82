//! Tests of blocking updates whose functions are slow, or wait for other updates.

use std::sync::mpsc;
use std::thread::scope;

use super::registers::{FEATURES, KEY, start};
use super::*;

const PATIENCE: Duration = Duration::from_secs(60);

fn append(
    space: &BlockingNamespace,
    timeout: Duration,
    mut work: impl FnMut(),
) -> Result<Option<Vec<u8>>> {
    let options = WriteOptions { timeout: Some(timeout), ..WriteOptions::default() };
    space.update_with(KEY, &options, |old| {
        work();
        Ok(Some([old.unwrap_or_default(), b"x"].concat()))
    })
}

#[expect(clippy::disallowed_methods, reason = "the function's duration is under test")]
fn work_slowly() {
    std::thread::sleep(Duration::from_millis(400));
}

#[test]
fn slow_update_succeeds_among_quick_ones() {
    let (_cluster, space) = start(FEATURES);
    scope(|threads| {
        let slow = threads.spawn(|| append(&space, PATIENCE, work_slowly));
        while !slow.is_finished() {
            append(&space, PATIENCE, || ()).unwrap();
        }
        slow.join().unwrap().unwrap();
    });
}

#[test]
fn slow_updates_take_turns() {
    let (_cluster, space) = start(FEATURES);
    let runs = AtomicU64::new(0);
    let work = || {
        runs.fetch_add(1, Ordering::SeqCst);
        work_slowly();
    };
    scope(|threads| {
        for _ in 0..4 {
            threads.spawn(|| (0..4).for_each(|_| _ = append(&space, PATIENCE, work).unwrap()));
        }
    });
    assert_eq!(space.get(KEY).unwrap().unwrap().len(), 16);
    // Usually 17. If every function lost its turn, at least every second run would conflict.
    assert!(runs.into_inner() < 28);
}

#[test]
fn function_can_wait_for_an_update_on_another_thread() {
    let (_cluster, space) = start(FEATURES);
    let mut waits = 0..2;
    let value = append(&space, PATIENCE, || {
        if waits.next().is_some() {
            scope(|threads| _ = threads.spawn(|| append(&space, PATIENCE, || ()).unwrap()));
        }
    });
    assert_eq!(value.unwrap().unwrap(), b"xxx");
}

#[test]
fn stuck_function_does_not_make_other_updates_expire() {
    let (_cluster, space) = start(FEATURES);
    let ((begin, begun), (release, released)) = (mpsc::channel(), mpsc::channel::<()>());
    scope(|threads| {
        let space = &space;
        threads.spawn(move || {
            let work = || _ = begin.send(()).map(|()| released.recv());
            append(space, PATIENCE, work).unwrap();
        });
        begun.recv().unwrap();
        append(space, PATIENCE, work_slowly).unwrap();
        release.send(()).unwrap();
        // The second run may keep its turn for more than a second.
        begun.recv().unwrap();
        let result = append(space, Duration::from_millis(500), || ());
        drop(release);
        // Under load, a request can exceed that timeout too.
        assert!(!format!("{result:?}").contains("waiting for earlier operations"), "{result:?}");
    });
}
