//! Clients that connect by TLS: to one node and to several, with certificates that do not fit, and while they are
//! replaced.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_net::client::{Access, BlockingClient, Client, ClientOptions, Tls, block_on};
use futures_util::future::join_all;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, RsaKeySize};

use crate::support::child;
use crate::support::nodes::free_ports;
use crate::support::server::{Setup, eventually, scratch};

/// A certificate authority, whose certificate is in a file.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    file: PathBuf,
}

impl Authority {
    fn new(dir: &Path, name: &str) -> Authority {
        let mut parameters = CertificateParams::new(Vec::new()).unwrap();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.distinguished_name.push(rcgen::DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let file = dir.join(format!("{name}.pem"));
        fs::write(&file, parameters.self_signed(&key).unwrap().pem()).unwrap();
        Authority { issuer: Issuer::new(parameters, key), file }
    }

    /// A certificate for this host, and its key, in PEM form.
    fn issue(&self, host: &str) -> (String, String) {
        self.issue_for(host, &KeyPair::generate().unwrap())
    }

    fn issue_for(&self, host: &str, key: &KeyPair) -> (String, String) {
        let parameters = CertificateParams::new(vec![host.to_owned()]).unwrap();
        (parameters.signed_by(key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }

    fn file(&self) -> &str {
        self.file.to_str().unwrap()
    }
}

/// Files for `tls-cert` and `tls-key`.
struct Pair {
    cert: PathBuf,
    key: PathBuf,
}

impl Pair {
    fn new(dir: &Path, (cert, key): (String, String)) -> Pair {
        let pair = Pair { cert: dir.join("node.pem"), key: dir.join("node.key") };
        fs::write(&pair.cert, cert).unwrap();
        fs::write(&pair.key, key).unwrap();
        pair
    }

    fn serving(&self, setup: Setup) -> Setup {
        let [cert, key] = [&self.cert, &self.key].map(|path| path.to_str().unwrap());
        setup.with("tls-cert", cert).with("tls-key", key)
    }
}

#[test]
fn one_port_serves_clients_with_and_without_tls() {
    let dir = scratch();
    let (ours, strange) =
        (Authority::new(dir.path(), "ours"), Authority::new(dir.path(), "strange"));
    let pair = Pair::new(dir.path(), ours.issue("127.0.0.1"));
    let server = pair.serving(Setup::new(dir.path().join("data")).with("shards", "2")).start();
    let value = "v".repeat(300_000);
    let put = ["put", "k", "-", "--tls-ca", ours.file()];
    assert_eq!(server.cli_with_input(&put, value.as_bytes()).expect_code(0).stdout, b"");
    assert_eq!(server.cli(&["get", "k"]).expect_code(0).text(), value);
    assert_eq!(server.cli(&["get", "k", "--tls-ca", ours.file()]).expect_code(0).text(), value);
    let refusal = server.cli(&["get", "k", "--tls-ca", strange.file()]).expect_code(3).stderr;
    assert!(refusal.contains("is not signed by a trusted"), "{refusal}");
    let missing = server.cli(&["get", "k", "--tls-ca", "missing.pem"]).expect_code(2).stderr;
    assert!(missing.contains("--tls-ca: missing.pem: No such file"), "{missing}");
}

#[test]
fn missing_certificate_and_wrong_name_give_distinct_errors() {
    let dir = scratch();
    let ours = Authority::new(dir.path(), "ours");
    // A list of members has no secret from which certificates could follow.
    let peer = format!("127.0.0.1:{}", free_ports(1, 1));
    let plain = Setup::new(dir.path().join("plain")).with("shards", "1");
    let plain = plain.with("peer-listen", &peer).with("join", &peer).start();
    let refusal = plain.cli(&["get", "k", "--tls-ca", ours.file()]).expect_code(3).stderr;
    assert!(refusal.contains("does not support TLS"), "{refusal}");
    let pair = Pair::new(dir.path(), ours.issue("db1"));
    let server = pair.serving(Setup::new(dir.path().join("data")).with("shards", "1")).start();
    let refusal = server.cli(&["get", "k", "--tls-ca", ours.file()]).expect_code(3).stderr;
    assert!(refusal.contains("not valid for name \"127.0.0.1\""), "{refusal}");
}

/// What `openssl req -x509` makes when nothing else is said.
#[test]
fn ca_certificate_is_refused_with_a_remedy() {
    let dir = scratch();
    let mut parameters = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let cert = parameters.self_signed(&key).unwrap().pem();
    let pair = Pair::new(dir.path(), (cert, key.serialize_pem()));
    let server = pair.serving(Setup::new(dir.path().join("data")).with("shards", "1")).start();
    let ca = pair.cert.to_str().unwrap();
    let refusal = server.cli(&["get", "k", "--tls-ca", ca]).expect_code(3).stderr;
    assert!(refusal.contains("certificate with CA:FALSE"), "{refusal}");
}

#[test]
fn node_needs_both_certificate_and_key_to_start() {
    let dir = scratch();
    let ours = Authority::new(dir.path(), "ours");
    let pair = Pair::new(dir.path(), ours.issue("127.0.0.1"));
    fs::write(&pair.key, ours.issue("127.0.0.1").1).unwrap();
    let refused = pair.serving(Setup::new(dir.path().join("data"))).refusal();
    assert!(refused.stderr.contains("does not match"), "{}", refused.stderr);
    let alone = Setup::new(dir.path().join("data")).with("tls-cert", pair.cert.to_str().unwrap());
    let refused = alone.refusal();
    assert!(
        refused.stderr.contains("tls-key: required when tls-cert is set"),
        "{}",
        refused.stderr
    );
}

/// Prolongs the exit of the process that [`program_exits_cleanly_during_a_background_connect`] starts.
/// Destructors with a number run after those of the crypto library.
#[used]
#[unsafe(link_section = ".fini_array.00200")]
static LINGER: extern "C" fn() = {
    #[expect(clippy::disallowed_methods, reason = "the kernel repeats a SYN in real time")]
    extern "C" fn linger() {
        if child::argument().is_some() {
            std::thread::sleep(Duration::from_millis(1_500));
        }
    }
    linger
};

/// A handshake with another node can begin while the program exits.
#[test]
fn program_exits_cleanly_during_a_background_connect() {
    if let Some(given) = child::argument() {
        let (address, authority) = given.split_once(' ').unwrap();
        // While its queue is full a listener drops each SYN; the next one comes a second later.
        let slow = TcpListener::bind("127.0.0.1:0").unwrap();
        // SAFETY: changes the queue's length of a socket that this test owns.
        assert_eq!(unsafe { libc::listen(slow.as_raw_fd(), 0) }, 0);
        let _queued = TcpStream::connect(slow.local_addr().unwrap()).unwrap();
        let addresses = [slow.local_addr().unwrap().to_string(), address.to_owned()];
        let connect_timeout = Duration::from_secs(2);
        let options = ClientOptions { connect_timeout, ..ClientOptions::new(addresses) };
        let tls = Some(Tls::trusting(Path::new(authority)).unwrap());
        drop(BlockingClient::connect_with(options, Access { tls, ..Access::default() }).unwrap());
        slow.accept().unwrap();
        std::mem::forget(slow);
        return;
    }
    let dir = scratch();
    let ours = Authority::new(dir.path(), "ours");
    let pair = Pair::new(dir.path(), ours.issue("127.0.0.1"));
    let server = pair.serving(Setup::new(dir.path().join("data")).with("shards", "1")).start();
    let test = "tls::program_exits_cleanly_during_a_background_connect";
    child::run(test, &format!("{} {}", server.client, ours.file()));
}

/// The driver connects to all nodes by TLS, and goes on when one of them ends.
#[test]
fn cluster_works_over_tls() {
    let dir = scratch();
    let ours = Authority::new(dir.path(), "ours");
    let pair = Pair::new(dir.path(), ours.issue("127.0.0.1"));
    let base = free_ports(3, 1);
    let all = [0, 1, 2].map(|index| format!("127.0.0.1:{}", base + index));
    let start = |index: usize| {
        let setup = Setup::new(dir.path().join(format!("node-{index}"))).with("shards", "1");
        let setup = setup.with("peer-listen", &all[index]).with("join", &all.join(","));
        pair.serving(setup).start()
    };
    let nodes = std::thread::scope(|scope| {
        [0, 1, 2].map(|index| scope.spawn(move || start(index))).map(|it| it.join().unwrap())
    });
    let addresses = [nodes[0].client.to_string()];
    let options =
        ClientOptions { timeout: Duration::from_secs(5), ..ClientOptions::new(addresses) };
    let tls = Tls::trusting(&ours.file).unwrap();
    let client =
        BlockingClient::connect_with(options, Access { tls: Some(tls), login: None }).unwrap();
    let space = client.namespace("default").unwrap();
    eventually("a quorum is there", Duration::from_secs(60), || space.put(b"k", b"v").is_ok());
    for key in 0..200 {
        space.put(format!("k{key}").as_bytes(), b"v").unwrap();
    }
    let [_first, second, _third] = nodes;
    second.kill_nine();
    for key in 0..200 {
        let found = space.get(format!("k{key}").as_bytes()).unwrap();
        assert_eq!(found.as_deref(), Some(&b"v"[..]), "k{key}");
    }
}

#[test]
fn new_certificate_is_loaded_once_its_key_is_present() {
    let dir = scratch();
    let (old, new) = (Authority::new(dir.path(), "old"), Authority::new(dir.path(), "new"));
    let pair = Pair::new(dir.path(), old.issue("127.0.0.1"));
    let server = pair.serving(Setup::new(dir.path().join("data")).with("shards", "1")).start();
    let works =
        |authority: &Authority| server.cli(&["get", "k", "--tls-ca", authority.file()]).code == 1;
    assert!(works(&old) && !works(&new));
    let (cert, key) = new.issue("127.0.0.1");
    fs::write(&pair.cert, cert).unwrap();
    eventually("the log says why it is not used", Duration::from_secs(30), || {
        server.stderr().contains("cannot reload the certificate")
    });
    assert!(works(&old) && !works(&new));
    fs::write(&pair.key, key).unwrap();
    eventually("the new pair is used", Duration::from_secs(30), || works(&new));
    assert!(!works(&old));
}

#[test]
fn large_rsa_keys_sign_on_another_thread() {
    let dir = scratch();
    let (old, new) = (Authority::new(dir.path(), "old"), Authority::new(dir.path(), "new"));
    let issue = |authority: &Authority, size| {
        let key = KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, size).unwrap();
        authority.issue_for("127.0.0.1", &key)
    };
    let pair = Pair::new(dir.path(), issue(&old, RsaKeySize::_3072));
    let server = pair.serving(Setup::new(dir.path().join("data")).with("shards", "2")).start();
    let signer_sleeps = || -> u64 {
        let threads = fs::read_dir(format!("/proc/{}/task", server.pid())).unwrap();
        let statuses = threads.flat_map(|it| fs::read_to_string(it.unwrap().path().join("status")));
        let sleeps = |status: String| {
            let count = status.lines().find_map(|it| it.strip_prefix("voluntary_ctxt_switches:"));
            count.unwrap().trim().parse::<u64>().unwrap()
        };
        statuses.filter(|it| it.starts_with("Name:\tannulus-sign\n")).map(sleeps).sum()
    };
    assert_eq!(server.cli(&["put", "k", "v", "--tls-ca", old.file()]).expect_code(0).stdout, b"");
    Pair::new(dir.path(), issue(&new, RsaKeySize::_4096));
    let before = signer_sleeps();
    eventually("the new pair is used", Duration::from_secs(30), || {
        server.cli(&["get", "k", "--tls-ca", new.file()]).code == 0
    });
    assert!(signer_sleeps() > before);
}

/// The keys of decrypted requests are prefetched. Large values make some TLS records begin within a request.
#[test]
fn pipelined_requests_over_tls_return_their_own_values() {
    let dir = scratch();
    let ours = Authority::new(dir.path(), "ours");
    let pair = Pair::new(dir.path(), ours.issue("127.0.0.1"));
    let server = pair.serving(Setup::new(dir.path().join("data")).with("shards", "1")).start();
    let options = ClientOptions::new([server.client.to_string()]);
    let access = Access { tls: Some(Tls::trusting(&ours.file).unwrap()), ..Access::default() };
    let client = block_on(Client::connect_with(options, access)).unwrap();
    let namespace = &block_on(client.namespace("default")).unwrap();
    block_on(join_all((0..100_u8).map(|number| async move {
        let (key, value) = ([number], vec![number; 1 << (number % 16)]);
        assert_eq!(namespace.get(&key).await.unwrap(), None);
        namespace.put(&key, &value).await.unwrap();
        assert_eq!(namespace.get(&key).await.unwrap(), Some(value));
    })));
}
