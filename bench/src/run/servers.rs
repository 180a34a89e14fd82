//! Finds the servers of a run from its flags, and decides how keys are routed to them.

use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;

use annulus_net::address;
use annulus_net::client::{Access, Login, Tls};
use annulus_tuning::terminal::path_option_text;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

use super::args::{LoginSource, threads};
use super::{Failed, RunArgs, RunCommand, Workload, usage_error};
use crate::annulus::{Levels, Plan, Route, discover_as, login};
use crate::backend::Backend;
use crate::items::ItemLayout;
use crate::keys::write_key;
use crate::load::driver::Driver;
use crate::terminal::print_message;

/// Most keys that are examined to find one for each shard or node.
const KEY_SAMPLES_MAX: u64 = 100_000;

/// Kind of server.
#[derive(Clone, Debug)]
pub(super) enum Driven {
    Annulus(Plan),
    /// Annulus, through its Rust driver.
    Driver(Box<Driver>),
    Redis,
    SortedSets(ItemLayout),
    /// With the number of replicas that must confirm a write.
    WaitingRedis(u8),
    Memcached,
    /// With the scheme of its HTTP requests.
    Etcd(&'static str),
}

/// The first address of the name at which a server listens, or else its first address.
pub(super) fn resolve(text: &str) -> Result<SocketAddr, Failed> {
    let all: Vec<SocketAddr> = text.to_socket_addrs().into_iter().flatten().collect();
    let listens = |address: &&SocketAddr| {
        all.len() > 1
            && TcpStream::connect_timeout(address, std::time::Duration::from_secs(1)).is_ok()
    };
    let found = all.iter().find(listens).or(all.first()).copied();
    found.ok_or_else(|| usage_error(format!("invalid address `{text}`: expected HOST:PORT")))
}

/// The servers of a run.
#[derive(Debug)]
pub(super) struct Servers {
    /// Their name in the report.
    pub(super) name: String,
    pub(super) addresses: Vec<SocketAddr>,
    /// TLS, with the name that each one's certificate must have.
    pub(super) tls: Option<(Tls, Vec<String>)>,
    pub(super) driven: Driven,
    /// Present for Annulus.
    pub(super) backend: Option<Backend>,
}

pub(super) fn find(command: &RunCommand) -> Result<Servers, Failed> {
    let login = match &command.login {
        LoginSource::Environment => {
            login().map_err(|what| usage_error(format!("ANNULUS_LOGIN: {what}")))?
        }
        LoginSource::Given(login) => login.clone(),
    };
    match &command.base.target {
        Some(target) => find_other(command, target),
        None => find_annulus(command, login),
    }
}

fn with_hosts(tls: Tls, addresses: &[impl AsRef<str>]) -> (Tls, Vec<String>) {
    let host = |text: &str| address::split(text).map_or(text, |(host, _)| host).to_owned();
    (tls, addresses.iter().map(|text| host(text.as_ref())).collect())
}

fn ca_error(file: &Path, error: &dyn std::fmt::Display) -> Failed {
    usage_error(format!("--tls-ca: {}: {error}", path_option_text("tls_ca", file)))
}

fn other_tls(args: &RunArgs, protocols: &[&[u8]]) -> Result<Tls, Failed> {
    let file = args.tls_ca.as_ref();
    let file = file.ok_or_else(|| usage_error("a target with TLS requires --tls-ca"))?;
    other_tls_config(file, protocols).map(Tls::from)
}

/// TLS for another database, which may lack TLS 1.3. `protocols` are offered in the handshake (ALPN).
pub(crate) fn other_tls_config(
    file: &Path,
    protocols: &[&[u8]],
) -> Result<Arc<ClientConfig>, Failed> {
    let mut roots = RootCertStore::empty();
    let found = CertificateDer::pem_file_iter(file).map_err(|error| ca_error(file, &error))?;
    if roots.add_parsable_certificates(found.flatten()).0 == 0 {
        return Err(ca_error(file, &"the file contains no valid certificate"));
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder =
        builder.with_safe_default_protocol_versions().map_err(|error| ca_error(file, &error))?;
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    Ok(Arc::new(config))
}

fn find_other(command: &RunCommand, target: &str) -> Result<Servers, Failed> {
    let (args, items) = (&command.base, command.items());
    let redis = match (items, command.wait_replicas) {
        (Some(layout), _) => Driven::SortedSets(layout),
        (None, Some(replicas)) => Driven::WaitingRedis(replicas),
        (None, None) => Driven::Redis,
    };
    let (scheme, list) = target.split_once("://").unwrap_or_default();
    let (driven, tls) = match scheme {
        "redis" => (redis, None),
        "rediss" => (redis, Some(other_tls(args, &[])?)),
        "memcached" => (Driven::Memcached, None),
        "etcd" => (Driven::Etcd("http"), None),
        "etcds" => (Driven::Etcd("https"), Some(other_tls(args, &[b"h2"])?)),
        _ => {
            return Err(usage_error(format!(
                "invalid target `{target}`: expected a URL such as redis://127.0.0.1:6379"
            )));
        }
    };
    if args.workload == Workload::Cas || (args.workload == Workload::E && items.is_none()) {
        let what = "workloads e and cas require scans and conditional writes, which this target does not support";
        return Err(usage_error(what));
    }
    // Only the members of etcd all serve the same keys.
    let count_max = if matches!(driven, Driven::Etcd(_)) { usize::MAX } else { 1 };
    let list: Vec<&str> = list.trim_end_matches('/').splitn(count_max, ',').collect();
    let addresses = list.iter().map(|text| resolve(text)).collect::<Result<_, _>>()?;
    let tls = tls.map(|tls| with_hosts(tls, &list));
    Ok(Servers { name: target.to_owned(), addresses, tls, driven, backend: None })
}

fn find_annulus(command: &RunCommand, login: Option<Login>) -> Result<Servers, Failed> {
    let (args, items) = (&command.base, command.items());
    let trusting = |file| Tls::trusting(file).map_err(|error| ca_error(file, &error));
    let credential = login.as_ref().map(Login::credential).unwrap_or_default();
    let access = Access { tls: args.tls_ca.as_deref().map(trusting).transpose()?, login };
    let access = access.secured().map_err(|error| usage_error(error.to_string()))?;
    let tls = access.tls.clone().map(|tls| with_hosts(tls, &args.addr));
    let addresses = args.addr.iter().map(|text| resolve(text)).collect::<Result<Vec<_>, _>>()?;
    let discover = |index: usize| {
        let by = tls.as_ref().map(|(tls, hosts)| (tls, hosts[index].as_str()));
        discover_as(addresses[index], by, &credential)
            .map_err(|error| Failed::of(&error, &args.addr[index]))
    };
    // The driver needs only one node that is up.
    let others = if command.driver { 1..addresses.len() } else { 0..0 };
    let welcome = discover(0)
        .or_else(|error| others.into_iter().find_map(|it| discover(it).ok()).ok_or(error))?;
    let levels = Levels {
        namespace: args.ns.clone(),
        read: args.r.unwrap_or_default(),
        write: args.w.unwrap_or_default(),
        conditional: args.workload == Workload::Cas,
    };
    let each = args.conns / threads(args);
    let by_shard = args.shard_aware
        && !command.driver
        && addresses.len() == 1
        && each >= welcome.shard_count as usize;
    let (mut servers, mut have_equal_shards) = (Vec::new(), true);
    if args.replica_aware && each >= addresses.len() {
        for index in 0..addresses.len() {
            let server = discover(index)?;
            servers.push(server.node);
            have_equal_shards &= server.shard_count == welcome.shard_count;
        }
    }
    let route = match by_shard {
        true => Route::Shards,
        false if !servers.is_empty() => Route::Replicas(&servers),
        false => Route::Any,
    };
    let plan =
        Plan::new(&welcome, &levels, route).map_err(usage_error)?.with_credential(&credential);
    let plan = plan.with_items(items).ok_or_else(|| {
        usage_error("--group-items and a namespace from `annulus ns create NAME --items` require each other")
    })?;
    let by_replica_shard = args.shard_aware
        && servers.len() > 1
        && have_equal_shards
        && welcome.shard_count > 1
        && each >= servers.len() * welcome.shard_count as usize;
    let divided = by_replica_shard.then(|| plan.clone().with_shards(&welcome));
    let plan = if let Some(divided) = divided.filter(|it| it.fills_all_lanes(sample_keys(args))) {
        divided
    } else if plan.fills_all_lanes(sample_keys(args)) {
        plan
    } else {
        // A connection without a key of its own would search for one before each request.
        print_message(
            "some shards or nodes have none of the keys, so any connection sends any key",
        );
        plan.without_lanes()
    };
    let name = format!("annulus://{}", args.addr.join(","));
    let backend = Some(Backend::ask(&args.addr, access.clone()));
    let driven = match command.driver {
        false => Driven::Annulus(plan),
        true => {
            let (addresses, repeats_writes) = (args.addr.clone(), command.repeat_writes);
            Driven::Driver(Box::new(Driver {
                addresses,
                access,
                levels,
                repeats_writes,
                node_count: plan.node_count,
            }))
        }
    };
    Ok(Servers { name, addresses, tls, driven, backend })
}

/// Keys of the load, evenly spaced.
fn sample_keys(args: &RunArgs) -> impl Iterator<Item = Vec<u8>> {
    let step = args.keys.div_ceil(KEY_SAMPLES_MAX);
    (0..args.keys / step).map(move |index| {
        let mut key = Vec::new();
        write_key(index * step, args.key_size, &mut key);
        key
    })
}
