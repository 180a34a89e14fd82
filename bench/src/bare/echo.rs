//! The bare echo: a server on one core that sends back what it receives, and the load of `run` as its client.
//!
//! The server uses multishot receives into provided buffers, sends from the same buffers, and makes one system
//! call per loop iteration. Invariant: each buffer belongs either to the kernel's ring or to one send.
//! `epoll.rs` has the server for hosts without io_uring.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::Duration;

use annulus_engine::io_backend::IoBackend;
use core_affinity::CoreId;
use io_uring::types::{BufRingEntry, Fixed};
use io_uring::{IoUring, cqueue, opcode};

use super::epoll::EpollServer;
use super::{Sample, on_core, ring, with_core_wait};
use crate::keys::{Distribution, Stripe};
use crate::load::{self, Load, Mix, Until};
use crate::report::{Report, Summary};
use crate::target::{InOrder, Parsed, Reply, Target, Write};
use crate::usage::thread_cpu_nanos;

/// Size of a request, and of its reply.
const MESSAGE_SIZE: usize = 64;
/// A buffer holds the deepest batch of one connection.
const BUFFER_SIZE: u32 = 1024;
const BUFFER_COUNT: u16 = 1024;
/// Tag of a send, whose low bits are its buffer. The tag of a receive is its connection.
const SEND: u64 = 1 << 32;

/// One measurement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Echo {
    pub(super) connections: usize,
    pub(super) depth: usize,
    /// The cores of the server and of the client.
    pub(super) cores: [CoreId; 2],
    pub(super) duration: Duration,
    pub(super) io: IoBackend,
}

impl Echo {
    pub(super) fn measure(self) -> io::Result<Sample> {
        // A timed run could end before its first request on an overloaded host.
        let mut until = Until::Elapsed(self.duration);
        loop {
            let (summary, cpu, waited) = self.run(until)?;
            if summary.ops > 0 {
                return Sample::new(self.depth, &summary.latency_us, summary.seconds, cpu, waited);
            }
            until = Until::Sent(1);
        }
    }

    /// Whether both sides poll instead of sleeping: a single request in flight would mostly measure wake-ups.
    fn spins(self) -> bool {
        self.connections * self.depth == 1 && self.cores[0] != self.cores[1]
    }

    /// Returns the client's results, the server's CPU time, and how long the server waited for its core.
    fn run(self, until: Until) -> io::Result<(Summary, Duration, Duration)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let load = self.load(listener.local_addr()?, until);
        let (is_client_done, mut report, mut client) =
            (AtomicBool::new(false), Report::default(), Ok(()));
        let server = || {
            let streams = accept(listener, self.connections, &is_client_done)?;
            let serve: Box<dyn FnOnce() -> io::Result<()>> = if self.io == IoBackend::Uring {
                let server = Server::new(streams)?;
                Box::new(|| server.serve(self))
            } else {
                let server = EpollServer::new(streams)?;
                Box::new(|| server.serve(self.spins().then_some(Duration::ZERO)))
            };
            let before = thread_cpu_nanos();
            let (served, waited) = with_core_wait(serve);
            served.map(|()| (Duration::from_nanos(thread_cpu_nanos() - before), waited))
        };
        let served = on_core(self.cores[0], server, || {
            let run = || load::run(&load, |_| Client::default(), &mut report, None);
            client = on_core(self.cores[1], run, || {});
            is_client_done.store(true, Ordering::SeqCst);
        });
        // The side that failed first also breaks the connections of the other side.
        let (cpu, waited) = match served {
            Err(error) if error.kind() == io::ErrorKind::NotConnected => {
                return client.and(Err(error));
            }
            served => served?,
        };
        client?;
        let summary = report.summary("", "");
        match summary.lost.as_ref().or(summary.reasons.keys().next()) {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None => Ok((summary, cpu, waited)),
        }
    }

    fn load(self, address: SocketAddr, until: Until) -> Load {
        Load {
            addresses: vec![address],
            tls: None,
            mix: Mix { reads: 1.0, scans: 0.0, inserts: 0.0, read_modify_writes: 0.0 },
            distribution: Distribution::Uniform,
            keys: 1,
            stripe: Stripe::WHOLE,
            key_size: 1,
            value_size: (0, 0),
            connections: self.connections,
            depth: self.depth,
            rate: None,
            deadline: None,
            until,
            sequential: false,
            spin: self.spins(),
            seed: 1,
            progress: Arc::default(),
        }
    }
}

