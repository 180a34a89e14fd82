//! `user.export` and `user.import`: copy users, with the hashes of their secrets, from one cluster to another.
//!
//! Invariant: a [`UserSet`] contains no secret of a user or of the cluster. An import adds all new users in one schema change,
//! and never modifies an existing user.

use std::collections::BTreeMap;

use annulus_engine::model::NamespaceId;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::commands::users::authority;
use crate::metadata::namespaces::{Refusal, Schema};
use crate::metadata::users::User;

/// The reply to `user.export`, and the arguments of `user.import`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSet {
    /// The users, encoded as in the `NAMESPACES` file. In this form the largest possible set fits into one request.
    pub users_base64: String,
    /// Names of the namespaces whose IDs occur in the users' permissions. Permissions on other IDs are ignored.
    pub namespaces: BTreeMap<u32, String>,
    /// Fingerprint of the exporting cluster's certificate authority. An import ignores it.
    #[serde(default)]
    pub ca: Option<String>,
}

/// The reply to `user.import`.
#[derive(Debug, Serialize, Deserialize)]
#[doc(hidden)]
pub struct UsersImported {
    /// The other users of the set existed already.
    pub added: Vec<String>,
    /// Fingerprint of this cluster's certificate authority.
    pub ca: Option<String>,
}

/// The users of a [`UserSet`] cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid encoding of the users")]
#[non_exhaustive]
pub struct InvalidUserSet;

impl UserSet {
    /// The users, with the namespace IDs of the exporting cluster.
    #[doc(hidden)]
    pub fn users(&self) -> Result<Vec<User>, InvalidUserSet> {
        let bytes = STANDARD.decode(&self.users_base64).map_err(|_| InvalidUserSet)?;
        let (mut rest, mut users) = (bytes.as_slice(), Vec::new());
        while !rest.is_empty() {
            users.push(User::decode(&mut rest).ok_or(InvalidUserSet)?);
        }
        Ok(users)
    }
}

/// All users except invitations that expire, which are only meant for the cluster that issued them.
#[must_use]
pub fn export(schema: &Schema) -> UserSet {
    let expires = |user: &User| user.secrets.iter().all(|secret| secret.until.0 != 0);
    let (mut bytes, mut namespaces) = (Vec::new(), BTreeMap::new());
    for user in schema.users().iter().filter(|user| !(user.is_invitation() && expires(user))) {
        user.encode(&mut bytes);
        for namespace in user.rights.namespaces.keys().filter_map(|id| schema.get(*id)) {
            namespaces.entry(namespace.id.0).or_insert_with(|| namespace.name.clone());
        }
    }
    UserSet { users_base64: STANDARD.encode(bytes), namespaces, ca: authority(schema) }
}

