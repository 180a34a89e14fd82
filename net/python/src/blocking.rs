//! `Client` and `Namespace`: each call waits for its answer without the interpreter's lock.
//!
//! They hold no lock of their own. The driver reconnects in a forked process.

use annulus_client::{self as client, Error, block_on};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};

use crate::arguments::{self, Setup, bytes, to_json};
use crate::batches::{Batch, Outcomes, all_written, deletes, gets, puts, values_of};
use crate::changes::Changes;
use crate::errors::raised;
use crate::exit::detach;
use crate::keys::stored;
use crate::locks::{Acquired, Lock};
use crate::mirror::MirrorHandle;
use crate::pages::{Pages, Step, Yield};
use crate::update::Change;
use crate::values::{Read, Written, from_json, metrics, only, optional};
use crate::wait::wait;
use crate::watch::Watch;

/// A blocking client of one cluster. It can be used from many threads, and reconnects after a fork.
///
/// `address` is `host:port` of one or more nodes, or a login that `annulus user add` printed. The
/// default is the variable ANNULUS_LOGIN, or else a node on this host. `timeout` limits each call
/// including its retries, and `connect_timeout` each attempt to connect; both are in seconds. `tls_ca`,
/// `tls_cert` and `tls_key` are paths of PEM files. The client prefers the nodes of `data_centre`, and
/// appears as `name` in their logs. It keeps at most `connections_max` connections open.
/// With `repeat_writes`, it also repeats `lww` puts and deletes, which can then take effect twice within their call.
///
/// Ctrl-C interrupts any call. An interrupted write may still be applied.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct Client {
    client: client::Client,
}

#[pymethods]
impl Client {
    #[new]
    #[pyo3(signature = (address=None, **options), text_signature = "(address=None, *, timeout=1, \
        connect_timeout=1, tls_ca=None, tls_cert=None, tls_key=None, data_centre='', name='annulus-python', \
        connections_max=256, repeat_writes=False)")]
    fn new(
        py: Python<'_>,
        address: Option<&Bound<'_, PyAny>>,
        options: Option<&Bound<'_, PyDict>>,
    ) -> PyResult<Client> {
        let client = wait(py, Setup::new(address, options)?.connect())?;
        Ok(Client { client: client.with_inline_writes() })
    }

    /// Returns the namespace with this name. Raises `Refused` if there is none.
    #[pyo3(signature = (name="default"))]
    fn namespace(&self, py: Python<'_>, name: &str) -> PyResult<Namespace> {
        Ok(Namespace { namespace: wait(py, self.client.namespace(name))?.for_blocking_calls() })
    }

    /// Returns the round-trip time to a server, in seconds.
    fn ping(&self, py: Python<'_>) -> PyResult<f64> {
        Ok(wait(py, self.client.ping())?.as_secs_f64())
    }

    /// Runs an administrative command, such as `ns.create`, and returns its result.
    #[pyo3(signature = (command, arguments=None))]
    fn admin(
        &self,
        py: Python<'_>,
        command: &str,
        arguments: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Py<PyAny>> {
        let arguments = to_json(py, arguments)?;
        from_json(py, &wait(py, self.client.admin(command, &arguments, None))?)
    }

    /// Gives the running client another login, such as the one that `annulus user rotate` prints. The
    /// addresses in the login are ignored.
    ///
    /// It returns at once, and the client replaces its connections in the background. If a node refuses
    /// the login, the client prints a warning and keeps its connections to that node, but cannot open new ones.
    /// `set_login_checked` prevents that.
    fn set_login(&self, py: Python<'_>, login: &str) -> PyResult<()> {
        self.client.set_login(arguments::login(login)?).map_err(|error| raised(py, &error))
    }

    /// As `set_login`, but first waits until a node accepts the login. Raises `Refused` if the nodes still reject
    /// it after 1 s, and `Unreachable` if no node responds. The client then keeps its previous login.
    fn set_login_checked(&self, py: Python<'_>, login: &str) -> PyResult<()> {
        wait(py, self.client.set_login_checked(arguments::login(login)?))
    }

    /// Returns the client's counters. It sends no request.
    fn metrics<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        metrics(py, self.client.metrics())
    }

    /// Releases the locks, and closes the connections. Later calls raise `Unreachable`; calls in flight still finish.
    fn close(&self, py: Python<'_>) {
        detach(py, || block_on(self.client.close()));
    }

    fn __enter__(this: PyRef<'_, Self>) -> PyRef<'_, Self> {
        this
    }

    #[pyo3(signature = (*_raised))]
    fn __exit__(&self, py: Python<'_>, _raised: &Bound<'_, PyAny>) {
        self.close(py);
    }
}

