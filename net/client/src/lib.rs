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
//! The directory `examples` contains a complete program of each kind.
//!
//! # Errors and retries
//!
//! The client retries a request only when a retry cannot apply it twice, and never beyond the
//! [timeout](ClientOptions::timeout). After [`Error::MayBeApplied`], the write is applied once or not at
//! all. After any other [`Error`], it was not applied.
//!
//! With several nodes, the client tolerates nodes that fail or do not answer: new requests go to
//! other nodes, requests that are safe to repeat are resent once, and late reads are hedged, all
//! within a retry budget ([`ClientOptions::retry_percent`]). See `docs/using/rust.md`.
//!
//! A client can be used after a fork: the child process opens its own connections. A [`Namespace`]
//! follows its name when the namespace is dropped and created again.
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
//! # Authentication and TLS
//!
//! Parse the line that `annulus user add` prints into a [`Login`], and pass it in an [`Access`] to
//! [`Client::connect_with`] or [`BlockingClient::connect_with`].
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
pub use client::{ChangeBatch, ChangeBatches, ChangeFeed, ChangesOptions, Cursor, InvalidCursor};
#[doc(hidden)]
pub use compat::UnreachableCause;

/// Compiles the examples of the Rust guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/using/rust.md")]
pub struct RustGuide;
