//! Connections by TLS: real sockets on loopback, and the driver's own end.

#[path = "../../../client/src/tls/tests/fixtures.rs"]
mod fixtures;

use rustls::pki_types::ServerName;

use self::fixtures::configs;
use super::*;
use crate::client::Tls;
use crate::tls::TlsSession;

/// The client's end of a connection by TLS.
struct Secure {
    socket: TcpStream,
    session: TlsSession,
    plain: Vec<u8>,
}

impl Secure {
    fn connect(address: SocketAddr, tls: &Tls) -> Secure {
        let socket = TcpStream::connect(address).unwrap();
        socket.set_nodelay(true).unwrap();
        let session = tls.handshake(&socket, "localhost", &|| Duration::from_secs(20)).unwrap();
        Secure { socket, session, plain: Vec::new() }
    }

    /// Sends the records of these bytes in parts of this size.
    fn send(&mut self, bytes: &[u8], part: usize) {
        let mut records = Vec::new();
        self.session.send(bytes, &mut records).unwrap();
        for part in records.chunks(part) {
            self.socket.write_all(part).unwrap();
        }
    }

    /// Reads so many bytes.
    fn read(&mut self, len: usize) -> Vec<u8> {
        let mut buffer = [0; 4096];
        while self.plain.len() < len {
            let read = self.socket.read(&mut buffer).unwrap();
            assert!(read > 0, "the connection ended after {} bytes", self.plain.len());
            self.session.receive(&mut buffer[..read], &mut self.plain).unwrap();
        }
        self.plain.drain(..len).collect()
    }
}

#[test]
fn clients_with_and_without_tls_share_a_port() {
    let (server, client) = configs();
    let server = Server::start_by(Limits::default(), Some(server), echo);
    let tls = Tls::from(client);
    let mut plain = server.connect();
    let mut secure: Vec<_> = (0..50).map(|_| Secure::connect(server.address, &tls)).collect();
    for round in 1..20 {
        plain.write_all(&pattern(100, 1)).unwrap();
        for (salt, stream) in (0u8..).zip(&mut secure) {
            // The first bytes leave together with the last message of the handshake.
            stream.send(&pattern(100 * round * round, salt), 40 + round);
        }
        for (salt, stream) in (0u8..).zip(&mut secure) {
            let len = 100 * round * round;
            assert!(stream.read(len) == pattern(len, salt), "round {round}, client {salt}");
        }
        expect_pattern(&mut plain, 100, 1);
    }
    drop(secure);
    assert_eq!(server.stop().opened, 51);
}

#[test]
fn large_tls_reply_arrives_intact_with_close_notify() {
    let (server, client) = configs();
    let server = Server::start_by(Limits::default(), Some(server), |connections, event| {
        if let Event::Received(id, _) = event {
            connections.out(id).unwrap().extend_from_slice(&pattern(5 << 20, 3));
            connections.close(id);
        }
    });
    let mut stream = Secure::connect(server.address, &Tls::from(client));
    stream.send(b"x", 1000);
    assert!(stream.read(5 << 20) == pattern(5 << 20, 3));
    let mut rest = Vec::new();
    stream.socket.read_to_end(&mut rest).unwrap();
    stream.session.receive(&mut rest, &mut stream.plain).unwrap();
    assert!(stream.session.has_ended() && stream.plain.is_empty());
    server.stop();
}

/// Also when all of it arrives before the server has taken the last step of the handshake.
#[test]
fn half_closed_tls_client_still_gets_its_reply() {
    let (server, client) = configs();
    let server = Server::start_by(Limits::default(), Some(server), echo);
    let tls = Tls::from(client);
    for _ in 0..50 {
        let mut stream = Secure::connect(server.address, &tls);
        stream.send(&pattern(5000, 1), 1 << 20);
        stream.socket.shutdown(Shutdown::Write).unwrap();
        assert!(stream.read(5000) == pattern(5000, 1));
    }
    server.stop();
}

/// Half records go along with the connection.
#[test]
fn tls_connection_moves_between_shards_during_transfer() {
    let (server, client) = configs();
    let (address, end) = two_shards(Some(server));
    let mut stream = Secure::connect(address, &Tls::from(client));
    let mut expected = Vec::new();
    for round in 1..200u8 {
        let bytes = pattern(usize::from(round) * 16, round);
        stream.send(&bytes, usize::from(round) * 7);
        expected.extend_from_slice(&bytes);
    }
    let len = expected.len() - 1;
    assert!(stream.read(len) == expected[..len]);
    let moves = end();
    assert!(moves > 5, "{moves} moves");
}

#[test]
fn malformed_tls_gets_an_alert_and_is_closed() {
    let (server, _) = configs();
    let server = Server::start_by(Limits::default(), Some(server), echo);
    let mut stream = server.connect();
    stream.write_all(&[0x16, 3, 1, 0, 6, 1, 0, 0, 2, 9, 9]).unwrap();
    let mut alert = Vec::new();
    stream.read_to_end(&mut alert).unwrap();
    assert_eq!((alert.len(), alert[0]), (7, 0x15));
    server.stop();
}

/// Clients that begin a handshake and never end it make room for later ones.
#[test]
fn oldest_incomplete_handshake_is_evicted() {
    let (server, client) = configs();
    let limits = Limits { half_open: 4, ..Limits::default() };
    let server = Server::start_by(limits, Some(server), echo);
    let mut silent: Vec<TcpStream> = Vec::new();
    for _ in 0..6 {
        let name = ServerName::try_from("localhost").unwrap();
        let mut hello = Vec::new();
        TlsSession::client(&client, name).unwrap().send(&[], &mut hello).unwrap();
        let mut stream = server.connect();
        stream.write_all(&hello).unwrap();
        // The server has begun its part.
        stream.read_exact(&mut [0; 100]).unwrap();
        silent.push(stream);
    }
    let ends = |stream: &mut TcpStream| {
        stream.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        let error = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        error != Err(std::io::ErrorKind::WouldBlock)
    };
    let ended: Vec<bool> = silent.iter_mut().map(ends).collect();
    assert_eq!(ended, [true, true, false, false, false, false]);
    let mut stream = Secure::connect(server.address, &Tls::from(client));
    stream.send(b"served", 100);
    assert_eq!(stream.read(6), b"served");
    drop(silent);
    assert_eq!(server.stop().shed, 3);
}

/// Many greetings at once do not hold up a client that is there: each of its requests waits for a step of one
/// handshake at most, not for all of them.
#[test]
fn handshake_flood_does_not_starve_requests() {
    let (server, client) = configs();
    let server = Server::start_by(Limits::default(), Some(server), echo);
    let tls = Tls::from(Arc::clone(&client));
    let mut served = Secure::connect(server.address, &tls);
    served.send(b"x", 100);
    served.read(1);
    let mut crowd = Vec::new();
    for _ in 0..400 {
        let name = ServerName::try_from("localhost").unwrap();
        let mut hello = Vec::new();
        TlsSession::client(&client, name).unwrap().send(&[], &mut hello).unwrap();
        crowd.push((server.connect(), hello));
    }
    for (stream, hello) in &mut crowd {
        stream.write_all(hello).unwrap();
    }
    // Answered while most of the crowd still waits: all 400 take tens of milliseconds.
    served.send(b"y", 100);
    served.read(1);
    let waiting = crowd.iter().filter(|(stream, _)| {
        stream.set_nonblocking(true).unwrap();
        stream.peek(&mut [0]).is_err()
    });
    let waiting = waiting.count();
    assert!(waiting > 0, "all handshakes were done before the request");
    server.stop();
}
