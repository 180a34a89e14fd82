//! Python's arguments as options of the driver. What is wrong is told by its name.

use std::borrow::Cow;
use std::path::Path;
use std::time::Duration;

use annulus_client::{
    Access, Client, ClientOptions, Context, Error, LockOptions, Login, Namespace, RangeOptions,
    ReadOptions, Tls, WriteOptions, parse_url,
};
use annulus_wire::fields::{Condition, Level, OperationFlags, Ttl};
use pyo3::exceptions::{PyOSError, PyRuntimeWarning, PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyDelta, PyDict, PyMapping, PyMemoryView, PyString};

use crate::keys::stored;
use crate::values::{Pair, Read, Version};

/// Variable with a login.
const LOGIN: &str = "ANNULUS_LOGIN";

/// The bytes of a key or value; those of text are UTF-8.
pub(crate) fn bytes<'a>(object: &'a Bound<'_, PyAny>) -> PyResult<Cow<'a, [u8]>> {
    if let Ok(bytes) = object.cast::<PyBytes>() {
        return Ok(Cow::Borrowed(bytes.as_bytes()));
    }
    if let Ok(text) = object.cast::<PyString>() {
        return Ok(Cow::Owned(text.to_cow()?.into_owned().into_bytes()));
    }
    if let Ok(bytes) = object.cast::<PyByteArray>() {
        return Ok(Cow::Owned(bytes.to_vec()));
    }
    if object.is_instance_of::<PyMemoryView>() {
        return Ok(Cow::Owned(object.call_method0("tobytes")?.extract()?));
    }
    let found = object.get_type().name()?;
    Err(PyTypeError::new_err(format!("keys and values must be bytes or str, not {found}")))
}

/// Several keys.
pub(crate) fn all_keys(
    namespace: &Namespace,
    objects: &Bound<'_, PyAny>,
) -> PyResult<Vec<Vec<u8>>> {
    if objects.is_instance_of::<PyString>() || objects.is_instance_of::<PyBytes>() {
        return Err(PyTypeError::new_err(
            "expected a collection of keys; for a single key, use the method without `_many`",
        ));
    }
    objects.try_iter()?.map(|object| Ok(stored(namespace, &object?)?.into_owned())).collect()
}

/// Several keys with their values, of a mapping or one by one.
pub(crate) fn all_pairs(namespace: &Namespace, pairs: &Bound<'_, PyAny>) -> PyResult<Vec<Pair>> {
    let pair = |pair: Bound<'_, PyAny>| {
        let (key, value): (Bound<'_, PyAny>, Bound<'_, PyAny>) = pair.extract()?;
        Ok(Pair { key: stored(namespace, &key)?.into_owned(), value: bytes(&value)?.into_owned() })
    };
    match pairs.cast::<PyMapping>() {
        Ok(mapping) => mapping.items()?.iter().map(pair).collect(),
        Err(_) => pairs.try_iter()?.map(|it| pair(it?)).collect(),
    }
}

/// The arguments of an administrative command.
pub(crate) fn to_json(py: Python<'_>, arguments: Option<&Bound<'_, PyAny>>) -> PyResult<String> {
    match arguments {
        None => Ok("{}".to_owned()),
        Some(arguments) => py.import("json")?.call_method1("dumps", (arguments,))?.extract(),
    }
}

pub(crate) fn login(text: &str) -> PyResult<Login> {
    text.parse().map_err(PyValueError::new_err)
}

/// A number of seconds, or a `timedelta`. Infinity is the longest time.
pub(crate) fn seconds(name: &str, object: &Bound<'_, PyAny>) -> PyResult<Duration> {
    let seconds: f64 = if object.is_instance_of::<PyDelta>() {
        object.call_method0("total_seconds")?.extract()?
    } else {
        object.extract().map_err(|_| {
            PyTypeError::new_err(format!("{name} must be a number of seconds or a timedelta"))
        })?
    };
    if seconds == f64::INFINITY {
        return Ok(Duration::MAX);
    }
    Duration::try_from_secs_f64(seconds).map_err(|_| {
        PyValueError::new_err(format!("invalid {name} {seconds}: expected a non-negative duration"))
    })
}

