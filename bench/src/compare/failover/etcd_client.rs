//! A client of etcd that fails over as early as the drivers of Annulus, so that `failover` compares the servers.
//!
//! It spreads requests over the members, resends a late or failed request, and avoids the member that caused it.
//! This favours etcd, which can apply a resent write twice, and whose own client therefore resends none.
//!
//! Invariant: a request is resent only to a member that has completed a later one. A cluster without a leader thus
//! receives each request once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all, poll_fn};
use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::REQUEST_TIMEOUT;
use crate::clock::now;
use crate::etcd::Etcd;
use crate::target::{Reply, Target as _, Write};

const DELAY_MIN: Duration = Duration::from_millis(2);
const AVOIDANCE: Duration = Duration::from_secs(2);
/// The time between the probes of a member, and between the attempts to connect to it.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct EtcdClient {
    members: Vec<Member>,
    tls: Option<TlsConnector>,
    last_chosen: Cell<usize>,
    /// Of reads and of writes.
    latencies: [Cell<UsualLatency>; 2],
}

#[derive(Clone, Copy, Default)]
struct UsualLatency {
    mean: Duration,
    deviation: Duration,
}

impl UsualLatency {
    /// The time after which an attempt is late, as the drivers compute it.
    fn delay(self) -> Duration {
        DELAY_MIN.max(2 * self.mean + 4 * self.deviation)
    }

    fn with(self, sample: Duration) -> UsualLatency {
        let sample = sample.min(2 * self.delay());
        UsualLatency {
            mean: (31 * self.mean + sample) / 32,
            deviation: (31 * self.deviation + sample.abs_diff(self.mean)) / 32,
        }
    }
}

struct Success {
    key_exists: bool,
    latency: Duration,
}

impl EtcdClient {
    pub(super) fn new(ports: impl Iterator<Item = u16>, tls: Option<TlsConnector>) -> EtcdClient {
        let members = ports.map(|port| Member { port, ..Member::default() }).collect();
        EtcdClient { members, tls, last_chosen: Cell::new(0), latencies: Default::default() }
    }

    /// Never ends. Calls make progress only while this future is polled.
    pub(super) async fn keep_connected(&self) {
        let tls = self.tls.as_ref();
        join_all(self.members.iter().map(|it| join(it.keep_connected(tls), it.keep_probing())))
            .await;
    }

    /// Writes the value, or else reads the key. Returns whether the key exists.
    pub(super) async fn call(&self, key: &[u8], value: Option<&[u8]>) -> io::Result<bool> {
        let (start, usual) = (now(), &self.latencies[usize::from(value.is_some())]);
        let (caller, mut successes) = unbounded_channel();
        let (mut delay, mut last) = (usual.get().delay(), None);
        while let Some(left) = REQUEST_TIMEOUT.checked_sub(start.elapsed()) {
            // A call that has waited long looks for a member less often.
            let mut wait = start.elapsed() / 16 + DELAY_MIN / 2;
            if let Some(member) = self.choose(last.map(|(_, sent)| sent)) {
                last = Some((member, member.send(key, value, Some(caller.clone()))));
                (wait, delay) = (delay, 2 * delay);
            }
            if let Ok(Some(success)) = timeout(wait.min(left), successes.recv()).await {
                usual.set(usual.get().with(success.latency));
                return Ok(success.key_exists);
            }
            if let Some((member, sent)) = last {
                member.newest_late.set(member.newest_late.get().max(Some(sent)));
            }
        }
        Err(io::Error::other("no member completed the request before the timeout"))
    }

    /// The member for an attempt, given the time of the call's previous attempt. Equally good members take turns.
    fn choose(&self, previous: Option<Instant>) -> Option<&Member> {
        let count = self.members.len();
        let turns = (1..=count).map(|step| (self.last_chosen.get() + step) % count);
        let (index, member) = turns
            .map(|index| (index, &self.members[index]))
            .filter(|(_, it)| it.session.borrow().is_some())
            .filter(|(_, it)| previous.is_none() || it.newest_success.get() > previous)
            .min_by_key(|(_, it)| (it.is_stalled(), it.is_avoided()))?;
        self.last_chosen.set(index);
        Some(member)
    }
}

#[derive(Default)]
struct Member {
    port: u16,
    /// Present while the member is connected.
    session: RefCell<Option<Session>>,
    /// Wakes the connection when there is output.
    writer: AtomicWaker,
    /// When the newest attempt that succeeded was sent, and when the newest one that did not succeed in time.
    newest_success: Cell<Option<Instant>>,
    newest_late: Cell<Option<Instant>>,
}

struct Session {
    protocol: Etcd,
    out: Vec<u8>,
    last_id: u32,
    attempts: BTreeMap<u32, Attempt>,
}

struct Attempt {
    sent: Instant,
    /// `None` for a probe.
    caller: Option<UnboundedSender<Success>>,
}

