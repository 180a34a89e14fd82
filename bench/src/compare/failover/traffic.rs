//! The application of `failover`: reads and writes on a fixed schedule, through the client of each system.
//!
//! Invariant: every request that is due yields one sample, whose latency counts from the time when it was due.

use std::io;
use std::pin::pin;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use annulus_engine::model::rng::Rng;
use annulus_net::client::{Access, Client, ClientOptions, Namespace, Tls, block_on};
use futures_util::{StreamExt as _, TryStreamExt as _, future, stream};

use super::cassandra_client::CassandraClient;
use super::etcd_client::EtcdClient;
use super::{REQUEST_TIMEOUT, is_etcd};
use crate::clock::now;
use crate::compare::cluster::cassandra;
use crate::compare::process::{START_TIME_MAX, failed, isolated_command, retry};
use crate::compare::server::Server;
use crate::compare::words;
use crate::keys::mix;
use crate::run::{Failed, is_interrupted, other_tls_config};

const KEYS: u64 = 2_000;
const VALUE_SIZE: usize = 100;
const PRELOAD_DEPTH: usize = 32;
const PRELOAD_BACKOFF: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RequestKind {
    pub(super) name: &'static str,
    is_linearizable: bool,
    is_write: bool,
}

/// The requests take turns. etcd has only the last two kinds.
pub(super) static KINDS: [RequestKind; 4] = [
    RequestKind { name: "lww-get", is_linearizable: false, is_write: false },
    RequestKind { name: "lww-put", is_linearizable: false, is_write: true },
    RequestKind { name: "linearizable-get", is_linearizable: true, is_write: false },
    RequestKind { name: "linearizable-put", is_linearizable: true, is_write: true },
];

pub(super) struct Sample {
    pub(super) kind: &'static RequestKind,
    pub(super) due: Instant,
    /// The part of the latency before the client received the request.
    pub(super) send_delay: Duration,
    pub(super) latency: Duration,
    pub(super) error: Option<io::Error>,
}

/// Writes every key.
pub(super) fn load_keys(server: &mut Server) -> Result<(), Failed> {
    if server.program.kind.is_cassandra() {
        return cassandra::run(server, &format!("fill --keys {KEYS} --value-size {VALUE_SIZE}"));
    }
    let (name, loaded) = (server.program.name, Application::connect(server)?.preload());
    loaded.map_err(|error| failed(format!("cannot load the keys into {name}: {error}")))
}

pub(super) enum Application {
    Annulus { lww: Namespace, linearizable: Namespace },
    Etcd(EtcdClient),
    Cassandra(CassandraClient),
}

impl Application {
    pub(super) fn connect(server: &mut Server) -> Result<Application, Failed> {
        let (ports, ca) = (server.nodes.iter().map(|node| node.client), server.tls_ca.as_deref());
        if is_etcd(&server.program) {
            let tls = ca.map(|file| other_tls_config(file, &[b"h2"])).transpose()?;
            return Ok(Application::Etcd(EtcdClient::new(ports, tls.map(Into::into))));
        }
        if server.program.kind.is_cassandra() {
            let line = format!("client {} --timeout {REQUEST_TIMEOUT:?}", server.driver_options);
            let dir = server.node_dir(0);
            return retry(server.program.name, &mut server.processes, || {
                let mut command = isolated_command(&server.program.path);
                command.args(words(&line)).current_dir(&dir);
                CassandraClient::start(command).map(Application::Cassandra)
            });
        }
        let addresses = ports.map(|port| format!("127.0.0.1:{port}")).collect();
        let options =
            ClientOptions { addresses, timeout: REQUEST_TIMEOUT, ..ClientOptions::default() };
        retry(server.program.name, &mut server.processes, || {
            let access =
                Access { tls: ca.map(Tls::trusting).transpose()?, login: server.login.clone() };
            let client = block_on(Client::connect_with(options.clone(), access))
                .map_err(io::Error::other)?;
            client.set_repeat_writes(true);
            let open = |name| block_on(client.namespace(name)).map_err(io::Error::other);
            Ok(Application::Annulus { lww: open("lww")?, linearizable: open("linearizable")? })
        })
    }

