//! The real binary under test: start, requests, stop, kill, and restart.
//!
//! Invariant: every process that is started here is ended here, by its own id, also when the test
//! panics; the system assigns the ports; data is stored under the build directory, on a disk that
//! supports direct I/O. The binary is the one that cargo built for these tests, unless `ANNULUS_BIN`
//! names another.

#![expect(clippy::disallowed_methods, reason = "real processes are waited for in real time")]

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use annulus_net::client::{BlockingClient, BlockingNamespace, ClientOptions};
use serde_json::Value;

/// How long a server may take to become ready, or to refuse to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a server may take to stop, as documented.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Gives `put`, `get`, `del` and `login` the timeout of the other commands. Their default of 1 s fails a test whenever
/// the disk stalls.
pub(crate) const LONG_TIMEOUT: (&str, &str) = ("ANNULUS_TIMEOUT", "30s");

/// Disk space that a server under test keeps free: little, so that tests pass where a build has
/// left little. The product's default refuses new data below 1 GiB.
pub(crate) const DISK_RESERVE: &str = "4MiB";

const MISSING: &str = "a released program is missing; set ANNULUS_RELEASED to the paths of the \
    released programs, oldest first, separated by colons";

/// The program under test.
pub(crate) fn binary() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| {
        if let Some(given) = std::env::var_os("ANNULUS_BIN") {
            let path = PathBuf::from(given);
            assert!(path.is_file(), "ANNULUS_BIN: {} not found", path.display());
            return path;
        }
        PathBuf::from(env!("CARGO_BIN_EXE_annulus"))
    })
}

/// The released programs, which write old data and backups. `ANNULUS_RELEASED` lists their paths, the oldest first,
/// separated by colons. Fails the test if it lists none, so the test must be marked as ignored.
pub(crate) fn releases() -> Vec<PathBuf> {
    let list = std::env::var_os("ANNULUS_RELEASED").filter(|list| !list.is_empty()).expect(MISSING);
    let check =
        |path: &PathBuf| assert!(path.is_file(), "ANNULUS_RELEASED: {} not found", path.display());
    std::env::split_paths(&list).inspect(check).collect()
}

/// The only released program that must work together with this version.
pub(crate) fn last_release() -> PathBuf {
    releases().pop().expect(MISSING)
}

/// The load generator: the one beside the program under test, or else the one that cargo built.
pub(crate) fn bench() -> PathBuf {
    let beside = binary().with_file_name("annulus-bench");
    if beside.is_file() { beside } else { env!("CARGO_BIN_EXE_annulus-bench").into() }
}

/// Runs the load generator against a server and returns the JSON document that it prints.
#[must_use]
pub(crate) fn load(server: &Server, arguments: &[&str]) -> Value {
    let output = plain_command(bench())
        .args(["run", "--json", "--addr", &server.client.to_string()])
        .args(arguments)
        .stderr(Stdio::inherit())
        .output()
        .expect("the load generator starts");
    serde_json::from_slice(&output.stdout).expect("it prints one document")
}

/// A new directory for one test, on the disk of the build directory. Removed when dropped. The first call
/// waits until the test may run.
#[must_use]
pub(crate) fn scratch() -> tempfile::TempDir {
    super::schedule::admit();
    let base = env!("CARGO_TARGET_TMPDIR");
    fs::create_dir_all(base).expect("the build directory can be written");
    tempfile::Builder::new().prefix("e2e-").tempdir_in(base).expect("a new directory")
}

/// The result of a command.
#[derive(Clone, Debug)]
pub(crate) struct CommandOutput {
    /// The exit code; -1 when a signal ended it.
    pub code: i32,
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Standard output as text.
    #[must_use]
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.stdout).expect("the output is text")
    }

    /// Standard output as one JSON document.
    #[must_use]
    pub(crate) fn json(&self) -> Value {
        let text = self.text();
        assert_eq!(text.matches('\n').count(), 1, "one line: {self:?}");
        serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts the exit code.
    #[must_use]
    #[track_caller]
    pub(crate) fn expect_code(self, code: i32) -> CommandOutput {
        assert_eq!(self.code, code, "stdout {:?}, stderr {}", self.text(), self.stderr);
        self
    }
}

/// Runs the program with these arguments and this input.
pub(crate) fn annulus_with_input<S: AsRef<OsStr>>(
    arguments: impl IntoIterator<Item = S>,
    input: &[u8],
) -> CommandOutput {
    run_with_input(binary(), arguments, input)
}

