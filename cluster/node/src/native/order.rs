//! Order on one connection: operations on one key take effect in the order in which they were sent.
//!
//! ```text
//! no unfinished operation on the key        executed at once; the usual case costs a comparison
//! reads behind reads                        concurrent
//! blind writes behind blind writes          concurrent, if the earlier ones are in this shard's log
//! anything else                             held until those before it are answered
//! ```
//! Reads are also held while there is no memory for their answers: this slows the client down instead of
//! refusing requests. An operation is entered here if it is not answered at once, and removed with its answer. So a
//! held operation sees what it would see if the client had waited for the earlier answer. The position of a
//! long request is that of its first slice (see [`Replies::is_behind_long`]).
//!
//! Invariant: of two operations on one key of one connection, at least one a write, the later one is begun
//! when the earlier one is answered, or when it is blind and the earlier one has its timestamp.
//! The exception is a single read of a client with the feature `SHARES`. Held operations are requests
//! in flight, and bounded as those are. All calls are O(1) except [`KeyOrder::expire`].
//!
//! [`Replies::is_behind_long`]: annulus_net::server_connection::Replies::is_behind_long

use std::collections::VecDeque;

use annulus_engine::model::{Instant, Pieces, Token};
use annulus_net::wire::frame::Opcode;

use crate::delivery::answer::{Origin, QueueNumber};

/// Bytes of held requests at which a connection stops receiving.
const HELD_BYTES_MAX: usize = 8 << 20;
/// Most queues that [`KeyOrder::shrink`] keeps.
const IDLE_QUEUES_MAX: usize = 64;

/// Which other operations on the key may run at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Other reads.
    Read,
    /// Other blind writes. A running write has this access only if it already has its timestamp.
    Append,
    /// None.
    Exclusive,
}

/// An operation that waits for earlier ones on its key.
#[derive(Debug)]
pub(crate) struct Held {
    pub(crate) origin: Origin,
    pub(crate) deadline: Instant,
    pub(crate) access: Access,
    /// How many long requests had begun on the connection before it.
    pub(crate) longs_before: u64,
    pub(crate) opcode: Opcode,
    pub(crate) body: Pieces,
}

/// The unfinished operations on one key.
#[derive(Debug)]
struct KeyQueue {
    token: Token,
    /// The next queue in the same bucket, or in the list of free ones; 0 is none.
    next: u32,
    running: u32,
    /// Of all running operations.
    access: Access,
    /// Whether it is in `KeyOrder::ready`.
    is_ready: bool,
    /// Whether it is in `KeyOrder::behind_long`.
    is_behind_long: bool,
    /// Whether it is in `KeyOrder::crowded`.
    is_crowded: bool,
    held: VecDeque<Held>,
}

/// The unfinished operations of a connection, by key.
#[derive(Debug, Default)]
pub(crate) struct KeyOrder {
    /// First queue of each bucket; the number of buckets is a power of two.
    buckets: Vec<u32>,
    /// Queue `n` is at `n - 1`.
    queues: Vec<KeyQueue>,
    first_free: u32,
    used: usize,
    /// Queues whose first held operation may be able to begin.
    ready: Vec<u32>,
    /// Queues whose first held operation waits for a long request that is still arriving.
    behind_long: Vec<u32>,
    /// Queues whose first held operation is a read that waits until the client has received earlier answers.
    crowded: VecDeque<u32>,
    /// Reads that are under way.
    reads: u32,
    held: usize,
    held_bytes: usize,
}

impl KeyOrder {
    /// The queue of the key, or the one that it would get.
    #[inline]
    pub(crate) fn find(&self, token: Token) -> QueueNumber {
        if self.used > 0 {
            let mut number = self.buckets[self.bucket(token)];
            while number != 0 {
                let queue = &self.queues[number as usize - 1];
                if queue.token == token {
                    return number;
                }
                number = queue.next;
            }
        }
        self.next_free()
    }

    #[inline]
    fn next_free(&self) -> u32 {
        match self.first_free {
            0 => u32::try_from(self.queues.len()).expect("requests in flight are bounded") + 1,
            free => free,
        }
    }

    #[inline]
    fn bucket(&self, token: Token) -> usize {
        // Clients may choose tokens; the multiplication keeps equal low bits from colliding.
        let mixed = token.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        usize::try_from(mixed).expect("32 bits") & (self.buckets.len() - 1)
    }

    /// Whether no earlier operation on the key is unfinished.
    #[inline]
    pub(crate) fn is_free(&self, number: QueueNumber, token: Token) -> bool {
        self.used == 0 || self.queue(number, token).is_none()
    }

    #[inline]
    fn queue(&self, number: QueueNumber, token: Token) -> Option<&KeyQueue> {
        let queue = self.queues.get(number as usize - 1)?;
        (queue.token == token && (queue.running > 0 || !queue.held.is_empty())).then_some(queue)
    }

