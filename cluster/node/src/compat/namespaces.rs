//! The four released forms of the arguments of `ns.create` and `ns.set`, as conversions of [`NamespaceChange`].
//!
//! Invariant: [`parse`] accepts the same JSON as the releases, and refuses other JSON with the same message.

use annulus_engine::model::WallMicros;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::commands::change::SchemaChange;
use crate::commands::{
    AdminCommand, AdminRequest, Command, NamespaceChange, NsChange, NsOutcome, ParseError, read,
};
use crate::metadata::namespaces::{QuotaSettings, Refusal, Settings};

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
}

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

    /// The creation of an ordinary namespace with the same settings.
    #[must_use]
    pub fn ordinary(&self) -> SchemaChange {
        NamespaceChange::from(self.clone()).base()
    }

    /// Adds the separation, the kind and the quota to the outcome of [`ItemsCreation::ordinary`].
    ///
    /// # Errors
    /// [`Refusal`]; nothing changed.
    ///
    /// # Panics
    /// If the outcome has no new schema.
    pub fn complete(&self, outcome: NsOutcome) -> Result<NsOutcome, Refusal> {
        // Only a change feed needs the time.
        NamespaceChange::from(self.clone()).complete(outcome, WallMicros(0))
    }
}

/// `ns.create` or `ns.set`, together with the retention of the change feed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedChange(pub(super) NamespaceChange);

impl FeedChange {
    /// Adds a retention to `ns.create` or `ns.set`; 0 turns the feed off. `None` for other commands.
    #[must_use]
    pub fn new(rest: AdminCommand, retention_ms: u64) -> Option<FeedChange> {
        match rest.into() {
            AdminRequest::NsChange(change) if change.changes_ms.is_none() => {
                Some(FeedChange(NamespaceChange { changes_ms: Some(retention_ms), ..change }))
            }
            _ => None,
        }
    }
}

impl From<NsChange> for NamespaceChange {
    fn from(NsChange { name, settings }: NsChange) -> NamespaceChange {
        NamespaceChange { name, settings, ..NamespaceChange::default() }
    }
}

impl From<QuotaChange> for NamespaceChange {
    fn from(
        QuotaChange { creates, name, settings, quota, separate }: QuotaChange,
    ) -> NamespaceChange {
        let (quota, separate) = (Some(quota), separate.then_some(true));
        NamespaceChange { creates, name, items: None, settings, quota, separate, changes_ms: None }
    }
}

impl From<ItemsCreation> for NamespaceChange {
    fn from(
        ItemsCreation { name, items, settings, quota, separate }: ItemsCreation,
    ) -> NamespaceChange {
        let (items, separate) = (Some(items), separate.then_some(true));
        NamespaceChange { creates: true, name, items, settings, quota, separate, changes_ms: None }
    }
}

/// The released command that has room for all arguments of the change.
pub(super) fn command_of(change: NamespaceChange) -> AdminCommand {
    if change.changes_ms.is_some() {
        return AdminCommand::NsFeed(FeedChange(change));
    }
    let NamespaceChange { creates, name, items, settings, quota, separate, changes_ms: _ } = change;
    let separate = separate == Some(true);
    if let Some(items) = items {
        AdminCommand::NsCreateItems(ItemsCreation { name, items, settings, quota, separate })
    } else if quota.is_some() || separate {
        let quota = quota.unwrap_or_default();
        AdminCommand::NsQuota(QuotaChange { creates, name, settings, quota, separate })
    } else {
        let command = if creates { Command::NsCreate } else { Command::NsSet };
        command(NsChange { name, settings }).into()
    }
}

/// Parses arguments as the releases do: the fields that are present select a form, whose fields an error lists. The
/// releases also accept an array, a `null` quota with `items`, and repeated fields with `changes_ms`.
pub(crate) fn parse(creates: bool, arguments: &str) -> Result<NamespaceChange, ParseError> {
    let mut fields: Map<String, Value> = serde_json::from_str(arguments).unwrap_or_default();
    let change = if let Some(retention) = fields.remove("changes_ms") {
        let invalid = "invalid `changes_ms`: expected a number of milliseconds";
        let retention_ms =
            retention.as_u64().ok_or_else(|| ParseError::Arguments(invalid.to_owned()))?;
        let rest = parse(creates, &Value::Object(fields).to_string())?;
        NamespaceChange { changes_ms: Some(retention_ms), ..rest }
    } else if creates && fields.contains_key("items") {
        read::<ItemsCreation>(arguments)?.into()
    } else if fields.contains_key("quota") || fields.contains_key("separate") {
        read::<QuotaChange>(arguments)?.into()
    } else {
        read::<NsChange>(arguments)?.into()
    };
    Ok(NamespaceChange { creates, ..change })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_arguments_parse_and_convert_as_released() {
        let mut texts = vec![r#"{"name":"a""#.to_owned()];
        for (field, values) in [
            ("settings", [r#"{"n":5}"#, "{}", "null"]),
            ("quota", [r#"{"stored_bytes":1}"#, "{}", "null"]),
            ("separate", ["true", "false", "null"]),
            ("items", ["true", "false", "null"]),
            ("changes_ms", ["5", "0", "null"]),
        ] {
            let with = |text: &String| values.map(|value| format!(r#"{text},"{field}":{value}"#));
            texts.extend(texts.iter().flat_map(with).collect::<Vec<_>>());
        }
        texts.iter_mut().for_each(|text| text.push('}'));
        texts.extend(
            [r#"["a",{}]"#, r#"["a",true]"#, r#"{"name":"a","creates":true}"#, ""]
                .map(String::from),
        );
        for (text, creates) in texts.iter().flat_map(|text| [(text, true), (text, false)]) {
            let parsed = NamespaceChange::parse(creates, text);
            assert_eq!(parsed, parse(creates, text), "{text}");
            let Ok(request) = parsed.map(AdminRequest::NsChange) else { continue };
            let command = AdminCommand::from(request.clone());
            let released = match &command {
                AdminCommand::Base(Command::NsCreate(it) | Command::NsSet(it)) => {
                    serde_json::json!(it)
                }
                AdminCommand::NsQuota(it) => serde_json::json!(it),
                AdminCommand::NsCreateItems(it) => serde_json::json!(it),
                other => serde_json::from_str(&other.arguments()).unwrap(),
            };
            assert_eq!(request.arguments(), released.to_string(), "{text}");
            assert_eq!(AdminRequest::from(command), request, "{text}");
        }
    }

    #[test]
    fn namespace_argument_errors_list_the_fields_of_their_form() {
        for (name, arguments, expected) in [
            ("ns.set", r#"{"name":"a","items":true}"#, "`items`, expected `name` or `settings`"),
            (
                "ns.create",
                r#"{"x":1,"quota":{}}"#,
                "one of `name`, `settings`, `quota`, `separate`",
            ),
            ("ns.create", r#"{"x":1,"items":true}"#, "one of `name`, `items`, `settings`, `quota`"),
            ("ns.create", r#"{"name":"a","changes_ms":-1}"#, "invalid `changes_ms`"),
            ("ns.create", "1", "expected struct NsChange"),
        ] {
            let error = AdminRequest::parse(name, arguments).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
