//! The consistency levels of a get or a write, and the replies that they require.

use annulus_cluster::coordinator::{Defaults, Requirement, Scope};
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Condition, Level};
use annulus_net::wire::operation::{Delete, Operation as Request, Put};
use annulus_net::wire::request::Refusal;

use crate::context::Context;
use crate::metadata::namespaces::{Availability, Mode, Namespace, QuorumRule};

/// The total, primary and durable consistency levels of a request.
#[inline]
pub(super) fn levels_of(request: &Request<'_>) -> [Level; 3] {
    match request {
        Request::Get(get) => [get.level, get.primary, Level::Default],
        Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) => {
            [options.level, options.primary, options.durable]
        }
    }
}

/// The replicas among which the request's consistency level must be met.
pub(super) fn scope_of(namespace: &Namespace, request: &Request<'_>) -> Scope {
    let (level, default) = match request {
        Request::Get(get) => (get.level, namespace.r),
        Request::Put(put) => (put.options.level, namespace.w),
        Request::Delete(delete) => (delete.options.level, namespace.w),
    };
    Scope::of(if level == Level::Default { default.into() } else { level })
}

/// How many of the replicas of one set must acknowledge the request.
pub(super) fn requirement_in(
    scope: Scope,
    defaults: &Defaults,
    request: &Request<'_>,
) -> Result<Requirement, Refusal> {
    let requirement = match request {
        Request::Get(get) => Requirement::read(defaults, get.level, get.primary, get.flags),
        Request::Put(put) => {
            let it = &put.options;
            Requirement::write(defaults, it.level, it.primary, it.durable, it.flags)
        }
        Request::Delete(delete) => {
            let it = &delete.options;
            Requirement::write(defaults, it.level, it.primary, it.durable, it.flags)
        }
    }?;
    Ok(match scope {
        // No fallback replica counts, not even the coordinator.
        Scope::Each => Requirement { primary: requirement.needed(), sloppy: false, ..requirement },
        Scope::All | Scope::Own => requirement,
    })
}

/// Whether the request needs more than the immediate reply of a single replica.
#[inline]
pub(super) fn needs_others(request: &Request<'_>) -> bool {
    matches!(request, Request::Get(get) if get.max_staleness_ms > 0)
        || levels_of(request).iter().any(|level| matches!(level, Level::Count(2..)))
}

/// The actual number of replicas, and the namespace's defaults for requests that give no level.
pub(super) fn defaults<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    namespace: &Namespace,
    copies: u8,
) -> Defaults {
    let rule = QuorumRule::of(namespace);
    Defaults {
        n: namespace.n,
        copies,
        w: rule.replicas_needed(namespace.w, copies),
        r: rule.replicas_needed(namespace.r, copies),
        sloppy: namespace.availability == Availability::Ap,
        synced: cx.store.durability_window_ms() == 0,
    }
}

/// Whether the request is a write whose coordinator must be able to read its own record of the key. A proposer of a
/// linearizable key is chosen by other rules.
#[inline]
pub(super) fn reads_first(mode: Mode, request: &Request<'_>) -> bool {
    match mode {
        Mode::Lww => is_conditional(request),
        Mode::Siblings => !matches!(request, Request::Get(_)),
        Mode::Linearizable => false,
    }
}

/// Whether the request depends on what the key holds.
#[inline]
pub(super) fn is_conditional(request: &Request<'_>) -> bool {
    match request {
        Request::Get(_) => false,
        Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) => {
            options.condition != Condition::Always
        }
    }
}
