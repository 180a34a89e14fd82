//! The errors that a Redis source replies with, and what they mean for a copy.
//!
//! Invariant: only [`ReplyError::kind`] interprets the text of such an error.

/// The text of an error reply, without the leading `-`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct ReplyError(pub(super) String);

/// The errors that change the course of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplyErrorKind {
    LoginRequired,
    UnknownCommand,
    /// The server has fewer databases, or only one because it belongs to a cluster.
    NoDatabase,
    /// The user may not read this key, its type has changed, or it has moved to another node.
    UnreadableKey,
    Other,
}

impl ReplyError {
    /// The first word, such as `NOPERM`.
    pub(super) fn code(&self) -> &str {
        self.0.split(' ').next().unwrap_or_default()
    }

    pub(super) fn kind(&self) -> ReplyErrorKind {
        let text = &self.0;
        match self.code() {
            "NOAUTH" => ReplyErrorKind::LoginRequired,
            "WRONGTYPE" | "MOVED" | "ASK" => ReplyErrorKind::UnreadableKey,
            // The other form of NOPERM forbids the command for all keys.
            "NOPERM" if !text.contains("to run the") => ReplyErrorKind::UnreadableKey,
            _ if text.starts_with("ERR unknown") => ReplyErrorKind::UnknownCommand,
            _ if text.contains("out of range") || text.contains("cluster mode") => {
                ReplyErrorKind::NoDatabase
            }
            _ => ReplyErrorKind::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ReplyErrorKind::{LoginRequired, NoDatabase, Other, UnknownCommand, UnreadableKey};
    use super::*;

    #[test]
    fn redis_errors_are_classified() {
        for (text, kind) in [
            ("NOAUTH Authentication required.", LoginRequired),
            (
                "ERR unknown command 'AUTH', with args beginning with: 'out of range'",
                UnknownCommand,
            ),
            ("ERR DB index is out of range", NoDatabase),
            ("ERR SELECT is not allowed in cluster mode", NoDatabase),
            ("MOVED 3999 127.0.0.1:6381", UnreadableKey),
            ("NOPERM No permissions to access a key", UnreadableKey),
            ("NOPERM User ann has no permissions to run the 'get' command", Other),
            ("", Other),
        ] {
            assert_eq!(ReplyError(text.to_owned()).kind(), kind, "{text}");
        }
    }
}
