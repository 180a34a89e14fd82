//! Arguments of the commands that manage users, logins and certificates.

use std::path::PathBuf;

use annulus_node::units::Span;
use clap::{Args, Subcommand};

use crate::common::{ListArguments, NameArguments, Server};

#[derive(Debug, Args)]
pub struct UserArguments {
    #[command(subcommand)]
    pub command: UserCommand,
}

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user and print its login.
    #[command(after_help = "Examples:\n  \
        annulus user add shop --read prices --write carts,orders\n  \
        annulus user add monitor --observe\n  \
        annulus user add ann --admin\n  \
        annulus user add shop --read prices --secret-file shop.secret\n\n\
        Save the login: it cannot be shown again. With --secret-file or --certificate, repeating \
        the command succeeds and changes nothing.")]
    Add(UserAddArguments),
    /// List all users and their permissions.
    #[command(after_help = "Example:\n  \
        annulus user list --json")]
    List(ListArguments),
    /// Replace a user's secret and print the new login, which keeps the expiry of the old one.
    #[command(after_help = "Example:\n  \
        annulus user rotate shop > login.txt")]
    Rotate(UserRotateArguments),
    /// Print the secret of a login, which Redis clients and Prometheus use as the password.
    #[command(after_help = "Example:\n  \
        annulus user secret web.login > web.secret\n\n\
        The command contacts no node.")]
    Secret(UserSecretArguments),
    /// Add permissions to a user. The login does not change.
    #[command(after_help = "Example:\n  \
        annulus user grant shop --read orders --write orders")]
    Grant(PermissionArguments),
    /// Remove permissions from a user. The login does not change.
    #[command(after_help = "Example:\n  \
        annulus user revoke shop --write orders\n\n\
        The change also applies to open connections. Revoking `*` keeps permissions that were \
        granted on individual namespaces.")]
    Revoke(UserRevokeArguments),
    /// Remove a user and close its connections.
    #[command(after_help = "Example:\n  \
        annulus user drop shop")]
    Drop(UserDropArguments),
}

#[derive(Debug, Args)]
pub struct UserAddArguments {
    /// Name of the user.
    pub name: String,
    #[command(flatten)]
    pub granted: PermissionFlags,
    /// Authenticate the user with the client certificate in this PEM file instead of a secret.
    #[arg(long, value_name = "FILE")]
    pub certificate: Option<PathBuf>,
    /// Read the secret from this file instead of generating it; `-` for standard input. The file
    /// contains 40 random hexadecimal digits (`openssl rand -hex 20`) or a login.
    #[arg(long, value_name = "FILE", conflicts_with = "certificate")]
    pub secret_file: Option<PathBuf>,
    /// How long the login is valid [default: until it is rotated].
    #[arg(long = "for", value_name = "TIME")]
    pub valid_for: Option<Span>,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct PermissionFlags {
    /// Permission to read in these namespaces; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub read: Vec<String>,
    /// Permission to write and delete in these namespaces; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub write: Vec<String>,
    /// Permission to change, truncate and drop these namespaces; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub govern: Vec<String>,
    /// Permission to see status, placement and counters.
    #[arg(long)]
    pub observe: bool,
    /// Permission to add a node.
    #[arg(long)]
    pub join: bool,
    /// Permission to do everything, including managing users.
    #[arg(long)]
    pub admin: bool,
}

#[derive(Debug, Args)]
pub struct UserSecretArguments {
    /// File with the login that `annulus user add` printed; `-` for standard input.
    #[arg(default_value = "-")]
    pub file: PathBuf,
}

#[derive(Debug, Args)]
pub struct PermissionArguments {
    /// Name of the user.
    pub name: String,
    #[command(flatten)]
    pub granted: PermissionFlags,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct UserRevokeArguments {
    /// Revoke --admin even from the last administrator.
    #[arg(long, requires = "admin")]
    pub force: bool,
    #[command(flatten)]
    pub permissions: PermissionArguments,
}

#[derive(Debug, Args)]
pub struct UserRotateArguments {
    /// Name of the user.
    pub name: String,
    /// How long the old login stays valid.
    #[arg(long, value_name = "TIME", default_value = "24h")]
    pub old_for: Span,
    /// Read the new secret from this file, as for `user add`.
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// How long the new login is valid [default: until the old one would have expired].
    #[arg(long = "for", value_name = "TIME")]
    pub valid_for: Option<Span>,
    /// The new login never expires.
    #[arg(long, conflicts_with = "valid_for")]
    pub no_expiry: bool,
    /// Apply --for even to the last administrator.
    #[arg(long, requires = "valid_for")]
    pub force: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct UserDropArguments {
    /// Drop even the last administrator.
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub user: NameArguments,
}

#[derive(Debug, Args)]
pub struct InviteArguments {
    /// How long the invitation is valid.
    #[arg(long = "for", value_name = "TIME", default_value = "1h")]
    pub valid_for: Span,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct CertArguments {
    #[command(subcommand)]
    pub command: CertCommand,
}

#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Print the certificate of the cluster's certificate authority (CA) in PEM format.
    #[command(after_help = "Examples:\n  \
        annulus cert ca > ca.pem\n  \
        curl --cacert ca.pem https://db1:7303/ready")]
    Ca(Server),
    /// Replace the cluster secret, from which the CA is derived.
    #[command(after_help = "Examples:\n  \
        annulus cert rotate\n  \
        annulus cert rotate --revoke\n\n\
        Without --revoke, nodes and logins that use the old CA are accepted until the next \
        rotation. That next rotation locks them out, so it requires a confirmation or --yes.\n\n\
        Use --revoke if a node, a copy of its data directory or an invitation is compromised. \
        First stop or isolate any compromised node. Backups do not contain the cluster secret, so a leaked backup does \
        not require a rotation.")]
    Rotate(CertRotateArguments),
    /// Print the current cluster secret, in the format of `cluster-secret-file`.
    #[command(after_help = "Example:\n  \
        annulus cert secret --data-dir annulus-data > cluster-secret\n\n\
        After `annulus cert rotate`, use it to update the file, so that new nodes can still join. \
        The secret gives access to the whole cluster.")]
    Secret {
        /// Data directory of a local node.
        #[arg(long, env = "ANNULUS_DATA_DIR", value_name = "DIR", value_parser = crate::common::primary_dir())]
        data_dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct CertRotateArguments {
    /// Stop accepting the old secret immediately, and end all invitations. A node that is down during the rotation must be
    /// removed (`annulus replace`) and added again as a new node. Clients on other hosts need new
    /// logins (`annulus user rotate`).
    #[arg(long)]
    pub revoke: bool,
    /// Do not ask for confirmation before clients are locked out.
    #[arg(long, short, alias = "force")]
    pub yes: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct LoginArguments {
    /// Log in as `operator`, who has all permissions, using the data directory of a local node.
    #[arg(long, value_name = "DIR", value_parser = crate::common::primary_dir())]
    pub data_dir: Option<PathBuf>,
    /// Log in as `operator`, using the file that the nodes have as `cluster-secret-file`.
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    pub cluster_secret_file: Option<PathBuf>,
    #[command(flatten)]
    pub server: Server,
}