/// Accepts `count` connections; `NotConnected` if the client ends before it has opened them.
fn accept(
    listener: TcpListener,
    count: usize,
    is_client_done: &AtomicBool,
) -> io::Result<Vec<TcpStream>> {
    listener.set_nonblocking(true)?;
    let mut streams = Vec::with_capacity(count);
    while streams.len() < count {
        let is_last_attempt = is_client_done.load(Ordering::SeqCst);
        match listener.accept() {
            Ok((stream, _)) => {
                stream.set_nodelay(true)?;
                streams.push(stream);
            }
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Err(_) if is_last_attempt => return Err(io::ErrorKind::NotConnected.into()),
            Err(_) => std::thread::yield_now(),
        }
    }
    Ok(streams)
}

struct Server {
    ring: IoUring,
    streams: Vec<TcpStream>,
    buffers: *mut u8,
    /// The ring of `BUFFER_COUNT` entries that provides the buffers, and the number of entries written to it.
    entries: *mut BufRingEntry,
    tail: u16,
}

impl Server {
    fn new(streams: Vec<TcpStream>) -> io::Result<Server> {
        let (ring, count) = (ring::open(BUFFER_COUNT.into())?, usize::from(BUFFER_COUNT));
        let descriptors: Vec<_> = streams.iter().map(TcpStream::as_raw_fd).collect();
        ring.submitter().register_files(&descriptors)?;
        let buffers = ring::leak_pages(count * BUFFER_SIZE as usize).as_mut_ptr();
        // The entries must be aligned to the kernel's page size, which is at most 64 KiB.
        let memory = ring::leak_pages(count * size_of::<BufRingEntry>() + (64 << 10));
        let start = memory.as_ptr().align_offset(64 << 10);
        let entries = memory[start..].as_mut_ptr().cast::<BufRingEntry>();
        // SAFETY: the memory holds `BUFFER_COUNT` zeroed entries and is never freed.
        unsafe {
            ring.submitter().register_buf_ring_with_flags(entries as u64, BUFFER_COUNT, 0, 0)?
        };
        let mut server = Server { ring, streams, buffers, entries, tail: 0 };
        (0..BUFFER_COUNT).for_each(|buffer| server.provide(buffer));
        Ok(server)
    }

    fn address(&self, buffer: u16) -> *mut u8 {
        assert!(buffer < BUFFER_COUNT, "the kernel returns only provided buffers");
        self.buffers.wrapping_add(usize::from(buffer) * BUFFER_SIZE as usize)
    }

    /// Gives a buffer to the kernel.
    fn provide(&mut self, buffer: u16) {
        // SAFETY: the index is inside the ring, and the kernel does not read the entry at the tail.
        let entry = unsafe { &mut *self.entries.add(usize::from(self.tail % BUFFER_COUNT)) };
        entry.set_addr(self.address(buffer) as u64);
        entry.set_len(BUFFER_SIZE);
        entry.set_bid(buffer);
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: the tail is an aligned field of the first entry, which only this thread writes.
        let tail = unsafe { AtomicU16::from_ptr(BufRingEntry::tail(self.entries).cast_mut()) };
        tail.store(self.tail, Ordering::Release);
    }

    fn start_receiving(&mut self, connection: u32) -> io::Result<()> {
        let entry = opcode::RecvMulti::new(Fixed(connection), 0).build();
        // SAFETY: the provided buffers are leaked memory that is accessed only through pointers.
        unsafe { ring::push(&mut self.ring, &entry.user_data(connection.into())) }
    }