/// Runs a program with these arguments and this input, without the caller's `ANNULUS_*` variables.
pub(crate) fn run_with_input<S: AsRef<OsStr>>(
    program: &Path,
    arguments: impl IntoIterator<Item = S>,
    input: &[u8],
) -> CommandOutput {
    let mut child = plain_command(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let (mut stdin, input) = (child.stdin.take().expect("piped"), input.to_vec());
    // It may exit before it has read everything.
    let feed = thread::spawn(move || drop(stdin.write_all(&input)));
    let output = child.wait_with_output().expect("the program ends");
    feed.join().expect("nothing panics there");
    CommandOutput {
        code: output.status.code().unwrap_or(-1),
        stdout: output.stdout,
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Runs the program with these arguments.
pub(crate) fn annulus<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> CommandOutput {
    annulus_with_input(arguments, b"")
}

/// A command without the caller's `ANNULUS_*` variables.
pub(crate) fn plain_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ANNULUS_") {
            command.env_remove(name);
        }
    }
    command
}

/// Start options of a server.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    data_dir: PathBuf,
    arguments: Vec<String>,
    wrapper: Vec<String>,
    /// A program other than the one under test.
    program: Option<PathBuf>,
}

impl Setup {
    /// A small server on this directory: two shards, little memory, small segments, so that new
    /// segments and flushes are frequent.
    #[must_use]
    pub(crate) fn new(data_dir: impl Into<PathBuf>) -> Setup {
        let mut setup = Setup::bare(data_dir);
        setup.arguments.extend(super::schedule::server_options());
        setup.with("memory", "256MiB").with("segment-size", "4MiB").with("memtable-size", "2MiB")
    }

    /// A server with the product's defaults, except for ports, directory and reserved disk space.
    #[must_use]
    pub(crate) fn bare(data_dir: impl Into<PathBuf>) -> Setup {
        let setup =
            Setup { data_dir: data_dir.into(), arguments: vec![], wrapper: vec![], program: None };
        let any = "127.0.0.1:0";
        setup
            .with("listen", any)
            .with("peer-listen", any)
            .with("admin-listen", any)
            .with("disk-reserve", DISK_RESERVE)
    }

    /// Sets an option; the last value of an option counts.
    #[must_use]
    pub(crate) fn with(mut self, option: &str, value: &str) -> Setup {
        let begin = format!("--{option}=");
        self.arguments.retain(|argument| !argument.starts_with(&begin));
        self.arguments.push(begin + value);
        self
    }

    /// Adds `--accept-loss`, for one start.
    #[must_use]
    pub(crate) fn accepting_loss(mut self) -> Setup {
        self.arguments.push("--accept-loss".to_owned());
        self
    }

    /// Adds `--standalone`: opens the data apart from its cluster.
    #[must_use]
    pub(crate) fn standalone(mut self) -> Setup {
        self.arguments.push("--standalone".to_owned());
        self
    }

    /// Adds `--speak-next`: supports the next version of the protocols as well, as the next release
    /// would.
    #[must_use]
    pub(crate) fn with_next_level(mut self) -> Setup {
        self.arguments.push("--speak-next".to_owned());
        self
    }

    /// Starts the server through this command, which must exec the arguments that follow it.
    #[must_use]
    pub(crate) fn under(mut self, wrapper: &[&str]) -> Setup {
        self.wrapper = wrapper.iter().map(|&word| word.to_owned()).collect();
        self
    }

    /// Runs this program instead of the one under test; none for that one.
    #[must_use]
    pub(crate) fn running(self, program: Option<&Path>) -> Setup {
        Setup { program: program.map(Path::to_owned), ..self }
    }

    /// The same options for another data directory.
    #[must_use]
    pub(crate) fn at(&self, data_dir: PathBuf) -> Setup {
        Setup { data_dir, ..self.clone() }
    }

    /// The data directory.
    #[must_use]
    pub(crate) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    fn command(&self, name: &str) -> Command {
        let program = match &self.program {
            Some(program) => program.as_path(),
            None => binary(),
        };
        let mut command = match self.wrapper.split_first() {
            Some((first, rest)) => {
                let mut command = plain_command(first);
                command.args(rest).arg(program);
                command
            }
            None => plain_command(program),
        };
        command.arg(name).args(&self.arguments);
        // With a list of drives as an option, `data_dir` only names the log.
        if !self.arguments.iter().any(|it| it.starts_with("--data-dir=")) {
            command.arg("--data-dir").arg(&self.data_dir);
        }
        command.stdin(Stdio::null());
        command
    }

