//! The test program of the Rust driver: commands on standard input, results on standard output.
//!
//! `docs/reference/conformance.md` specifies it. It uses only the public API of `annulus-client`.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "an application with threads; no shard runs here"
)]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{BufRead as _, Write as _};
use std::str::FromStr;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Poll, Wake, Waker};
use std::time::Duration;

use annulus_client::{
    BatchAnswer, BatchOperation, BlockingClient, BlockingLock, BlockingNamespace, ChangesOptions,
    Class, Condition, Context, Error, Kind, LockOptions, OperationFlags, RangeOptions, Read,
    ReadOptions, ScanOptions, Tls, Version, WriteOptions, Written, parse_url, split_item_key,
};

/// The driver counts expiry times from 2024-01-01.
const EPOCH_UNIX_MS: u64 = 1_704_067_200_000;

/// The result of a command that has failed.
struct Failure(&'static str);

const UNSUPPORTED: Failure = Failure("unsupported");

type Outcome<T = String> = Result<T, Failure>;

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        eprintln!("{error}");
        Failure(match error.class() {
            _ if matches!(error, Error::ConditionFailed { .. }) => "condition-false",
            Class::NotStarted => "not-started",
            Class::MayBeApplied => "perhaps",
            Class::Refused | Class::Answered => "refused",
        })
    }
}

struct Program {
    client: BlockingClient,
    namespaces: Mutex<BTreeMap<String, BlockingNamespace>>,
    /// The latest lock of each namespace and key.
    locks: Mutex<BTreeMap<String, Arc<BlockingLock>>>,
}

/// The namespace and the options of one command.
struct Command<'a> {
    namespace: BlockingNamespace,
    options: BTreeMap<&'a str, &'a str>,
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (mut options, mut access) = parse_url(&std::env::var("ANNULUS_ADDRESS")?)?;
    let timeout_ms = std::env::var("ANNULUS_TIMEOUT_MS").map_or(Ok(1000), |it| it.parse())?;
    options.timeout = Duration::from_millis(timeout_ms);
    options.connect_timeout = options.timeout;
    if let Some(path) = std::env::var_os("ANNULUS_TLS_CA") {
        access.tls = Some(Tls::trusting(path.as_ref())?);
    }
    let client = BlockingClient::connect_with(options, access)?;
    client.set_repeat_writes(std::env::var("ANNULUS_REPEAT_WRITES").is_ok_and(|it| it == "1"));
    let program = &Program { client, namespaces: Mutex::default(), locks: Mutex::default() };
    std::thread::scope(|scope| {
        for line in std::io::stdin().lock().lines() {
            let line = line?;
            if line.starts_with('@') {
                scope.spawn(move || program.answer(&line));
            } else {
                program.answer(&line);
            }
        }
        Ok(())
    })
}

impl Program {
    fn answer(&self, line: &str) {
        let words: Vec<&str> = line.split(' ').collect();
        let (tag, words) = words.split_at(usize::from(line.starts_with('@')));
        let result = self.execute(words).unwrap_or_else(|failure| failure.0.to_owned());
        let line = [tag, &[result.as_str()]].concat().join(" ") + "\n";
        std::io::stdout().write_all(line.as_bytes()).expect("the output is open");
    }

    fn execute(&self, words: &[&str]) -> Outcome {
        let (&name, words) = words.split_first().ok_or(UNSUPPORTED)?;
        let (count, known) = match (name, words) {
            ("sleep", [millis]) => {
                std::thread::sleep(Duration::from_millis(parse(millis)?));
                return Ok("ok".to_owned());
            }
            ("login", [url]) => {
                self.client.set_login(url.parse().map_err(|_| Failure("refused"))?)?;
                return Ok("ok".to_owned());
            }
            ("get" | "delete" | "get-many", _) => (1, "ns timeout"),
            ("put" | "append" | "put-many" | "pipeline", _) => (2, "ns timeout"),
            ("read", _) => (1, "ns timeout level"),
            ("write", _) => (2, "ns timeout level if context ttl"),
            ("remove", _) => (1, "ns timeout level if context"),
            ("range", _) => (1, "ns timeout from to prefix reverse limit"),
            ("delete-range", _) => (1, "ns timeout from to prefix"),
            ("add", _) => (2, "ns timeout ttl"),
            ("watch", _) => (2, "ns"),
            ("lock", _) => (1, "ns ttl wait owner"),
            ("held" | "unlock", _) => (1, "ns"),
            ("scan" | "mode", _) => (0, "ns"),
            ("feed", _) => (0, "ns since prefix"),
            ("load", _) => (3, "ns"),
            _ => return Err(UNSUPPORTED),
        };
        let (arguments, options) = words.split_at_checked(count).ok_or(UNSUPPORTED)?;
        let is_known = |(name, _): &(&str, &str)| known.split(' ').any(|it| it == *name);
        let options = options.iter().map(|option| option.split_once('=').filter(is_known));
        let options: BTreeMap<_, _> = options.collect::<Option<_>>().ok_or(UNSUPPORTED)?;
        let namespace = self.namespace(options.get("ns").unwrap_or(&"default"))?;
        let command = Command { namespace, options };
        match (name, arguments) {
            ("lock" | "held" | "unlock", [key]) => self.use_lock(name, &command, key),
            _ => command.execute(name, arguments),
        }
    }

