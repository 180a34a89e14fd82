//! A blocking connection to a Redis server: TCP, TLS or a Unix socket, with pipelined RESP2 commands.
//!
//! Invariant: the size of a reply in memory is bounded, whatever the server sends. Every wait has a timeout.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_net::client::pem::PemFile;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::cli::Failure;
use crate::cli::arguments::RedisSourceArguments;
use crate::cli::import::migrate::entry::{Field, HashBuilder, Limits, Value};
use crate::cli::import::migrate::live::address::Endpoint;
use crate::cli::import::migrate::live::reply_error::ReplyError;

/// Maximum length of a status, an error or a size.
const LINE_SIZE_MAX: u64 = 64 << 10;
/// Maximum memory of a reply that is not a value.
const REPLY_SIZE_MAX: usize = 256 << 20;
/// Maximum nesting of arrays.
const DEPTH_MAX: u8 = 8;

/// A reply of the server.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// A status or a string. A string above the caller's limit is cut off one byte beyond it.
    Text(Vec<u8>),
    Error(ReplyError),
    Integer(i64),
    Array(Vec<Reply>),
    Null,
}

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// An open connection.
pub(super) struct Connection {
    reader: BufReader<Box<dyn Stream>>,
    /// Commands that are sent before the next reply is read.
    unsent: Vec<u8>,
}

impl Connection {
    pub(super) fn open(
        endpoint: &Endpoint,
        tls: Option<&Arc<ClientConfig>>,
        timeout: Duration,
    ) -> io::Result<Connection> {
        let stream: Box<dyn Stream> = match endpoint {
            Endpoint::Unix(path) => {
                let socket = UnixStream::connect(path)?;
                socket.set_read_timeout(Some(timeout))?;
                socket.set_write_timeout(Some(timeout))?;
                Box::new(socket)
            }
            Endpoint::Tcp { host, port } => {
                let socket = connect_tcp(host, *port, timeout)?;
                match tls {
                    None => Box::new(socket),
                    Some(config) => {
                        let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
                        let session = ClientConnection::new(Arc::clone(config), name);
                        Box::new(StreamOwned::new(session.map_err(io::Error::other)?, socket))
                    }
                }
            }
        };
        Ok(Connection { reader: BufReader::with_capacity(64 << 10, stream), unsent: Vec::new() })
    }

    /// Adds a command to the pipeline.
    pub(super) fn queue(&mut self, words: &[&[u8]]) {
        self.unsent.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
        for word in words {
            self.unsent.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            self.unsent.extend_from_slice(word);
            self.unsent.extend_from_slice(b"\r\n");
        }
    }

    /// Sends one command, and returns its reply.
    pub(super) fn call(&mut self, words: &[&[u8]]) -> io::Result<Reply> {
        self.queue(words);
        self.reply(64 << 10)
    }

    /// The next reply, with strings of at most `size_max + 1` bytes.
    pub(super) fn reply(&mut self, size_max: usize) -> io::Result<Reply> {
        self.flush()?;
        read_reply(&mut self.reader, size_max)
    }

    /// The next reply, which is that of HGETALL: the hash, or else the reply that came instead.
    pub(super) fn hash(&mut self, limits: Limits) -> io::Result<Result<Value, Reply>> {
        self.flush()?;
        let size_max = limits.value_size_max;
        let count = match read_element(&mut self.reader, size_max)? {
            Element::Array(count) if count % 2 == 0 => count / 2,
            Element::Array(_) => return Err(invalid_reply()),
            Element::Single(reply) => return Ok(Err(reply)),
        };
        let mut hash = HashBuilder::new(limits);
        let mut text = || match read_element(&mut self.reader, size_max)? {
            Element::Single(Reply::Text(text)) => Ok(text),
            _ => Err(invalid_reply()),
        };
        for _ in 0..count {
            hash.push(Field { name: text()?, value: text()?, expiry_unix_ms: None });
        }
        Ok(Ok(hash.finish()))
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.unsent.is_empty() {
            self.reader.get_mut().write_all(&self.unsent)?;
            self.reader.get_mut().flush()?;
            self.unsent.clear();
        }
        Ok(())
    }
}

