//! `AsyncClient` and `AsyncNamespace`: each call begins at once, and returns a `Call`.
//!
//! Invariant: closing a client completes its writes, cancels its reads and closes its connections, whichever
//! namespaces and iterators still refer to them.

use std::sync::{Arc, Mutex};

use annulus_client::{self as client, BatchOperation, Error, block_on};
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::{PyRuntimeError, PyStopAsyncIteration};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;

use crate::arguments::{self, Setup, bytes, to_json};
use crate::batches::{Batch, Outcomes, all_written, deletes, gets, puts, values_of};
use crate::changes::Changes;
use crate::errors::{Failure, raised};
use crate::exit::detach;
use crate::keys::stored;
use crate::locks::{Acquired, AsyncLock};
use crate::mirror::{self, MirrorHandle};
use crate::pages::{Pages, Step, Yield};
use crate::tasks::{OnClose, Runner, closed, lock};
use crate::update::Change;
use crate::values::{Read, Written, from_json, metrics, only, optional};
use crate::watch::Watch;

#[derive(Clone)]
struct Open {
    runner: Arc<Runner>,
    client: client::Client,
}

/// A client of one cluster for asyncio: `async with AsyncClient(...) as db`. The arguments are those of
/// `Client`.
///
/// Each call starts at once on the running event loop, and returns a `Call` to await. After a fork, the
/// client reconnects on the child's event loop.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct AsyncClient {
    setup: Mutex<Setup>,
    open: Mutex<Option<Open>>,
}

impl AsyncClient {
    fn open(&self) -> PyResult<Open> {
        let open = lock(&self.open).clone();
        open.ok_or_else(|| PyRuntimeError::new_err("the client is not connected: use `async with`"))
    }
}

#[pymethods]
impl AsyncClient {
    #[new]
    #[pyo3(signature = (address=None, **options), text_signature = "(address=None, *, timeout=1, \
        connect_timeout=1, tls_ca=None, tls_cert=None, tls_key=None, data_centre='', name='annulus-python', \
        connections_max=256, repeat_writes=False)")]
    fn new(
        address: Option<&Bound<'_, PyAny>>,
        options: Option<&Bound<'_, PyDict>>,
    ) -> PyResult<AsyncClient> {
        Ok(AsyncClient { setup: Mutex::new(Setup::new(address, options)?), open: Mutex::default() })
    }

    /// Connects unless the client is connected, and returns the client. `async with` calls this.
    fn connect<'py>(this: Bound<'py, Self>) -> PyResult<Bound<'py, PyAny>> {
        let py = this.py();
        if let Ok(open) = this.get().open() {
            return open.runner.done(py, Ok(this.into_any().unbind()));
        }
        let connecting = lock(&this.get().setup).clone().connect();
        // Owned by the task, so that a failed attempt leaves nothing registered with the loop.
        let runner = Arc::new(Runner::default());
        let (kept, this) = (Arc::clone(&runner), this.unbind());
        runner.start(py, connecting, move |py, client| {
            // It may have changed meanwhile.
            let login = lock(&this.get().setup).access.login.clone();
            login.map_or(Ok(()), |it| client.set_login(it)).map_err(|error| raised(py, &error))?;
            let open = Open { runner: kept, client };
            // Of concurrent attempts, the first one stays.
            lock(&this.get().open).get_or_insert_with(|| open.clone());
            Ok(this.into_any())
        })
    }

    /// Returns the namespace with this name. Raises `Refused` if there is none.
    #[pyo3(signature = (name="default"))]
    fn namespace<'py>(&self, py: Python<'py>, name: &str) -> PyResult<Bound<'py, PyAny>> {
        let (Open { runner, client }, name) = (self.open()?, name.to_owned());
        let kept = Arc::clone(&runner);
        let there = async move { client.namespace(&name).await };
        runner.start(py, there, move |py, namespace| {
            let namespace = AsyncNamespace { runner: kept, namespace: Arc::new(namespace) };
            Ok(Py::new(py, namespace)?.into_any())
        })
    }

    /// Returns the round-trip time to a server, in seconds.
    fn ping<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let Open { runner, client } = self.open()?;
        let pinged = async move { client.ping().await };
        runner.start(py, pinged, |py, time| {
            Ok(time.as_secs_f64().into_pyobject(py)?.into_any().unbind())
        })
    }

    /// Runs an administrative command, such as `ns.create`, and returns its result.
    #[pyo3(signature = (command, arguments=None))]
    fn admin<'py>(
        &self,
        py: Python<'py>,
        command: String,
        arguments: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let (Open { runner, client }, arguments) = (self.open()?, to_json(py, arguments)?);
        let answer = async move { client.admin(&command, &arguments, None).await };
        runner.start_write(py, answer, |py, answer| from_json(py, &answer))
    }

    /// As `Client.set_login`. The login also applies if the client connects later. Awaiting the result is
    /// optional.
    fn set_login<'py>(&self, py: Python<'py>, login: &str) -> PyResult<Bound<'py, PyAny>> {
        let login = arguments::login(login)?;
        let access = lock(&self.setup).access.clone().with_login(login.clone())?;
        lock(&self.setup).access = access;
        if let Ok(open) = self.open() {
            open.client.set_login(login).map_err(|error| raised(py, &error))?;
        }
        done(py)
    }

    /// As `Client.set_login_checked`. The client must be connected.
    fn set_login_checked<'py>(this: Bound<'py, Self>, login: &str) -> PyResult<Bound<'py, PyAny>> {
        let (Open { runner, client }, login) = (this.get().open()?, arguments::login(login)?);
        let (py, this) = (this.py(), this.unbind());
        let changed = async move {
            client.set_login_checked(login.clone()).await?;
            // For a later `connect`. Here, because a cancelled call still changes the login.
            let setup = &mut *lock(&this.get().setup);
            let access = setup.access.clone().with_login(login);
            setup.access = access.map_err(|error| Failure::Python(error.into()))?;
            Ok::<_, Failure>(())
        };
        runner.start(py, changed, |py, ()| Ok(py.None()))
    }

    /// Returns the counters of the connected client. It sends no request, and its result is not awaited.
    fn metrics<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        metrics(py, self.open()?.client.metrics())
    }

    /// Waits for unfinished writes, cancels unfinished reads, releases the locks, and closes the connections.
    /// Awaiting the result is optional.
    ///
    /// Unfinished writes block the event loop until they end. Leaving `async with` does not block it.
    fn close<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let open = lock(&self.open).take();
        if let Some(open) = open {
            let cancelled = open.runner.close(py);
            detach(py, || block_on(open.client.close()));
            cancelled?;
        }
        done(py)
    }

    fn __aenter__<'py>(this: Bound<'py, Self>) -> PyResult<Bound<'py, PyAny>> {
        AsyncClient::connect(this)
    }

    #[pyo3(signature = (*_raised))]
    fn __aexit__<'py>(
        this: Bound<'py, Self>,
        _raised: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = this.py();
        let writes = this.get().open().map(|open| open.runner.writes(py)).unwrap_or_default();
        if !writes.is_empty() {
            let close = this.getattr("close")?;
            return py.import("annulus._close")?.call_method1("close_after", (writes, close));
        }
        this.get().close(py)?;
        Runner::default().done(py, Ok(py.None()))
    }
}