    fn use_lock(&self, name: &str, command: &Command<'_>, key: &str) -> Outcome {
        let locks = || self.locks.lock().expect("no command has panicked");
        let id = format!("{} {key}", command.namespace.asynchronous().name());
        let latest = locks().get(&id).cloned();
        Ok(match name {
            "lock" => {
                let lock =
                    Arc::new(command.namespace.lock(&command.key(key)?, &command.lock_options()?)?);
                let _replaced = locks().insert(id, Arc::clone(&lock));
                ok([lock.token().to_string()])
            }
            "held" if latest.as_ref().is_some_and(|it| it.is_held()) => "ok yes".to_owned(),
            "held" => "ok no".to_owned(),
            _ => latest.map_or(Ok(()), |it| it.release()).map(|()| ok([]))?,
        })
    }

    fn namespace(&self, name: &str) -> Outcome<BlockingNamespace> {
        let opened = || self.namespaces.lock().expect("no command has panicked");
        if let Some(namespace) = opened().get(name) {
            return Ok(namespace.clone());
        }
        let namespace = self.client.namespace(name)?;
        Ok(opened().entry(name.to_owned()).or_insert(namespace).clone())
    }
}

impl Command<'_> {
    fn execute(&self, name: &str, arguments: &[&str]) -> Outcome {
        let (namespace, write) = (&self.namespace, self.write_options()?);
        let read = ReadOptions { level: write.level, timeout: write.timeout, ..Default::default() };
        let plain_read = ReadOptions { flags: OperationFlags::NO_CONTEXT, ..read.clone() };
        Ok(match (name, arguments) {
            ("get", [key]) => value_text(namespace.read(&self.key(key)?, &plain_read)?, ' ')?,
            ("read", [key]) => read_text(namespace.read(&self.key(key)?, &read)?),
            ("put" | "write", [key, value]) => {
                let written = namespace.put_with(&self.key(key)?, &decode(value)?, &write)?;
                if name == "put" { ok([]) } else { written_text(written) }
            }
            ("delete" | "remove", [key]) => {
                let written = namespace.delete_with(&self.key(key)?, &write)?;
                if name == "delete" { ok([]) } else { written_text(written) }
            }
            ("append", [key, suffix]) => {
                let suffix = decode(suffix)?;
                let value = namespace.update_with(&self.key(key)?, &write, |value| {
                    Ok::<_, Error>(Some([value.unwrap_or_default(), &suffix].concat()))
                })?;
                format!("value {}", encode(&value.unwrap_or_default()))
            }
            ("mode", []) => ok([namespace.asynchronous().mode_name().to_owned()]),
            ("add", [key, delta]) => {
                ok([namespace.add_with(&self.key(key)?, parse(delta)?, &write)?.to_string()])
            }
            ("watch", [key, count]) => {
                let states = namespace.watch(&self.key(key)?).take(parse(count)?);
                ok(states.map(|state| value_text(state?, ',')).collect::<Result<Vec<_>, _>>()?)
            }
            ("get-many", [keys]) => self.batch(keys.split(',').map(|key| {
                Ok(BatchOperation::Get { key: self.key(key)?, options: plain_read.clone() })
            }))?,
            ("put-many", [keys, values]) => {
                self.batch(keys.split(',').zip(values.split(',')).map(|(key, value)| {
                    let (key, value) = (self.key(key)?, decode(value)?);
                    Ok(BatchOperation::Put { key, value, options: write.clone() })
                }))?
            }
            ("pipeline", [key, values]) => {
                let (namespace, key) = (namespace.asynchronous(), self.key(key)?);
                let values: Vec<_> = values.split(',').map(decode).collect::<Outcome<_>>()?;
                let puts = values.iter().map(|value| namespace.put_with(&key, value, &write));
                ok(run_all(puts).into_iter().map(|put| entry(put.map(BatchAnswer::Written))))
            }
            ("range", [group]) => {
                let mut words = Vec::new();
                for item in namespace.range(&decode(group)?, self.range_options()?) {
                    let item = item?;
                    let name = encode(&item.item);
                    words.extend(
                        item.values.iter().map(|it| format!("{name},{}", encode(&it.value))),
                    );
                }
                ok(words)
            }
            ("delete-range", [group]) => {
                let range = self.range_options()?.allow_whole_group(false);
                let deleted = namespace.delete_range(&decode(group)?, range, &write);
                ok([deleted.map_err(|stopped| stopped.error)?.to_string()])
            }
            ("scan", []) => {
                let words = namespace.scan(ScanOptions::default()).map(|record| {
                    record.map(|it| format!("{},{}", self.key_text(&it.key), encode(&it.value)))
                });
                ok(words.collect::<Result<Vec<_>, _>>()?)
            }
            ("feed", []) => self.feed()?,
            ("load", [callers, count, key_count]) => {
                self.load(parse(callers)?, parse(count)?, parse(key_count)?)?
            }
            _ => return Err(UNSUPPORTED),
        })
    }

    fn batch(&self, operations: impl Iterator<Item = Outcome<BatchOperation>>) -> Outcome {
        let (mut valid, mut failures) = (Vec::new(), Vec::new());
        for operation in operations {
            failures.push(operation.map(|operation| valid.push(operation)).err());
        }
        let mut results = self.namespace.batch(&valid, self.millis("timeout")?).into_iter();
        Ok(ok(failures.into_iter().filter_map(|failure| match failure {
            Some(failure) => Some(failure.0.to_owned()),
            None => results.next().map(entry),
        })))
    }

    fn feed(&self) -> Outcome {
        let mut options = ChangesOptions::default();
        options.since = self.option("since", parse)?;
        options.prefix = self.option("prefix", decode)?.unwrap_or_default();
        let (mut cursor, mut words) = (String::new(), Vec::new());
        for batch in self.namespace.changes(options) {
            let batch = batch?;
            cursor = batch.cursor.map_or(cursor, |it| it.to_string());
            for record in batch.records {
                let version = Version { timestamp: record.timestamp, dot: record.dot };
                let key = self.key_text(&record.key);
                words.push(match record.kind {
                    Kind::Delete => format!("{key},{version}"),
                    _ => format!("{key},{version},{}", encode(&record.value)),
                });
            }
        }
        Ok(ok([cursor].into_iter().chain(words)))
    }

    /// The callers are tasks on one thread, so the driver combines their requests into few writes.
    fn load(&self, callers: usize, count: usize, key_count: usize) -> Outcome {
        let namespace = &self.namespace.asynchronous();
        let caller = |first| async move {
            let (mut key, mut found) = (String::new(), 0);
            for number in (first..count).step_by(callers) {
                key.clear();
                let _ = write!(key, "key{}", number % key_count);
                found += usize::from(namespace.get(key.as_bytes()).await?.is_some());
            }
            Ok(found)
        };
        let found = run_all((0..callers).map(caller)).into_iter().sum::<Result<usize, Error>>()?;
        Ok(ok([found.to_string()]))
    }

    fn option<T>(&self, name: &str, read: impl Fn(&str) -> Outcome<T>) -> Outcome<Option<T>> {
        self.options.get(name).map(|text| read(text)).transpose()
    }

    fn millis(&self, name: &str) -> Outcome<Option<Duration>> {
        Ok(self.option(name, parse)?.map(Duration::from_millis))
    }

    fn write_options(&self) -> Outcome<WriteOptions> {
        let condition = |text: &str| match text {
            "absent" => Ok(Condition::IfAbsent),
            version => parse(version).map(Condition::IfVersion),
        };
        Ok(WriteOptions {
            level: self.option("level", parse)?.unwrap_or_default(),
            condition: self.option("if", condition)?.unwrap_or_default(),
            context: self.option("context", decode)?.filter(|it| !it.is_empty()).map(Context),
            ttl: self.millis("ttl")?.map(Into::into).unwrap_or_default(),
            timeout: self.millis("timeout")?,
            ..WriteOptions::default()
        })
    }

    fn lock_options(&self) -> Outcome<LockOptions> {
        let owner = self.option("owner", decode)?.unwrap_or_default();
        let mut options = LockOptions::default().with_owner(String::from_utf8_lossy(&owner));
        options.ttl = self.millis("ttl")?.unwrap_or(options.ttl);
        options.wait = self.millis("wait")?;
        Ok(options)
    }

    fn range_options(&self) -> Outcome<RangeOptions> {
        self.options.iter().try_fold(RangeOptions::default(), |range, (&name, &text)| {
            Ok(match (name, text) {
                ("from", _) => range.from(&decode(text)?),
                ("to", _) => range.to(&decode(text)?),
                ("prefix", _) => range.with_prefix(&decode(text)?),
                ("reverse", "1") => range.reverse(),
                ("limit", _) => range.with_limit(parse(text)?),
                ("timeout", _) => range.with_timeout(Duration::from_millis(parse(text)?)),
                _ => range,
            })
        })
    }

    fn key(&self, text: &str) -> Outcome<Vec<u8>> {
        match text.split_once('/') {
            Some((group, item)) => Ok(self.namespace.item_key(&decode(group)?, &decode(item)?)?),
            None => decode(text),
        }
    }

    fn key_text(&self, key: &[u8]) -> String {
        match split_item_key(key).filter(|_| self.namespace.has_items()) {
            Some((group, item)) => format!("{}/{}", encode(group), encode(item)),
            None => encode(key),
        }
    }
}

