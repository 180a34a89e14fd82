//! `annulus user add|list|grant|revoke|rotate|secret|drop` and `annulus invite`: who may use the cluster.
//!
//! Invariant: a secret is generated here or read from a file, and is sent to no node; the cluster gets its hash.

pub(super) mod secret_file;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use annulus_net::client::pem::PemFile;
use annulus_net::hex;
use annulus_net::login::Login;
use annulus_node::commands::{
    AdminRequest, GuardedDrop, Named, PermissionChange, Renewal, UserAdd, UserRotate,
};
use annulus_node::metadata::users::{OPERATOR, SecretHash};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cli::admin::warn_of_stalled_feeds;
use crate::cli::arguments::{
    InviteArguments, ListArguments, PermissionArguments, PermissionFlags, Server, UserAddArguments,
    UserArguments, UserCommand, UserDropArguments, UserRotateArguments,
};
use crate::cli::login::are_local;
use crate::cli::output::{
    Output, Table, confirm, finish, is_interactive, print_error, print_notice,
};
use crate::cli::{Cause, Exit, Failure, Outcome, remote};
use crate::cluster_key::random_bytes;

/// Most addresses in a login.
const ADDRESSES_MAX: usize = 5;

pub(super) fn run(arguments: UserArguments) -> Outcome {
    match arguments.command {
        UserCommand::Add(user) => add(&user),
        UserCommand::List(only) => list(&only),
        UserCommand::Grant(user) => change_permissions(&user, AdminRequest::UserGrant),
        UserCommand::Revoke(user) => change_permissions(&user.permissions, |change| {
            AdminRequest::UserRevoke(PermissionChange { force: user.force, ..change })
        }),
        UserCommand::Rotate(user) => rotate(&user),
        UserCommand::Secret(login) => print_secret(&login.file),
        UserCommand::Drop(user) => drop_user(&user),
    }
}

fn rotate(user: &UserRotateArguments) -> Outcome {
    let (name, old_for_ms) = (user.name.clone(), user.old_for.as_millis());
    let for_ms = user.valid_for.map(|span| span.as_millis());
    if for_ms == Some(0) {
        return Err(Failure::usage("--for must be at least 1ms; use --no-expiry for no limit"));
    }
    let rotate = |secret_sha256| match for_ms.or(user.no_expiry.then_some(0)) {
        None => {
            AdminRequest::UserRotate(UserRotate { name, secret_sha256, old_for_ms, until_us: 0 })
        }
        Some(for_ms) => {
            let mut renewal = Renewal::default();
            (renewal.name, renewal.secret_sha256) = (name, secret_sha256);
            (renewal.old_for_ms, renewal.for_ms, renewal.keep_admin) =
                (old_for_ms, for_ms, !user.force);
            AdminRequest::UserRenew(renewal)
        }
    };
    let (login, reply) = make(&user.name, user.secret_file.as_deref(), &user.server, rotate)?;
    match reply["changed"] == false {
        true => print_error(&format!("{} already has this secret; nothing changed", user.name)),
        false => print_notice(&format!("the old login expires in at most {}", user.old_for)),
    }
    if let Some(expiry) = reply["expires_unix_ms"].as_u64() {
        print_notice(&format!("the new login expires at {}", date(expiry)));
    }
    print(&login, &reply, user.server.json)
}

fn print_secret(file: &Path) -> Outcome {
    let text = secret_file::text_of(file).map_err(|error| Failure::usage(error.message(file)))?;
    let login: Login =
        text.parse().map_err(|what| Failure::usage(format!("{}: {what}", file.display())))?;
    let mut output = Output::stdout();
    let printed = writeln!(output, "{}", hex::encode(&login.secret));
    finish(output, printed)?;
    Ok(Exit::Success)
}

fn drop_user(arguments: &UserDropArguments) -> Outcome {
    let name = &arguments.user.name;
    let (server, login) = remote::logged_in(&arguments.user.server)?;
    let is_operator = login.as_ref().is_some_and(|login| login.name == OPERATOR);
    let client = remote::connect_as(&server, remote::TIMEOUT_LONG, login)?;
    let unguarded =
        || remote::command_by(&client, &AdminRequest::UserDrop(Named { name: name.clone() }));
    let mut guarded = GuardedDrop::default();
    (guarded.name, guarded.keep_admin) = (name.clone(), !arguments.force);
    let guarded = AdminRequest::UserDropGuarded(guarded);
    let reply: Value = match remote::command_by(&client, &guarded) {
        // A node of an earlier release does not have the check.
        Err(failure) if failure.cause == Cause::UnknownArgument => unguarded()?,
        // The operator keeps all permissions, and earlier scripts rely on this drop.
        Err(failure) if is_operator && failure.cause == Cause::LastAdministrator => {
            print_error(&format!(
                "{name} is the last administrator; without that user, only `{OPERATOR}` has permanent \
                 access to administer the cluster"
            ));
            if is_interactive() && !confirm(&format!("Drop {name}?")) {
                return Err(Failure::new(Exit::NotStarted, "cancelled; nothing was changed"));
            }
            unguarded()?
        }
        reply => reply?,
    };
    print_notice(&format!("dropped user {name}; its connections close within a second"));
    if reply["was_last_user"] == true {
        print_error(
            "this was the last user: nodes on loopback or with insecure-public now accept clients \
             without a login",
        );
    }
    if server.json {
        let mut output = Output::stdout();
        let printed = output.json(&reply);
        finish(output, printed).map_err(Failure::after_change)?;
    }
    Ok(Exit::Success)
}

