//! Counts a group of rows in this process: allocations here, and instructions in Callgrind if the process runs in it.
//!
//! Invariant: both count between the same two calls. Each row prints one line and makes Callgrind write one file.

use std::cell::Cell;
use std::thread;

use annulus_engine::sim::CountingAllocator;
use annulus_tests::ledger::rows::{Group, Meter};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator::INSTANCE;

/// Whether this program can control Callgrind on this architecture.
pub(crate) const SUPPORTS_CALLGRIND: bool = cfg!(target_arch = "x86_64");

/// The numbers of Callgrind's client requests.
#[derive(Clone, Copy)]
enum ClientRequest {
    DumpStats = 0x4354_0000,
    ToggleCollect = 0x4354_0002,
    StartInstrumentation = 0x4354_0004,
}

thread_local! {
    /// While the meter is on: the allocator's count when it was turned on.
    static COUNTING_SINCE: Cell<Option<u64>> = const { Cell::new(None) };
    /// The counted allocations of the current row.
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

/// Prints a line for each row: its requests or KiB, its allocations, and its totals of I/O.
pub(crate) fn run(group: Group) {
    let start = || send(ClientRequest::StartInstrumentation);
    // A new thread has its own stack and heap, so the addresses that the simulated caches see do not depend on the
    // length of the arguments and the environment.
    let thread = thread::spawn(move || group.run(&Meter { set_counting, start, end_row }));
    thread.join().expect("the rows succeed");
}

fn set_counting(is_counting: bool) -> bool {
    let since = COUNTING_SINCE.get();
    if is_counting != since.is_some() {
        let count = ALLOCATOR.count();
        ALLOCATIONS.set(ALLOCATIONS.get() + since.map_or(0, |since| count - since));
        COUNTING_SINCE.set(is_counting.then_some(count));
        send(ClientRequest::ToggleCollect);
    }
    since.is_some()
}

fn end_row(units: u64, io: [u64; 6]) {
    send(ClientRequest::DumpStats);
    println!("{units} {} {}", ALLOCATIONS.take(), io.map(|it| it.to_string()).join(" "));
}

/// Does nothing outside Valgrind.
#[cfg(target_arch = "x86_64")]
fn send(request: ClientRequest) {
    let arguments = [request as u64, 0, 0, 0, 0, 0];
    // SAFETY: the rotations add up to 128 bits and the exchange is with itself, so a processor changes only the flags.
    // Valgrind recognizes the sequence, reads the six words at `rax`, and writes its result to `rdx`.
    unsafe {
        std::arch::asm!(
            "rol rdi, 3",
            "rol rdi, 13",
            "rol rdi, 61",
            "rol rdi, 51",
            "xchg rbx, rbx",
            in("rax") arguments.as_ptr(),
            inout("rdx") 0u64 => _,
            options(nostack),
        );
    }
}

#[cfg(not(target_arch = "x86_64"))]
fn send(_request: ClientRequest) {}
