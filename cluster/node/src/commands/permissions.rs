//! `user.grant` and `user.revoke`: change the permissions of an existing user, on a copy of the schema.
//!
//! Invariant: a command applies all of its permissions or none, and never changes the user's secrets. After a successful
//! revoke the user has none of the named permissions, not even through a broader one. Neither command turns authentication on
//! or off.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::commands::users::{rights, row};
use crate::metadata::namespaces::{Refusal, Schema};
use crate::metadata::users::{OPERATOR, Rights, User, cluster_right, names_of};

/// The words by which a client recognizes that a change was refused to keep an administrator.
pub const LAST_ADMINISTRATOR: &str = "this is the last administrator";

/// Arguments of `user.grant` and `user.revoke`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PermissionChange {
    /// The user.
    pub name: String,
    /// Permissions on the cluster: `observe`, `join`, `admin`.
    #[serde(default)]
    pub cluster: Vec<String>,
    /// Permissions on namespaces by name: `read`, `write`, `admin`. `*` is the permission on all namespaces.
    #[serde(default)]
    pub namespaces: BTreeMap<String, Vec<String>>,
    /// Revoke `admin` even from the last administrator.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

pub(super) fn grant(change: &PermissionChange, schema: &mut Schema) -> Result<Value, Refusal> {
    let mut next = find(&change.name, schema)?.rights.clone();
    let granted = rights(&change.cluster, &change.namespaces, schema)?;
    next.cluster |= granted.cluster;
    next.everywhere |= granted.everywhere;
    for (namespace, bits) in granted.namespaces {
        *next.namespaces.entry(namespace).or_default() |= bits;
    }
    store(&change.name, next, schema)
}

pub(super) fn revoke(change: &PermissionChange, schema: &mut Schema) -> Result<Value, Refusal> {
    let user = find(&change.name, schema)?;
    let revoked = rights(&change.cluster, &change.namespaces, schema)?;
    let mut next = user.rights.clone();
    next.cluster &= !revoked.cluster;
    next.everywhere &= !revoked.everywhere;
    for (namespace, bits) in &mut next.namespaces {
        *bits &= !revoked.namespaces.get(namespace).copied().unwrap_or(0);
    }
    if let Some(reason) = why_ineffective(&user.rights, &revoked, &next, schema) {
        return Err(Refusal::State(format!("cannot revoke from `{}`: {reason}", user.name)));
    }
    let revokes_admin = revoked.cluster & cluster_right::ADMIN != 0;
    if revokes_admin && !change.force && is_last_admin(&user.name, schema) {
        return Err(last_admin(&format!("revoke from `{}`", user.name)));
    }
    store(&change.name, next, schema)
}

fn find<'a>(name: &str, schema: &'a Schema) -> Result<&'a User, Refusal> {
    schema.user(name).ok_or_else(|| {
        Refusal::State(match name {
            OPERATOR => format!("the permissions of `{OPERATOR}` cannot be changed"),
            name => format!("there is no user `{}`", name.escape_debug()),
        })
    })
}

/// The refusal of an action that would leave the cluster without an administrator.
pub(super) fn last_admin(action: &str) -> Refusal {
    Refusal::State(format!(
        "cannot {action}: {LAST_ADMINISTRATOR}, not counting logins that expire. Grant --admin to another user \
         first, or add --force and administer the cluster with `annulus login --data-dir DIR`"
    ))
}

/// Whether the user is an administrator, and no other administrator has a login that never expires.
pub(super) fn is_last_admin(name: &str, schema: &Schema) -> bool {
    let is_successor = |other: &User| other.name != name && is_permanent_admin(other);
    schema.user(name).is_some_and(|user| user.rights.cluster & cluster_right::ADMIN != 0)
        && !schema.users().iter().any(is_successor)
}

pub(super) fn is_permanent_admin(user: &User) -> bool {
    user.rights.cluster & cluster_right::ADMIN != 0
        && user.secrets.iter().any(|secret| secret.until.0 == 0)
}

