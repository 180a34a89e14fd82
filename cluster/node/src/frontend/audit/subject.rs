//! Describes what a request is about, for the audit log.
//!
//! The object of an admin command follows from the first part of its name and from its arguments in the protocol, so a
//! new command is described without a rule of its own.
//!
//! Invariant: the arguments contain no hash of a secret, and no value of a setting that the node has not accepted.

use annulus_engine::model::NamespaceId;
use annulus_net::login::SECRET_SIZE;
use serde_json::{Map, Value};

use crate::commands::AdminRequest;
use crate::commands::error::AdminError;
use crate::metadata::namespaces::Schema;

/// The object and the arguments of a request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Subject {
    /// `KIND:NAME`, or `cluster`.
    pub(super) object: String,
    /// In JSON.
    pub(super) arguments: Option<String>,
}

impl Subject {
    pub(crate) fn cluster() -> Subject {
        Subject { object: "cluster".to_owned(), arguments: None }
    }

    pub(crate) fn of_namespace(schema: &Schema, id: NamespaceId) -> Subject {
        let name = schema.resolve(id).map_or_else(|| format!("#{}", id.0), |it| it.name.clone());
        Subject { object: format!("namespace:{name}"), arguments: None }
    }

    /// For a command that is not known to have succeeded.
    pub(crate) fn of_command(command: &AdminRequest) -> Subject {
        let mut arguments = public_arguments(command);
        if is_setting(command) {
            arguments.remove("value");
        }
        Subject::new(command, arguments)
    }

    /// For a command that has returned this reply.
    pub(super) fn of_executed(command: &AdminRequest, reply: &Value) -> Subject {
        let mut arguments = public_arguments(command);
        // Only the reply names the objects of these commands.
        let found = match command {
            AdminRequest::MembersJoin(_) | AdminRequest::MembersRejoin(_) => {
                Some(("node", &reply["id"]))
            }
            AdminRequest::UserImport(_) => Some(("name", &reply["added"])),
            AdminRequest::CertRotate(_) => Some(("ended_invitations", &reply["ended_invitations"])),
            _ => None,
        };
        arguments.extend(found.map(|(name, value)| (name.to_owned(), value.clone())));
        Subject::new(command, arguments)
    }

    fn new(command: &AdminRequest, mut arguments: Map<String, Value>) -> Subject {
        remove_nulls(&mut arguments);
        let (kind, field) = match command.name().split('.').next() {
            Some("ns") => ("namespace", "name"),
            Some("user") => ("user", "name"),
            Some("config") => ("setting", "name"),
            Some("snapshot") => ("snapshot", "name"),
            Some("backup") => ("backup", "name"),
            _ if arguments.contains_key("node") => ("node", "node"),
            _ if arguments.contains_key("peer") => ("node", "peer"),
            _ => ("namespace", "namespace"),
        };
        let object = match arguments.remove(field) {
            Some(name) => format!("{kind}:{}", text_of(&name)),
            None => Subject::cluster().object,
        };
        let arguments = (!arguments.is_empty()).then(|| Value::Object(arguments).to_string());
        Subject { object, arguments }
    }
}

/// Why the command failed. The message about a setting may quote its value, such as a URL with a password.
pub(super) fn reason(command: &AdminRequest, error: &AdminError) -> String {
    if is_setting(command) { error.status().name().to_owned() } else { error.to_string() }
}

fn is_setting(command: &AdminRequest) -> bool {
    matches!(command, AdminRequest::ConfigSet(_))
}

fn public_arguments(command: &AdminRequest) -> Map<String, Value> {
    let mut arguments: Map<_, _> = serde_json::from_str(&command.arguments()).unwrap_or_default();
    // The node sets the times in microseconds only later.
    arguments.retain(|name: &String, _| {
        !name.contains("secret") && !name.ends_with("_base64") && !name.ends_with("_us")
    });
    arguments
}

fn remove_nulls(fields: &mut Map<String, Value>) {
    fields.retain(|_, value| !value.is_null());
    fields.values_mut().filter_map(Value::as_object_mut).for_each(remove_nulls);
}

fn text_of(name: &Value) -> String {
    match name {
        Value::String(name) => name.clone(),
        Value::Array(names) => names.iter().map(text_of).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// Hides every run of hexadecimal digits that is long enough to be a secret.
pub(super) fn without_secrets(text: &str) -> String {
    let mut shown = String::new();
    for part in text.split_inclusive(|it: char| !it.is_ascii_hexdigit()) {
        let separator = part.trim_start_matches(|it: char| it.is_ascii_hexdigit());
        match part.len() - separator.len() >= 2 * SECRET_SIZE {
            true => shown.extend(["[hidden]", separator]),
            false => shown.push_str(part),
        }
    }
    shown
}

/// Cuts text that has more than `size_max` bytes, and marks the cut.
pub(super) fn bounded(mut text: String, size_max: usize) -> String {
    if text.len() > size_max {
        text.truncate(text.floor_char_boundary(size_max));
        text.push_str("...");
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn audit_subject_names_the_object_and_omits_secrets() {
        let join =
            r#"{"peer":"db2:7302","dc":"a","rack":"b","weight":1,"level_min":1,"level_max":3}"#;
        for (name, arguments, object, shown) in [
            ("ns.drop", r#"{"name":"carts"}"#, "namespace:carts", None),
            ("ns.set", r#"{"name":"a","settings":{"n":5}}"#, "namespace:a", Some(r#""n":5"#)),
            (
                "user.add",
                r#"{"name":"ann","secret_sha256":"SECRET","cluster":["admin"]}"#,
                "user:ann",
                Some("admin"),
            ),
            ("user.import", r#"{"users_base64":"SECRET","namespaces":{}}"#, "cluster", Some("{}")),
            ("members.leave", r#"{"node":3}"#, "node:3", None),
            ("members.join", join, "node:db2:7302", Some("rack")),
            ("config.set", r#"{"name":"backup","value":"SECRET"}"#, "setting:backup", None),
            ("snapshot.delete", r#"{"name":"monday"}"#, "snapshot:monday", None),
            ("cert.rotate", r#"{"revoke":true}"#, "cluster", Some(r#"{"revoke":true}"#)),
            ("finalize", "", "cluster", None),
        ] {
            let subject = Subject::of_command(&AdminRequest::parse(name, arguments).unwrap());
            assert_eq!((&*subject.object, subject.arguments.is_some()), (object, shown.is_some()));
            let found = subject.arguments.unwrap_or_default();
            assert!(found.contains(shown.unwrap_or("")) && !found.contains("SECRET"), "{found}");
        }
        let reply = json!({ "id": 4, "catalogue_base64": "SECRET" });
        let joined =
            Subject::of_executed(&AdminRequest::parse("members.join", join).unwrap(), &reply);
        assert_eq!(joined.object, "node:4");
        assert!(!joined.arguments.unwrap().contains("SECRET"));
    }

    #[test]
    fn audit_text_hides_secrets_and_is_bounded() {
        let secret = "0aF9".repeat(10);
        assert_eq!(without_secrets(&format!("ann:{secret}@é {secret}")), "ann:[hidden]@é [hidden]");
        assert_eq!(without_secrets(&secret[1..]), secret[1..]);
        assert_eq!(bounded("aé".to_owned(), 2), "a...");
    }
}