fn connect_tcp(host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let mut result = Err(io::Error::other("the host has no address"));
    for address in (host, port).to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    let socket = result?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// The TLS settings for the source. Without `--source-tls-ca`, the system's certificate authorities are trusted.
pub(super) fn tls_config(arguments: &RedisSourceArguments) -> Result<Arc<ClientConfig>, Failure> {
    fn invalid(path: &Path, error: impl std::fmt::Display) -> Failure {
        Failure::usage(format!("cannot use {}: {error}", path.display()))
    }
    let certificates = |path: &Path| -> Result<Vec<_>, Failure> {
        PemFile::read(path)
            .and_then(|file| file.certificates())
            .map_err(|error| invalid(path, error))
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match &arguments.source_tls_ca {
        Some(path) => certificates(path)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    if roots.is_empty() {
        return Err(Failure::usage(
            "no certificate authority found; pass a PEM file with --source-tls-ca",
        ));
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions")
        .with_root_certificates(roots);
    Ok(Arc::new(match (&arguments.source_tls_cert, &arguments.source_tls_key) {
        (Some(chain), Some(key)) => {
            let key = PemFile::read(key)
                .and_then(|file| file.private_key())
                .map_err(|error| invalid(key, error))?;
            let config = builder.with_client_auth_cert(certificates(chain)?, key);
            config.map_err(|error| invalid(chain, error))?
        }
        _ => builder.with_no_client_auth(),
    }))
}

/// The error for a reply that Redis would not send.
pub(super) fn invalid_reply() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the reply does not follow the Redis protocol")
}

/// A complete reply, or the start of an array with this many elements.
enum Element {
    Single(Reply),
    Array(u64),
}

fn read_reply(reader: &mut impl BufRead, size_max: usize) -> io::Result<Reply> {
    let mut budget = REPLY_SIZE_MAX;
    read_nested(reader, size_max, DEPTH_MAX, &mut budget)
}

fn read_nested(
    reader: &mut impl BufRead,
    size_max: usize,
    depth: u8,
    budget: &mut usize,
) -> io::Result<Reply> {
    let element = read_element(reader, size_max)?;
    let size = match &element {
        Element::Single(Reply::Text(text)) => text.len(),
        Element::Single(Reply::Error(error)) => error.0.len(),
        _ => 0,
    };
    *budget = budget.checked_sub(size + size_of::<Reply>()).ok_or_else(invalid_reply)?;
    match element {
        Element::Single(reply) => Ok(reply),
        Element::Array(_) if depth == 0 => Err(invalid_reply()),
        Element::Array(count) => {
            let elements = (0..count).map(|_| read_nested(reader, size_max, depth - 1, budget));
            elements.collect::<io::Result<_>>().map(Reply::Array)
        }
    }
}

fn read_element(reader: &mut impl BufRead, size_max: usize) -> io::Result<Element> {
    let mut line = Vec::new();
    if reader.by_ref().take(LINE_SIZE_MAX).read_until(b'\n', &mut line)? == 0 {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    let [kind, text @ .., b'\r', b'\n'] = line.as_slice() else { return Err(invalid_reply()) };
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok());
    Ok(Element::Single(match (kind, number) {
        (b'+', _) => Reply::Text(text.to_vec()),
        (b'-', _) => Reply::Error(ReplyError(String::from_utf8_lossy(text).into_owned())),
        (b':', Some(number)) => Reply::Integer(number),
        (b'$' | b'*', Some(-1)) => Reply::Null,
        (b'*', Some(count @ 0..)) => return Ok(Element::Array(count.unsigned_abs())),
        (b'$', Some(size @ 0..)) => {
            let (mut bytes, mut end) = (Vec::new(), [0; 2]);
            let mut string = reader.by_ref().take(size.unsigned_abs());
            string.by_ref().take(size_max as u64 + 1).read_to_end(&mut bytes)?;
            io::copy(&mut string, &mut io::sink())?;
            reader.read_exact(&mut end)?;
            if end != *b"\r\n" {
                return Err(invalid_reply());
            }
            Reply::Text(bytes)
        }
        _ => return Err(invalid_reply()),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_strings_are_cut_and_the_next_reply_is_intact() {
        let mut bytes = &b"*3\r\n$7\r\na\r\ndefg\r\n$-1\r\n:-2\r\n-ERR no\r\n"[..];
        let expected = vec![Reply::Text(b"a\r\nd".to_vec()), Reply::Null, Reply::Integer(-2)];
        assert_eq!(read_reply(&mut bytes, 3).unwrap(), Reply::Array(expected));
        assert_eq!(
            read_reply(&mut bytes, 3).unwrap(),
            Reply::Error(ReplyError("ERR no".to_owned()))
        );
    }

    #[test]
    fn invalid_and_incomplete_replies_are_errors() {
        let nested = "*1\r\n".repeat(100) + ":1\r\n";
        let huge = ["$9223372036854775807\r\nab", "*9223372036854775807\r\n:1\r\n"];
        let others = ["", "HTTP/1.1 400 Bad Request\r\n", "$1\r\nabc", "+OK", "$-2\r\n", &nested];
        for text in huge.iter().chain(&others) {
            assert!(read_reply(&mut text.as_bytes(), 100).is_err(), "{text}");
        }
    }
}