fn count(name: &str, object: &Bound<'_, PyAny>) -> PyResult<usize> {
    let invalid = format!("invalid {name} {object}: expected a non-negative integer");
    object.extract().map_err(|_| PyValueError::new_err(invalid))
}

fn level(name: &str, object: &Bound<'_, PyAny>) -> PyResult<Level> {
    let text = object.str()?.to_cow()?.into_owned();
    text.parse().map_err(|what| PyValueError::new_err(format!("{name}: {what}")))
}

fn unknown(name: &str, known: &str) -> PyErr {
    PyTypeError::new_err(format!("unknown argument {name:?}; expected {known}"))
}

/// Visits the options that are given and not `None`.
fn each(
    options: Option<&Bound<'_, PyDict>>,
    visit: &mut dyn FnMut(&str, &Bound<'_, PyAny>) -> PyResult<()>,
) -> PyResult<()> {
    for (name, value) in options.into_iter().flatten() {
        let name = name.cast::<PyString>()?.to_cow()?.into_owned();
        if !value.is_none() {
            visit(&name, &value)?;
        }
    }
    Ok(())
}

/// What the end of a `with` block does if its lock was lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnLoss {
    Warn,
    Raise,
}

/// Options of a lock.
pub(crate) fn lock(options: Option<&Bound<'_, PyDict>>) -> PyResult<(LockOptions, OnLoss)> {
    let (mut lock, mut on_loss) = (LockOptions::default(), OnLoss::Warn);
    each(options, &mut |name, value| {
        match name {
            "ttl" => lock.ttl = seconds(name, value)?,
            "owner" => lock.owner = value.extract()?,
            "wait" => lock.wait = Some(seconds(name, value)?),
            "raise_on_loss" if value.is_truthy()? => on_loss = OnLoss::Raise,
            "raise_on_loss" => {}
            _ => return Err(unknown(name, "ttl, owner, wait and raise_on_loss")),
        }
        Ok(())
    })?;
    Ok((lock, on_loss))
}

/// Options of a read.
pub(crate) fn read(options: Option<&Bound<'_, PyDict>>) -> PyResult<ReadOptions> {
    let mut read = ReadOptions::default();
    each(options, &mut |name, value| {
        match name {
            "r" => read.level = level(name, value)?,
            "max_staleness" => read.max_staleness = Some(seconds(name, value)?),
            "timeout" => read.timeout = Some(seconds(name, value)?),
            _ => return Err(unknown(name, "r, max_staleness and timeout")),
        }
        Ok(())
    })?;
    Ok(read)
}

/// The same for a read whose answer decides about no write.
pub(crate) fn plain_read(options: Option<&Bound<'_, PyDict>>) -> PyResult<ReadOptions> {
    Ok(ReadOptions { flags: OperationFlags::NO_CONTEXT, ..read(options)? })
}

/// Applies an option that selects items. `None` for any other option.
fn bound(
    range: &RangeOptions,
    name: &str,
    value: &Bound<'_, PyAny>,
) -> PyResult<Option<RangeOptions>> {
    let narrow = match name {
        "start" => RangeOptions::from,
        "after" => RangeOptions::after,
        "stop" => RangeOptions::to,
        "prefix" => RangeOptions::with_prefix,
        _ => return Ok(None),
    };
    Ok(Some(narrow(range.clone(), &bytes(value)?)))
}

/// Options of a range read.
pub(crate) fn range(options: Option<&Bound<'_, PyDict>>) -> PyResult<RangeOptions> {
    let mut range = RangeOptions::default();
    each(options, &mut |name, value| {
        range = match name {
            "reverse" if value.is_truthy()? => range.clone().reverse(),
            "reverse" => return Ok(()),
            "limit" => range.clone().with_limit(count(name, value)? as u64),
            "r" => range.clone().with_level(level(name, value)?),
            "timeout" => range.clone().with_timeout(seconds(name, value)?),
            _ => bound(&range, name, value)?.ok_or_else(|| {
                unknown(name, "start, after, stop, prefix, reverse, limit, r and timeout")
            })?,
        };
        Ok(())
    })?;
    Ok(range)
}

