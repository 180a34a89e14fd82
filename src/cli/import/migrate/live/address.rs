//! The address of a running Redis or Valkey server, from a URL.
//!
//! Invariant: neither an error nor the `Display` of an address contains the password. Pure.

use std::fmt;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;
use url::Url;

const PORT_DEFAULT: u16 = 6379;
const SCHEMES: [&str; 5] = ["redis", "rediss", "valkey", "valkeys", "unix"];

/// Where a server listens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Endpoint {
    Tcp { host: String, port: u16 },
    Unix(PathBuf),
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Endpoint::Tcp { host, port } => write!(f, "{host}:{port}"),
            Endpoint::Unix(path) => path.display().fmt(f),
        }
    }
}

/// The parts of a URL such as `rediss://USER:PASSWORD@HOST:PORT/DATABASE`.
pub(crate) struct SourceUrl {
    pub(crate) endpoint: Endpoint,
    pub(crate) uses_tls: bool,
    pub(crate) user: Option<Vec<u8>>,
    pub(crate) password: Option<Vec<u8>>,
    pub(crate) database: Option<u64>,
}

/// The text is not the URL of a server.
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid URL: expected redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], rediss:// for TLS, or \
     unix:///PATH, without a query. In a password, write characters such as / ? # as %2F %3F %23"
)]
pub(crate) struct InvalidUrl;

/// Whether the argument of `import` names a server instead of a file.
pub(crate) fn is_url(text: &str) -> bool {
    let is_known = |scheme: &str| SCHEMES.iter().any(|it| scheme.eq_ignore_ascii_case(it));
    text.split_once("://").is_some_and(|(scheme, _)| is_known(scheme))
}

impl std::str::FromStr for SourceUrl {
    type Err = InvalidUrl;

    fn from_str(text: &str) -> Result<SourceUrl, InvalidUrl> {
        let url = Url::parse(text).or(Err(InvalidUrl))?;
        if url.query().is_some() || url.fragment().is_some() {
            return Err(InvalidUrl);
        }
        let decode = |part: &str| (!part.is_empty()).then(|| percent_decode_str(part).collect());
        let (endpoint, database) = match (url.scheme(), url.host_str()) {
            ("unix", None) => {
                let path = percent_decode_str(url.path()).decode_utf8().or(Err(InvalidUrl))?;
                (Endpoint::Unix(PathBuf::from(&*path)), None)
            }
            ("unix", Some(_)) | (_, None) => return Err(InvalidUrl),
            (_, Some(host)) => {
                let host = host.trim_matches(['[', ']']).to_owned();
                let database = match url.path().trim_start_matches('/') {
                    "" => None,
                    number => Some(number.parse().or(Err(InvalidUrl))?),
                };
                (Endpoint::Tcp { host, port: url.port().unwrap_or(PORT_DEFAULT) }, database)
            }
        };
        Ok(SourceUrl {
            endpoint,
            uses_tls: matches!(url.scheme(), "rediss" | "valkeys"),
            user: decode(url.username()),
            password: url.password().and_then(decode),
            database,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_parts_are_decoded() {
        let url: SourceUrl = "rediss://ann:p%2Fw@d@[::1]:7000/3".parse().unwrap();
        assert_eq!(url.endpoint.to_string(), "[::1]:7000");
        assert_eq!((url.user, url.password), (Some(b"ann".to_vec()), Some(b"p/w@d".to_vec())));
        assert_eq!((url.uses_tls, url.database), (true, Some(3)));
        let url: SourceUrl = "valkey://:secret@cache/".parse().unwrap();
        assert_eq!(url.endpoint.to_string(), "cache:6379");
        assert_eq!((url.uses_tls, url.user, url.database), (false, None, None));
        let url: SourceUrl = "unix:///run/redis.sock".parse().unwrap();
        assert_eq!(url.endpoint, Endpoint::Unix("/run/redis.sock".into()));
    }

    #[test]
    fn invalid_urls_are_refused() {
        for text in ["redis://", "redis://h/x", "redis://h?db=1", "redis://:a#b@h", "unix://h/p"] {
            assert!(is_url(text) && text.parse::<SourceUrl>().is_err(), "{text}");
        }
        assert!(!is_url("redis.rdb") && !is_url("./redis://h"));
    }
}
