//! The settings of restored namespaces: gives the backup's settings to the namespaces that a restore has created and to
//! the `default` of a new cluster, and finds the settings in which any restored namespace differs from the backup.
//!
//! Invariant: a restore replaces no setting that an operator has changed. Each difference in quota, change feed, TTL or
//! compression that remains is reported, with a command that removes it.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_net::client::{Client, ScanOptions};
use annulus_node::commands::{
    AdminCommand, Command, Conversion, FeedChange, NsChange, QuotaChange,
};
use annulus_node::metadata::compression::Compression;
use annulus_node::metadata::namespaces::{DEFAULT_NAME, Mode, Quota, Schema, Settings};
use annulus_node::units::Size;
use serde_json::{Map, Value, json};

use super::destination::lacks_data_centre;
use super::history::StoredNamespace;
use super::patience::Patience;
use super::{Result, backup_error, send_command};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The settings in which a namespace differs from the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnappliedSettings {
    /// Its name in the cluster.
    pub namespace: String,
    /// Never empty.
    pub differences: Vec<SettingDifference>,
}

/// One setting, with its values as `annulus ns set` accepts them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SettingDifference {
    /// The option of `annulus ns set`, without its leading dashes.
    pub option: &'static str,
    /// The value in the backup.
    pub backup: String,
    /// The value in the cluster.
    pub current: String,
}

impl UnappliedSettings {
    /// The command that gives the namespace the values of the backup.
    #[must_use]
    pub fn command(&self) -> String {
        let options = self.differences.iter().map(|it| format!("--{} {}", it.option, it.backup));
        let (name, options) = (&self.namespace, Vec::from_iter(options).join(" "));
        match name.starts_with('-') {
            true => format!("annulus ns set {options} -- {name}"),
            false => format!("annulus ns set {name} {options}"),
        }
    }
}

/// Gives the `default` of a new cluster the backup's mode, and its value of each setting that still has its initial value.
/// Every cluster has that namespace, so no restore can create it. The quota and the change feed are left to [`apply`].
pub(super) async fn configure_new_default(
    client: &Client,
    wanted: &[(StoredNamespace, String)],
    patience: &Patience,
) -> Result<()> {
    let (listed, observer) = (list(client).await?, &patience.observer);
    let Some((stored, name)) = wanted.iter().find(|(_, name)| is_new_default(&listed, name)) else {
        return Ok(());
    };
    let mut mode = mode_of(&listed, name).unwrap_or(stored.mode());
    let initial = if mode == Mode::Linearizable { Schema::of_new_cluster } else { Schema::new };
    let initial = json!(initial(Compression::Lz4).by_name(name).map(|it| it.settings()));
    if mode != stored.mode() && convert_if_empty(client, patience, name, stored.mode()).await? {
        mode = stored.mode();
    }
    let levels: &[&str] = if mode == stored.mode() { &["w", "r", "availability"] } else { &[] };
    let (backup, current) = (json!(stored.settings), row_of(&listed, name).unwrap_or(&Value::Null));
    let placement: &[&str] =
        if lacks_data_centre(client, &stored.settings) { &["n"] } else { &["n", "dc"] };
    // The placement is a step of its own, because other namespaces may share it.
    for fields in [placement, levels, &["compression", "ttl_ms"]] {
        let changed = fields.iter().filter(|it| {
            current[it] == initial[it] && !backup[it].is_null() && backup[it] != current[it]
        });
        let changed = Map::from_iter(changed.map(|it| ((*it).to_owned(), backup[it].clone())));
        if changed.is_empty() {
            continue;
        }
        let changed = Value::Object(changed);
        let settings = serde_json::from_value(changed.clone()).expect("fields of the settings");
        let command = Command::NsSet(NsChange { name: name.clone(), settings });
        observer.notice(&match send_command::<Value>(client, &command, TIMEOUT).await {
            Ok(_) => format!("the namespace `{name}` now has these settings of the backup: {changed}"),
            Err(error) => format!(
                "warning: cannot give the namespace `{name}` the backup's settings {changed}: {error}. Change them with \
                 `annulus ns set {name}`"
            ),
        });
    }
    Ok(())
}

