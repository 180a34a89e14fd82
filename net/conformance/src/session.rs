//! A test program with its mock cluster, and the steps from which scenarios are written.
//!
//! Invariant: every step that waits also serves the cluster, and has a time limit.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fs, io};

use annulus_wire::hello::{FEATURE_ADD, FEATURE_HEDGE, FEATURE_IPS, FEATURE_SHARES, FEATURE_WATCH};
use annulus_wire::login::Login;
use tempfile::NamedTempFile;

use crate::check::{Checked, Violation, ensure, quoted};
use crate::mock::request::Request;
use crate::mock::tls::{Authority, NODE_NAME};
use crate::mock::{Cluster, SocketEvent, topology};
use crate::program::{Environment, Output, Program};
use crate::{Commands, Options};

/// The client's timeout, which must cover the first TLS handshake of a JVM on an overloaded host. Scenarios that test
/// timeouts pass a shorter one.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a program that accepts no other for a single call.
const BASIC_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the kit waits for anything that must happen.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
/// How long it waits for the first result, which includes the start of the program.
pub(crate) const START_PATIENCE: Duration = Duration::from_secs(90);
/// How long after its deadline a call may report its end.
const LATENESS_MAX: Duration = Duration::from_secs(5);
/// How often a waiting session looks at the stop flag.
const STOP_INTERVAL: Duration = Duration::from_millis(50);
/// Stands for a command without a tag.
const UNTAGGED: Call = Call(0);

/// The cluster, and how the program is told to connect to it.
#[derive(Clone, Copy)]
pub(crate) enum Setup {
    SingleNode,
    FourNodes,
    /// A single node, with a login that contains a fingerprint.
    Fingerprint,
    /// A single node, with a CA file and a login whose fingerprint is wrong.
    CaFile,
    /// A single node that offers ADD and WATCH.
    Coordination,
    /// Two nodes that offer SHARES and IPS. The first has all keys.
    Sharing,
    /// Two nodes that offer HEDGE.
    Hedging,
    /// The same, and the client repeats `lww` writes.
    RepeatWrites,
}

/// Why a session has not started.
#[derive(Debug)]
pub(crate) enum StartError {
    Mock(Violation),
    Program(io::Error),
}

impl From<Violation> for StartError {
    fn from(violation: Violation) -> StartError {
        StartError::Mock(violation)
    }
}

enum Event {
    Socket(SocketEvent),
    Program(Output),
}

/// A command that has been started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Call(u32);

/// A command and its result.
pub(crate) struct Outcome {
    command: String,
    pub(crate) result: String,
}

impl Outcome {
    pub(crate) fn is(&self, expected: &str) -> Checked {
        self.is_one_of(&[expected])
    }

    pub(crate) fn is_one_of(&self, expected: &[&str]) -> Checked {
        if expected.contains(&self.result.as_str()) {
            return Ok(());
        }
        let expected: Vec<String> = expected.iter().map(|it| quoted(it)).collect();
        Err(self.instead_of(&expected.join(" or ")))
    }

    /// The words after `ok`.
    pub(crate) fn words(&self) -> Checked<Vec<&str>> {
        let mut words = self.result.split(' ');
        match words.next() {
            Some("ok") => Ok(words.collect()),
            _ => Err(self.instead_of("`ok …`")),
        }
    }

    pub(crate) fn instead_of(&self, expected: &str) -> Violation {
        let (command, result) = (quoted(&self.command), quoted(&self.result));
        Violation::new(format!("{command} returned {result} instead of {expected}"))
    }
}

/// Decides what happens to a request. A request that it neither answers nor keeps stays outstanding.
pub(crate) trait Handler: FnMut(&mut Cluster, Rc<Request>) {}
impl<F: FnMut(&mut Cluster, Rc<Request>)> Handler for F {}

/// The handler of a healthy node.
pub(crate) fn healthy(cluster: &mut Cluster, request: Rc<Request>) {
    cluster.answer(&request);
}

pub(crate) struct Session<'a> {
    // Dropped in this order: the program must be gone before its ports, and the threads must find the channel closed.
    program: Program,
    events: mpsc::Receiver<Event>,
    pub(crate) cluster: Cluster,
    /// The authority that the driver trusts, if it uses TLS.
    pub(crate) authority: Option<Authority>,
    /// Why the last scenario does not apply to the driver.
    pub(crate) exemption: Option<&'static str>,
    _ca_file: Option<NamedTempFile>,
    commands: Commands,
    stop: &'a AtomicBool,
    /// The rule that a failure of the next steps breaks.
    rule: &'static str,
    running: BTreeMap<Call, String>,
    finished: BTreeMap<Call, Outcome>,
    /// The last number that was used for a tag or a key.
    serial: u32,
    has_played: bool,
    expects_end: bool,
}

