//! Divides the load of a run among threads, runs the threads and merges their results.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_net::client::Tls;
use core_affinity::CoreId;

use super::args::threads;
use super::servers::Driven;
use super::watcher::Watcher;
use super::{Cores, RunArgs, RunCommand, is_interrupted, now};
use crate::accuracy::Delays;
use crate::annulus::batches::Batches;
use crate::etcd::Etcd;
use crate::expiry::Expiries;
use crate::items::SortedSets;
use crate::keys::Stripe;
use crate::load::{self, Extras, Load, Mix, Until};
use crate::memcached::Memcached;
use crate::report::intervals::{Collector, Recorder};
use crate::report::{Report, Timeline};
use crate::resp::Resp;
use crate::resp::wait::Waiting;
use crate::trace::Feed;
use crate::verify::VersionLog;

/// Minimum number of outstanding requests per connection while keys are preloaded.
const PRELOAD_DEPTH: usize = 16;
/// Interval of checks whether the run is to end, and for new intervals.
const WATCH: Duration = Duration::from_millis(50);

/// The load of one thread.
pub(super) fn loads(
    args: &RunArgs,
    addresses: &[SocketAddr],
    tls: Option<&(Tls, Vec<String>)>,
) -> Vec<Load> {
    let count = threads(args);
    let mix = args.workload.mix(args.reads);
    // Threads that insert or verify need disjoint keys; others share all keys, as clients do.
    let apart = args.verify || mix.inserts > 0.0;
    let share = |total: usize, index: usize| total / count + usize::from(index < total % count);
    let of = |index: usize| {
        let stripe =
            if apart { Stripe { index: index as u64, count: count as u64 } } else { Stripe::WHOLE };
        let until = match args.ops {
            None => Until::Elapsed(args.duration),
            Some(ops) => Until::Sent({
                let own = Stripe { index: index as u64, count: count as u64 };
                own.keys(ops)
            }),
        };
        Load {
            addresses: addresses.to_vec(),
            tls: tls.cloned(),
            mix,
            distribution: args.dist.unwrap_or(args.workload.distribution()),
            keys: stripe.keys(args.keys),
            stripe,
            key_size: args.key_size,
            value_size: args.value_size.bounds(),
            connections: share(args.conns, index),
            depth: args.depth,
            rate: args.rate.map(|rate| rate / count as f64),
            deadline: args.deadline,
            until,
            sequential: false,
            spin: args.spin,
            seed: args.seed.wrapping_mul(1000).wrapping_add(index as u64),
            progress: Arc::default(),
        }
    };
    (0..count).map(of).collect()
}

/// The preload, which writes each key once.
pub(super) fn preloading(load: &Load, args: &RunArgs, index: usize) -> Load {
    let stripe = Stripe { index: index as u64, count: threads(args) as u64 };
    Load {
        keys: stripe.keys(args.keys),
        stripe,
        sequential: true,
        until: Until::Sent(stripe.keys(args.keys)),
        depth: load.depth.max(PRELOAD_DEPTH),
        rate: None,
        deadline: None,
        seed: !load.seed,
        ..load.clone()
    }
}

/// The warm-up. It draws other keys than the measurement, and reads instead of inserting the keys that the
/// measurement will insert.
pub(super) fn warming_up(load: &Load, time: Duration) -> Load {
    let mix = Mix { reads: load.mix.reads + load.mix.inserts, inserts: 0.0, ..load.mix };
    Load { mix, until: Until::Elapsed(time), seed: load.seed ^ (1 << 63), ..load.clone() }
}

/// Passes the intervals to the watcher, and ends the loads at ^C.
#[expect(clippy::disallowed_methods, reason = "a thread that looks now and then, and is no shard")]
fn watch(loads: &[Load], ended: &AtomicBool, mut collector: Collector, watcher: &mut Watcher) {
    let mut has_ended = false;
    while !has_ended {
        std::thread::sleep(WATCH);
        has_ended = ended.load(Ordering::Acquire);
        if is_interrupted() {
            loads.iter().for_each(|load| load.progress.is_stopped.store(true, Ordering::Relaxed));
        }
        while let Some(interval) = collector.take() {
            watcher.add(&interval);
        }
    }
    watcher.clear_status();
}

