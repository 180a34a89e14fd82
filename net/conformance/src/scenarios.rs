//! The list of scenarios. `docs/reference/conformance.md` shows the same names in the same order.
//!
//! Invariant: a scenario passes alone and after those before it in its group, so it ends with a connected client.

mod batches;
mod connections;
mod coordination;
mod deadlines;
mod feed;
mod frames;
mod hedging;
mod keys;
mod pages;
mod retries;
mod routing;
mod security;
mod sharing;

use crate::Commands;
use crate::check::Checked;
use crate::session::{Session, Setup};

type Script = fn(&mut Session<'_>) -> Checked;

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) needs: Commands,
    pub(crate) script: Script,
}

/// Scenarios that share a test program. The groups run concurrently.
pub(crate) struct Group {
    pub(crate) setup: Setup,
    pub(crate) scenarios: &'static [Scenario],
}

const fn basic(name: &'static str, script: Script) -> Scenario {
    Scenario { name, needs: Commands::Basic, script }
}

const fn full(name: &'static str, script: Script) -> Scenario {
    Scenario { name, needs: Commands::All, script }
}

pub(crate) const GROUPS: &[Group] = &[
    Group {
        setup: Setup::SingleNode,
        scenarios: &[
            basic("values", frames::values),
            basic("replies in pieces", frames::pieces),
            basic("events to ignore", frames::events),
            full("header checksums", frames::header_checksums),
            full("body checksums", frames::body_checksums),
            full("replies out of order", frames::out_of_order),
            full("late replies", frames::late_replies),
            full("unexpected replies", frames::unexpected_replies),
            full("windows", frames::windows),
            full("deadlines", deadlines::relative),
            full("absolute deadlines", deadlines::absolute),
            basic("a connection that ends", connections::lost),
            basic("a server that drains", connections::drain),
            basic("a server that starts again", connections::restart),
            full("features", connections::features),
        ],
    },
    Group {
        setup: Setup::SingleNode,
        scenarios: &[
            basic("busy once, with a pause", retries::busy),
            basic("slow answers", retries::slow),
            basic("a write without an answer", retries::unanswered),
            basic("statuses by their class", retries::statuses),
            full("rate limits", retries::rate_limits),
            full("idempotency keys", retries::idempotency_keys),
            full("unknown outcomes", retries::unknown_outcomes),
            full("options", keys::options),
            full("limits", keys::limits),
            full("pipelined writes", keys::pipeline),
            full("siblings", keys::siblings),
            full("updates", keys::updates),
            full("large batches", batches::large),
            full("batch entries", batches::entries),
            full("scans", pages::scans),
            full("ranges", pages::ranges),
            full("range deletes", pages::range_deletes),
            full("the feed", feed::lanes),
            full("a namespace created again", keys::recreated_namespace),
        ],
    },
    Group {
        setup: Setup::FourNodes,
        scenarios: &[
            full("key hash", routing::key_hash),
            full("item groups", routing::item_groups),
            full("choice of nodes", routing::choice),
            full("a silent node", routing::silent_node),
            full("a changed address", routing::changed_address),
        ],
    },
    Group {
        setup: Setup::FourNodes,
        scenarios: &[basic("partitions that move", routing::moved_partitions)],
    },
    Group {
        setup: Setup::Fingerprint,
        scenarios: &[
            full("a login", frames::values),
            full("a wrong fingerprint", security::wrong_fingerprint),
            full("a rotated secret", security::rotation),
        ],
    },
    Group { setup: Setup::CaFile, scenarios: &[full("a CA file", security::ca_file)] },
    Group {
        setup: Setup::Coordination,
        scenarios: &[
            full("modes", coordination::modes),
            full("concurrent updates", coordination::turns),
            full("increments", coordination::increments),
            full("watches", coordination::watches),
            full("locks", coordination::locks),
            full("renewals", coordination::renewals),
            full("leases", coordination::leases),
            full("an older server", coordination::older_server),
        ],
    },
    Group {
        setup: Setup::Sharing,
        scenarios: &[
            full("stalled callers", sharing::stalled_callers),
            full("a copy without a node", sharing::copy_without_a_node),
            full("an outdated address", sharing::outdated_address),
        ],
    },
    Group {
        setup: Setup::Hedging,
        scenarios: &[
            full("unrepeatable writes", hedging::unrepeatable_writes),
            full("hedged reads", hedging::reads),
            full("hedged writes", hedging::linearizable_writes),
            full("hedged conditions", hedging::conditions),
        ],
    },
    Group {
        setup: Setup::RepeatWrites,
        scenarios: &[full("repeated writes", hedging::repeated_writes)],
    },
];
