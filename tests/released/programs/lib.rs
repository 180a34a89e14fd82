//! Type-checks the Rust programs of release b578cef against the current crates.
//!
//! Each program is a module of this library, so every build of the workspace checks it without
//! generating code or linking. `b578cef/` keeps the files under their original paths. The
//! `main.rs` of the conformance kit is left out, because it uses nothing from the crates.
//!
//! Invariant: the copies are never edited. If one stops compiling, restore the interface that it uses.

#[rustfmt::skip]
#[path = "b578cef/cluster/examples/gossip.rs"]
mod gossip;
#[rustfmt::skip]
#[path = "b578cef/cluster/examples/placement.rs"]
mod placement;
#[cfg(feature = "uring")]
#[rustfmt::skip]
#[path = "b578cef/engine/examples/disk.rs"]
mod disk;
#[cfg(feature = "uring")]
#[rustfmt::skip]
#[path = "b578cef/net/examples/echo.rs"]
mod echo;
#[rustfmt::skip]
#[path = "b578cef/net/examples/quickstart.rs"]
mod quickstart;
#[rustfmt::skip]
#[path = "b578cef/net/conformance/server.rs"]
mod conformance_server;
#[rustfmt::skip]
#[path = "b578cef/net/conformance/scenarios.rs"]
mod scenarios;
#[rustfmt::skip]
#[path = "b578cef/net/conformance/driver.rs"]
mod conformance_driver;
#[rustfmt::skip]
#[path = "b578cef/net/readme.rs"]
mod net_readme;
#[rustfmt::skip]
#[path = "b578cef/tuning/notes/clients.rs"]
mod clients_page;