/// Options of the deletion of a range.
pub(crate) fn delete_range(
    options: Option<&Bound<'_, PyDict>>,
) -> PyResult<(RangeOptions, WriteOptions)> {
    let (mut range, mut write) = (RangeOptions::default(), WriteOptions::default());
    each(options, &mut |name, value| {
        match name {
            "r" => range = range.clone().with_level(level(name, value)?),
            "w" => write.level = level(name, value)?,
            "dw" => write.durable = level(name, value)?,
            "whole_group" => range = range.clone().allow_whole_group(value.extract()?),
            "timeout" => {
                let timeout = seconds(name, value)?;
                (range, write.timeout) = (range.clone().with_timeout(timeout), Some(timeout));
            }
            _ => {
                range = bound(&range, name, value)?.ok_or_else(|| {
                    unknown(name, "start, after, stop, prefix, whole_group, r, w, dw and timeout")
                })?;
            }
        }
        Ok(())
    })?;
    if let Some(options) = options.filter(|_| range.needs_whole_group_warning()) {
        let what = c"an empty bound makes delete_range delete the whole group. Pass whole_group=False to refuse \
            that, or whole_group=True if it is intended";
        PyErr::warn(options.py(), &options.py().get_type::<PyRuntimeWarning>(), what, 1)?;
        range = range.allow_whole_group(true);
    }
    Ok((range, write))
}

/// Options of a put or delete.
pub(crate) fn write(options: Option<&Bound<'_, PyDict>>) -> PyResult<WriteOptions> {
    let Some(options) = options else { return Ok(WriteOptions::default()) };
    let Some(read) = options.get_item("if_unchanged")? else { return write_many(Some(options)) };
    // `None` is refused too: it would silently remove the condition.
    let read = read.cast::<Read>().map_err(|_| {
        PyTypeError::new_err("if_unchanged must be the result of `read`, also for an absent key")
    })?;
    let others = options.copy()?;
    others.del_item("if_unchanged")?;
    let write = parse_write(Some(&others))?;
    if write.condition != Condition::Always || write.context.is_some() {
        let what = "if_unchanged cannot be combined with if_absent, if_version or context";
        return Err(PyTypeError::new_err(what));
    }
    Ok(write.if_unchanged(&read.get().without_values(options.py())))
}

/// Options of a write of several keys.
pub(crate) fn write_many(options: Option<&Bound<'_, PyDict>>) -> PyResult<WriteOptions> {
    let write = parse_write(options)?;
    if let Some(options) = options
        && write.condition == Condition::Always
        && options.contains("if_version")?
    {
        let what =
            c"if_version=None makes the write unconditional. If the key was absent when it was \
            read, pass if_unchanged=read instead; otherwise leave the argument out";
        PyErr::warn(options.py(), &options.py().get_type::<PyRuntimeWarning>(), what, 1)?;
    }
    Ok(write)
}

/// Options of an update, which sets the condition and the context itself.
pub(crate) fn update(options: Option<&Bound<'_, PyDict>>) -> PyResult<WriteOptions> {
    each(options, &mut |name, _| match name {
        "ttl" | "w" | "dw" | "timeout" => Ok(()),
        _ => Err(unknown(name, "ttl, w, dw and timeout")),
    })?;
    parse_write(options)
}

fn parse_write(options: Option<&Bound<'_, PyDict>>) -> PyResult<WriteOptions> {
    let mut write = WriteOptions::default();
    each(options, &mut |name, value| {
        match name {
            "ttl" => write.ttl = ttl(seconds(name, value)?)?,
            "if_absent" if value.is_truthy()? => write.condition = Condition::IfAbsent,
            "if_absent" => {}
            "if_version" => {
                let version: Version = value.extract().map_err(|_| {
                    PyTypeError::new_err("if_version must be the version of a value that was read")
                })?;
                write.condition = Condition::IfVersion(version.0);
            }
            "context" => write.context = Some(Context(bytes(value)?.into_owned())),
            "w" => write.level = level(name, value)?,
            "dw" => write.durable = level(name, value)?,
            "timeout" => write.timeout = Some(seconds(name, value)?),
            "if_unchanged" => {
                return Err(PyTypeError::new_err(
                    "if_unchanged applies to one key: use put or delete",
                ));
            }
            _ => {
                let known = "ttl, if_unchanged, if_absent, if_version, context, w, dw and timeout";
                return Err(unknown(name, known));
            }
        }
        Ok(())
    })?;
    Ok(write)
}

