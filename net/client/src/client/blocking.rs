//! The client without `async`: the same operations, on the calling thread.
//!
//! Invariant: adds nothing but waiting. The calling thread writes its requests to the socket
//! itself, which saves a thread switch; so a single request is also faster than with the
//! asynchronous client.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll, Waker};
use std::time::Duration;

use annulus_model::{Record, Token};
use annulus_wire::hello::{Mode, Welcome};

use super::fork::Process;
use super::link::Flush;
use super::order::Order;
use super::types::{
    BatchAnswer, BatchOperation, ClientOptions, Error, Read, ReadOptions, Result, Sibling,
    WriteOptions, Written,
};
use super::{Access, Client, ClientMetrics, Namespace, ScanOptions, Scanner, block_on, warn};

/// A blocking client of one cluster. Cheap to clone; may be used from many threads.
#[derive(Clone)]
pub struct BlockingClient {
    client: Client,
}

impl BlockingClient {
    /// As [`Client::connect`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn connect(options: ClientOptions) -> Result<BlockingClient> {
        let client = block_on(Client::connect(options))?;
        Ok(BlockingClient { client: client.with_inline_writes() })
    }

    /// As [`Client::connect_with`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn connect_with(options: ClientOptions, access: Access) -> Result<BlockingClient> {
        let client = block_on(Client::connect_with(options, access))?;
        Ok(BlockingClient { client: client.with_inline_writes() })
    }

    /// As [`Client::set_connections_max`].
    pub fn set_connections_max(&self, count: usize) {
        self.client.set_connections_max(count);
    }

    /// As [`Client::set_repeat_writes`].
    pub fn set_repeat_writes(&self, is_on: bool) {
        self.client.set_repeat_writes(is_on);
    }

    /// As [`Client::close`].
    pub fn close(&self) {
        block_on(self.client.close());
    }

    /// As [`Client::namespace`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn namespace(&self, name: &str) -> Result<BlockingNamespace> {
        Ok(BlockingNamespace {
            namespace: block_on(self.client.namespace(name))?.for_blocking_calls(),
        })
    }

    /// As [`Client::refresh`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn refresh(&self) -> Result<()> {
        block_on(self.client.refresh())
    }

    /// As [`Client::welcome`].
    #[must_use]
    pub fn welcome(&self) -> Option<Arc<Welcome>> {
        self.client.welcome()
    }

    /// As [`Client::metrics`].
    #[must_use]
    pub fn metrics(&self) -> ClientMetrics {
        self.client.metrics()
    }

    /// As [`Client::ping`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn ping(&self) -> Result<Duration> {
        block_on(self.client.ping())
    }

    /// As [`Client::stats`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn stats(&self) -> Result<String> {
        block_on(self.client.stats())
    }

    /// As [`Client::admin`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn admin(&self, command: &str, json: &str, timeout: Option<Duration>) -> Result<String> {
        block_on(self.client.admin(command, json, timeout))
    }

    /// The asynchronous client that shares this one's connections.
    #[must_use]
    pub fn asynchronous(&self) -> Client {
        Client { flush: Flush::Writer, ..self.client.clone() }
    }
}

/// A namespace of a [`BlockingClient`].
#[derive(Clone)]
pub struct BlockingNamespace {
    pub(super) namespace: Namespace,
}

impl BlockingNamespace {
    /// As [`Namespace::with_resolver`].
    #[must_use]
    pub fn with_resolver(
        self,
        resolver: impl Fn(&[Sibling]) -> Vec<u8> + Send + Sync + 'static,
    ) -> BlockingNamespace {
        BlockingNamespace { namespace: self.namespace.with_resolver(resolver) }
    }