    /// Whether an operation that had `longs_before` long requests before it may begin.
    #[inline]
    pub(crate) fn admits(
        &self,
        number: QueueNumber,
        token: Token,
        access: Access,
        longs_before: u64,
    ) -> bool {
        self.queue(number, token).is_none_or(|queue| {
            let is_next = queue.held.front().is_none_or(|held| held.longs_before > longs_before);
            is_next && queue.runs_with(access)
        })
    }

    /// Enters an operation that was begun and not answered at once. `number` is from [`KeyOrder::find`].
    #[inline]
    pub(crate) fn enter(&mut self, number: QueueNumber, token: Token, access: Access) {
        let queue = self.queue_or_new(number, token);
        queue.running += 1;
        queue.access = access;
        self.reads += u32::from(access == Access::Read);
    }

    #[inline]
    fn queue_or_new(&mut self, number: QueueNumber, token: Token) -> &mut KeyQueue {
        let at = number as usize - 1;
        if self.queue(number, token).is_some() {
            return &mut self.queues[at];
        }
        debug_assert_eq!(number, self.next_free(), "nothing was entered since it was found");
        if self.used >= self.buckets.len() {
            self.grow();
        }
        if at == self.queues.len() {
            self.queues.push(KeyQueue {
                token,
                next: 0,
                running: 0,
                access: Access::Read,
                is_ready: false,
                is_behind_long: false,
                is_crowded: false,
                held: VecDeque::new(),
            });
        } else {
            self.first_free = self.queues[at].next;
        }
        self.used += 1;
        let bucket = self.bucket(token);
        let queue = &mut self.queues[at];
        (queue.token, queue.next) = (token, self.buckets[bucket]);
        self.buckets[bucket] = number;
        queue
    }

    #[cold]
    fn grow(&mut self) {
        let used: Vec<u32> = self.buckets.iter().flat_map(|first| self.chain(*first)).collect();
        self.buckets = vec![0; (self.buckets.len() * 2).max(8)];
        for number in used {
            let bucket = self.bucket(self.queues[number as usize - 1].token);
            self.queues[number as usize - 1].next = self.buckets[bucket];
            self.buckets[bucket] = number;
        }
    }

    fn chain(&self, first: u32) -> impl Iterator<Item = u32> {
        let some = |number: u32| (number != 0).then_some(number);
        std::iter::successors(some(first), move |number| {
            some(self.queues[*number as usize - 1].next)
        })
    }

    /// Removes an answered operation. Returns whether others may be able to begin.
    #[inline]
    pub(crate) fn finish(&mut self, number: QueueNumber) -> bool {
        if number == 0 {
            return false;
        }
        let queue = &mut self.queues[number as usize - 1];
        debug_assert!(queue.running > 0, "entered once, answered once");
        queue.running -= 1;
        self.reads -= u32::from(queue.access == Access::Read);
        if !queue.held.is_empty() {
            self.list(number);
        } else if queue.running == 0 {
            self.release(number);
        }
        self.has_ready()
    }

    /// Frees an empty queue for another key.
    #[inline]
    fn release(&mut self, number: u32) {
        let (token, next) = {
            let queue = &self.queues[number as usize - 1];
            (queue.token, queue.next)
        };
        let bucket = self.bucket(token);
        if self.buckets[bucket] == number {
            self.buckets[bucket] = next;
        } else {
            let before = self.chain(self.buckets[bucket]);
            let before = before.take_while(|other| *other != number).last();
            let before = before.expect("every queue is in its bucket");
            self.queues[before as usize - 1].next = next;
        }
        self.queues[number as usize - 1].next = self.first_free;
        self.first_free = number;
        self.used -= 1;
    }

    fn list(&mut self, number: u32) {
        let queue = &mut self.queues[number as usize - 1];
        if !std::mem::replace(&mut queue.is_ready, true) {
            self.ready.push(number);
        }
    }

    /// Holds an operation until those before it are answered.
    pub(crate) fn hold(&mut self, number: QueueNumber, token: Token, held: Held) {
        self.held += 1;
        self.held_bytes += held.body.len();
        let queue = self.queue_or_new(number, token);
        // Others may have arrived since its first slice.
        let later = queue.held.iter().rev().take_while(|it| it.longs_before > held.longs_before);
        let at = queue.held.len() - later.count();
        // Most keys hold one operation, and the default would make room for four.
        queue.held.reserve_exact(usize::from(queue.held.is_empty()));
        queue.held.insert(at, held);
    }

    /// Holds a read again that has just ended without an answer. It stays before the later operations on its key.
    pub(crate) fn hold_again(&mut self, token: Token, held: Held) {
        self.held += 1;
        self.held_bytes += held.body.len();
        let number = self.find(token);
        self.queue_or_new(number, token).held.push_front(held);
        self.note_crowded(number);
    }

    /// Frees the memory of a burst of operations, once all have ended.
    pub(crate) fn shrink(&mut self) {
        if self.used == 0 && self.queues.len() > IDLE_QUEUES_MAX {
            *self = KeyOrder::default();
        }
    }