/// The result of a method that has already done its work, and may be awaited.
fn done(py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
    py.import("annulus._call")?.call_method0("Done")
}

/// A namespace of a cluster for asyncio. Each call starts at once, before it is awaited. The namespace
/// follows its name when it is dropped and created again.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct AsyncNamespace {
    runner: Arc<Runner>,
    namespace: Arc<client::Namespace>,
}

#[pymethods]
impl AsyncNamespace {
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

    /// Returns a handle whose calls neither wait for the client's other calls on their key nor delay them.
    /// Use it if tasks share keys, and each task awaits a call before it starts the next.
    fn unordered(&self) -> AsyncNamespace {
        let namespace = Arc::new(self.namespace.unordered());
        AsyncNamespace { runner: Arc::clone(&self.runner), namespace }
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
    ) -> PyResult<Bound<'py, PyAny>> {
        let (key, options) =
            (stored(&self.namespace, key)?.into_owned(), arguments::plain_read(options)?);
        let namespace = Arc::clone(&self.namespace);
        let value = async move { namespace.read(&key, &options).await.and_then(only) };
        self.runner.start(py, value, |py, value| Ok(optional(py, value.as_deref())))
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
    ) -> PyResult<Bound<'py, PyAny>> {
        let (key, options) =
            (stored(&self.namespace, key)?.into_owned(), arguments::read(options)?);
        let namespace = Arc::clone(&self.namespace);
        let read = async move { namespace.read(&key, &options).await };
        self.runner.start(py, read, |py, read| Ok(Py::new(py, Read::new(py, &read)?)?.into_any()))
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
    ) -> PyResult<Bound<'py, PyAny>> {
        let (key, value) = (stored(&self.namespace, key)?.into_owned(), bytes(value)?.into_owned());
        let (namespace, options) = (Arc::clone(&self.namespace), arguments::write(options)?);
        self.written(py, async move { namespace.put_with(&key, &value, &options).await })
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
    ) -> PyResult<Bound<'py, PyAny>> {
        let (key, options) =
            (stored(&self.namespace, key)?.into_owned(), arguments::write(options)?);
        let namespace = Arc::clone(&self.namespace);
        self.written(py, async move { namespace.delete_with(&key, &options).await })
    }

    /// Replaces the value of a key with `function(value)`, and returns the new value.
    ///
    /// `function` is an ordinary function, not a coroutine, and runs on the event loop. It receives
    /// `None` if the key is absent. It returns bytes, text, or `annulus.DELETE` to delete the key. If
    /// another writer changes the key first, `function` is called again with the newer value, so it
    /// should have no side effects. The key keeps its expiry time unless `ttl` is given.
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
    ) -> PyResult<Bound<'py, PyAny>> {
        let (key, options) =
            (stored(&self.namespace, key)?.into_owned(), arguments::update(options)?);
        let change = Change::new(function)?.in_current_context(py)?;
        let namespace = Arc::clone(&self.namespace);
        let updated = async move {
            namespace.update_in_order(&key, &options, |value| change.apply(value)).await
        };
        self.runner.start_write(py, updated, |py, value| Ok(optional(py, value.as_deref())))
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
    ) -> PyResult<Bound<'py, PyAny>> {
        let (key, options) =
            (stored(&self.namespace, key)?.into_owned(), arguments::update(options)?);
        let namespace = Arc::clone(&self.namespace);
        let sum = async move { namespace.add_with(&key, delta, &options).await };
        self.runner.start_write(py, sum, |py, sum| sum.into_py_any(py))
    }

    /// Iterates over the present state of a linearizable key, and then over its state after each write, delete
    /// or expiry. If the key changes faster than you read, states are skipped.
    ///
    /// The iterator has no end, and waits through failovers and outages.
    fn watch<'py>(&self, key: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        Watch::open(&self.namespace, &stored(&self.namespace, key)?).on(key.py(), &self.runner)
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
    ) -> PyResult<Bound<'py, PyAny>> {
        let (key, (options, on_loss)) =
            (stored(&self.namespace, key)?.into_owned(), arguments::lock(options)?);
        let (namespace, runner) = (Arc::clone(&self.namespace), Arc::clone(&self.runner));
        let lock = async move { namespace.lock(&key, &options).await };
        let call = self.runner.start_wait(py, OnClose::Cancel, lock, move |py, lock| {
            AsyncLock { runner, acquired: Acquired::new(lock, on_loss) }.into_py_any(py)
        })?;
        py.import("annulus._lock")?.call_method1("LockCall", (call.getattr("_future")?,))
    }

    /// Returns the values of several keys in their order, with one round trip per shard.
    #[pyo3(signature = (keys, **options), text_signature = "($self, keys, *, r=None, max_staleness=None, \
        timeout=None)")]
    fn get_many<'py>(
        &self,
        py: Python<'py>,
        keys: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let batch = gets(
            &self.namespace,
            arguments::all_keys(&self.namespace, keys)?,
            &arguments::plain_read(options)?,
        );
        self.batch(py, batch, |py, batch, outcomes| {
            Ok(values_of(py, batch, outcomes)?.into_any().unbind())
        })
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
    ) -> PyResult<Bound<'py, PyAny>> {
        self.batch(
            py,
            puts(
                &self.namespace,
                arguments::all_pairs(&self.namespace, pairs)?,
                &arguments::write_many(options)?,
            ),
            nothing,
        )
    }

    /// Deletes several keys. Errors are reported as for `put_many`.
    #[pyo3(signature = (keys, **options), text_signature = "($self, keys, *, w=None, dw=None, timeout=None)")]
    fn delete_many<'py>(
        &self,
        py: Python<'py>,
        keys: &Bound<'py, PyAny>,
        options: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.batch(
            py,
            deletes(
                &self.namespace,
                arguments::all_keys(&self.namespace, keys)?,
                &arguments::write_many(options)?,
            ),
            nothing,
        )
    }

    /// Iterates over all keys with their values, in no particular order. A key with several values
    /// appears once for each.
    fn items(&self) -> AsyncItems {
        self.scan(Yield::Items)
    }

    /// Iterates over the batches of the change feed, from the cursor `since` or with a full copy. Without
    /// `follow` it ends with a cursor that covers every write acknowledged before it began. Raises `Refused`
    /// with a status that begins with `CURSOR_` if a new full copy is required.
    ///
    /// With `follow` it waits through outages. With `expiry` it reports each expiry as a delete whose `expired` is
    /// true, and omits renewals: puts with a TTL that repeat the value of a put with a TTL. With both `expiry` and
    /// `since`, it first reads a full copy to find the keys that can expire.
    #[pyo3(signature = (*, since=None, follow=false, prefix=None, allow_missing_nodes=false, expiry=false))]
    fn changes<'py>(
        &self,
        py: Python<'py>,
        since: Option<&str>,
        follow: bool,
        prefix: Option<&Bound<'_, PyAny>>,
        allow_missing_nodes: bool,
        expiry: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        Changes::open(&self.namespace, since, follow, prefix, allow_missing_nodes, expiry)?
            .on(py, &self.runner)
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
    ) -> PyResult<Bound<'py, PyAny>> {
        let runner = Some(Arc::clone(&self.runner));
        let opening =
            MirrorHandle::open(&self.namespace, runner, prefix, timeout, allow_missing_nodes)?;
        let call = self
            .runner
            .start_wait(py, OnClose::Return(closed), opening, |py, it| it.into_public(py))?;
        py.import(mirror::MODULE)?.call_method1("MirrorCall", (call.getattr("_future")?,))
    }

    /// Iterates over all keys, in no particular order.
    fn keys(&self) -> AsyncItems {
        self.scan(Yield::Keys)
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
    ) -> PyResult<AsyncItems> {
        let reader = self.namespace.range(&bytes(group)?, arguments::range(options)?);
        Ok(AsyncItems {
            runner: Arc::clone(&self.runner),
            pages: Arc::new(Pages::of_range(reader)),
        })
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
    ) -> PyResult<Bound<'py, PyAny>> {
        let (group, (range, options)) =
            (bytes(group)?.into_owned(), arguments::delete_range(options)?);
        let namespace = Arc::clone(&self.namespace);
        let deleted = async move { namespace.delete_range(&group, range, &options).await };
        self.runner
            .start_write(py, deleted, |py, count| Ok(count.into_pyobject(py)?.into_any().unbind()))
    }

    fn __repr__(&self) -> String {
        format!("<annulus.AsyncNamespace {:?}>", self.namespace.name())
    }
}

