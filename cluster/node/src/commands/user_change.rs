//! `user.drop` and `user.rotate` with the arguments that the closed set of commands has no room for.
//!
//! Invariant: neither command leaves the cluster without an administrator whose login never expires, unless its
//! arguments allow that. The check and the change are one step of the metadata register.

use annulus_engine::model::WallMicros;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::commands::permissions::{is_last_admin, is_permanent_admin, last_admin};
use crate::commands::users;
use crate::metadata::namespaces::{Refusal, Schema};

/// A change of one user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
#[non_exhaustive]
pub enum UserChange {
    /// `user.drop` with `keep_admin`.
    Drop(GuardedDrop),
    /// `user.rotate` with `for_ms`.
    Renew(Renewal),
}

/// Arguments of [`UserChange::Drop`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GuardedDrop {
    /// The user.
    pub name: String,
    /// Refuse to drop the last administrator.
    pub keep_admin: bool,
}

/// Arguments of [`UserChange::Renew`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Renewal {
    /// The user.
    pub name: String,
    /// SHA-256 of the new secret, in hexadecimal.
    pub secret_sha256: String,
    /// How long the old secret stays valid, in milliseconds.
    pub old_for_ms: u64,
    /// How long the new secret is valid, in milliseconds; 0: until it is replaced.
    pub for_ms: u64,
    /// Refuse to give the login of the last administrator an expiry.
    #[serde(default)]
    pub keep_admin: bool,
}

