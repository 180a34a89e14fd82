//! Builds the requests on the keys of one namespace ID, sends them, and decodes the answers.
//!
//! Invariant: a request that exceeds a limit of the server is refused before it is sent.

use std::sync::Arc;
use std::task::Poll;

use annulus_model::limits::TTL_MS_MAX;
use annulus_model::{Instant, NamespaceId, OriginId, Token};
use annulus_wire::codec::Malformed;
use annulus_wire::fields::{Condition, OperationFlags, Ttl};
use annulus_wire::hello::{FEATURE_MOMENT, Mode};
use annulus_wire::operation::{self, Delete, Get, Operation, Put};
use annulus_wire::request::{Outgoing, Refusal};
use annulus_wire::response::{Failure, ReadReply, decode_batch, decode_write};
use annulus_wire::status::{Class, Status};

use super::Client;
use super::health::Kind;
use super::link::Answer;
use super::race::{RequestSpec, error_of};
use super::types::{
    BatchAnswer, BatchOperation, Error, Read, ReadOptions, Result, WriteOptions, Written,
};
use crate::hedging::{Subject, replica_set};

/// Writes above this size, in bytes, are `Kind::Long`: their latency depends on their size.
const LONG_SIZE_MIN: usize = 32 << 10;
/// Size of the idempotency key or the bounds that a call may add to a write, in bytes.
const ONCE_SIZE: usize = 16;

/// What a write does with its key.
#[derive(Clone, Copy)]
pub(super) enum Mutation<'a> {
    Put(&'a [u8]),
    Delete,
    /// The encoded delta.
    Add(&'a [u8; 8]),
}

/// The operations of a batch that go to one shard in one request.
struct Part<'a> {
    /// The node and the shard of their first replica, and their [`replica_set`] if that must be equal too.
    replica: Option<(OriginId, u32, u64)>,
    /// The index of each operation in the batch.
    indexes: Vec<usize>,
    operations: Vec<Operation<'a>>,
    /// Its only operation is sent outside a batch.
    is_single: bool,
}

/// One namespace, by its ID, and the client of the current process: builds and sends requests.
pub(super) struct Target<'c> {
    pub(super) client: &'c Client,
    pub(super) id: NamespaceId,
    pub(super) mode: Mode,
    pub(super) hash_seed: u64,
}

impl Part<'_> {
    fn request(&self) -> Outgoing<'_> {
        match self.operations[..] {
            [only] if self.is_single => Outgoing::Operation(only),
            _ => Outgoing::Batch(&self.operations),
        }
    }
}

