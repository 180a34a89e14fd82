//! Encrypted objects.
//!
//! | size | field | meaning |
//! | --- | --- | --- |
//! | 8 | magic | `ANNSEAL2` |
//! | 32 | salt | random; HKDF-SHA256 derives the object's key from it, the key file and the object's path in the target |
//! | | chunks | 64 KiB each, the last one may be shorter or empty: AES-256-GCM, with a tag of 16 bytes |
//!
//! The nonce of a chunk is its number (8), and 1 for the last one (4). The associated data of the last chunk is the size
//! of the plaintext (8). `ANNSEAL1` objects, which earlier releases wrote, use neither the path nor the size.
//!
//! Invariant: an object that was altered, renamed, truncated or extended does not decrypt. A whole target can be moved.

use std::path::Path;

use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::{hkdf, rand};
use sha2::{Digest as _, Sha256};

use super::BackupError;

const MAGIC: [u8; 8] = *b"ANNSEAL2";
const MAGIC_V1: [u8; 8] = *b"ANNSEAL1";
const SALT_SIZE: usize = 32;
/// Bytes before the first chunk.
pub(super) const HEAD_SIZE: usize = MAGIC.len() + SALT_SIZE;
/// Plain bytes of a chunk.
pub(super) const CHUNK_SIZE: usize = 64 << 10;
/// Bytes that a chunk grows by.
const TAG_SIZE: usize = 16;
/// Least length of a key file: what 32 random bytes have.
const KEY_SIZE_MIN: usize = 32;

/// The content of a key file.
#[derive(Clone)]
pub struct Key([u8; 32]);

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(..)")
    }
}

impl Key {
    /// Reads a key file. White space around the key, as editors add it, does not count.
    #[doc(hidden)]
    pub fn read(path: &Path) -> Result<Key, BackupError> {
        let bytes = std::fs::File::open(path)
            .and_then(|file| bounded::read(file, SMALL_FILE_SIZE_MAX))
            .map_err(|error| BackupError::Usage(format!("{}: {error}", path.display())))?;
        let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes).trim_ascii();
        if bytes.len() < KEY_SIZE_MIN {
            return Err(BackupError::Usage(format!(
                "{} contains {} bytes, but a key requires at least {KEY_SIZE_MIN} random bytes; create one with \
                 `openssl rand -base64 32`",
                path.display(),
                bytes.len()
            )));
        }
        Ok(Key(Sha256::digest(bytes).into()))
    }
}

/// The key of one object.
pub(super) struct Seal {
    key: LessSafeKey,
    authenticates_size: bool,
}

impl Seal {
    /// For the object at `path` that begins with `head`; `None` if it is not encrypted.
    pub(super) fn open(key: &Key, path: &str, head: &[u8]) -> Option<Seal> {
        let (magic, salt) = head.get(..HEAD_SIZE)?.split_first_chunk()?;
        let info: &[&[u8]] = match *magic {
            MAGIC => &[b"annulus backup 2\0", path.as_bytes()],
            MAGIC_V1 => &[b"annulus backup"],
            _ => return None,
        };
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&key.0);
        let key = secret.expand(info, &AES_256_GCM).expect("a key's size is allowed");
        Some(Seal {
            key: LessSafeKey::new(UnboundKey::from(key)),
            authenticates_size: *magic == MAGIC,
        })
    }

    /// The plaintext of a whole object; `None` if it is damaged or the key is wrong.
    pub(super) fn decrypt(key: &Key, path: &str, object: &[u8]) -> Option<Vec<u8>> {
        let seal = Seal::open(key, path, object)?;
        let chunks = &object[HEAD_SIZE..];
        let count = chunks.len().div_ceil(CHUNK_SIZE + TAG_SIZE).max(1);
        seal.open_chunks(0, chunks.len().checked_sub(count * TAG_SIZE)? as u64, chunks)
    }

    /// The plaintext of consecutive chunks, from number `first`, of an object whose plaintext has `size` bytes.
    pub(super) fn open_chunks(&self, first: u64, size: u64, chunks: &[u8]) -> Option<Vec<u8>> {
        let mut plain = Vec::with_capacity(chunks.len());
        for (number, chunk) in (first..).zip(chunks.chunks(CHUNK_SIZE + TAG_SIZE)) {
            let (start, is_last) = (plain.len(), number == last_chunk(size));
            plain.extend_from_slice(chunk);
            let aad = self.associated_data(is_last.then_some(size));
            let opened = self.key.open_in_place(nonce(number, is_last), aad, &mut plain[start..]);
            let end = start + opened.ok()?.len();
            plain.truncate(end);
        }
        Some(plain)
    }

    /// `size` is that of the whole plaintext, for the last chunk only.
    fn associated_data(&self, size: Option<u64>) -> Aad<Vec<u8>> {
        let size = size.filter(|_| self.authenticates_size);
        Aad::from(size.map_or_else(Vec::new, |size| size.to_le_bytes().to_vec()))
    }
}

/// Encrypts one object as its bytes arrive.
pub(super) struct Encryptor {
    seal: Seal,
    /// The head of the object, until it is written.
    head: Vec<u8>,
    /// Plaintext of the current chunk. A full chunk waits here until it is known whether it is the last.
    chunk: Vec<u8>,
    number: u64,
}

