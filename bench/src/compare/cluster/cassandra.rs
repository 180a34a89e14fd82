//! Starts and warms up Cassandra through `annulus-cassandra` (`bench/rivals/cassandra`), which contains the
//! configuration and the driver.
//!
//! Invariant: the driver's process is not among the server's processes, so its CPU time is not counted.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use super::{CERTIFICATE, KEY, Layout, Mode, variant};
use crate::clock::now;
use crate::compare::process::{Process, failed, free_ports, pause, retry};
use crate::compare::server::{NodePorts, Server, Variant};
use crate::compare::words;
use crate::run::Failed;
use crate::terminal::print_message;
use crate::usage;

const WARM_UP_MAX_DEFAULT: Duration = Duration::from_secs(15 * 60);
/// A JVM is warm when its compilers take less than this fraction of its CPU time under load.
const COMPILING_FRACTION_MAX: f64 = 0.05;
/// For so many steps in a row, because a cold JVM can serve too few requests to make any code hot.
const WARM_STEPS_MIN: u32 = 3;
/// The unit of the times in `/proc`.
const TICK_US: f64 = 10_000.0;

/// Starts the nodes, waits until they form a cluster, and creates the tables.
pub(super) fn start(server: &mut Server, layout: Layout) -> Result<(), Failed> {
    let ports = free_ports(2)?;
    let (client, peer, tls) = (ports[0], ports[1], layout.encryption.names().0);
    server.port = client;
    server.driver_options =
        format!("--nodes {} --port {client} --tls {tls} --certificate {CERTIFICATE}", layout.nodes);
    server.driver_options.extend(layout.is_saturated.then_some(" --saturated"));
    for (index, number) in (0..layout.nodes).zip(1..) {
        let host = Ipv4Addr::new(127, 0, 0, number);
        server.nodes.push(NodePorts { host, client, peer, status: client });
        let options = &server.driver_options;
        let line = format!("node {options} --index {index} --peer-port {peer} --key {KEY}");
        server.spawn(words(&line), &server.node_dir(index))?;
    }
    for NodePorts { host, client, .. } in server.nodes.clone() {
        server.retry(|| TcpStream::connect((host, client)))?;
    }
    run(server, "create")?;
    run(server, "check")
}

/// Repeats a command of `annulus-cassandra` until it succeeds.
pub(in crate::compare) fn run(server: &mut Server, command: &str) -> Result<(), Failed> {
    let (dir, line) = (server.node_dir(0), format!("{command} {}", server.driver_options));
    let program = server.program.clone();
    server.retry(|| program.run(&dir, &line, &[]).map(drop))
}

/// Starts the driver behind ports of the Redis protocol, and adds a variant for each mode.
pub(in crate::compare) fn start_gateway(server: &mut Server, layout: Layout) -> Result<(), Failed> {
    let ports = free_ports(3)?;
    let (lww, linearizable, loading) = (ports[0], ports[1], ports[2]);
    let line = format!(
        "gateway {} --lww-port {lww} --linearizable-port {linearizable} --loading-port {loading}",
        server.driver_options
    );
    let (path, dir) = (&server.program.path, server.dir.join("gateway"));
    let gateway = Process::spawn(path, words(&line), &dir, server.load_core(), None)
        .map_err(|error| failed(format!("cannot start Cassandra's driver: {error}")))?;
    server.gateway = Some(gateway);
    for port in ports {
        let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, port));
        retry("Cassandra's driver", server.gateway.as_mut_slice(), connect)?;
    }

    let (majority, target) = (layout.majority(), |it| format!("--target redis://127.0.0.1:{it}"));
    for (mode, level, port, loading) in [
        (Mode::Lww, "QUORUM", lww, None),
        (Mode::Linearizable, "SERIAL", linearizable, Some(loading)),
    ] {
        let [name, _, _, reads] = mode.describe();
        let guarantee = format!(
            "A write is acknowledged when {majority} have synced it. {reads} ({level}). Any {majority} continue to \
             serve. Latency includes a hop to the driver's process."
        );
        let loading_flags = loading.map(target);
        server.variants.push(Variant { loading_flags, ..variant(name, target(port), guarantee) });
    }
    Ok(())
}