/// Adds the users whose names are free. An empty set only checks that the cluster can have users.
pub(super) fn import(set: &UserSet, schema: &mut Schema) -> Result<Value, Refusal> {
    let mut ids = BTreeMap::new();
    for (id, name) in &set.namespaces {
        let namespace = schema.by_name(name).ok_or_else(|| Refusal::NotFound(name.clone()))?;
        ids.insert(NamespaceId(*id), namespace.id);
    }
    let mut users = set.users().map_err(|error| Refusal::Invalid(error.to_string()))?;
    users.retain(|user| schema.user(&user.name).is_none());
    for user in &mut users {
        let exported = std::mem::take(&mut user.rights.namespaces).into_iter();
        user.rights.namespaces =
            exported.filter_map(|(id, bits)| Some((*ids.get(&id)?, bits))).collect();
    }
    let added = users.iter().map(|user| user.name.clone()).collect();
    let epoch = schema.epoch();
    schema.add_users(users)?;
    assert!(schema.epoch() <= epoch + 1, "an import is one change of the schema");
    Ok(json!(UsersImported { added, ca: authority(schema) }))
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::WallMicros;
    use annulus_net::wire::hello::Limits;

    use super::*;
    use crate::commands::AdminCommand;
    use crate::metadata::compression::Compression;
    use crate::metadata::namespaces::{NAMESPACES_MAX, Settings};
    use crate::metadata::users::{
        RIGHTS_MAX, Rights, SecretHash, StoredSecret, USERS_MAX, cluster_right, right,
    };

    fn schema_with(namespaces: &[&str]) -> Schema {
        let mut schema = Schema::new(Compression::Lz4);
        schema.raise(2);
        for name in namespaces {
            schema.create(name, &Settings::default(), Compression::Lz4).unwrap();
        }
        schema
    }

    fn user(name: &str, cluster: u8, until: u64) -> User {
        let secrets = vec![StoredSecret { hash: SecretHash([7; 32]), until: WallMicros(until) }];
        User { name: name.to_owned(), secrets, rights: Rights { cluster, ..Rights::default() } }
    }

    #[test]
    fn import_maps_namespaces_and_keeps_secrets_and_existing_users() {
        let mut source = schema_with(&["a", "b"]);
        let id = |schema: &Schema, name| schema.by_name(name).unwrap().id;
        let mut shop = user("shop", 0, 0);
        shop.rotate(SecretHash([8; 32]), WallMicros(99));
        shop.rights.namespaces =
            [(id(&source, "a"), right::READ), (id(&source, "b"), right::ALL)].into();
        let (ann, invitation) =
            (user("ann", cluster_right::ADMIN, 0), user("new", cluster_right::JOIN, 5));
        source.add_users(vec![ann, invitation, shop.clone()]).unwrap();
        let mut set = export(&source);
        set.namespaces.retain(|_, name| name == "a");

        let mut destination = schema_with(&[]);
        assert_eq!(import(&set, &mut destination), Err(Refusal::NotFound("a".to_owned())));
        assert!(destination.users().is_empty());
        // The two namespaces have each other's IDs here.
        let mut destination = schema_with(&["b", "a"]);
        let ann = user("ann", cluster_right::OBSERVE, 0);
        destination.add_users(vec![ann.clone()]).unwrap();
        assert_eq!(import(&set, &mut destination).unwrap()["added"], json!(["shop"]));
        shop.rights.namespaces = [(id(&destination, "a"), right::READ)].into();
        assert_eq!(destination.users(), [ann, shop]);
        let before = destination.clone();
        assert_eq!(import(&set, &mut destination).unwrap()["added"], json!([]));
        assert_eq!(destination, before);
    }

    #[test]
    fn refused_import_adds_no_user() {
        let encode = |users: &[User]| {
            let mut bytes = Vec::new();
            users.iter().for_each(|user| user.encode(&mut bytes));
            UserSet { users_base64: STANDARD.encode(bytes), ..UserSet::default() }
        };
        let too_many: Vec<User> = (0..=USERS_MAX).map(|it| user(&it.to_string(), 0, 0)).collect();
        for (set, mut schema, expected) in [
            (UserSet::default(), Schema::new(Compression::Lz4), "annulus finalize"),
            (encode(&too_many), schema_with(&[]), "at most 1024 users"),
            (encode(&[user("a", 0, 0), user("a", 0, 0)]), schema_with(&[]), "user `a` exists"),
            (encode(&[user("a", 0, 0), user("operator", 0, 0)]), schema_with(&[]), "invalid"),
        ] {
            let refusal = import(&set, &mut schema).unwrap_err().to_string();
            assert!(refusal.contains(expected) && schema.users().is_empty(), "{refusal}");
        }
    }

    #[test]
    fn largest_user_set_fits_in_one_request() {
        let mut largest = user(&"u".repeat(64), 0, 0);
        largest.rotate(SecretHash([8; 32]), WallMicros(1));
        largest.rights.namespaces = (0..).take(RIGHTS_MAX).map(|id| (NamespaceId(id), 1)).collect();
        let mut bytes = Vec::new();
        largest.encode(&mut bytes);
        let namespaces =
            (1u32 << 31..).take(NAMESPACES_MAX).map(|id| (id, "n".repeat(64))).collect();
        let set = UserSet {
            users_base64: STANDARD.encode(bytes.repeat(USERS_MAX)),
            namespaces,
            ca: None,
        };
        assert!(
            AdminCommand::UserImport(set).arguments().len()
                < Limits::default().message_size_max as usize
        );
    }
}