    /// The report of `annulus doctor` for these options.
    #[must_use]
    pub(crate) fn doctor(&self) -> Value {
        let output = self.command("doctor").arg("--json").output().expect("the program starts");
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("no report: {output:?}"))
    }

    /// Starts the server and waits until it is ready.
    ///
    /// # Panics
    /// When it does not start.
    #[must_use]
    #[track_caller]
    pub(crate) fn start(&self) -> Server {
        self.try_start().unwrap_or_else(|ran| panic!("the server did not start: {ran:?}"))
    }

    /// Creates the data directory in a process of its own. A cluster that is bootstrapped from a list with this
    /// node then counts as an existing one, and keeps the lowest format version and placement version 1.
    #[must_use]
    #[track_caller]
    pub(crate) fn restarted(&self) -> Setup {
        self.start().kill_nine()
    }

    /// Starts a server that must refuse to start, and returns its output.
    ///
    /// # Panics
    /// When it starts.
    #[must_use]
    #[track_caller]
    pub(crate) fn refusal(&self) -> CommandOutput {
        match self.try_start() {
            Ok(server) => panic!("it serves: {}", server.ready),
            Err(ran) => ran,
        }
    }

    /// Starts the server, and does not wait for it. Its addresses are unknown.
    pub(crate) fn spawn(&self) -> Server {
        let log = self.data_dir.with_extension("stderr");
        let stderr = File::options().create(true).append(true).open(&log).expect("a log file");
        let log_start = stderr.metadata().expect("a log file").len();
        let child = self.command("serve").stdout(Stdio::piped()).stderr(stderr).spawn();
        Server {
            child: child.expect("the program starts"),
            setup: self.clone(),
            ready: String::new(),
            client: nowhere(),
            peer: nowhere(),
            admin: nowhere(),
            shards: 0,
            log,
            log_start,
            rest_of_stdout: None,
        }
    }

    /// Starts the server and waits until it is ready or has exited.
    ///
    /// # Errors
    /// The exit code and output.
    pub(crate) fn try_start(&self) -> Result<Server, CommandOutput> {
        let mut server = self.spawn();
        let stdout = server.child.stdout.take().expect("piped");
        let (sender, receiver) = mpsc::channel();
        server.rest_of_stdout = Some(thread::spawn(move || {
            let mut stdout = BufReader::new(stdout);
            let mut line = String::new();
            // An error gives an empty line, which no server prints.
            let _ = stdout.read_line(&mut line);
            let _ = sender.send(line);
            let mut rest = Vec::new();
            let _ = stdout.read_to_end(&mut rest);
            rest
        }));
        let line = receiver.recv_timeout(START_TIMEOUT).unwrap_or_default();
        if line.starts_with("annulus ready ") {
            server.read_ready(line.trim_end());
            return Ok(server);
        }
        let status = server.wait(Duration::from_secs(10));
        let stdout = line.into_bytes();
        let code = status.and_then(|status| status.code()).unwrap_or(-1);
        Err(CommandOutput { code, stdout, stderr: server.stderr() })
    }
}

/// Sets the flag when dropped, also by a panic, so that threads stop and a scope does not wait
/// forever.
#[derive(Debug)]
pub(crate) struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn nowhere() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

/// A running server. Killed when dropped.
#[derive(Debug)]
pub(crate) struct Server {
    child: Child,
    setup: Setup,
    /// Its ready line.
    pub ready: String,
    /// Address for clients.
    pub client: SocketAddr,
    /// Address for other nodes.
    pub peer: SocketAddr,
    /// Address for HTTP.
    pub admin: SocketAddr,
    /// The number of shards.
    pub shards: u32,
    log: PathBuf,
    log_start: u64,
    rest_of_stdout: Option<thread::JoinHandle<Vec<u8>>>,
}

impl Server {
    fn read_ready(&mut self, line: &str) {
        self.ready = line.to_owned();
        let field = |name: &str| {
            let begin = format!(" {name}=");
            let at = line.find(&begin).unwrap_or_else(|| panic!("no {name} in {line}"));
            let rest = &line[at + begin.len()..];
            rest.split(' ').next().expect("split gives a part").to_owned()
        };
        let address = |name: &str| field(name).parse().expect("an address");
        (self.client, self.peer) = (address("client"), address("peer"));
        self.admin = field("admin").parse().unwrap_or_else(|_| nowhere());
        self.shards = field("shards").parse().expect("a number");
    }

