//! One HTTP request on a connection of its own, for commands that run as probes and hooks.
//!
//! Invariant: the request uses HTTP/1.0, so the body is not chunked and ends with the connection.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

const RESPONSE_SIZE_MAX: u64 = 4 << 20;

/// The status code and the body of a response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
}

/// Connects to the first address of `HOST:PORT` that accepts. The timeout also applies to each read and write.
pub(super) fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut connected = Err(io::ErrorKind::NotFound.into());
    for found in address.to_socket_addrs()? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&found, timeout));
    }
    let stream = connected?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    Ok(stream)
}

/// Sends a GET request with these headers, and reads the response.
pub(super) fn get(
    mut stream: impl Read + Write,
    path: &str,
    headers: &[(&str, &str)],
) -> io::Result<Response> {
    let headers: String =
        headers.iter().flat_map(|(name, value)| [*name, ": ", *value, "\r\n"]).collect();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n{headers}\r\n").as_bytes())?;
    let mut bytes = Vec::new();
    match stream.take(RESPONSE_SIZE_MAX).read_to_end(&mut bytes) {
        // Many servers close without ending the TLS session. A truncated document fails to parse.
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
        _ => {}
    }
    parse(&String::from_utf8_lossy(&bytes))
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the response is not HTTP"))
}

fn parse(text: &str) -> Option<Response> {
    let (head, body) = text.strip_prefix("HTTP/1.")?.split_once("\r\n\r\n")?;
    Some(Response { status: head.split_whitespace().nth(1)?.parse().ok()?, body: body.to_owned() })
}
