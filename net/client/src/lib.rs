//! The Rust client of Annulus, a distributed key-value store.
//!
//! # First program
//!
//! Start a node with `annulus serve`, and add one dependency to `Cargo.toml`:
//!
//! ```toml
//! annulus-client = { path = "../annulus/net/client" }
//! ```
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use annulus_client::{BlockingClient, ClientOptions, ScanOptions, WriteOptions};
//!
//! fn main() -> annulus_client::Result<()> {
//!     let client = BlockingClient::connect(ClientOptions::new(["127.0.0.1:7301"]))?;
//!     let users = client.namespace("default")?;
//!
//!     users.put(b"user:1", b"Ada")?;
//!     assert_eq!(users.get(b"user:1")?, Some(b"Ada".to_vec()));
//!
//!     let one_hour = WriteOptions::default().with_ttl(Duration::from_secs(3600));
//!     users.put_with(b"session:1", b"token", &one_hour)?;
//!
//!     for record in users.scan(ScanOptions::default().keys_only()) {
//!         println!("{}", String::from_utf8_lossy(&record?.key));
//!     }
//!     Ok(())
//! }
//! ```
//!
//! # Asynchronous use
//!
//! [`Client`] offers the same operations as futures. It works on any executor, because its own threads
//! perform the I/O. Clients and namespaces are cheap to clone, and clones share their connections.
//!
//! ```no_run
//! use annulus_client::{Client, ClientOptions};
//!
//! async fn store_user() -> annulus_client::Result<()> {
//!     let client = Client::connect(ClientOptions::new(["127.0.0.1:7301"])).await?;
//!     client.namespace("default").await?.put(b"user:1", b"Ada").await?;
//!     Ok(())
//! }
//! ```
//!
//! Scans, ranges and change feeds are also available as a [`PageStream`].
//!
//! The directory `examples` contains a complete program of each kind.
//!
//! # Errors and retries
//!
//! The client retries a request only when a retry cannot apply it twice, and never beyond the
//! [timeout](ClientOptions::timeout). After [`Error::MayBeApplied`], the write is applied once or not at
//! all. After any other [`Error`], it was not applied. [`Client::set_repeat_writes`] relaxes "once".
//!
//! Retries are limited by a budget ([`ClientOptions::retry_percent`]), except those after `RATE_LIMITED`, and two for
//! each call that has waited 100 ms for an attempt.
//! `docs/using/drivers.md` lists the requests that are safe to repeat. In a linearizable namespace, a node can refuse
//! the idempotency key of a write, for example when more than 16 writes of one key are in flight. The client then sends
//! the write without one, and does not repeat it after a lost reply.
//!
//! A client can be used after a fork: the child process opens its own connections. A [`Namespace`]
//! follows its name when the namespace is dropped and created again.
//!
//! # Failover
//!
//! With several nodes, a node is *unresponsive* when a connection to it fails, or when a reply is overdue
//! ([`ClientOptions::suspect_after_min`]). Scans, batches, commands and writes over 32 KiB can be slow on a healthy
//! node, so they count only if a ping is overdue too. The same holds for a request whose [hedge](#hedges) is not due
//! yet. An overdue request that is safe to repeat goes to one more node, and new requests avoid the node.
//!
//! The client probes such a node with random pauses of up to 6.4 s, and closes its connections if a ping is unanswered
//! for 10 s. A node that fails repeatedly is avoided for 100 ms after it has recovered, doubling up to 6.4 s. A node is
//! also avoided for 1 s after `CLOCK_SKEW`, after an `UNAVAILABLE` whose retry has succeeded elsewhere, and after it
//! has failed a condition because it lags.
//!
//! # Hedges
//!
//! A request that is safe to repeat is also sent to the next replica when it takes more than about twice the usual
//! time, and new requests then avoid the slow shard. Such *hedges* have a budget ([`ClientOptions::hedge_percent`]),
//! except those that leave a silent or slow shard for a responsive one. The usual time is measured for each namespace,
//! consistency level and request size. After a needless hedge, the client waits longer for at least 100 requests.
//!
//! Below format version 5, only gets are hedged, and slow shards are not avoided.
//!
//! # Conditional writes
//!
//! [`Namespace::update`] performs a read-modify-write, and [`WriteOptions::if_unchanged`] a
//! compare-and-set. Use them in a linearizable namespace (`annulus ns create NAME --mode linearizable`).
//! In a last-write-wins namespace, such as `default`, conditions can lose updates when a node pauses.
//!
//! ```no_run
//! use annulus_client::{BlockingClient, ClientOptions, WriteOptions};
//!
//! # fn main() -> Result<(), annulus_client::Error> {
//! let client = BlockingClient::connect(ClientOptions::new(["127.0.0.1:7301"]))?;
//! // After `annulus ns create bookings --mode linearizable`.
//! let bookings = client.namespace("bookings")?;
//!
//! // Compare-and-set: applied only if the key has not changed since it was read.
//! let read = bookings.read(b"seat:12A", &Default::default())?;
//! bookings.put_with(b"seat:12A", b"Ada", &WriteOptions::default().if_unchanged(&read))?;
//!
//! // The same in a loop that reads again after a conflict.
//! bookings.update(b"waiting", |names| Some([names.unwrap_or_default(), b"Grace\n"].concat()))?;
//! # Ok(()) }
//! ```
//!
//! A linearizable namespace also offers [counters](Namespace::add), [watches](Namespace::watch) and
//! [locks](Namespace::lock). A [`Mirror`] keeps a local copy of the keys under a prefix.
//!
//! # Authentication and TLS
//!
//! Pass the line that `annulus user add` prints to [`Client::connect_url`], or to [`parse_url`] if you need other
//! options or a [`Tls`] of your own. [`Client::set_login_checked`] gives a running client a rotated secret.
//!
//! Items that this documentation does not show serve the other crates of Annulus, and are not offered to programs.

