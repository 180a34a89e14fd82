//! The certificate authority of a cluster. Its key follows from the cluster's secret, so every member makes its own
//! certificate at its start; all others accept it, and so do clients that know the authority's fingerprint. Nothing is
//! handed out, stored or renewed.
//!
//! Invariant: the same secret gives the same key. Certificates do not expire: who has the secret can make new ones,
//! and a wrong clock must not part a cluster. `annulus cert rotate` replaces the secret.

use annulus_net::tls::{NODE_NAME, fingerprint, provider};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;

use crate::metadata::secret::ClusterSecret;

/// What precedes the 32 bytes of a private key for P-256 in PKCS #8 (RFC 5958, RFC 5915).
const PKCS8_P256: [u8; 35] = [
    0x30, 0x41, 0x02, 0x01, 0x00, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01,
    0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x04, 0x27, 0x30, 0x25, 0x02, 0x01,
    0x01, 0x04, 0x20,
];

/// The key and the certificate with which a cluster signs its nodes' certificates.
pub struct Authority {
    params: CertificateParams,
    key: KeyPair,
}

/// Why a certificate cannot be made.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AuthorityError {
    /// There is no secret to derive the authority's key from.
    #[error("the cluster has no secret")]
    NoSecret,
    /// A key cannot be generated, or a certificate cannot be signed.
    #[error("certificate: {0}")]
    Signing(#[from] rcgen::Error),
    /// The authority's certificate cannot be parsed.
    #[error("certificate: unreadable")]
    Unreadable,
    /// The TLS library refuses the certificate or its key.
    #[error("certificate: {0}")]
    Tls(#[from] rustls::Error),
}

fn lasting(mut params: CertificateParams) -> CertificateParams {
    // The last moment that certificates can name means that they do not expire (RFC 5280, 4.1.2.5).
    (params.not_before, params.not_after) =
        (date_time_ymd(2024, 1, 1), date_time_ymd(9999, 12, 31));
    params
}

fn named(name: &str) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}

impl Authority {
    /// The authority of a cluster with this secret.
    ///
    /// # Errors
    /// No key can be made.
    pub fn of(secret: &ClusterSecret) -> Result<Authority, AuthorityError> {
        let private = secret.derive("annulus authority");
        let key = PrivatePkcs8KeyDer::from([&PKCS8_P256[..], &private].concat());
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ECDSA_P256_SHA256);
        let mut params = lasting(CertificateParams::default());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // Two authorities of a cluster also have different names.
        let number = annulus_net::hex::encode(&secret.derive("annulus authority name")[..4]);
        params.distinguished_name = named(&format!("Annulus cluster authority {number}"));
        Ok(Authority { params, key: key? })
    }

    /// Its certificate, which clients trust.
    ///
    /// # Errors
    /// It cannot be signed.
    pub fn certificate(&self) -> Result<rcgen::Certificate, AuthorityError> {
        self.params.self_signed(&self.key).map_err(AuthorityError::Signing)
    }

    /// SHA-256 of its public key.
    ///
    /// # Errors
    /// As [`Authority::certificate`].
    pub fn fingerprint(&self) -> Result<[u8; 32], AuthorityError> {
        fingerprint(self.certificate()?.der()).ok_or(AuthorityError::Unreadable)
    }

    /// Its certificate, signed by another authority: whoever trusts that one trusts this one too.
    fn cross_signed_by(
        &self,
        other: &Authority,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        let issuer = Issuer::from_params(&other.params, &other.key);
        let mut params = self.params.clone();
        // Strict verification requires it in every certificate that is not self-signed.
        params.use_authority_key_identifier_extension = true;
        let signed = params.signed_by(&self.key, &issuer)?;
        Ok(signed.der().clone())
    }
}

/// A new certificate for a node with these names and addresses, by the newest of the cluster's secrets, with all that
/// those need who know an older one only.
///
/// The chain is a single path, in which each certificate is signed by the key of the next. OpenSSL stops at the first
/// self-signed certificate, so only the oldest authority has one. Java's `SunX509` trust manager needs either the trusted
/// certificate itself or a last certificate that it has signed, so the chain ends with one by the newest authority.
///
/// # Errors
/// There is no secret, or no certificate can be made.
pub fn certify(
    secrets: &[ClusterSecret],
    names: &[String],
) -> Result<CertifiedKey, AuthorityError> {
    let [newest, older @ ..] = secrets else { return Err(AuthorityError::NoSecret) };
    let authority = Authority::of(newest)?;
    let is_name = |name: &&String| name.is_ascii() && !name.is_empty();
    let mut names: Vec<String> = names.iter().filter(is_name).cloned().collect();
    names.push(NODE_NAME.to_owned());
    names.sort_unstable();
    names.dedup();
    let mut params = lasting(CertificateParams::new(names)?);
    params.distinguished_name = named("Annulus node");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let issuer = Issuer::from_params(&authority.params, &authority.key);
    let own = params.signed_by(&key, &issuer)?;
    let (mut chain, mut last) = (vec![own.der().clone()], authority);
    for older in older {
        let older = Authority::of(older)?;
        chain.push(last.cross_signed_by(&older)?);
        last = older;
    }
    chain.push(last.certificate()?.der().clone());
    if !older.is_empty() {
        chain.push(last.cross_signed_by(&Authority::of(newest)?)?);
    }
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    CertifiedKey::from_der(chain, key, &provider()).map_err(AuthorityError::Tls)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use annulus_net::tls::any_time;
    use rustls::RootCertStore;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls::pki_types::ServerName;

    use super::*;

    /// Whether somebody who trusts the authority of this secret accepts the certificate.
    fn is_accepted(secret: ClusterSecret, certified: &CertifiedKey, name: &'static str) -> bool {
        let mut roots = RootCertStore::empty();
        roots.add(Authority::of(&secret).unwrap().certificate().unwrap().der().clone()).unwrap();
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider());
        let (own, others) = certified.cert.split_first().unwrap();
        let name = ServerName::try_from(name).unwrap();
        verifier.build().unwrap().verify_server_cert(own, others, &name, &[], any_time()).is_ok()
    }

    #[test]
    fn nodes_accept_each_other_and_reject_outsiders() {
        let [old, new, strange] = [1, 2, 3].map(|it| ClusterSecret([it; 32]));
        let fingerprint = |secret| Authority::of(&secret).unwrap().fingerprint().unwrap();
        assert_eq!(fingerprint(old), fingerprint(old));
        assert_ne!(fingerprint(old), fingerprint(new));
        let names = ["db1".to_owned(), "10.0.0.1".to_owned(), "dß".to_owned()];
        let certified = certify(&[old], &names).unwrap();
        for name in ["db1", "10.0.0.1", NODE_NAME] {
            assert!(is_accepted(old, &certified, name), "{name}");
        }
        assert!(!is_accepted(old, &certified, "db2") && !is_accepted(strange, &certified, "db1"));
        // A node with the new secret is accepted by those who have not heard of it.
        let certified = certify(&[new, old], &names).unwrap();
        assert!(is_accepted(new, &certified, "db1") && is_accepted(old, &certified, "db1"));
        assert!(!is_accepted(strange, &certified, "db1"));
        assert!(!is_accepted(new, &certify(&[old], &names).unwrap(), "db1"));
        assert!(certify(&[], &names).unwrap_err().to_string().contains("no secret"));
    }
}
