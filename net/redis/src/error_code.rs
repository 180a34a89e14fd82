//! The code of an encoded error reply. In the Redis protocol, the first word of an error states its cause.

/// The error codes on which the front end acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorCode {
    /// `UNCERTAIN`: the command may have been applied.
    Uncertain,
    /// `OOM`: the database has reached its storage quota.
    OverQuota,
    /// Any other error.
    Other,
}

impl ErrorCode {
    /// `None` if the reply is not an error.
    #[inline]
    pub fn of(reply: &[u8]) -> Option<ErrorCode> {
        Some(match reply.strip_prefix(b"-")? {
            error if error.starts_with(b"UNCERTAIN") => ErrorCode::Uncertain,
            error if error.starts_with(b"OOM") => ErrorCode::OverQuota,
            _ => ErrorCode::Other,
        })
    }
}
