//! The cluster secret as a file: the option `cluster-secret-file`, and the `operator` login that follows from it.
//!
//! Invariant: the file contains the secret itself, so a rotated secret can be written to it. No error shows its
//! content. Links and permissions are not checked, because orchestrators mount secrets as group-readable links.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use annulus_net::hex;
use annulus_net::login::Login;
use annulus_node::metadata::authority::{Authority, AuthorityError};
use annulus_node::metadata::secret::ClusterSecret;
use annulus_tuning::terminal::secret_file_name;

/// The environment variable of the option.
pub const VARIABLE: &str = "ANNULUS_CLUSTER_SECRET_FILE";

/// Why the file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SecretFileError {
    #[error("cluster-secret-file: cannot read {}: {source}", secret_file_name(path))]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "cluster-secret-file: {} must contain 64 hexadecimal digits; create it with `openssl rand -hex 32`",
        .0.display()
    )]
    Syntax(PathBuf),
}

/// Reads the secret. White space around it is ignored.
pub fn read(path: &Path) -> Result<ClusterSecret, SecretFileError> {
    let text = File::open(path)
        .and_then(|file| bounded::read_text(file, SMALL_FILE_SIZE_MAX))
        .map_err(|source| SecretFileError::Read { path: path.to_owned(), source })?;
    let secret = hex::decode(text.trim_start_matches('\u{feff}').trim());
    secret.map(ClusterSecret).ok_or_else(|| SecretFileError::Syntax(path.to_owned()))
}

/// The login of `operator`, which also verifies the nodes.
pub fn operator(secret: &ClusterSecret, addresses: Vec<String>) -> Result<Login, AuthorityError> {
    let authority = Some(Authority::of(secret)?.fingerprint()?);
    Ok(Login { authority, ..secret.operator(addresses) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_file_must_contain_exactly_the_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read_from = |text: String| {
            std::fs::write(&file, text).unwrap();
            read(file.path()).map_err(|error| error.to_string())
        };
        assert_eq!(read_from("a7".repeat(32) + "\r\n"), Ok(ClusterSecret([0xa7; 32])));
        for text in [String::new(), "a7".repeat(31), "a7".repeat(33), "a7z7".repeat(16)] {
            let error = read_from(text).unwrap_err();
            assert!(error.contains("openssl rand -hex 32") && !error.contains("a7a7"), "{error}");
        }
    }
}