/// Gives a namespace another mode, unless it contains keys. Returns whether it has that mode now.
async fn convert_if_empty(
    client: &Client,
    patience: &Patience,
    name: &str,
    mode: Mode,
) -> Result<bool> {
    let namespace = client.namespace(name).await.map_err(backup_error)?;
    let mut scanner = namespace.scan(ScanOptions { count_max: 1, ..ScanOptions::default() });
    if patience.retry(name, async || scanner.next_page().await).await?.is_some() {
        return Ok(false);
    }
    let command = AdminCommand::NsConvert(Conversion { name: name.to_owned(), mode });
    let (converted, mode) = (send_command::<Value>(client, &command, TIMEOUT).await, mode.name());
    patience.observer.notice(&match &converted {
        Ok(_) => format!("the namespace `{name}` now has the mode of the backup, `{mode}`"),
        Err(error) => {
            format!(
                "warning: cannot give the namespace `{name}` the backup's mode `{mode}`: {error}"
            )
        }
    });
    Ok(converted.is_ok())
}

/// A truncation changes the ID. The settings of a `default` that was in use are its operator's choice.
pub(super) fn is_new_default(listed: &Value, name: &str) -> bool {
    name == DEFAULT_NAME && row_of(listed, name).is_some_and(|row| row["id"] == 0)
}

/// Gives the `created` namespaces and a new `default` the quotas and change feeds of the backup, and returns the
/// differences that remain in all `wanted` namespaces. `listed` is the reply of `ns.list`.
///
/// This follows the writes, so that a quota does not limit the restore, and a feed does not report it.
pub(super) async fn apply(
    client: &Client,
    wanted: &[(StoredNamespace, String)],
    created: &BTreeSet<String>,
    listed: &Value,
) -> Result<Vec<UnappliedSettings>> {
    let mut unapplied = Vec::new();
    for (stored, name) in wanted {
        let mut current = Values::listed(listed, name);
        let completed = current.completed_from(stored);
        if (created.contains(name) || is_new_default(listed, name))
            && let Some(command) = current.change_to(&completed, name)
        {
            match send_command::<Value>(client, &command, TIMEOUT).await {
                Ok(_) => current = completed,
                Err(error) if created.contains(name) && name != DEFAULT_NAME => return Err(error),
                // Filling an existing namespace requires no permission to change it. The difference is reported.
                Err(_) => {}
            }
        }
        unapplied.extend(current.differences(&Values::stored(stored), name));
    }
    Ok(unapplied)
}

/// The commands that set the quotas and change feeds which these namespaces lack, each after a line break.
pub(super) fn missing_commands<'a>(
    namespaces: impl Iterator<Item = &'a (StoredNamespace, String)>,
    listed: &Value,
) -> String {
    let missing = namespaces.filter_map(|(stored, name)| {
        let current = Values::listed(listed, name);
        current.differences(&current.completed_from(stored), name)
    });
    missing.map(|it| format!("\n  {}", it.command())).collect()
}

/// Requests the list of namespaces, which contains their settings.
pub(super) async fn list(client: &Client) -> Result<Value> {
    send_command(client, &Command::NsList, TIMEOUT).await
}

/// The row of a namespace in the reply of `ns.list`.
pub(super) fn row_of<'a>(listed: &'a Value, name: &str) -> Option<&'a Value> {
    listed["namespaces"].as_array()?.iter().find(|row| row["name"] == *name)
}

/// The mode of a namespace in the reply of `ns.list`.
pub(super) fn mode_of(listed: &Value, name: &str) -> Option<Mode> {
    serde_json::from_value(row_of(listed, name)?["mode"].clone()).ok()
}

/// The settings that are compared. Replication and consistency levels are not: they depend on the cluster's nodes.
#[derive(Clone, Copy, Default)]
struct Values {
    quota: Quota,
    /// 0: no change feed.
    changes_ms: u64,
    /// `None` if unknown.
    ttl_ms: Option<u64>,
    /// `None` if unknown.
    compression: Option<Compression>,
}

impl Values {
    fn stored(stored: &StoredNamespace) -> Values {
        Values {
            quota: stored.quota,
            changes_ms: stored.changes_ms.unwrap_or(0),
            ttl_ms: stored.settings.ttl_ms,
            compression: stored.settings.compression,
        }
    }