    /// Echoes until the client has closed all connections.
    fn serve(mut self, echo: Echo) -> io::Result<()> {
        let mut open = u32::try_from(self.streams.len()).expect("--conns has 16 bits");
        (0..open).try_for_each(|connection| self.start_receiving(connection))?;
        while open > 0 {
            if echo.spins() {
                self.ring.submit()?;
                while !self.ring.submission().taskrun() && self.ring.completion().is_empty() {
                    std::hint::spin_loop();
                }
            }
            ring::wait(&self.ring)?;
            loop {
                let Some(completion) = self.ring.completion().next() else { break };
                open -= u32::from(!self.complete(&completion)?);
            }
        }
        Ok(())
    }

    /// Handles a completion; false if it closes a connection.
    fn complete(&mut self, completion: &cqueue::Entry) -> io::Result<bool> {
        let (tag, result, flags) =
            (completion.user_data(), completion.result(), completion.flags());
        let Ok(connection) = u32::try_from(tag) else {
            self.provide(u16::try_from(tag - SEND).expect("the tag of a send"));
            return ring::size_of_result(result).map(|_| true);
        };
        if result == 0 {
            return Ok(false);
        }
        if result != -libc::ENOBUFS {
            let size = ring::size_of_result(result)?;
            let buffer = cqueue::buffer_select(flags).expect("received bytes have a buffer");
            let send = opcode::Send::new(Fixed(connection), self.address(buffer), size);
            let send = send.flags(libc::MSG_WAITALL | libc::MSG_NOSIGNAL).build();
            // SAFETY: the buffer is leaked memory, and is provided again only after this send.
            unsafe { ring::push(&mut self.ring, &send.user_data(SEND + u64::from(buffer)))? };
        }
        if !cqueue::more(flags) {
            self.start_receiving(connection)?;
        }
        Ok(true)
    }
}

/// The client's protocol: every request is one message.
#[derive(Debug, Default)]
struct Client {
    waiting: InOrder,
}

fn parse(input: &[u8]) -> Parsed<'_> {
    Ok(input.get(..MESSAGE_SIZE).map(|message| (MESSAGE_SIZE, Reply::Value(message))))
}

impl Target for Client {
    fn start(&mut self, _out: &mut Vec<u8>) {}

    fn ready(&self) -> bool {
        true
    }

    fn get(&mut self, id: u32, _key: &[u8], out: &mut Vec<u8>) {
        self.waiting.push(id);
        out.extend_from_slice(&[b'e'; MESSAGE_SIZE]);
    }

    fn put(&mut self, id: u32, write: &Write<'_>, out: &mut Vec<u8>) {
        self.get(id, write.key, out);
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        _out: &mut Vec<u8>,
        done: &mut dyn FnMut(u32, Reply<'_>),
    ) -> Result<(), String> {
        self.waiting.receive(bytes, parse, done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs io_uring"]
    fn every_message_is_echoed_while_buffers_are_reused() {
        let cores = [core_affinity::get_core_ids().unwrap()[0]; 2];
        let cases = |io| [(io, 1, 3_000), (io, 16, 30_000)];
        for (io, depth, count) in crate::bare::tests::BACKENDS.into_iter().flat_map(cases) {
            let echo = Echo { connections: 20, depth, cores, duration: Duration::ZERO, io };
            let (summary, ..) = echo.run(Until::Sent(count)).unwrap();
            assert_eq!((summary.ops, summary.errors), (count, 0));
        }
    }

    #[test]
    fn server_ends_if_the_client_fails() {
        let cores = [core_affinity::get_core_ids().unwrap()[0], CoreId { id: 1_023 }];
        let echo = Echo {
            connections: 2,
            depth: 1,
            cores,
            duration: Duration::ZERO,
            io: IoBackend::Threads,
        };
        assert!(echo.measure().unwrap_err().to_string().contains("core 1023"));
    }
}
