//! A namespace of a cluster: the operations on keys, and batches.
//!
//! Each operation waits for earlier ones on its keys, is sent by `target.rs`, and is resent if
//! `identity.rs` finds a new namespace under the name.
//!
//! Invariant: a batch returns one result for each of its operations, in their order.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_model::limits::TTL_MS_MAX;
use annulus_model::{Instant, NamespaceId, Token};
use annulus_wire::fields::{Condition, OperationFlags, Ttl};
use annulus_wire::hello::Mode;
use annulus_wire::status::Status;

use super::identity::{Follower, Identity, may_be_outdated};
use super::order::{Intent, KeyUse, Order, OrderGuard};
use super::resend::Resender;
use super::scan::{ScanOptions, Scanner};
use super::target::{Mutation, Target, check_absent};
use super::types::{
    BatchAnswer, BatchOperation, Error, Read, ReadOptions, Result, Sibling, WriteOptions, Written,
};
use super::update::ttl_of;
use super::{Client, Effect};

/// Reconciles concurrent values of a key into one.
pub type Resolver = Arc<dyn Fn(&[Sibling]) -> Vec<u8> + Send + Sync>;

/// A namespace of a cluster: reads and writes its keys. Cheap to clone.
///
/// The handle follows its name. If the namespace is dropped, operations are refused with
/// `NO_NAMESPACE`; once it is created again, they use the new namespace, whatever its mode. A new
/// handle is needed only if one of the two has ordered items and the other does not.
#[derive(Clone)]
pub struct Namespace {
    pub(super) client: Client,
    pub(super) identity: Arc<Identity>,
    pub(super) resolver: Option<Resolver>,
    pub(super) order: Order,
}

impl Namespace {
    pub(super) fn new(client: Client, identity: Identity) -> Namespace {
        Namespace { client, identity: Arc::new(identity), resolver: None, order: Order::Hold }
    }

    /// The same namespace, whose operations neither wait for the client's other operations on their key nor delay them.
    /// Use it if tasks share keys, and each task awaits an operation before it starts the next.
    #[must_use]
    pub fn unordered(&self) -> Namespace {
        Namespace { order: Order::Skip, ..self.clone() }
    }

    /// The same namespace for callers that block until each operation has ended.
    #[doc(hidden)]
    #[must_use]
    pub fn for_blocking_calls(self) -> Namespace {
        Namespace { order: Order::Wait, ..self }
    }

    /// The same namespace with a resolver: when [`Namespace::get`] finds concurrent values, it
    /// merges them with this function and writes the result back, unless the key has changed or the write
    /// is refused. The result expires when the last of the values would have.
    ///
    /// The result is a new write, so a delete with the context of an earlier read does not remove it. If you delete
    /// with contexts, use [`Namespace::read`] and merge the values yourself. Two clients can both write a result, so
    /// the resolver must give the same result when it receives its own again, as a union does and a sum does not.
    #[must_use]
    pub fn with_resolver(
        mut self,
        resolver: impl Fn(&[Sibling]) -> Vec<u8> + Send + Sync + 'static,
    ) -> Namespace {
        self.resolver = Some(Arc::new(resolver));
        self
    }

    /// Its id on the wire, as far as known. It changes when the namespace is created again.
    #[must_use]
    pub fn id(&self) -> NamespaceId {
        self.identity.latest().0
    }

