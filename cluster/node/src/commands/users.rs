//! Carries out the commands that change users and the cluster's secret, on a copy of the schema.
//!
//! Invariant: the old schema is not modified. A right that is misspelled, or on a namespace that is not there, is
//! refused: nobody gets less or more than was written.

use std::collections::BTreeMap;

use annulus_engine::model::WallMicros;
use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_net::hex;
use serde_json::{Value, json};

use crate::commands::{CertRotate, Command, UserAdd, UserRotate};
use crate::metadata::authority::Authority;
use crate::metadata::namespaces::{Refusal, Schema};
use crate::metadata::users::{
    Rights, SecretHash, StoredSecret, User, UserRow, cluster_right, names_of, names_on_cluster,
    right,
};

/// Carries out a command on users, and returns the reply. None for other commands.
pub(super) fn apply(command: &Command, schema: &mut Schema) -> Option<Result<Value, Refusal>> {
    Some(match command {
        Command::UserList => {
            let listed = |user: &User| with_expiry(json!(row(user, schema)), user.expiry());
            Ok(json!({ "users": schema.users().iter().map(listed).collect::<Vec<_>>() }))
        }
        Command::UserAdd(user) => add_user(user, schema),
        Command::UserRotate(user) => rotate_user(user, schema),
        Command::CertRotate(rotate) => rotate_cluster_secret(*rotate, schema),
        Command::UserDrop(named) => drop_user(&named.name, schema),
        _ => return None,
    })
}

/// Adds a user, or changes nothing if the same user exists.
fn add_user(wanted: &UserAdd, schema: &mut Schema) -> Result<Value, Refusal> {
    let rights = rights(&wanted.cluster, &wanted.namespaces, schema)?;
    let (name, now) = (&wanted.name, WallMicros(wanted.added_us));
    let secret =
        StoredSecret { hash: hash(&wanted.secret_sha256)?, until: expiry(now, wanted.for_ms) };
    let existing = schema.user(name).filter(|user| !user.is_over(now));
    let is_new = existing.is_none();
    match existing.map(|user| difference(user, secret, &rights, schema, now)) {
        None => schema.add_user(name, secret, rights, now)?,
        Some(None) => {}
        Some(Some(what)) => return Err(Refusal::State(format!("user `{name}` exists {what}"))),
    }
    let users = schema.users().iter().filter(|user| !user.is_invitation()).count();
    Ok(json!({ "added": name, "users": users, "ca": authority(schema), "changed": is_new }))
}

/// How a user differs from the one that `user.add` would create, and what to do. The time of the expiry is not
/// compared, because it depends on when the command runs.
fn difference(
    user: &User,
    secret: StoredSecret,
    rights: &Rights,
    schema: &Schema,
    now: WallMicros,
) -> Option<String> {
    let newest = user.secrets.last().filter(|newest| newest.hash == secret.hash);
    let login = match newest {
        None => Some("with another secret; replace the secret with `annulus user rotate`"),
        Some(newest) if !newest.is_valid(now) => {
            Some("and its login has expired; renew it with `annulus user rotate --for TIME`")
        }
        Some(newest) => match (newest.until.0, secret.until.0) {
            (0, 1..) => Some("without an expiry; set one with `annulus user rotate --for TIME`"),
            (1.., 0) => Some(
                "with a login that expires; remove the expiry with `annulus user rotate --no-expiry`",
            ),
            _ => None,
        },
    };
    let changes = [("grant", rights, &user.rights), ("revoke", &user.rights, rights)];
    let command = |(verb, these, except): (&str, &Rights, &Rights)| {
        let flags = flags_of(these, except, schema);
        (!flags.is_empty()).then(|| format!("`annulus user {verb} {} {flags}`", user.name))
    };
    let commands: Vec<String> = changes.into_iter().filter_map(command).collect();
    if commands.is_empty() {
        return login.map(str::to_owned);
    }
    let permissions =
        format!("with other permissions; change them with {}", commands.join(" and "));
    Some(match login {
        Some(login) => format!("{permissions}. The user also exists {login}"),
        None => permissions,
    })
}

