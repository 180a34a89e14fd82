//! Receive buffers are accessible only between their completion and their return to the kernel.

use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};

use io_uring::{opcode, types};

use super::*;

/// Whether every way to use the buffer panics.
fn is_refused(buffers: &mut BufferRing, id: u16) -> bool {
    catch_unwind(AssertUnwindSafe(|| buffers.filled(id, 1).len())).is_err()
        && catch_unwind(AssertUnwindSafe(|| buffers.claim(id, 1).len())).is_err()
        && catch_unwind(AssertUnwindSafe(|| buffers.recycle(id))).is_err()
}

fn check_ownership(ring: &Ring) {
    let mut other = BufferRing::new(ring, 2, 64).unwrap();
    let mut buffers = BufferRing::new(ring, 2, 64).unwrap();
    let (mut sender, receiver) = UnixStream::pair().unwrap();
    let entry = opcode::RecvMulti::new(types::Fd(receiver.as_raw_fd()), buffers.group()).build();
    // SAFETY: the entry points to no memory, and the ring is drained before the buffers are dropped.
    unsafe { ring.push(entry.user_data(NETWORK | 1)) };
    for byte in 0..5 {
        assert!(is_refused(&mut buffers, 0) && is_refused(&mut buffers, 1));
        sender.write_all(&[byte]).unwrap();
        let mut completions = Vec::new();
        while ring.turn(&mut completions) == 0 {
            ring.sleep(Some(MS));
        }
        let id = completions[0].buffer().unwrap();
        assert!(is_refused(&mut buffers, 1 - id) && is_refused(&mut other, id));
        assert_eq!(buffers.filled(id, 1), [byte]);
        assert_eq!(buffers.claim(id, 1), [byte]);
        buffers.recycle(id);
        buffers.publish();
    }
    assert!(ring.is_in_flight(NETWORK | 1));
    ring.drain();
    assert!(!ring.is_in_flight(NETWORK | 1));
}

#[test]
fn receive_buffer_is_refused_while_the_kernel_owns_it() {
    check_ownership(&Ring::new(RingConfig::default()).unwrap());
    check_ownership(&Ring::with_threads().unwrap());
}
