//! Logins: the name and the secret of a user, which `annulus user add` creates.
//!
//! ```text
//! annulus://shop:3f0c..e1@db1:7301,db2:7301/?ca=9a..    text for people, files and the environment
//! 1 | size of the name | name | secret                  credential of a HELLO
//! ```
//! Invariant: only [`Login::to_text`] shows a secret. Errors and `Debug` never do.

use std::fmt;
use std::str::FromStr;

use crate::hex;

/// Size of a secret, in bytes: 160 random bits.
pub const SECRET_SIZE: usize = 20;
/// Longest name of a user, in bytes.
pub const USER_NAME_SIZE_MAX: usize = 64;
/// With this a login begins.
pub const LOGIN_SCHEME: &str = "annulus://";
const AUTHORITY: &str = "?ca=";
const BY_SECRET: u8 = 1;

/// A user's name and secret, and where to use them.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    /// The user.
    pub name: String,
    /// The secret.
    pub secret: [u8; SECRET_SIZE],
    /// `host:port` of nodes; may be empty.
    pub addresses: Vec<String>,
    /// Fingerprint of the cluster's authority: its nodes are reached by TLS, and recognized by it.
    pub authority: Option<[u8; 32]>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("name", &self.name)
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

/// Whether this can be the name of a user: letters, digits, `-`, `_` and `.`.
#[must_use]
pub fn is_user_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=USER_NAME_SIZE_MAX).contains(&name.len()) && name.bytes().all(is_plain)
}

impl Login {
    /// The login as text, with its secret.
    #[must_use]
    pub fn to_text(&self) -> String {
        let (secret, addresses) = (hex::encode(&self.secret), self.addresses.join(","));
        let authority = self.authority.map(|it| format!("/{AUTHORITY}{}", hex::encode(&it)));
        format!("{LOGIN_SCHEME}{}:{secret}@{addresses}{}", self.name, authority.unwrap_or_default())
    }

    /// The credential of a HELLO.
    #[must_use]
    pub fn credential(&self) -> Vec<u8> {
        let size = u8::try_from(self.name.len()).unwrap_or(u8::MAX);
        [&[BY_SECRET, size], self.name.as_bytes(), &self.secret].concat()
    }
}

impl FromStr for Login {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Login, &'static str> {
        let form = "invalid login: expected annulus://NAME:SECRET@HOST:PORT, as printed by `annulus user add`";
        let (who, addresses) = text
            .trim_start_matches('\u{feff}')
            .trim()
            .strip_prefix(LOGIN_SCHEME)
            .and_then(|rest| rest.split_once('@'))
            .ok_or(form)?;
        let (name, secret) = who.split_once(':').ok_or(form)?;
        let secret = hex::decode(secret).filter(|_| is_user_name(name)).ok_or(form)?;
        let (addresses, authority) = match addresses.split_once(AUTHORITY) {
            Some((addresses, authority)) => (addresses, Some(hex::decode(authority).ok_or(form)?)),
            None => (addresses, None),
        };
        let addresses = addresses.trim_end_matches('/').split(',');
        let addresses = addresses.filter(|it| !it.is_empty()).map(str::to_owned).collect();
        Ok(Login { name: name.to_owned(), secret, addresses, authority })
    }
}

/// A credential as a server receives it.
#[derive(Clone, Copy)]
pub struct Credential<'a> {
    /// The user.
    pub name: &'a str,
    /// The secret.
    pub secret: &'a [u8; SECRET_SIZE],
}

impl Credential<'_> {
    /// Reads the credential of a HELLO; `None` if it is malformed or of another kind.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Credential<'_>> {
        let [BY_SECRET, size, rest @ ..] = bytes else { return None };
        let (name, secret) = rest.split_at_checked(usize::from(*size))?;
        let name = std::str::from_utf8(name).ok().filter(|name| is_user_name(name))?;
        Some(Credential { name, secret: secret.try_into().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_round_trips_and_hides_its_secret() {
        let login = Login {
            name: "shop".into(),
            secret: std::array::from_fn(|at| u8::try_from(at * 13).unwrap()),
            addresses: vec!["db1:7301".into(), "[::1]:7301".into()],
            authority: None,
        };
        let text = login.to_text();
        assert_eq!(text.parse(), Ok(login.clone()));
        let secured = Login { authority: Some([0x5a; 32]), ..login.clone() };
        assert_eq!(secured.to_text().parse(), Ok(secured.clone()));
        assert_eq!(secured.to_text().replace("/?", "?").parse(), Ok(secured.clone()));
        assert!(secured.to_text()[..secured.to_text().len() - 2].parse::<Login>().is_err());
        assert_eq!(format!(" {text}/\n").parse(), Ok(login.clone()));
        assert_eq!(format!("\u{feff}{text}\r\n").parse(), Ok(login.clone()));
        let credential = login.credential();
        let read = Credential::decode(&credential).unwrap();
        assert_eq!((read.name, read.secret), ("shop", &login.secret));
        assert!(!format!("{login:?}").contains("000d1a"), "{login:?}");
        for cut in 0..credential.len() {
            assert!(Credential::decode(&credential[..cut]).is_none());
        }
        for wrong in ["", "shop", "annulus://shop@db1", "annulus://shop:00@db1", "annulus://a b:@"]
        {
            assert!(wrong.parse::<Login>().unwrap_err().contains("annulus user add"), "{wrong}");
        }
    }
}