    /// How it handles concurrent writes.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.identity.latest().1
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.identity.name
    }

    /// The client it belongs to.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The value of a key; `None` when absent.
    ///
    /// # Errors
    /// [`Error::Siblings`] when there are several and no resolver is set; otherwise see [`Error`].
    pub async fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        // Only a resolver needs the context, to write the result back.
        let nothing = OperationFlags::default();
        let flags = nothing.with_if(self.resolver.is_none(), OperationFlags::NO_CONTEXT);
        let mut read = self.read(key, &ReadOptions { flags, ..ReadOptions::default() }).await?;
        match (read.values.len(), &self.resolver) {
            (0 | 1, _) => Ok(read.values.pop().map(|sibling| sibling.value)),
            (count, None) => Err(Error::Siblings { count }),
            (_, Some(resolver)) => {
                let value = resolver(&read.values);
                // Without the condition, the write would bring back values that were deleted after the read.
                let options = WriteOptions { ttl: ttl_of(&read), ..WriteOptions::default() }
                    .if_unchanged(&read);
                match self.write(key, Mutation::Put(&value), &options).await {
                    Ok(_) | Err(Error::ConditionFailed { .. } | Error::Refused { .. }) => {
                        Ok(Some(value))
                    }
                    Err(error) => Err(error),
                }
            }
        }
    }

    /// Reads a key with all details: live values, context, freshness.
    ///
    /// # Errors
    /// [`Error`]
    pub async fn read(&self, key: &[u8], options: &ReadOptions) -> Result<Read> {
        let client = self.client.local()?;
        let deadline = client.deadline(options.timeout);
        let reading = pin!(async {
            let _turn = self.turn(&client, key, Intent::Read, deadline).await?;
            self.connect_after_fork(&client, deadline).await?;
            let mut follower = Follower::new(&self.identity, &client, deadline);
            loop {
                let target = self.target(&client);
                match target.read(key, options, deadline).await {
                    Err(error) if follower.should_resend(target.id, &error).await => {}
                    result => return result.map_err(|error| self.explain(error)),
                }
            }
        });
        client.in_this_process(Effect::None, reading).await?
    }

    /// Writes a value.
    ///
    /// # Errors
    /// [`Error`]
    pub async fn put(&self, key: &[u8], value: &[u8]) -> Result<Written> {
        self.put_with(key, value, &WriteOptions::default()).await
    }

    /// Writes a value, under conditions. In a last-write-wins namespace, conditions can lose updates
    /// when a node pauses; use a linearizable one.
    ///
    /// # Errors
    /// [`Error::ConditionFailed`] when the condition is false; otherwise see [`Error`].
    pub async fn put_with(
        &self,
        key: &[u8],
        value: &[u8],
        options: &WriteOptions,
    ) -> Result<Written> {
        self.note_condition(options.condition);
        self.write(key, Mutation::Put(value), options).await
    }

    /// Deletes a key. It is no error if the key is absent.
    ///
    /// # Errors
    /// [`Error`]
    pub async fn delete(&self, key: &[u8]) -> Result<Written> {
        self.delete_with(key, &WriteOptions::default()).await
    }

    /// Deletes a key, under conditions as for [`Namespace::put_with`]. With [`Condition::IfAbsent`]
    /// there is nothing to delete: the condition is checked by a read, and the result is all zero.
    ///
    /// # Errors
    /// [`Error::ConditionFailed`] when the condition is false; otherwise see [`Error`].
    pub async fn delete_with(&self, key: &[u8], options: &WriteOptions) -> Result<Written> {
        if options.condition != Condition::IfAbsent {
            self.note_condition(options.condition);
            return self.write(key, Mutation::Delete, options).await;
        }
        check_absent(self.read(key, &options.of_read()).await?)
    }

    /// Executes several operations, each with its own result, in order. The batch is split by
    /// shard and by size; operations on one key take effect in their order, and there is no guarantee across
    /// keys. Operations that were not started are sent again, within the timeout and the retry budget,
    /// unless they would overtake a later one on their key. A write that may have been applied is resent
    /// only in a linearizable namespace or with [`Client::set_repeat_writes`], and only if
    /// its key occurs once in the batch.
    ///
    /// # Errors
    /// None as a whole: each operation has its own result.
    pub async fn batch(
        &self,
        operations: &[BatchOperation],
        timeout: Option<Duration>,
    ) -> Vec<Result<BatchAnswer>> {
        let mut results: Vec<Option<Result<BatchAnswer>>> = vec![None; operations.len()];
        let outcome = match self.client.local() {
            Ok(client) => {
                let deadline = client.deadline(timeout);
                let running = pin!(self.run_batch(&client, operations, deadline, &mut results));
                client.in_this_process(Effect::Write, running).await.flatten()
            }
            Err(error) => Err(error),
        };
        let missing = |operation: &BatchOperation| match &outcome {
            Err(error) if operation.is_read() => Err(error.clone().for_read()),
            Err(error) => Err(error.clone()),
            Ok(()) => Err(Error::Protocol { what: "an operation has no result".to_owned() }),
        };
        results
            .into_iter()
            .zip(operations)
            .map(|(result, it)| result.unwrap_or_else(|| missing(it)))
            .map(|result| result.map_err(|error| self.explain(error)))
            .collect()
    }

    /// The records of the namespace in `(token, key)` order, page by page.
    ///
    /// A scan reads one namespace. If that is dropped after the first page, the scan fails with
    /// `NO_NAMESPACE`, also when a new namespace has the name by then.
    #[must_use]
    pub fn scan(&self, options: ScanOptions) -> Scanner {
        Scanner::new(self.clone(), options)
    }

    /// Token of a key, as this cluster hashes it.
    ///
    /// # Errors
    /// [`Error::Refused`] when `flags` has `HASHED` and the key is shorter than 8 bytes.
    pub fn token(&self, key: &[u8], flags: OperationFlags) -> Result<Token> {
        self.target(&self.client).token(key, flags)
    }

    /// Waits for the client's earlier operations on the key.
    async fn turn(
        &self,
        client: &Client,
        key: &[u8],
        intent: Intent,
        deadline: Instant,
    ) -> Result<Option<OrderGuard>> {
        if self.order == Order::Skip {
            return Ok(None);
        }
        let token = self.identity.order_key(key);
        if self.order == Order::Hold {
            return client.turn(token, intent, deadline).await.map(Some);
        }
        client.wait_for_own(KeyUse { token, intent }, deadline).await?;
        // The server would run these one at a time too, and remembers only a few concurrent writers of a key.
        match intent == Intent::Write && self.mode() == Mode::Linearizable {
            true => client.turn(Token(token.0 ^ 2), intent, deadline).await.map(Some),
            false => Ok(None),
        }
    }

    fn target<'a>(&self, client: &'a Client) -> Target<'a> {
        let (id, mode) = self.identity.latest();
        Target { client, id, mode, hash_seed: self.identity.hash_seed }
    }

    /// Requests are built from the server's limits, which a forked process must request again.
    pub(super) async fn connect_after_fork(&self, local: &Client, deadline: Instant) -> Result<()> {
        if !Arc::ptr_eq(&local.pool, &self.client.pool) && local.pool.welcome().is_none() {
            local.introduce(deadline).await?;
        }
        Ok(())
    }

    pub(super) async fn write(
        &self,
        key: &[u8],
        mutation: Mutation<'_>,
        options: &WriteOptions,
    ) -> Result<Written> {
        let client = self.client.local()?;
        let deadline = client.deadline(options.timeout);
        let writing = pin!(async {
            let _turn = self.turn(&client, key, Intent::Write, deadline).await?;
            self.connect_after_fork(&client, deadline).await?;
            let mut follower = Follower::new(&self.identity, &client, deadline);
            if let Mutation::Add(_) = mutation {
                self.require_linearizable(&client, "add", deadline).await?;
            }
            let mut options = Cow::Borrowed(options);
            loop {
                let target = self.target(&client);
                let error = match target.write(key, mutation, &options, deadline).await {
                    Ok(written) => return Ok(written),
                    Err(error) => error,
                };
                match (&error, options.ttl) {
                    // Forwarded to an older node that does not support `Ttl::At`, during an upgrade.
                    (
                        Error::Refused { status: Status::TOO_BIG, detail: TTL_MS_MAX, .. },
                        Ttl::At(moment),
                    ) => options.to_mut().ttl = target.time_left(moment),
                    // The context is from the dropped namespace. The condition alone decides.
                    (Error::Refused { status: Status::BAD_CONTEXT, .. }, _)
                        if target.id != self.identity.first_id
                            && options.condition != Condition::Always
                            && options.context.is_some() =>
                    {
                        options.to_mut().context = None;
                    }
                    _ if follower.should_resend(target.id, &error).await => {}
                    _ => return Err(self.explain(error)),
                }
            }
        });
        client.in_this_process(Effect::Write, writing).await?
    }

    /// Fills in `results`. An error applies to the operations that have no result.
    async fn run_batch(
        &self,
        client: &Client,
        operations: &[BatchOperation],
        deadline: Instant,
        results: &mut [Option<Result<BatchAnswer>>],
    ) -> Result<()> {
        let key_use = |operation: &BatchOperation| match operation {
            BatchOperation::Get { key, .. } => {
                KeyUse { token: self.identity.order_key(key), intent: Intent::Read }
            }
            BatchOperation::Put { key, options, .. } | BatchOperation::Delete { key, options } => {
                self.note_condition(options.condition);
                KeyUse { token: self.identity.order_key(key), intent: Intent::Write }
            }
        };
        let uses: Vec<KeyUse> = operations.iter().map(key_use).collect();
        let mut keys = uses.clone();
        // A key that is both read and written counts as written: a write sorts first.
        keys.sort_unstable();
        keys.dedup_by_key(|key| key.token);
        let repeats_a_key = keys.len() < operations.len();
        let _turn = match self.order {
            Order::Skip => None,
            Order::Hold => client.turn_of_all(keys, deadline).await?,
            Order::Wait => {
                for key in keys {
                    client.wait_for_own(key, deadline).await?;
                }
                None
            }
        };
        self.connect_after_fork(client, deadline).await?;
        let mut follower = Follower::new(&self.identity, client, deadline);
        let mut resender = Resender::new(client, &uses, deadline);
        loop {
            let target = self.target(client);
            target.batch(operations, resender.count_max, deadline, results).await;
            if resender.clear_too_big(operations, results)
                || resender.clear_not_started(results).await
            {
                continue;
            }
            let mut errors = results.iter().flatten().filter_map(|result| result.as_ref().err());
            let Some(error) = errors.find(|error| may_be_outdated(error)) else { return Ok(()) };
            // Within one namespace, a resent operation could overtake a later one on its key.
            let resend = follower.should_resend(target.id, error).await
                && (self.id() != target.id || !repeats_a_key);
            if !resend {
                return Ok(());
            }
            for result in &mut *results {
                result.take_if(|result| result.as_ref().is_err_and(may_be_outdated));
            }
        }
    }
}