fn ok(words: impl IntoIterator<Item = String>) -> String {
    words.into_iter().fold("ok".to_owned(), |line, word| line + " " + &word)
}

fn entry(result: Result<BatchAnswer, Error>) -> String {
    let text = result.and_then(|answer| match answer {
        BatchAnswer::Read(read) => value_text(read, ','),
        BatchAnswer::Written(_) => Ok("ok".to_owned()),
    });
    text.unwrap_or_else(|error| Failure::from(error).0.to_owned())
}

fn value_text(read: Read, separator: char) -> Result<String, Error> {
    match &read.values[..] {
        [] => Ok("absent".to_owned()),
        [only] => Ok(format!("value{separator}{}", encode(&only.value))),
        several => Err(Error::Siblings { count: several.len() }),
    }
}

fn read_text(read: Read) -> String {
    let siblings = read.values.iter().map(|it| {
        let expiry_ms = if it.expiry_ms == 0 { 0 } else { it.expiry_ms + EPOCH_UNIX_MS };
        format!("{},{},{expiry_ms}", encode(&it.value), it.version)
    });
    ok([encode(&read.context.unwrap_or_default().0)].into_iter().chain(siblings))
}

fn written_text(written: Written) -> String {
    ok([written.version.to_string(), encode(&written.context.unwrap_or_default().0)])
}