fn nothing(py: Python<'_>, batch: &Batch, outcomes: Outcomes) -> PyResult<Py<PyAny>> {
    all_written(py, batch, outcomes).map(|()| py.None())
}

impl AsyncNamespace {
    fn written<'py>(
        &self,
        py: Python<'py>,
        writing: impl Future<Output = Result<client::Written, Error>> + Send + 'static,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.runner.start_write(py, writing, |py, written| {
            Ok(Py::new(py, Written::new(py, &written))?.into_any())
        })
    }

    fn batch<'py>(
        &self,
        py: Python<'py>,
        batch: Batch,
        finish: fn(Python<'_>, &Batch, Outcomes) -> PyResult<Py<PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let namespace = Arc::clone(&self.namespace);
        let is_read = batch.operations.iter().all(|it| matches!(it, BatchOperation::Get { .. }));
        let work = async move {
            let outcomes = namespace.batch(&batch.operations, batch.timeout).await;
            Ok::<_, Error>((batch, outcomes))
        };
        let finish = move |py: Python<'_>, (batch, outcomes)| finish(py, &batch, outcomes);
        match is_read {
            true => self.runner.start(py, work, finish),
            false => self.runner.start_write(py, work, finish),
        }
    }

    fn scan(&self, yields: Yield) -> AsyncItems {
        let pages = Arc::new(Pages::new(&self.namespace, yields));
        AsyncItems { runner: Arc::clone(&self.runner), pages }
    }
}

