//! The users of a cluster and their rights, which are part of the schema.
//!
//! Invariant: of a secret only the hash is known here. It has 160 random bits, so one round of SHA-256 keeps it.
//! The user `operator` always exists: the secret of that user follows from the cluster's own, so whoever can read a
//! node's data directory can log in, also without a quorum.

use std::collections::BTreeMap;

use annulus_engine::model::causality::ContextSecret;
use annulus_engine::model::{NamespaceId, WallMicros};
use annulus_net::login::{Credential, Login, SECRET_SIZE, is_user_name};
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use crate::metadata::namespaces::{Refusal, Schema};
use crate::metadata::secret::ClusterSecret;

/// Name of the user who always exists, with all rights.
pub const OPERATOR: &str = "operator";
/// Most users of a cluster.
pub const USERS_MAX: usize = 1024;
/// Most namespaces that a user's rights name.
pub const RIGHTS_MAX: usize = 64;
/// Secrets of a user that are valid at once: a new one, and the one that it replaces.
const SECRETS_MAX: usize = 2;

/// SHA-256 of a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecretHash(pub [u8; 32]);

impl SecretHash {
    /// The hash of a secret.
    #[must_use]
    pub fn of(secret: &[u8; SECRET_SIZE]) -> SecretHash {
        SecretHash(Sha256::digest(secret).into())
    }

    /// Tells the secrets of a user apart.
    #[must_use]
    pub fn number(&self) -> u64 {
        u64::from_le_bytes(std::array::from_fn(|at| self.0[at]))
    }
}

/// A secret that lets a user in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredSecret {
    /// Its hash.
    pub hash: SecretHash,
    /// It is invalid from then on; zero: never.
    pub until: WallMicros,
}

impl StoredSecret {
    /// Whether it lets a user in at this time.
    #[must_use]
    pub fn is_valid(&self, now: WallMicros) -> bool {
        self.until.0 == 0 || now < self.until
    }
}

/// Rights on the records of a namespace, or of all, as bits.
pub mod right {
    /// Read records.
    pub const READ: u8 = 1;
    /// Write and delete records.
    pub const WRITE: u8 = 2;
    /// Change, truncate and drop the namespace.
    pub const ADMIN: u8 = 4;
    /// All of them.
    pub const ALL: u8 = READ | WRITE | ADMIN;
}

/// Rights on the cluster, as bits.
pub mod cluster_right {
    /// See status, placement and counters.
    pub const OBSERVE: u8 = 1;
    /// Add a node.
    pub const JOIN: u8 = 2;
    /// Everything, users and records included.
    pub const ADMIN: u8 = 4;
    /// All of them.
    pub const ALL: u8 = OBSERVE | JOIN | ADMIN;
}

/// What a user may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    /// On the cluster: [`cluster_right`].
    pub cluster: u8,
    /// On the records of all namespaces: [`right`].
    pub everywhere: u8,
    /// On those of single namespaces.
    pub namespaces: BTreeMap<NamespaceId, u8>,
}

impl Rights {
    /// Whether the rights include these, on a namespace.
    #[inline]
    #[must_use]
    pub fn include(&self, namespace: NamespaceId, wanted: u8) -> bool {
        let everywhere = match self.cluster & cluster_right::ADMIN {
            0 => self.everywhere,
            _ => right::ALL,
        };
        let missing = wanted & !everywhere;
        missing == 0 || missing & !self.namespaces.get(&namespace).copied().unwrap_or(0) == 0
    }

    /// Whether the rights include these, on the cluster.
    #[must_use]
    pub fn include_on_cluster(&self, wanted: u8) -> bool {
        self.cluster & (wanted | cluster_right::ADMIN) != 0
    }
}

/// A user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The name.
    pub name: String,
    /// What lets the user in, the newest last.
    pub secrets: Vec<StoredSecret>,
    /// What the user may do.
    pub rights: Rights,
}

/// A user as `annulus user list` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct UserRow {
    /// The name.
    pub name: String,
    /// Rights on the cluster.
    pub cluster: Vec<&'static str>,
    /// Rights on namespaces by name; `*` stands for all.
    pub namespaces: BTreeMap<String, Vec<&'static str>>,
    /// Number of valid secrets.
    pub secrets: usize,
}

/// The names of these rights on a namespace.
#[must_use]
pub fn names_of(rights: u8) -> Vec<&'static str> {
    let all = [(right::READ, "read"), (right::WRITE, "write"), (right::ADMIN, "admin")];
    all.iter().filter(|(bit, _)| rights & bit != 0).map(|(_, name)| *name).collect()
}

