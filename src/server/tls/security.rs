//! TLS of a node's ports: the certificates that it shows, and whose it accepts.
//!
//! | port | shows | accepts |
//! | --- | --- | --- |
//! | clients, HTTP | the operator's files if there are any, else the cluster's certificate | any; the schema has the users |
//! | nodes | the cluster's certificate | the cluster's certificates only |
//!
//! Clients that ask for `NODE_NAME` get the cluster's certificate in any case: a login has the authority's fingerprint.
//!
//! Invariant: all follow the secrets in the schema at once. Links between nodes are never resumed, so that a revoked
//! secret ends with its connections. They outlast ordinary rotations: see [`may_be_revoked`].

mod tickets;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use annulus_net::driver::ListenerTls;
use annulus_net::internal::Signer;
use annulus_net::peer_connection::refusal_frame as peer_refusal_frame;
use annulus_net::server_connection::refusal_frame;
use annulus_net::tls::{self, NODE_NAME, any_time, provider};
use annulus_net::wire::peer::PeerRefusal;
use annulus_net::wire::status::Status;
use annulus_node::metadata::authority::{Authority, AuthorityError, certify};
use annulus_node::metadata::secret::ClusterSecret;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};

use crate::settings::Settings;
use crate::tls::certificates::{CertificateError, Certificates};
use crate::tls::security::tickets::Tickets;

const NO_TLS: &str = "this cluster requires TLS and a login; set ANNULUS_LOGIN to the login that `annulus user \
     add` printed, and use a driver that supports logins";

/// [`tls::ALPN`] as text.
const CLIENTS: &str = "annulus";

/// The node has one signer for this many of its cores, so a wave of handshakes leaves most of them to the shards.
const CORES_PER_SIGNER: usize = 4;

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error("tls: {0}")]
    Library(#[from] rustls::Error),
    #[error("tls: {0}")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
    #[error("tls: cannot start the thread that signs handshakes: {0}")]
    Signer(std::io::Error),
}

/// Whether a revocation may lie between two states of the cluster's secrets, each with the newest first. Only then must
/// the connections between nodes end.
///
/// An ordinary rotation keeps the secret that it replaces, and drops the one before. Connections that were authenticated
/// by the dropped secret stay open: their other ends act as members, which can obtain every new secret, so ending them
/// would fail requests and lock out no one. A node that has skipped a state cannot tell two rotations from a revocation.
pub(crate) fn may_be_revoked(before: &[ClusterSecret], after: &[ClusterSecret]) -> bool {
    before.first().is_some_and(|newest| !after.contains(newest))
}

/// The TLS settings of each port, which follow the cluster's secrets.
#[derive(Debug)]
pub(crate) struct Security {
    state: Arc<State>,
    clients: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
    redis: Arc<ServerConfig>,
    peers: Arc<ServerConfig>,
    dialling: Arc<ClientConfig>,
    /// Empty without the operator's files. They sleep unless the key in these is slow.
    signers: Vec<Signer>,
    /// Whether clients of other hosts must use TLS, and whether all nodes must.
    guards: Guards,
}

/// The ports on which TLS is not left to the other end.
#[derive(Clone, Copy, Debug)]
struct Guards {
    clients: bool,
    peers: bool,
    redis: bool,
}

#[derive(Debug)]
struct State {
    /// Names and addresses of this node.
    names: Vec<String>,
    files: Option<Arc<Certificates>>,
    own: RwLock<SecretMaterial>,
    /// Whether a node has begun a handshake on the peer port since the last check.
    was_dialled: AtomicBool,
}

/// What follows from the cluster's secrets.
#[derive(Debug, Default)]
struct SecretMaterial {
    secrets: Vec<ClusterSecret>,
    trust: Option<Trust>,
}

#[derive(Debug)]
struct Trust {
    certificate: Arc<CertifiedKey>,
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Trust {
    fn new(secrets: &[ClusterSecret], names: &[String]) -> Result<Trust, TlsError> {
        let mut roots = RootCertStore::empty();
        for secret in secrets {
            let root = Authority::of(secret)?.certificate()?;
            roots.add(root.der().clone())?;
        }
        let roots = Arc::new(roots);
        let servers =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider()).build();
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
        Ok(Trust {
            certificate: Arc::new(certify(secrets, names)?),
            servers: servers?,
            clients: clients?,
        })
    }
}

