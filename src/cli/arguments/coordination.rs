//! Arguments of `annulus add`, `watch` and `lock`.

use std::ffi::OsString;

use annulus_node::units::Span;
use clap::Args;

use crate::cli::arguments::{InNamespace, Server};

#[derive(Debug, Args)]
pub(crate) struct AddArguments {
    /// The key of the counter.
    pub(crate) key: OsString,
    /// The amount, which may be negative.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub(crate) delta: i64,
    /// TTL of a new key [default: the namespace's setting].
    #[arg(long, value_name = "TIME")]
    pub(crate) ttl: Option<Span>,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct WatchArguments {
    /// The key to watch.
    pub(crate) key: OsString,
    /// Exit after this many lines.
    #[arg(long, value_name = "N")]
    pub(crate) limit: Option<usize>,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct LockArguments {
    /// The key of the lock.
    pub(crate) key: OsString,
    /// The program and its arguments.
    #[arg(last = true, required = true)]
    pub(crate) program: Vec<OsString>,
    /// How long the lock outlives a crash.
    #[arg(long, value_name = "TIME", default_value = "10s")]
    pub(crate) ttl: Span,
    /// How long to wait for the lock [default: no limit].
    #[arg(long, value_name = "TIME")]
    pub(crate) wait: Option<Span>,
    /// Text to store in the key.
    #[arg(long, value_name = "TEXT")]
    pub(crate) owner: Option<String>,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
    #[command(flatten)]
    pub(crate) server: Server,
}
