//! `ns.create` and `ns.set` with the retention of a change feed, and what `ns.list` and `status` report about feeds.
//!
//! Invariant: the other settings and the feed change in one step, or neither does.

use std::collections::BTreeMap;

use annulus_engine::model::WallMicros;
use serde_json::{Map, Value, json};

use crate::commands::change::{MetadataChange, SchemaChange};
use crate::commands::{AdminCommand, ClusterStatus, Command, NsOutcome, ParseError};
use crate::metadata::namespaces::{Refusal, Schema};
use crate::units::Span;

/// The argument that sets the retention, and the field of replies that lists it by namespace.
const FIELD: &str = "changes_ms";
/// A cursor of this age needs an operator, in milliseconds. Announcements of a busy shard take up to 4 s each way.
const STALLED_MS: u64 = 10_000;

/// `ns.create` or `ns.set`, together with the retention of the change feed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedChange {
    /// The command without the retention.
    rest: Box<AdminCommand>,
    /// The same as a change of the schema.
    change: Box<MetadataChange>,
    names: String,
    retention_ms: u64,
}

impl FeedChange {
    /// Adds a retention to `ns.create` or `ns.set`; 0 turns the feed off. `None` for other commands.
    #[must_use]
    pub fn new(rest: AdminCommand, retention_ms: u64) -> Option<FeedChange> {
        let (names, change) = match &rest {
            AdminCommand::Base(command @ (Command::NsCreate(it) | Command::NsSet(it))) => {
                (it.name.clone(), SchemaChange::Namespaces(command.clone()).into())
            }
            AdminCommand::NsQuota(it) => (it.name.clone(), MetadataChange::Quota(it.clone())),
            AdminCommand::NsCreateItems(it) => {
                (it.name.clone(), MetadataChange::CreateItems(it.clone()))
            }
            _ => return None,
        };
        Some(FeedChange { rest: Box::new(rest), change: Box::new(change), names, retention_ms })
    }

    /// Parses a command if it is `ns.create` or `ns.set` with a retention.
    pub(super) fn parse(name: &str, arguments: &str) -> Result<Option<FeedChange>, ParseError> {
        if !matches!(name, "ns.create" | "ns.set") {
            return Ok(None);
        }
        let mut fields: Map<String, Value> = serde_json::from_str(arguments).unwrap_or_default();
        let Some(retention) = fields.remove(FIELD) else { return Ok(None) };
        let invalid = |why: &str| ParseError::Arguments(format!("invalid `{FIELD}`: {why}"));
        let retention_ms =
            retention.as_u64().ok_or_else(|| invalid("expected a number of milliseconds"))?;
        let rest = AdminCommand::parse(name, &Value::Object(fields).to_string())?;
        let change = FeedChange::new(rest, retention_ms);
        change.map(Some).ok_or_else(|| invalid("set it with a separate `ns.set`"))
    }

    /// The command without the retention. The whole command requires the same permission.
    pub(crate) fn rest(&self) -> &AdminCommand {
        &self.rest
    }

    pub(crate) fn rest_as_change(&self) -> &MetadataChange {
        &self.change
    }

    pub(super) fn arguments(&self) -> Value {
        let mut fields: Map<String, Value> =
            serde_json::from_str(&self.rest.arguments()).unwrap_or_default();
        fields.insert(FIELD.to_owned(), self.retention_ms.into());
        Value::Object(fields)
    }

    /// Adds the feed to the outcome of [`FeedChange::rest_as_change`].
    pub(super) fn complete(
        &self,
        outcome: NsOutcome,
        now: WallMicros,
    ) -> Result<NsOutcome, Refusal> {
        let NsOutcome { changed, mut reply } = outcome;
        let mut changed = changed.expect("ns.create and ns.set always change the schema");
        changed.set_feed(&self.names, self.retention_ms, now)?;
        let named = self.names.split(',').map(|name| (name, self.retention_ms));
        reply[FIELD] = json!(named.collect::<BTreeMap<_, _>>());
        Ok(NsOutcome { changed: Some(changed), reply })
    }
}

/// Adds the retentions to the reply of `ns.list`. Like quotas, they are not part of its rows.
pub(super) fn add_to_list(schema: &Schema, reply: &mut Value) {
    let retentions: BTreeMap<&str, u64> = schema
        .feeds()
        .map(|(namespace, feed)| (namespace.name.as_str(), feed.retention_ms()))
        .collect();
    if !retentions.is_empty() {
        reply[FIELD] = json!(retentions);
    }
}

/// The node that holds back the cursors of change feeds, and the remedy.
pub(super) fn stalled_feeds(status: &ClusterStatus) -> Option<(String, String)> {
    let lags = status.details.values().filter_map(|details| details.changes);
    let lag = lags.max().filter(|lag| lag.age_ms >= STALLED_MS)?;
    let (node, age) = (lag.slowest_node, Span(std::time::Duration::from_secs(lag.age_ms / 1000)));
    let what = format!("node {node} holds back the cursor of change feeds, which is {age} old");
    Some((
        what,
        format!(
            "start node {node}, or correct its fault so that it can catch up; if it is lost: annulus replace {node}"
        ),
    ))
}
