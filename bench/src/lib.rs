//! Load generation and measurement for `annulus-bench`, and code shared with the micro-benchmarks.

mod accuracy;
pub mod annulus;
mod backend;
#[cfg(feature = "uring")]
mod bare;
pub mod cli;
mod clock;
pub mod compare;
mod counts;
#[cfg(feature = "uring")]
pub mod embed;
mod etcd;
mod expiry;
mod items;
pub mod keys;
mod limits;
pub mod load;
pub mod memcached;
pub mod page;
mod preset;
pub mod report;
pub mod resp;
pub mod run;
mod sizes;
pub mod target;
mod terminal;
mod trace;
#[cfg(feature = "uring")]
pub mod turns;
pub mod usage;
pub mod verify;