/// Why the user could still do what is revoked. `next` is `before` without `revoked`.
fn why_ineffective(
    before: &Rights,
    revoked: &Rights,
    next: &Rights,
    schema: &Schema,
) -> Option<String> {
    if next.cluster & cluster_right::ADMIN != 0 && *revoked != Rights::default() {
        return Some("an administrator has every permission; revoke --admin as well".to_owned());
    }
    let name_of = |id| schema.get(id).map_or("", |namespace| namespace.name.as_str());
    if let Some((id, bits)) = revoked.namespaces.iter().find(|(_, it)| *it & next.everywhere != 0) {
        return Some(format!(
            "the permission ({}) on `{}` is included in the one on all namespaces; grant the namespaces to keep, then revoke '*'",
            names_of(bits & next.everywhere).join(", "),
            name_of(*id)
        ));
    }
    // Whoever revokes `*` from a user who only has single namespaces expects those to go.
    let absent = revoked.everywhere & !before.everywhere;
    let named = next.namespaces.iter().filter(|(_, bits)| *bits & absent != 0);
    let named: Vec<&str> = named.map(|(id, _)| name_of(*id)).collect();
    (!named.is_empty()).then(|| {
        format!(
            "the permission was not granted on '*' but on {}; revoke it by name",
            named.join(",")
        )
    })
}