/// The protocol's names for the namespaces of `--read`, `--write` and `--govern`.
fn namespace_permissions(namespaces: [&[String]; 3]) -> BTreeMap<String, Vec<String>> {
    let mut permissions: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (permission, names) in ["read", "write", "admin"].into_iter().zip(namespaces) {
        for name in names {
            permissions.entry(name.clone()).or_default().push(permission.to_owned());
        }
    }
    permissions
}

/// The protocol's names for `--observe`, `--join` and `--admin`.
fn cluster_permissions(flags: [bool; 3]) -> Vec<String> {
    let named = ["observe", "join", "admin"].into_iter().zip(flags);
    named.filter(|(_, is_set)| *is_set).map(|(name, _)| name.to_owned()).collect()
}

/// Sends a grant or a revoke, and prints the user's resulting permissions.
fn change_permissions(
    user: &PermissionArguments,
    command: impl FnOnce(PermissionChange) -> AdminRequest,
) -> Outcome {
    let PermissionFlags { read, write, govern, observe, join, admin } = &user.granted;
    let namespaces = namespace_permissions([read, write, govern]);
    let cluster = cluster_permissions([*observe, *join, *admin]);
    if namespaces.is_empty() && cluster.is_empty() {
        return Err(Failure::usage(
            "no permission given; specify at least one, for example --read default --write \
             default",
        ));
    }
    let change = PermissionChange { name: user.name.clone(), cluster, namespaces, force: false };
    let reply: Value = remote::command(&user.server, &command(change))?;
    if reply["changed"] == false {
        print_error(&format!("the permissions of {} are unchanged", user.name));
    }
    let mut output = Output::stdout();
    let printed = match user.server.json {
        true => output.json(&reply),
        false => {
            let row = remote::parse(&reply.to_string()).map_err(Failure::after_change)?;
            print_rows(&mut output, vec![row], true)
        }
    };
    finish(output, printed).map_err(Failure::after_change)?;
    Ok(Exit::Success)
}

fn add(user: &UserAddArguments) -> Outcome {
    let PermissionFlags { read, write, govern, observe, join, admin } = &user.granted;
    let namespaces = namespace_permissions([read, write, govern]);
    let cluster = cluster_permissions([*observe, *join, *admin]);
    if namespaces.is_empty() && cluster.is_empty() {
        let what =
            "a user needs at least one permission, for example --read default --write default";
        return Err(Failure::usage(what));
    }
    let for_ms = user.valid_for.map_or(0, |span| span.as_millis());
    let add = |secret_sha256| {
        let name = user.name.clone();
        AdminRequest::UserAdd(UserAdd {
            name,
            secret_sha256,
            cluster,
            namespaces,
            for_ms,
            added_us: 0,
        })
    };
    let (login, reply) = match &user.certificate {
        None => make(&user.name, user.secret_file.as_deref(), &user.server, add)
            .map(|(login, reply)| (Some(login), reply))?,
        Some(file) => {
            let command: AdminRequest = add(hex::encode(&key_of(file)?));
            (None, remote::command(&user.server, &command)?)
        }
    };
    if reply["changed"] == false {
        print_error(&format!("user {} already exists; nothing changed", user.name));
    } else if reply["users"] == 1 {
        print_error(
            "this is the first user. A cluster with users accepts no client without a login. To log \
             in with all permissions, run `annulus login --data-dir DIR` on a node",
        );
    }
    match login {
        Some(login) => print(&login, &reply, user.server.json),
        None => Ok(Exit::Success),
    }
}

/// Fingerprint of the first certificate in a PEM file.
fn key_of(file: &Path) -> Result<[u8; 32], Failure> {
    let failed = |what: &dyn std::fmt::Display| {
        Failure::usage(format!("--certificate: {}: {what}", file.display()))
    };
    let found = PemFile::read(file).and_then(|file| file.certificates());
    annulus_net::tls::fingerprint(&found.map_err(|error| failed(&error))?[0])
        .ok_or_else(|| failed(&"not a valid certificate"))
}

/// `annulus invite`: a user who can add a node, and nothing else, for a while.
pub(super) fn invite(arguments: &InviteArguments) -> Outcome {
    let number: [u8; 4] = random_bytes().map_err(|error| Failure::usage(error.to_string()))?;
    let name = format!("invitation-{}", hex::encode(&number));
    let add = |secret_sha256| {
        let (name, cluster) = (name.clone(), vec!["join".to_owned()]);
        let (for_ms, namespaces) = (arguments.valid_for.as_millis(), BTreeMap::new());
        AdminRequest::UserAdd(UserAdd {
            name,
            secret_sha256,
            cluster,
            namespaces,
            for_ms,
            added_us: 0,
        })
    };
    let (login, reply) = make(&name, None, &arguments.server, add)?;
    print_error(&format!(
        "this invitation is valid for {} and gives access to the whole cluster; treat it as a \
         secret. To revoke it, run `annulus user drop {name}`",
        arguments.valid_for
    ));
    warn_of_stalled_feeds(&arguments.server, None);
    print(&login, &reply, arguments.server.json)
}

