//! Carries out the commands that change users and the cluster's secret, on a copy of the schema.
//!
//! Invariant: the old schema is not modified. A right that is misspelled, or on a namespace that is not there, is
//! refused: nobody gets less or more than was written.

use std::collections::BTreeMap;

use annulus_engine::model::WallMicros;
use annulus_net::hex;
use serde_json::{Value, json};

use crate::commands::Command;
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
            let rows: Vec<UserRow> = schema.users().iter().map(|user| row(user, schema)).collect();
            Ok(json!({ "users": rows }))
        }
        Command::UserAdd(user) => rights(&user.cluster, &user.namespaces, schema)
            .and_then(|rights| {
                let until = match user.for_ms {
                    0 => 0,
                    for_ms => user.added_us.saturating_add(for_ms.saturating_mul(1000)),
                };
                let (hash, until) = (hash(&user.secret_sha256)?, WallMicros(until));
                let secret = StoredSecret { hash, until };
                schema.add_user(&user.name, secret, rights, WallMicros(user.added_us))
            })
            .map(|()| {
                let users = schema.users().iter().filter(|user| !user.is_invitation()).count();
                json!({ "added": user.name, "users": users, "ca": authority(schema) })
            }),
        Command::UserRotate(user) => hash(&user.secret_sha256)
            .and_then(|hash| schema.rotate_user(&user.name, hash, WallMicros(user.until_us)))
            .map(|()| json!({ "rotated": user.name, "ca": authority(schema) })),
        Command::CertRotate(rotate) => {
            schema.retire_secrets(rotate.revoke).map(|()| json!({ "revoked": rotate.revoke }))
        }
        Command::UserDrop(named) => {
            schema.drop_user(&named.name).map(|()| json!({ "dropped": named.name }))
        }
        _ => return None,
    })
}

/// Fingerprint of the cluster's authority, for logins.
pub(super) fn authority(schema: &Schema) -> Option<String> {
    let authority = Authority::of(schema.secrets().first()?).ok()?;
    Some(hex::encode(&authority.fingerprint().ok()?))
}

fn hash(text: &str) -> Result<SecretHash, Refusal> {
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
    use crate::commands::{Named, UserAdd, UserRotate};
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
