//! Keeps secrets out of messages that repeat an argument, because terminals and logs are often shared.
//!
//! Logins, passwords in URLs and PEM keys are recognized by their form in any text. Other secrets have no form, so they
//! are recognized only where a path was expected.

use std::path::{Path, PathBuf};

use clap::ArgMatches;

/// Replaces a secret.
const HIDDEN: &str = "***";
/// Replaces a path that may be a secret.
const HIDDEN_PATH: &str = "(a value that looks like a secret instead of a path)";
/// Size of the shortest key or secret that Annulus accepts, in bytes.
const SECRET_SIZE_MIN: usize = 16;
/// The numbers of hexadecimal digits in a user's secret and in the cluster secret.
const HEX_SECRET_SIZES: [usize; 2] = [40, 64];

/// Hides the secrets of logins, the passwords of URLs, and private keys in PEM format.
#[must_use]
pub fn redact(text: &str) -> String {
    hide_after(&hide_after(text, ":/", password_range), "PRIVATE KEY-----", key_range)
}

/// The path of a file that contains a secret, for a message. A value that may be the secret itself is hidden.
#[must_use]
pub fn secret_file_name(path: &Path) -> String {
    let text = path.to_string_lossy();
    // Base64 contains slashes too, but also capital letters.
    let has_form_of_path =
        text.contains('/') && !text.contains(|c: char| c == '@' || c.is_uppercase());
    let is_on_disk = || path.ancestors().any(|it| it.file_name().is_some() && it.exists());
    match text.len() < SECRET_SIZE_MIN || has_form_of_path || is_on_disk() {
        true => text.into_owned(),
        false => HIDDEN_PATH.to_owned(),
    }
}

/// The value of a path option, such as `key_file`, for a message.
#[must_use]
pub fn path_option_text(option: &str, path: &Path) -> String {
    let text = path.to_string_lossy();
    let names_secret =
        ["key_file", "secret_file", "tls_key"].iter().any(|ending| option.ends_with(ending));
    let is_hex_secret =
        HEX_SECRET_SIZES.contains(&text.len()) && text.bytes().all(|it| it.is_ascii_hexdigit());
    redact(&if names_secret || is_hex_secret { secret_file_name(path) } else { text.into_owned() })
}

/// Hides the secrets that a command line contains in place of paths.
#[must_use]
pub fn redact_paths(message: &str, matches: &ArgMatches) -> String {
    let mut message = message.to_owned();
    for id in matches.ids().map(clap::Id::as_str) {
        if let Ok(Some(path)) = matches.try_get_one::<PathBuf>(id) {
            message = message.replace(&*path.to_string_lossy(), &path_option_text(id, path));
        }
    }
    match matches.subcommand() {
        Some((_, below)) => redact_paths(&message, below),
        None => message,
    }
}

/// Hides the range that `find` returns for the text behind each `marker`.
fn hide_after(text: &str, marker: &str, find: fn(&str) -> Option<(usize, usize)>) -> String {
    let (mut shown, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once(marker) {
        shown.extend([before, marker]);
        rest = after;
        if let Some((start, end)) = find(after) {
            shown.extend([&after[..start], HIDDEN]);
            rest = &after[end..];
        }
    }
    shown + rest
}

/// The password in the part of a URL that follows the scheme.
fn password_range(text: &str) -> Option<(usize, usize)> {
    let authority = text.trim_start_matches('/');
    let offset = text.len() - authority.len();
    let authority = authority.split(|c: char| c == '/' || c.is_whitespace()).next()?;
    let (user, rest) = authority.split_once(':')?;
    let size = match rest.rsplit_once('@') {
        // Error messages use these words to describe the syntax.
        Some(("SECRET" | "PASSWORD", _)) => return None,
        Some((password, _)) => password.len(),
        // A login that lacks its addresses.
        None => long_prefix_size(rest, |it| it.is_ascii_hexdigit())?,
    };
    let start = offset + user.len() + 1;
    Some((start, start + size))
}

/// The Base64 lines at the start of a text.
fn key_range(text: &str) -> Option<(usize, usize)> {
    Some((0, long_prefix_size(text, |it| it.is_ascii_alphanumeric() || b"+/=\r\n".contains(it))?))
}

/// The number of matching bytes at the start of a text, if there are enough for a secret.
fn long_prefix_size(text: &str, is_match: fn(&u8) -> bool) -> Option<usize> {
    Some(text.bytes().take_while(is_match).count()).filter(|size| *size >= SECRET_SIZE_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "3f0c9a41d27be8650c13f7a9e24b8d5176c0aa3e";

    #[test]
    fn logins_passwords_and_keys_are_redacted() {
        for (text, shown) in [
            (format!("'annulus://web:{SECRET}@a:1/?ca=00'"), "'annulus://web:***@a:1/?ca=00'"),
            (format!("annulus://web:{SECRET}: not found"), "annulus://web:***: not found"),
            ("redis:/é:p@ss@a or redis://:pw@b".into(), "redis:/é:***@a or redis://:***@b"),
            (
                "-----BEGIN EC PRIVATE KEY-----\nMHcCAQEEIB+/9x\nAwEHoUQ=\n-----END EC PRIVATE KEY-----".into(),
                "-----BEGIN EC PRIVATE KEY-----***-----END EC PRIVATE KEY-----",
            ),
        ] {
            assert_eq!(redact(&text), shown);
        }
        for text in ["annulus://NAME:SECRET@HOST:PORT", "http://a:80/b@c", "redis://ann@a:1", ":/"]
        {
            assert_eq!(redact(text), text);
        }
    }

    #[test]
    fn secret_file_name_shows_paths_and_hides_possible_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("Missing").display().to_string();
        for path in ["backup.key", "/absent/cluster-secret", &missing] {
            assert_eq!(secret_file_name(Path::new(path)), path);
        }
        for secret in [SECRET, "correct horse battery staple", "/k3Jx0qL+9vT/mW2pZ8rYc5uHn1eBd7a="]
        {
            assert_eq!(secret_file_name(Path::new(secret)), HIDDEN_PATH);
        }
    }
}
