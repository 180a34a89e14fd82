//! The client driver: pooled, pipelined, shard-aware, with deadlines and safe retries.
//!
//! [`Client`] is asynchronous and runs on any executor: its own threads do the I/O and wake its
//! futures. [`BlockingClient`] is the same without `async`. Both are cheap to clone and share
//! their connections. A client uses three threads whatever the size of the cluster, and one each for locks and
//! mirrors. It opens connections on demand, up to [a limit](Client::set_connections_max).
//!
//! Invariants: a request that may have been applied is never resent unless that is harmless; no
//! operation outlives its deadline; every error reports whether the request may have been applied
//! ([`Error::class`]).

mod add;
mod addresses;
mod background;
mod blocking;
mod c_library;
mod ca_file;
mod changes;
mod choice;
mod conditional;
mod connect;
mod cursor;
mod dialer;
mod dns;
mod exit;
mod features;
mod fork;
mod handshake;
mod health;
mod identity;
mod items;
mod latch;
mod link;
mod lock;
mod lock_pool;
mod login;
mod map;
mod metrics;
mod mirror;
mod modes;
mod namespace;
mod nodes;
mod order;
mod page_stream;
#[doc(hidden)]
pub mod pem;
mod persistent;
mod poller;
mod pool;
mod race;
mod range;
mod reactor;
mod rejection;
mod resend;
mod scan;
mod slots;
mod stream;
mod target;
#[cfg(feature = "tokio")]
mod tasks;
#[cfg(test)]
mod tests;
mod threads;
mod timer;
mod tls;
mod turns;
mod types;
mod update;
mod update_lines;
mod waiter;
mod watch;
mod workers;

use std::io::Write as _;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll, Wake, Waker};
use std::time::Duration;

use annulus_model::{Instant, OriginId};
use annulus_wire::hello::Welcome;
use annulus_wire::request::{Admin, Outgoing};
use futures_channel::oneshot;

pub use blocking::{BlockingClient, BlockingNamespace, Pipeline, Records};
pub use changes::{ChangeBatch, ChangeBatches, ChangeFeed, ChangesOptions};
pub use cursor::{Cursor, InvalidCursor};
pub use items::{DeleteRangeError, Items, item_key, split_item_key};
pub use lock::{BlockingLock, Lock, LockOptions};
pub use login::parse_url;
pub use metrics::ClientMetrics;
pub use mirror::{
    BlockingMirrorChanges, Mirror, MirrorChange, MirrorChanges, MirrorEntry, MirrorOptions,
};
pub use namespace::{Namespace, Resolver};
pub use page_stream::PageStream;
pub use range::{Item, RangeOptions, RangeReader};
pub use scan::{ScanOptions, Scanner};
pub use tls::Tls;
pub use types::{
    BatchAnswer, BatchOperation, ClientOptions, Context, Error, Preset, Read, ReadOptions, Result,
    Sibling, WriteOptions, Written,
};
pub use watch::{BlockingWatch, Watch};

use crate::hedging::Subject;
pub use annulus_wire::login::Login;
use fork::Owner;
use health::Kind;
use identity::Identity;
use link::{Answer, Flush};
use pool::Pool;
use race::RequestSpec;
use target::too_big;

/// How a client proves who it is, and whom it trusts.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Connections by TLS; `None`: without it.
    pub tls: Option<Tls>,
    /// The user. Its secret is sent through TLS and to loopback addresses only.
    pub login: Option<Login>,
}

impl Access {
    /// The same by TLS, if the login has the fingerprint of the cluster's authority and nothing else is said.
    ///
    /// # Errors
    /// TLS cannot be used here.
    pub fn secured(self) -> std::io::Result<Access> {
        let authority = self.login.as_ref().and_then(|login| login.authority);
        let tls = match (self.tls, authority) {
            (None, Some(authority)) => Some(Tls::of_cluster(authority)?),
            (tls, _) => tls,
        };
        Ok(Access { tls, ..self })
    }
}

