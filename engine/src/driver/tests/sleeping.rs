//! Tests of sleeping and waking on a busy host: preemption at any moment, and repeated sleeps that
//! only a timer ends.

#![expect(clippy::disallowed_methods, reason = "threads outside the shards wait in real time")]

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use super::*;

/// Longer than any latency requested from the executor.
static DOZE: libc::timespec = libc::timespec { tv_sec: 0, tv_nsec: 12_000_000 };

/// Takes the core from the thread that gets the signal, as a busy host does.
extern "C" fn doze(_: libc::c_int) {
    // SAFETY: a readable timespec, nothing to write back; allowed in a signal handler.
    unsafe { libc::nanosleep(&raw const DOZE, std::ptr::null_mut()) };
}

#[test]
#[ignore = "measures real time"]
fn preempted_shard_never_misses_a_wakeup() {
    const PAUSES: u64 = 500;
    // SAFETY: installs a handler that touches no memory, for an otherwise unused signal.
    unsafe { libc::signal(libc::SIGURG, doze as extern "C" fn(libc::c_int) as usize) };
    let (requested, seen) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let stop = Arc::new(AtomicBool::new(false));
    let (sender, receiver) = mpsc::channel();
    let shared = (Arc::clone(&requested), Arc::clone(&seen), Arc::clone(&stop));
    let shard = start_shard(ThreadOptions::default(), move |ring, runtime| async move {
        let (requested, seen, stop) = shared;
        // SAFETY: no arguments, no memory.
        sender.send((ring.waker(), unsafe { libc::pthread_self() })).unwrap();
        let options = HostOptions { spin_us: 0, slice_us: 200 };
        host(&ring, &runtime, options, |_, _| {
            seen.store(requested.load(Ordering::SeqCst), Ordering::SeqCst);
            if stop.load(Ordering::SeqCst) { Turn::Stop } else { Turn::Idle }
        })
        .await;
    })
    .unwrap();
    let (waker, thread) = receiver.recv().unwrap();
    let pausing = Arc::new(AtomicBool::new(true));
    let (still_pausing, turned) = (Arc::clone(&pausing), Arc::clone(&seen));
    let pauser = std::thread::spawn(move || {
        for pause in 0..PAUSES {
            // SAFETY: the shard's thread lives until this one has ended.
            unsafe { libc::pthread_kill(thread, libc::SIGURG) };
            std::thread::sleep(Duration::from_micros(12_500 + pause * 7));
            // A signal also wakes the shard: the next one is sent after it has woken without one.
            let before = turned.load(Ordering::SeqCst);
            let since = std::time::Instant::now();
            while turned.load(Ordering::SeqCst) == before
                && since.elapsed() < Duration::from_secs(7)
            {
                std::thread::yield_now();
            }
        }
        still_pausing.store(false, Ordering::SeqCst);
    });
    let mut round = 0;
    while pausing.load(Ordering::SeqCst) {
        round += 1;
        requested.store(round, Ordering::SeqCst);
        waker.wake();
        let since = std::time::Instant::now();
        while seen.load(Ordering::SeqCst) != round {
            assert!(since.elapsed() < Duration::from_secs(5), "wake {round}: it sleeps on");
            std::thread::yield_now();
        }
        // Time to fall asleep, of varying length.
        for _ in 0..round % 16 * 16 {
            std::hint::spin_loop();
        }
    }
    pauser.join().unwrap();
    stop.store(true, Ordering::SeqCst);
    waker.wake();
    shard.join().unwrap().unwrap();
}

#[test]
fn shard_without_remote_wakers_can_sleep_repeatedly() {
    // The executor counts the references to a task in 15 bits.
    const SLEEPS: u64 = 40_000;
    let turns = on_shard(|ring, runtime| async move {
        let (other, waker) = (runtime.clone(), ring.waker());
        runtime.spawn(Class::Background, async move {
            for _ in 0..SLEEPS {
                waker.wake();
                other.yield_now().await;
            }
        });
        let mut turns = 0;
        let options = HostOptions { spin_us: 0, slice_us: 200 };
        host(&ring, &runtime, options, |_, _| {
            turns += 1;
            if turns == SLEEPS { Turn::Stop } else { Turn::Idle }
        })
        .await;
        turns
    });
    assert_eq!(turns, SLEEPS);
}

#[test]
#[ignore = "measures real time"]
fn remote_wakeup_works_despite_a_busy_background_task() {
    let requested = Arc::new(AtomicBool::new(false));
    let (sender, receiver) = mpsc::channel();
    let for_shard = Arc::clone(&requested);
    let shard = start_shard(ThreadOptions::default(), move |ring, runtime| async move {
        sender.send(ring.waker()).unwrap();
        let (busy, worker) = (Rc::new(Cell::new(true)), runtime.clone());
        let still_busy = Rc::clone(&busy);
        runtime.spawn(Class::Background, async move {
            // It never waits, and yields after each step.
            while still_busy.get() {
                let end = worker.now().after_nanos(MS / 10);
                while worker.now() < end {}
                worker.yield_now().await;
            }
        });
        let begin = runtime.now();
        let options = HostOptions { spin_us: 0, slice_us: 200 };
        host(&ring, &runtime, options, |now, _| {
            let late = now.nanos_since(begin) > 20_000 * MS;
            if late || for_shard.load(Ordering::SeqCst) { Turn::Stop } else { Turn::Idle }
        })
        .await;
        busy.set(false);
    })
    .unwrap();
    let waker = receiver.recv().unwrap();
    std::thread::sleep(Duration::from_millis(300));
    requested.store(true, Ordering::SeqCst);
    let since = std::time::Instant::now();
    waker.wake();
    while !shard.is_finished() && since.elapsed() < Duration::from_secs(2) {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(shard.is_finished(), "no turn within {:?}", since.elapsed());
    shard.join().unwrap().unwrap();
}

#[test]
fn timer_of_a_foreground_task_costs_one_iteration() {
    const SLEEPS: u32 = 20;
    let iterations = on_shard(|ring, runtime| async move {
        let (slept, other) = (Rc::new(Cell::new(0)), runtime.clone());
        let counter = Rc::clone(&slept);
        runtime.spawn(Class::Foreground, async move {
            loop {
                other.sleep_until(other.now().after_nanos(MS)).await;
                counter.set(counter.get() + 1);
            }
        });
        let mut iterations = 0;
        host(&ring, &runtime, HostOptions { spin_us: 0, slice_us: 200 }, |_, _| {
            iterations += 1;
            if slept.get() >= SLEEPS { Turn::Stop } else { Turn::Idle }
        })
        .await;
        iterations
    });
    // A few more start the loop. A stalled host only lowers the number.
    assert!(iterations < SLEEPS * 3 / 2, "{iterations}");
}

#[test]
fn yielding_foreground_task_takes_one_step_per_poll() {
    on_shard(|_, runtime| async move {
        let (steps, other) = (Rc::new(Cell::new(0)), runtime.clone());
        let counter = Rc::clone(&steps);
        runtime.spawn(Class::Foreground, async move {
            loop {
                counter.set(counter.get() + 1);
                other.yield_now().await;
            }
        });
        for polls in 1..=3 {
            assert!(runtime.poll_foreground());
            assert_eq!(steps.get(), polls);
        }
    });
}
