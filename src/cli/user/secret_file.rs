//! Reads a user's secret for `--secret-file`, and the text of a login, as editors and shells save them.
//!
//! The cluster stores one round of SHA-256 of a secret, without a salt. That protects 160 random bits, but not a
//! password, so only the form of a generated secret is accepted.
//!
//! Invariant: at most [`SIZE_MAX`] bytes are kept in memory, and no error quotes them.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::Path;

use annulus_net::login::{Login, SECRET_SIZE};
use annulus_net::{bounded, hex};
use encoding_rs::{UTF_8, UTF_16BE, UTF_16LE};

/// Largest input, in bytes. A login with five long host names has under 3 KiB in UTF-16.
const SIZE_MAX: usize = 8 << 10;
/// Of the 39 steps from one digit to the next, at least so many kinds occur. Random digits have 14 or 15 of the 16 kinds,
/// and fewer than 7 less than once in 10^12 secrets.
const STEP_KINDS_MIN: usize = 7;

/// Why a file does not provide a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SecretFileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A secret or a login was given in place of a path.
    #[error("the argument is not a file; pass a file that contains it, or `-` for standard input")]
    NotAFile,
    #[error("the input is larger than {} KiB, the limit for a secret or a login", SIZE_MAX >> 10)]
    TooLarge,
    #[error(
        "expected a secret of 40 hexadecimal digits, or a login. Passwords are not accepted, because the \
         cluster stores a fast hash; generate a secret with `openssl rand -hex 20`"
    )]
    Form,
    #[error("the secret is not random; generate one with `openssl rand -hex 20`")]
    Guessable,
}

impl SecretFileError {
    /// The error's text, with the path unless that is itself a secret.
    pub(super) fn message(&self, path: &Path) -> String {
        match self {
            Self::NotAFile => self.to_string(),
            _ => format!("{}: {self}", path.display()),
        }
    }
}

/// Reads the secret in a file; `-` is standard input.
pub(super) fn read(path: &Path) -> Result<[u8; SECRET_SIZE], SecretFileError> {
    parse(&text_of(path)?)
}

/// Reads the text of a file; `-` is standard input.
pub(super) fn text_of(path: &Path) -> Result<String, SecretFileError> {
    let name = path.to_string_lossy();
    if name == "-" {
        return read_text(io::stdin().lock());
    }
    let is_secret = name.contains('@') || hex::decode::<SECRET_SIZE>(&name).is_some();
    if is_secret && !path.exists() {
        return Err(SecretFileError::NotAFile);
    }
    read_text(std::fs::File::open(path)?)
}

/// Reads UTF-8 or UTF-16, without a byte-order mark and surrounding whitespace.
pub(crate) fn read_text(input: impl Read) -> Result<String, SecretFileError> {
    let bytes = bounded::read(input, SIZE_MAX).map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => SecretFileError::TooLarge,
        _ => error.into(),
    })?;
    // A byte-order mark overrides this guess.
    let encoding = match bytes[..] {
        [0, _, ..] => UTF_16BE,
        [_, 0, ..] => UTF_16LE,
        _ => UTF_8,
    };
    Ok(encoding.decode(&bytes).0.trim().to_owned())
}

fn parse(text: &str) -> Result<[u8; SECRET_SIZE], SecretFileError> {
    let secret = hex::decode(text).or_else(|| Some(text.parse::<Login>().ok()?.secret));
    let secret: [u8; SECRET_SIZE] = secret.ok_or(SecretFileError::Form)?;
    // This catches placeholders such as 000..., 0123... and deadbeef...; no test can prove randomness.
    let digits: Vec<u8> = secret.iter().flat_map(|byte| [byte >> 4, byte & 15]).collect();
    let steps: BTreeSet<u8> = digits.windows(2).map(|it| it[1].wrapping_sub(it[0]) & 15).collect();
    let repeats =
        (1..=SECRET_SIZE).any(|period| digits[period..] == digits[..digits.len() - period]);
    match steps.len() < STEP_KINDS_MIN || repeats {
        true => Err(SecretFileError::Guessable),
        false => Ok(secret),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "3f0c9a41d27be8650c13f7a9e24b8d5176c0aa3e";

    fn secret_in(bytes: &[u8]) -> Result<String, SecretFileError> {
        parse(&read_text(bytes)?).map(|secret| hex::encode(&secret))
    }

    #[test]
    fn secret_file_is_read_as_people_save_it() {
        for text in [
            SECRET.to_owned(),
            format!("{SECRET}\n"),
            format!("\u{feff}{} \r\n\r\n", SECRET.to_uppercase()),
            format!("annulus://shop:{SECRET}@db1:7301\r\n"),
        ] {
            let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
            for bytes in
                [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
            {
                assert_eq!(secret_in(&bytes).unwrap(), SECRET, "{bytes:?}");
            }
        }
    }

    #[test]
    fn secret_file_with_a_password_or_a_placeholder_is_refused() {
        for text in
            ["", "correct horse battery staple", &SECRET[2..], &format!("{SECRET}\n{SECRET}")]
        {
            assert!(matches!(secret_in(text.as_bytes()), Err(SecretFileError::Form)), "{text}");
        }
        for text in [
            "0".repeat(39) + "1",
            "0123456789".repeat(4),
            "deadbeef".repeat(5),
            SECRET[..20].repeat(2),
        ] {
            assert!(
                matches!(secret_in(text.as_bytes()), Err(SecretFileError::Guessable)),
                "{text}"
            );
        }
        assert!(matches!(read_text(io::repeat(b'a')), Err(SecretFileError::TooLarge)));
    }
}
