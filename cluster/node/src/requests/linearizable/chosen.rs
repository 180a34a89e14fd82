//! Repairs a key for a change feed, which needs the chosen record, even if that is a tombstone.
//!
//! Invariant: the reply is a page with a chosen record whose ballot is not below the requested one, so the record of that
//! ballot can never replace it. The page is empty if a majority has purged the key up to that ballot.

use annulus_cluster::linearizable::{Ended, Goal};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Timestamp, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use super::operation::Operation;
use super::{Begun, Paxos, Repair};
use crate::context::Context;
use crate::context::responder::Responder;
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::mesh::overloaded;
use crate::delivery::reply::{empty_page, with_client_record};
use crate::replica::{Replica, voting};

/// No further query begins while this many keys are under repair.
const REPAIRS_MAX: usize = 256;
const NO_MAJORITY: &str = "too few replicas of the key could vote";

/// A key, and the ballot of a record that some replica has.
#[derive(Clone, Copy)]
pub(crate) struct ChosenQuery<'a> {
    pub(crate) namespace: NamespaceId,
    pub(crate) token: Token,
    pub(crate) key: &'a [u8],
    pub(crate) ballot: Timestamp,
}

impl Paxos {
    pub(crate) fn find_chosen<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        ChosenQuery { namespace, token, key, ballot }: ChosenQuery<'_>,
        deadline: Instant,
        origin: Origin,
    ) {
        if voting::check(cx, cx.network.topology.generation(), token).is_err() {
            return cx.refuse_later(origin, Failure::new(Status::UNAVAILABLE, NO_MAJORITY));
        }
        if self.repairing.len() >= REPAIRS_MAX {
            return cx.refuse_later(origin, overloaded());
        }
        // If the ballot is too far ahead, the repair may end below it, and fails.
        let _ = cx.store.clock_observe(ballot, cx.wall);
        let begun = Begun::new(token, namespace, key, Goal::Mend(ballot));
        let id = self.begin(cx, replica, &begun, OperationFlags::default(), deadline, None);
        let repair = Repair { namespace, key: key.to_vec(), value_size: 0, reader: Some(origin) };
        self.repairing.insert(id, repair);
    }
}

/// A repair has ended: replies to the feed that waits for it, if any.
#[cold]
pub(super) fn answer<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    repair: Option<Repair>,
    operation: &Operation,
    ended: Ended,
    clients: &mut impl Responder,
) {
    let Some(origin) = repair.and_then(|it| it.reader) else { return };
    let Goal::Mend(ballot) = operation.machine.goal() else { unreachable!("it is a repair") };
    let chosen = match operation.machine.chosen_at() {
        Some(replica) => operation.returned_by(replica),
        None => operation.record(&operation.proposal),
    };
    if ended != Ended::Mended || chosen.is_some_and(|it| it.timestamp < ballot) {
        return cx.refuse_later(origin, Failure::new(Status::UNAVAILABLE, NO_MAJORITY));
    }
    let mut page = empty_page(0);
    if let Some(stored) = &chosen {
        with_client_record(stored, |record| page.push(record));
    }
    clients.answer(cx, origin, &Answer::Raw(Status::OK, Value::Whole(&page.into_body(None))));
}
