//! The Python package `annulus`: the Rust driver for programs in Python, blocking and with asyncio.
//!
//! ```text
//! arguments.rs     Python's arguments, as options of the driver
//! keys.rs          keys, and tuples of a group and an item
//! values.rs        results, as Python objects
//! errors.rs        errors, as exceptions
//! batches.rs       calls with several keys
//! pages.rs         the position of a scan or a range read
//! changes.rs       change feeds
//! mirror.rs        mirrors
//! watch.rs         watches
//! reader.rs        lends a feed or a watch to one call
//! locks.rs         Lock, AsyncLock
//! update.rs        calls the function of an update
//! wait.rs          runs a future of the driver on the calling thread
//! exit.rs          stops daemon threads when the interpreter exits
//! blocking.rs      Client, Namespace
//! tasks.rs         runs futures of the driver on an event loop
//! asynchronous.rs  AsyncClient, AsyncNamespace
//! ```
//! Invariant: no thread of the driver ever waits for the interpreter's lock.
//!
//! The doc comments of classes and methods are the docstrings. `python/annulus/_annulus.pyi` repeats them for
//! editors, and a test compares the two.

#![expect(clippy::disallowed_types, reason = "as in the driver: no shard runs here")]

mod arguments;
mod asynchronous;
mod batches;
mod blocking;
mod changes;
mod errors;
mod exit;
mod keys;
mod locks;
mod mirror;
mod pages;
mod reader;
mod tasks;
mod update;
mod values;
mod wait;
mod watch;

/// The compiled part of the package.
#[pyo3::pymodule]
mod _annulus {
    #[pymodule_export]
    use super::asynchronous::{AsyncClient, AsyncNamespace};
    #[pymodule_export]
    use super::blocking::{Client, Namespace};
    #[pymodule_export]
    use super::errors::{
        ConditionFailed, Error, LockLost, MayBeApplied, NotStarted, Refused, Siblings, Unreachable,
    };
    #[pymodule_export]
    use super::locks::{AsyncLock, Lock};
    #[pymodule_export]
    use super::values::{Read, Value, Version, Written};

    #[pymodule_export]
    #[expect(non_upper_case_globals, reason = "Python's name")]
    const __version__: &str = env!("CARGO_PKG_VERSION");

    #[pymodule_init]
    fn init(module: &pyo3::Bound<'_, pyo3::types::PyModule>) -> pyo3::PyResult<()> {
        super::errors::set_defaults(module.py())?;
        super::exit::install(module.py())
    }
}
