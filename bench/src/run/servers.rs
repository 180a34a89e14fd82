//! Finds the servers of a run from its flags, and decides how keys are routed to them.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use annulus_net::address;
use annulus_net::client::{Access, Tls};

use super::args::threads;
use super::{Failed, RunArgs, Workload, usage_error};
use crate::annulus::{Levels, Plan, Route, discover, login};
use crate::items::ItemLayout;
use crate::keys::write_key;
use crate::terminal::print_message;

/// Most keys that are examined to find one for each shard or node.
const KEY_SAMPLES_MAX: u64 = 100_000;

/// Kind of server.
#[derive(Clone, Debug)]
pub(super) enum Driven {
    Annulus(Plan),
    Redis,
    SortedSets(ItemLayout),
    Memcached,
}

pub(super) fn resolve(text: &str) -> Result<SocketAddr, Failed> {
    let found = text.to_socket_addrs().ok().and_then(|mut found| found.next());
    found.ok_or_else(|| usage_error(format!("invalid address `{text}`: expected HOST:PORT")))
}

/// TLS for the servers, with the name that each one's certificate must have.
pub(super) fn tls(args: &RunArgs) -> Result<Option<(Tls, Vec<String>)>, Failed> {
    let login = login().map_err(|what| usage_error(format!("ANNULUS_LOGIN: {what}")))?;
    if args.target.is_some() {
        return Ok(None);
    }
    let trusting = |file: &PathBuf| {
        Tls::trusting(file)
            .map_err(|error| usage_error(format!("--tls-ca: {}: {error}", file.display())))
    };
    let tls = args.tls_ca.as_ref().map(trusting).transpose()?;
    let access = Access { tls, login }.secured();
    let Some(tls) = access.map_err(|error| usage_error(error.to_string()))?.tls else {
        return Ok(None);
    };
    let host = |text: &String| address::split(text).map_or(text.as_str(), |(host, _)| host).into();
    Ok(Some((tls, args.addr.iter().map(host).collect())))
}

/// The addresses of the servers, their kind and their name in the report.
pub(super) fn find(
    args: &RunArgs,
    items: Option<ItemLayout>,
    tls: Option<&(Tls, Vec<String>)>,
) -> Result<(Vec<SocketAddr>, Driven, String), Failed> {
    if let Some(target) = &args.target {
        let (address, driven) = match target.split_once("://") {
            Some(("redis", address)) => (address, items.map_or(Driven::Redis, Driven::SortedSets)),
            Some(("memcached", address)) => (address, Driven::Memcached),
            _ => {
                return Err(usage_error(format!(
                    "invalid target `{target}`: expected a URL such as \
                 redis://127.0.0.1:6379"
                )));
            }
        };
        if args.workload == Workload::Cas || (args.workload == Workload::E && items.is_none()) {
            let what = "workloads e and cas require scans and conditional writes, which this target does not support";
            return Err(usage_error(what));
        }
        let address = address.trim_end_matches('/');
        return Ok((vec![resolve(address)?], driven, target.clone()));
    }
    let addresses = args.addr.iter().map(|text| resolve(text)).collect::<Result<Vec<_>, _>>()?;
    let by = |index: usize| tls.map(|(tls, hosts)| (tls, hosts[index].as_str()));
    let welcome =
        discover(addresses[0], by(0)).map_err(|error| Failed::of(&error, &args.addr[0]))?;
    let levels = Levels {
        namespace: args.ns.clone(),
        read: args.r.unwrap_or_default(),
        write: args.w.unwrap_or_default(),
        conditional: args.workload == Workload::Cas,
    };
    let each = args.conns / threads(args);
    let by_shard = args.shard_aware && addresses.len() == 1 && each >= welcome.shard_count as usize;
    let mut servers = Vec::new();
    if args.replica_aware && each >= addresses.len() {
        for (index, (address, text)) in addresses.iter().zip(&args.addr).enumerate() {
            servers.push(
                discover(*address, by(index)).map_err(|error| Failed::of(&error, text))?.node,
            );
        }
    }
    let route = match by_shard {
        true => Route::Shards,
        false if !servers.is_empty() => Route::Replicas(&servers),
        false => Route::Any,
    };
    let plan = Plan::new(&welcome, &levels, route).map_err(usage_error)?;
    let plan = plan.with_items(items).ok_or_else(|| {
        usage_error("--group-items and a namespace from `annulus ns create NAME --items` require each other")
    })?;
    let plan = if plan.fills_all_lanes(sample_keys(args)) {
        plan
    } else {
        // A connection without a key of its own would search for one before each request.
        print_message(
            "some shards or nodes have none of the keys, so any connection sends any key",
        );
        plan.without_lanes()
    };
    Ok((addresses, Driven::Annulus(plan), format!("annulus://{}", args.addr.join(","))))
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
