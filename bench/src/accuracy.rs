//! The generator's own error: how much of each latency it added itself, and warnings when that matters.
//!
//! ```text
//! due --slot wait--> may be sent --send delay--> written --server, network--> arrived --receive delay--> read
//! ```
//!
//! Invariant: the reported latency is never corrected. These figures only accompany it.

use std::fmt::Write as _;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::report::{Latency, histogram, latency};

/// A percentile is distorted if the generator adds more than this fraction of it, and more than `ERROR_US_MIN`.
const ERROR_FRACTION_MAX: f64 = 0.2;
const ERROR_US_MIN: f64 = 5.0;
/// A thread that runs for more than this fraction of the time is saturated.
const BUSY_FRACTION_MAX: f64 = 0.75;
/// A thread that waits for a core for more than this fraction of the time shares that core.
const CORE_WAIT_FRACTION_MAX: f64 = 0.1;
/// Steal time above this fraction of a core can change the 99th percentile.
const STEAL_FRACTION_MAX: f64 = 0.01;
/// Less steal time than this may be a rounding error of the kernel's counters.
const STEAL_TICKS_MIN: u64 = 2;

/// The delays of one request inside the generator.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Delay {
    /// From the due time until a connection had a free slot.
    pub(crate) slot_wait: Duration,
    /// From then until the generator began to write the request to the socket.
    pub(crate) send: Duration,
    /// From the kernel's receive timestamp until the generator read the reply; `None` without a timestamp.
    pub(crate) receive: Option<Duration>,
}

/// The delays of all completed requests, in nanoseconds, and the load of the generator's threads.
#[derive(Debug)]
pub(crate) struct Delays {
    slot_wait: Histogram<u64>,
    send: Histogram<u64>,
    receive: Histogram<u64>,
    /// The latencies themselves. Unlike the reported ones, they lack the requests that have expired.
    completed: Histogram<u64>,
    /// Each request's latency minus its send and receive delay.
    remainder: Histogram<u64>,
    /// Fraction of the time that the busiest thread ran.
    busy: f64,
    /// Highest fraction of the time that a thread was runnable but waited for a core.
    core_wait: f64,
}

impl Default for Delays {
    fn default() -> Delays {
        Delays {
            slot_wait: histogram(),
            send: histogram(),
            receive: histogram(),
            completed: histogram(),
            remainder: histogram(),
            busy: 0.0,
            core_wait: 0.0,
        }
    }
}

impl Delays {
    /// Records a completed request.
    pub(crate) fn record(&mut self, latency: Duration, delay: Delay) {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.completed.saturating_record(nanos(latency));
        self.slot_wait.saturating_record(nanos(delay.slot_wait));
        self.send.saturating_record(nanos(delay.send));
        let mut remainder = latency.saturating_sub(delay.send);
        if let Some(receive) = delay.receive {
            // Timestamps use the wall clock, which can jump.
            let receive = receive.min(remainder);
            self.receive.saturating_record(nanos(receive));
            remainder -= receive;
        }
        self.remainder.saturating_record(nanos(remainder));
    }

    /// Records how the thread spent the `elapsed` time of the run.
    pub(crate) fn set_thread_time(&mut self, before: ThreadTime, elapsed: Duration) {
        let after = ThreadTime::read();
        let fraction = |time: Duration| time.div_duration_f64(elapsed).min(1.0);
        self.busy = fraction(Duration::from_nanos(after.running_nanos - before.running_nanos));
        self.core_wait = fraction(after.waited_since(before));
    }

    /// Adds the delays of another thread.
    pub(crate) fn merge(&mut self, other: &Delays) {
        let pairs = [
            (&mut self.slot_wait, &other.slot_wait),
            (&mut self.send, &other.send),
            (&mut self.receive, &other.receive),
            (&mut self.completed, &other.completed),
            (&mut self.remainder, &other.remainder),
        ];
        for (own, others) in pairs {
            own.add(others).expect("equal bounds");
        }
        self.busy = self.busy.max(other.busy);
        self.core_wait = self.core_wait.max(other.core_wait);
    }

    pub(crate) fn summary(&self, steal: Option<Steal>) -> Accuracy {
        Accuracy {
            slot_wait_us: latency(&self.slot_wait),
            send_delay_us: latency(&self.send),
            receive_delay_us: latency(&self.receive),
            completed_us: latency(&self.completed),
            latency_without_delays_us: latency(&self.remainder),
            busy: self.busy,
            core_wait: self.core_wait,
            steal,
        }
    }
}

/// Running totals of the calling thread.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ThreadTime {
    running_nanos: u64,
    /// Time on a run queue; 0 if the kernel does not count it.
    waiting_nanos: u64,
}

impl ThreadTime {
    /// How long the thread was runnable but waited for a core.
    pub(crate) fn waited_since(self, before: ThreadTime) -> Duration {
        Duration::from_nanos(self.waiting_nanos.saturating_sub(before.waiting_nanos))
    }