/// The names of these rights on the cluster.
#[must_use]
pub fn names_on_cluster(rights: u8) -> Vec<&'static str> {
    use cluster_right::{ADMIN, JOIN, OBSERVE};
    let all = [(OBSERVE, "observe"), (JOIN, "join"), (ADMIN, "admin")];
    all.iter().filter(|(bit, _)| rights & bit != 0).map(|(_, name)| *name).collect()
}

impl User {
    /// Whether the user can do no more than add a node.
    #[must_use]
    pub fn is_invitation(&self) -> bool {
        let Rights { cluster, everywhere, namespaces } = &self.rights;
        *cluster == cluster_right::JOIN && *everywhere == 0 && namespaces.is_empty()
    }

    /// Whether it is an invitation that is over.
    #[must_use]
    pub fn is_over(&self, now: WallMicros) -> bool {
        self.is_invitation() && !self.secrets.iter().any(|secret| secret.is_valid(now))
    }

    /// When the newest secret expires; zero: never.
    #[must_use]
    pub fn expiry(&self) -> WallMicros {
        self.secrets.last().map_or(WallMicros(0), |newest| newest.until)
    }

    /// Makes this secret the newest, with the expiry of the one that it replaces. The others end at `until` at the
    /// latest.
    pub fn rotate(&mut self, hash: SecretHash, until: WallMicros) {
        let expiry = self.expiry();
        self.secrets.retain(|old| old.hash != hash);
        for old in &mut self.secrets {
            if old.until.0 == 0 || until < old.until {
                old.until = until;
            }
        }
        self.secrets.push(StoredSecret { hash, until: expiry });
        let excess = self.secrets.len().saturating_sub(SECRETS_MAX);
        self.secrets.drain(..excess);
    }

    /// The first rule that it breaks.
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        if !is_user_name(&self.name) || self.name == OPERATOR {
            let name = self.name.escape_debug();
            return Err(Refusal::Invalid(format!(
                "invalid user name `{name}`: expected 1 to 64 letters, digits, `-`, `_` or `.`, and not `{OPERATOR}`"
            )));
        }
        if self.rights.namespaces.len() > RIGHTS_MAX {
            return Err(Refusal::Invalid(format!(
                "a user can have permissions on at most {RIGHTS_MAX} individual namespaces"
            )));
        }
        let bits = self.rights.namespaces.values().fold(self.rights.everywhere, |all, it| all | it);
        let are_known = bits & !right::ALL == 0 && self.rights.cluster & !cluster_right::ALL == 0;
        match are_known && (1..=SECRETS_MAX).contains(&self.secrets.len()) {
            true => Ok(()),
            false => Err(Refusal::Invalid(
                "a user has unknown permissions or an invalid number of secrets".to_owned(),
            )),
        }
    }

    /// Appends the user to a file.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let small = |count: usize| u8::try_from(count).expect("checked against a limit below 256");
        let Rights { cluster, everywhere, namespaces } = &self.rights;
        let (secrets, rights) = (small(self.secrets.len()), small(namespaces.len()));
        out.extend_from_slice(&[small(self.name.len()), secrets, rights, *cluster, *everywhere]);
        out.extend_from_slice(self.name.as_bytes());
        for secret in &self.secrets {
            out.extend_from_slice(&secret.hash.0);
            out.extend_from_slice(&secret.until.0.to_le_bytes());
        }
        for (namespace, rights) in namespaces {
            out.extend_from_slice(&namespace.0.to_le_bytes());
            out.push(*rights);
        }
    }

    /// Reads a user, and removes it from `bytes`.
    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<User> {
        fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
            let (found, rest) = bytes.split_first_chunk::<N>()?;
            *bytes = rest;
            Some(*found)
        }
        let [name, secrets, rights, cluster, everywhere] = take(bytes)?;
        let (name, rest) = bytes.split_at_checked(usize::from(name))?;
        *bytes = rest;
        let name = std::str::from_utf8(name).ok()?.to_owned();
        let secret = |_| {
            let hash = SecretHash(take(bytes)?);
            Some(StoredSecret { hash, until: WallMicros(u64::from_le_bytes(take(bytes)?)) })
        };
        let secrets = (0..secrets).map(secret).collect::<Option<Vec<_>>>()?;
        let of_namespace = |_| {
            let id = NamespaceId(u32::from_le_bytes(take(bytes)?));
            Some((id, take::<1>(bytes)?[0]))
        };
        let count = usize::from(rights);
        let namespaces = (0..rights).map(of_namespace).collect::<Option<BTreeMap<_, _>>>()?;
        let rights = Rights { cluster, everywhere, namespaces };
        let user = User { name, secrets, rights };
        (user.rights.namespaces.len() == count && user.check().is_ok()).then_some(user)
    }
}