/// The state of a load thread that lasts from the preload through all measurements.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) version_log: Option<VersionLog>,
    pub(super) extras: Extras,
}

impl Worker {
    pub(super) fn new(command: &RunCommand, load: &Load) -> Worker {
        let (args, ttl) = (&command.base, command.ttl);
        let expiries = ttl.filter(|_| args.verify).map(|ttl| Expiries::new(now(), ttl, load.keys));
        Worker {
            version_log: args.verify.then(|| VersionLog::new(load.stripe, load.keys)),
            extras: Extras {
                ttl,
                sizes: Some(args.value_size.clone()),
                expiries,
                failover: command.failover,
                batch: command.batch,
                compression_ratio: command.compression_ratio,
                ..Extras::default()
            },
        }
    }
}

/// Runs one load per thread and merges the results.
pub(super) fn run_all(
    loads: &[Load],
    driven: &Driven,
    cores: Option<&Cores>,
    workers: &mut [Worker],
    timeline: Timeline,
    watcher: &mut Watcher,
) -> io::Result<(Report, Delays)> {
    let one = |index: usize, worker: &mut Worker, recorder: Option<Recorder>| -> io::Result<_> {
        if let Some(&id) = cores.and_then(|cores| cores.0.get(index))
            && !core_affinity::set_for_current(CoreId { id })
        {
            eprintln!("annulus-bench: could not pin a thread to core {id}");
        }
        let mut report = Report::new(timeline);
        report.recorder = recorder;
        let (load, extras, log) = (&loads[index], &mut worker.extras, worker.version_log.as_mut());
        let delays = match driven {
            Driven::Annulus(plan) if let Some(size) = extras.batch => load::measure(
                load,
                extras,
                |i| Batches::new(plan.connect(i), size),
                &mut report,
                log,
            ),
            Driven::Annulus(plan) => {
                load::measure(load, extras, |i| plan.connect(i), &mut report, log)
            }
            Driven::Driver(driver) => load::driver::measure(load, extras, driver, &mut report, log),
            Driven::Redis => load::measure(load, extras, |_| Resp::default(), &mut report, log),
            Driven::SortedSets(layout) => {
                load::measure(load, extras, |_| SortedSets::new(*layout), &mut report, log)
            }
            Driven::WaitingRedis(replicas) => {
                load::measure(load, extras, |_| Waiting::new(*replicas), &mut report, log)
            }
            Driven::Etcd(scheme) => {
                load::measure(load, extras, |_| Etcd::new(scheme), &mut report, log)
            }
            Driven::Memcached => {
                load::measure(load, extras, |_| Memcached::default(), &mut report, log)
            }
        };
        extras.trace.iter_mut().for_each(Feed::close);
        report.recorder = None;
        Ok((report, delays?))
    };
    let ended = AtomicBool::new(false);
    let (collector, mut recorders) =
        Collector::new(if watcher.needs_intervals() { loads.len() } else { 0 }, now());
    let parts = std::thread::scope(|scope| {
        let one = &one;
        scope.spawn(|| watch(loads, &ended, collector, watcher));
        // Collected before the first join, so that all threads run at once.
        let threads: Vec<_> = workers
            .iter_mut()
            .enumerate()
            .map(|(index, worker)| {
                let recorder = recorders.pop();
                scope.spawn(move || one(index, worker, recorder))
            })
            .collect();
        let parts =
            threads.into_iter().map(std::thread::ScopedJoinHandle::join).collect::<Vec<_>>();
        // The watching thread must also end after a panic.
        ended.store(true, Ordering::Release);
        let parts = parts.into_iter().map(|part| part.expect("a load thread does not panic"));
        parts.collect::<io::Result<Vec<_>>>()
    })?;
    let mut sum = (Report::new(timeline), Delays::default());
    for (report, delays) in &parts {
        sum.0.merge(report);
        sum.1.merge(delays);
    }
    Ok(sum)
}
