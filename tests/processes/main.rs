//! Tests that start the real programs. They belong to the root package, so that cargo builds the
//! programs first: `cargo test --workspace --test processes redis::` runs one module.
//!
//! All tests share one process. A test must not change the environment, the current directory or
//! any limit of that process. [`support::schedule`] decides which tests run at the same time.

mod archive;
mod availability;
mod backup;
mod backup_target;
mod backup_uploads;
mod bench;
mod changes;
mod cli;
mod client_crate;
mod compare;
mod connections;
mod coordination;
mod copies;
mod credentials;
mod data_centres;
mod disk_full;
mod drive_pairs;
mod drivers;
mod drives;
mod failover;
mod first_hour;
mod health;
mod hostile;
mod import;
mod io_backend;
mod items;
mod kill_nine;
mod loopback;
mod manual;
mod members;
mod memory;
mod migrate;
mod named_cluster;
mod operate;
mod overload;
mod partitions;
mod placement;
mod process;
mod quotas;
mod real_input;
mod recovery;
mod redis;
mod refusals;
mod registers;
mod released;
mod released_paths;
mod replication_change;
mod restore;
mod scale;
mod secured;
mod self_healing;
mod service;
mod space;
mod split;
mod support;
mod terminal;
mod three_nodes;
mod tls;
mod troubleshooting;
mod truncate;
mod users;
mod value_limits;
