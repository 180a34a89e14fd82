//! Runs futures of the driver on asyncio's event loops.
//!
//! ```text
//! call      a task is polled once, which sends its request; the caller gets a `Call`
//! answer    a thread of the driver adds the task to the inbox, and writes a byte if that was empty
//! byte      the event loop polls all tasks of the inbox, and completes their futures
//! ```
//! An event loop owns its tasks through its reader callback, so closing the loop frees them and
//! their sockets. A client refers to them weakly.
//!
//! Invariants: the driver's threads only use the inbox, and never wait for the interpreter's lock.
//! All other mutexes are locked under the interpreter's lock and without running Python code, so a
//! fork never finds them locked. A process never uses or unregisters an inherited inbox.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};

use annulus_client::Error;
use pyo3::exceptions::{PyRuntimeError, PyStopIteration};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

use crate::errors::{Failure, raised};
use crate::wait::wait;

/// Starts the calls of one client, each on the event loop of its caller.
#[derive(Default)]
pub(crate) struct Runner {
    attachments: Mutex<Vec<Attachment>>,
    is_closed: AtomicBool,
}

/// An event loop on which a client has been used.
struct Attachment {
    event_loop: Py<PyAny>,
    tasks: Weak<Tasks>,
}

impl Attachment {
    /// `None` if the loop is closed or belongs to the parent process.
    fn tasks(&self) -> Option<Arc<Tasks>> {
        self.tasks.upgrade().filter(|tasks| tasks.inbox.is_of_this_process())
    }
}