/// The command-line flags of the permissions that are in `rights` and not in `except`.
fn flags_of(rights: &Rights, except: &Rights, schema: &Schema) -> String {
    let on_cluster = names_on_cluster(rights.cluster & !except.cluster);
    let mut flags: Vec<String> = on_cluster.iter().map(|name| format!("--{name}")).collect();
    let named = rights.namespaces.iter().filter_map(|(id, bits)| {
        Some((schema.get(*id)?.name.as_str(), bits & !except.namespaces.get(id).unwrap_or(&0)))
    });
    for (namespace, bits) in
        [("'*'", rights.everywhere & !except.everywhere)].into_iter().chain(named)
    {
        for name in names_of(bits) {
            flags.push(format!("--{} {namespace}", if name == "admin" { "govern" } else { name }));
        }
    }
    flags.join(" ")
}

fn rotate_user(rotate: &UserRotate, schema: &mut Schema) -> Result<Value, Refusal> {
    let (name, epoch) = (&rotate.name, schema.epoch());
    let now = WallMicros(rotate.until_us.saturating_sub(rotate.old_for_ms.saturating_mul(1000)));
    if schema.user(name).and_then(|it| it.secrets.last()).is_some_and(|it| !it.is_valid(now)) {
        return Err(Refusal::State(format!(
            "cannot rotate the secret of `{name}`: the login has expired, and a rotation keeps the expiry; add \
             --for TIME or --no-expiry"
        )));
    }
    schema.rotate_user(name, hash(&rotate.secret_sha256)?, WallMicros(rotate.until_us))?;
    Ok(rotated(name, schema, epoch))
}

/// The reply to `user.rotate`, which began at this epoch of the schema.
pub(super) fn rotated(name: &str, schema: &Schema, epoch: u64) -> Value {
    let is_changed = schema.epoch() > epoch;
    let reply = json!({ "rotated": name, "ca": authority(schema), "changed": is_changed });
    with_expiry(reply, schema.user(name).map_or(WallMicros(0), User::expiry))
}

pub(super) fn drop_user(name: &str, schema: &mut Schema) -> Result<Value, Refusal> {
    let required_login = schema.requires_login();
    schema.drop_user(name)?;
    Ok(json!({ "dropped": name, "was_last_user": required_login && !schema.requires_login() }))
}

/// Retires the cluster's secret. A revocation also ends the invitations, with which anyone could get the new secret.
fn rotate_cluster_secret(rotate: CertRotate, schema: &mut Schema) -> Result<Value, Refusal> {
    schema.retire_secrets(rotate.revoke)?;
    let invitations = schema.users().iter().filter(|user| rotate.revoke && user.is_invitation());
    let ended: Vec<String> = invitations.map(|user| user.name.clone()).collect();
    ended.iter().try_for_each(|name| schema.drop_user(name))?;
    Ok(json!({ "revoked": rotate.revoke, "ended_invitations": ended }))
}

/// When a secret expires that is valid for `for_ms` from `now`; zero: never.
pub(super) fn expiry(now: WallMicros, for_ms: u64) -> WallMicros {
    WallMicros(if for_ms == 0 { 0 } else { now.0.saturating_add(for_ms.saturating_mul(1000)) })
}

fn with_expiry(mut reply: Value, expiry: WallMicros) -> Value {
    if expiry.0 != 0 {
        reply["expires_unix_ms"] = json!(expiry.0.saturating_add(EPOCH_UNIX_MICROS) / 1000);
    }
    reply
}

/// Fingerprint of the cluster's authority, for logins.
pub(super) fn authority(schema: &Schema) -> Option<String> {
    let authority = Authority::of(schema.secrets().first()?).ok()?;
    Some(hex::encode(&authority.fingerprint().ok()?))
}

pub(super) fn hash(text: &str) -> Result<SecretHash, Refusal> {
    let wrong = || {
        Refusal::Invalid("invalid secret_sha256: expected a SHA-256 hash in hexadecimal".to_owned())
    };
    hex::decode(text).map(SecretHash).ok_or_else(wrong)
}

fn bits(names: &[String], known: &[(&str, u8)]) -> Result<u8, Refusal> {
    let bit = |name: &String| {
        known.iter().find(|(it, _)| it == name).map(|(_, bit)| *bit).ok_or_else(|| {
            Refusal::Invalid(format!("unknown permission `{}`", name.escape_debug()))
        })
    };
    names.iter().map(bit).try_fold(0, |all, bit| Ok(all | bit?))
}