#![deny(unsafe_code)]

// Hidden only while rustdoc runs, so that the compiler still reports missing documentation.
#[cfg_attr(doc, doc(hidden))]
pub mod bounded;
#[cfg_attr(doc, doc(hidden))]
pub mod changes_reader;
mod client;
#[cfg_attr(doc, doc(hidden))]
pub mod client_connection;
mod compat;
mod expiry;
mod hedging;
mod lease;
mod shares;
#[cfg_attr(doc, doc(hidden))]
pub mod tls;

pub use annulus_model::{
    Dot, Kind, NamespaceId, OriginId, PartitionId, Record, Timestamp, Token, TokenRange, WallMicros,
};
pub use annulus_wire::hello::{
    Limits, Mode, NamespaceInfo, Node, NodeLocation, Replica, Run, Welcome,
};
pub use annulus_wire::{Class, Condition, Level, OperationFlags, Status, Ttl, Version};
#[doc(hidden)]
pub use client::pem;
pub use client::{
    Access, BatchAnswer, BatchOperation, BlockingClient, BlockingNamespace, Client, ClientOptions,
    Context, DeleteRangeError, Error, Item, Items, Login, Namespace, Pipeline, Preset,
    RangeOptions, RangeReader, Read, ReadOptions, Records, Resolver, Result, ScanOptions, Scanner,
    Sibling, Tls, WriteOptions, Written, block_on, item_key, split_item_key,
};
pub use client::{BlockingLock, BlockingWatch, Lock, LockOptions, Watch};
pub use client::{
    BlockingMirrorChanges, Mirror, MirrorChange, MirrorChanges, MirrorEntry, MirrorOptions,
};
pub use client::{ChangeBatch, ChangeBatches, ChangeFeed, ChangesOptions, Cursor, InvalidCursor};
pub use client::{ClientMetrics, PageStream, parse_url};
#[doc(hidden)]
pub use compat::UnreachableCause;

/// For the server and the simulation of Annulus. It can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::expiry::{Consumer, ExpiryTracker, Finding};
    pub use crate::hedging::{
        Answer, Call, Connection, Cost, Destination, HedgeOptions, Hedger, NoRetry, Pause, Plan,
        Retry, RetryWindow, Route, Step, Subject, replica_set,
    };
    pub use crate::lease::{Action, Clocks, Lease, LeaseOptions, Outcome};

    /// Whether the key exchange is complete. A server signs in the step that completes it, and never later.
    #[must_use]
    pub fn has_exchanged_keys(session: &crate::tls::TlsSession) -> bool {
        session.has_exchanged_keys()
    }
}

/// Compiles the examples of the Rust guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/using/rust.md")]
pub struct RustGuide;
