//! Replay of a trace file: a thread reads the file and deals its requests to the load threads by key.
//!
//! Invariants: memory is bounded by the number of load threads, whatever the size of the file. A load thread
//! neither allocates nor waits for the file once it has started. It receives all requests for its keys, in
//! file order.

mod lines;
mod parse;

use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parse::Parser;

/// The batches of all feeds are passed on when one has this many requests, or this many bytes of keys.
const BATCH_REQUESTS: usize = 1024;
const BATCH_KEY_BYTES: usize = 64 << 10;
/// Number of batches that wait for each load thread.
const BATCHES_QUEUED: usize = 16;
/// Number of keys that a preload remembers, to avoid writing a popular key again.
const PRELOAD_KEYS_REMEMBERED: usize = 1 << 21;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Read,
    Write,
    Delete,
}

/// One line of a trace, without its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) line: u64,
    /// Number of earlier requests in the trace, which determines when this one is due.
    pub(crate) index: u64,
    pub(crate) operation: Operation,
    /// `None` if the line has no size.
    pub(crate) value_size: Option<usize>,
    /// `None` if the line has no TTL; zero for a write without a TTL.
    pub(crate) ttl: Option<Duration>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TraceError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error(
        "the file is compressed; decompress it in a pipe: {0} -dc FILE | annulus-bench run --trace -"
    )]
    Compressed(&'static str),
    #[error("the file is a ZIP archive or a workbook; extract it, or save it as CSV")]
    Zip,
    #[error("the trace contains no requests")]
    Empty,
    #[error("line {0}: {1}")]
    Line(u64, LineError),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum LineError {
    #[error("the line is longer than 64 KiB; expected text with one request per line")]
    TooLong,
    #[error("a quote is not closed; a field cannot contain a line break")]
    OpenQuote,
    #[error("the header has no column named `{0}`")]
    MissingColumn(&'static str),
    #[error(
        "found {found} fields, but expected at most {expected}; quote keys that contain the separator"
    )]
    TooManyFields { found: usize, expected: usize },
    #[error("expected the 7 fields of Twitter's format, as in the first line")]
    TooFewFields,
    #[error("invalid operation `{0}`: expected get, set or delete, as in `set,user:1,100`")]
    Operation(String),
    #[error("the key is missing")]
    MissingKey,
    #[error("invalid value size `{0}`: expected a number of bytes, at most 1 GiB")]
    Size(String),
    #[error("invalid TTL `{0}`: expected seconds or a duration, such as 300 or 5m")]
    Ttl(String),
}

/// What the requests of a trace are used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pass {
    Replay,
    /// Write the keys that the trace reads before it writes them.
    Preload,
}

/// Why the server would not accept a request, which is therefore not sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rejection {
    KeyBytes,
    KeySize,
    ValueSize,
}

#[derive(Debug, Default)]
struct Batch {
    /// Each request with the position of its key in `keys`.
    requests: Vec<(Request, Range<usize>)>,
    keys: Vec<u8>,
}

/// The requests of one load thread.
#[derive(Debug)]
pub(crate) struct Feed {
    /// `None` once the feed is closed.
    full: Option<Receiver<Batch>>,
    used: SyncSender<Batch>,
    batch: Batch,
    position: usize,
    is_ended: bool,
    /// Since when the reader is behind, and for how long it was behind before.
    starved_since: Option<Instant>,
    starved: Duration,
    /// Set before the reader disconnects.
    error: Arc<OnceLock<TraceError>>,
    /// The first message of each [`Rejection`], shared by all feeds.
    rejections: Arc<[OnceLock<String>; 3]>,
}

/// Starts to read up to `limit` requests of the file, or of stdin for `-`. Returns one feed per load thread.
pub(crate) fn open(path: &Path, threads: usize, pass: Pass, limit: u64) -> io::Result<Vec<Feed>> {
    let input: Box<dyn Read + Send> =
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    start(input, threads, pass, limit)
}

fn start(
    input: Box<dyn Read + Send>,
    threads: usize,
    pass: Pass,
    limit: u64,
) -> io::Result<Vec<Feed>> {
    let (error, rejections) = (Arc::new(OnceLock::new()), Arc::default());
    let (used, reusable) = sync_channel(threads * (BATCHES_QUEUED + 2));
    let mut dealer = Dealer { outlets: Vec::new(), reusable };
    let mut feeds = Vec::new();
    for _ in 0..threads {
        let (sender, full) = sync_channel(BATCHES_QUEUED);
        dealer.outlets.push((Some(sender), Batch::default()));
        feeds.push(Feed {
            full: Some(full),
            used: used.clone(),
            batch: Batch::default(),
            position: 0,
            is_ended: false,
            starved_since: None,
            starved: Duration::ZERO,
            error: Arc::clone(&error),
            rejections: Arc::clone(&rejections),
        });
    }
    // Never joined, because a read from a pipe may block forever. It ends when all feeds are closed.
    std::thread::Builder::new().name("trace".to_owned()).spawn(move || {
        if let Err(failure) = dealer.read(input, pass, limit) {
            error.get_or_init(|| failure);
        }
        dealer.pass_on();
    })?;
    Ok(feeds)
}