impl UserChange {
    /// Applies the change, which the node received at `now`.
    pub(super) fn apply(&self, schema: &mut Schema, now: WallMicros) -> Result<Value, Refusal> {
        match self {
            UserChange::Drop(GuardedDrop { name, keep_admin }) => {
                if *keep_admin && is_last_admin(name, schema) {
                    return Err(last_admin(&format!("drop `{name}`")));
                }
                users::drop_user(name, schema)
            }
            UserChange::Renew(Renewal { name, secret_sha256, old_for_ms, for_ms, keep_admin }) => {
                let starts_to_expire =
                    *for_ms > 0 && schema.user(name).is_some_and(is_permanent_admin);
                if *keep_admin && starts_to_expire && is_last_admin(name, schema) {
                    return Err(last_admin(&format!("let the login of `{name}` expire")));
                }
                let (hash, epoch) = (users::hash(secret_sha256)?, schema.epoch());
                let old_until = WallMicros(now.0.saturating_add(old_for_ms.saturating_mul(1000)));
                schema.change_user(name, |user| {
                    user.rotate(hash, old_until);
                    let newest = user.secrets.last_mut().expect("a rotation adds a secret");
                    newest.until = users::expiry(now, *for_ms);
                })?;
                Ok(users::rotated(name, schema, epoch))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::change::{MetadataChange, SchemaChange};
    use crate::commands::{AdminCommand, Command, LAST_ADMINISTRATOR};
    use crate::metadata::compression::Compression;
    use crate::metadata::secret::ClusterSecret;

    /// Runs a command at a time in milliseconds. `secret` stands for a hash.
    fn run(
        schema: &mut Schema,
        now_ms: u64,
        name: &str,
        mut arguments: Value,
    ) -> Result<Value, Refusal> {
        if let Some(secret) = arguments.as_object_mut().unwrap().remove("secret") {
            arguments["secret_sha256"] = json!(format!("{:064}", secret.as_u64().unwrap()));
        }
        let command = AdminCommand::parse(name, &arguments.to_string()).unwrap();
        assert_eq!(AdminCommand::parse(name, &command.arguments()).as_ref(), Ok(&command));
        let now = WallMicros(now_ms * 1000);
        match command {
            AdminCommand::UserChange(change) => change.apply(schema, now),
            AdminCommand::Base(command) => {
                let SchemaChange::Namespaces(command) = SchemaChange::Namespaces(command).at(now)
                else {
                    unreachable!("the time does not change the kind")
                };
                users::apply(&command, schema).unwrap()
            }
            other => panic!("{other:?}"),
        }
    }

    fn new_schema() -> Schema {
        Schema::new(Compression::Lz4).with_secret(ClusterSecret([1; 32]))
    }

    fn expiries_ms(schema: &Schema, name: &str) -> Vec<u64> {
        schema.user(name).unwrap().secrets.iter().map(|it| it.until.0 / 1000).collect()
    }

    #[test]
    fn user_add_is_repeatable_and_names_what_differs() {
        let mut schema = new_schema();
        let add = json!({ "name": "shop", "secret": 1, "cluster": ["observe"], "for_ms": 100 });
        assert_eq!(run(&mut schema, 1, "user.add", add.clone()).unwrap()["changed"], true);
        let before = schema.clone();
        assert_eq!(run(&mut schema, 50, "user.add", add.clone()).unwrap()["changed"], false);
        for (now_ms, field, value, expected) in [
            (50, "secret", json!(2), "another secret"),
            (50, "cluster", json!(["admin"]), "other permissions"),
            (50, "for_ms", json!(0), "expires"),
            (101, "for_ms", json!(100), "has expired"),
        ] {
            let mut other = add.clone();
            other[field] = value;
            let refusal = run(&mut schema, now_ms, "user.add", other).unwrap_err().to_string();
            assert!(refusal.contains("exists") && refusal.contains(expected), "{refusal}");
        }
        assert_eq!(schema, before);
    }

    #[test]
    fn user_rotation_keeps_the_expiry_unless_it_is_renewed() {
        let mut schema = new_schema();
        let add = json!({ "name": "shop", "secret": 1, "cluster": ["observe"], "for_ms": 100 });
        run(&mut schema, 0, "user.add", add).unwrap();
        let rotate = |secret: u64| json!({ "name": "shop", "secret": secret, "old_for_ms": 20 });
        assert_eq!(run(&mut schema, 10, "user.rotate", rotate(2)).unwrap()["changed"], true);
        assert_eq!(run(&mut schema, 15, "user.rotate", rotate(2)).unwrap()["changed"], false);
        assert_eq!(expiries_ms(&schema, "shop"), [30, 100]);
        run(&mut schema, 90, "user.rotate", rotate(3)).unwrap();
        assert_eq!(expiries_ms(&schema, "shop"), [100, 100]);
        let refusal = run(&mut schema, 100, "user.rotate", rotate(4)).unwrap_err().to_string();
        assert!(refusal.contains("--for"), "{refusal}");
        for (for_ms, expected) in [(500, [100, 700]), (0, [100, 0])] {
            let mut renew = rotate(4);
            renew["for_ms"] = json!(for_ms);
            run(&mut schema, 200, "user.rotate", renew).unwrap();
            assert_eq!(expiries_ms(&schema, "shop"), expected);
        }
    }

    #[test]
    fn last_administrator_is_neither_dropped_nor_left_to_expire() {
        let mut schema = new_schema();
        for (name, for_ms) in [("ann", 0), ("bob", 0), ("temp", 9)] {
            let add = json!({ "name": name, "secret": 1, "cluster": ["admin"], "for_ms": for_ms });
            run(&mut schema, 0, "user.add", add).unwrap();
        }
        let guarded = |name: &str| json!({ "name": name, "keep_admin": true });
        run(&mut schema, 1, "user.drop", guarded("bob")).unwrap();
        let renew =
            json!({ "name": "ann", "secret": 2, "old_for_ms": 0, "for_ms": 5, "keep_admin": true });
        for (name, arguments) in [("user.drop", guarded("ann")), ("user.rotate", renew)] {
            let refusal = run(&mut schema, 1, name, arguments).unwrap_err().to_string();
            assert!(refusal.contains(LAST_ADMINISTRATOR), "{refusal}");
        }
        run(&mut schema, 1, "user.drop", guarded("temp")).unwrap();
        assert_eq!(
            run(&mut schema, 1, "user.drop", json!({ "name": "ann" })).unwrap()["was_last_user"],
            true
        );
    }

    #[test]
    fn join_that_was_admitted_before_a_revocation_is_refused() {
        let arguments =
            r#"{"peer":"a:1","dc":"a","rack":"b","weight":1,"level_min":1,"level_max":3}"#;
        let join = MetadataChange::Base(SchemaChange::parse("members.join", arguments).unwrap());
        for revoke in [false, true] {
            let mut schema = new_schema();
            let admitted_under = schema.secrets().first().copied();
            run(&mut schema, 1, "cert.rotate", json!({ "revoke": revoke })).unwrap();
            schema.add_secret(ClusterSecret([2; 32]));
            assert_eq!(join.is_revoked_join(admitted_under, &schema), revoke);
            assert!(!join.is_revoked_join(schema.secrets().first().copied(), &schema));
        }
    }

    #[test]
    fn revocation_ends_every_user_who_can_only_join() {
        let mut schema = new_schema();
        for (name, permission, for_ms) in [("ann", "admin", 0), ("a", "join", 9), ("b", "join", 0)]
        {
            let add =
                json!({ "name": name, "secret": 1, "cluster": [permission], "for_ms": for_ms });
            run(&mut schema, 0, "user.add", add).unwrap();
        }
        for (revoke, ended, left) in [(false, json!([]), 3), (true, json!(["a", "b"]), 1)] {
            let reply = run(&mut schema, 1, "cert.rotate", json!({ "revoke": revoke })).unwrap();
            assert_eq!((&reply["ended_invitations"], schema.users().len()), (&ended, left));
        }
        let listed = users::apply(&Command::UserList, &mut schema).unwrap().unwrap();
        assert_eq!(listed["users"][0]["name"], "ann");
    }
}