    /// As [`Namespace::mode`].
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.namespace.mode()
    }

    /// As [`Namespace::get`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        block_on(self.namespace.get(key))
    }

    /// As [`Namespace::read`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn read(&self, key: &[u8], options: &ReadOptions) -> Result<Read> {
        block_on(self.namespace.read(key, options))
    }

    /// As [`Namespace::put`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn put(&self, key: &[u8], value: &[u8]) -> Result<Written> {
        block_on(self.namespace.put(key, value))
    }

    /// As [`Namespace::put_with`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn put_with(&self, key: &[u8], value: &[u8], options: &WriteOptions) -> Result<Written> {
        block_on(self.namespace.put_with(key, value, options))
    }

    /// As [`Namespace::delete`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn delete(&self, key: &[u8]) -> Result<Written> {
        block_on(self.namespace.delete(key))
    }

    /// As [`Namespace::delete_with`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn delete_with(&self, key: &[u8], options: &WriteOptions) -> Result<Written> {
        block_on(self.namespace.delete_with(key, options))
    }

    /// As [`Namespace::update`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn update(
        &self,
        key: &[u8],
        change: impl FnMut(Option<&[u8]>) -> Option<Vec<u8>>,
    ) -> Result<Option<Vec<u8>>> {
        block_on(self.namespace.update(key, change))
    }

    /// As [`Namespace::update_with`].
    ///
    /// # Errors
    /// As for the asynchronous method.
    pub fn update_with<E: From<Error>>(
        &self,
        key: &[u8],
        options: &WriteOptions,
        change: impl FnMut(Option<&[u8]>) -> std::result::Result<Option<Vec<u8>>, E>,
    ) -> std::result::Result<Option<Vec<u8>>, E> {
        block_on(self.namespace.update_with(key, options, change))
    }

    /// As [`Namespace::batch`].
    pub fn batch(
        &self,
        operations: &[BatchOperation],
        timeout: Option<Duration>,
    ) -> Vec<Result<BatchAnswer>> {
        block_on(self.namespace.batch(operations, timeout))
    }

    /// The records of the namespace in `(token, key)` order, one by one.
    #[must_use]
    pub fn scan(&self, options: ScanOptions) -> Records {
        Records { scanner: self.namespace.scan(options), page: Vec::new().into_iter(), done: false }
    }

    /// As [`Namespace::changes`], batch by batch.
    #[must_use]
    pub fn changes(&self, options: super::ChangesOptions) -> super::ChangeBatches {
        super::ChangeBatches::new(self.namespace.changes(options))
    }

    /// Each key of the namespace, with what a read of it returns: all its concurrent values and its context.
    ///
    /// # Errors
    /// As [`Scanner::next_reads`]; an error ends the iteration.
    pub fn reads(
        &self,
        options: ScanOptions,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Read)>> + use<> {
        let mut scanner = Some(self.namespace.scan(options));
        let pages = std::iter::from_fn(move || {
            let page = block_on(scanner.as_mut()?.next_reads()).transpose();
            if !matches!(page, Some(Ok(_))) {
                scanner = None;
            }
            page
        });
        pages.flat_map(|page| match page {
            Ok(page) => page.into_iter().map(Ok).collect::<Vec<_>>(),
            Err(error) => vec![Err(error)],
        })
    }

    /// Returns a pipeline: sends writes without waiting for each, with at most `depth` in flight.
    #[must_use]
    pub fn pipeline<T>(&self, depth: usize) -> Pipeline<T> {
        Pipeline {
            namespace: Namespace { order: Order::Hold, ..self.namespace.clone() },
            depth: depth.max(1),
            tags: VecDeque::new(),
            writes: Writes {
                process: Process::current(),
                under_way: VecDeque::new(),
                keys: VecDeque::new(),
                ended: 0,
            },
        }
    }

    /// The asynchronous namespace that shares this one's connections.
    #[must_use]
    pub fn asynchronous(&self) -> Namespace {
        let client = Client { flush: Flush::Writer, ..self.namespace.client.clone() };
        Namespace { client, order: Order::Hold, ..self.namespace.clone() }
    }
}

/// Iterator over the records of a scan. It ends after an error.
pub struct Records {
    scanner: Scanner,
    page: std::vec::IntoIter<Record>,
    done: bool,
}

impl Records {
    /// See [`Scanner::has_met_older_node`].
    #[must_use]
    pub fn has_met_older_node(&self) -> bool {
        self.scanner.has_met_older_node()
    }

    /// Lets the scan continue after an error, with the page that failed.
    pub fn resume(&mut self) {
        self.done = false;
    }
}

impl Iterator for Records {
    type Item = Result<Record>;

    fn next(&mut self) -> Option<Result<Record>> {
        if let Some(record) = self.page.next() {
            return Some(Ok(record));
        }
        if self.done {
            return None;
        }
        match block_on(self.scanner.next_page()) {
            Ok(Some(page)) => self.page = page.into_iter(),
            Ok(None) => self.done = true,
            Err(error) => {
                self.done = true;
                return Some(Err(error));
            }
        }
        self.page.next().map(Ok)
    }
}

type Writing = Pin<Box<dyn Future<Output = Result<Written>> + Send>>;

