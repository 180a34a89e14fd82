//! Arguments of `annulus changes`.

use std::ffi::OsString;

use annulus_net::client::Cursor;
use clap::Args;

use crate::common::{InNamespace, Server};

#[derive(Debug, Args)]
pub struct ChangesArguments {
    /// Print only the changes after this cursor [default: a full copy].
    #[arg(long, value_name = "CURSOR")]
    pub since: Option<Cursor>,
    /// Keep running, and print further changes as they happen.
    #[arg(long)]
    pub follow: bool,
    /// Print only the keys that begin with this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub prefix: OsString,
    /// Do not wait for nodes that have crashed or are unreachable. Cursors then name the nodes whose writes may be missing.
    #[arg(long)]
    pub allow_missing_nodes: bool,
    /// Print a delete when a key expires, and omit the puts that only renew a TTL.
    #[arg(long)]
    pub expiry: bool,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}
