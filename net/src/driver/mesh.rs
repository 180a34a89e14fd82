//! Shard-to-shard messages: one bounded inbox per shard, and a wake-up that costs nothing while the
//! receiver is awake. Used on both paths, when a request arrives at a shard that does not own its
//! partition: one hop there, one back.
//!
//! Part of an inbox is reserved for each sender, and the rest is shared. So a single sender can
//! send a burst, but busy senders cannot lock out a quiet one.
//!
//! Invariants:
//! - Messages of one sender arrive in order.
//! - An accepted message is seen by the receiver's next [`MeshPort::drain`] after its wake-up: the
//!   sender pushes, then wakes the receiver.
//! - A sender never blocks. If it is refused, it marks itself and then wakes the receiver, whose next
//!   drain makes room and then wakes the marked senders.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use annulus_engine::driver::RingWaker;
use crossbeam_queue::ArrayQueue;

/// Size of an inbox, as a multiple of the messages that may wait from one sender.
const BURSTS_PER_INBOX: usize = 4;
/// Counters that fill 128 bytes, the unit in which CPUs transfer memory between cores.
const COUNTERS_PER_LINE: usize = 16;

/// The inboxes of all shards of a process.
pub struct Mesh<T> {
    quota: Quota,
    shards: Vec<Inbox<T>>,
}

/// How an inbox is divided among its senders, in messages.
#[derive(Clone, Copy)]
struct Quota {
    /// A sender with fewer waiting messages than this always finds room.
    reserved: usize,
    /// Beyond that, a sender finds room while the inbox contains fewer messages than this.
    shared: usize,
    /// Most waiting messages of one sender.
    burst: usize,
    /// Size of the queue.
    slots: usize,
}

impl Quota {
    fn new(shards: usize, burst: usize) -> Quota {
        let (senders, burst) = (shards.saturating_sub(1).max(1), burst.max(1));
        if senders <= BURSTS_PER_INBOX {
            return Quota { reserved: burst, shared: 0, burst, slots: senders * burst };
        }
        let reserved = (burst / senders).max(1);
        // One more for each sender: all of them may see the last shared slot free at the same time.
        let kept = senders * (reserved + 1);
        let shared = (BURSTS_PER_INBOX * burst).saturating_sub(kept).max(burst);
        Quota { reserved, shared, burst, slots: shared + kept }
    }
}

struct Inbox<T> {
    waker: OnceLock<RingWaker>,
    /// Messages with their senders. Allocated at the first send.
    queue: OnceLock<ArrayQueue<(usize, T)>>,
    /// Messages drained so far, by sender. Only the receiver writes them.
    drained: Counters,
    /// A bit for each sender that was refused and has not been woken yet.
    refused: Vec<AtomicU64>,
    /// Set after a bit of `refused`, so that a drain usually reads only this flag.
    has_refused: AtomicBool,
}

/// One counter per shard, in cache lines that contain nothing else.
struct Counters(Vec<CounterLine>);

#[derive(Default)]
#[repr(align(128))]
struct CounterLine([AtomicUsize; COUNTERS_PER_LINE]);

impl Counters {
    fn new(shards: usize) -> Counters {
        Counters((0..shards.div_ceil(COUNTERS_PER_LINE)).map(|_| CounterLine::default()).collect())
    }

    #[inline]
    fn of(&self, shard: usize) -> &AtomicUsize {
        &self.0[shard / COUNTERS_PER_LINE].0[shard % COUNTERS_PER_LINE]
    }
}

impl<T> Mesh<T> {
    /// Inboxes for `shards` shards. At most `capacity` messages wait from one shard to another. An
    /// inbox holds at most four times as many, provided that `capacity` is at least `shards`.
    #[must_use]
    pub fn new(shards: usize, capacity: usize) -> Arc<Mesh<T>> {
        let inbox = || Inbox {
            waker: OnceLock::new(),
            queue: OnceLock::new(),
            drained: Counters::new(shards),
            refused: (0..shards.div_ceil(64)).map(|_| AtomicU64::new(0)).collect(),
            has_refused: AtomicBool::new(false),
        };
        let quota = Quota::new(shards, capacity);
        Arc::new(Mesh { quota, shards: (0..shards).map(|_| inbox()).collect() })
    }

    /// Memory of one shard's inbox and port, in bytes, without what the messages own on the heap.
    #[must_use]
    pub fn bytes_per_shard(&self) -> usize {
        // The queue keeps a sequence number in each slot.
        let queue = self.quota.slots * size_of::<(AtomicUsize, (usize, T))>();
        let inbox = self.shards.first().map_or(0, |inbox| {
            // The port has two more sets of counters.
            3 * size_of_val(&*inbox.drained.0) + size_of_val(&*inbox.refused)
        });
        queue + inbox + size_of::<Inbox<T>>()
    }

