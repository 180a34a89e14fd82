//! Notices backup programs that are too old for the cluster's data.
//!
//! Programs before format version 3 are recognized by `backup.begin`, which later ones send only while the cluster
//! has an earlier version. Programs from version 4 on compare the versions themselves, and report the result.
//!
//! Invariant: a program is refused only if its backup would lack keys. If it would lack settings, the node warns.

use std::time::Duration;

use annulus_backup::cluster::{OUTDATED_PREFIX, monotonic_now};

use crate::node::Node;
use crate::service_error::ServiceError;

/// How long `annulus status` warns after an attempt: a little longer than between daily backups.
const WARNING_TIME: Duration = Duration::from_secs(25 * 3600);

/// Checks a `backup.begin` against the namespaces.
pub(crate) fn check_begin(node: &Node) -> Result<(), ServiceError> {
    let schema = node.schema();
    if let Some(namespace) = schema.iter().find(|it| it.id.has_items()) {
        let what = format!("the ordered items of the namespace `{}`", namespace.name);
        note(node, what.clone());
        return Err(ServiceError::OutdatedBackup(what));
    }
    let feed = schema.feeds().next().map(|(namespace, _)| ("change feed", namespace));
    let quota = schema.quotas().next().map(|(namespace, _)| ("quota", namespace));
    if let Some((setting, namespace)) = feed.or(quota) {
        note(node, format!("the {setting} setting of the namespace `{}`", namespace.name));
    }
    Ok(())
}

/// Checks whether the name of a renewed series is a program's report that it is too old.
pub(crate) fn note_report(node: &Node, series: &str) {
    let level = node.schema().level();
    let reported = series.strip_prefix(OUTDATED_PREFIX).and_then(|it| it.parse::<u16>().ok());
    if reported.is_some_and(|highest| highest < level) {
        note(node, format!("data of format version {level}"));
    }
}

/// The warning for `annulus status`.
pub(crate) fn warning(node: &Node) -> Option<String> {
    let (at, what) = node.backups().outdated.filter(|(at, _)| at.elapsed() < WARNING_TIME)?;
    let minutes = at.elapsed().as_secs() / 60;
    Some(format!("a backup program that ran {minutes} min ago is too old: it cannot store {what}"))
}

fn note(node: &Node, what: String) {
    tracing::warn!("a backup program is too old: it cannot store {what}");
    node.update_backups(|health| health.outdated = Some((monotonic_now(), what)));
}
