//! Lines for a descriptor whose reader may be slow, gone, or stopped: a thread of its own writes them.
//!
//! Invariant: whoever says something never waits for the reader, and never learns of its failure.
//! What waits is bounded by [`WAITING_BYTES_MAX`]; what finds no room there, or cannot be written, is
//! counted, and one line says so as soon as something can be written again.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::Duration;

/// Most bytes that wait to be written; what comes then is counted and lost.
pub(super) const WAITING_BYTES_MAX: usize = 4 << 20;
/// What a waiting line costs beyond its bytes.
const LINE_BYTES: usize = 64;
/// How often a writer that has lost lines tries to say so, and calls its chore.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Makes the line that says how many were lost; nothing where nothing but results belongs.
pub(super) type Notice = fn(lost: u64) -> String;

enum Item {
    Line(String),
    /// Everything before it has been written, or lost.
    Flush(Sender<()>),
}

#[derive(Default)]
struct Counts {
    waiting_bytes: AtomicUsize,
    lost: AtomicU64,
}

/// A handle for any thread.
pub(super) struct Outlet {
    items: Sender<Item>,
    counts: Arc<Counts>,
}

impl Outlet {
    /// Starts the thread that writes to a duplicate of the descriptor. It calls `chore` about once a
    /// second, for lines that are due by themselves.
    ///
    /// # Errors
    /// No descriptor or no thread can be had.
    pub(super) fn start(
        name: &str,
        descriptor: &impl AsFd,
        notice: Notice,
        chore: fn(),
    ) -> io::Result<Outlet> {
        let file = std::fs::File::from(descriptor.as_fd().try_clone_to_owned()?);
        let (items, queue) = channel();
        let counts = Arc::<Counts>::default();
        let writer = Writer::new(move |bytes: &[u8]| write(&file, bytes), notice, &counts);
        std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || writer.run(&queue, chore))?;
        Ok(Outlet { items, counts })
    }

    /// Queues a line, which ends with a line feed.
    pub(super) fn enqueue(&self, line: String) {
        let cost = line.len() + LINE_BYTES;
        let waiting = self.counts.waiting_bytes.fetch_add(cost, Ordering::Relaxed);
        if waiting + cost > WAITING_BYTES_MAX || self.items.send(Item::Line(line)).is_err() {
            self.counts.waiting_bytes.fetch_sub(cost, Ordering::Relaxed);
            self.counts.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until everything said before has been written or lost, but not for longer than this.
    /// Returns whether it has.
    pub(super) fn flush(&self, limit: Duration) -> bool {
        let (done, wait) = channel();
        self.items.send(Item::Flush(done)).is_ok() && wait.recv_timeout(limit).is_ok()
    }

    /// Lines that were lost so far.
    pub(super) fn lost(&self) -> u64 {
        self.counts.lost.load(Ordering::Relaxed)
    }
}

/// One write to the descriptor; waits where it must, in the writer's own thread.
fn write(mut file: &std::fs::File, bytes: &[u8]) -> io::Result<usize> {
    loop {
        match io::Write::write(&mut file, bytes) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            // Somebody who shares the pipe or terminal has made it non-blocking.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let mut wanted =
                    libc::pollfd { fd: file.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
                // SAFETY: one writable pollfd that outlives the call. Its result does not matter: the
                // write is tried again either way.
                unsafe { libc::poll(&raw mut wanted, 1, -1) };
            }
            other => return other,
        }
    }
}

/// The writing side, over whatever takes bytes.
struct Writer<W> {
    write: W,
    notice: Notice,
    counts: Arc<Counts>,
    /// Lost lines that were spoken of.
    reported: u64,
    /// The last write failed: before anything else it must be said that lines are missing.
    failed: bool,
    /// The last write ended inside a line.
    torn: bool,
}

impl<W: FnMut(&[u8]) -> io::Result<usize>> Writer<W> {
    fn new(write: W, notice: Notice, counts: &Arc<Counts>) -> Writer<W> {
        let counts = Arc::clone(counts);
        Writer { write, notice, counts, reported: 0, failed: false, torn: false }
    }