/// Generates or reads a secret, sends the command for its hash, and returns the login with the reply.
fn make(
    name: &str,
    secret_file: Option<&Path>,
    server: &Server,
    command: impl FnOnce(String) -> AdminRequest,
) -> Result<(Login, Value), Failure> {
    let secret = match secret_file {
        None => random_bytes().map_err(|error| Failure::usage(error.to_string()))?,
        Some(file) => secret_file::read(file)
            .map_err(|error| Failure::usage(format!("--secret-file: {}", error.message(file))))?,
    };
    let command = command(hex::encode(&SecretHash::of(&secret).0));
    let client = remote::connect(server, remote::TIMEOUT_LONG)?;
    let reply: Value = remote::command_by(&client, &command)?;
    let nodes = client.welcome().map(|welcome| welcome.nodes.clone()).unwrap_or_default();
    let announced = nodes.into_iter().map(|node| node.address).collect();
    let addresses = login_addresses(announced, remote::addresses(&server.addr)?);
    let authority = reply["ca"].as_str().and_then(hex::decode).filter(|_| !are_local(&addresses));
    Ok((Login { name: name.to_owned(), secret, addresses, authority }, reply))
}

/// Where to use a login: the addresses that the command was given, unless they are good on this host only, and those
/// that the nodes announce.
pub(super) fn login_addresses(announced: Vec<String>, given: Vec<String>) -> Vec<String> {
    let is_for_all = !are_local(&given) || announced.is_empty() || are_local(&announced);
    let mut all: Vec<String> = if is_for_all { given } else { Vec::new() };
    for address in announced {
        if all.len() < ADDRESSES_MAX && !address.is_empty() && !all.contains(&address) {
            all.push(address);
        }
    }
    all
}

/// Prints the login, which the cluster cannot show again.
fn print(login: &Login, reply: &Value, as_json: bool) -> Outcome {
    let mut output = Output::stdout();
    let printed = match as_json {
        true => output.json(&json!({ "name": login.name, "login": login.to_text(), "changed": reply["changed"] != false })),
        false => writeln!(output, "{}", login.to_text()),
    };
    finish(output, printed).map_err(Failure::after_change)?;
    Ok(Exit::Success)
}

#[derive(Deserialize)]
struct Row {
    name: String,
    cluster: Vec<String>,
    namespaces: BTreeMap<String, Vec<String>>,
    secrets: usize,
    expires_unix_ms: Option<u64>,
}

fn date(unix_ms: u64) -> String {
    // RFC 3339 ends with the year 9999.
    let seconds = Duration::from_secs((unix_ms / 1000).min(253_402_300_799));
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + seconds).to_string()
}

fn list(arguments: &ListArguments) -> Outcome {
    #[derive(Deserialize)]
    struct Reply {
        users: Vec<Row>,
    }
    let reply: Value = remote::command(&arguments.server, &AdminRequest::UserList)?;
    let mut output = Output::stdout();
    if arguments.server.json {
        let printed = output.json(&reply);
        finish(output, printed)?;
        return Ok(Exit::Success);
    }
    let reply: Reply = remote::parse(&reply.to_string())?;
    let printed = print_rows(&mut output, reply.users, arguments.wide);
    finish(output, printed)?;
    Ok(Exit::Success)
}

fn print_rows(output: &mut Output, users: Vec<Row>, wide: bool) -> std::io::Result<()> {
    let shows_expiry = users.iter().any(|row| row.expires_unix_ms.is_some());
    let cells = |row: Row| {
        let on = |(name, rights): (&String, &Vec<String>)| {
            // The protocol's name for `--govern` is `admin`.
            let flags = rights.iter().map(|it| if it == "admin" { "govern" } else { it.as_str() });
            format!("{name}: {}", flags.collect::<Vec<_>>().join(", "))
        };
        let namespaces: Vec<String> = row.namespaces.iter().map(on).collect();
        let none = |text: String| if text.is_empty() { "-".to_owned() } else { text };
        let (cluster, secrets) = (none(row.cluster.join(", ")), row.secrets.to_string());
        let mut cells = vec![row.name, cluster, none(namespaces.join("; ")), secrets];
        cells.extend(shows_expiry.then(|| none(row.expires_unix_ms.map(date).unwrap_or_default())));
        cells
    };
    let rows: Vec<Vec<String>> = users.into_iter().map(cells).collect();
    let mut header = vec!["NAME", "CLUSTER", "NAMESPACES", "SECRETS"];
    header.extend(shows_expiry.then_some("EXPIRES"));
    let least = &["SECRETS", "CLUSTER"];
    output.table_to_fit(&Table { header: &header, rows, least, wide })
}
