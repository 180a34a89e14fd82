//! The arguments that several commands share.

use std::path::PathBuf;

use annulus_config::LISTEN_DEFAULT;
use annulus_node::units::Span;
use clap::Args;

/// The node to connect to, and the timeout.
#[derive(Clone, Debug, Args)]
pub struct Server {
    /// Addresses of nodes. The first node that replies is used.
    #[arg(long, env = "ANNULUS_ADDR", value_name = "H:P,...", value_delimiter = ',',
        default_value = LISTEN_DEFAULT)]
    pub addr: Vec<String>,
    /// Timeout of each request [default: 1s for put, get, del and login; 30s for other commands].
    #[arg(long, env = "ANNULUS_TIMEOUT", value_name = "TIME")]
    pub timeout: Option<Span>,
    /// Connect with TLS, and trust the certificate authorities in this PEM file.
    #[arg(long, env = "ANNULUS_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Print the result as JSON.
    #[arg(long)]
    pub json: bool,
}

/// The namespace of a command.
#[derive(Clone, Debug, Args)]
pub struct InNamespace {
    /// Namespace of the keys.
    #[arg(long, env = "ANNULUS_NS", value_name = "NAME", default_value = "default")]
    pub ns: String,
}

/// An option value that cannot be parsed. Clap prints the option and the value before this message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {0}")]
pub struct Expected(pub &'static str);

#[derive(Debug, Args)]
pub struct ListArguments {
    /// Show all columns, even if the terminal is too narrow.
    #[arg(long)]
    pub wide: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct NameArguments {
    /// Name to remove, as the `list` subcommand shows it.
    pub name: String,
    #[command(flatten)]
    pub server: Server,
}

/// Parses a node's `data-dir`, which may be a list, into the directory from which a tool reads the node's files.
pub(crate) fn primary_dir() -> impl clap::builder::TypedValueParser<Value = std::path::PathBuf> {
    use clap::builder::{PathBufValueParser, TypedValueParser as _};
    PathBufValueParser::new().map(|value| annulus_config::data_dirs::primary(&value))
}