/// An asynchronous client of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    pool: Arc<Pool>,
    flush: Flush,
    owner: Arc<Owner>,
}

/// Whether an operation changes anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    None,
    Write,
}

impl Client {
    /// Connects to the first address that answers.
    ///
    /// # Errors
    /// [`Error::Unreachable`] when none does in time.
    pub async fn connect(options: ClientOptions) -> Result<Client> {
        Client::connect_with(options, Access::default()).await
    }

    /// As [`Client::connect`], by TLS and with a login, to this and all other nodes.
    ///
    /// # Errors
    /// [`Error::Unreachable`] when none answers in time, has a certificate that is accepted, and accepts the
    /// login.
    pub async fn connect_with(options: ClientOptions, access: Access) -> Result<Client> {
        let client = Client::unconnected(options, access)?;
        client.refresh().await?;
        Ok(client)
    }

    /// As [`Client::connect_with`], but tasks of this Tokio runtime read and write the sockets. That saves a thread
    /// switch for each request. Requires the feature `tokio`.
    ///
    /// While the runtime is blocked or not driven, no reply arrives, and the client suspects its nodes. Locks keep using
    /// the client's own I/O thread. So does everything else after a fork, or after the runtime has shut down.
    /// The runtime must have its I/O driver enabled.
    ///
    /// # Errors
    /// As [`Client::connect_with`].
    #[cfg(feature = "tokio")]
    pub async fn connect_on_runtime(
        options: ClientOptions,
        access: Access,
        runtime: tokio::runtime::Handle,
    ) -> Result<Client> {
        let client = Client::unconnected(options, access)?;
        client.pool.executor.get_or_init(|| Box::new(tasks::Tasks::new(runtime)));
        client.refresh().await?;
        Ok(client)
    }

    fn unconnected(options: ClientOptions, access: Access) -> Result<Client> {
        let unreachable = |error: std::io::Error| Error::Unreachable { what: error.to_string() };
        let access = access.secured().map_err(unreachable)?;
        let pool = Pool::start(options.normalized(), access, slots::LIMIT_DEFAULT)?;
        Ok(Client { owner: Owner::new(Arc::clone(&pool)), pool, flush: Flush::Writer })
    }

    /// The same client for executors that block a thread on each future: the thread that polls an
    /// operation also writes its request to the socket. That saves a thread switch, but costs a
    /// system call per request.
    #[must_use]
    pub fn with_inline_writes(self) -> Client {
        Client { flush: Flush::Caller, ..self }
    }

    /// Limits the connections of this client and its clones. The default is 256, and a `count` below
    /// 4 counts as 4. Connections above a new limit close when their requests have ended.
    ///
    /// A request for a shard without a connection is forwarded by another shard or node. To avoid
    /// that, allow one connection per shard of the cluster.
    ///
    /// At the limit, a new connection replaces one that has been idle for 10 s. A conditional write that needs its
    /// replica replaces any. With more nodes than the limit, the client connects in advance to at most 16 local and
    /// 16 remote nodes. It can briefly exceed the limit by about ten connections, to fetch metadata or change its login.
    ///
    /// Locks use further connections: as many as the limit, but at most 32.
    pub fn set_connections_max(&self, count: usize) {
        // A client that is closed, or cannot be used after a fork, opens no connections.
        if let Ok(client) = self.local() {
            client.pool.set_connections_max(count);
            if let Some(locks) = client.pool.existing_lock_client() {
                locks.pool.set_connections_max(count.min(lock_pool::LOCK_CONNECTIONS_MAX));
            }
        }
    }

    /// Lets this client and its clones repeat unconditional puts and deletes in last-write-wins namespaces, so that
    /// they neither wait for a slow node nor fail with it. Off by default, and without effect below format version 5.
    ///
    /// Such a write can take effect twice within its call, before and after another client's write of the key. It never
    /// replaces a later write of this client.
    pub fn set_repeat_writes(&self, is_on: bool) {
        if let Ok(client) = self.local() {
            client.pool.set_repeat_writes(is_on);
        }
    }

