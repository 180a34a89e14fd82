//! Test support: reference models, seeded workloads, faults. Nothing depends on it.
//!
//! Invariant: everything that a test does follows from a seed, which it prints when it fails. Read
//! `model.rs` first: it defines correct replies in the simplest possible code.

#![forbid(unsafe_code)]

pub mod availability;
pub mod calls;
pub mod checker;
pub mod cluster;
pub mod cluster_scenario;
pub mod concurrent_scenario;
pub mod engine_scenario;
pub mod failover;
pub mod fault_plan;
pub mod faults;
pub mod feed_scenario;
pub mod history;
pub mod item_history;
pub mod item_scenario;
pub mod lease_scenario;
pub mod ledger;
pub mod log_scenario;
pub mod model;
pub mod network;
pub mod reading;
pub mod redis_history;
pub mod redis_scenario;
pub mod resp;
pub mod scenarios;
pub mod store;
pub mod workload;
