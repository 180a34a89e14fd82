//! Deterministic tests of the engine and of whole clusters, with simulated disks, network and clocks.
//! `cargo test --workspace --test simulation repair::` runs one module.

mod absent;
mod all_scenarios;
mod availability;
mod breakdowns;
mod clocks;
mod cluster;
mod damage;
mod deletes;
mod drives;
mod engine_concurrent;
mod engine_crash;
mod engine_faults;
mod engine_model;
mod failover;
mod feed;
mod gossip;
mod hedges;
mod hints;
mod items;
mod leases;
mod log_crash;
mod moves;
mod offers;
mod planted_bugs;
mod rebuilds;
mod redis;
mod regressions;
mod repair;
mod replica_counts;
mod scans;
mod single_node;
mod start;
mod table_faults;
mod tables;