    /// Closes the connections of this client, its clones and its namespaces. Operations in flight
    /// keep their connections until they end; later operations fail with [`Error::Unreachable`], as do watches
    /// and mirrors. Locks are lost at once. The call then releases those of this process, for at most one
    /// [timeout](ClientOptions::timeout).
    ///
    /// Dropping the last of these handles closes the connections too.
    pub async fn close(&self) {
        let mut closing: Vec<_> = self.owner.pools().flat_map(Pool::close).collect();
        if let Some(own) = self.owner.pools().find(|pool| pool.process.is_current()) {
            closing.extend(own.close_locks().await);
            // The mirrors then report their end.
            let _ = own.mirror_tasks.idle().await;
        }
        for socket in closing {
            let _ = socket.await;
        }
    }

    /// A handle of the namespace with this name.
    ///
    /// # Errors
    /// [`Error::NoNamespace`] if there is none, also after a [`Client::refresh`].
    pub async fn namespace(&self, name: &str) -> Result<Namespace> {
        let client = self.local()?;
        let find = || Identity::find(&*client.pool.welcome()?, name);
        if find().is_none() {
            client.refresh().await?;
        }
        if client.pool.lock().mismatched.remove(name) {
            // If this fails, the known namespace is used, and its next mismatch causes another attempt.
            let listed = pin!(client.list_namespaces(client.deadline(None)));
            let _ = client.in_this_process(Effect::None, listed).await;
        }
        if find().is_none() {
            // The refresh may have joined one that began before the namespace was created.
            let listed = pin!(client.list_namespaces(client.connect_deadline()));
            client.in_this_process(Effect::None, listed).await??;
        }
        let identity = find().ok_or_else(|| Error::NoNamespace { name: name.to_owned() })?;
        Ok(Namespace::new(self.clone(), identity))
    }

    /// Requests the current namespaces, nodes and partition map from a server.
    ///
    /// # Errors
    /// [`Error::Unreachable`] when no server answers in time.
    pub async fn refresh(&self) -> Result<()> {
        let client = self.local()?;
        let introduced = pin!(client.introduce(client.connect_deadline()));
        client.in_this_process(Effect::None, introduced).await?
    }

    /// The information last received from a server: limits, hash seed, partition map, namespaces.
    /// `None` if the client is closed, or has not been used since the process was forked.
    #[must_use]
    pub fn welcome(&self) -> Option<Arc<Welcome>> {
        self.local().ok()?.pool.welcome()
    }

    /// The counters of this client and its clones.
    #[must_use]
    pub fn metrics(&self) -> ClientMetrics {
        let own = self.owner.pools().find(|pool| pool.process.is_current());
        own.map(Pool::metrics).unwrap_or_default()
    }

    /// The nodes that [`ClientMetrics::nodes_down`] counts.
    #[doc(hidden)]
    #[must_use]
    pub fn nodes_down(&self) -> Vec<OriginId> {
        let own = self.owner.pools().find(|pool| pool.process.is_current());
        own.map(Pool::nodes_down).unwrap_or_default()
    }

    /// Sends a ping and returns the round-trip time. Requests without a key go to the node that has supplied the
    /// cluster's metadata.
    ///
    /// # Errors
    /// [`Error`] if it is not answered.
    pub async fn ping(&self) -> Result<Duration> {
        let start = self.pool.timer.clock.now();
        self.call(&Outgoing::Ping(b"ping"), Subject::Query, None).await?;
        Ok(Duration::from_nanos(self.pool.timer.clock.now().nanos_since(start)))
    }