/// An asynchronous iterator over a namespace. After an error or a cancellation it continues where it was.
#[pyclass(frozen, module = "annulus")]
pub(crate) struct AsyncItems {
    runner: Arc<Runner>,
    pages: Arc<Pages>,
}

#[pymethods]
impl AsyncItems {
    fn __aiter__(this: PyRef<'_, Self>) -> PyRef<'_, Self> {
        this
    }

    fn __anext__<'py>(this: &Bound<'py, Self>) -> PyResult<Bound<'py, PyAny>> {
        static NEXT: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        NEXT.import(this.py(), "annulus._call", "NextItem")?.call1((this,))
    }

    /// Starts a call that ends when a key is available, or with `StopAsyncIteration`.
    #[pyo3(name = "_fill")]
    fn fill<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        self.pages.warn_of_older_node(py)?;
        let mut step = self.pages.step();
        if matches!(step, Step::Ready) {
            return self.runner.done(py, Ok(py.None()));
        }
        let pages = Arc::clone(&self.pages);
        let filled = async move {
            while let Step::Fetch(request) = step {
                pages.store(request.fetch().await?);
                step = pages.step();
            }
            Ok::<_, Error>((pages, step))
        };
        self.runner.start(py, filled, |py, (pages, step)| match step {
            Step::End => pages.warn_of_older_node(py).and(Err(PyStopAsyncIteration::new_err(()))),
            _ => Ok(py.None()),
        })
    }

    /// Removes the next key, or returns `None` if its page has not arrived.
    #[pyo3(name = "_take")]
    fn take(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        self.pages.take(py)
    }
}
