//! The key of a cluster: its id, the seed of its hash and the secret of its contexts are derived from it, so
//! that members need not send them to each other.
//!
//! Invariant: the derived values reveal neither the key nor each other (SHA-256 of the key under a name for
//! each). Clients receive the seed; the key and the secret stay here.

use std::path::Path;

use annulus_engine::model::causality::ContextSecret;
use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use annulus_tuning::terminal::secret_file_name;
use sha2::{Digest, Sha256};

/// Shortest key, in bytes.
pub const KEY_SIZE_MIN: usize = 16;

/// The bytes from which the identity of a cluster is derived.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey(Vec<u8>);

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKey(..)")
    }
}

/// The system's random number generator cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("/dev/urandom: {0}")]
#[doc(hidden)]
pub struct RandomError(std::io::Error);

/// Random bytes from the system's generator.
#[doc(hidden)]
pub fn random_bytes<const N: usize>() -> Result<[u8; N], RandomError> {
    use std::io::Read as _;
    let mut bytes = [0; N];
    std::fs::File::open("/dev/urandom")
        .and_then(|mut source| source.read_exact(&mut bytes))
        .map_err(RandomError)?;
    Ok(bytes)
}

/// File in the data directory with the secret of the cluster's contexts.
pub const SECRET_NAME: &str = "SECRET";

fn read_file(path: &Path) -> std::io::Result<Vec<u8>> {
    std::fs::File::open(path).and_then(|file| bounded::read(file, SMALL_FILE_SIZE_MAX))
}

/// Reads the secret of a data directory; `None` if there is none.
///
/// # Errors
/// The file cannot be read, or is no secret.
pub fn read_secret(dir: &Path) -> Result<Option<ContextSecret>, String> {
    let path = dir.join(SECRET_NAME);
    let bytes = match read_file(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| format!("{}: {error}", path.display()))?,
    };
    let halves: [u8; 16] = bytes.try_into().map_err(|bytes: Vec<u8>| {
        format!(
            "{} contains {} bytes, expected 16. Restore it from a snapshot, or delete it; clients must then \
             read a key again before writing it with a context",
            path.display(),
            bytes.len()
        )
    })?;
    let half = |at: usize| u64::from_le_bytes(std::array::from_fn(|i| halves[at + i]));
    Ok(Some(ContextSecret([half(0), half(8)])))
}

impl ClusterKey {
    /// Reads the key from a file; trailing whitespace is ignored.
    ///
    /// # Errors
    /// The file cannot be read, or the key is too short.
    pub fn read(path: &Path) -> Result<ClusterKey, String> {
        let bytes = read_file(path)
            .map_err(|error| format!("cluster-key-file: {}: {error}", secret_file_name(path)))?;
        let key = bytes.trim_ascii_end();
        if key.len() < KEY_SIZE_MIN {
            return Err(format!(
                "cluster-key-file: {} contains {} bytes, but a key requires {KEY_SIZE_MIN} or more",
                path.display(),
                key.len()
            ));
        }
        Ok(ClusterKey(key.to_vec()))
    }

    /// A key that is no secret, for members that share only their member list.
    #[must_use]
    pub fn of_members(digest: u64) -> ClusterKey {
        ClusterKey([&b"members:"[..], &digest.to_le_bytes()].concat())
    }

    fn derive(&self, name: &str) -> [u64; 2] {
        let hash = Sha256::new().chain_update(name).chain_update([0]).chain_update(&self.0);
        let bytes = hash.finalize();
        [0, 8].map(|at| u64::from_le_bytes(std::array::from_fn(|i| bytes[at + i])))
    }

    /// Id of the cluster.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        let [low, high] = self.derive("annulus cluster");
        u128::from(high) << 64 | u128::from(low)
    }

    /// Seed of the keys' hash.
    #[must_use]
    pub fn hash_seed(&self) -> u64 {
        self.derive("annulus seed")[0]
    }

    /// Secret of the contexts.
    #[must_use]
    pub fn secret(&self) -> [u64; 2] {
        self.derive("annulus contexts")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_is_derived_from_the_key() {
        let (a, b) = (ClusterKey::of_members(1), ClusterKey::of_members(2));
        assert_eq!(a.cluster(), ClusterKey::of_members(1).cluster());
        assert_ne!(a.cluster(), b.cluster());
        assert_ne!(a.hash_seed(), b.hash_seed());
        assert_ne!(a.secret()[0], a.hash_seed());
        assert_eq!(format!("{a:?}"), "ClusterKey(..)");
    }

    #[test]
    fn short_key_is_refused_and_trailing_newline_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, "0123456789abcde\n").unwrap();
        assert!(ClusterKey::read(&path).unwrap_err().contains("16 or more"));
        std::fs::write(&path, "0123456789abcdef\n").unwrap();
        let with_end = ClusterKey::read(&path).unwrap();
        std::fs::write(&path, "0123456789abcdef").unwrap();
        assert_eq!(ClusterKey::read(&path).unwrap(), with_end);
    }
}