impl State {
    fn own(&self) -> RwLockReadGuard<'_, SecretMaterial> {
        self.own.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn certificate(&self) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.own().trust.as_ref()?.certificate))
    }
}

/// The certificate for clients.
#[derive(Debug)]
struct ForClients(Arc<State>);

impl ResolvesServerCert for ForClients {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let files = self.0.files.as_ref().filter(|_| hello.server_name() != Some(NODE_NAME));
        files.map(|files| files.current()).or_else(|| self.0.certificate())
    }
}

/// The certificate for other nodes, and whether theirs is one of the cluster.
#[derive(Debug)]
struct ForPeers(Arc<State>);

impl ResolvesServerCert for ForPeers {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if hello.alpn().is_some_and(|mut offered| offered.any(|it| it == tls::PEER_ALPN)) {
            self.0.was_dialled.store(true, Ordering::Relaxed);
        }
        self.0.certificate()
    }
}

impl ResolvesClientCert for ForPeers {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.certificate()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Clients may show any certificate: the schema says whose it is.
#[derive(Debug)]
struct AnyClient;

/// The methods by which any verifier checks that the other end has the key of its certificate.
macro_rules! verify_tls13_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("only TLS 1.3".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            tls::verify_signature(message, cert, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_tls13_signatures!();
}

fn no_secret() -> Error {
    Error::General("this node does not have the cluster secret".to_owned())
}

impl ServerCertVerifier for ForPeers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let own = self.0.own();
        let servers = &own.trust.as_ref().ok_or_else(no_secret)?.servers;
        servers.verify_server_cert(end_entity, intermediates, name, ocsp, any_time())
    }

    verify_tls13_signatures!();
}

impl ClientCertVerifier for ForPeers {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let own = self.0.own();
        let clients = &own.trust.as_ref().ok_or_else(no_secret)?.clients;
        clients.verify_client_cert(end_entity, intermediates, any_time())
    }

    verify_tls13_signatures!();
}

/// A reload can bring a slow key at any time, and a thread that a shard started would share that shard's core.
fn start_signers(files: &Arc<Certificates>) -> std::io::Result<Vec<Signer>> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let start = |files: Arc<Certificates>| Signer::start(move || files.is_slow());
    std::iter::repeat_n(Arc::clone(files), cores.div_ceil(CORES_PER_SIGNER)).map(start).collect()
}