pub(crate) fn kit_error(error: io::Error) -> Violation {
    Violation::of("the kit", format!("cannot start a mock server: {error}"))
}

/// A login for the first node, which the cluster requires from now on.
pub(crate) fn require_login(cluster: &mut Cluster, secret: u8, fingerprint: [u8; 32]) -> String {
    let login = Login {
        name: "kit-user_1.a".to_owned(),
        secret: [secret; 20],
        addresses: vec![cluster.ports[0].address.to_string()],
        authority: Some(fingerprint),
    };
    cluster.credential = login.credential();
    login.to_text()
}

impl<'a> Session<'a> {
    /// Starts the cluster and the program.
    pub(crate) fn start(
        options: &Options,
        setup: Setup,
        stop: &'a AtomicBool,
    ) -> Result<Self, StartError> {
        let (sender, events) = mpsc::sync_channel(16);
        let sockets = sender.clone();
        let deliver = Arc::new(move |event| sockets.send(Event::Socket(event)).is_ok());
        let welcome = match setup {
            Setup::FourNodes => topology::four_nodes(),
            Setup::Hedging | Setup::RepeatWrites => topology::hedging_pair(),
            Setup::Sharing => topology::sharing_pair(),
            Setup::Coordination => topology::coordinating_node(),
            _ => topology::single_node(),
        };
        let mut cluster = Cluster::start(welcome, deliver).map_err(kit_error)?;
        let mut address = cluster.ports[0].address.to_string();
        let (mut authority, mut ca_file) = (None, None);
        match setup {
            Setup::FourNodes if options.commands == Commands::All => {
                address = format!("{},{address}", cluster.listen(None).map_err(kit_error)?);
            }
            Setup::SingleNode
            | Setup::FourNodes
            | Setup::Hedging
            | Setup::RepeatWrites
            | Setup::Sharing
            | Setup::Coordination => {}
            Setup::Fingerprint => {
                // As after a rotation of the cluster's key: the known authority vouches for a newer one.
                let (known, newer) = (Authority::new("known")?, Authority::new("newer")?);
                let chain = [&known.cross_sign(&newer)?, &known.certificate];
                cluster.tls = Some(newer.server(NODE_NAME, &chain)?);
                address = require_login(&mut cluster, 0xa1, known.fingerprint());
                authority = Some(known);
            }
            Setup::CaFile => {
                let known = Authority::new("known")?;
                let file = NamedTempFile::new().map_err(kit_error)?;
                fs::write(&file, known.certificate.pem()).map_err(kit_error)?;
                cluster.tls = Some(known.server("127.0.0.1", &[])?);
                address = require_login(&mut cluster, 0xa1, [7; 32]);
                (authority, ca_file) = (Some(known), Some(file));
            }
        }
        let environment = Environment {
            address: &address,
            timeout: match options.commands {
                Commands::All => TIMEOUT,
                Commands::Basic => BASIC_TIMEOUT,
            },
            ca_file: ca_file.as_ref().map(NamedTempFile::path),
            repeats_writes: matches!(setup, Setup::RepeatWrites),
        };
        let deliver = move |output| sender.send(Event::Program(output)).is_ok();
        let program =
            Program::start(&options.program, &environment, deliver).map_err(StartError::Program)?;
        Ok(Session {
            program,
            events,
            cluster,
            authority,
            exemption: None,
            _ca_file: ca_file,
            commands: options.commands,
            stop,
            rule: match setup {
                Setup::FourNodes if options.commands == Commands::All => {
                    "rules 1 and 4, try the next given address (the first one is dead on purpose)"
                }
                Setup::SingleNode
                | Setup::FourNodes
                | Setup::Hedging
                | Setup::RepeatWrites
                | Setup::Sharing
                | Setup::Coordination => "rules 1 and 4, connect to a given address",
                Setup::Fingerprint => "rules 1 and 2, log in with a fingerprint",
                Setup::CaFile => "rule 2, prefer a CA file to a fingerprint",
            },
            running: BTreeMap::new(),
            finished: BTreeMap::new(),
            serial: 0,
            has_played: false,
            expects_end: false,
        })
    }

    /// Waits until the program has answered a command.
    pub(crate) fn connect(&mut self, limit: Duration) -> Checked {
        let end = Instant::now() + limit;
        self.send(UNTAGGED, "get ready");
        let mut outcome = self.finish_within(limit, UNTAGGED, healthy);
        if let Err(violation) = &mut outcome
            && Instant::now() >= end
        {
            violation.detail +=
                "; check that the program flushes standard output after each result";
        }
        outcome.and_then(|it| it.is("absent")).map_err(|it| self.explain(it))
    }

