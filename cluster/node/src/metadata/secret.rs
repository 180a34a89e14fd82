//! The secret of a cluster: its certificate authority and the login of its operator follow from it.
//!
//! Invariant: only the members have it, with the schema. `Debug` hides it, and what follows from it reveals neither it
//! nor anything else that does.

use annulus_net::login::{Login, SECRET_SIZE};
use sha2::{Digest as _, Sha256};

use crate::metadata::users::OPERATOR;

/// Size of a secret, in bytes.
pub const CLUSTER_SECRET_SIZE: usize = 32;

/// The random bytes from which a cluster derives its certificate authority and its operator's login.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ClusterSecret(pub [u8; CLUSTER_SECRET_SIZE]);

impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterSecret(..)")
    }
}

impl ClusterSecret {
    /// What follows from it for this purpose.
    #[must_use]
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        let hash = Sha256::new().chain_update(purpose).chain_update([0]).chain_update(self.0);
        hash.finalize().into()
    }

    /// The login of the user who always exists.
    #[must_use]
    pub fn operator(&self, addresses: Vec<String>) -> Login {
        let hash = self.derive("annulus operator");
        let secret: [u8; SECRET_SIZE] = std::array::from_fn(|at| hash[at]);
        Login { name: OPERATOR.to_owned(), secret, addresses, authority: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_secrets_differ_by_secret_and_purpose() {
        let (one, other) = (ClusterSecret([1; 32]), ClusterSecret([2; 32]));
        assert_ne!(one.derive("a"), one.derive("b"));
        assert_ne!(one.derive("a"), other.derive("a"));
        let login = |secret: ClusterSecret| secret.operator(Vec::new()).secret;
        assert_eq!(login(one), login(one));
        assert_ne!(login(one), login(other));
        assert_eq!(format!("{one:?}"), "ClusterSecret(..)");
    }
}
