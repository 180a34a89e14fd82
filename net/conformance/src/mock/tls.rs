//! Certificate authorities and certificate chains for the mock cluster, with new keys in each session.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData as _,
};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use sha2::{Digest as _, Sha256};

use crate::check::{Checked, Violation};

/// The server name for a driver with a fingerprint.
pub(crate) const NODE_NAME: &str = "node.annulus.internal";

pub(crate) struct Authority {
    params: CertificateParams,
    key: KeyPair,
    /// Signed by itself.
    pub(crate) certificate: Certificate,
}

fn failed(error: impl std::fmt::Display) -> Violation {
    Violation::of("the kit", format!("cannot make a certificate: {error}"))
}

impl Authority {
    pub(crate) fn new(name: &str) -> Checked<Authority> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = params.self_signed(&key).map_err(failed)?;
        Ok(Authority { params, key, certificate })
    }

    pub(crate) fn fingerprint(&self) -> [u8; 32] {
        Sha256::digest(self.key.subject_public_key_info()).into()
    }

    fn sign(&self, mut params: CertificateParams, key: &KeyPair) -> Checked<Certificate> {
        params.use_authority_key_identifier_extension = true;
        params.signed_by(key, &Issuer::from_params(&self.params, &self.key)).map_err(failed)
    }

    /// The certificate of `other` as an intermediate below this authority.
    pub(crate) fn cross_sign(&self, other: &Authority) -> Checked<Certificate> {
        self.sign(other.params.clone(), &other.key)
    }

    /// A server that sends a certificate of this authority for `host`, followed by `chain`.
    pub(crate) fn server(&self, host: &str, chain: &[&Certificate]) -> Checked<Arc<ServerConfig>> {
        let mut params = CertificateParams::new([host.to_owned()]).map_err(failed)?;
        params.distinguished_name.push(DnType::CommonName, "node");
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let key = KeyPair::generate().map_err(failed)?;
        let own = self.sign(params, &key)?;
        let chain = [&own].into_iter().chain(chain.iter().copied()).map(|it| it.der().clone());
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(failed)?
            .with_no_client_auth()
            .with_single_cert(chain.collect(), PrivatePkcs8KeyDer::from(key.serialize_der()).into())
            .map_err(failed)?;
        config.alpn_protocols = vec![b"annulus".to_vec()];
        Ok(Arc::new(config))
    }
}