    fn listed(listed: &Value, name: &str) -> Values {
        let row = row_of(listed, name).unwrap_or(&Value::Null);
        Values {
            quota: serde_json::from_value(listed["quotas"][name].clone()).unwrap_or_default(),
            changes_ms: listed["changes_ms"][name].as_u64().unwrap_or(0),
            ttl_ms: row["ttl_ms"].as_u64(),
            compression: serde_json::from_value(row["compression"].clone()).ok(),
        }
    }

    /// Adds the quota and the feed of the backup, unless an operator has set others in the meantime.
    fn completed_from(mut self, stored: &StoredNamespace) -> Values {
        if self.quota.is_unlimited() {
            self.quota = stored.quota;
        }
        if self.changes_ms == 0 {
            self.changes_ms = stored.changes_ms.unwrap_or(0);
        }
        self
    }

    /// The command that changes the quota and the feed in one step; `None` if both are equal.
    fn change_to(&self, wanted: &Values, name: &str) -> Option<AdminCommand> {
        let change = NsChange { name: name.to_owned(), settings: Settings::default() };
        let is_same_quota = self.quota == wanted.quota;
        let command = match is_same_quota {
            true => Command::NsSet(change).into(),
            false => AdminCommand::NsQuota(QuotaChange::new(change, wanted.quota.into())),
        };
        match self.changes_ms == wanted.changes_ms {
            true => (!is_same_quota).then_some(command),
            false => FeedChange::new(command, wanted.changes_ms).map(AdminCommand::NsFeed),
        }
    }

    fn differences(&self, backup: &Values, name: &str) -> Option<UnappliedSettings> {
        let pairs = self.options().into_iter().zip(backup.options());
        let differences = pairs.filter_map(|((option, current), (_, backup))| {
            let (current, backup) = current.zip(backup)?;
            (current != backup).then_some(SettingDifference { option, backup, current })
        });
        let differences = Vec::from_iter(differences);
        (!differences.is_empty())
            .then(|| UnappliedSettings { namespace: name.to_owned(), differences })
    }

    /// The options of `annulus ns set` with their exact values.
    fn options(&self) -> [(&'static str, Option<String>); 6] {
        let size = |bytes| Some(if bytes == 0 { "0".to_owned() } else { Size(bytes).to_string() });
        let name = |it: Compression| Some(serde_json::to_value(it).ok()?.as_str()?.to_owned());
        [
            ("max-requests-per-second", Some(self.quota.requests_per_second.to_string())),
            ("max-bytes-per-second", size(self.quota.bytes_per_second)),
            ("max-stored-bytes", size(self.quota.stored_bytes)),
            ("changes", Some(time_argument(self.changes_ms))),
            ("ttl", self.ttl_ms.map(time_argument)),
            ("compression", self.compression.and_then(name)),
        ]
    }
}

/// An exact duration as one word. The display of a `Span` can contain spaces, at which a shell would split it.
fn time_argument(ms: u64) -> String {
    const UNITS: [(u64, &str); 4] =
        [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    match UNITS.into_iter().find(|(unit_ms, _)| ms.is_multiple_of(*unit_ms)) {
        _ if ms == 0 => "0s".to_owned(),
        Some((unit_ms, unit)) => format!("{}{unit}", ms / unit_ms),
        // The parser overflows on the longest TTLs in milliseconds alone.
        None => format!("{}s{}ms", ms / 1000, ms % 1000),
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::limits::TTL_MS_MAX;
    use annulus_node::units::Span;

    use super::*;

    #[test]
    fn time_argument_is_one_word_that_parses_to_the_same_time() {
        for ms in [0, 1, 1500, 90_000, 5_400_000, 45 * 86_400_000, TTL_MS_MAX] {
            let text = time_argument(ms);
            assert!(!text.contains(' '), "{text}");
            assert_eq!(text.parse::<Span>().unwrap().as_millis(), ms);
        }
    }

    #[test]
    fn name_that_looks_like_an_option_follows_the_options() {
        let backup = Values { changes_ms: 60_000, ..Values::default() };
        let command = |name| Values::default().differences(&backup, name).unwrap().command();
        assert_eq!(command("a"), "annulus ns set a --changes 1m");
        assert_eq!(command("-a"), "annulus ns set --changes 1m -- -a");
    }
}
