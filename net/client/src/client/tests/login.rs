//! Tests of URLs, and of a running client that takes a new login.

use std::rc::Rc;

use annulus_net::server_connection::{Caller, Gate, User};
use annulus_wire::login::Credential;

use super::failover::until;
use super::*;

/// The first bytes of the secrets that a server accepts, and of those that it has received.
#[derive(Debug, Default)]
pub(super) struct Secrets {
    pub(super) valid: Mutex<Vec<u8>>,
    received: Mutex<Vec<u8>>,
}

#[derive(Debug)]
struct SecretGate(Arc<Secrets>);

impl Secrets {
    pub(super) fn gate(self: &Arc<Self>) -> Option<Rc<dyn Gate>> {
        let is_required = !self.valid.lock().unwrap().is_empty();
        is_required.then(|| Rc::new(SecretGate(Arc::clone(self))) as Rc<dyn Gate>)
    }
}

impl Gate for SecretGate {
    fn admit(
        &self,
        _: &Caller,
        credential: &[u8],
        _: u64,
    ) -> std::result::Result<Option<User>, &'static str> {
        let secret = Credential::decode(credential).ok_or("no login")?.secret[0];
        self.0.received.lock().unwrap().push(secret);
        self.0.valid.lock().unwrap().contains(&secret).then_some(None).ok_or("wrong secret")
    }

    fn shows(&self, _: Option<&User>, _: NamespaceId) -> bool {
        true
    }
}

pub(super) fn url(server: &FakeServer, secret: u8) -> String {
    format!("annulus://shop:{}@{}", format!("{secret:02x}").repeat(20), server.address)
}

#[test]
fn url_is_a_login_or_a_list_of_addresses_and_errors_hide_it() {
    let (options, access) = parse_url(" a:1, b ,").unwrap();
    assert!(options.addresses == ["a:1", "b"] && access.login.is_none());
    assert_eq!(parse_url("").unwrap().0.addresses, ["127.0.0.1:7301"]);
    let secret = "5e".repeat(20);
    let (options, access) = parse_url(&format!("annulus://shop:{secret}@a:1,b")).unwrap();
    assert!(options.addresses == ["a:1", "b"] && access.login.unwrap().name == "shop");
    for damaged in [format!("annulus://shop:{secret}"), format!("shop:{secret}@a:1")] {
        let error = parse_url(&damaged).unwrap_err();
        assert!(error.class() == Class::Refused && !error.to_string().contains("5e5e"), "{error}");
    }
}

#[test]
fn new_login_replaces_the_connections_without_failing_a_write() {
    let server = FakeServer::start();
    let secrets = &server.store.secrets;
    *secrets.valid.lock().unwrap() = vec![1, 2];
    let (_, access) = parse_url(&url(&server, 1)).unwrap();
    let options = ClientOptions { connect_timeout: Duration::from_secs(60), ..server.options() };
    let client = BlockingClient::connect_with(options, access).unwrap();
    let (space, pool) = (client.namespace("default").unwrap(), client.asynchronous().pool);
    let mut keys = (0_u32..).map(u32::to_le_bytes);
    let mut write_until = |what, holds: &dyn Fn() -> bool| {
        until(what, || space.put(&keys.next().unwrap(), b"v").map(|_| holds()).unwrap());
    };
    write_until("both shards are connected", &|| client.metrics().connections == 2);
    let old = std::mem::take(&mut *server.store.sockets.lock().unwrap());
    let open = || old.iter().filter(|socket| socket.peer_addr().is_ok()).count();

    server.store.refuse.store(true, Ordering::SeqCst);
    client.set_login(url(&server, 3).parse().unwrap()).unwrap();
    write_until("the replacement has failed", &|| !pool.lock().not_renewed.is_empty());
    assert_eq!(open(), 2);

    server.store.refuse.store(false, Ordering::SeqCst);
    secrets.received.lock().unwrap().clear();
    client.set_login(url(&server, 2).parse().unwrap()).unwrap();
    write_until("the old connections are closed", &|| open() == 0);
    assert_eq!(client.metrics().connections, 2);
    assert!(secrets.received.lock().unwrap().iter().all(|secret| *secret == 2));
    // A forked process begins with this copy.
    assert_eq!(
        pool.unconnected_copy().unwrap().settings().access.login,
        url(&server, 2).parse().ok()
    );
}

#[test]
fn checked_login_replaces_the_old_one_only_if_a_node_accepts_it() {
    let server = FakeServer::start();
    let secrets = &server.store.secrets;
    *secrets.valid.lock().unwrap() = vec![1];
    let (_, access) = parse_url(&url(&server, 1)).unwrap();
    let client = BlockingClient::connect_with(server.options(), access).unwrap();
    let login = |secret| url(&server, secret).parse::<Login>().unwrap();
    let in_use = || client.asynchronous().pool.settings().access.login.clone().unwrap();

    let error = client.set_login_checked(login(3)).unwrap_err();
    assert!(error.is_denied() && error.class() == Class::Refused, "{error}");
    assert!(error.to_string().contains("wrong secret") && !error.to_string().contains("0303"));
    // This opens a connection.
    client.refresh().unwrap();

    server.store.refuse.store(true, Ordering::SeqCst);
    let error = client.set_login_checked(login(2)).unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }) && !error.is_denied(), "{error}");
    server.store.refuse.store(false, Ordering::SeqCst);
    assert_eq!(in_use(), login(1));

    // The node receives the new secret only after the client has tried it.
    secrets.received.lock().unwrap().clear();
    std::thread::scope(|scope| {
        let changed = scope.spawn(|| client.set_login_checked(login(2)));
        until("the secret was tried", || secrets.received.lock().unwrap().contains(&2));
        *secrets.valid.lock().unwrap() = vec![2];
        changed.join().unwrap().unwrap();
    });
    assert_eq!(in_use(), login(2));
    client.refresh().unwrap();

    client.close();
    assert_eq!(client.set_login_checked(login(2)), Err(Error::closed()));
}

#[test]
fn login_without_a_fingerprint_does_not_turn_tls_off() {
    let plain: Login = format!("annulus://shop:{}@a", "5e".repeat(20)).parse().unwrap();
    let secured = Access::default().with_login(Login { authority: Some([1; 32]), ..plain.clone() });
    assert!(secured.unwrap().with_login(plain).unwrap().tls.is_some());
}