    /// Counters of a node, as JSON.
    ///
    /// # Errors
    /// [`Error`]
    pub async fn stats(&self) -> Result<String> {
        let answer = self.call(&Outgoing::Stats, Subject::Query, None).await?;
        json(answer)
    }

    /// Runs an admin command; arguments and result are JSON documents.
    ///
    /// # Errors
    /// [`Error`]; a command that may have been executed is not retried.
    pub async fn admin(
        &self,
        command: &str,
        json_arguments: &str,
        timeout: Option<Duration>,
    ) -> Result<String> {
        if command.len() > annulus_wire::request::COMMAND_SIZE_MAX {
            return Err(too_big("command", annulus_wire::request::COMMAND_SIZE_MAX));
        }
        let request = Outgoing::Admin(Admin { command, json: json_arguments });
        json(self.call(&request, Subject::Command, timeout).await?)
    }

    /// As [`Client::admin`], for commands that change nothing and answer with bytes.
    ///
    /// # Errors
    /// [`Error`]
    pub async fn fetch(
        &self,
        command: &str,
        json_arguments: &str,
        timeout: Option<Duration>,
    ) -> Result<Vec<u8>> {
        let request = Outgoing::Admin(Admin { command, json: json_arguments });
        Ok(self.call(&request, Subject::Query, timeout).await?.body)
    }

    fn deadline(&self, timeout: Option<Duration>) -> Instant {
        self.pool.timer.clock.after(timeout.unwrap_or(self.pool.options.timeout))
    }

    fn connect_deadline(&self) -> Instant {
        self.deadline(Some(self.pool.options.connect_timeout.saturating_mul(2)))
    }

    async fn introduce(&self, deadline: Instant) -> Result<()> {
        let introduced = self.pool.introduce();
        self.within(deadline, introduced).await.unwrap_or_else(|| Err(self.no_response()))
    }

    fn no_response(&self) -> Error {
        let addresses = self.pool.options.addresses.join(", ");
        Error::Unreachable { what: format!("none of {addresses} responded in time") }
    }

    /// Waits for the receiver or the deadline.
    async fn within<T>(
        &self,
        deadline: Instant,
        receiver: impl Future<Output = std::result::Result<T, oneshot::Canceled>>,
    ) -> Option<T> {
        let mut receiver = pin!(receiver);
        let mut timer = pin!(self.pool.timer.wait_until(deadline));
        std::future::poll_fn(|context| {
            if let Poll::Ready(outcome) = receiver.as_mut().poll(context) {
                return Poll::Ready(outcome.ok());
            }
            timer.as_mut().poll(context).map(|_| None)
        })
        .await
    }

    /// Sends a request without a key, and waits for its answer.
    async fn call(
        &self,
        request: &Outgoing<'_>,
        subject: Subject,
        timeout: Option<Duration>,
    ) -> Result<Answer> {
        let client = self.local()?;
        let deadline = client.deadline(timeout);
        let spec = RequestSpec { token: None, request, subject, kind: Kind::Long, deadline };
        let effect = if subject == Subject::Command { Effect::Write } else { Effect::None };
        client.in_this_process(effect, pin!(client.settle(&spec))).await?
    }
}

fn json(answer: Answer) -> Result<String> {
    String::from_utf8(answer.body)
        .map_err(|_| Error::Protocol { what: "JSON is not UTF-8".to_owned() })
}

/// Reports something that no result can carry: through `tracing`, or on standard error if the program does not use that.
fn warn(message: std::fmt::Arguments<'_>) {
    if tracing::dispatcher::get_default(tracing::Dispatch::is::<tracing::subscriber::NoSubscriber>)
    {
        let _ = writeln!(std::io::stderr(), "annulus: warning: {message}");
    } else {
        // Programs select this released target in their log filters.
        tracing::warn!(target: "annulus_net::client", "{message}");
    }
}

/// Runs a future on the calling thread.
pub fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(std::thread::Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut context = TaskContext::from_waker(&waker);
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut context) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park(),
        }
    }
}