    pub(crate) fn read() -> ThreadTime {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        let waiting = text.split_whitespace().nth(1).and_then(|nanos| nanos.parse().ok());
        ThreadTime {
            running_nanos: crate::usage::thread_cpu_nanos(),
            waiting_nanos: waiting.unwrap_or(0),
        }
    }
}

/// Running totals of each core of this host, in clock ticks: steal time and all time.
#[derive(Debug)]
pub(crate) struct CoreTimes(Vec<(u64, u64)>);

impl CoreTimes {
    pub(crate) fn read() -> CoreTimes {
        CoreTimes::parse(&std::fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    fn parse(text: &str) -> CoreTimes {
        let core = |line: &str| {
            let (number, counters) = line.strip_prefix("cpu")?.split_once(' ')?;
            number.parse::<u32>().ok()?;
            // Steal time is the eighth counter. Later ones repeat parts of the first two.
            let ticks: Vec<u64> =
                counters.split_whitespace().take(8).map_while(|it| it.parse().ok()).collect();
            Some((*ticks.get(7)?, ticks.iter().sum()))
        };
        CoreTimes(text.lines().filter_map(core).collect())
    }

    /// The steal time of the most affected core since `before`; `None` if it is unknown.
    pub(crate) fn steal_since(&self, before: &CoreTimes) -> Option<Steal> {
        if self.0.len() != before.0.len() {
            return None;
        }
        let cores = self.0.iter().zip(&before.0).map(|(after, before)| {
            (after.0.saturating_sub(before.0), after.1.saturating_sub(before.1))
        });
        let (ticks, all) = cores.max()?;
        Some(Steal { fraction: ticks as f64 / all.max(1) as f64, ticks })
    }
}

/// Time during which the hypervisor withheld a core of this host.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(transparent)]
pub(crate) struct Steal {
    pub(crate) fraction: f64,
    #[serde(skip)]
    ticks: u64,
}

impl Steal {
    pub(crate) fn warning(self) -> Option<Warning> {
        (self.fraction > STEAL_FRACTION_MAX && self.ticks >= STEAL_TICKS_MIN).then(|| Warning {
            code: "steal",
            message: format!(
                "the hypervisor withheld {:.1} % of a core's time (steal), which lowers throughput and \
                 raises tail latency; repeat the run, or use a dedicated host",
                self.fraction * 100.0
            ),
        })
    }
}

/// A reason to distrust a result.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Warning {
    /// A stable name for scripts.
    pub(crate) code: &'static str,
    pub(crate) message: String,
}

/// The field `generator` of the JSON document.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Accuracy {
    pub(crate) slot_wait_us: Latency,
    pub(crate) send_delay_us: Latency,
    pub(crate) receive_delay_us: Latency,
    /// The latencies of the same requests as in the next field.
    #[serde(skip)]
    completed_us: Latency,
    pub(crate) latency_without_delays_us: Latency,
    pub(crate) busy: f64,
    pub(crate) core_wait: f64,
    pub(crate) steal: Option<Steal>,
}

/// How the generator waits for replies and due times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiting {
    Sleep,
    Spin,
}

fn is_significant(error_us: f64, reported_us: f64) -> bool {
    error_us > ERROR_US_MIN && error_us > ERROR_FRACTION_MAX * reported_us
}

impl Accuracy {
    /// The reasons to distrust the `reported` latencies.
    pub(crate) fn warnings(&self, reported: &Latency, waiting: Waiting) -> Vec<Warning> {
        let mut warnings = Vec::new();
        let (completed, remainder) = (&self.completed_us, &self.latency_without_delays_us);
        let percentiles = [
            ("p50", reported.p50, completed.p50 - remainder.p50),
            ("p99", reported.p99, completed.p99 - remainder.p99),
        ];
        let distorted = percentiles.into_iter().find(|(_, all, own)| is_significant(*own, *all));
        if let Some((name, all, own)) = distorted {
            let rest = (all - own).max(0.0);
            warnings.push(Warning {
                code: "generator_delay",
                message: format!(
                    "the generator's own delays raise {name} from {rest:.0} us to {all:.0} us; {}",
                    self.advice(waiting)
                ),
            });
        }
        if is_significant(self.slot_wait_us.p99, reported.p99) {
            warnings.push(Warning {
                code: "slot_wait",
                message: format!(
                    "requests waited in the generator for a free slot (p99 {:.0} us); raise --depth or \
                     --conns, and if they still wait, the rate is too high",
                    self.slot_wait_us.p99
                ),
            });
        }
        warnings.extend(self.steal.and_then(Steal::warning));
        warnings
    }

