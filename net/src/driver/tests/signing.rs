//! Handshakes with a slow key. Each signature waits until the test allows it.

use std::sync::mpsc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::kx_group;
use rustls::pki_types::ServerName;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{self, CertifiedKey, SigningKey};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, SignatureAlgorithm, SignatureScheme};

use super::*;
use crate::internal::Signer;
use crate::tls::{NODE_NAME, TlsSession, provider};

const PATIENCE: Duration = Duration::from_secs(20);

/// A key or its signer. It announces each signature with a sender, and waits until that is used or dropped.
#[derive(Debug)]
struct Slow<T>(T, mpsc::Sender<mpsc::Sender<()>>);

impl SigningKey for Slow<Arc<dyn SigningKey>> {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn sign::Signer>> {
        Some(Box::new(Slow(self.0.choose_scheme(offered)?, self.1.clone())))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl sign::Signer for Slow<Box<dyn sign::Signer>> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let (permission, permitted) = mpsc::channel();
        self.1.send(permission).unwrap();
        let _ = permitted.recv();
        self.0.sign(message)
    }

    fn scheme(&self) -> SignatureScheme {
        self.0.scheme()
    }
}

#[derive(Debug)]
struct Keys {
    of_cluster: Arc<CertifiedKey>,
    slow: Arc<CertifiedKey>,
}

impl ResolvesServerCert for Keys {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_of_cluster = hello.server_name() == Some(NODE_NAME);
        Some(Arc::clone(if is_of_cluster { &self.of_cluster } else { &self.slow }))
    }
}

/// An echo server with a signer.
struct Fixture {
    server: Server,
    roots: Arc<RootCertStore>,
    signatures: mpsc::Receiver<mpsc::Sender<()>>,
}

/// A client that has sent its greeting.
struct Greeted {
    socket: TcpStream,
    session: TlsSession,
}

impl Fixture {
    fn start(limits: Limits) -> Fixture {
        let names = ["localhost".to_owned(), NODE_NAME.to_owned()];
        let made = rcgen::generate_simple_self_signed(names).unwrap();
        let (chain, key) = (vec![made.cert.der().clone()], made.signing_key.serialize_der());
        let fast = CertifiedKey::from_der(chain.clone(), key.try_into().unwrap(), &provider());
        let (of_cluster, (announce, signatures)) = (Arc::new(fast.unwrap()), mpsc::channel());
        let slow = CertifiedKey::new(chain, Arc::new(Slow(Arc::clone(&of_cluster.key), announce)));
        let config = ServerConfig::builder_with_provider(provider());
        let config = config.with_protocol_versions(&[&TLS13]).unwrap().with_no_client_auth();
        let config = config.with_cert_resolver(Arc::new(Keys { of_cluster, slow: Arc::new(slow) }));
        let signer = Signer::start(|| true).unwrap();
        let server = Server::start_by(limits, Some(Arc::new(config)), move |connections, event| {
            signer.serve(connections);
            echo(connections, event);
        });
        let mut roots = RootCertStore::empty();
        roots.add(made.cert.der().clone()).unwrap();
        let fixture = Fixture { server, roots: Arc::new(roots), signatures };
        // The first event installs the signer.
        fixture.pass_earlier_clients();
        fixture
    }

    /// A client that has not sent its greeting, and that greeting.
    fn prepare(&self, name: &'static str, offer: Arc<CryptoProvider>) -> (Greeted, Vec<u8>) {
        let config = ClientConfig::builder_with_provider(offer).with_protocol_versions(&[&TLS13]);
        let config = config.unwrap().with_root_certificates(Arc::clone(&self.roots));
        let (config, name) = (Arc::new(config.with_no_client_auth()), ServerName::try_from(name));
        let (mut session, mut hello) =
            (TlsSession::client(&config, name.unwrap()).unwrap(), vec![]);
        session.send(&[], &mut hello).unwrap();
        (Greeted { socket: self.server.connect(), session }, hello)
    }

    /// Returns once the shard has received the greeting, and has begun its handshake.
    fn greet(&self) -> Greeted {
        let (mut client, hello) = self.prepare("localhost", provider());
        client.socket.write_all(&hello).unwrap();
        self.pass_earlier_clients();
        client
    }

    /// Completes a handshake with the cluster's key, and a request.
    fn pass_earlier_clients(&self) {
        let (mut client, hello) = self.prepare(NODE_NAME, provider());
        client.socket.write_all(&hello).unwrap();
        client.expect_echo();
    }

