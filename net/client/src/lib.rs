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
//! # Conditional writes
//!
//! [`Namespace::update`] performs a read-modify-write, and [`WriteOptions::if_unchanged`] a
//! compare-and-set. Use them in a linearizable namespace (`annulus ns create NAME --mode linearizable`).
//! In a last-write-wins namespace, such as `default`, conditions can lose updates when a node pauses.
//!
//! # Authentication and TLS
//!
//! Parse the line that `annulus user add` prints into a [`Login`], and pass it in an [`Access`] to
//! [`Client::connect_with`] or [`BlockingClient::connect_with`].

#![forbid(unsafe_code)]

pub use annulus_engine::model::{
    Dot, Kind, NamespaceId, OriginId, PartitionId, Record, Timestamp, Token, TokenRange, WallMicros,
};
pub use annulus_net::client::{
    Access, BatchAnswer, BatchOperation, BlockingClient, BlockingNamespace, Client, ClientOptions,
    Context, DeleteRangeError, Error, Item, Items, Login, Namespace, Pipeline, Preset,
    RangeOptions, RangeReader, Read, ReadOptions, Records, Resolver, Result, ScanOptions, Scanner,
    Sibling, Tls, WriteOptions, Written, block_on, item_key, split_item_key,
};
pub use annulus_net::client::{
    ChangeBatch, ChangeBatches, ChangeFeed, ChangesOptions, Cursor, InvalidCursor,
};
pub use annulus_net::wire::hello::{
    Limits, Mode, NamespaceInfo, Node, NodeLocation, Replica, Run, Welcome,
};
pub use annulus_net::wire::{Class, Condition, Level, OperationFlags, Status, Ttl, Version};

/// Compiles the examples of the Rust guide.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/using/rust.md")]
pub struct RustGuide;