fn ttl(time: Duration) -> PyResult<Ttl> {
    match u64::try_from(time.as_millis()) {
        _ if time == Duration::MAX => Ok(Ttl::Never),
        Ok(0) => Err(PyValueError::new_err(
            "ttl must be at least a millisecond; use math.inf for no expiry",
        )),
        Ok(millis) => Ok(Duration::from_millis(millis).into()),
        Err(_) => Err(PyValueError::new_err("ttl is too long; use math.inf for no expiry")),
    }
}

/// What a client is made with.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) options: ClientOptions,
    pub(crate) access: Access,
    pub(crate) connections_max: Option<usize>,
    pub(crate) repeat_writes: bool,
}

impl Setup {
    pub(crate) fn new(
        address: Option<&Bound<'_, PyAny>>,
        options: Option<&Bound<'_, PyDict>>,
    ) -> PyResult<Setup> {
        let addresses: Vec<String> = match address {
            Some(address) => match address.cast::<PyString>() {
                Ok(text) => vec![text.to_cow()?.into_owned()],
                Err(_) => address.try_iter()?.map(|it| it?.extract()).collect::<PyResult<_>>()?,
            },
            None => std::env::var(LOGIN).into_iter().collect(),
        };
        let given: Vec<&str> =
            addresses.iter().map(|it| it.trim()).filter(|it| !it.is_empty()).collect();
        let mut setup = match parse_url(&given.join(",")) {
            Ok((options, access)) => {
                Setup { options, access, connections_max: None, repeat_writes: false }
            }
            Err(Error::Refused { message, .. }) => return Err(PyValueError::new_err(message)),
            Err(error) => return Err(PyValueError::new_err(error.to_string())),
        };
        setup.options.name = "annulus-python".to_owned();
        let (mut tls_ca, mut tls_cert, mut tls_key) = (None, None, None);
        each(options, &mut |name, value| {
            let text = || Ok::<String, PyErr>(value.str()?.to_cow()?.into_owned());
            match name {
                "timeout" => setup.options.timeout = seconds(name, value)?,
                "connect_timeout" => setup.options.connect_timeout = seconds(name, value)?,
                "connections_max" => setup.connections_max = Some(count(name, value)?),
                "data_centre" => setup.options.data_centre = text()?,
                "name" => setup.options.name = text()?,
                "repeat_writes" => setup.repeat_writes = value.extract()?,
                "tls_ca" => tls_ca = Some(text()?),
                "tls_cert" => tls_cert = Some(text()?),
                "tls_key" => tls_key = Some(text()?),
                _ => {
                    let known = "timeout, connect_timeout, connections_max, data_centre, name, \
                                 repeat_writes, tls_ca, tls_cert and tls_key";
                    return Err(unknown(name, known));
                }
            }
            Ok(())
        })?;
        let failed =
            |file: &str, error: std::io::Error| PyOSError::new_err(format!("{file}: {error}"));
        if let Some(file) = &tls_ca {
            setup.access.tls = Some(Tls::trusting(Path::new(file)).map_err(|it| failed(file, it))?);
        }
        match (tls_cert, tls_key) {
            (None, None) => {}
            (Some(cert), Some(key)) => {
                setup.access = setup.access.secured().map_err(|it| failed("tls", it))?;
                let tls = setup.access.tls.take().ok_or_else(|| {
                    PyValueError::new_err("tls_cert needs tls_ca, or a login with ?ca=")
                })?;
                let tls = tls.with_certificate(Path::new(&cert), Path::new(&key));
                setup.access.tls = Some(tls.map_err(|it| failed(&cert, it))?);
            }
            _ => return Err(PyValueError::new_err("tls_cert and tls_key must be given together")),
        }
        Ok(setup)
    }

    pub(crate) async fn connect(self) -> Result<Client, Error> {
        let client = Client::connect_with(self.options, self.access).await?;
        if let Some(count) = self.connections_max {
            client.set_connections_max(count);
        }
        client.set_repeat_writes(self.repeat_writes);
        Ok(client)
    }
}
