//! `annulus login` and `logout`: keep a login for later commands, and make that of the operator.
//!
//! Invariant: a login comes from standard input, the environment or a file that only its owner can read, never from
//! an argument, which every user of the host can see. A kept login is used for its own addresses only.

use std::io::{IsTerminal as _, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};
use std::time::Duration;

use annulus_config::internal::shard_dir_name;
use annulus_engine::identity::{self, Identity};
use annulus_net::address;
use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use annulus_net::client::BlockingClient;
use annulus_net::login::Login;
use annulus_node::commands::{AdminRequest, NodeState, StatusReply};
use annulus_node::metadata::authority::Authority;
use annulus_node::metadata::namespaces::Schema;
use annulus_node::metadata::users::operators;

use crate::cli::arguments::{LoginArguments, Server};
use crate::cli::output::{print_error, print_notice};
use crate::cli::user::secret_file::read_text;
use crate::cli::{Exit, Failure, Outcome, remote, user_file};
use crate::cluster_key::read_secret;
use crate::inspect::files::{Files, now};
use annulus_config::cluster_secret;

/// Variable with a login.
pub(crate) const VARIABLE: &str = "ANNULUS_LOGIN";
/// How long a login waits for the status, which takes a second while a node does not respond.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// See [`use_for_process`].
static PROCESS_LOGIN: OnceLock<Login> = OnceLock::new();

pub(super) fn run(arguments: LoginArguments) -> Outcome {
    let login = match (&arguments.data_dir, &arguments.cluster_secret_file) {
        (Some(dir), _) => operator_of(dir, remote::addresses(&arguments.server.addr)?)?,
        (None, Some(file)) => operator_of_file(file)?,
        (None, None) => from_input()?,
    };
    // Tried before it is kept.
    let addresses = match login.addresses.is_empty() {
        true => arguments.server.addr.clone(),
        false => login.addresses.clone(),
    };
    let login = Login { addresses: remote::addresses(&addresses)?, ..login };
    let server = Server { addr: login.addresses.clone(), ..arguments.server };
    let client = remote::connect_as(&server, remote::TIMEOUT_SHORT, Some(login.clone()))?;
    if let Some(dir) = &arguments.data_dir {
        check_membership(dir, &client)?;
    }
    let path = login_path().ok_or_else(|| {
        Failure::usage(format!(
            "cannot save the login: HOME is not set; set {VARIABLE} to the login instead"
        ))
    })?;
    let failed = |error: std::io::Error| Failure::usage(format!("{}: {error}", path.display()));
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(failed)?;
    }
    let replaced = saved().ok().flatten().filter(|it| !is_for(it, &login.addresses));
    let mut options = std::fs::OpenOptions::new();
    let options = options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&path).map_err(failed)?;
    let private = std::fs::Permissions::from_mode(0o600);
    let written =
        file.set_permissions(private).and_then(|()| writeln!(file, "{}", login.to_text()));
    written.map_err(failed)?;
    let (name, addresses) = (&login.name, login.addresses.join(", "));
    print_notice(&format!("logged in to {addresses} as {name}"));
    if let Some(Login { addresses, .. }) = replaced {
        print_notice(&format!(
            "this replaces the saved login for {}; to use several clusters, set {VARIABLE}",
            addresses.join(", ")
        ));
    }
    Ok(Exit::Success)
}

pub(super) fn logout() -> Outcome {
    match login_path().map(|path| (std::fs::remove_file(&path), path)) {
        Some((Ok(()), _)) => print_notice("logged out"),
        Some((Err(error), path)) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(Failure::usage(format!("cannot delete {}: {error}", path.display())));
        }
        _ => print_notice("no login is saved"),
    }
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    if let Some(name) = [VARIABLE, cluster_secret::VARIABLE].into_iter().find(is_set) {
        print_error(&format!("{name} is set, so commands still log in with it"));
    }
    Ok(Exit::Success)
}

/// Makes all later requests of this process use the login.
pub(super) fn use_for_process(login: Login) {
    PROCESS_LOGIN.get_or_init(|| login);
}

/// The login of `operator` that follows from a `cluster-secret-file`.
fn operator_of_file(file: &Path) -> Result<Login, Failure> {
    let secret = cluster_secret::read(file).map_err(|error| Failure::usage(error.to_string()))?;
    cluster_secret::operator(&secret, Vec::new()).map_err(|error| Failure::usage(error.to_string()))
}

fn no_data_directory(dir: &Path) -> Failure {
    Failure::usage(format!(
        "{} is not the data directory of a node; if a new node is waiting there, run `annulus init` first",
        dir.display()
    ))
}

/// The schema in the data directory of a node that was not removed.
pub(super) fn schema_of(dir: &Path) -> Result<Schema, Failure> {
    let schema =
        now(Schema::load(&Files, dir)).map_err(|error| Failure::usage(error.to_string()))?;
    let schema = schema.ok_or_else(|| no_data_directory(dir))?;
    if let Some(node) = node_of(dir)
        && schema.map().is_some_and(|map| map.is_removed(annulus_cluster::NodeId(node)))
    {
        return Err(removed(dir, node));
    }
    Ok(schema)
}

/// Whether the data directory records that its node has left the cluster, and was not removed by force.
pub(super) fn has_handed_over(dir: &Path, node: u32) -> bool {
    let node = annulus_cluster::NodeId(node);
    now(Schema::load(&Files, dir)).ok().flatten().is_some_and(|schema| {
        schema.map().is_some_and(|map| map.is_removed(node))
            && !schema.forced_removals().contains(&node)
    })
}

