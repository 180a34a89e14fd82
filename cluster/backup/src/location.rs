//! Parses the name of a backup target.
//!
//! Invariant: a name that looks like a mistyped remote location never becomes a local directory.

use std::net::SocketAddr;
use std::path::PathBuf;

use url::Url;

const EXPECTED: &str =
    "expected a directory, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH";

/// Where a target is.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Location {
    Directory(PathBuf),
    Bucket(Url),
}

/// Why the name of a target is invalid, and how to write it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LocationError {
    #[error("a file URL needs an absolute path, as in file:///mnt/backups")]
    RelativeFileUrl,
    #[error("{0}; {EXPECTED}")]
    Url(url::ParseError),
    #[error("the name is empty; {EXPECTED}")]
    Empty,
    #[error("{why}. For a local directory of this name, write `./{text}`")]
    Typo { why: Typo, text: String },
}

/// A likely mistake in a name that would also be a valid relative path.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Typo {
    #[error("a URL needs `://` after its scheme; {EXPECTED}")]
    Scheme,
    #[error("`~` and variables are not expanded here; write the full path")]
    Unexpanded,
    #[error("the name begins with a quote or a space")]
    Quoted,
    #[error("Annulus cannot write to another host's directory; mount it and name the mount point")]
    RemoteHost,
}

impl Location {
    /// # Errors
    /// Why the name is invalid, and how to write it.
    pub(super) fn parse(text: &str) -> Result<Location, LocationError> {
        if let Some(path) = text.strip_prefix("file://") {
            return match path.starts_with('/') {
                true => Ok(Location::Directory(path.into())),
                false => Err(LocationError::RelativeFileUrl),
            };
        }
        if text.contains("://") {
            let url = Url::parse(text).map_err(LocationError::Url)?;
            return Ok(Location::Bucket(url));
        }
        if text.trim().is_empty() {
            return Err(LocationError::Empty);
        }
        match typo(text) {
            None => Ok(Location::Directory(text.into())),
            Some(why) => Err(LocationError::Typo { why, text: text.to_owned() }),
        }
    }
}

/// The name without the user and password of a URL, for messages.
#[must_use]
pub fn without_password(text: &str) -> String {
    let login =
        text.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?)));
    match login {
        Some((scheme, (login, rest))) if login.contains(':') => format!("{scheme}://***@{rest}"),
        _ => text.to_owned(),
    }
}

fn typo(text: &str) -> Option<Typo> {
    let (first, rest) = text.split_once('/').unwrap_or((text, ""));
    let is_scheme = |word: &str| {
        let schemes =
            ["s3", "s3a", "gs", "gcs", "az", "azure", "abfs", "abfss", "http", "https", "file"];
        schemes.iter().any(|scheme| scheme.eq_ignore_ascii_case(word))
    };
    let scheme = first.split_once([':', ';']).map(|(scheme, _)| scheme);
    if scheme.is_some_and(is_scheme) || (is_scheme(first) && rest.starts_with('/')) {
        Some(Typo::Scheme)
    } else if first.starts_with(['~', '$', '%']) {
        Some(Typo::Unexpanded)
    } else if first.starts_with(['"', '\'']) || first.starts_with(char::is_whitespace) {
        Some(Typo::Quoted)
    } else if first.starts_with('\\') || names_a_host(first) {
        Some(Typo::RemoteHost)
    } else {
        None
    }
}

/// Whether the first part of a path contains a colon that does not belong to a time such as `12:30`.
fn names_a_host(part: &str) -> bool {
    let digits = |text: &mut dyn Iterator<Item = u8>| text.take_while(u8::is_ascii_digit).count();
    let is_of_time = |at: usize| {
        digits(&mut part[..at].bytes().rev()) == 2 && digits(&mut part[at + 1..].bytes()) == 2
    };
    part.parse::<SocketAddr>().is_ok() || part.match_indices(':').any(|(at, _)| !is_of_time(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_remote_locations_are_refused() {
        for text in [
            "s3:/bucket",
            "s3:bucket/a",
            "S3//bucket",
            "s3;//bucket",
            "gs:/b",
            "file:/mnt/b",
            "file://host/b",
            "host:/path",
            "me@host:path",
            "10.0.0.11:80/b",
            "C:\\b",
            "\\\\nas\\b",
            "~/b",
            "~me",
            "$HOME/b",
            "\"/mnt/b\"",
            " /mnt/b",
            " ",
            "",
        ] {
            assert!(Location::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn unusual_directories_are_accepted() {
        for text in ["b", "s3", "s3/b", "./s3:/b", "/mnt/a:b", "./~", "b-2026-12-22T12:30:00"] {
            assert_eq!(Location::parse(text), Ok(Location::Directory(text.into())));
        }
        assert_eq!(Location::parse("file:///b"), Ok(Location::Directory("/b".into())));
    }

    #[test]
    fn passwords_are_not_shown() {
        assert_eq!(without_password("s3://key:se/cret@bucket/a"), "s3://***@bucket/a");
        assert_eq!(without_password("abfs://container@account/a"), "abfs://container@account/a");
    }
}
