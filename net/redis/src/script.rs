//! Lua scripts over one key. A script is one command of a change: it runs on the value that was read, can run again
//! after a conflict, and its result is written once.
//!
//! ```text
//! EVAL, EVALSHA -> cache.rs: the text -> change -> interpreter.rs -> library/redis.rs: commands on the entry
//!                                                                 -> reply.rs: the returned value as a reply
//! ```
//! `meter.rs` enforces the limits, `sandbox.rs` builds the global variables, and `library/` implements the functions
//! that Lua lacks or cannot interrupt.
//!
//! Invariant: a script has no effect except on its entry and its reply. A script that Annulus aborts has no effect on
//! its entry either.

pub mod cache;
mod causes;
mod interpreter;
mod library;
mod meter;
mod reply;
mod sandbox;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_model::WallMicros;
use annulus_wire::hex;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

pub use crate::script::interpreter::{
    ITERATION_STEPS_MAX, begin_iteration, must_yield, run, take_refused_count,
};

/// Largest script. The compiler cannot be interrupted, and its time is quadratic for some expressions.
const SOURCE_SIZE_MAX: usize = 64 << 10;

/// Returns the CPU time that the calling thread has used.
pub type CpuClock = fn() -> Duration;

/// How a command has ended. Only a script can end in a way that Redis does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// As in Redis, with a result or an error.
    Completed,
    /// Annulus has ended the script. Its reply is an error with the reason.
    Aborted,
    /// The scripts of this loop iteration have taken [`ITERATION_STEPS_MAX`] steps.
    NotStarted,
}

/// The SHA-1 of a script, by which clients name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Digest([u8; 20]);

impl Digest {
    /// Hashes the text of a script.
    pub fn of(bytes: &[u8]) -> Digest {
        let sha1 = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
        Digest(sha1.as_ref().try_into().expect("SHA-1 has 20 bytes"))
    }

    /// Reads 40 hexadecimal digits, in any case.
    pub fn parse(text: &[u8]) -> Option<Digest> {
        hex::decode(std::str::from_utf8(text).ok()?).map(Digest)
    }
}

impl std::fmt::Display for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Why a text is not accepted as a script. The text of each error is its reply.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error describes it")]
pub enum SourceError {
    #[error("ERR script too large: it has {0} bytes, and the limit is {SOURCE_SIZE_MAX}")]
    TooLarge(usize),
    #[error("ERR Error compiling script (new function): {0}")]
    Syntax(String),
    #[error("ERR Invalid script shebang")]
    Shebang,
    #[error("ERR Unexpected engine in script shebang: {0}")]
    Engine(String),
    #[error("ERR Unknown lua shebang option: {0}")]
    Option(String),
    #[error("ERR Unexpected flag in script shebang: {0}")]
    Flag(String),
}

/// The text of a script that compiles.
#[derive(Debug)]
pub struct Script {
    /// The digest of `text`.
    pub digest: Digest,
    /// With the shebang line, if there is one.
    pub text: Box<[u8]>,
    /// The shebang line has the flag `no-writes`.
    pub is_read_only: bool,
}

impl Script {
    /// Checks the text, whose digest is `digest`.
    fn new(digest: Digest, text: &[u8]) -> Result<Script, SourceError> {
        let script = Script::without_compiling(digest, text)?;
        interpreter::compile(digest, text)?;
        Ok(script)
    }

    /// For a text that another node has compiled. If it does not compile after all, each run returns an error.
    fn without_compiling(digest: Digest, text: &[u8]) -> Result<Script, SourceError> {
        if text.len() > SOURCE_SIZE_MAX {
            return Err(SourceError::TooLarge(text.len()));
        }
        let is_read_only = match split_shebang(text) {
            ([], _) => false,
            (_, []) => return Err(SourceError::Shebang),
            (shebang, _) => forbids_writes(&String::from_utf8_lossy(shebang))?,
        };
        Ok(Script { digest, text: text.into(), is_read_only })
    }
}

/// Splits a first line that starts with `#!` from the Lua code. The code keeps its line numbers.
fn split_shebang(text: &[u8]) -> (&[u8], &[u8]) {
    let line = text.iter().take_while(|byte| **byte != b'\n');
    text.split_at(if text.starts_with(b"#!") { line.count() } else { 0 })
}

/// Checks a line such as `#!lua flags=no-writes`. The other flags of Redis have no meaning here.
fn forbids_writes(shebang: &str) -> Result<bool, SourceError> {
    let mut words = shebang.split_ascii_whitespace();
    if let Some(engine) = words.next().filter(|it| *it != "#!lua") {
        return Err(SourceError::Engine(engine.to_owned()));
    }
    let mut is_read_only = false;
    for word in words {
        let flags = word.strip_prefix("flags=").ok_or_else(|| SourceError::Option(word.into()))?;
        for flag in flags.split_terminator(',') {
            match flag {
                "no-writes" => is_read_only = true,
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return Err(SourceError::Flag(flag.to_owned())),
            }
        }
    }
    Ok(is_read_only)
}

/// Whether a script may run commands that write.
#[derive(Clone, Debug)]
pub enum Writes {
    /// All commands are allowed.
    Allowed,
    /// The database is over its storage quota, so only commands that add no data are allowed.
    WithoutGrowth,
    /// The script, or the command that runs it, is read-only.
    ReadOnly,
    /// The user lacks the permission.
    Denied(Arc<Reader>),
}

/// A user without the permission `write`, as the error and the audit log name it.
#[derive(Debug)]
pub struct Reader {
    /// The name of the user.
    pub name: String,
    /// The address of its client.
    pub from: Option<IpAddr>,
    /// The name of the database.
    pub namespace: String,
    /// Writes the refusal of a command to the audit log.
    pub audit: fn(&Reader, &str, WallMicros),
}