/// A namespace of a cluster. It can be used from many threads and after a fork, and follows its name
/// when the namespace is dropped and created again.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct Namespace {
    namespace: client::Namespace,
}

#[pymethods]
impl Namespace {
    /// The name of the namespace.
    #[getter]
    fn name(&self) -> &str {
        self.namespace.name()
    }

    /// How the namespace resolves concurrent writes: `"lww"`, `"siblings"` or `"linearizable"`.
    #[getter]
    fn mode(&self) -> &str {
        self.namespace.mode_name()
    }

    /// Returns the value of a key, or `None` if the key is absent. Raises `Siblings` if it has several
    /// values.
    ///
    /// `r` is the consistency level of the read. `max_staleness` and `timeout` are in seconds.
    #[pyo3(signature = (key, **options), text_signature = "($self, key, *, r=None, max_staleness=None, timeout=None)")]
    fn get<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Py<PyAny>> {
        let (key, options) = (stored(&self.namespace, key)?, arguments::plain_read(options)?);
        let value = wait(py, async { self.namespace.read(&key, &options).await.and_then(only) })?;
        Ok(optional(py, value.as_deref()))
    }

    /// Returns the values of a key with their versions. Pass the result as `if_unchanged` to a write.
    ///
    /// The options are those of `get`.
    #[pyo3(signature = (key, **options), text_signature = "($self, key, *, r=None, max_staleness=None, timeout=None)")]
    fn read<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Read> {
        let (key, options) = (stored(&self.namespace, key)?, arguments::read(options)?);
        Read::new(py, &wait(py, self.namespace.read(&key, &options))?)
    }