    /// The port of one shard. Messages sent to it earlier wait for its first drain.
    ///
    /// # Panics
    /// When the shard has joined before, or there is no such shard.
    #[must_use]
    pub fn join(self: &Arc<Self>, shard: usize, waker: RingWaker) -> MeshPort<T> {
        let fresh = self.shards[shard].waker.set(waker).is_ok();
        assert!(fresh, "a shard joins its mesh once");
        let counters = || Counters::new(self.shards.len());
        MeshPort { mesh: Arc::clone(self), shard, sent: counters(), known_drained: counters() }
    }

    fn wake(&self, shard: usize) {
        if let Some(waker) = self.shards[shard].waker.get() {
            waker.wake();
        }
    }
}

/// One shard's port of the mesh.
pub struct MeshPort<T> {
    mesh: Arc<Mesh<T>>,
    shard: usize,
    /// Messages accepted so far, by receiver.
    sent: Counters,
    /// The last value read from each receiver's `drained`. With it, most sends read no counter that
    /// another core writes.
    known_drained: Counters,
}

impl<T> MeshPort<T> {
    /// This shard's number.
    #[must_use]
    pub fn shard(&self) -> usize {
        self.shard
    }

    /// How many shards there are.
    #[must_use]
    pub fn shards(&self) -> usize {
        self.mesh.shards.len()
    }

