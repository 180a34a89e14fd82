//! Clients that keep several attempts of one call in flight at different nodes.
//!
//! `call.rs` has the protocol's safety rules, `client.rs` the random timing, and `connection.rs` the delays and losses of
//! one attempt. `single.rs` sends the attempts of scripted tests.
//!
//! Invariant: the clients follow none of the drivers' rules for speed, because safety must not depend on them.

mod call;
mod client;
mod connection;
mod single;

use annulus_engine::model::Instant;
use annulus_engine::sim::Rng;
use annulus_net::wire::fields::Version;
use annulus_net::wire::response::{decode_failure, decode_write};
use annulus_net::wire::status::{Class, Status};
use annulus_node::ConnectionKey;

use self::client::HedgingClient;
use super::ClusterOptions;
use super::client::ClientAction;
use super::history_log::HistoryLog;
use super::wires::Output;

const MS: u64 = 1_000_000;
/// The bit that marks the keys of their connections.
const HEDGING: u64 = 1 << 61;
/// The lowest number of their connections. The server takes a number as the index of a slot.
const SLOT_MIN: u32 = 64;
const SLOTS_PER_CLIENT: u32 = 48;
/// The slots of this many clients end below those of the operators.
const CLIENTS_MAX: u32 = 4;

/// How often the hedging clients have reached each race.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HedgeStats {
    /// False `IF_ABSENT` conditions of attempts with the flag `REPEATED`.
    pub stored_refusals: u64,
    /// Attempts that a fence refused.
    pub fenced: u64,
    /// Writes that were sent again without their idempotency key.
    pub resent_without_key: u64,
    /// Attempts that were refused with `PAST_CAP`.
    pub past_cap: u64,
    /// `lww` calls of which several attempts were acknowledged.
    pub applied_twice: u64,
    /// Attempts that reached their node after their call had ended.
    pub late_attempts: u64,
    /// Attempts of a read other than its first.
    pub hedged_reads: u64,
    /// Batches that were sent while another attempt was in flight.
    pub hedged_batches: u64,
}

/// The reply to one attempt.
#[derive(Clone, Debug)]
pub struct AttemptReply {
    /// How the attempt ended.
    pub status: Status,
    /// Its format depends on the request and the status.
    pub body: Vec<u8>,
}

impl AttemptReply {
    /// The version of a write, or of the value that made its condition false; `None` after an error.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        let is_answered = self.status.class() == Class::Answered;
        is_answered.then(|| decode_write(&self.body).expect("the reply to a write").version)
    }

    /// The field `detail` of an error; otherwise 0.
    #[must_use]
    pub fn detail(&self) -> u64 {
        match self.status.class() {
            Class::Answered => 0,
            _ => decode_failure(self.status, &self.body).expect("the body of an error").detail,
        }
    }
}

/// The time of a client's step, and where its results go.
struct Step<'a> {
    now: Instant,
    log: &'a mut HistoryLog,
    actions: &'a mut Vec<ClientAction>,
    stats: &'a mut HedgeStats,
}

/// All hedging clients of a cluster.
pub(super) struct HedgingClients {
    clients: Vec<HedgingClient>,
    pub(super) stats: HedgeStats,
}

/// Whether the connection belongs to a hedging client.
pub(super) fn is_hedging(key: ConnectionKey) -> bool {
    key.0 & HEDGING != 0
}

impl HedgingClients {
    pub(super) fn new(options: &ClusterOptions) -> HedgingClients {
        assert!(options.hedging_clients <= CLIENTS_MAX);
        let mut rng = Rng::new(options.seed ^ 0x4ED6_C11E);
        let client =
            |index| HedgingClient::new(SLOT_MIN + index * SLOTS_PER_CLIENT, rng.fork(), options);
        let clients = (0..options.hedging_clients).map(client).collect();
        HedgingClients { clients, stats: HedgeStats::default() }
    }

    /// `None` if they are quiet, and no attempt is in flight.
    pub(super) fn next_at(&self) -> Option<Instant> {
        self.clients.iter().filter_map(HedgingClient::next_at).min()
    }

    pub(super) fn set_quiet(&mut self, is_quiet: bool) {
        self.clients.iter_mut().for_each(|client| client.is_quiet = is_quiet);
    }

    pub(super) fn deliver(&mut self, slot: u32, key: ConnectionKey, output: Output, now: Instant) {
        self.clients[((slot - SLOT_MIN) / SLOTS_PER_CLIENT) as usize].deliver(key, output, now);
    }

    pub(super) fn act(
        &mut self,
        now: Instant,
        log: &mut HistoryLog,
        actions: &mut Vec<ClientAction>,
    ) {
        let mut step = Step { now, log, actions, stats: &mut self.stats };
        for client in &mut self.clients {
            if client.next_at().is_some_and(|next| next <= now) {
                client.act(&mut step);
            }
        }
    }
}
