//! The arguments of `ns.create` and `ns.set`, and their effect on the schema.
//!
//! Invariant: the settings, the kind, the quota and the change feed change in one step, or none of them does.

use std::collections::BTreeMap;

use annulus_engine::model::WallMicros;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;

use crate::commands::change::SchemaChange;
use crate::commands::{Command, NsChange, NsOutcome, ParseError};
use crate::metadata::namespaces::{QuotaSettings, Refusal, Settings, enable_items};

/// Arguments of `ns.create` and `ns.set`. An absent field is not sent, because an earlier release may not know it.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamespaceChange {
    /// Whether the command is `ns.create`.
    #[serde(skip)]
    pub creates: bool,
    /// The namespace. `ns.set` accepts several, separated by commas.
    pub name: String,
    /// Whether the new namespace contains ordered items.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub items: Option<bool>,
    /// The settings to change.
    #[serde(default)]
    pub settings: Settings,
    /// The limits to change. If it is present, the reply lists the quotas.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub quota: Option<QuotaSettings>,
    /// Whether the new namespace gets a placement group that no other namespace shares.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub separate: Option<bool>,
    /// The retention of the change feed, in milliseconds; 0 turns the feed off.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub changes_ms: Option<u64>,
}

impl NamespaceChange {
    pub(crate) fn parse(creates: bool, arguments: &str) -> Result<NamespaceChange, ParseError> {
        let is_object = arguments.trim_start().starts_with('{');
        let mut change = match serde_json::from_str::<NamespaceChange>(arguments) {
            Ok(change) if is_object && (creates || change.items.is_none()) => change,
            _ => return crate::compat::namespaces::parse(creates, arguments),
        };
        // Without `items`, the field `separate` counts as a quota, for the reply and for permissions.
        if change.separate.is_some() && change.items.is_none() {
            change.quota.get_or_insert_default();
        }
        Ok(NamespaceChange { creates, separate: change.separate.filter(|it| *it), ..change })
    }

    /// The change of the settings alone, which the node's services apply.
    pub(crate) fn base(&self) -> SchemaChange {
        let change = NsChange { name: self.name.clone(), settings: self.settings.clone() };
        let command = if self.creates { Command::NsCreate } else { Command::NsSet };
        SchemaChange::Namespaces(command(change))
    }

    /// Applies the other arguments to the outcome of [`NamespaceChange::base`]. The node received them at `now`.
    pub(crate) fn complete(
        &self,
        outcome: NsOutcome,
        now: WallMicros,
    ) -> Result<NsOutcome, Refusal> {
        let NamespaceChange { creates, ref name, items, settings: _, quota, separate, changes_ms } =
            *self;
        if (items, quota, separate, changes_ms) == (None, None, None, None) {
            return Ok(outcome);
        }
        let NsOutcome { changed, mut reply } = outcome;
        let mut changed = changed.expect("ns.create and ns.set always change the schema");
        if separate == Some(true) {
            if !creates {
                let what = "`separate` is accepted only when a namespace is created";
                return Err(Refusal::Invalid(what.to_owned()));
            }
            reply = json!(changed.separate_new(name)?);
        }
        if items == Some(true) {
            enable_items(&mut changed, name)?;
            reply["id"] = json!(changed.by_name(name).map(|it| it.id.0));
            reply["items"] = json!(true);
        }
        if let Some(quota) = quota {
            changed.set_quota(name, quota)?;
            let quotas = name.split(',').map(|name| (name, changed.quota(name)));
            reply["quotas"] = json!(quotas.collect::<BTreeMap<_, _>>());
        }
        if let Some(retention_ms) = changes_ms {
            changed.set_feed(name, retention_ms, now)?;
            let retentions = name.split(',').map(|name| (name, retention_ms));
            reply["changes_ms"] = json!(retentions.collect::<BTreeMap<_, _>>());
        }
        Ok(NsOutcome { changed: Some(changed), reply })
    }
}

/// Reads an optional field that must not be `null`.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    field: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}