fn parse<T: FromStr>(text: &str) -> Outcome<T> {
    text.parse().map_err(|_| Failure("refused"))
}

fn encode(bytes: &[u8]) -> String {
    let mut text = String::from(if bytes.is_empty() { "%" } else { "" });
    for &byte in bytes {
        match byte {
            b'!'..=b'~' if !matches!(byte, b'%' | b',' | b'/') => text.push(char::from(byte)),
            _ => _ = write!(text, "%{byte:02X}"),
        }
    }
    text
}

fn decode(text: &str) -> Outcome<Vec<u8>> {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts.filter(|_| text != "%") {
        let (digits, plain) = part.split_at_checked(2).ok_or(UNSUPPORTED)?;
        bytes.push(u8::from_str_radix(digits, 16).map_err(|_| UNSUPPORTED)?);
        bytes.extend_from_slice(plain.as_bytes());
    }
    Ok(bytes)
}

/// Starts the futures in order, and runs them concurrently on this thread, as a single-threaded runtime would.
fn run_all<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    struct Ready(usize, mpsc::Sender<usize>);
    impl Wake for Ready {
        fn wake(self: Arc<Self>) {
            let _ = self.1.send(self.0);
        }
    }
    let (sender, ready) = mpsc::channel();
    let task = |(index, future)| {
        let waker = Waker::from(Arc::new(Ready(index, sender.clone())));
        waker.wake_by_ref();
        (Box::pin(future), waker, None)
    };
    let mut tasks: Vec<_> = futures.enumerate().map(task).collect();
    let mut running = tasks.len();
    while running > 0 {
        let (future, waker, output) = &mut tasks[ready.recv().expect("a sender is left")];
        if output.is_none()
            && let Poll::Ready(ended) =
                future.as_mut().poll(&mut std::task::Context::from_waker(waker))
        {
            *output = Some(ended);
            running -= 1;
        }
    }
    tasks.into_iter().filter_map(|(.., output)| output).collect()
}