impl Runner {
    /// Begins a task, and returns its `Call`. `finish` converts the result for Python.
    pub(crate) fn start<'py, T: Send + 'static, E: Into<Failure> + Send + 'static>(
        &self,
        py: Python<'py>,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
        finish: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
    ) -> PyResult<Bound<'py, PyAny>> {
        Ok(self.begin(py, OnClose::Cancel, work, finish)?.0)
    }

    /// As [`Runner::start`], for a task that may change data.
    pub(crate) fn start_write<'py, T: Send + 'static, E: Into<Failure> + Send + 'static>(
        &self,
        py: Python<'py>,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
        finish: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
    ) -> PyResult<Bound<'py, PyAny>> {
        Ok(self.begin(py, OnClose::Complete, work, finish)?.0)
    }

    /// As [`Runner::start`], for a task that can wait without a limit. It is dropped as soon as its call is cancelled.
    pub(crate) fn start_wait<'py, T: Send + 'static, E: Into<Failure> + Send + 'static>(
        &self,
        py: Python<'py>,
        on_close: OnClose,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
        finish: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
    ) -> PyResult<Bound<'py, PyAny>> {
        let (call, task) = self.begin(py, on_close, work, finish)?;
        if let Some(task) = task {
            call.getattr("_future")?.call_method1("add_done_callback", (task,))?;
        }
        Ok(call)
    }

    fn begin<'py, T: Send + 'static, E: Into<Failure> + Send + 'static>(
        &self,
        py: Python<'py>,
        on_close: OnClose,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
        finish: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
    ) -> PyResult<(Bound<'py, PyAny>, Option<TaskHandle>)> {
        let event_loop = self.event_loop(py)?;
        if self.is_closed() {
            let result = if let OnClose::Return(result) = on_close { result } else { closed };
            return Ok((completed_call(&event_loop, result(py))?, None));
        }
        let work = async move {
            let outcome = work.await;
            let finish: Finish = Box::new(move |py| match outcome {
                Ok(outcome) => finish(py, outcome),
                Err(error) => Err(error.into().raised(py)),
            });
            finish
        };
        let tasks = self.tasks_on(&event_loop)?;
        let future = event_loop.call_method0(intern!(py, "create_future"))?;
        let task = Task { work: Box::pin(work), future: future.clone().unbind(), on_close };
        let id = tasks.next_id.fetch_add(1, Ordering::Relaxed);
        tasks.poll(py, id, task)?;
        Ok((call_of(&future)?, Some(TaskHandle { tasks: Arc::downgrade(&tasks), id })))
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// A `Call` that is already complete.
    pub(crate) fn done<'py>(
        &self,
        py: Python<'py>,
        result: PyResult<Py<PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        completed_call(&self.event_loop(py)?, result)
    }

    /// The futures of the unfinished writes on the running loop.
    pub(crate) fn writes(&self, py: Python<'_>) -> Vec<Py<PyAny>> {
        let is_running =
            |event_loop: &Bound<'_, PyAny>| running_loop(py).is_ok_and(|it| it.is(event_loop));
        let Some((_, tasks)) = self.attached(py).into_iter().find(|(it, _)| is_running(it)) else {
            return Vec::new();
        };
        let pending = lock(&tasks.pending);
        let writes = pending.values().filter(|task| matches!(task.on_close, OnClose::Complete));
        writes.map(|task| task.future.clone_ref(py)).collect()
    }

    /// Completes the writes in flight, cancels the other calls, and refuses new ones.
    pub(crate) fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.is_closed.store(true, Ordering::Relaxed);
        let attached = self.attached(py);
        let running = running_loop(py).ok();
        for (event_loop, tasks) in attached {
            tasks.is_closed.store(true, Ordering::Relaxed);
            let is_ours = running.as_ref().is_some_and(|running| running.is(&event_loop));
            if is_ours || !event_loop.call_method0("is_running")?.is_truthy()? {
                tasks.detach(&event_loop)?;
            } else {
                // Only the loop's own thread may touch it.
                tasks.inbox.ring();
            }
        }
        Ok(())
    }

    fn attached<'py>(&self, py: Python<'py>) -> Vec<(Bound<'py, PyAny>, Arc<Tasks>)> {
        let attachments = lock(&self.attachments);
        let pair = |it: &Attachment| Some((it.event_loop.bind(py).clone(), it.tasks()?));
        attachments.iter().filter_map(pair).collect()
    }

    /// The running loop. Outside of one, as in `loop.run_until_complete(keys.get(key))`, the loop
    /// that the client has used last.
    fn event_loop<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        running_loop(py).or_else(|error| Ok(self.attached(py).pop().ok_or(error)?.0))
    }

    fn tasks_on(&self, event_loop: &Bound<'_, PyAny>) -> PyResult<Arc<Tasks>> {
        let mut attachments = lock(&self.attachments);
        let mut of_loop = attachments.iter().filter(|it| it.event_loop.is(event_loop));
        if let Some(tasks) = of_loop.find_map(Attachment::tasks) {
            return Ok(tasks);
        }
        let ended: Vec<_> = attachments.extract_if(.., |it| it.tasks.strong_count() == 0).collect();
        drop(attachments);
        drop(ended);
        let tasks = Tasks::attach(event_loop)?;
        let event_loop = event_loop.clone().unbind();
        lock(&self.attachments).push(Attachment { event_loop, tasks: Arc::downgrade(&tasks) });
        Ok(tasks)
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        let attachments = self.attachments.get_mut().unwrap_or_else(PoisonError::into_inner);
        for tasks in attachments.iter().filter_map(Attachment::tasks) {
            tasks.is_abandoned.store(true, Ordering::Relaxed);
            tasks.inbox.ring();
        }
    }
}

/// Converts the result of a task for Python.
type Finish = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

struct Task {
    work: Pin<Box<dyn Future<Output = Finish> + Send>>,
    /// The asyncio future that receives the result.
    future: Py<PyAny>,
    on_close: OnClose,
}

