//! Arguments of `annulus add`, `watch` and `lock`.

use std::ffi::OsString;

use annulus_node::units::Span;
use clap::Args;

use crate::common::{InNamespace, Server};

#[derive(Debug, Args)]
pub struct AddArguments {
    /// The key of the counter.
    pub key: OsString,
    /// The amount, which may be negative.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub delta: i64,
    /// The item within the group, in a namespace of ordered items.
    #[arg(long, allow_negative_numbers = true)]
    pub item: Option<OsString>,
    /// TTL of a new key [default: the namespace's setting].
    #[arg(long, value_name = "TIME")]
    pub ttl: Option<Span>,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct WatchArguments {
    /// The key to watch.
    pub key: OsString,
    /// The item within the group, in a namespace of ordered items.
    #[arg(long, allow_negative_numbers = true)]
    pub item: Option<OsString>,
    /// Exit after this many lines.
    #[arg(long, value_name = "N")]
    pub limit: Option<usize>,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct LockArguments {
    /// The key of the lock.
    pub key: OsString,
    /// The program and its arguments.
    #[arg(last = true, required = true)]
    pub program: Vec<OsString>,
    /// The item within the group, in a namespace of ordered items.
    #[arg(long, allow_negative_numbers = true)]
    pub item: Option<OsString>,
    /// How long the lock outlives a crash.
    #[arg(long, value_name = "TIME", default_value = "10s")]
    pub ttl: Span,
    /// How long to wait for the lock [default: no limit].
    #[arg(long, value_name = "TIME")]
    pub wait: Option<Span>,
    /// Text to store in the key.
    #[arg(long, value_name = "TEXT")]
    pub owner: Option<String>,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}