    /// Checks the operations behind long requests again, as those may have arrived or been refused.
    #[inline]
    pub(crate) fn recheck_longs(&mut self) {
        while let Some(number) = self.behind_long.pop() {
            self.queues[number as usize - 1].is_behind_long = false;
            self.list(number);
        }
    }

    /// Whether there are queues to check.
    #[inline]
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty() || !self.crowded.is_empty()
    }

    /// Whether reads wait for space for their answers.
    #[inline]
    pub(crate) fn has_crowded(&self) -> bool {
        !self.crowded.is_empty()
    }

    /// The number of reads that are under way.
    #[inline]
    pub(crate) fn reads(&self) -> u32 {
        self.reads
    }

    /// Notes that the queue's first held operation is a read that waits for space for its answer.
    pub(crate) fn note_crowded(&mut self, number: QueueNumber) {
        let queue = &mut self.queues[number as usize - 1];
        if !std::mem::replace(&mut queue.is_crowded, true) {
            self.crowded.push_back(number);
        }
    }

    /// The next such queue, to be called when there is space.
    pub(crate) fn next_crowded(&mut self) -> Option<QueueNumber> {
        let number = self.crowded.pop_front()?;
        self.queues[number as usize - 1].is_crowded = false;
        Some(number)
    }

    /// The next queue to check; [`KeyOrder::take`] removes its operations.
    pub(crate) fn next_ready(&mut self) -> Option<QueueNumber> {
        let number = self.ready.pop()?;
        self.queues[number as usize - 1].is_ready = false;
        Some(number)
    }

    /// The first held operation of the queue.
    pub(crate) fn first(&self, number: QueueNumber) -> Option<(Token, &Held)> {
        let queue = &self.queues[number as usize - 1];
        queue.held.front().map(|held| (queue.token, held))
    }

    /// Notes that the queue's first held operation waits for a long request.
    pub(crate) fn note_behind_long(&mut self, number: QueueNumber) {
        let queue = &mut self.queues[number as usize - 1];
        if !std::mem::replace(&mut queue.is_behind_long, true) {
            self.behind_long.push(number);
        }
    }

    /// Removes the first held operation of the queue, if the running ones let it begin. [`KeyOrder::began`]
    /// must follow.
    pub(crate) fn take(&mut self, number: QueueNumber, access: Access) -> Option<Held> {
        let queue = &mut self.queues[number as usize - 1];
        let held = queue.runs_with(access).then(|| queue.held.pop_front()).flatten()?;
        // Keeps the queue allocated until the operation is entered.
        queue.running += 1;
        self.held -= 1;
        self.held_bytes -= held.body.len();
        Some(held)
    }

    /// The operation from [`KeyOrder::take`] was begun: it is under way, or was answered at once.
    pub(crate) fn began(&mut self, number: QueueNumber, under_way: Option<Access>) {
        let queue = &mut self.queues[number as usize - 1];
        match under_way {
            Some(access) => {
                queue.access = access;
                self.reads += u32::from(access == Access::Read);
            }
            None => queue.running -= 1,
        }
        if queue.running == 0 && queue.held.is_empty() {
            self.release(number);
        }
    }

    /// The number of held operations.
    #[inline]
    pub(crate) fn held(&self) -> usize {
        self.held
    }

    /// Whether too many bytes are held to receive more.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.held_bytes >= HELD_BYTES_MAX
    }

    /// Whether held operations need more bytes from the client.
    pub(crate) fn waits_for_longs(&self) -> bool {
        !self.behind_long.is_empty()
    }

    /// Removes held operations whose deadline has passed. O(n) in the held operations.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<Origin> {
        let mut expired = Vec::new();
        for at in 0..self.queues.len() {
            let queue = &mut self.queues[at];
            if queue.held.iter().all(|held| held.deadline > now) {
                continue;
            }
            let (late, held) = std::mem::take(&mut queue.held)
                .into_iter()
                .partition::<Vec<Held>, _>(|held| held.deadline <= now);
            queue.held = held.into();
            let (is_empty, is_over) = (queue.held.is_empty(), queue.running == 0);
            self.held -= late.len();
            self.held_bytes -= late.iter().map(|held| held.body.len()).sum::<usize>();
            expired.extend(late.into_iter().map(|held| held.origin));
            let number = u32::try_from(at + 1).expect("requests in flight are bounded");
            match (is_empty, is_over) {
                (false, _) => self.list(number),
                (true, true) => self.release(number),
                (true, false) => {}
            }
        }
        expired
    }
}

impl KeyQueue {
    fn runs_with(&self, access: Access) -> bool {
        self.running == 0 || (access != Access::Exclusive && access == self.access)
    }
}

/// The deadline of an operation, and its position among long requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OperationTiming {
    pub(crate) deadline: Instant,
    /// How many long requests had begun on the connection before it.
    pub(crate) longs_before: u64,
}