    /// The process.
    #[must_use]
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Its start options.
    #[must_use]
    pub(crate) fn setup(&self) -> &Setup {
        &self.setup
    }

    /// Its output on stderr since it started.
    #[must_use]
    pub(crate) fn stderr(&self) -> String {
        let bytes = fs::read(&self.log).unwrap_or_default();
        let from = usize::try_from(self.log_start).expect("a log fits memory").min(bytes.len());
        String::from_utf8_lossy(&bytes[from..]).into_owned()
    }

    /// Waits until its log contains this text, and returns the log. A thread of its own writes the log, so a line can
    /// appear after the reply or the ready line that follows it.
    #[track_caller]
    pub(crate) fn await_log(&self, text: &str) -> String {
        let mut log = String::new();
        eventually(text, START_TIMEOUT, || {
            log = self.stderr();
            log.contains(text) && log.ends_with('\n')
        });
        log
    }

    /// Creates a client for it.
    #[must_use]
    pub(crate) fn client(&self) -> BlockingClient {
        let options = ClientOptions {
            timeout: Duration::from_secs(20),
            connect_timeout: Duration::from_secs(10),
            ..ClientOptions::new([self.client.to_string()])
        };
        BlockingClient::connect(options).expect("the server answers")
    }

    /// The default namespace, through a new client.
    #[must_use]
    pub(crate) fn namespace(&self) -> BlockingNamespace {
        self.client().namespace("default").expect("it is always there")
    }

    /// Runs the command line client against it.
    #[must_use]
    pub(crate) fn cli(&self, arguments: &[&str]) -> CommandOutput {
        self.cli_with_input(arguments, b"")
    }

    /// Like [`Server::cli`], with input.
    #[must_use]
    pub(crate) fn cli_with_input(&self, arguments: &[&str], input: &[u8]) -> CommandOutput {
        let address = self.client.to_string();
        // After the arguments, but before values that begin like options.
        let end = arguments.iter().position(|word| *word == "--").unwrap_or(arguments.len());
        let mut all = arguments[..end].to_vec();
        all.extend(["--addr", &address, "--timeout", "20s"]);
        all.extend(&arguments[end..]);
        annulus_with_input(all, input)
    }

    /// Its counters.
    #[must_use]
    pub(crate) fn stats(&self) -> Value {
        self.cli(&["stats", "--json"]).expect_code(0).json()
    }

    /// The cluster status as this server reports it.
    #[must_use]
    pub(crate) fn status(&self) -> Value {
        self.cli(&["status", "--json"]).expect_code(0).json()
    }

    /// Whether it reports this many members, all up, and no partition moving.
    #[must_use]
    pub(crate) fn is_settled(&self, members: usize) -> bool {
        let status = self.status();
        let rows = status["nodes"].as_array().expect("a row for each member");
        status["partitions_left"] == 0
            && rows.len() == members
            && rows.iter().all(|row| row["state"] == "up")
    }

    /// Waits until `/ready` succeeds. In a new cluster, the node then votes on all its partitions.
    #[track_caller]
    pub(crate) fn await_ready(&self) {
        eventually("the node is ready", 2 * START_TIMEOUT, || {
            self.http("GET /ready HTTP/1.0\r\n\r\n").0 == 200
        });
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill_nine(mut self) -> Setup {
        self.child.kill().expect("it is our child");
        self.child.wait().expect("it is our child");
        self.setup.clone()
    }

    /// Stops the server with SIGTERM, and returns how long that took.
    ///
    /// # Panics
    /// When it takes too long, does not exit with 0, or has printed more on stdout than its ready
    /// line.
    pub(crate) fn terminate(mut self) -> (Setup, Duration) {
        let begin = Instant::now();
        self.signal(libc::SIGTERM);
        let status = self.wait(STOP_TIMEOUT + Duration::from_secs(5));
        let took = begin.elapsed();
        let stderr = self.stderr();
        assert_eq!(status.and_then(|status| status.code()), Some(0), "stderr: {stderr}");
        assert!(took < STOP_TIMEOUT, "it took {took:?}");
        let rest = self.rest_of_stdout.take().expect("once").join().expect("it only reads");
        assert!(rest.is_empty(), "stdout: {}", String::from_utf8_lossy(&rest));
        (self.setup.clone(), took)
    }

    /// Sends a signal.
    pub(crate) fn signal(&self, signal: i32) {
        send_signal(libc::pid_t::try_from(self.pid()).expect("a process id"), signal);
    }

    /// Waits until it exits.
    pub(crate) fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let until = Instant::now() + timeout;
        loop {
            match self.child.try_wait().expect("it is our child") {
                Some(status) => return Some(status),
                None if Instant::now() >= until => return None,
                None => thread::sleep(Duration::from_millis(5)),
            }
        }
    }

