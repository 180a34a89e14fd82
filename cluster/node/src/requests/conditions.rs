//! Refuses the writes that the mode of their namespace cannot make safe. Runs before a write is planned.
//!
//! Outside linearizable namespaces, a condition tests only the coordinator's replica, so it is exact only if the key has
//! no other. Two kinds of writes do not rely on their condition, and are never refused: a write of siblings with a
//! context, which loses no concurrent value, and one with `STALE_OK`, which restores and imports use.
//!
//! Invariant: from format version 7, no other condition is tested on one of several replicas.

use annulus_engine::disk::Disk;
use annulus_engine::model::NamespaceId;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Condition, OperationFlags};
use annulus_net::wire::operation::WriteOptions;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::metadata::namespaces::{DEFAULT_NAME, Mode, Namespace};
use crate::metadata::upgrade::Feature;

/// The refusal of a write, with a message that names its namespace.
pub(crate) struct ModeRefusal {
    status: Status,
    pub(crate) message: String,
}

impl ModeRefusal {
    pub(crate) fn failure(&self) -> Failure<'_> {
        Failure::new(self.status, &self.message)
    }
}

/// Checks a write against the mode of its namespace.
#[inline]
pub(super) fn check<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    namespace: &Namespace,
    options: &WriteOptions<'_>,
) -> Result<(), ModeRefusal> {
    let assumed_mode = match options.flags.has(OperationFlags::BOUNDS) {
        true => Mode::Lww,
        false if options.once.is_some() => Mode::Linearizable,
        false => namespace.mode,
    };
    // The driver resends this write in a way that is safe only in the mode that it assumes. Only ID 0 can have had another
    // mode: before a conversion, or on an empty node of a bootstrap list. This status makes the driver read the mode again.
    if assumed_mode != namespace.mode && namespace.name == DEFAULT_NAME {
        let message = "the mode of the namespace `default` has changed; open it again".to_owned();
        return Err(ModeRefusal { status: Status::NO_NAMESPACE, message });
    }
    match needs_only_replica(cx, namespace.mode, options) {
        true => check_exact(cx, namespace.id),
        false => Ok(()),
    }
}

/// Whether the write has a condition that only the sole replica of its key may test.
#[inline]
pub(super) fn needs_only_replica<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    mode: Mode,
    options: &WriteOptions<'_>,
) -> bool {
    options.condition != Condition::Always
        && mode != Mode::Linearizable
        && !(mode == Mode::Siblings && options.context.is_some())
        && !options.flags.has(OperationFlags::STALE_OK)
        && cx.schema.has(Feature::ExactConditions)
}

/// The failure of such a write in a namespace with one replica, if its coordinator is not the only one.
pub(super) fn replica_unavailable() -> Failure<'static> {
    let what = "cannot test the condition: the key's only replica is unavailable or moving; retry";
    Failure::new(Status::UNAVAILABLE, what).retry_after(100)
}

/// Fails if the namespace refuses conditions.
pub(crate) fn check_exact<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    id: NamespaceId,
) -> Result<(), ModeRefusal> {
    let may_refuse = !cx.network.topology.is_alone() && cx.schema.has(Feature::ExactConditions);
    let refuses = |it: &&Namespace| may_refuse && it.mode != Mode::Linearizable && it.n > 1;
    let Some(Namespace { name, mode, .. }) = cx.schema.resolve(id).filter(refuses) else {
        return Ok(());
    };
    let message = format!(
        "a write that depends on the old value cannot be exact in `{name}`, which has the mode `{}` and several \
         replicas. Use a linearizable namespace, or convert this one: export its keys, run `annulus ns truncate {name} \
         --mode linearizable`, and import them",
        mode.name()
    );
    Err(ModeRefusal { status: Status::BAD_REQUEST, message })
}
