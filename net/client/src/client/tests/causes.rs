//! Ties the causes that `compat` finds in the text of an error to real connections that fail.

use annulus_net::server_connection::refusal_frame;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, ServerConnection as TlsConnection};

use super::*;
use crate::UnreachableCause::{self, Certificate, ConnectionRefused, LoginRefused, WrongCluster};
use crate::tls::provider;

fn causes(error: &Error) -> Vec<UnreachableCause> {
    let all = [ConnectionRefused, Certificate, LoginRefused, WrongCluster];
    all.into_iter().filter(|cause| error.has_cause(*cause)).collect()
}

/// Runs `answer` for each connection to the returned address.
fn listen(answer: impl Fn(&mut TcpStream) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            answer(&mut socket);
            // Closing with unread bytes would reset the connection.
            let _ = socket.read_to_end(&mut Vec::new());
        }
    });
    address
}

fn refusing(status: Status) -> String {
    listen(move |socket| _ = socket.write_all(&refusal_frame(status, "refused by the test")))
}

fn connect_error(addresses: &[String], tls: Option<Tls>) -> Error {
    let connect_timeout = Duration::from_secs(20);
    let options = ClientOptions { connect_timeout, ..ClientOptions::new(addresses) };
    BlockingClient::connect_with(options, Access { tls, login: None }).err().unwrap()
}

#[test]
fn unreachable_error_has_the_cause_of_each_address() {
    // The port stays bound, so that no other test can listen on it.
    let unused = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    unused.bind(&std::net::SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    let closed = unused.local_addr().unwrap().as_socket().unwrap().to_string();
    let (denied, foreign) = (refusing(Status::DENIED), refusing(Status::WRONG_CLUSTER));
    for (addresses, expected) in [
        (vec![closed.clone()], vec![ConnectionRefused]),
        (vec![denied.clone()], vec![LoginRefused]),
        (vec![foreign], vec![WrongCluster]),
        (vec![refusing(Status::BUSY)], vec![]),
        (vec![denied, closed], vec![ConnectionRefused, LoginRefused]),
    ] {
        let error = connect_error(&addresses, None);
        assert_eq!(causes(&error), expected, "{error}");
    }
    assert_eq!(causes(&Error::of(&Failure::new(Status::DENIED, "DENIED"))), []);
}

#[test]
fn connection_that_is_closed_before_the_handshake_is_explained() {
    let address = listen(|socket| _ = socket.shutdown(std::net::Shutdown::Write));
    let error = connect_error(&[address], None).to_string();
    assert!(error.contains("may be waiting to join"), "{error}");
}

#[test]
fn rejected_certificate_is_the_cause_and_is_explained() {
    let self_signed = |is_ca| {
        let mut parameters = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        parameters.is_ca = is_ca;
        let key = KeyPair::generate().unwrap();
        (parameters.self_signed(&key).unwrap().der().clone(), key)
    };
    let mut roots = rustls::RootCertStore::empty();
    roots.add(self_signed(IsCa::NoCa).0).unwrap();
    let client = rustls::ClientConfig::builder_with_provider(provider());
    let client = client.with_safe_default_protocol_versions().unwrap();
    let tls = Tls::from(Arc::new(client.with_root_certificates(roots).with_no_client_auth()));
    for (is_ca, is_explained) in
        [(IsCa::NoCa, false), (IsCa::Ca(BasicConstraints::Unconstrained), true)]
    {
        let (certificate, key) = self_signed(is_ca);
        let key = key.serialize_der().try_into().unwrap();
        let key = CertifiedKey::from_der(vec![certificate], key, &provider()).unwrap();
        let server = ServerConfig::builder_with_provider(provider());
        let server = server.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let server = Arc::new(server.with_cert_resolver(Arc::new(SingleCertAndKey::from(key))));
        let address = listen(move |socket| {
            _ = TlsConnection::new(Arc::clone(&server)).unwrap().complete_io(socket);
        });
        let error = connect_error(&[address], Some(tls.clone()));
        assert_eq!(causes(&error), [Certificate], "{error}");
        assert_eq!(error.to_string().contains("CA:FALSE"), is_explained, "{error}");
    }
}