impl Target<'_> {
    pub(super) async fn read(
        &self,
        key: &[u8],
        options: &ReadOptions,
        deadline: Instant,
    ) -> Result<Read> {
        read_of(&self.send(self.get_operation(key, options)?, Kind::Read, deadline).await?.body)
    }

    /// Executes the operations that have no result yet, at most `count_max` in a request.
    pub(super) async fn batch(
        &self,
        operations: &[BatchOperation],
        count_max: usize,
        deadline: Instant,
        results: &mut [Option<Result<BatchAnswer>>],
    ) {
        let (parts, mut begun) = (self.split(operations, count_max, results), 0);
        for (at, part) in parts.iter().enumerate() {
            // Only the parts of one shard can have a key in common, and they are adjacent.
            let mut of_shard =
                parts[begun..at].iter().rev().take_while(|it| it.replica == part.replica);
            if of_shard.any(|earlier| share_a_key(&earlier.operations, &part.operations)) {
                self.settle_parts(&parts[begun..at], deadline, results).await;
                begun = at;
            }
        }
        self.settle_parts(&parts[begun..], deadline, results).await;
        for (operation, result) in operations.iter().zip(results) {
            if let BatchOperation::Delete { .. } = operation
                && let Some(Ok(BatchAnswer::Read(read))) =
                    result.take_if(|result| matches!(result, Ok(BatchAnswer::Read(_))))
            {
                *result = Some(check_absent(read).map(BatchAnswer::Written));
            }
        }
    }

    /// Sends parts of a batch, and waits for their answers. They run at the same time, because each has its own delays.
    async fn settle_parts(
        &self,
        parts: &[Part<'_>],
        deadline: Instant,
        results: &mut [Option<Result<BatchAnswer>>],
    ) {
        let settle = async |part: &Part<'_>| {
            let (token, request) = (part.operations.first().map(Operation::token), &part.request());
            let subject = Subject::Keys(self.mode);
            let spec = RequestSpec { token, request, subject, kind: Kind::Long, deadline };
            self.client.settle(&spec).await
        };
        let mut calls = Vec::from_iter(parts.iter().map(|part| (part, Box::pin(settle(part)))));
        std::future::poll_fn(|context| {
            calls.retain_mut(|(part, call)| {
                call.as_mut()
                    .poll(context)
                    .map(|answer| fill_results(part, answer, results))
                    .is_pending()
            });
            if calls.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    fn supports_absolute_ttl(&self) -> bool {
        self.client.pool.welcome().is_some_and(|welcome| welcome.features & FEATURE_MOMENT != 0)
    }

    /// The time to live until `moment`, for servers that do not support `Ttl::At`.
    pub(super) fn time_left(&self, moment: u64) -> Ttl {
        let pool = &self.client.pool;
        let now = pool.lock().hedger.server_time_us(pool.timer.clock.now()) / 1000;
        Ttl::Millis(moment.saturating_sub(now).max(1))
    }

    pub(super) async fn write(
        &self,
        key: &[u8],
        mutation: Mutation<'_>,
        options: &WriteOptions,
        deadline: Instant,
    ) -> Result<Written> {
        let mut operation = match mutation {
            Mutation::Put(value) => self.put_operation(key, value, options)?,
            Mutation::Delete => self.delete_operation(key, options)?,
            Mutation::Add(delta) => self.put_operation(key, delta, options)?,
        };
        if let (Mutation::Add(_), Operation::Put(put)) = (mutation, &mut operation) {
            put.options.flags = put.options.flags.with(OperationFlags::ADD);
        }
        let kind = if operation.size() > LONG_SIZE_MIN { Kind::Long } else { Kind::Write };
        let answer = self.send(operation, kind, deadline).await?;
        written_of(answer.status, &answer.body)
    }

    async fn send(
        &self,
        operation: Operation<'_>,
        kind: Kind,
        deadline: Instant,
    ) -> Result<Answer> {
        let (token, request) = (Some(operation.token()), &Outgoing::Operation(operation));
        let subject = Subject::Keys(self.mode);
        self.client.settle(&RequestSpec { token, request, subject, kind, deadline }).await
    }

    fn get_operation<'a>(&self, key: &'a [u8], options: &ReadOptions) -> Result<Operation<'a>> {
        check_key(key)?;
        let staleness = options.max_staleness.map_or(0, |bound| bound.as_millis().max(1));
        Ok(Operation::Get(Get {
            token: self.token(key, options.flags)?,
            namespace: self.id,
            key,
            level: options.level,
            primary: options.primary,
            max_staleness_ms: u32::try_from(staleness).unwrap_or(u32::MAX),
            flags: options.flags,
        }))
    }

    fn put_operation<'a>(
        &self,
        key: &'a [u8],
        value: &'a [u8],
        options: &'a WriteOptions,
    ) -> Result<Operation<'a>> {
        let ttl = match options.ttl {
            Ttl::At(moment) if !self.supports_absolute_ttl() => self.time_left(moment),
            ttl => ttl,
        };
        if matches!(ttl, Ttl::Millis(0) | Ttl::At(0)) {
            return Err(Error::bad_request("ttl of zero"));
        }
        // The largest numbers have another meaning on the wire, and the server refuses a whole batch for the others.
        if matches!(ttl, Ttl::Millis(millis) if millis > TTL_MS_MAX)
            || matches!(ttl, Ttl::At(moment) if moment >= Ttl::MOMENT - 1)
        {
            return Err(Error::of(&Failure {
                detail: TTL_MS_MAX,
                ..Failure::new(Status::TOO_BIG, "ttl")
            }));
        }
        let limit = self.client.pool.welcome().map_or(0, |welcome| welcome.limits.value_size_max);
        if value.len() > limit as usize {
            return Err(too_big("value", limit as usize));
        }
        let token = self.write_token(key, options)?;
        let options = write_options(options);
        let value = value.into();
        Ok(Operation::Put(Put { token, namespace: self.id, key, value, ttl, options }))
    }

    fn delete_operation<'a>(
        &self,
        key: &'a [u8],
        options: &'a WriteOptions,
    ) -> Result<Operation<'a>> {
        let token = self.write_token(key, options)?;
        let options = write_options(options);
        Ok(Operation::Delete(Delete { token, namespace: self.id, key, options }))
    }

    pub(super) fn token(&self, key: &[u8], flags: OperationFlags) -> Result<Token> {
        if self.id.has_items() {
            operation::check_item_key(key, flags).map_err(refused)?;
        }
        if flags.has(OperationFlags::HASHED) {
            return Token::of_hashed(self.id, key).ok_or_else(|| Error::Refused {
                status: Status::BAD_REQUEST,
                detail: 0,
                message: "hashed key is shorter than 8 bytes".to_owned(),
            });
        }
        Ok(Token::of(self.id, key, self.hash_seed))
    }

    fn write_token(&self, key: &[u8], options: &WriteOptions) -> Result<Token> {
        check_key(key)?;
        let context = options.context.as_ref().map_or(0, |context| context.0.len());
        if context > operation::CONTEXT_SIZE_MAX {
            return Err(too_big("context", operation::CONTEXT_SIZE_MAX));
        }
        self.token(key, options.flags)
    }

    /// Groups the operations without a result by the shard that they go to, within the server's limits.
    fn split<'a>(
        &self,
        operations: &'a [BatchOperation],
        count_max: usize,
        results: &mut [Option<Result<BatchAnswer>>],
    ) -> Vec<Part<'a>> {
        let Some(welcome) = self.client.pool.welcome() else { return Vec::new() };
        let (now, mut state) = (self.client.pool.timer.clock.now(), self.client.pool.lock());
        let routes = Arc::clone(&state.routes);
        let is_by_set = self.client.pool.is_hedging()
            && (state.hedger.splits_by_replica_set(self.mode, now) || !state.probed.is_empty());
        drop(state);
        let mut keyed = Vec::new();
        for (index, operation) in operations.iter().enumerate() {
            if results[index].is_some() {
                continue;
            }
            let made = match operation {
                BatchOperation::Get { key, options } => self.get_operation(key, options),
                BatchOperation::Put { key, value, options } => {
                    self.put_operation(key, value, options)
                }
                // The protocol has no such delete: a read checks the condition.
                BatchOperation::Delete { key, options }
                    if options.condition == Condition::IfAbsent =>
                {
                    self.get_operation(key, &options.of_read())
                }
                BatchOperation::Delete { key, options } => self.delete_operation(key, options),
            };
            match made {
                Ok(operation) => {
                    let replicas = routes.replicas(operation.token());
                    let set = if is_by_set { replica_set(replicas) } else { 0 };
                    keyed.push((
                        replicas.first().map(|it| (it.node, it.shard, set)),
                        index,
                        operation,
                    ));
                }
                Err(error) => results[index] = Some(Err(error)),
            }
        }
        keyed.sort_by_key(|&(replica, index, _)| (replica, index));
        let mut parts: Vec<Part<'a>> = Vec::new();
        let (mut bytes, bytes_max) = (0, welcome.limits.message_size_max as usize);
        let count_max = count_max.min(welcome.limits.batch_count_max as usize);
        for (replica, index, operation) in keyed {
            let may_grow = !matches!(operation, Operation::Get(_));
            let size = operation.size() + if may_grow { ONCE_SIZE } else { 0 };
            match parts.last_mut() {
                Some(part)
                    if part.replica == replica
                        && part.operations.len() < count_max
                        && bytes + size <= bytes_max =>
                {
                    part.indexes.push(index);
                    part.operations.push(operation);
                    bytes += size;
                }
                _ => {
                    bytes = annulus_wire::batch::BATCH_HEADER_SIZE + size;
                    let is_single = count_max == 1 || bytes > bytes_max;
                    parts.push(Part {
                        replica,
                        indexes: vec![index],
                        operations: vec![operation],
                        is_single,
                    });
                }
            }
        }
        parts
    }
}

