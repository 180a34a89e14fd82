//! Decides which tests run at the same time.
//!
//! Each core provides one or two slots. A test takes a slot when it first calls
//! [`scratch`](super::server::scratch), and keeps it until its thread ends. A test that measures time
//! or saturates the machine takes all slots with [`run_alone`]. A test that only waits for timers
//! gives its slot back with [`release_slot`].
//!
//! Invariant: slots are granted in the order of the requests, and a thread that waits holds none.

#![expect(clippy::disallowed_types, reason = "the threads of the test harness share the slots")]

use std::cell::RefCell;
use std::num::NonZero;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// The default tests mostly wait, so they share cores.
const DEFAULT_TESTS_PER_CORE: usize = 2;
/// Threads for tests that run without a slot, in addition to the highest number of slots.
const SPARE_THREADS: usize = 4;

/// Waits until no other test has a slot, and takes all of them. Call it first in the test.
pub(crate) fn run_alone() {
    release_slot();
    HELD.set(Some(Slots::acquire(slot_count())));
}

/// Lets another test start, because the rest of this one needs almost no CPU time.
pub(crate) fn release_slot() {
    HELD.set(Some(Slots(0)));
}

/// Options for the servers of this test. A shard that spins takes its core from the other tests, so only a test that
/// runs alone keeps the default.
pub(super) fn server_options() -> Option<String> {
    let is_alone =
        HELD.with_borrow(|held| held.as_ref().is_some_and(|slots| slots.0 == slot_count()));
    (!is_alone).then(|| "--spin=0s".to_owned())
}

/// Waits for a slot, unless this test has already been scheduled.
pub(super) fn admit() {
    HELD.with_borrow_mut(|held| _ = held.get_or_insert_with(|| Slots::acquire(1)));
}

thread_local! {
    /// The harness runs each test on a new thread, unless it runs only one at a time.
    static HELD: RefCell<Option<Slots>> = const { RefCell::new(None) };
}

struct Queue {
    next_ticket: u64,
    first_waiting_ticket: u64,
    slots_in_use: usize,
}

static QUEUE: Mutex<Queue> =
    Mutex::new(Queue { next_ticket: 0, first_waiting_ticket: 0, slots_in_use: 0 });
static QUEUE_CHANGED: Condvar = Condvar::new();

fn lock_queue() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A number of slots, which are returned when the value is dropped.
struct Slots(usize);

impl Slots {
    fn acquire(count: usize) -> Slots {
        let (mut queue, total) = (lock_queue(), slot_count().max(count));
        let ticket = queue.next_ticket;
        queue.next_ticket += 1;
        while queue.first_waiting_ticket != ticket || queue.slots_in_use + count > total {
            queue = QUEUE_CHANGED.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
        queue.first_waiting_ticket += 1;
        queue.slots_in_use += count;
        QUEUE_CHANGED.notify_all();
        Slots(count)
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        lock_queue().slots_in_use -= self.0;
        QUEUE_CHANGED.notify_all();
    }
}

fn slot_count() -> usize {
    let is_extended = std::env::args().any(|it| it == "--ignored" || it == "--include-ignored");
    if is_extended { cores() } else { cores() * DEFAULT_TESTS_PER_CORE }
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

/// Gives the harness threads for the tests without a slot. Cargo has no such setting for a single test
/// program, so this runs before `main`. `--test-threads` and `RUST_TEST_THREADS` take precedence.
#[used]
#[unsafe(link_section = ".init_array")]
static SET_TEST_THREADS: extern "C" fn() = {
    extern "C" fn set_test_threads() {
        if std::env::var_os("RUST_TEST_THREADS").is_none() {
            let threads = (cores() * DEFAULT_TESTS_PER_CORE + SPARE_THREADS).to_string();
            // SAFETY: before `main` the process has only one thread.
            unsafe { std::env::set_var("RUST_TEST_THREADS", threads) };
        }
    }
    set_test_threads
};
