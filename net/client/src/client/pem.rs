//! Reads certificates and private keys from PEM files, for the drivers, the command line and the server.
//!
//! PEM is ASCII, so any Unicode encoding is read by dropping the other bytes. Blocks are found by their markers and
//! not by lines, because `cat` joins files that lack a final newline or begin with a byte-order mark.
//!
//! Invariant: at most [`FILE_SIZE_MAX`] bytes of a file are kept in memory. A block that is cut short is an error and is
//! never skipped. No error quotes the file, which may contain a key.

use std::io::{self, ErrorKind};
use std::path::Path;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use crate::bounded;

/// Largest PEM file, in bytes. A system's bundle of certificate authorities has about 220 KiB.
pub const FILE_SIZE_MAX: usize = 4 << 20;

const BEGIN: &str = "-----BEGIN ";
const DASHES: &str = "-----";
/// The tag with which every certificate and key begins in DER.
const SEQUENCE: u8 = 0x30;

/// Why a PEM file cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PemError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file is larger than [`FILE_SIZE_MAX`].
    #[error("the file is larger than {} MiB, the limit for a PEM file", FILE_SIZE_MAX >> 20)]
    TooLarge,
    /// The block with this number, counted from 1, has no end.
    #[error("PEM block {0} has no matching END line; the file may be incomplete")]
    Incomplete(usize),
    /// The block with this number, counted from 1, cannot be decoded.
    #[error("PEM block {0} is damaged: its content is not a complete base64-encoded object")]
    Damaged(usize),
    /// The file is not text.
    #[error(
        "the file is binary (DER or PKCS #12), not PEM; convert it with `openssl x509 -inform der`, \
         `openssl pkey -inform der` or `openssl pkcs12 -nodes`"
    )]
    Binary,
    /// No block is a certificate.
    #[error("the file contains no certificate in PEM format")]
    NoCertificate,
    /// No block is a private key.
    #[error("the file contains no private key in PEM format")]
    NoKey,
    /// The key requires a passphrase.
    #[error("the private key is encrypted; decrypt it with `openssl pkey -in FILE -out NEW_FILE`")]
    EncryptedKey,
}

impl From<PemError> for io::Error {
    fn from(error: PemError) -> io::Error {
        match error {
            PemError::Io(error) => error,
            error => io::Error::new(ErrorKind::InvalidData, error),
        }
    }
}

/// The content of a PEM file.
#[derive(Clone, PartialEq, Eq)]
pub struct PemFile(Vec<u8>);

impl std::fmt::Debug for PemFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PemFile(..)")
    }
}

impl PemFile {
    /// Reads a file, which may also be a pipe.
    ///
    /// # Errors
    /// The file cannot be read, or is too large.
    pub fn read(path: &Path) -> Result<PemFile, PemError> {
        match bounded::read(std::fs::File::open(path)?, FILE_SIZE_MAX) {
            Err(error) if error.kind() == ErrorKind::FileTooLarge => Err(PemError::TooLarge),
            read => Ok(PemFile(read?)),
        }
    }

    /// All certificates, in the order of the file; at least one.
    ///
    /// # Errors
    /// There is none, or a block is incomplete or damaged.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, PemError> {
        let text = self.text();
        let mut found = Vec::new();
        for (number, block) in (1..).zip(blocks(&text)?) {
            if ["CERTIFICATE", "X509 CERTIFICATE"].contains(&block.label) {
                let decoded = block.decode::<CertificateDer<'static>>("CERTIFICATE");
                found.push(decoded.filter(|it| is_whole(it)).ok_or(PemError::Damaged(number))?);
            }
        }
        if found.is_empty() { Err(self.binary_or(PemError::NoCertificate)) } else { Ok(found) }
    }

    /// The first private key.
    ///
    /// # Errors
    /// There is none, it is encrypted, or a block is incomplete or damaged.
    pub fn private_key(&self) -> Result<PrivateKeyDer<'static>, PemError> {
        let text = self.text();
        let key = (1..).zip(blocks(&text)?).find(|(_, it)| it.label.ends_with("PRIVATE KEY"));
        let (number, block) = key.ok_or_else(|| self.binary_or(PemError::NoKey))?;
        match block.label {
            "ENCRYPTED PRIVATE KEY" => Err(PemError::EncryptedKey),
            _ if block.body.contains("Proc-Type:") => Err(PemError::EncryptedKey),
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => {
                block.decode(block.label).ok_or(PemError::Damaged(number))
            }
            _ => Err(PemError::NoKey),
        }
    }

    fn text(&self) -> String {
        let is_kept = |byte: &&u8| byte.is_ascii() && **byte != 0;
        self.0.iter().filter(is_kept).map(|byte| char::from(*byte)).collect()
    }

    fn binary_or(&self, error: PemError) -> PemError {
        if is_whole(&self.0) { PemError::Binary } else { error }
    }
}