    fn run(mut self, queue: &Receiver<Item>, chore: fn()) {
        loop {
            let item = match queue.try_recv() {
                Err(TryRecvError::Empty) => {
                    // What found no room came after all that has been written now.
                    self.report_lost();
                    queue.recv_timeout(CHECK_INTERVAL)
                }
                Err(TryRecvError::Disconnected) => Err(RecvTimeoutError::Disconnected),
                Ok(item) => Ok(item),
            };
            match item {
                Ok(item) => self.take(item),
                Err(RecvTimeoutError::Timeout) => chore(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn take(&mut self, item: Item) {
        match item {
            Item::Line(line) => {
                let cost = line.len() + LINE_BYTES;
                if (self.failed && !self.report_lost()) || !self.put(line.as_bytes()) {
                    self.counts.lost.fetch_add(1, Ordering::Relaxed);
                }
                self.counts.waiting_bytes.fetch_sub(cost, Ordering::Relaxed);
            }
            Item::Flush(done) => {
                self.report_lost();
                // Whoever waited may have given up.
                let _ = done.send(());
            }
        }
    }

    /// Says how many lines were lost since that was last said. Returns whether all is said.
    fn report_lost(&mut self) -> bool {
        let lost = self.counts.lost.load(Ordering::Relaxed);
        if lost > self.reported {
            let line = (self.notice)(lost - self.reported);
            if !self.put(line.as_bytes()) {
                return false;
            }
            self.reported = lost;
        }
        true
    }

    /// Writes a whole line. Returns whether it is all there.
    fn put(&mut self, line: &[u8]) -> bool {
        let end = [b"\n".as_slice(), line].concat();
        let mut rest = if self.torn { &end[..] } else { line };
        while !rest.is_empty() {
            match (self.write)(rest) {
                Ok(count @ 1..) => {
                    rest = &rest[count.min(rest.len())..];
                    self.torn = !rest.is_empty();
                }
                Ok(0) | Err(_) => {
                    self.failed = true;
                    return false;
                }
            }
        }
        self.failed = false;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::{Cell, RefCell};
    use std::io::{Read, Write as _};

    fn notice(lost: u64) -> String {
        format!("{lost} lost\n")
    }

    /// A reader that takes so many bytes, and then none until it is given more.
    #[derive(Default)]
    struct LimitedReader {
        room: Cell<usize>,
        text: RefCell<Vec<u8>>,
    }

    impl LimitedReader {
        fn write(&self, bytes: &[u8]) -> io::Result<usize> {
            let count = bytes.len().min(self.room.get());
            if count == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.room.set(self.room.get() - count);
            self.text.borrow_mut().extend_from_slice(&bytes[..count]);
            Ok(count)
        }

        fn text(&self) -> String {
            String::from_utf8(self.text.borrow().clone()).unwrap()
        }
    }

    #[test]
    fn lines_lost_to_a_full_disk_are_counted_and_reported() {
        let (paper, counts) = (LimitedReader::default(), Arc::<Counts>::default());
        let mut writer = Writer::new(|bytes: &[u8]| paper.write(bytes), notice, &counts);
        let mut enqueue = |line: &str| writer.take(Item::Line(line.to_owned()));
        paper.room.set(9);
        ["first\n", "second\n", "third\n"].into_iter().for_each(&mut enqueue);
        assert_eq!((paper.text().as_str(), counts.lost.load(Ordering::Relaxed)), ("first\nsec", 2));
        paper.room.set(1000);
        ["fourth\n", "fifth\n"].into_iter().for_each(&mut enqueue);
        assert_eq!(paper.text(), "first\nsec\n2 lost\nfourth\nfifth\n");
    }

    #[test]
    fn full_pipe_does_not_block_or_lose_queued_lines() {
        let (mut reader, writer) = io::pipe().unwrap();
        let outlet = Outlet::start("test", &writer, notice, || {}).unwrap();
        drop(writer);
        let line = |number: usize| format!("{number:0>999}\n");
        // Far more than the pipe takes: whoever says it goes on.
        let count = 1000;
        (0..count).for_each(|number| outlet.enqueue(line(number)));
        assert!(!outlet.flush(Duration::from_millis(1)), "nobody reads");
        let reads = std::thread::spawn(move || {
            let mut text = vec![0; count * 1000];
            reader.read_exact(&mut text).map(|()| text)
        });
        assert!(outlet.flush(Duration::from_secs(60)));
        let wanted: String = (0..count).map(line).collect();
        assert!(reads.join().unwrap().unwrap() == wanted.into_bytes());
        assert_eq!(outlet.lost(), 0);
    }

    #[test]
    fn queue_is_bounded_and_closed_reader_is_harmless() {
        let (reader, writer) = io::pipe().unwrap();
        let outlet = Outlet::start("test", &writer, notice, || {}).unwrap();
        let count = 2 * WAITING_BYTES_MAX / 1000;
        (0..count).for_each(|_| outlet.enqueue("x".repeat(1000)));
        let lost = outlet.lost();
        assert!(lost > 0 && lost < count as u64);
        drop(reader);
        assert!(outlet.flush(Duration::from_secs(60)), "each write fails at once now");
        assert!(outlet.lost() > lost);
        assert!((&writer).write(b"x").is_err());
    }
}