/// Writes in flight, each with a tag that is returned with its result. Results are returned in the
/// order of the writes. Writes to the same key are executed in that order, one at a time.
///
/// A write that waits for an earlier one proceeds only during a call of the pipeline, and the
/// client's asynchronous operations and this thread's blocking ones on its key wait for it.
/// Call [`Pipeline::finish_one`] until it returns `None` before you wait for something else. Dropping a
/// pipeline waits for its writes, and logs a warning if some of them fail.
pub struct Pipeline<T> {
    namespace: Namespace,
    depth: usize,
    tags: VecDeque<T>,
    writes: Writes,
}

/// The writes of a pipeline. It has no type parameter, so that its destructor does not restrict what tags may borrow.
struct Writes {
    process: Process,
    under_way: VecDeque<Writing>,
    /// Identifies the key of each write in flight.
    keys: VecDeque<Token>,
    /// How many of the oldest writes are known to have ended.
    ended: usize,
}

impl<T> Pipeline<T> {
    /// Starts to write a value. When `depth` writes are in flight, waits for the oldest first and
    /// returns its result.
    pub fn put(
        &mut self,
        tag: T,
        key: Vec<u8>,
        value: Vec<u8>,
        options: WriteOptions,
    ) -> Option<(T, Result<Written>)> {
        let namespace = self.namespace.clone();
        let token = namespace.identity.order_key(&key);
        self.start(tag, token, async move { namespace.put_with(&key, &value, &options).await })
    }

    /// Starts to delete a key, as [`Pipeline::put`].
    pub fn delete(
        &mut self,
        tag: T,
        key: Vec<u8>,
        options: WriteOptions,
    ) -> Option<(T, Result<Written>)> {
        let namespace = self.namespace.clone();
        let token = namespace.identity.order_key(&key);
        self.start(tag, token, async move { namespace.delete_with(&key, &options).await })
    }

    /// Waits for the oldest write in flight; `None` when there is none. Call until then.
    pub fn finish_one(&mut self) -> Option<(T, Result<Written>)> {
        self.tags.pop_front().zip(self.writes.finish_one())
    }

    fn start(
        &mut self,
        tag: T,
        token: Token,
        writing: impl Future<Output = Result<Written>> + Send + 'static,
    ) -> Option<(T, Result<Written>)> {
        let finished = if self.tags.len() >= self.depth { self.finish_one() } else { None };
        self.writes.start(token, Box::pin(writing));
        self.tags.push_back(tag);
        finished
    }
}

impl Drop for Writes {
    fn drop(&mut self) {
        // After a fork, the writes belong to the parent.
        if !self.process.is_current() {
            return;
        }
        let mut errors = std::iter::from_fn(|| self.finish_one()).filter_map(Result::err);
        if let Some(first) = errors.next() {
            let count = 1 + errors.count();
            warn(format_args!("a dropped pipeline had {count} failed writes; the first: {first}"));
        }
    }
}

impl Writes {
    fn finish_one(&mut self) -> Option<Result<Written>> {
        let mut oldest = self.under_way.pop_front()?;
        let token = self.keys.pop_front()?;
        self.ended = self.ended.saturating_sub(1);
        let others = &mut self.under_way;
        let mut was_woken = false;
        let outcome = block_on(std::future::poll_fn(|context| {
            let polled = oldest.as_mut().poll(context);
            // Woken but not done: it is being retried, and so may others be. They are polled here
            // too, or their back-offs would run one after another.
            if std::mem::replace(&mut was_woken, true) && polled.is_pending() {
                for writing in others.iter_mut() {
                    if let Poll::Ready(outcome) = writing.as_mut().poll(context) {
                        *writing = Box::pin(std::future::ready(outcome));
                    }
                }
            }
            polled
        }));
        // The next write to the key has waited for this one: polling it sends it.
        if let Some(next) = self.keys.iter().position(|other| *other == token) {
            poll_once(&mut self.under_way[next]);
        }
        Some(outcome)
    }

    fn start(&mut self, token: Token, mut writing: Writing) {
        // A write holds its key until it is polled. With a slow caller, the next write of that key would time out.
        while self.under_way.get_mut(self.ended).is_some_and(poll_once) {
            self.ended += 1;
        }
        // The first poll sends the request. `finish_one` polls again with its own waker.
        poll_once(&mut writing);
        self.under_way.push_back(writing);
        self.keys.push_back(token);
    }
}

/// Polls once, and keeps the result if there is one. Returns whether the write has ended.
fn poll_once(writing: &mut Writing) -> bool {
    match writing.as_mut().poll(&mut TaskContext::from_waker(Waker::noop())) {
        Poll::Ready(outcome) => {
            *writing = Box::pin(std::future::ready(outcome));
            true
        }
        Poll::Pending => false,
    }
}