impl Encryptor {
    pub(super) fn new(key: &Key, path: &str) -> Result<Encryptor, BackupError> {
        let mut salt = [0; SALT_SIZE];
        rand::fill(&mut salt).map_err(|_| {
            BackupError::Failed("cannot get random bytes from the system".to_owned())
        })?;
        let head = [&MAGIC[..], &salt].concat();
        let seal = Seal::open(key, path, &head).expect("the head is valid");
        Ok(Encryptor { seal, head, chunk: Vec::new(), number: 0 })
    }

    /// Adds plaintext, and appends the complete chunks to `out`.
    pub(super) fn update(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) {
        while !bytes.is_empty() {
            if self.chunk.len() == CHUNK_SIZE {
                self.seal_chunk(None, out);
            }
            let (part, rest) = bytes.split_at(bytes.len().min(CHUNK_SIZE - self.chunk.len()));
            self.chunk.extend_from_slice(part);
            bytes = rest;
        }
    }

    /// Appends the last chunk to `out`.
    pub(super) fn finish(mut self, out: &mut Vec<u8>) {
        self.seal_chunk(Some(self.number * CHUNK_SIZE as u64 + self.chunk.len() as u64), out);
    }

    fn seal_chunk(&mut self, size: Option<u64>, out: &mut Vec<u8>) {
        let (nonce, aad) = (nonce(self.number, size.is_some()), self.seal.associated_data(size));
        self.seal
            .key
            .seal_in_place_append_tag(nonce, aad, &mut self.chunk)
            .expect("a chunk is short");
        out.append(&mut self.head);
        out.append(&mut self.chunk);
        self.number += 1;
    }
}

/// Whether an object is encrypted, in any version.
pub(super) fn is_sealed(object: &[u8]) -> bool {
    object.starts_with(b"ANNSEAL")
}

/// Size of the object for a plaintext of `size` bytes.
pub(super) fn sealed_size(size: u64) -> u64 {
    size.saturating_add(HEAD_SIZE as u64 + (last_chunk(size) + 1) * TAG_SIZE as u64)
}

fn nonce(number: u64, is_last: bool) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes[8] = u8::from(is_last);
    Nonce::assume_unique_for_key(bytes)
}

/// Number of the last chunk of an object with so many plain bytes.
fn last_chunk(size: u64) -> u64 {
    size.saturating_sub(1) / CHUNK_SIZE as u64
}

/// Where a chunk begins in the object.
pub(super) fn chunk_offset(chunk: u64) -> u64 {
    HEAD_SIZE as u64 + chunk * (CHUNK_SIZE + TAG_SIZE) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_decrypts_only_unaltered_with_its_key_and_path() {
        let (key, mut object) = (Key([1; 32]), Vec::new());
        let mut encryptor = Encryptor::new(&key, "a").unwrap();
        encryptor.update(b"hello", &mut object);
        encryptor.finish(&mut object);
        assert_eq!(object.len() as u64, sealed_size(5));
        assert_eq!(Seal::decrypt(&key, "a", &object).as_deref(), Some(&b"hello"[..]));
        assert_eq!(Seal::decrypt(&Key([2; 32]), "a", &object), None);
        assert_eq!(Seal::decrypt(&key, "b", &object), None);
        for at in 0..object.len() {
            let mut altered = object.clone();
            // In the magic, this turns version 2 into version 1.
            altered[at] ^= 3;
            assert_eq!(Seal::decrypt(&key, "a", &altered), None);
            assert_eq!(Seal::decrypt(&key, "a", &object[..at]), None);
        }
    }

    #[test]
    fn golden_objects_of_both_versions_decrypt() {
        let v1 =
            b"\xa3\x7b\x76\xf1\x99\x20\xe3\x18\x98\x8a\x53\x32\x17\x5b\x79\x78\x92\x51\xb9\x55\xaa";
        let v2 =
            b"\x0a\xcc\x2a\x24\xe9\x89\x42\xdb\xa4\x7c\x6a\xad\x80\x5d\xb5\x21\xd5\x49\x72\x0b\x00";
        for (magic, chunk) in [(MAGIC_V1, v1), (MAGIC, v2)] {
            let object = [&magic[..], &[3; SALT_SIZE], chunk].concat();
            assert_eq!(Seal::decrypt(&Key([1; 32]), "a", &object).as_deref(), Some(&b"hello"[..]));
        }
    }

    #[test]
    fn key_file_allows_trailing_newline_and_needs_minimum_length() {
        let dir = tempfile::tempdir().unwrap();
        let read = |bytes: &[u8]| {
            let path = dir.path().join("key");
            std::fs::write(&path, bytes).unwrap();
            Key::read(&path).map(|key| key.0)
        };
        let key = b"0123456789abcdef0123456789abcdef";
        assert_eq!(read(key), read(&[b"\xef\xbb\xbf", &key[..], b"\r\n"].concat()));
        assert!(read(b"secret\n").unwrap_err().to_string().contains("contains 6 bytes"));
    }

    #[test]
    fn chunks_are_contiguous() {
        assert_eq!([0, 1, 65_536, 65_537].map(last_chunk), [0, 0, 0, 1]);
        assert_eq!([0, 1].map(chunk_offset), [40, 40 + 65_552]);
    }
}
