//! `ns.create` and `ns.set` with a quota, and `ns.create` with `separate`.
//!
//! Invariant: the settings and the quota change in one step, or neither does.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::commands::change::SchemaChange;
use crate::commands::{Command, NsChange, NsOutcome};
use crate::metadata::namespaces::{Quota, QuotaSettings, Refusal, Schema, Settings};

/// Arguments of `ns.create` and `ns.set` that include a quota or `separate`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct QuotaChange {
    /// Whether the command is `ns.create`.
    #[serde(skip)]
    pub creates: bool,
    /// The namespace. `ns.set` accepts several, separated by commas.
    pub name: String,
    /// The settings to change.
    #[serde(default)]
    pub settings: Settings,
    /// The limits to change.
    #[serde(default)]
    pub quota: QuotaSettings,
    /// Whether the new namespace gets a placement group that no other namespace shares.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub separate: bool,
}

impl QuotaChange {
    /// The arguments of `ns.set`.
    #[must_use]
    pub fn new(NsChange { name, settings }: NsChange, quota: QuotaSettings) -> QuotaChange {
        QuotaChange { creates: false, name, settings, quota, separate: false }
    }

    /// Whether these arguments of `ns.create` or `ns.set` include a quota or `separate`.
    pub(super) fn is_in(arguments: &str) -> bool {
        serde_json::from_str::<Value>(arguments)
            .is_ok_and(|it| it.get("quota").is_some() || it.get("separate").is_some())
    }

    /// The same command without the quota.
    pub(crate) fn without_quota(&self) -> SchemaChange {
        let change = NsChange { name: self.name.clone(), settings: self.settings.clone() };
        let command = if self.creates { Command::NsCreate } else { Command::NsSet };
        SchemaChange::Namespaces(command(change))
    }

    /// Adds the quota and the separation to the outcome of [`QuotaChange::without_quota`].
    pub(super) fn complete(&self, outcome: NsOutcome) -> Result<NsOutcome, Refusal> {
        let NsOutcome { changed, mut reply } = outcome;
        let mut changed = changed.expect("ns.create and ns.set always change the schema");
        if self.separate {
            if !self.creates {
                let what = "`separate` is accepted only when a namespace is created";
                return Err(Refusal::Invalid(what.to_owned()));
            }
            reply = json!(changed.separate_new(&self.name)?);
        }
        changed.set_quota(&self.name, self.quota)?;
        let named = self.name.split(',').map(|name| (name, changed.quota(name)));
        reply["quotas"] = json!(named.collect::<BTreeMap<_, _>>());
        Ok(NsOutcome { changed: Some(changed), reply })
    }
}

/// Adds the quotas to the reply of `ns.list`. They are not part of its rows, because the backup command of an earlier
/// release refuses a row with an unknown field.
pub(super) fn add_to_list(schema: &Schema, reply: &mut Value) {
    let quotas: BTreeMap<&str, Quota> =
        schema.quotas().map(|(namespace, quota)| (namespace.name.as_str(), quota)).collect();
    if !quotas.is_empty() {
        reply["quotas"] = json!(quotas);
    }
}