    /// Closes the program's input, and waits until it has exited with code 0.
    pub(crate) fn end(&mut self) -> Checked {
        let failed = |detail| Violation::of("the test program", detail);
        let end = Instant::now() + PATIENCE;
        self.program.close_input();
        self.expects_end = true;
        while Instant::now() < end {
            match self.program.exit_status() {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(failed(format!("at the end of its input, {status}"))),
                None => self.serve_for(Duration::from_millis(10), healthy)?,
            }
        }
        Err(failed(format!("it still runs {PATIENCE:?} after the end of its input")))
    }

    /// Kills the program, and returns the last lines of its standard error.
    pub(crate) fn into_log(mut self) -> String {
        self.program.kill_for_log()
    }

    /// Runs a scenario with an empty store and a full retry budget.
    pub(crate) fn play(&mut self, script: fn(&mut Session<'_>) -> Checked) -> Checked {
        let Cluster { welcome, links, .. } = &self.cluster;
        for (feature, exemption) in [
            (FEATURE_HEDGE, "the driver does not request HEDGE"),
            (FEATURE_ADD, "the driver does not request ADD"),
            (FEATURE_WATCH, "the driver does not request WATCH"),
            (FEATURE_SHARES, "the driver does not request SHARES"),
            (FEATURE_IPS, "the driver does not request IPS"),
        ] {
            if welcome.features & feature != 0 && !links.iter().any(|it| it.has(feature)) {
                self.exemption = Some(exemption);
                return Ok(());
            }
        }
        self.prepare().and_then(|()| script(self)).map_err(|it| self.explain(it))
    }

    fn prepare(&mut self) -> Checked {
        if std::mem::replace(&mut self.has_played, true) {
            self.cluster.reset();
            self.cluster.store.clear();
            self.require("rule 10, run concurrent calls");
            self.expect("load 26 104 104", "ok 0")?;
        }
        self.cluster.reset();
        self.require("the protocol");
        Ok(())
    }

    fn explain(&self, violation: Violation) -> Violation {
        let detail = format!("{}; {}", violation.detail, self.cluster.trail());
        Violation::of(violation.rule.unwrap_or(self.rule), detail)
    }

    /// Names the rule that the next steps test.
    pub(crate) fn require(&mut self, rule: &'static str) {
        self.rule = rule;
    }

    /// Whether the program knows all commands. Other programs may wrap drivers that predate most rules.
    pub(crate) fn has_all_commands(&self) -> bool {
        self.commands == Commands::All
    }

    /// A key that no step has used.
    pub(crate) fn new_key(&mut self) -> String {
        self.serial += 1;
        format!("k{}", self.serial)
    }

    // ---- commands ---------------------------------------------------------------------------

    fn send(&mut self, call: Call, command: &str) {
        match call {
            UNTAGGED => self.program.send(command),
            Call(tag) => self.program.send(&format!("@{tag} {command}")),
        }
        self.running.insert(call, command.to_owned());
    }

    /// Starts a command. A program with only the basic commands can run one at a time.
    pub(crate) fn begin(&mut self, command: &str) -> Call {
        self.serial += 1;
        let call = if self.has_all_commands() { Call(self.serial) } else { UNTAGGED };
        self.send(call, command);
        call
    }

    pub(crate) fn finish(&mut self, call: Call, handler: impl Handler) -> Checked<Outcome> {
        self.finish_within(PATIENCE, call, handler)
    }

    fn finish_within(
        &mut self,
        limit: Duration,
        call: Call,
        mut handler: impl Handler,
    ) -> Checked<Outcome> {
        let end = Instant::now() + limit;
        loop {
            self.hand_over(&mut handler);
            if let Some(outcome) = self.finished.remove(&call) {
                return Ok(outcome);
            }
            ensure!(
                self.step(end)?,
                "{} has no result after {limit:?}",
                quoted(&self.running[&call])
            );
        }
    }

    pub(crate) fn run(&mut self, command: &str, handler: impl Handler) -> Checked<Outcome> {
        self.send(UNTAGGED, command);
        self.finish(UNTAGGED, handler)
    }

    /// Runs a command on a healthy cluster.
    pub(crate) fn expect(&mut self, command: &str, result: &str) -> Checked {
        self.run(command, healthy)?.is(result)
    }

    /// Runs `VERB KEY ARGUMENTS` with a new key and a short timeout, and leaves its request outstanding. If the host is so
    /// slow that the call ends before its request arrives, tries a longer timeout.
    pub(crate) fn time_out(
        &mut self,
        verb: &str,
        arguments: &str,
    ) -> Checked<(Outcome, Rc<Request>)> {
        for millis in [250, 1000, 4000] {
            let (key, mut kept) = (self.new_key(), None);
            let (option, timeout) = match self.commands {
                Commands::All => (format!(" timeout={millis}"), Duration::from_millis(millis)),
                Commands::Basic => (String::new(), PATIENCE),
            };
            self.send(UNTAGGED, &format!("{verb} {key}{arguments}{option}"));
            let limit = timeout + LATENESS_MAX;
            let outcome = self.finish_within(limit, UNTAGGED, |cluster, request| match request
                .has_key(&key)
            {
                true => kept = Some(request),
                false => cluster.answer(&request),
            })?;
            match kept {
                Some(request) => return Ok((outcome, request)),
                None => outcome.is_one_of(&["not-started", "perhaps"])?,
            }
        }
        Err(Violation::new("calls with a timeout of up to 4 s sent no request in time"))
    }

    // ---- waiting ----------------------------------------------------------------------------

    /// The next request, which the caller must handle.
    pub(crate) fn next_request(&mut self) -> Checked<Rc<Request>> {
        let end = Instant::now() + PATIENCE;
        loop {
            if let Some(request) = self.cluster.inbox.pop_front() {
                return Ok(request);
            }
            if let Some(outcome) = self.finished.values().next() {
                return Err(outcome.instead_of("waiting for a reply"));
            }
            ensure!(self.step(end)?, "no request arrived within {PATIENCE:?}");
        }
    }

    /// Serves as a healthy cluster until the condition holds.
    pub(crate) fn wait_until(&mut self, what: &str, is_met: impl Fn(&Cluster) -> bool) -> Checked {
        let end = Instant::now() + PATIENCE;
        while !is_met(&self.cluster) {
            ensure!(self.step(end)?, "waited {PATIENCE:?} until {what}");
            self.hand_over(&mut healthy);
        }
        Ok(())
    }

    pub(crate) fn serve_for(&mut self, time: Duration, mut handler: impl Handler) -> Checked {
        let end = Instant::now() + time;
        while self.step(end)? {
            self.hand_over(&mut handler);
        }
        Ok(())
    }

    /// Repeats a check until it passes, for behaviour that a driver may delay, or suspend when the host is slow. The outer
    /// error of `check` ends the scenario at once, and the inner one only after `limit` and several rounds.
    pub(crate) fn eventually(
        &mut self,
        limit: Duration,
        mut check: impl FnMut(&mut Self) -> Checked<Checked>,
    ) -> Checked {
        const ROUNDS_MIN: u32 = 12;
        let (end, mut rounds) = (Instant::now() + limit, 0);
        while let Err(violation) = check(self)? {
            rounds += 1;
            if rounds >= ROUNDS_MIN && Instant::now() > end {
                return Err(violation);
            }
            self.serve_for(Duration::from_millis(30) * rounds.min(ROUNDS_MIN), healthy)?;
        }
        Ok(())
    }

    fn hand_over(&mut self, handler: &mut impl Handler) {
        while let Some(request) = self.cluster.inbox.pop_front() {
            handler(&mut self.cluster, request);
        }
    }

    /// Handles at most one event. Returns false if `end` has passed.
    fn step(&mut self, end: Instant) -> Checked<bool> {
        ensure!(!self.stop.load(Ordering::Relaxed), "interrupted");
        let Some(left) = end.checked_duration_since(Instant::now()) else { return Ok(false) };
        match self.events.recv_timeout(left.min(STOP_INTERVAL)) {
            Ok(Event::Socket(event)) => self.cluster.handle(event)?,
            Ok(Event::Program(Output::Line(line))) => self.take_result(&line)?,
            Ok(Event::Program(Output::LineTooLong)) => {
                return Err(Violation::of(
                    "the test program",
                    "it wrote a line of more than 1 MiB",
                ));
            }
            Ok(Event::Program(Output::End)) if self.expects_end => {}
            Ok(Event::Program(Output::End)) => return Err(Violation::new("the program has ended")),
            Err(_) => {}
        }
        Ok(true)
    }

    fn take_result(&mut self, line: &str) -> Checked {
        let tagged = line.strip_prefix('@').and_then(|rest| {
            let (tag, result) = rest.split_once(' ')?;
            Some((Call(tag.parse().ok()?), result))
        });
        let (call, result) = tagged.unwrap_or((UNTAGGED, line));
        let detail = match self.running.remove(&call) {
            None => format!("{} is not the result of a running command", quoted(line)),
            Some(command) if result == "unsupported" => {
                format!("{} is unsupported", quoted(&command))
            }
            Some(command) => {
                self.finished.insert(call, Outcome { command, result: result.to_owned() });
                return Ok(());
            }
        };
        Err(Violation::of("the test program", detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_program_is_advised_to_flush() {
        let program = vec!["sleep".into(), "100".into()];
        let options = Options { program, only: None, commands: Commands::All };
        let stop = AtomicBool::new(false);
        let mut session = Session::start(&options, Setup::SingleNode, &stop).unwrap();
        let failure = session.connect(Duration::from_millis(10)).unwrap_err().to_string();
        assert!(failure.contains("flushes standard output"), "{failure}");
    }
}