/// Pairs a key with its chain. The key's own certificate is moved to the front, wherever the file had it.
///
/// # Errors
/// The key is invalid, or belongs to none of the certificates.
pub fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, rustls::Error> {
    let key = provider.key_provider.load_private_key(key)?;
    let has_key = |certificate: &CertificateDer<'static>| {
        CertifiedKey::new(vec![certificate.clone()], key.clone()).keys_match().is_ok()
    };
    let own = chain.iter().position(has_key);
    let mut certified = CertifiedKey::new(chain, key);
    if let Some(own) = own {
        certified.cert[..=own].rotate_right(1);
    }
    certified.keys_match().map(|()| certified)
}

/// The text between a BEGIN and an END marker.
struct Block<'a> {
    label: &'a str,
    body: &'a str,
}

impl Block<'_> {
    fn decode<T: PemObject>(&self, label: &str) -> Option<T> {
        // A value that was copied from JSON or from a variable has its line breaks as escapes.
        let body = self.body.replace("\\n", "").replace("\\r", "");
        let body: String = body.split_ascii_whitespace().collect();
        let block = format!("{BEGIN}{label}{DASHES}\n{body}\n-----END {label}{DASHES}\n");
        T::from_pem_slice(block.as_bytes()).ok()
    }
}

fn blocks(text: &str) -> Result<Vec<Block<'_>>, PemError> {
    let (mut rest, mut found) = (text, Vec::new());
    while let Some((before, after)) = rest.split_once(BEGIN) {
        let prefix = last_line(before).trim();
        let starts_line = prefix.is_empty();
        let is_commented_out = !starts_line && prefix.chars().all(|it| "#;/ ".contains(it));
        let own = after.split_once(BEGIN).map_or(after, |(own, _)| own);
        let block = own.split_once(DASHES).and_then(|(label, body)| {
            let (body, tail) = body.split_once(&format!("-----END {label}{DASHES}"))?;
            Some((Block { label, body }, own.len() - tail.len()))
        });
        // A sentence may mention both markers, but no block is as short as the words between them.
        let is_prose = |block: &Block<'_>| !starts_line && block.body.len() < 60;
        match block {
            Some((block, size)) => {
                if !is_commented_out && !is_prose(&block) {
                    found.push(block);
                }
                rest = &after[size..];
            }
            None if starts_line => return Err(PemError::Incomplete(found.len() + 1)),
            None => rest = after,
        }
    }
    let tail = last_line(rest).trim_start();
    if !tail.is_empty() && BEGIN.starts_with(tail) {
        return Err(PemError::Incomplete(found.len() + 1));
    }
    Ok(found)
}

fn last_line(text: &str) -> &str {
    text.rsplit(['\n', '\r']).next().unwrap_or(text)
}