    fn preload(self) -> io::Result<()> {
        let kinds = self.kinds().iter().filter(|kind| kind.is_write);
        let writes = kinds.flat_map(|kind| (0..KEYS).map(move |key| Ok((kind, key))));
        let write = async |(kind, key)| {
            let start = now();
            while let Err(error) = self.request(kind, key).await {
                if is_interrupted() || start.elapsed() > START_TIME_MAX {
                    return Err(error);
                }
                tokio::time::sleep(PRELOAD_BACKOFF).await;
            }
            Ok(())
        };
        self.drive(stream::iter(writes).try_for_each_concurrent(PRELOAD_DEPTH, &write))?
    }

    /// Sends `rate` requests per second while this thread runs `work`.
    pub(super) fn send_during<R>(
        self,
        rate: u32,
        work: impl FnOnce() -> Result<R, Failed>,
    ) -> Result<(R, Vec<Sample>), Failed> {
        std::thread::scope(|scope| {
            let (working, ended) = mpsc::channel::<()>();
            // An overdue request is not sent, so this contains only those of about one timeout.
            let (schedule, mut due_times) = tokio::sync::mpsc::unbounded_channel();
            // The timers of the runtime would add up to a millisecond to each latency.
            scope.spawn(move || {
                let mut due = now();
                while ended.recv_timeout(due.saturating_duration_since(now()))
                    == Err(RecvTimeoutError::Timeout)
                    && schedule.send(due).is_ok()
                {
                    due += Duration::from_secs(1) / rate;
                }
            });
            let sender = scope.spawn(move || {
                let due_times = stream::poll_fn(|context| due_times.poll_recv(context));
                let requests = due_times.enumerate().map(|(index, due)| self.sample(index, due));
                self.drive(requests.buffer_unordered(rate as usize * 2).collect())
            });
            let result = work();
            drop(working);
            let samples = sender.join().expect("the load does not panic");
            Ok((
                result?,
                samples.map_err(|error| failed(format!("cannot send the load: {error}")))?,
            ))
        })
    }

    fn kinds(&self) -> &'static [RequestKind] {
        if matches!(self, Application::Etcd(_)) { &KINDS[2..] } else { &KINDS }
    }

    /// Runs requests on this thread, along with the connections to a rival. The Rust driver has its own threads.
    fn drive<R>(&self, requests: impl Future<Output = R>) -> io::Result<R> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let connections = async {
            match self {
                Application::Annulus { .. } => {}
                Application::Etcd(client) => client.keep_connected().await,
                Application::Cassandra(client) => client.receive_replies().await?,
            }
            future::pending().await
        };
        let requests = async { Ok(requests.await) };
        let both =
            async { future::select(pin!(requests), pin!(connections)).await.factor_first().0 };
        runtime.block_on(both)
    }

    async fn sample(&self, index: usize, due: Instant) -> Sample {
        let (kind, send_delay) = (&self.kinds()[index % self.kinds().len()], due.elapsed());
        let error = match send_delay < REQUEST_TIMEOUT {
            true => self.request(kind, mix(index as u64)).await.err(),
            false => Some(io::Error::other("the load generator did not keep up; lower --rate")),
        };
        Sample { kind, due, send_delay, latency: due.elapsed(), error }
    }

    /// `seed` selects the key and the value.
    async fn request(&self, kind: &RequestKind, seed: u64) -> io::Result<()> {
        let (key, mut value) = ((seed % KEYS).to_be_bytes(), [0; VALUE_SIZE]);
        Rng::new(seed).fill(&mut value);
        let exists = match self {
            Application::Cassandra(client) => return client.call(kind.name, &key, &value).await,
            Application::Etcd(client) => client.call(&key, kind.is_write.then_some(&value)).await?,
            Application::Annulus { lww, linearizable } => {
                let namespace = if kind.is_linearizable { linearizable } else { lww };
                let exists = match kind.is_write {
                    true => namespace.put(&key, &value).await.map(|_| true),
                    false => namespace.get(&key).await.map(|found| found.is_some()),
                };
                exists.map_err(io::Error::other)?
            }
        };
        if exists { Ok(()) } else { Err(io::Error::other("a stored key was not found")) }
    }
}