/// The reading thread's side of the feeds.
struct Dealer {
    /// For each feed: its queue, unless the feed is closed, and the batch that is being filled.
    outlets: Vec<(Option<SyncSender<Batch>>, Batch)>,
    reusable: Receiver<Batch>,
}

impl Dealer {
    fn read(
        &mut self,
        input: Box<dyn Read + Send>,
        pass: Pass,
        limit: u64,
    ) -> Result<(), TraceError> {
        let mut parser = Parser::new(input)?;
        let mut written = match pass {
            Pass::Replay => Vec::new(),
            Pass::Preload => vec![0; PRELOAD_KEYS_REMEMBERED],
        };
        let hasher = ahash::RandomState::with_seeds(1, 2, 3, 4);
        for count in 0..limit {
            let Some((mut request, key)) = parser.next_request()? else {
                return if count == 0 { Err(TraceError::Empty) } else { Ok(()) };
            };
            request.index = count;
            let hash = hasher.hash_one(key);
            if pass == Pass::Preload {
                let slot = usize::try_from(hash % written.len() as u64).expect("below a length");
                // A key that the trace writes first needs no preload. A read of size 0 was a miss.
                let is_known = std::mem::replace(&mut written[slot], hash) == hash;
                if is_known || request.operation != Operation::Read || request.value_size == Some(0)
                {
                    continue;
                }
                request = Request { operation: Operation::Write, ttl: None, ..request };
            }
            self.deal(request, key, hash);
            if self.outlets.iter().all(|(queue, _)| queue.is_none()) {
                break;
            }
        }
        Ok(())
    }

    fn deal(&mut self, request: Request, key: &[u8], hash: u64) {
        let index = usize::try_from(hash % self.outlets.len() as u64).expect("below a length");
        let batch = &mut self.outlets[index].1;
        batch.requests.push((request, batch.keys.len()..batch.keys.len() + key.len()));
        batch.keys.extend_from_slice(key);
        if batch.requests.len() >= BATCH_REQUESTS || batch.keys.len() >= BATCH_KEY_BYTES {
            self.pass_on();
        }
    }

    /// Queues the batch of every feed, even an empty one, so that a feed with few requests is not held back
    /// until its batch is full. Waits while a queue is full.
    fn pass_on(&mut self) {
        for (queue, batch) in &mut self.outlets {
            let mut empty = self.reusable.try_recv().unwrap_or_default();
            empty.requests.clear();
            empty.keys.clear();
            let batch = std::mem::replace(batch, empty);
            queue.take_if(|queue| queue.send(batch).is_err());
        }
    }
}

impl Feed {
    /// Blocks until a batch is available or the trace has ended.
    pub(crate) fn wait(&mut self) {
        if self.position == self.batch.requests.len() {
            match self.full.as_ref().and_then(|full| full.recv().ok()) {
                Some(batch) => self.replace_batch(batch),
                None => self.is_ended = true,
            }
        }
    }

    /// The next request and its key; `None` if the trace has ended or the reader is behind.
    pub(crate) fn peek(&mut self, time: Instant) -> Option<(Request, &[u8])> {
        if self.position == self.batch.requests.len() {
            match self.full.as_ref()?.try_recv() {
                Ok(batch) => self.replace_batch(batch),
                Err(TryRecvError::Disconnected) => self.is_ended = true,
                Err(TryRecvError::Empty) => {}
            }
            let is_starved = !self.is_ended && self.position == self.batch.requests.len();
            let since = std::mem::replace(&mut self.starved_since, is_starved.then_some(time));
            self.starved += since.map_or(Duration::ZERO, |since| time - since);
        }
        let (request, key) = self.batch.requests.get(self.position)?;
        Some((*request, &self.batch.keys[key.clone()]))
    }

    /// Consumes the request that [`Feed::peek`] returned.
    pub(crate) fn advance(&mut self) {
        assert!(self.position < self.batch.requests.len(), "a request was peeked");
        self.position += 1;
    }

    fn replace_batch(&mut self, batch: Batch) {
        self.position = 0;
        // If the reader has ended, the batch is not needed again.
        let _ = self.used.try_send(std::mem::replace(&mut self.batch, batch));
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.is_ended
    }

    pub(crate) fn is_starved(&self) -> bool {
        self.starved_since.is_some()
    }

    /// For how long a request could have been sent, but was not read yet.
    pub(crate) fn starved(&self) -> Duration {
        self.starved
    }

    /// Lets the reader continue with the other feeds.
    pub(crate) fn close(&mut self) {
        self.full = None;
    }

    /// The reason to report for a rejected request. All rejections of one kind repeat the first message,
    /// because a report keeps only a few distinct reasons.
    pub(crate) fn reason(&self, kind: Rejection, line: u64, message: &str) -> &str {
        self.rejections[kind as usize]
            .get_or_init(|| format!("{message} (example from line {line})"))
    }

    /// The error that ended the trace, if the replay got that far.
    pub(crate) fn error(&self) -> Option<&TraceError> {
        self.error.get().filter(|_| self.is_ended)
    }
}

#[cfg(test)]
mod tests;