    /// The likely cause of the generator's delays, and the remedy.
    fn advice(&self, waiting: Waiting) -> &'static str {
        let is_stolen = self.steal.and_then(Steal::warning).is_some();
        match waiting {
            _ if self.core_wait > CORE_WAIT_FRACTION_MAX => {
                "it shares its core with other work, so give it an idle core with --cores"
            }
            Waiting::Sleep if self.busy <= BUSY_FRACTION_MAX => {
                "it wakes up late from sleep, so use --spin and give it an idle core with --cores"
            }
            Waiting::Spin if is_stolen => "the hypervisor interrupts it, so repeat the run",
            Waiting::Sleep | Waiting::Spin => {
                "it cannot keep up, so add cores with --cores or set a lower --rate"
            }
        }
    }

    /// The rows that the table of latencies gains, with their names.
    pub(crate) fn rows(&self) -> Vec<(&'static str, &Latency)> {
        let mut rows = vec![("send", &self.send_delay_us), ("receive", &self.receive_delay_us)];
        if self.slot_wait_us.max > 1.0 {
            rows.push(("slot", &self.slot_wait_us));
        }
        rows
    }

    /// One line about the generator's CPU time.
    pub(crate) fn cpu_text(&self) -> String {
        let mut text = format!(
            "generator CPU: {:.0} % busy, {:.1} % waiting for a core",
            self.busy * 100.0,
            self.core_wait * 100.0
        );
        if let Some(steal) = self.steal {
            let _ = write!(text, "; steal time: {:.1} %", steal.fraction * 100.0);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 100 equal requests, with times in microseconds.
    fn measured(all: u64, slot_wait: u64, send: u64, receive: u64) -> (Accuracy, Latency) {
        let us = Duration::from_micros;
        let delay = Delay { slot_wait: us(slot_wait), send: us(send), receive: Some(us(receive)) };
        let (mut delays, mut sum, mut reported) =
            (Delays::default(), Delays::default(), histogram());
        for _ in 0..100 {
            delays.record(us(all), delay);
            reported.saturating_record(all * 1000);
        }
        sum.merge(&delays);
        (sum.summary(None), latency(&reported))
    }

    #[test]
    fn late_wakeups_warn_and_name_spin_only_where_it_helps() {
        let (accuracy, reported) = measured(278, 0, 100, 158);
        let message = |accuracy: Accuracy, waiting| {
            let warnings = accuracy.warnings(&reported, waiting);
            assert_eq!(warnings.iter().map(|it| it.code).collect::<Vec<_>>(), ["generator_delay"]);
            warnings[0].message.clone()
        };
        let asleep = message(accuracy, Waiting::Sleep);
        assert!(
            asleep.contains("p50 from 20 us to 278 us") && asleep.contains("--spin"),
            "{asleep}"
        );
        for (other, cause) in [
            (message(accuracy, Waiting::Spin), "cannot keep up"),
            (message(Accuracy { busy: 0.95, ..accuracy }, Waiting::Sleep), "cannot keep up"),
            (message(Accuracy { core_wait: 0.4, ..accuracy }, Waiting::Sleep), "shares its core"),
        ] {
            assert!(other.contains(cause) && !other.contains("--spin"), "{other}");
        }
    }

    #[test]
    fn small_delays_cause_no_warning() {
        for (accuracy, reported) in [measured(5_000, 0, 100, 158), measured(12, 0, 2, 2)] {
            assert!(accuracy.warnings(&reported, Waiting::Sleep).is_empty());
        }
    }

    #[test]
    fn requests_that_expire_in_an_outage_are_not_blamed_on_the_generator() {
        let (accuracy, completed) = measured(500, 0, 2, 2);
        let reported = Latency { p99: 1_000_000.0, ..completed };
        assert!(accuracy.warnings(&reported, Waiting::Sleep).is_empty());
    }

    #[test]
    fn slot_wait_is_not_blamed_on_the_generator() {
        let (accuracy, reported) = measured(5_000, 4_000, 1, 1);
        let warnings = accuracy.warnings(&reported, Waiting::Sleep);
        assert_eq!(warnings.iter().map(|it| it.code).collect::<Vec<_>>(), ["slot_wait"]);
    }

    #[test]
    fn clock_jump_cannot_exceed_the_latency() {
        let (accuracy, _) = measured(100, 0, 10, 3_000_000);
        assert!(accuracy.receive_delay_us.max < 91.0, "{accuracy:?}");
    }

    #[test]
    fn steal_is_that_of_the_most_affected_core() {
        let times = |first: u64, second: u64| {
            let line = |name: &str, steal: u64| {
                let user = if first + second == 0 { 0 } else { 100 - steal };
                format!("{name} {user} 0 0 0 0 0 0 {steal} 77 0\n")
            };
            let lines = [line("cpu ", 99), line("cpu0", first), line("cpu1", second)];
            CoreTimes::parse(&(lines.concat() + "intr 1 2 3 4 5 6 7 8 9\n"))
        };
        let steal = times(1, 25).steal_since(&times(0, 0)).unwrap();
        assert_eq!(serde_json::to_string(&steal).unwrap(), "0.25");
        assert!(steal.warning().unwrap().message.contains("25.0 %"));
        assert!(times(1, 0).steal_since(&times(0, 0)).unwrap().warning().is_none());
        assert_eq!(CoreTimes::parse("").steal_since(&CoreTimes::parse("")), None);
    }
}
