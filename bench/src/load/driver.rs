//! The load loop for `--driver`: each thread is an application with one Rust client, which routes, hedges and retries.
//!
//! Invariants: those of `load.rs`. The callers are independent, so no call waits for an earlier one on its key.

mod calls;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use annulus_engine::model::OriginId;
use annulus_net::client::{Access, Client, ClientOptions, block_on};

use self::calls::Calls;
use super::connection::Connection;
use super::source::Source;
use super::{Extras, HANDSHAKE_TIMEOUT, Load, now, record};
use crate::accuracy::Delays;
use crate::annulus::{Levels, check_limits};
use crate::report::{Kind, Report};
use crate::target::Reply;
use crate::verify::VersionLog;

/// Interval at which the driver's view of the nodes is read.
const NODES_INTERVAL: Duration = Duration::from_millis(10);
/// Under load, the driver also avoids healthy nodes for a moment. A node is lost only if it stays down this long.
const LOSS_MIN: Duration = Duration::from_millis(250);

/// How the clients of a run connect, and what they request.
#[derive(Clone, Debug)]
pub(crate) struct Driver {
    pub(crate) addresses: Vec<String>,
    pub(crate) access: Access,
    pub(crate) levels: Levels,
    pub(crate) repeats_writes: bool,
    pub(crate) node_count: usize,
}

/// Like [`super::measure`], with as many callers as the load has slots.
pub(crate) fn measure(
    load: &Load,
    extras: &mut Extras,
    driver: &Driver,
    report: &mut Report,
    mut version_log: Option<&mut VersionLog>,
) -> io::Result<Delays> {
    let options = ClientOptions {
        name: "annulus-bench".to_owned(),
        timeout: HANDSHAKE_TIMEOUT,
        ..ClientOptions::new(&driver.addresses)
    };
    let client =
        block_on(Client::connect_with(options, driver.access.clone())).map_err(io::Error::other)?;
    client.set_repeat_writes(driver.repeats_writes);
    let namespace =
        block_on(client.namespace(&driver.levels.namespace)).map_err(io::Error::other)?.unordered();
    if let Some(welcome) = client.welcome() {
        check_limits(&welcome.limits, load.key_size, load.value_size.1)?;
    }
    let calls = Calls::new(&namespace, &driver.levels);
    let mut callers = Connection::new((), calls, load.connections * load.depth);
    Ok(record(load, extras, report, |source, report| {
        drive(source, &client, &mut callers, report, &mut version_log)
            .inspect_err(|error| source.abandon(&mut callers, error, report, &mut version_log))
    }))
}

/// The loop: begin calls, poll them, wait.
fn drive(
    source: &mut Source<'_>,
    client: &Client,
    callers: &mut Connection<Calls<'_>, ()>,
    report: &mut Report,
    version_log: &mut Option<&mut VersionLog>,
) -> io::Result<()> {
    let (load, waker) = (source.load, Waker::from(Arc::new(Unpark(thread::current()))));
    let mut nodes = NodeWatch { down: BTreeMap::new(), checked: now() };
    let (mut ready, mut follow, mut silent_since) = (VecDeque::new(), Vec::new(), None);
    loop {
        load.progress.answered.store(report.all.len(), Ordering::Relaxed);
        ready.clear();
        ready.extend((!callers.free.is_empty()).then_some(0));
        source.fill(std::slice::from_mut(callers), &mut ready, report, version_log);
        callers.record_send_delays(source.slots_free_since);
        let (was_full, mut has_reply, mut has_response) = (callers.free.is_empty(), false, false);
        while let Some((id, outcome)) = callers.target.poll_next(&mut Context::from_waker(&waker)) {
            let slot = callers.slots[id as usize].take().expect("each call has a slot");
            callers.free.push(id);
            let reply = outcome.reply();
            if let (Some(log), Kind::Write, Reply::MayBeApplied(_)) =
                (version_log.as_mut(), slot.kind, &reply)
            {
                log.abandon(slot.id, slot.version);
            }
            source.finish(&slot, &reply, now(), report, version_log);
            follow.extend(
                (slot.write_after && matches!(reply, Reply::Value(_) | Reply::Absent))
                    .then_some(slot.id),
            );
            has_reply = true;
            // The driver produces these errors without a server too.
            has_response |= !matches!(reply, Reply::NotStarted(_) | Reply::MayBeApplied(_));
        }
        let time = now();
        source.set_time(callers, time, time);
        for id in follow.drain(..) {
            if !version_log.as_ref().is_some_and(|log| log.is_writing(id)) {
                source.send_write(callers, id, time, version_log);
            }
        }
        callers.target.forget_conditions();
        if has_reply && (was_full || source.is_stalled) && load.rate.is_some() {
            source.slots_free_since = time;
        }
        report.tick(time);
        nodes.check(client, report, time);
        if source.finished(time) && !callers.has_outstanding() {
            return Ok(());
        }
        let is_waiting = callers.has_outstanding() || has_reply;
        silent_since = silent_since.or(is_waiting.then_some(time)).filter(|_| !has_response);
        silent_since.map_or(Ok(()), |since| source.check_silence(since, time))?;
        if !has_reply && !load.spin {
            let due = if callers.free.is_empty() { None } else { source.wait(now()) };
            thread::park_timeout(due.map_or(NODES_INTERVAL, |due| due.min(NODES_INTERVAL)));
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Reports when the driver begins and ceases to count a node as down.
struct NodeWatch {
    /// Since when each node has been down.
    down: BTreeMap<OriginId, Instant>,
    checked: Instant,
}

#[derive(Debug, PartialEq, Eq)]
enum Change {
    LostAt(Instant),
    Returned,
}

impl NodeWatch {
    fn check(&mut self, client: &Client, report: &mut Report, time: Instant) {
        if time < self.checked + NODES_INTERVAL {
            return;
        }
        for (node, change) in self.update(&client.nodes_down(), time) {
            let known = client
                .welcome()
                .and_then(|it| Some(it.nodes.iter().find(|it| it.id == node)?.address.clone()));
            let address = known.unwrap_or_else(|| format!("node {}", node.0));
            match change {
                Change::LostAt(since) => {
                    report.node_lost(
                        address,
                        &io::Error::other("the driver counts it as down"),
                        since,
                    );
                }
                Change::Returned => report.node_reached(address, time),
            }
        }
    }

    fn update(&mut self, down: &[OriginId], time: Instant) -> Vec<(OriginId, Change)> {
        let (before, mut changes) = (std::mem::replace(&mut self.checked, time), Vec::new());
        self.down.retain(|node, since| {
            let (was_lost, is_down) = (before >= *since + LOSS_MIN, down.contains(node));
            if was_lost && !is_down {
                changes.push((*node, Change::Returned));
            } else if !was_lost && is_down && time >= *since + LOSS_MIN {
                changes.push((*node, Change::LostAt(*since)));
            }
            is_down
        });
        for node in down {
            self.down.entry(*node).or_insert(time);
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_outage_is_a_loss_and_counts_from_its_start() {
        let (start, slow, dead) = (now(), OriginId(1), OriginId(2));
        let at = |ms| start + Duration::from_millis(ms);
        let mut watch = NodeWatch { down: BTreeMap::new(), checked: start };
        assert_eq!(watch.update(&[slow, dead], at(10)), []);
        assert_eq!(watch.update(&[dead], at(150)), []);
        assert_eq!(watch.update(&[slow, dead], at(300)), [(dead, Change::LostAt(at(10)))]);
        assert_eq!(watch.update(&[dead], at(600)), []);
        assert_eq!(watch.update(&[], at(900)), [(dead, Change::Returned)]);
    }
}