/// What happens to an unfinished task when its client is closed.
#[derive(Clone, Copy)]
pub(crate) enum OnClose {
    Cancel,
    Complete,
    /// The call ends with this result.
    Return(fn(Python<'_>) -> PyResult<Py<PyAny>>),
}

/// The result of a call on a closed client.
pub(crate) fn closed(py: Python<'_>) -> PyResult<Py<PyAny>> {
    Err(raised(py, &Error::Unreachable { what: "this client is closed".to_owned() }))
}

/// The done callback of a task's future, which drops the task.
#[pyclass(frozen, module = "annulus")]
struct TaskHandle {
    tasks: Weak<Tasks>,
    id: u64,
}

#[pymethods]
impl TaskHandle {
    fn __call__(&self, future: &Bound<'_, PyAny>) -> PyResult<()> {
        let tasks = self.tasks.upgrade().filter(|it| it.inbox.is_of_this_process());
        let Some(tasks) = tasks else { return Ok(()) };
        tasks.resume(future.py(), self.id)?;
        if tasks.is_abandoned.load(Ordering::Relaxed) {
            // The loop may have no task left.
            tasks.inbox.ring();
        }
        Ok(())
    }
}

/// Runs tasks to their end on the calling thread. If a signal handler raises an exception, the rest are cancelled.
fn run_to_end(py: Python<'_>, mut tasks: Vec<Task>) -> PyResult<()> {
    let mut ended = Vec::new();
    let all = std::future::poll_fn(|context| {
        for mut task in std::mem::take(&mut tasks) {
            match task.work.as_mut().poll(context) {
                Poll::Ready(finish) => ended.push((task.future, finish)),
                Poll::Pending => tasks.push(task),
            }
        }
        if tasks.is_empty() { Poll::Ready(Ok::<_, Error>(())) } else { Poll::Pending }
    });
    let waited = wait(py, all);
    for (future, finish) in ended {
        complete(future.bind(py), finish(py))?;
    }
    for task in tasks {
        task.future.call_method0(py, "cancel")?;
    }
    waited
}

/// The tasks of one client on one event loop.
struct Tasks {
    inbox: Arc<Inbox>,
    /// Readable after [`Inbox::ring`].
    signal: UnixStream,
    pending: Mutex<BTreeMap<u64, Task>>,
    next_id: AtomicU64,
    /// The client was closed: see [`OnClose`].
    is_closed: AtomicBool,
    /// The client was garbage-collected: pending tasks still finish.
    is_abandoned: AtomicBool,
}

impl Tasks {
    fn attach(event_loop: &Bound<'_, PyAny>) -> PyResult<Arc<Tasks>> {
        let (bell, signal) = UnixStream::pair()?;
        bell.set_nonblocking(true)?;
        signal.set_nonblocking(true)?;
        let tasks = Arc::new(Tasks {
            inbox: Arc::new(Inbox { ready: Mutex::default(), bell, process: std::process::id() }),
            signal,
            pending: Mutex::default(),
            next_id: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
        });
        let reader = Reader(Arc::clone(&tasks));
        event_loop.call_method1("add_reader", (tasks.signal.as_raw_fd(), reader))?;
        Ok(tasks)
    }

    /// Unregisters from the loop, and ends the pending tasks.
    fn detach(&self, event_loop: &Bound<'_, PyAny>) -> PyResult<()> {
        let pending = std::mem::take(&mut *lock(&self.pending));
        if !event_loop.call_method0("is_closed")?.is_truthy()? {
            event_loop.call_method1("remove_reader", (self.signal.as_raw_fd(),))?;
            let (py, mut writes) = (event_loop.py(), Vec::new());
            for task in pending.into_values() {
                match task.on_close {
                    _ if is_done(task.future.bind(py))? => {}
                    OnClose::Cancel => _ = task.future.call_method0(py, "cancel")?,
                    OnClose::Complete => writes.push(task),
                    OnClose::Return(result) => complete(task.future.bind(py), result(py))?,
                }
            }
            if !writes.is_empty() {
                run_to_end(py, writes)?;
            }
        }
        Ok(())
    }

    fn poll(&self, py: Python<'_>, id: u64, mut task: Task) -> PyResult<()> {
        let waker = Waker::from(Arc::new(TaskWaker { id, inbox: Arc::clone(&self.inbox) }));
        match task.work.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(finish) => complete(task.future.bind(py), finish(py))?,
            // The function of an `update`, or another thread, has closed the client.
            Poll::Pending if self.is_closed.load(Ordering::Relaxed) => match task.on_close {
                OnClose::Cancel => _ = task.future.call_method0(py, "cancel")?,
                OnClose::Complete => run_to_end(py, vec![task])?,
                OnClose::Return(result) => complete(task.future.bind(py), result(py))?,
            },
            Poll::Pending => _ = lock(&self.pending).insert(id, task),
        }
        Ok(())
    }

    /// Continues a task that was woken. A cancelled task is dropped only now, so that later
    /// operations on its key still wait for the answer to a request that it has sent.
    fn resume(&self, py: Python<'_>, id: u64) -> PyResult<()> {
        let Some(task) = lock(&self.pending).remove(&id) else { return Ok(()) };
        if is_done(task.future.bind(py))? { Ok(()) } else { self.poll(py, id, task) }
    }
}

/// The callback that an event loop runs when the inbox has tasks.
#[pyclass(frozen, module = "annulus")]
struct Reader(Arc<Tasks>);

#[pymethods]
impl Reader {
    fn __call__(&self, py: Python<'_>) -> PyResult<()> {
        let tasks = &self.0;
        if !tasks.inbox.is_of_this_process() {
            return Ok(());
        }
        // Fails only if there is nothing to read.
        let _ = (&tasks.signal).read(&mut [0; 64]);
        let ready = std::mem::take(&mut *lock(&tasks.inbox.ready));
        let mut outcome = Ok(());
        for id in ready {
            // The others are not woken again, so they are resumed after an error too.
            outcome = outcome.and(tasks.resume(py, id));
        }
        let is_finished = tasks.is_closed.load(Ordering::Relaxed)
            || tasks.is_abandoned.load(Ordering::Relaxed) && lock(&tasks.pending).is_empty();
        if is_finished {
            tasks.detach(&running_loop(py)?)?;
        }
        outcome
    }
}

/// The tasks that can continue.
struct Inbox {
    ready: Mutex<Vec<u64>>,
    bell: UnixStream,
    process: u32,
}

impl Inbox {
    fn is_of_this_process(&self) -> bool {
        self.process == std::process::id()
    }