    /// Writes a value. Text is stored as UTF-8.
    ///
    /// `ttl` is in seconds; the default is the namespace's TTL, and `math.inf` means no expiry. `w`
    /// replicas must acknowledge the write, and `dw` must have synced it. `context` comes from an
    /// earlier read, whose values the write then replaces.
    ///
    /// A write can have one condition, and raises `ConditionFailed` if that is false.
    /// `if_unchanged=read` requires the key to be as `read` found it, whether present or absent.
    /// `if_absent=True` requires an absent key, and `if_version` requires that version. An explicit
    /// `if_version=None` sets no condition, and issues a `RuntimeWarning`.
    ///
    /// Use conditions in a linearizable namespace. In a last-write-wins namespace, such as `default`,
    /// they can lose updates when a node pauses.
    #[pyo3(signature = (key, value, **options), text_signature = "($self, key, value, *, ttl=None, if_unchanged=..., \
        if_absent=False, if_version=None, context=None, w=None, dw=None, timeout=None)")]
    fn put<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        value: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Written> {
        let (key, value, options) =
            (stored(&self.namespace, key)?, bytes(value)?, arguments::write(options)?);
        Ok(Written::new(py, &wait(py, self.namespace.put_with(&key, &value, &options))?))
    }

    /// Deletes a key. Deleting an absent key is not an error. The options are those of `put`.
    ///
    /// Use conditions in a linearizable namespace. In a last-write-wins namespace, such as `default`,
    /// they can lose updates when a node pauses.
    #[pyo3(signature = (key, **options), text_signature = "($self, key, *, if_unchanged=..., if_version=None, \
        context=None, w=None, dw=None, timeout=None)")]
    fn delete<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Written> {
        let (key, options) = (stored(&self.namespace, key)?, arguments::write(options)?);
        Ok(Written::new(py, &wait(py, self.namespace.delete_with(&key, &options))?))
    }

    /// Replaces the value of a key with `function(value)`, and returns the new value.
    ///
    /// `function` receives `None` if the key is absent. It returns bytes, text, or `annulus.DELETE` to
    /// delete the key. If another writer changes the key first, `function` is called again with the
    /// newer value, so it should have no side effects. The key keeps its expiry time unless `ttl` is
    /// given.
    ///
    /// Conflicts are retried for `timeout` seconds (default 10), and then raise `ConditionFailed`. A
    /// key with several values raises `Siblings`. After `MayBeApplied` the change is applied once or
    /// not at all, so calling `update` again can apply it twice. After any other `Error`, or an
    /// exception of `function`, nothing was written.
    ///
    /// Use conditions in a linearizable namespace. In a last-write-wins namespace, such as `default`,
    /// they can lose updates when a node pauses.
    #[pyo3(signature = (key, function, **options), text_signature = "($self, key, function, *, ttl=None, w=None, \
        dw=None, timeout=None)")]
    fn update<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        function: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Py<PyAny>> {
        let (key, options) = (stored(&self.namespace, key)?, arguments::update(options)?);
        let change = Change::new(function)?;
        let updated = self.namespace.update_with(&key, &options, |value| change.apply(value));
        Ok(optional(py, wait(py, updated)?.as_deref()))
    }

    /// Adds `delta` to the integer in a linearizable key, and returns the sum. An absent key counts as 0, and
    /// gets `ttl`. An existing key keeps its expiry time.
    ///
    /// Raises `Refused` if the value is not decimal text, or the sum does not fit into 64 bits. After
    /// `MayBeApplied`, another call can count twice.
    #[pyo3(signature = (key, delta=1, **options), text_signature = "($self, key, delta=1, *, ttl=None, w=None, dw=None, \
        timeout=None)")]
    fn add<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        delta: i64,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<i64> {
        let (key, options) = (stored(&self.namespace, key)?, arguments::update(options)?);
        wait(py, self.namespace.add_with(&key, delta, &options))
    }

    /// Iterates over the present state of a linearizable key, and then over its state after each write, delete
    /// or expiry. If the key changes faster than you read, states are skipped.
    ///
    /// The iterator has no end, and waits through failovers and outages.
    fn watch(&self, key: &Bound<'_, PyAny>) -> PyResult<Watch> {
        Ok(Watch::open(&self.namespace, &stored(&self.namespace, key)?))
    }

    /// Waits until a linearizable key is absent, and acquires it as a lock. Use the result as a context
    /// manager. Locks are not reentrant. From format version 6, waiters are served in order.
    ///
    /// `ttl` is how long the lock outlives a crash, at least 2 seconds. `owner` is stored in the key, after a
    /// random ID. Raises `ConditionFailed` if the lock is still taken after `wait` seconds; 0 tries once.
    ///
    /// Leaving the block after a loss logs a warning, or with `raise_on_loss` raises `LockLost`.
    #[pyo3(signature = (key, **options), text_signature = "($self, key, *, ttl=10, owner='', wait=None, \
        raise_on_loss=False)")]
    fn lock<'py>(
        &self,
        py: Python<'py>,
        key: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Lock> {
        let (key, (options, on_loss)) = (stored(&self.namespace, key)?, arguments::lock(options)?);
        Ok(Lock(Acquired::new(wait(py, self.namespace.lock(&key, &options))?, on_loss)))
    }

    /// Returns the values of several keys in their order, with one round trip per shard.
    #[pyo3(signature = (keys, **options), text_signature = "($self, keys, *, r=None, max_staleness=None, \
        timeout=None)")]
    fn get_many<'py>(
        &self,
        py: Python<'py>,
        keys: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Bound<'py, PyList>> {
        let batch = gets(
            &self.namespace,
            arguments::all_keys(&self.namespace, keys)?,
            &arguments::plain_read(options)?,
        );
        values_of(py, &batch, self.batch(py, &batch)?)
    }

    /// Writes a mapping or an iterable of pairs. Each key is written independently: after an error, its
    /// `failed` attribute contains the error of each key that failed.
    ///
    /// `if_absent` applies to each key. Use conditions in a linearizable namespace. In a last-write-
    /// wins namespace, such as `default`, they can lose updates when a node pauses.
    #[pyo3(signature = (pairs, **options), text_signature = "($self, pairs, *, ttl=None, if_absent=False, w=None, \
        dw=None, timeout=None)")]
    fn put_many<'py>(
        &self,
        py: Python<'py>,
        pairs: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<()> {
        let batch = puts(
            &self.namespace,
            arguments::all_pairs(&self.namespace, pairs)?,
            &arguments::write_many(options)?,
        );
        all_written(py, &batch, self.batch(py, &batch)?)
    }

    /// Deletes several keys. Errors are reported as for `put_many`.
    #[pyo3(signature = (keys, **options), text_signature = "($self, keys, *, w=None, dw=None, timeout=None)")]
    fn delete_many<'py>(
        &self,
        py: Python<'py>,
        keys: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<()> {
        let batch = deletes(
            &self.namespace,
            arguments::all_keys(&self.namespace, keys)?,
            &arguments::write_many(options)?,
        );
        all_written(py, &batch, self.batch(py, &batch)?)
    }

    /// Iterates over all keys with their values, in no particular order. A key with several values
    /// appears once for each.
    fn items(&self) -> Items {
        Items(Pages::new(&self.namespace, Yield::Items))
    }

    /// Iterates over the batches of the change feed, from the cursor `since` or with a full copy. Without
    /// `follow` it ends with a cursor that covers every write acknowledged before it began. Raises `Refused`
    /// with a status that begins with `CURSOR_` if a new full copy is required.
    ///
    /// With `follow` it waits through outages. With `expiry` it reports each expiry as a delete whose `expired` is
    /// true, and omits renewals: puts with a TTL that repeat the value of a put with a TTL. With both `expiry` and
    /// `since`, it first reads a full copy to find the keys that can expire.
    #[pyo3(signature = (*, since=None, follow=false, prefix=None, allow_missing_nodes=false, expiry=false))]
    fn changes(
        &self,
        since: Option<&str>,
        follow: bool,
        prefix: Option<&Bound<'_, PyAny>>,
        allow_missing_nodes: bool,
        expiry: bool,
    ) -> PyResult<Changes> {
        Changes::open(&self.namespace, since, follow, prefix, allow_missing_nodes, expiry)
    }

    /// Copies the keys that begin with `prefix`, and keeps the copy current in the background. The namespace
    /// needs a change feed. With ordered items, the prefix applies to the group.
    ///
    /// Returns when the mirror contains every write that was acknowledged before the call. It waits through outages,
    /// or raises `NotStarted` after `timeout` seconds. In an `lww` namespace, the first copy and the staleness also wait
    /// for a crashed node, unless `allow_missing_nodes` is true.
    #[pyo3(signature = (prefix=None, *, timeout=None, allow_missing_nodes=false))]
    fn mirror<'py>(
        &self,
        py: Python<'py>,
        prefix: Option<&Bound<'py, PyAny>>,
        timeout: Option<&Bound<'py, PyAny>>,
        allow_missing_nodes: bool,
    ) -> PyResult<Py<PyAny>> {
        let opening =
            MirrorHandle::open(&self.namespace, None, prefix, timeout, allow_missing_nodes)?;
        wait(py, opening)?.into_public(py)
    }

    /// Iterates over all keys, in no particular order.
    fn keys(&self) -> Items {
        Items(Pages::new(&self.namespace, Yield::Keys))
    }

    /// Iterates over the items of a group in ascending order, as pairs of item and value. An item with several
    /// values appears once for each. In a namespace of ordered items, the other methods take a tuple
    /// `(group, item)` as the key.
    ///
    /// Items are compared bytewise. The range includes `start`, and excludes `after` and `stop`, also with
    /// `reverse=True`. `limit` is the most items to return, `r` the consistency level, and `timeout` the time
    /// for each page in seconds.
    #[pyo3(signature = (group, **options), text_signature = "($self, group, *, start=None, after=None, stop=None, \
        prefix=None, reverse=False, limit=None, r=None, timeout=None)")]
    fn range<'py>(
        &self,
        group: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Items> {
        let reader = self.namespace.range(&bytes(group)?, arguments::range(options)?);
        Ok(Items(Pages::of_range(reader)))
    }

    /// Deletes the items of a group that `range` would return, and returns their number.
    ///
    /// Without bounds, it deletes the whole group. Empty bounds do the same, and issue a `RuntimeWarning`.
    /// `whole_group=False` raises `Refused` in both cases, and `whole_group=True` turns the warning off.
    ///
    /// It is not atomic: an item that is added meanwhile may remain. After an `Error`, the attribute `deleted`
    /// is the number of items that are known to be deleted, and it is safe to call the method again.
    #[pyo3(signature = (group, **options), text_signature = "($self, group, *, start=None, after=None, stop=None, \
        prefix=None, whole_group=None, r=None, w=None, dw=None, timeout=None)")]
    fn delete_range<'py>(
        &self,
        py: Python<'py>,
        group: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<u64> {
        let (group, (range, options)) = (bytes(group)?, arguments::delete_range(options)?);
        wait(py, self.namespace.delete_range(&group, range, &options))
    }

    fn __repr__(&self) -> String {
        format!("<annulus.Namespace {:?}>", self.namespace.name())
    }
}

impl Namespace {
    fn batch(&self, py: Python<'_>, batch: &Batch) -> PyResult<Outcomes> {
        let outcomes = self.namespace.batch(&batch.operations, batch.timeout);
        wait(py, async { Ok::<_, Error>(outcomes.await) })
    }
}

/// An iterator over a namespace. After an error or an interruption it continues where it was.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct Items(Pages);

#[pymethods]
impl Items {
    fn __iter__(this: PyRef<'_, Self>) -> PyRef<'_, Self> {
        this
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        loop {
            self.0.warn_of_older_node(py)?;
            if let Some(item) = self.0.take(py)? {
                return Ok(Some(item));
            }
            match self.0.step() {
                Step::Ready => {}
                Step::End => return Ok(None),
                Step::Fetch(request) => self.0.store(wait(py, request.fetch())?),
            }
        }
    }
}