impl Session {
    fn new(scheme: &'static str) -> Session {
        let (mut protocol, mut out) = (Etcd::new(scheme), Vec::new());
        protocol.start(&mut out);
        Session { protocol, out, last_id: 0, attempts: BTreeMap::new() }
    }
}

impl Member {
    fn is_stalled(&self) -> bool {
        self.newest_late.get() > self.newest_success.get()
    }

    fn is_avoided(&self) -> bool {
        self.newest_late.get().is_some_and(|sent| sent.elapsed() < AVOIDANCE)
    }

    /// Sends an attempt if the member is connected, and returns its time.
    fn send(
        &self,
        key: &[u8],
        value: Option<&[u8]>,
        caller: Option<UnboundedSender<Success>>,
    ) -> Instant {
        let sent = now();
        if let Some(Session { protocol, out, last_id, attempts }) = &mut *self.session.borrow_mut()
        {
            *last_id += 1;
            attempts.insert(*last_id, Attempt { sent, caller });
            match value {
                Some(value) => protocol.put(*last_id, &Write { key, value }, out),
                None => protocol.get(*last_id, key, out),
            }
            self.writer.wake();
        }
        sent
    }

    /// A linearizable read succeeds only if the member follows a leader and has applied its log. Probes also let
    /// the last calls of a load be resent.
    async fn keep_probing(&self) {
        loop {
            sleep(PROBE_INTERVAL).await;
            self.send(b"probe", None, None);
        }
    }

    async fn keep_connected(&self, tls: Option<&TlsConnector>) {
        loop {
            // The events cause errors, and the calls report their effect.
            let _ = self.connect_and_serve(tls).await;
            self.session.take();
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn connect_and_serve(&self, tls: Option<&TlsConnector>) -> io::Result<()> {
        let host = Ipv4Addr::LOCALHOST;
        let stream = timeout(REQUEST_TIMEOUT, TcpStream::connect((host, self.port))).await??;
        stream.set_nodelay(true)?;
        match tls {
            Some(tls) => self.serve(tls.connect(host.into(), stream).await?, "https").await,
            None => self.serve(stream, "http").await,
        }
    }

    /// Ends when the connection closes.
    async fn serve(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        scheme: &'static str,
    ) -> io::Result<()> {
        self.session.replace(Some(Session::new(scheme)));
        // A member accepts connections before it serves, so it counts as stalled until a probe succeeds.
        self.newest_late.set(Some(self.send(b"probe", None, None)));
        let mut buffer = vec![0; 1 << 16];
        poll_fn(|context| self.poll_stream(Pin::new(&mut stream), &mut buffer, context)).await
    }

    fn poll_stream(
        &self,
        mut stream: Pin<&mut (impl AsyncRead + AsyncWrite)>,
        buffer: &mut [u8],
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        self.writer.register(context.waker());
        let mut session = self.session.borrow_mut();
        let Session { protocol, out, attempts, .. } = session.as_mut().expect("`serve` has set it");
        loop {
            while !out.is_empty()
                && let Poll::Ready(size) = stream.as_mut().poll_write(context, out)?
            {
                if size == 0 {
                    return Poll::Ready(Ok(()));
                }
                out.drain(..size);
            }
            // If it is pending, the stream wakes this future.
            let _ = stream.as_mut().poll_flush(context)?;
            let mut input = ReadBuf::new(buffer);
            ready!(stream.as_mut().poll_read(context, &mut input))?;
            if input.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            let received = protocol.receive(input.filled(), out, &mut |id, reply| {
                if let Some(attempt) = attempts.remove(&id) {
                    self.complete(attempt, &reply);
                }
            });
            received.map_err(io::Error::other)?;
        }
    }

    /// An attempt that has failed is resent like one that is late.
    fn complete(&self, Attempt { sent, caller }: Attempt, reply: &Reply<'_>) {
        let key_exists = match reply {
            Reply::Value(_) | Reply::Written => true,
            Reply::Absent => false,
            _ => return,
        };
        self.newest_success.set(self.newest_success.get().max(Some(sent)));
        // The call may have ended.
        let _ = caller.map(|it| it.send(Success { key_exists, latency: sent.elapsed() }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_avoid_a_stalled_member_and_wait_for_a_working_one() {
        let client = EtcdClient::new(0..3, None);
        let choose = |previous| client.choose(previous).map(|member| member.port);
        assert_eq!(choose(None), None, "no member is connected");
        for member in &client.members {
            member.session.replace(Some(Session::new("http")));
        }
        assert_eq!([None; 3].map(choose), [1, 2, 0].map(Some));

        let sent = now();
        client.members[1].newest_late.set(Some(sent));
        assert_eq!([None; 3].map(choose), [2, 0, 2].map(Some));
        let later = || Attempt { sent: sent + DELAY_MIN, caller: None };
        client.members[0].complete(later(), &Reply::Refused(String::new()));
        assert_eq!(choose(Some(sent)), None, "no later attempt has succeeded");
        client.members[2].complete(later(), &Reply::Written);
        assert_eq!(choose(Some(sent)), Some(2));
    }
}
