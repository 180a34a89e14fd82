//! Addresses of nodes as text: a host, optionally with a port. An IPv6 host followed by a port is
//! in brackets, as in `[::1]:7301`.
//!
//! Invariant: pure; no name is resolved. All code that joins a host and a port uses this module.

use std::net::{Ipv6Addr, SocketAddr};

/// Default port on which nodes serve clients.
pub const CLIENT_PORT: u16 = 7301;
/// Longest host name, in bytes, as in DNS.
pub const HOST_SIZE_MAX: usize = 253;
/// Longest host name with a port, in bytes.
pub const ADDRESS_SIZE_MAX: usize = HOST_SIZE_MAX + ":65535".len();

/// Splits `text` into the host, without brackets, and the port if it has one. `None` if it is no address.
#[must_use]
pub fn split(text: &str) -> Option<(&str, Option<u16>)> {
    let port = |text: &str| text.parse::<u16>().ok().map(Some);
    if let Some(rest) = text.strip_prefix('[') {
        let (host, rest) = rest.split_once(']')?;
        host.parse::<Ipv6Addr>().ok()?;
        return match rest.strip_prefix(':') {
            Some(text) => Some((host, port(text)?)),
            None => rest.is_empty().then_some((host, None)),
        };
    }
    if text.parse::<Ipv6Addr>().is_ok() {
        return Some((text, None));
    }
    let (host, port) = match text.split_once(':') {
        Some((host, text)) => (host, port(text)?),
        None => (text, None),
    };
    (!host.is_empty()).then_some((host, port))
}

/// Joins a host and a port; an IPv6 host gets brackets.
#[must_use]
pub fn join(host: &str, port: u16) -> String {
    match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}

/// The address `text` with this port, whatever port it has itself: for the address that a node
/// advertises. Text that is no address is returned as it is.
#[must_use]
pub fn with_port(text: &str, port: u16) -> String {
    split(text).map_or_else(|| text.to_owned(), |(host, _)| join(host, port))
}

/// As [`with_port`], but a port in `text` takes precedence.
#[must_use]
pub fn with_port_or(text: &str, port: u16) -> String {
    let own = split(text).and_then(|(_, own)| own);
    with_port(text, own.unwrap_or(port))
}

/// Normalizes the address of a server to `HOST:PORT`. Surrounding blanks are removed, and a missing
/// port is [`CLIENT_PORT`].
///
/// # Errors
/// `text` is no address; the message shows the expected form.
pub fn of_server(text: &str) -> Result<String, String> {
    let text = text.trim();
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok(address.to_string());
    }
    // Without brackets, the last part is the port if the rest is an address: `::1:7301`.
    if let Some((host, port)) = text.rsplit_once(':')
        && host.parse::<Ipv6Addr>().is_ok()
        && let Ok(port) = port.parse::<u16>()
    {
        return Ok(join(host, port));
    }
    let is_odd = |c: char| c.is_whitespace() || c.is_control() || "/@,;".contains(c);
    match split(text).filter(|(host, _)| !host.contains(is_odd)) {
        Some((host, port)) => Ok(join(host, port.unwrap_or(CLIENT_PORT))),
        None => Err(format!(
            "`{text}` is no address; expected HOST:PORT, such as 127.0.0.1:7301 or [::1]:7301"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_address_allows_missing_port_and_whitespace() {
        for (text, address) in [
            (" 127.0.0.1:1 ", "127.0.0.1:1"),
            ("db", "db:7301"),
            ("[::1]", "[::1]:7301"),
            ("::1", "[::1]:7301"),
            ("::1:5", "[::1]:5"),
            ("[fe80::1%2]:5", "[fe80::1%2]:5"),
        ] {
            assert_eq!(of_server(text).as_deref(), Ok(address), "{text}");
            assert_eq!(of_server(address).as_deref(), Ok(address), "{text}");
        }
        for text in ["", " ", "a:b", "http://a:1", "a b:1", "a/b", "a,b", ":1", "a:"] {
            assert!(of_server(text).unwrap_err().contains("HOST:PORT"), "{text}");
        }
    }

    #[test]
    fn host_keeps_its_port_and_brackets() {
        for (text, host, port) in [
            ("node-a", "node-a", None),
            ("node-a:7301", "node-a", Some(7301)),
            ("10.0.0.1", "10.0.0.1", None),
            ("10.0.0.1:7301", "10.0.0.1", Some(7301)),
            ("::1", "::1", None),
            ("[::1]", "::1", None),
            ("[::1]:7301", "::1", Some(7301)),
            ("fe80::2:7301", "fe80::2:7301", None),
        ] {
            assert_eq!(split(text), Some((host, port)), "{text}");
            assert_eq!(split(&with_port(text, 9)), Some((host, Some(9))), "{text}");
            assert_eq!(split(&with_port_or(text, 9)), Some((host, port.or(Some(9)))), "{text}");
        }
        assert_eq!(with_port("::1", 7302), "[::1]:7302");
        assert_eq!(with_port_or("node-a:7301", 7311), "node-a:7301");
    }

    #[test]
    fn invalid_addresses_are_detected() {
        for text in ["", ":7301", "a:b", "a:70000", "[a]:1", "[::1", "[::1]7301", "::1]", "a:1:2"] {
            assert_eq!(split(text), None, "{text}");
        }
    }
}
