//! `ns.create` for a namespace of ordered items.
//!
//! Invariant: the namespace is created with its kind and its quota in one change, or not at all.

use annulus_engine::model::NamespaceId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::commands::change::SchemaChange;
use crate::commands::{Command, NsChange, NsOutcome, QuotaChange, apply_to_namespaces};
use crate::metadata::compression::Compression;
use crate::metadata::namespaces::{QuotaSettings, Refusal, Schema, Settings, enable_items};

/// Arguments of `ns.create` that include the field `items`. Earlier releases refuse them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ItemsCreation {
    /// The namespace.
    pub name: String,
    /// Whether it has ordered items.
    pub items: bool,
    /// Its settings.
    #[serde(default)]
    pub settings: Settings,
    /// Its limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<QuotaSettings>,
    /// Whether it gets a placement group that no other namespace shares.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub separate: bool,
}

impl From<QuotaChange> for ItemsCreation {
    fn from(QuotaChange { name, settings, quota, separate, .. }: QuotaChange) -> ItemsCreation {
        let quota = Some(quota).filter(|quota| *quota != QuotaSettings::default());
        ItemsCreation { name, items: true, settings, quota, separate }
    }
}

impl ItemsCreation {
    /// Creates a namespace of ordered items without a quota.
    #[must_use]
    pub fn new(NsChange { name, settings }: NsChange) -> ItemsCreation {
        ItemsCreation { name, items: true, settings, quota: None, separate: false }
    }

    /// Whether these arguments of `ns.create` include the field `items`.
    pub(super) fn is_in(arguments: &str) -> bool {
        serde_json::from_str::<Value>(arguments).is_ok_and(|it| it.get("items").is_some())
    }

    /// The creation of an ordinary namespace with the same settings.
    #[must_use]
    pub fn ordinary(&self) -> SchemaChange {
        SchemaChange::Namespaces(Command::NsCreate(self.change()))
    }

    /// Adds the separation, the kind and the quota to the outcome of [`ItemsCreation::ordinary`].
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    ///
    /// # Panics
    /// If the outcome has no new schema.
    pub fn complete(&self, outcome: NsOutcome) -> Result<NsOutcome, Refusal> {
        let NsOutcome { changed, mut reply } = outcome;
        let mut changed = changed.expect("ns.create always changes the schema");
        if self.separate {
            reply = json!(changed.separate_new(&self.name)?);
        }
        if self.items {
            enable_items(&mut changed, &self.name)?;
            reply["id"] = json!(changed.by_name(&self.name).map(|it| it.id.0));
            reply["items"] = json!(true);
        }
        let outcome = NsOutcome { changed: Some(changed), reply };
        match self.quota {
            Some(quota) => QuotaChange::new(self.change(), quota).complete(outcome),
            None => Ok(outcome),
        }
    }

    fn change(&self) -> NsChange {
        NsChange { name: self.name.clone(), settings: self.settings.clone() }
    }
}

/// Marks the namespaces with items in the reply of `ns.list`. The backup command of an earlier release refuses such a
/// row, as it should: it would restore an ordinary namespace.
pub(super) fn add_to_list(schema: &Schema, reply: &mut Value) {
    for row in reply["namespaces"].as_array_mut().into_iter().flatten() {
        let namespace = row["name"].as_str().and_then(|name| schema.by_name(name));
        if namespace.is_some_and(|it| it.id.has_items()) {
            row["items"] = json!(true);
        }
    }
}

/// The reply of `ns.list` without the field `items`, if the client does not support one of the namespaces. A backup
/// program that is so old fails on that field, before a node can tell it that it is too old.
pub(crate) fn list_for_older_client(
    schema: &Schema,
    supports: impl Fn(NamespaceId) -> bool,
) -> Option<Value> {
    schema.iter().find(|namespace| !supports(namespace.id))?;
    let mut reply = apply_to_namespaces(&Command::NsList, schema, Compression::None)?.ok()?.reply;
    for row in reply["namespaces"].as_array_mut()? {
        row.as_object_mut()?.remove("items");
    }
    Some(reply)
}