    fn ring(&self) {
        // A byte that does not fit is not needed: others are there.
        let _ = (&self.bell).write(&[1]);
    }
}

struct TaskWaker {
    id: u64,
    inbox: Arc<Inbox>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        // A child process wakes inherited tasks when it drops those before them.
        if !self.inbox.is_of_this_process() {
            return;
        }
        let mut ready = lock(&self.inbox.ready);
        ready.push(self.id);
        if ready.len() == 1 {
            self.inbox.ring();
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn running_loop(py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
    static GET: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    GET.import(py, "asyncio", "get_running_loop")?.call0()
}

fn call_of<'py>(future: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    static CALL: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    CALL.import(future.py(), "annulus._call", "Call")?.call1((future,))
}

fn completed_call<'py>(
    event_loop: &Bound<'py, PyAny>,
    result: PyResult<Py<PyAny>>,
) -> PyResult<Bound<'py, PyAny>> {
    let future = event_loop.call_method0(intern!(event_loop.py(), "create_future"))?;
    complete(&future, result)?;
    call_of(&future)
}

fn is_done(future: &Bound<'_, PyAny>) -> PyResult<bool> {
    future.call_method0(intern!(future.py(), "done"))?.extract()
}

fn complete(future: &Bound<'_, PyAny>, result: PyResult<Py<PyAny>>) -> PyResult<()> {
    let py = future.py();
    let set = match result {
        Ok(result) => future.call_method1(intern!(py, "set_result"), (result,)),
        Err(mut error) => {
            // A future cannot hold this exception. Coroutines convert it in the same way.
            if error.is_instance_of::<PyStopIteration>(py) {
                let converted = PyRuntimeError::new_err("the function raised StopIteration");
                converted.set_cause(py, Some(error));
                error = converted;
            }
            future.call_method1(intern!(py, "set_exception"), (error.into_value(py),))
        }
    };
    // The function of an `update` may have cancelled its own call.
    set.map(drop).or_else(|error| if is_done(future)? { Ok(()) } else { Err(error) })
}