    /// Resident memory in bytes.
    #[must_use]
    pub(crate) fn resident(&self) -> u64 {
        self.memory("VmRSS:")
    }

    /// The most that it has been since the start.
    #[must_use]
    pub(crate) fn resident_peak(&self) -> u64 {
        self.memory("VmHWM:")
    }

    fn memory(&self, name: &str) -> u64 {
        let status = self.proc("status");
        let line = status.lines().find(|line| line.starts_with(name)).expect("it is listed");
        let kib = line.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok());
        kib.expect("a number of KiB") << 10
    }

    /// Number of open file descriptors.
    #[must_use]
    pub(crate) fn descriptors(&self) -> usize {
        fs::read_dir(format!("/proc/{}/fd", self.pid())).expect("it runs").count()
    }

    /// Processor time used so far by all its threads.
    #[must_use]
    pub(crate) fn cpu_time(&self) -> Duration {
        let stat = self.proc("stat");
        let after_name = stat.rsplit_once(')').expect("the name is in brackets").1;
        let fields: Vec<&str> = after_name.split_whitespace().collect();
        let ticks = |at: usize| fields[at].parse::<u64>().expect("a number");
        // Fields 14 and 15, counted from 1; the first two are before the bracket. 100 a second.
        Duration::from_millis((ticks(11) + ticks(12)) * 10)
    }

    fn proc(&self, name: &str) -> String {
        fs::read_to_string(format!("/proc/{}/{name}", self.pid())).expect("it runs")
    }

    /// Sends a request to the admin address; returns the status and the body.
    #[must_use]
    pub(crate) fn http(&self, request: &str) -> (u16, String) {
        let mut stream = std::net::TcpStream::connect(self.admin).expect("it listens");
        stream.set_read_timeout(Some(Duration::from_secs(10))).expect("a time-out is set");
        // The server may refuse the request and close before it has read everything.
        let _ = stream.write_all(request.as_bytes());
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        let answer = String::from_utf8_lossy(&answer).into_owned();
        let status = answer.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
        let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body).to_owned();
        (status, body)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            // It may exit by itself in the meantime.
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
        if thread::panicking() {
            eprintln!("stderr of the server:\n{}", self.stderr());
        }
    }
}

/// Sends a signal to a process of the test. After SIGSTOP, waits until it has stopped.
pub(crate) fn send_signal(pid: libc::pid_t, signal: i32) {
    // SAFETY: the call uses no memory.
    assert_eq!(unsafe { libc::kill(pid, signal) }, 0, "the process exists");
    if signal == libc::SIGSTOP {
        // A thread can serve another request before the signal reaches it.
        let is_running = |task: fs::DirEntry| {
            let stat = fs::read_to_string(task.path().join("stat")).unwrap_or_default();
            stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['R', 'S']))
        };
        eventually("all threads have stopped", START_TIMEOUT, || {
            let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("the process exists");
            !tasks.flatten().any(is_running)
        });
    }
}

/// Waits until a condition holds.
///
/// # Panics
/// When it does not hold in time.
#[track_caller]
pub(crate) fn eventually(what: &str, timeout: Duration, mut holds: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !holds() {
        let waited = begin.elapsed();
        assert!(waited < timeout, "not within {timeout:?}: {what}");
        // Many conditions start a process, so a long wait checks less often.
        thread::sleep((waited / 10).clamp(Duration::from_millis(20), Duration::from_millis(250)));
    }
}

/// Empties `default` and makes it `lww` and `ap`, for tests of consistency levels, hints and stale replicas.
#[track_caller]
pub(crate) fn make_default_sloppy(cli: impl Fn(&[&str]) -> CommandOutput) {
    for command in
        [["ns", "truncate", "default", "--mode=lww"], ["ns", "set", "default", "--availability=ap"]]
    {
        eventually("`default` is changed", 4 * START_TIMEOUT, || cli(&command).code == 0);
    }
}

/// Repeats `ns create` until the namespace exists. In a new cluster, an attempt can fail and still take effect.
#[track_caller]
pub(crate) fn create_namespace(attempt: impl Fn() -> CommandOutput) {
    eventually("the namespace is created", 4 * START_TIMEOUT, || {
        let output = attempt();
        output.code == 0 || output.stderr.contains("exists")
    });
}