    /// Sends to a shard and wakes it.
    ///
    /// # Errors
    /// The message, when that shard's inbox has no room for this sender. This shard is then woken
    /// after the receiver's next drain.
    pub fn send(&self, to: usize, message: T) -> Result<(), T> {
        let inbox = &self.mesh.shards[to];
        let queue = inbox.queue.get_or_init(|| ArrayQueue::new(self.mesh.quota.slots));
        let pushed = match self.has_room(to, queue) {
            true => queue.push((self.shard, message)).map_err(|(_, message)| message),
            false => Err(message),
        };
        if pushed.is_ok() {
            // Only this shard writes the counter, so it needs no locked instruction.
            let sent = self.sent.of(to);
            sent.store(sent.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        } else {
            inbox.refused[self.shard / 64].fetch_or(1 << (self.shard % 64), Ordering::AcqRel);
            // A swap, so that the drain that clears the flag sees the bit of every sender that set it.
            inbox.has_refused.swap(true, Ordering::AcqRel);
        }
        // Also after a refusal: the receiver may have emptied its inbox before it could see the mark.
        self.mesh.wake(to);
        pushed
    }

    /// Takes the messages that have arrived before the call, at most one full inbox, and wakes the
    /// senders that were refused. Returns the number of messages.
    pub fn drain(&self, mut receive: impl FnMut(usize, T)) -> usize {
        let inbox = &self.mesh.shards[self.shard];
        let Some(queue) = inbox.queue.get() else { return 0 };
        let (arrived, mut count) = (queue.len(), 0);
        while count < arrived
            && let Some((from, message)) = queue.pop()
        {
            count += 1;
            inbox.drained.of(from).fetch_add(1, Ordering::Release);
            receive(from, message);
        }
        if inbox.has_refused.load(Ordering::Relaxed) {
            self.wake_refused(inbox);
        }
        count
    }

    #[inline]
    fn has_room(&self, to: usize, queue: &ArrayQueue<(usize, T)>) -> bool {
        let quota = &self.mesh.quota;
        let sent = self.sent.of(to).load(Ordering::Relaxed);
        let known_drained = self.known_drained.of(to);
        if sent.saturating_sub(known_drained.load(Ordering::Relaxed)) < quota.reserved {
            return true;
        }
        let drained = self.mesh.shards[to].drained.of(self.shard).load(Ordering::Acquire);
        known_drained.store(drained, Ordering::Relaxed);
        let waiting = sent.saturating_sub(drained);
        waiting < quota.reserved || (waiting < quota.burst && queue.len() < quota.shared)
    }

    #[cold]
    fn wake_refused(&self, inbox: &Inbox<T>) {
        inbox.has_refused.swap(false, Ordering::AcqRel);
        for (index, word) in inbox.refused.iter().enumerate() {
            let mut senders = word.swap(0, Ordering::AcqRel);
            while senders != 0 {
                self.mesh.wake(index * 64 + senders.trailing_zeros() as usize);
                senders &= senders - 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_engine::driver::{HostOptions, Ring, RingConfig, Turn, host, start_shard};

    fn port(mesh: &Arc<Mesh<u32>>, shard: usize) -> MeshPort<u32> {
        let ring = Ring::new(RingConfig::default()).unwrap();
        mesh.join(shard, ring.waker())
    }

    #[test]
    fn messages_of_one_sender_arrive_in_order_and_once() {
        let mesh = Mesh::new(70, 8);
        let (a, b) = (port(&mesh, 69), port(&mesh, 3));
        for i in 0..8 {
            a.send(3, i).unwrap();
        }
        let mut got = Vec::new();
        assert_eq!(b.drain(|from, message| got.push((from, message))), 8);
        assert_eq!(got, (0..8).map(|i| (69, i)).collect::<Vec<_>>());
        assert_eq!(b.drain(|_, _| ()), 0);
    }

    #[test]
    fn full_queue_returns_the_message() {
        let mesh = Mesh::new(2, 2);
        let a = port(&mesh, 0);
        a.send(1, 1).unwrap();
        a.send(1, 2).unwrap();
        assert_eq!(a.send(1, 3), Err(3));
    }

    #[test]
    fn two_sleeping_shards_wake_each_other_for_every_message() {
        const ROUNDS: u32 = 2000;
        let mesh = Mesh::<u32>::new(2, 4);
        let threads: Vec<_> = (0..2)
            .map(|shard| {
                let mesh = Arc::clone(&mesh);
                start_shard(Default::default(), move |ring, runtime| async move {
                    let port = mesh.join(shard, ring.waker());
                    let (mut last, mut begun) = (0, false);
                    let options = HostOptions { spin_us: 0, slice_us: 200 };
                    host(&ring, &runtime, options, |_, _| {
                        if shard == 0 && !begun {
                            begun = true;
                            port.send(1, 1).unwrap();
                        }
                        port.drain(|from, message| {
                            last = message;
                            if message < ROUNDS {
                                port.send(from, message + 1).unwrap();
                            }
                        });
                        if last + 1 >= ROUNDS { Turn::Stop } else { Turn::Idle }
                    })
                    .await;
                    last
                })
                .unwrap()
            })
            .collect();
        for thread in threads {
            assert!(thread.join().unwrap().unwrap() >= ROUNDS - 1);
        }
    }

    #[test]
    fn inbox_is_bounded_and_reserves_room_for_every_sender() {
        const SHARDS: usize = 192;
        const CAPACITY: usize = 4096;
        let mesh = Mesh::<u32>::new(SHARDS, CAPACITY);
        let ring = Ring::new(RingConfig::default()).unwrap();
        let ports: Vec<_> = (0..SHARDS).map(|shard| mesh.join(shard, ring.waker())).collect();
        // The second round shows that a drain returns all room.
        for _ in 0..2 {
            let fill =
                |port: &MeshPort<u32>| (0..).take_while(|i| port.send(0, *i).is_ok()).count();
            let accepted: Vec<usize> = ports[1..].iter().map(fill).collect();
            assert_eq!(accepted[..2], [CAPACITY; 2], "early senders get a whole burst");
            assert_eq!(accepted.iter().min(), Some(&(CAPACITY / (SHARDS - 1))));
            let total: usize = accepted.iter().sum();
            assert!(total <= BURSTS_PER_INBOX * CAPACITY, "{total} messages");
            let mut next = [0; SHARDS];
            let drained = ports[0].drain(|from, message| {
                assert_eq!(message, next[from]);
                next[from] += 1;
            });
            assert_eq!(drained, total);
        }
    }

    /// Each shard sleeps whenever it is refused, so a lost wake-up or a deadlock hangs the test.
    #[test]
    fn refused_senders_are_woken_and_all_messages_arrive_in_order() {
        const SHARDS: usize = 7;
        const MESSAGES: u32 = 300;
        // With one target, only the wake-up for room can make a sender continue.
        for targets in [1, SHARDS] {
            let mesh = Mesh::<u32>::new(SHARDS, 2);
            let start = |shard: usize| {
                let mesh = Arc::clone(&mesh);
                start_shard(Default::default(), move |ring, runtime| async move {
                    let port = mesh.join(shard, ring.waker());
                    let (mut sent, mut received) = ([0; SHARDS], [0; SHARDS]);
                    let others = |end: usize| (0..end).filter(move |other| *other != shard);
                    let options = HostOptions { spin_us: 0, slice_us: 200 };
                    host(&ring, &runtime, options, |_, _| {
                        port.drain(|from, message| {
                            assert_eq!(message, received[from]);
                            received[from] += 1;
                        });
                        for to in others(targets) {
                            while sent[to] < MESSAGES && port.send(to, sent[to]).is_ok() {
                                sent[to] += 1;
                            }
                        }
                        let has_sent = others(targets).all(|to| sent[to] == MESSAGES);
                        let has_received = others(SHARDS).all(|from| received[from] == MESSAGES);
                        match has_sent && (has_received || shard >= targets) {
                            true => Turn::Stop,
                            false => Turn::Idle,
                        }
                    })
                    .await;
                    received.iter().sum::<u32>()
                })
                .unwrap()
            };
            let threads: Vec<_> = (0..SHARDS).map(start).collect();
            let received = threads.into_iter().map(|thread| thread.join().unwrap().unwrap());
            assert_eq!(received.sum::<u32>() as usize, targets * (SHARDS - 1) * MESSAGES as usize);
        }
    }
}
