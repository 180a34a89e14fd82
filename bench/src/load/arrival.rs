//! Reads a socket together with the time at which the kernel received the bytes (`SO_TIMESTAMPNS`).
//!
//! The timestamp is that of the last packet in a read. Earlier replies in the same read waited longer, so a
//! delay that is derived from it is a lower bound.

use std::io;
use std::os::fd::RawFd;
use std::time::{Duration, SystemTime};

/// The control message that carries a timestamp.
#[repr(C)]
struct Control {
    header: libc::cmsghdr,
    time: libc::timespec,
}

/// Requests timestamps. If the kernel refuses, [`read`] returns none.
pub(super) fn enable(socket: RawFd) {
    let on: libc::c_int = 1;
    let size = libc::socklen_t::try_from(size_of_val(&on)).expect("four bytes");
    let (level, name) = (libc::SOL_SOCKET, libc::SO_TIMESTAMPNS);
    // SAFETY: the pointer and the size describe `on`, which outlives the call.
    unsafe { libc::setsockopt(socket, level, name, (&raw const on).cast(), size) };
}

/// Returns the number of bytes read, and when the last of them arrived.
pub(super) fn read(socket: RawFd, buffer: &mut [u8]) -> io::Result<(usize, Option<SystemTime>)> {
    let mut part = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // SAFETY: both structs contain only integers and raw pointers, for which zero is valid.
    let (mut message, mut control): (libc::msghdr, Control) = unsafe { std::mem::zeroed() };
    message.msg_iov = &raw mut part;
    message.msg_iovlen = 1;
    message.msg_control = (&raw mut control).cast();
    message.msg_controllen = size_of::<Control>() as _;
    // SAFETY: `message` points to `buffer` and `control` with their sizes, and both outlive the call.
    let size = unsafe { libc::recvmsg(socket, &raw mut message, 0) };
    let size = usize::try_from(size).map_err(|_| io::Error::last_os_error())?;
    let kind = (control.header.cmsg_level, control.header.cmsg_type);
    let time = match (u64::try_from(control.time.tv_sec), u32::try_from(control.time.tv_nsec)) {
        (Ok(seconds), Ok(nanos)) if kind == (libc::SOL_SOCKET, libc::SCM_TIMESTAMPNS) => {
            SystemTime::UNIX_EPOCH.checked_add(Duration::new(seconds, nanos))
        }
        _ => None,
    };
    Ok((size, time))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd as _;

    use super::*;
    use crate::load::wall;

    #[test]
    fn timestamp_is_the_arrival_and_not_the_read() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        sender.set_nodelay(true).unwrap();
        let receiver = listener.accept().unwrap().0;
        enable(receiver.as_raw_fd());
        let begin = wall();
        // The kernel enables timestamps asynchronously, so the first packets may have none.
        loop {
            let sent = wall();
            sender.write_all(b"abc").unwrap();
            receiver.peek(&mut [0]).unwrap();
            let (readable, mut buffer) = (wall(), [0; 8]);
            let (size, arrived) = read(receiver.as_raw_fd(), &mut buffer).unwrap();
            assert_eq!(&buffer[..size], b"abc");
            if let Some(arrived) = arrived {
                return assert!((sent..=readable).contains(&arrived));
            }
            assert!(begin.elapsed().unwrap().as_secs() < 60, "no timestamp");
        }
    }
}