/// Resolves the names of permissions and namespaces.
pub(super) fn rights(
    cluster: &[String],
    by_namespace: &BTreeMap<String, Vec<String>>,
    schema: &Schema,
) -> Result<Rights, Refusal> {
    use cluster_right::{JOIN, OBSERVE};
    let on_cluster = [("observe", OBSERVE), ("join", JOIN), ("admin", cluster_right::ADMIN)];
    let on_records = [("read", right::READ), ("write", right::WRITE), ("admin", right::ADMIN)];
    let cluster = bits(cluster, &on_cluster)?;
    let (mut everywhere, mut namespaces) = (0, BTreeMap::new());
    for (name, rights) in by_namespace {
        let rights = bits(rights, &on_records)?;
        match name.as_str() {
            "*" => everywhere = rights,
            name => {
                let found = schema.by_name(name);
                let id = found.ok_or_else(|| Refusal::NotFound(name.to_owned()))?.id;
                namespaces.insert(id, rights);
            }
        }
    }
    Ok(Rights { cluster, everywhere, namespaces })
}

pub(super) fn row(user: &User, schema: &Schema) -> UserRow {
    let rights = &user.rights;
    let named = rights
        .namespaces
        .iter()
        .filter_map(|(id, rights)| Some((schema.get(*id)?.name.clone(), names_of(*rights))));
    let everywhere = Some(("*".to_owned(), names_of(rights.everywhere)));
    let everywhere = everywhere.filter(|(_, names)| !names.is_empty());
    UserRow {
        name: user.name.clone(),
        cluster: names_on_cluster(rights.cluster),
        namespaces: everywhere.into_iter().chain(named).collect(),
        secrets: user.secrets.len(),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::commands::Named;
    use crate::metadata::compression::Compression;

    fn add(name: &str, namespaces: &[(&str, &str)]) -> Command {
        let namespaces =
            namespaces.iter().map(|(name, right)| ((*name).to_owned(), vec![(*right).to_owned()]));
        Command::UserAdd(UserAdd {
            name: name.into(),
            secret_sha256: "0a".repeat(32),
            cluster: vec!["observe".into()],
            namespaces: namespaces.collect(),
            for_ms: 0,
            added_us: 0,
        })
    }

    #[test]
    fn users_are_added_shown_stored_and_dropped() {
        let mut schema = Schema::new(Compression::Lz4);
        let refused = apply(&add("shop", &[]), &mut schema).unwrap().unwrap_err().to_string();
        assert!(refused.contains("annulus finalize"), "{refused}");
        schema.raise(2);
        let plain = schema.encode();
        let shop = add("shop", &[("default", "read"), ("*", "write")]);
        assert_eq!(apply(&shop, &mut schema).unwrap().unwrap()["users"], 1);
        for (wrong, what) in [
            (add("shop", &[]), "exists"),
            (add("a b", &[]), "invalid user name"),
            (add("operator", &[]), "invalid user name"),
            (add("other", &[("default", "reed")]), "unknown permission `reed`"),
            (add("other", &[("carts", "read")]), "no namespace `carts`"),
        ] {
            let refusal = apply(&wrong, &mut schema).unwrap().unwrap_err().to_string();
            assert!(refusal.contains(what), "{refusal}");
        }
        let rotate = UserRotate {
            name: "shop".into(),
            secret_sha256: "0b".repeat(32),
            old_for_ms: 0,
            until_us: 7,
        };
        apply(&Command::UserRotate(rotate), &mut schema).unwrap().unwrap();
        let read = Schema::decode(&schema.encode(), Path::new("NAMESPACES")).unwrap();
        assert_eq!(read, schema);
        let rows = apply(&Command::UserList, &mut schema).unwrap().unwrap();
        let expected = json!({ "users": [{
            "name": "shop", "cluster": ["observe"], "secrets": 2,
            "namespaces": { "*": ["write"], "default": ["read"] },
        }] });
        assert_eq!(rows, expected);
        apply(&Command::UserDrop(Named { name: "shop".into() }), &mut schema).unwrap().unwrap();
        let format = |bytes: &[u8]| bytes[8];
        assert_eq!((format(&plain), format(&schema.encode()), format(&read.encode())), (2, 2, 3));
    }
}