/// Sends requests until every JVM has compiled its hot code. Returns a warning if the time ends first.
pub(in crate::compare) fn warm_up(
    server: &mut Server,
    time_max: Option<Duration>,
) -> Result<Option<String>, Failed> {
    let (begin, time_max) = (now(), time_max.unwrap_or(WARM_UP_MAX_DEFAULT));
    let pids = Vec::from_iter(server.processes.iter().map(Process::id));
    let read = || Vec::from_iter(pids.iter().copied().map(JvmTime::read));
    let mut warm_steps = 0;
    while begin.elapsed() < time_max {
        let before = read();
        run(server, "exercise")?;
        // Under load, the compilers get little of a shared core, and would only seem to have finished.
        let (mut previous, mut after) = (before.clone(), read());
        while compiling_fraction(&previous, &after) > 0.0 && begin.elapsed() < time_max {
            (0..3).try_for_each(|_| pause())?;
            previous = std::mem::replace(&mut after, read());
        }
        let fraction = compiling_fraction(&before, &after);
        print_message(&format!(
            "warming up cassandra: compiling takes {:.0}% of a node's CPU time",
            fraction * 100.0
        ));
        warm_steps = if fraction < COMPILING_FRACTION_MAX { warm_steps + 1 } else { 0 };
        if warm_steps == WARM_STEPS_MIN {
            return Ok(None);
        }
    }
    Ok(Some(format!(
        "Cassandra was still compiling after {}, so a longer --warmup-max would improve its figures",
        humantime::format_duration(time_max)
    )))
}

/// A warning if the nodes have fewer than two cores each, so that a JVM's threads mostly wait for each other.
pub(in crate::compare) fn cores_warning(nodes: usize, cores: usize) -> Option<String> {
    let unit = if cores == 1 { "core" } else { "cores" };
    (cores < 2 * nodes).then(|| {
        format!("Cassandra's {nodes} JVMs have only {cores} {unit}, which raises their CPU time and latency")
    })
}

#[derive(Clone, Copy)]
struct JvmTime {
    total_us: f64,
    compiling_us: f64,
}

impl JvmTime {
    fn read(pid: u32) -> JvmTime {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        let stats = threads.filter_map(|it| fs::read_to_string(it.path().join("stat")).ok());
        JvmTime {
            total_us: usage::of_process(pid).cpu_us.unwrap_or(0.0),
            compiling_us: stats.filter_map(|stat| compiler_ticks(&stat)).sum::<f64>() * TICK_US,
        }
    }
}

/// The user and system time in a thread's `stat`, if it is a compiler. The kernel truncates the thread's name.
fn compiler_ticks(stat: &str) -> Option<f64> {
    let (_, fields) = stat.split_once(" CompilerThre) ")?;
    fields.split(' ').skip(11).take(2).map(|ticks| ticks.parse::<f64>().ok()).sum()
}

/// The greatest fraction of its CPU time that a JVM spent compiling.
fn compiling_fraction(before: &[JvmTime], after: &[JvmTime]) -> f64 {
    let of_node = |(before, after): (&JvmTime, &JvmTime)| {
        (after.compiling_us - before.compiling_us) / (after.total_us - before.total_us).max(TICK_US)
    };
    before.iter().zip(after).map(of_node).fold(0.0, f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compiler_time_excludes_other_threads() {
        let stat = |name| format!("71 ({name}) S 1 70 70 0 -1 4194368 9 0 0 0 250 7 3 3 20 0");
        assert_eq!(compiler_ticks(&stat("C2 CompilerThre")), Some(257.0));
        assert_eq!(compiler_ticks(&stat("MutationStage-1")), None);
    }

    #[test]
    fn cluster_is_as_cold_as_its_coldest_node() {
        let time = |compiling_us, total_us| JvmTime { total_us, compiling_us };
        let before = [time(9e6, 10e6); 3];
        let after = [time(9e6, 90e6), time(10e6, 12e6), time(9e6, 10e6)];
        assert_eq!(compiling_fraction(&before, &after), 0.5);
    }
}
