//! Carries out the commands that change namespaces, on a copy of the schema.
//!
//! Invariant: the old schema is not modified; the server stores the new one durably before it replies.

use annulus_net::wire::Status;
use serde_json::{Value, json};

use crate::commands::{Command, feed, items, quota, users};
use crate::metadata::compression::Compression;
use crate::metadata::namespaces::{Refusal, Schema};

impl Refusal {
    /// Status of the reply to a refused command. FAILED means that the namespace already exists, or does not
    /// exist: the tool then exits with 1.
    #[must_use]
    pub fn status(&self) -> Status {
        match self {
            Refusal::Exists(_) | Refusal::NotFound(_) | Refusal::State(_) => Status::FAILED,
            Refusal::Invalid(_) => Status::BAD_REQUEST,
        }
    }
}

/// Result of a namespace command.
#[derive(Clone, Debug, PartialEq)]
pub struct NsOutcome {
    /// The schema to store durably before the reply is sent; none if nothing changed.
    pub changed: Option<Schema>,
    /// The reply, in JSON.
    pub reply: Value,
}

/// Carries out a namespace command on a copy of the schema. None for other commands.
///
/// # Errors
/// [`Refusal`]; nothing changed.
pub fn apply_to_namespaces(
    command: &Command,
    schema: &Schema,
    compression: Compression,
) -> Option<Result<NsOutcome, Refusal>> {
    let mut changed = schema.clone();
    let done = match command {
        Command::NsList => {
            let mut namespaces: Vec<_> = schema.iter().collect();
            // In the order of their creation, which truncation does not change.
            namespaces.sort_by_cached_key(|namespace| schema.first_id(namespace.id).serial());
            let mut reply = json!({ "namespaces": namespaces });
            quota::add_to_list(schema, &mut reply);
            items::add_to_list(schema, &mut reply);
            feed::add_to_list(schema, &mut reply);
            return Some(Ok(NsOutcome { changed: None, reply }));
        }
        Command::NsCreate(change) => {
            changed.create(&change.name, &change.settings, compression).map(drop)
        }
        Command::NsSet(change) => changed.set(&change.name, &change.settings),
        Command::NsDrop(named) => {
            let dropped = changed.drop(&named.name);
            let outcome = dropped.map(|id| NsOutcome {
                changed: Some(changed),
                reply: json!({ "dropped": named.name, "id": id.0 }),
            });
            return Some(outcome);
        }
        _ => {
            let outcome = users::apply(command, &mut changed)?;
            let changed = (changed.epoch() > schema.epoch()).then_some(changed);
            return Some(outcome.map(|reply| NsOutcome { changed, reply }));
        }
    };
    let names = match command {
        Command::NsCreate(change) | Command::NsSet(change) => &change.name,
        _ => return None,
    };
    Some(done.map(|()| {
        let reply = match names.contains(',') {
            false => json!(changed.by_name(names)),
            true => {
                let named: Vec<_> = names.split(',').map(|name| changed.by_name(name)).collect();
                json!({ "namespaces": named })
            }
        };
        NsOutcome { changed: Some(changed), reply }
    }))
}

/// The result of emptying these namespaces: the reply has their new IDs.
pub(super) fn emptied(names: &str, changed: Schema) -> NsOutcome {
    let ids: Vec<u32> =
        names.split(',').filter_map(|name| Some(changed.by_name(name)?.id.0)).collect();
    let reply = match ids[..] {
        [id] => json!({ "truncated": names, "id": id }),
        _ => json!({ "truncated": names, "ids": ids }),
    };
    NsOutcome { changed: Some(changed), reply }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::Named;

    #[test]
    fn namespace_commands_do_not_modify_the_old_schema() {
        let schema = Schema::new(Compression::None);
        let create = Command::parse("ns.create", "{\"name\":\"a\"}").unwrap();
        let apply = |command: &Command, schema: &Schema| {
            apply_to_namespaces(command, schema, Compression::Zstd).unwrap()
        };
        let created = apply(&create, &schema).unwrap();
        assert_eq!(
            (&created.reply["id"], &created.reply["compression"]),
            (&json!(8), &json!("zstd"))
        );
        assert!(schema.by_name("a").is_none());
        let schema = created.changed.unwrap();
        assert_eq!(apply(&create, &schema), Err(Refusal::Exists("a".into())));
        let listed = apply(&Command::NsList, &schema).unwrap();
        assert!(listed.changed.is_none());
        assert_eq!(listed.reply["namespaces"].as_array().unwrap().len(), 2);
        let both =
            Command::parse("ns.set", "{\"name\":\"default,a\",\"settings\":{\"n\":5}}").unwrap();
        let set = apply(&both, &schema).unwrap();
        assert_eq!(
            (&set.reply["namespaces"][0]["n"], &set.reply["namespaces"][1]["n"]),
            (&json!(5), &json!(5))
        );
        let drop = Command::NsDrop(Named { name: "a".into() });
        assert_eq!(apply(&drop, &schema).unwrap().reply["id"], 8);
        assert!(apply_to_namespaces(&Command::Status, &schema, Compression::None).is_none());
    }
}
