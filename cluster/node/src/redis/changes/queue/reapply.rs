//! Applies a batch of changes again when its write is about to be proposed, because other writes have changed the key
//! since the queue read it. The batch so shares their round, and needs no further read.
//!
//! Invariant: the replies of the batch belong to the last write that this returned. If it returns none, the queue gets a
//! conflict, and handles the batch with all its ways of waiting.

use annulus_cluster::linearizable::value::HEAD_SIZE_MAX;
use annulus_engine::disk::Disk;
use annulus_engine::model::limits::VALUE_SIZE_CEILING;
use annulus_engine::model::{NamespaceId, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{MemoryBudget, Purpose};
use annulus_net::wire::fields::Version;
use annulus_redis::change::Entry;
use annulus_redis::internal::script;
use annulus_redis::internal::started_ttl::StartedTtl;

use super::{BATCH_REPLY_BYTES, BATCH_WORK_BYTES, ChangeQueues, InFlight, Queue, Queued};
use crate::context::Context;
use crate::context::responder::StoredValue;
use crate::delivery::answer::RedisOperationId;
use crate::redis::changes::change::ReplyContext;
use crate::redis::changes::ttl;

impl ChangeQueues {
    /// See [`Extension::recompute`](crate::context::responder::Extension::recompute).
    pub(crate) fn reapply<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        place: RedisOperationId,
        base: StoredValue<'_>,
        version: Version,
    ) -> Option<StoredValue<'_>> {
        let (token, namespace) = (Token(place.slot), NamespaceId(place.part));
        let Some(Queue {
            in_flight: Some(InFlight::Write { count, write }), changes, memory, ..
        }) = self.queues.get_mut(&(token, namespace))
        else {
            unreachable!("a queue stays until its write has ended");
        };
        let (default_ttl_ms, budget) = (cx.schema.get(namespace)?.ttl_ms, cx.memory());
        let mut has_room = |size: usize| {
            size + HEAD_SIZE_MAX <= VALUE_SIZE_CEILING
                && (size <= MemoryBudget::ALLOWANCE.max(memory.bytes() / 2)
                    || memory.try_set(budget, Purpose::Changes, 2 * size))
        };
        let size = Some(base.value.map_or(0, |it| it.len())).filter(|it| has_room(*it))?;
        let mut entry =
            base.value.map(|it| Entry::stored(it.to_vec(), base.expiry_ms)).unwrap_or_default();
        let (moment, mut started) =
            (ReplyContext::of_linearizable(cx, &entry), StartedTtl::default());
        let (mut reply_bytes, mut work_bytes) = (0, 0);
        for Queued { change, reply, .. } in changes.iter_mut().take(*count) {
            if work_bytes > 2 * BATCH_WORK_BYTES
                || moment.has_expired(&entry)
                || (change.has_script() && (script::must_yield() || !budget.keeps_reply(0)))
            {
                return None;
            }
            reply.clear();
            started.extend(change.apply(&mut entry, version, moment, default_ttl_ms, reply));
            reply_bytes += reply.len();
            work_bytes += change.commands.len() * size;
            if reply_bytes > 2 * BATCH_REPLY_BYTES {
                *reply = Vec::new();
                return None;
            }
        }
        let expiry_ms = entry.is_changed.then_some(entry.expiry_ms)?;
        let value =
            Some(entry.into_stored()).filter(|it| has_room(it.as_ref().map_or(0, Vec::len)))?;
        let ttl_ms = ttl::carried_ms(started, cx, namespace, moment.now_ms, expiry_ms);
        (write.value, write.expiry_ms, write.ttl_ms) = (value, expiry_ms, ttl_ms);
        Some(StoredValue { value: write.value.as_deref().map(Value::Whole), expiry_ms, ttl_ms })
    }
}
