//! Keeps deletes from growing a namespace whose change feed has reached the limit on tombstones.
//!
//! Puts are refused then like those above the storage quota. A delete still passes if its key has a record, which the
//! tombstone replaces. The coordinating replica checks that before the delete begins.
//!
//! Invariant: while a delete waits for the disk, later writes of its key are refused as busy, so none overtakes it.

use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Probe;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::answer::{Answer, Responder};
use crate::context::done::Done;
use crate::context::mesh::with_operation;
use crate::context::quotas::{CheckedDelete, DeleteCheck};
use crate::context::reply::Target;
use crate::context::{Context, TASKS_MAX};
use crate::health::abilities::TAKES_FORWARDS;
use crate::replication::Replication;

/// Returns the target if the operation may begin now. Otherwise it is answered, or continues in [`resume`].
#[inline(never)]
pub(super) fn admit<'r, 's, D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    target: Target<'r, 's>,
    deadline: Instant,
    hops: u8,
    request: &Operation<'_>,
) -> Option<Target<'r, 's>> {
    let quotas = &cx.watched.quotas;
    let refuse = |target: Target<'_, '_>, failure: Failure<'_>| {
        target.answer(&Answer::Failure(failure));
        None
    };
    let busy = |what| Failure::new(Status::BUSY, what).retry_after(2);
    if !quotas.deletes.is_empty() && !matches!(request, Operation::Get(_)) {
        match quotas.deletes.get(&(request.namespace(), request.key_token())) {
            Some(DeleteCheck::Passed) => return Some(target),
            Some(DeleteCheck::Reading) => {
                return refuse(target, busy("a delete of the key is waiting for the disk"));
            }
            None => {}
        }
    }
    let Operation::Delete(delete) = request else { return Some(target) };
    let account = quotas.find(&cx.schema, delete.namespace).filter(|it| it.is_full_of_tombstones());
    let Some(account) = account.map(Rc::clone) else { return Some(target) };
    let (topology, partition) =
        (&cx.network.topology, delete.token.partition(cx.map.partition_bits()));
    let is_other_replica =
        |node: &NodeId| *node != topology.own() && cx.can(*node, TAKES_FORWARDS, None);
    if !topology.is_replica(partition) && topology.replicas(partition).iter().any(is_other_replica)
    {
        // It is forwarded, and checked there.
        return Some(target);
    }
    match cx.store.probe(delete.token, delete.namespace, delete.key, |found| found.is_some()) {
        Probe::Done(true) => Some(target),
        Probe::Done(false) => refuse(target, account.refuse_tombstone()),
        Probe::Pending(_) if cx.tasks.len() >= TASKS_MAX => {
            refuse(target, busy("overloaded: too many writes are waiting for a disk read"))
        }
        Probe::Pending(read) => {
            let key = (delete.namespace, request.key_token());
            cx.watched.quotas.deletes.insert(key, DeleteCheck::Reading);
            let (shard, origin, body) = (cx.store.clone(), target.defer(), request.to_pieces());
            cx.spawn(async move {
                // A damaged block may contain the key.
                let is_absent = read.finish(&shard).await.is_ok_and(|it| it.record().is_none());
                let delete = CheckedDelete { origin, deadline, hops, key, body, is_absent };
                Done::DeleteChecked(Box::new(delete))
            });
            None
        }
    }
}

/// Begins or refuses a delete whose key was read.
pub(crate) fn resume<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
    CheckedDelete { origin, deadline, hops, key, body, is_absent }: CheckedDelete,
) {
    let account = cx.watched.quotas.find(&cx.schema, key.0).filter(|_| is_absent).map(Rc::clone);
    cx.watched.quotas.deletes.insert(key, DeleteCheck::Passed);
    let mut answer = None;
    with_operation(Opcode::Delete, &body, &cx.server_info.decode_context(), |operation| {
        let target = Target::Held(&mut answer, origin);
        let failure = match (operation, &account) {
            (Err(refusal), _) => refusal.into(),
            (Ok(_), Some(account)) => account.refuse_tombstone(),
            _ if deadline <= cx.now => Failure::new(Status::EXPIRED, "the deadline had passed"),
            (Ok(it), None) => return replication.coordinate(cx, target, deadline, hops, &it),
        };
        target.answer(&Answer::Failure(failure));
    });
    cx.watched.quotas.deletes.remove(&key);
    if let Some((origin, status, body)) = answer {
        clients.answer(cx, origin, &Answer::Raw(status, body.value()));
    }
}