    /// Waits until a signature has begun. Dropping the result lets it end.
    fn next_signature(&self) -> mpsc::Sender<()> {
        self.signatures.recv_timeout(PATIENCE).unwrap()
    }

    fn allow_signatures(&self, count: usize) {
        (0..count).for_each(|_| drop(self.next_signature()));
    }
}

impl Greeted {
    /// Receives once, and sends what the session replies.
    fn exchange(&mut self, plain: &mut Vec<u8>) {
        let (mut buffer, mut records) = ([0; 4096], Vec::new());
        let read = self.socket.read(&mut buffer).unwrap();
        assert!(read > 0, "the server has closed the connection");
        self.session.receive(&mut buffer[..read], plain).unwrap();
        self.session.send(&[], &mut records).unwrap();
        self.socket.write_all(&records).unwrap();
    }

    fn expect_echo(&mut self) {
        let (mut plain, mut records) = (Vec::new(), Vec::new());
        self.session.send(b"ping", &mut records).unwrap();
        self.socket.write_all(&records).unwrap();
        while plain != b"ping" {
            self.exchange(&mut plain);
        }
    }
}

#[test]
fn slow_signature_delays_neither_requests_nor_other_keys() {
    let fixture = Fixture::start(Limits::default());
    let mut first = fixture.greet();
    fixture.allow_signatures(1);
    let mut crowd: Vec<_> = (0..10).map(|_| fixture.greet()).collect();
    let unfinished = fixture.next_signature();
    // This includes the last step of its handshake.
    first.expect_echo();
    fixture.pass_earlier_clients();
    drop(unfinished);
    fixture.allow_signatures(crowd.len() - 1);
    crowd.iter_mut().for_each(Greeted::expect_echo);
    fixture.server.stop();
}

#[test]
fn greeting_in_pieces_or_repeated_is_signed_off_the_shard() {
    let fixture = Fixture::start(Limits::default());
    // The server lacks the first group, and requests another greeting.
    let kx_groups = vec![kx_group::SECP384R1, kx_group::SECP256R1];
    let offer = CryptoProvider { kx_groups, ..(*provider()).clone() };
    let (mut client, hello) = fixture.prepare("localhost", Arc::new(offer));
    let (mut ahead, unfinished) = (fixture.greet(), fixture.next_signature());
    for piece in hello.chunks(100) {
        client.socket.write_all(piece).unwrap();
        fixture.pass_earlier_clients();
    }
    drop(unfinished);
    client.exchange(&mut Vec::new());
    let unfinished = fixture.next_signature();
    ahead.expect_echo();
    drop(unfinished);
    client.expect_echo();
    fixture.server.stop();
}

#[test]
fn malformed_greeting_gets_its_alert_from_the_signer() {
    let fixture = Fixture::start(Limits::default());
    let (mut stream, mut alert) = (fixture.server.connect(), Vec::new());
    stream.write_all(&[0x16, 3, 1, 0, 6, 1, 0, 0, 2, 9, 9]).unwrap();
    stream.read_to_end(&mut alert).unwrap();
    assert_eq!((alert.len(), alert[0]), (7, 0x15));
    fixture.server.stop();
}

#[test]
fn clients_that_have_left_or_were_evicted_get_no_signature() {
    // Each `greet` begins two handshakes, so three of its clients fit.
    let fixture = Fixture::start(Limits { half_open: 6, ..Limits::default() });
    let mut clients: Vec<_> = (0..8).map(|_| fixture.greet()).collect();
    let mut left = clients.remove(6).socket;
    left.shutdown(Shutdown::Write).unwrap();
    expect_end(&mut left);
    // The first two were already at the signer.
    fixture.allow_signatures(4);
    clients[5..].iter_mut().for_each(Greeted::expect_echo);
    assert!(fixture.signatures.try_recv().is_err());
    assert_eq!(fixture.server.stop().shed, 5);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the queue has to age")]
fn newest_client_goes_first_after_a_long_wait() {
    let fixture = Fixture::start(Limits::default());
    let mut clients: Vec<_> = (0..5).map(|_| fixture.greet()).collect();
    std::thread::sleep(Duration::from_millis(300));
    fixture.allow_signatures(3);
    clients[4].expect_echo();
    fixture.allow_signatures(2);
    clients.iter_mut().for_each(Greeted::expect_echo);
    fixture.server.stop();
}