/// The login of the user who always exists, in the cluster of this data directory.
pub(super) fn operator_of(dir: &Path, addresses: Vec<String>) -> Result<Login, Failure> {
    let contexts =
        read_secret(dir).map_err(Failure::usage)?.ok_or_else(|| no_data_directory(dir))?;
    let schema = schema_of(dir)?;
    let login = operators(schema.secrets(), contexts).swap_remove(0);
    let authority = match schema.secrets().first() {
        // Also for a node on this host: other nodes need it.
        Some(secret) => {
            let fingerprint = Authority::of(secret).and_then(|it| it.fingerprint());
            Some(fingerprint.map_err(|error| Failure::usage(error.to_string()))?)
        }
        None => None,
    };
    Ok(Login { addresses, authority, ..login })
}

/// The ID of the node that a data directory belongs to.
pub(super) fn node_of(dir: &Path) -> Option<u32> {
    let bytes = std::fs::read(dir.join(shard_dir_name(0)).join(identity::FILE_NAME)).ok()?;
    Identity::copies(&bytes).into_iter().find_map(Result::ok).map(|identity| identity.node.0)
}

/// Refuses the directory of a node that was removed while it was down, and so could not erase the cluster secret. This
/// prevents a mistake; only a revocation stops somebody who reads the secret by other means.
fn check_membership(dir: &Path, client: &BlockingClient) -> Result<(), Failure> {
    // The operator must be able to log in to a cluster that is too broken to report its status.
    let status = client.admin(AdminRequest::Status.name(), "{}", Some(STATUS_TIMEOUT)).ok();
    let status = status.and_then(|json| remote::parse::<StatusReply>(&json).ok());
    let (Some(node), Some(status)) = (node_of(dir), status) else { return Ok(()) };
    match status.nodes.iter().any(|row| row.id == node && row.state() != NodeState::Replaced) {
        true => Ok(()),
        false => Err(removed(dir, node)),
    }
}

fn removed(dir: &Path, node: u32) -> Failure {
    Failure::new(
        Exit::NotStarted,
        format!(
            "cannot log in: {} belongs to node {node}, which was removed from the cluster; use the \
             directory of a current node. Delete this directory, and run `annulus cert rotate \
             --revoke` if others could have read it",
            dir.display()
        ),
    )
}

/// Whether all these addresses are on this host, where TLS protects nothing.
pub(crate) fn are_local(addresses: &[String]) -> bool {
    addresses.iter().all(|address| {
        let host = address::split(address).map_or(address.as_str(), |(host, _)| host);
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host == "localhost" || ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
    })
}

fn from_input() -> Result<Login, Failure> {
    if std::io::stdin().is_terminal() {
        print_notice(
            "paste the login that `annulus user add` printed, then press Enter and Ctrl-D:",
        );
    }
    let text = read_text(std::io::stdin().lock())
        .map_err(|error| Failure::usage(format!("cannot read standard input: {error}")))?;
    text.parse().map_err(Failure::usage)
}

/// The file of the kept login.
fn login_path() -> Option<PathBuf> {
    user_file("XDG_CONFIG_HOME", ".config", "login")
}

/// The login for these addresses: that of the environment, else the kept one if it is for one of them, else that of
/// the cluster secret in the environment.
pub(crate) fn of(addresses: &[String]) -> Result<Option<Login>, Failure> {
    if let Some(login) = PROCESS_LOGIN.get() {
        return Ok(Some(login.clone()));
    }
    if let Some(text) = std::env::var_os(VARIABLE).filter(|text| !text.is_empty()) {
        let text = text.to_string_lossy();
        let login = text.parse().map_err(|what| Failure::usage(format!("{VARIABLE}: {what}")));
        return login.map(Some);
    }
    let file = std::env::var_os(cluster_secret::VARIABLE).filter(|file| !file.is_empty());
    let login = match (saved()?.filter(|it| is_for(it, addresses)), file) {
        (None, Some(file)) => Some(operator_of_file(Path::new(&file))?),
        (Some(saved), Some(file)) => {
            warn_of_override(&saved, Path::new(&file));
            Some(saved)
        }
        (saved, None) => saved,
    };
    // The variable is empty after a failed `$(cat FILE)`, and the other login may have more permissions.
    if let Some(login) = login.as_ref().filter(|_| std::env::var_os(VARIABLE).is_some()) {
        static WARNED: Once = Once::new();
        let warning = format!("warning: {VARIABLE} is empty; logging in as `{}`", login.name);
        WARNED.call_once(|| print_error(&warning));
    }
    Ok(login)
}

/// Warns once if the saved login differs from that of the secret file, as it does after a rotation.
fn warn_of_override(saved: &Login, file: &Path) {
    static CHECKED: Once = Once::new();
    CHECKED.call_once(|| {
        if operator_of_file(file).is_ok_and(|it| it.name != saved.name || it.secret != saved.secret) {
            print_error(&format!(
                "warning: the saved login of `{}` overrides {}; to use that file, run `annulus logout`",
                saved.name,
                cluster_secret::VARIABLE
            ));
        }
    });
}

/// The kept login, whichever addresses it is for.
pub(super) fn saved() -> Result<Option<Login>, Failure> {
    let Some(path) = login_path() else { return Ok(None) };
    let text =
        std::fs::File::open(&path).and_then(|file| bounded::read_text(file, SMALL_FILE_SIZE_MAX));
    let Ok(text) = text else { return Ok(None) };
    let login: Login = text.parse().map_err(|what| {
        Failure::usage(format!(
            "{}: {what}; run `annulus login` to replace the saved login",
            path.display()
        ))
    })?;
    Ok(Some(login))
}

fn is_for(login: &Login, addresses: &[String]) -> bool {
    addresses.iter().any(|address| login.addresses.contains(address))
}