fn share_a_key(one: &[Operation<'_>], other: &[Operation<'_>]) -> bool {
    let mut tokens: Vec<Token> = one.iter().map(Operation::key_token).collect();
    tokens.sort_unstable();
    other.iter().any(|operation| tokens.binary_search(&operation.key_token()).is_ok())
}

/// Gives each operation of a part its result.
fn fill_results(
    Part { indexes, operations, is_single, .. }: &Part<'_>,
    answer: Result<Answer>,
    results: &mut [Option<Result<BatchAnswer>>],
) {
    let mut fill = |at: usize, status: Status, body: &[u8]| {
        if let (Some(&index), Some(operation)) = (indexes.get(at), operations.get(at)) {
            results[index] = Some(match operation {
                _ if status.class() != Class::Answered => Err(error_of(status, body)),
                Operation::Get(_) => read_of(body).map(BatchAnswer::Read),
                _ => written_of(status, body).map(BatchAnswer::Written),
            });
        }
    };
    match &answer {
        Ok(answer) if *is_single => fill(0, answer.status, &answer.body),
        // A malformed answer leaves operations without a result.
        Ok(answer) => {
            let _ = decode_batch(&answer.body, &mut |result| {
                fill(result.index as usize, result.status, result.body);
                Ok(())
            });
        }
        Err(_) => {}
    }
    let missing = || match &answer {
        Ok(_) => Err(Error::may_be_applied("the response has no result for the operation")),
        Err(error) => Err(error.clone()),
    };
    for (&index, operation) in indexes.iter().zip(operations) {
        let result = results[index].get_or_insert_with(missing);
        if let (Err(error), Operation::Get(_)) = (result, operation) {
            *error = error.clone().for_read();
        }
    }
}