/// Whether the bytes are one DER sequence of the length that its header states. A block with a missing line is still
/// valid base64.
fn is_whole(der: &[u8]) -> bool {
    match der {
        [SEQUENCE, size @ 0..=0x7f, rest @ ..] | [SEQUENCE, 0x81, size, rest @ ..] => {
            rest.len() == usize::from(*size)
        }
        [SEQUENCE, 0x82, high, low, rest @ ..] => {
            rest.len() == usize::from(u16::from_be_bytes([*high, *low]))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::provider;

    fn pair() -> rcgen::CertifiedKey<rcgen::KeyPair> {
        rcgen::generate_simple_self_signed(["db1".to_owned()]).unwrap()
    }

    fn file(bytes: impl Into<Vec<u8>>) -> PemFile {
        PemFile(bytes.into())
    }

    #[test]
    fn pem_is_read_in_every_saved_form_and_concatenation() {
        let (own, other) = (pair(), pair());
        let parts = [own.cert.pem(), own.signing_key.serialize_pem(), other.cert.pem()];
        fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
            format!("\u{feff}{text}").encode_utf16().flat_map(bytes).collect()
        }
        let forms: [fn(&str) -> Vec<u8>; 11] = [
            |text| text.into(),
            |text| text.trim_end().into(),
            |text| format!("\u{feff}{text}").into(),
            |text| text.replace('\n', "\r\n").into(),
            |text| text.replace('\n', "\r").into(),
            |text| text.replace('\n', " ").into(),
            |text| text.replace('\n', " \t\n\n \u{a0}").into(),
            |text| format!("\"{}\"", text.replace('\n', "\\n")).into(),
            |text| {
                format!("subject=Zürich\nIt has a -----BEGIN CERTIFICATE----- line.\n{text}# end")
                    .into()
            },
            |text| utf16(text, u16::to_le_bytes),
            |text| utf16(&text.replace('\n', "\r\n"), u16::to_be_bytes),
        ];
        for (first, one) in forms.iter().enumerate() {
            for (second, another) in forms.iter().enumerate() {
                let all = file([one(&parts[0]), another(&parts[1]), one(&parts[2])].concat());
                let expected = [own.cert.der().clone(), other.cert.der().clone()];
                assert_eq!(all.certificates().unwrap(), expected, "{first} {second}");
                let key = all.private_key().unwrap();
                assert_eq!(key.secret_der(), own.signing_key.serialize_der(), "{first} {second}");
            }
        }
    }

    #[test]
    fn pem_block_that_is_cut_or_damaged_is_never_skipped() {
        let (first, second) = (pair().cert.pem(), pair().cert.pem());
        for cut in 1..second.trim_end().len() {
            let error = file([&first, &second[..cut]].concat()).certificates().unwrap_err();
            assert!(matches!(error, PemError::Incomplete(2)), "{cut}: {error}");
        }
        let error = file([&first[..200], &second].concat()).certificates().unwrap_err();
        assert!(matches!(error, PemError::Incomplete(1)), "{error}");
        let mut lines: Vec<&str> = second.lines().collect();
        lines.remove(3);
        let error = file(first + &lines.join("\n")).certificates().unwrap_err();
        assert!(matches!(error, PemError::Damaged(2)), "{error}");
    }

    #[test]
    fn pem_certificate_that_is_commented_out_is_not_trusted() {
        let (retired, current) = (pair().cert.pem(), pair().cert);
        for retired in [format!("#{retired}"), format!("# {}\n", retired.replace('\n', "\n# "))] {
            let found = file(retired + &current.pem()).certificates().unwrap();
            assert_eq!(found, [current.der().clone()]);
        }
    }

    #[test]
    fn pem_errors_name_the_cause() {
        let own = pair();
        let key = own.signing_key.serialize_pem();
        let encrypted = file(key.replace("PRIVATE", "ENCRYPTED PRIVATE"));
        assert!(matches!(encrypted.private_key(), Err(PemError::EncryptedKey)));
        assert!(matches!(file(key).certificates(), Err(PemError::NoCertificate)));
        assert!(matches!(file(own.cert.pem()).private_key(), Err(PemError::NoKey)));
        assert!(matches!(file(own.cert.der().to_vec()).certificates(), Err(PemError::Binary)));
        assert!(matches!(PemFile::read(Path::new("/dev/zero")), Err(PemError::TooLarge)));
    }

    #[test]
    fn pem_chain_begins_with_the_certificate_of_the_key() {
        let (own, other) = (pair(), pair());
        let key = || file(own.signing_key.serialize_pem()).private_key().unwrap();
        let [own_der, other_der] = [&own, &other].map(|it| it.cert.der().clone());
        let paired = certified_key(vec![other_der.clone(), own_der.clone()], key(), &provider());
        assert_eq!(paired.unwrap().cert, [own_der, other_der.clone()]);
        assert!(certified_key(vec![other_der], key(), &provider()).is_err());
    }
}