fn store(name: &str, mut next: Rights, schema: &mut Schema) -> Result<Value, Refusal> {
    next.namespaces.retain(|_, bits| *bits != 0);
    let is_changed = find(name, schema)?.rights != next;
    if is_changed {
        let mut changed = schema.clone();
        changed.set_user_rights(name, next)?;
        // A user who can only add a node does not make logins mandatory.
        if changed.requires_login() != schema.requires_login() {
            let effect = match schema.requires_login() {
                true => "off, because all users could only add nodes; add another user first",
                false => {
                    "on, because the cluster only has invitations; use `annulus user add` or `annulus user drop`"
                }
            };
            return Err(Refusal::State(format!(
                "cannot change the permissions of `{name}`: this would turn authentication {effect}"
            )));
        }
        let secrets = |schema: &Schema| schema.user(name).map(|user| user.secrets.clone());
        assert!(secrets(&changed) == secrets(schema), "permissions change no secret");
        *schema = changed;
    }
    let mut reply = json!(row(find(name, schema)?, schema));
    reply["changed"] = json!(is_changed);
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::WallMicros;

    use super::*;
    use crate::metadata::compression::Compression;
    use crate::metadata::namespaces::Settings;
    use crate::metadata::users::{RIGHTS_MAX, SecretHash, StoredSecret};

    /// Permissions are written as `observe` or `namespace:read`.
    fn change(name: &str, permissions: &str) -> PermissionChange {
        let mut change = PermissionChange { name: name.to_owned(), ..PermissionChange::default() };
        for permission in permissions.split_whitespace() {
            match permission.split_once(':') {
                None => change.cluster.push(permission.to_owned()),
                Some((namespace, right)) => {
                    change.namespaces.entry(namespace.to_owned()).or_default().push(right.into());
                }
            }
        }
        change
    }

    /// Each user has a name, permissions, and the expiry time of the secret.
    fn schema_with(users: &[(&str, &str, u64)]) -> Schema {
        let mut schema = Schema::new(Compression::Lz4);
        schema.raise(2);
        schema.create("carts", &Settings::default(), Compression::Lz4).unwrap();
        for (name, permissions, until) in users {
            let change = change(name, permissions);
            let rights = rights(&change.cluster, &change.namespaces, &schema).unwrap();
            let secret = StoredSecret { hash: SecretHash([1; 32]), until: WallMicros(*until) };
            schema.add_user(name, secret, rights, WallMicros(0)).unwrap();
        }
        schema
    }

    #[track_caller]
    fn assert_refused(
        command: fn(&PermissionChange, &mut Schema) -> Result<Value, Refusal>,
        change: &PermissionChange,
        schema: &Schema,
        expected: &str,
    ) {
        let mut changed = schema.clone();
        let refusal = command(change, &mut changed).unwrap_err().to_string();
        assert!(refusal.contains(expected), "{refusal}");
        assert_eq!(changed, *schema);
    }

    #[test]
    fn revoke_undoes_grant_and_both_are_idempotent() {
        let mut schema = schema_with(&[("shop", "default:read", 0)]);
        let before = schema.users().to_vec();
        let permissions = change("shop", "observe carts:read default:write *:admin");
        let granted = grant(&permissions, &mut schema).unwrap();
        let expected = json!({ "*": ["admin"], "carts": ["read"], "default": ["read", "write"] });
        assert_eq!((&granted["namespaces"], &granted["changed"]), (&expected, &json!(true)));
        let epoch = schema.epoch();
        assert_eq!(grant(&permissions, &mut schema).unwrap()["changed"], false);
        assert_eq!(revoke(&permissions, &mut schema).unwrap()["changed"], true);
        assert_eq!(revoke(&permissions, &mut schema).unwrap()["changed"], false);
        assert_eq!((schema.users(), schema.epoch()), (&before[..], epoch + 1));
    }

    #[test]
    fn one_invalid_permission_refuses_the_whole_command() {
        let mut schema = schema_with(&[("shop", "default:read", 0)]);
        for (name, permissions, expected) in [
            ("shop", "default:read carts:write typo:read", "no namespace `typo`"),
            ("shop", "observe carts:reed", "unknown permission `reed`"),
            ("nobody", "observe", "no user `nobody`"),
            ("operator", "admin", "cannot be changed"),
        ] {
            assert_refused(grant, &change(name, permissions), &schema, expected);
            assert_refused(revoke, &change(name, permissions), &schema, expected);
        }
        let mut many = String::new();
        for index in 0..RIGHTS_MAX {
            schema.create(&format!("n{index}"), &Settings::default(), Compression::Lz4).unwrap();
            many.push_str(&format!("n{index}:read "));
        }
        assert_refused(grant, &change("shop", &many), &schema, "at most 64");
    }

    #[test]
    fn revoke_is_refused_if_the_user_would_keep_the_permission() {
        let users =
            [("ann", "admin", 0), ("all", "*:read carts:read", 0), ("one", "carts:read", 0)];
        let mut schema = schema_with(&users);
        assert_refused(revoke, &change("ann", "carts:read"), &schema, "revoke --admin as well");
        assert_refused(revoke, &change("all", "carts:read"), &schema, "then revoke '*'");
        assert_refused(revoke, &change("one", "*:read"), &schema, "but on carts");
        let narrowed = revoke(&change("all", "*:read"), &mut schema).unwrap();
        assert_eq!(narrowed["namespaces"], json!({ "carts": ["read"] }));
    }

    #[test]
    fn last_permanent_administrator_is_revoked_only_by_force() {
        let mut schema =
            schema_with(&[("ann", "admin", 0), ("bob", "admin", 0), ("temp", "admin", 9)]);
        revoke(&change("bob", "admin"), &mut schema).unwrap();
        assert_refused(revoke, &change("ann", "admin"), &schema, "last administrator");
        revoke(&PermissionChange { force: true, ..change("ann", "admin") }, &mut schema).unwrap();
        assert_eq!(schema.user("ann").unwrap().rights, Rights::default());
    }

    #[test]
    fn authentication_is_never_turned_on_or_off() {
        let schema = schema_with(&[("shop", "join carts:read", 0)]);
        assert_refused(revoke, &change("shop", "carts:read"), &schema, "authentication off");
        let schema = schema_with(&[("invitation", "join", 9)]);
        assert_refused(revoke, &change("invitation", "join"), &schema, "authentication on");
        assert_refused(grant, &change("invitation", "observe"), &schema, "authentication on");
    }
}