/// The result of a delete with [`Condition::IfAbsent`], given a read of its key.
pub(super) fn check_absent(read: Read) -> Result<Written> {
    match read.values.iter().map(|sibling| sibling.version).max() {
        None => Ok(Written { context: read.context, ..Written::default() }),
        Some(current) => Err(Error::ConditionFailed { current, context: read.context }),
    }
}

fn check_key(key: &[u8]) -> Result<()> {
    let limit = annulus_model::limits::KEY_SIZE_MAX;
    match key.len() {
        0 => Err(Error::Refused {
            status: Status::BAD_REQUEST,
            detail: 0,
            message: "key is empty".to_owned(),
        }),
        size if size > limit => Err(too_big("key", limit)),
        _ => Ok(()),
    }
}

/// A request that the server would refuse.
pub(super) fn refused(refusal: Refusal) -> Error {
    Error::Refused {
        status: refusal.status,
        detail: refusal.detail,
        message: refusal.reason.to_owned(),
    }
}

pub(super) fn too_big(what: &str, limit: usize) -> Error {
    Error::Refused { status: Status::TOO_BIG, detail: limit as u64, message: what.to_owned() }
}

fn write_options(options: &WriteOptions) -> operation::WriteOptions<'_> {
    operation::WriteOptions {
        level: options.level,
        primary: options.primary,
        durable: options.durable,
        condition: options.condition,
        context: options.context.as_ref().map(|context| context.0.as_slice()),
        once: None,
        flags: options.flags.without(OperationFlags::HEDGING.with(OperationFlags::ADD)),
    }
}

pub(super) fn protocol_error(malformed: Malformed) -> Error {
    Error::Protocol { what: malformed.0.to_owned() }
}

pub(super) fn read_of(body: &[u8]) -> Result<Read> {
    ReadReply::decode(body).map(|reply| Read::of(&reply)).map_err(protocol_error)
}

fn written_of(status: Status, body: &[u8]) -> Result<Written> {
    // The write was answered, but the answer is malformed.
    let info = decode_write(body).map_err(|malformed| Error::may_be_applied(malformed.0))?;
    let written = Written::of(&info);
    match status {
        Status::CONDITION_FALSE => {
            Err(Error::ConditionFailed { current: written.version, context: written.context })
        }
        _ => Ok(written),
    }
}
