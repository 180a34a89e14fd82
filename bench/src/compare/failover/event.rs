//! The faults that `failover` injects into one node.
//!
//! Invariant: a packet filter or a frozen disk never outlasts its event, even one that fails.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use clap::ValueEnum;

use super::Testbed;
use super::sandbox::Sandbox;
use crate::clock::now;
use crate::compare::process::{Process, failed, pause_until, retry};
use crate::compare::server::NodePorts;
use crate::run::Failed;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Event {
    /// The control.
    None,
    /// SIGKILL, and a start afterwards.
    Kill,
    /// SIGTERM, and a start at once.
    Restart,
    /// Stopped for 50 ms in every 100 ms.
    Throttle,
    /// Stopped for 300 ms in every 2 s.
    Stutter,
    /// Stopped throughout.
    Pause,
    CutOff,
    CutFromPeers,
    /// 5% of the packets that it sends.
    PacketLoss,
    DiskStall,
}

fn injection_error(error: io::Error) -> Failed {
    failed(format!("cannot inject the event: {error}"))
}

impl Event {
    /// The reason why this event must be skipped.
    pub(super) fn obstacle(self, sandbox: &Sandbox) -> Option<String> {
        let error = match self {
            Event::CutOff | Event::CutFromPeers | Event::PacketLoss => {
                sandbox.firewall.as_ref().err()
            }
            Event::DiskStall => sandbox.mounts.as_ref().err(),
            _ => None,
        };
        error.map(ToString::to_string)
    }

    /// Applies the event, which has no obstacle, to a node, and returns the time at which it was undone.
    pub(super) fn inject(
        self,
        testbed: &mut Testbed<'_>,
        node: usize,
        span: Range<Instant>,
    ) -> Result<Instant, Failed> {
        let Testbed { server, disks, sandbox, .. } = testbed;
        let (process, NodePorts { host, client, peer, .. }) =
            (&mut server.processes[node], server.nodes[node]);
        let sent = || format!("meta skgid {}", server.groups[node]);
        let drop_packets = |matches: &[String]| {
            let firewall = sandbox.firewall.as_ref().expect("the event has no obstacle");
            firewall.drop_during(matches, || pause_until(span.end)).map_err(injection_error)?
        };
        let (millis, whole) = (Duration::from_millis, span.end - span.start);
        match self {
            Event::None => return Ok(span.start),
            Event::Kill => restart(process, libc::SIGKILL, span.end),
            Event::Restart => restart(process, libc::SIGTERM, span.start),
            Event::Throttle => stop_periodically(process, millis(50), millis(100), span),
            Event::Stutter => stop_periodically(process, millis(300), millis(2_000), span),
            Event::Pause => stop_periodically(process, whole, whole, span),
            Event::CutOff => {
                drop_packets(&[sent(), format!("ip daddr {host} tcp dport {{ {client}, {peer} }}")])
            }
            Event::CutFromPeers => drop_packets(&[
                format!("{} tcp sport != {client}", sent()),
                format!("ip daddr {host} tcp dport {peer}"),
            ]),
            Event::PacketLoss => drop_packets(&[sent() + " numgen random mod 100 < 5"]),
            Event::DiskStall => {
                disks[node].freeze_during(|| pause_until(span.end)).map_err(injection_error)?
            }
        }?;
        Ok(now())
    }
}

fn restart(process: &mut Process, signal: libc::c_int, earliest: Instant) -> Result<(), Failed> {
    process.signal(signal).map_err(injection_error)?;
    pause_until(earliest)?;
    retry("the restarted node", &mut [], || process.respawn())
}

fn stop_periodically(
    process: &mut Process,
    stopped: Duration,
    period: Duration,
    mut span: Range<Instant>,
) -> Result<(), Failed> {
    while !span.is_empty() {
        process.signal(libc::SIGSTOP).map_err(injection_error)?;
        pause_until(span.end.min(span.start + stopped))?;
        process.signal(libc::SIGCONT).map_err(injection_error)?;
        span.start += period;
        pause_until(span.end.min(span.start))?;
    }
    Ok(())
}