impl Security {
    /// For a node that others reach by these names and addresses.
    ///
    /// # Errors
    /// The operator's files cannot be used.
    pub(crate) fn new(settings: &Settings, names: Vec<String>) -> Result<Security, TlsError> {
        let config = settings.config();
        let files = config.tls.as_ref().map(|(cert, key)| Certificates::serve(cert, key));
        let files = files.transpose()?;
        let signers = files.as_ref().map(start_signers).transpose().map_err(TlsError::Signer)?;
        let state = Arc::new(State {
            names,
            files,
            own: RwLock::default(),
            was_dialled: AtomicBool::new(false),
        });
        let server =
            || ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let for_clients = |protocol: &'static str, verifier: Arc<dyn ClientCertVerifier>| {
            let shown = Arc::new(ForClients(Arc::clone(&state)));
            let config = server()?.with_client_cert_verifier(verifier);
            let mut config = config.with_cert_resolver(shown);
            config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
            config.ignore_client_order = true;
            config.ticketer = Arc::new(Tickets { port: protocol, state: Arc::clone(&state) });
            Ok::<_, TlsError>(Arc::new(config))
        };
        let for_peers = || Arc::new(ForPeers(Arc::clone(&state)));
        let peers = server()?.with_client_cert_verifier(for_peers());
        let mut peers = peers.with_cert_resolver(for_peers());
        peers.alpn_protocols = vec![tls::PEER_ALPN.to_vec()];
        peers.send_tls13_tickets = 0;
        peers.session_storage = Arc::new(NoServerSessionStorage {});
        let dialling =
            ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
        let dialling = dialling.dangerous().with_custom_certificate_verifier(for_peers());
        let mut dialling = dialling.with_client_cert_resolver(for_peers());
        dialling.alpn_protocols = vec![tls::PEER_ALPN.to_vec()];
        dialling.resumption = Resumption::disabled();
        Ok(Security {
            clients: for_clients(CLIENTS, Arc::new(AnyClient))?,
            http: for_clients("http/1.1", WebPkiClientVerifier::no_client_auth())?,
            redis: for_clients("redis", WebPkiClientVerifier::no_client_auth())?,
            peers: Arc::new(peers),
            dialling: Arc::new(dialling),
            signers: signers.unwrap_or_default(),
            guards: Guards {
                clients: settings.is_guarded(config.listen),
                peers: settings.is_guarded(config.peer_listen),
                redis: [config.redis_listen, config.redis_cluster_listen]
                    .into_iter()
                    .flatten()
                    .any(|address| settings.is_guarded(address)),
            },
            state,
        })
    }

    /// Follows the secrets of the cluster: new connections go by them.
    pub(crate) fn follow(&self, secrets: &[ClusterSecret]) {
        if self.state.own().secrets == secrets {
            return;
        }
        let trust = match secrets {
            [] => None,
            secrets => match Trust::new(secrets, &self.state.names) {
                Ok(trust) => Some(trust),
                Err(what) => {
                    tracing::error!(
                        what = what.to_string(),
                        "this node has no certificate, and cannot use TLS"
                    );
                    None
                }
            },
        };
        let own = SecretMaterial { secrets: secrets.to_vec(), trust };
        *self.state.own.write().unwrap_or_else(PoisonError::into_inner) = own;
    }

    /// For the clients' port; `None` if there is no certificate.
    pub(crate) fn for_clients(&self) -> Option<ListenerTls> {
        self.state.files.as_ref().map(drop).or_else(|| self.state.certificate().map(drop))?;
        let refusal =
            if self.guards.clients { refusal_frame(Status::DENIED, NO_TLS) } else { Vec::new() };
        Some(ListenerTls { refusal, ..ListenerTls::optional(Arc::clone(&self.clients)) })
    }

    /// For the port of Redis clients; `None` if there is no certificate.
    pub(crate) fn for_redis(&self) -> Option<ListenerTls> {
        let refusal = match self.guards.redis {
            true => b"-DENIED this cluster requires TLS\r\n".to_vec(),
            false => Vec::new(),
        };
        Some(ListenerTls { refusal, server: Arc::clone(&self.redis), ..self.for_clients()? })
    }

    /// For the nodes' port, and connections to others; `None` if there is no certificate.
    pub(crate) fn for_peers(&self) -> Option<ListenerTls> {
        self.state.certificate()?;
        Some(ListenerTls {
            server: Arc::clone(&self.peers),
            client: Some(Arc::clone(&self.dialling)),
            refusal: if self.guards.peers {
                peer_refusal_frame(PeerRefusal::NoTls)
            } else {
                Vec::new()
            },
            spares_own_host: false,
        })
    }

    /// The thread that makes the slow signatures of this shard.
    pub(crate) fn signer_of(&self, shard: u32) -> Option<&Signer> {
        self.signers.get((shard as usize).checked_rem(self.signers.len())?)
    }

    /// Seconds until the operator's certificate ends.
    pub(crate) fn seconds_left(&self) -> Option<i64> {
        self.state.files.as_ref()?.seconds_left()
    }

    /// For HTTP.
    pub(crate) fn for_http(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.http)
    }

    /// For connections to other nodes.
    pub(crate) fn for_dialling(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.dialling)
    }

    /// Whether a node of any cluster has begun a handshake on the peer port since the last call.
    pub(crate) fn take_was_dialled(&self) -> bool {
        self.state.was_dialled.swap(false, Ordering::Relaxed)
    }

    /// Whether links to other nodes begin with TLS, unasked.
    pub(crate) fn dials_by_tls(&self) -> bool {
        self.guards.peers
    }
}

#[cfg(test)]
mod tests {
    use annulus_net::tls::TlsSession;
    use annulus_tuning::host::Host;

    use super::*;
    use annulus_config::{Config, Flags};