/// The logins of the user who always exists: by each secret of the cluster, the newest first; in a cluster that has
/// none, by that of its contexts.
#[must_use]
pub fn operators(secrets: &[ClusterSecret], contexts: ContextSecret) -> Vec<Login> {
    match secrets {
        [] => vec![operator(contexts, Vec::new())],
        secrets => secrets.iter().map(|secret| secret.operator(Vec::new())).collect(),
    }
}

/// Hashes of the secrets in [`operators`].
#[must_use]
pub fn operator_hashes(secrets: &[ClusterSecret], contexts: ContextSecret) -> Vec<SecretHash> {
    operators(secrets, contexts).iter().map(|login| SecretHash::of(&login.secret)).collect()
}

/// The hash of a login's secret, if that lets its user in at this time.
#[must_use]
pub fn recognize(
    schema: &Schema,
    operators: &[SecretHash],
    login: Credential<'_>,
    now: WallMicros,
) -> Option<SecretHash> {
    let hash = SecretHash::of(login.secret);
    let is_known = match schema.user(login.name) {
        _ if login.name == OPERATOR => operators.contains(&hash),
        Some(user) => user.secrets.iter().any(|it| it.hash == hash && it.is_valid(now)),
        None => false,
    };
    is_known.then_some(hash)
}

/// The user who logs in by a certificate with this fingerprint. O(n).
#[must_use]
pub fn recognize_key(schema: &Schema, key: SecretHash, now: WallMicros) -> Option<&str> {
    let has_key = |user: &&User| user.secrets.iter().any(|it| it.hash == key && it.is_valid(now));
    schema.users().iter().find(has_key).map(|user| user.name.as_str())
}

/// The login of the user who always exists, for a cluster that has no secret but that of its contexts.
fn operator(secret: ContextSecret, addresses: Vec<String>) -> Login {
    let hash = Sha256::new()
        .chain_update("annulus operator")
        .chain_update([0])
        .chain_update(secret.0[0].to_le_bytes())
        .chain_update(secret.0[1].to_le_bytes())
        .finalize();
    let secret = std::array::from_fn(|at| hash[at]);
    Login { name: OPERATOR.to_owned(), secret, addresses, authority: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user() -> User {
        let hash = SecretHash::of(&[7; SECRET_SIZE]);
        let secrets = vec![StoredSecret { hash, until: WallMicros(0) }];
        let namespaces = BTreeMap::from([(NamespaceId(8), right::READ)]);
        let rights = Rights { cluster: cluster_right::OBSERVE, everywhere: 0, namespaces };
        User { name: "shop".into(), secrets, rights }
    }

    #[test]
    fn user_round_trips_and_truncated_input_is_refused() {
        let mut user = user();
        user.rotate(SecretHash::of(&[8; SECRET_SIZE]), WallMicros(5));
        let mut bytes = Vec::new();
        user.encode(&mut bytes);
        for cut in 0..bytes.len() {
            assert!(User::decode(&mut &bytes[..cut]).is_none(), "{cut}");
        }
        let mut rest = bytes.as_slice();
        assert_eq!(User::decode(&mut rest), Some(user));
        assert!(rest.is_empty());
    }

    #[test]
    fn old_secret_expires_and_third_secret_replaces_the_first() {
        let mut user = user();
        user.rotate(SecretHash([1; 32]), WallMicros(100));
        let valid = |user: &User, now| {
            let now = WallMicros(now);
            user.secrets
                .iter()
                .filter(|it| it.is_valid(now))
                .map(|it| it.hash.0[0])
                .collect::<Vec<_>>()
        };
        assert_eq!((valid(&user, 99).len(), valid(&user, 100)), (2, vec![1]));
        user.rotate(SecretHash([2; 32]), WallMicros(200));
        assert_eq!((valid(&user, 150), valid(&user, 200)), (vec![1, 2], vec![2]));
    }

    #[test]
    fn permissions_cover_one_namespace_all_or_everything() {
        let mut rights = user().rights;
        let (own, other) = (NamespaceId(8), NamespaceId(16));
        assert!(
            rights.include(own, right::READ) && !rights.include(own, right::READ | right::WRITE)
        );
        assert!(!rights.include(other, right::READ));
        rights.everywhere = right::WRITE;
        assert!(
            rights.include(own, right::READ | right::WRITE) && rights.include(other, right::WRITE)
        );
        assert!(rights.include_on_cluster(cluster_right::OBSERVE));
        assert!(!rights.include_on_cluster(cluster_right::JOIN));
        rights.cluster = cluster_right::ADMIN;
        assert!(
            rights.include(other, right::ALL) && rights.include_on_cluster(cluster_right::JOIN)
        );
    }

    #[test]
    fn operator_secret_is_derived_from_cluster_secret() {
        let login = |secret| operator(ContextSecret(secret), Vec::new()).secret;
        assert_eq!(login([1, 2]), login([1, 2]));
        assert_ne!(login([1, 2]), login([2, 1]));
    }
}