    fn of(secrets: &[u8]) -> Security {
        let config = Config::resolve(Flags::default(), &Host::probe()).unwrap();
        let settings = Settings::new(&Arc::new(config), Default::default());
        let security = Security::new(&settings, vec!["db1".to_owned()]).unwrap();
        let secrets: Vec<_> = secrets.iter().map(|secret| ClusterSecret([*secret; 32])).collect();
        security.follow(&secrets);
        security
    }

    /// Whether bytes get from the dialling end to the other.
    fn reaches(dialling: &Arc<ClientConfig>, listening: &Arc<ServerConfig>) -> bool {
        let name = ServerName::try_from(NODE_NAME).unwrap();
        let mut client = TlsSession::client(dialling, name).unwrap();
        let mut server = TlsSession::server(listening).unwrap();
        let mut received = Vec::new();
        let (mut there, mut back) = (Vec::new(), Vec::new());
        client.send(b"hello", &mut there).unwrap();
        for _ in 0..4 {
            let sent = client.send(&[], &mut there);
            if sent.is_err() || server.receive(&mut there, &mut received).is_err() {
                return false;
            }
            let sent = server.send(&[], &mut back);
            if sent.is_err() || client.receive(&mut back, &mut Vec::new()).is_err() {
                return false;
            }
            there.clear();
            back.clear();
        }
        received == b"hello"
    }

    #[test]
    fn session_tickets_work_across_nodes_until_revocation() {
        assert_eq!(CLIENTS.as_bytes(), tls::ALPN);
        let [one, other, strange] = [of(&[1]), of(&[2, 1]), of(&[3])];
        let ticket = one.clients.ticketer.encrypt(b"a session").unwrap();
        let opened = |at: &Security| at.clients.ticketer.decrypt(&ticket);
        assert_eq!(opened(&other).as_deref(), Some(&b"a session"[..]));
        assert_eq!(opened(&strange), None);
        assert_eq!(other.redis.ticketer.decrypt(&ticket), None, "it is for another port");
        for at in 0..ticket.len() {
            let mut forged = ticket.clone();
            forged[at] ^= 1;
            assert_eq!(one.clients.ticketer.decrypt(&forged), None, "byte {at}");
            assert_eq!(one.clients.ticketer.decrypt(&ticket[..at]), None, "{at} bytes");
        }
        other.follow(&[ClusterSecret([2; 32])]);
        assert_eq!(opened(&other), None);
        assert_eq!(of(&[]).clients.ticketer.encrypt(b"a session"), None);
    }

    #[test]
    fn revocation_is_distinguished_from_rotation() {
        let [first, second, third, fourth] = [1, 2, 3, 4].map(|it| ClusterSecret([it; 32]));
        assert!(!may_be_revoked(&[], &[first]));
        assert!(!may_be_revoked(&[first], &[second, first]));
        assert!(!may_be_revoked(&[second, first], &[third, second]));
        assert!(may_be_revoked(&[first], &[second]));
        assert!(may_be_revoked(&[second, first], &[third]));
        assert!(may_be_revoked(&[second, first], &[fourth, third]), "a state was skipped");
    }

    #[test]
    fn nodes_accept_only_members_of_their_cluster() {
        let [one, other, newer, strange] = [of(&[1]), of(&[1]), of(&[2, 1]), of(&[3])];
        let links = |from: &Security, to: &Security| reaches(&from.dialling, &to.peers);
        assert!(links(&one, &other));
        assert!(links(&one, &newer) && links(&newer, &one), "one has not heard of the new secret");
        assert!(!links(&strange, &one) && !links(&one, &strange));
        assert!(!links(&one, &of(&[])) && !links(&of(&[]), &one));
        newer.follow(&[ClusterSecret([2; 32])]);
        assert!(!links(&one, &newer), "the old secret is revoked");
        // Somebody without a certificate, and a node that is led to the clients' port.
        let trusting = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ForPeers(Arc::clone(&one.state))));
        let mut nobody = trusting.with_no_client_auth();
        nobody.alpn_protocols = vec![tls::PEER_ALPN.to_vec()];
        assert!(!reaches(&Arc::new(nobody), &one.peers));
        assert!(!reaches(&one.dialling, &one.clients));
    }
}
