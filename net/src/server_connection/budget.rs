//! A shard's account of the memory that clients cause it to use.
//!
//! Memory is charged for a [`Purpose`]. A request that holds no memory yet waits until
//! [`MemoryBudget::admits`] it. Memory that exists already, such as a reply that is larger than
//! expected, is charged without a check, and makes later requests wait longer.
//!
//! Invariant: each purpose may use an eighth of the account, or one item of any size, whatever the
//! others hold. A holder may therefore wait for memory of another purpose, on any shard or node,
//! without a deadlock, provided that the purposes do not form a cycle.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Waker;

/// What memory is used for.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Purpose {
    /// Requests of several slices, from their first slice until they are answered.
    LongRequests,
    /// Received bytes of Redis commands that have not begun.
    Input,
    /// Decoded requests that wait or are under way.
    Requests,
    /// The values of Redis writes that are under way.
    Writes,
    /// Stored values that Redis commands are changing.
    Changes,
    /// Queued commands, watched keys and waiting WATCH requests. Only their client can release them.
    Transactions,
    /// Reserved for replies that do not exist yet.
    Expected,
    /// Replies, and parts of replies, that have not been sent.
    Output,
    /// The same, of the one connection that may exceed the account to complete a reply.
    Overdraft,
    /// Values that a coordinator has read while it waits for other replicas.
    Values,
    /// Pages that are being read or compared with other replicas.
    Pages,
    /// Pages that this replica reads for another node's comparison.
    ReplicaPages,
}

const PURPOSES: usize = Purpose::ReplicaPages as usize + 1;

#[derive(Debug)]
struct Shared {
    total: usize,
    used: [Cell<usize>; PURPOSES],
    /// Maximum bytes of long requests: what the shard can accept.
    requests_max: Cell<usize>,
    /// Those that wait, by purpose and in the order of their arrival. Tasks have a waker.
    lines: RefCell<BTreeMap<(Purpose, u64), Option<Waker>>>,
    next: Cell<u64>,
    has_overdraft: Cell<bool>,
}

/// Memory that all requests and replies of a shard may hold together. A cheap handle.
#[derive(Clone, Debug)]
pub struct MemoryBudget(Rc<Shared>);

/// A part of the budget, which is given back when this is dropped.
#[derive(Debug)]
pub struct Holding {
    budget: MemoryBudget,
    purpose: Purpose,
    held: usize,
}

impl Holding {
    /// Changes its size, if there is enough.
    pub fn resize(&mut self, wanted: usize) -> bool {
        let fits = wanted <= self.most();
        if fits {
            self.set(wanted);
        }
        fits
    }

    /// How large it may get at present.
    #[must_use]
    pub fn most(&self) -> usize {
        self.budget.left() + self.held
    }

    fn set(&mut self, bytes: usize) {
        let used = &self.budget.0.used[self.purpose as usize];
        used.set(used.get() - self.held + bytes);
        if bytes < std::mem::replace(&mut self.held, bytes) {
            self.budget.wake_tasks();
        }
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Bytes that are charged to an account until this is dropped. Nothing by default.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Charge(Option<Holding>);

impl Charge {
    /// The charged bytes.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |holding| holding.held)
    }

    /// Charges memory that is in use already, even beyond the account.
    pub fn set(&mut self, budget: &MemoryBudget, purpose: Purpose, bytes: usize) {
        match &mut self.0 {
            _ if bytes == 0 => self.0 = None,
            Some(holding) if holding.purpose == purpose => holding.set(bytes),
            slot => slot.insert(Holding { budget: budget.clone(), purpose, held: 0 }).set(bytes),
        }
    }

    /// Changes the charge, unless the account does not admit the increase.
    pub fn try_set(&mut self, budget: &MemoryBudget, purpose: Purpose, bytes: usize) -> bool {
        let fits = bytes <= self.bytes() || budget.admits(purpose, bytes - self.bytes());
        if fits {
            self.set(budget, purpose, bytes);
        }
        fits
    }

    /// Changes a charge that is not empty, even beyond the account.
    pub fn adjust(&mut self, bytes: usize) {
        if let Some(holding) = &mut self.0 {
            holding.set(bytes);
        }
    }
}

/// A place in the line for memory of one purpose, which is left when this is dropped.
#[doc(hidden)]
#[derive(Debug)]
pub struct LinePosition {
    budget: MemoryBudget,
    key: (Purpose, u64),
}

impl LinePosition {
    /// Whether nothing has waited longer.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.budget.0.lines.borrow().range((self.key.0, 0)..self.key).next().is_none()
    }

    /// Wakes this task when it is first and memory is released. Only for pages.
    pub fn set_waker(&self, waker: &Waker) {
        self.budget.0.lines.borrow_mut().insert(self.key, Some(waker.clone()));
    }
}

impl Drop for LinePosition {
    fn drop(&mut self) {
        self.budget.0.lines.borrow_mut().remove(&self.key);
        self.budget.wake_tasks();
    }
}

/// The right of one connection to exceed the account. It ends when this is dropped.
#[doc(hidden)]
#[derive(Debug)]
pub struct Overdraft(MemoryBudget);

impl Drop for Overdraft {
    fn drop(&mut self) {
        self.0.0.has_overdraft.set(false);
    }
}

impl MemoryBudget {
    /// Bytes of replies, and of requests, that a connection may have without a charge.
    #[doc(hidden)]
    pub const ALLOWANCE: usize = 16 << 10;

    /// A budget of this many bytes.
    #[must_use]
    pub fn new(bytes: usize) -> MemoryBudget {
        MemoryBudget(Rc::new(Shared {
            total: bytes,
            used: Default::default(),
            requests_max: Cell::new(bytes),
            lines: RefCell::default(),
            next: Cell::new(0),
            has_overdraft: Cell::new(false),
        }))
    }

    /// Total bytes: a longer message never fits.
    #[inline]
    #[must_use]
    pub fn total(&self) -> usize {
        self.0.total
    }

    /// Free bytes.
    #[must_use]
    pub fn left(&self) -> usize {
        // Idle clients can keep their transactions open, which must not leave the others nothing.
        let excess = self.used(Purpose::Transactions).saturating_sub(self.total() / 2);
        self.total().saturating_sub(self.charged() - excess)
    }

    /// Sets how many bytes of new data the shard can accept.
    pub fn set_requests_max(&self, bytes: usize) {
        self.0.requests_max.set(bytes);
    }

    /// Memory for what is not a frame. Nothing at first.
    #[must_use]
    pub fn holding(&self) -> Holding {
        Holding { budget: self.clone(), purpose: Purpose::Requests, held: 0 }
    }

    /// Bytes that are charged for all purposes.
    #[doc(hidden)]
    #[must_use]
    pub fn charged(&self) -> usize {
        self.0.used.iter().map(Cell::get).sum()
    }

    /// Bytes that are charged for one purpose.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn used(&self, purpose: Purpose) -> usize {
        self.0.used[purpose as usize].get()
    }

    /// Whether this many more bytes may be taken now.
    #[doc(hidden)]
    #[must_use]
    pub fn admits(&self, purpose: Purpose, bytes: usize) -> bool {
        let (used, total) = (self.used(purpose), self.total());
        let (used, share) = match purpose {
            // They cannot wait, so what else is under way must not decide whether they are refused.
            Purpose::Transactions => return used + bytes <= total,
            Purpose::Expected => (used + self.used(Purpose::Output), total / 4 * 3),
            Purpose::Input | Purpose::Requests | Purpose::Writes | Purpose::Changes => {
                (used, total / 2)
            }
            _ => (used, total),
        };
        used == 0 || used + bytes <= total / 8 || (used + bytes <= share && bytes <= self.left())
    }

    /// Whether a reply of this size, which exists already, may be kept for its client. The limit is
    /// above the account, so only replies that are larger than expected can reach it.
    #[doc(hidden)]
    #[must_use]
    pub fn keeps_reply(&self, bytes: usize) -> bool {
        let used = self.used(Purpose::Output);
        used == 0 || used + bytes <= self.total().saturating_add(self.total() / 2)
    }

    /// Takes the right to exceed the account, unless another connection has it.
    #[doc(hidden)]
    #[must_use]
    pub fn overdraft(&self) -> Option<Overdraft> {
        (!self.0.has_overdraft.replace(true)).then(|| Overdraft(self.clone()))
    }

    /// Whether something waits for memory of this purpose: later requests must wait behind it.
    #[doc(hidden)]
    #[must_use]
    pub fn has_line(&self, purpose: Purpose) -> bool {
        self.0.lines.borrow().range((purpose, 0)..(purpose, u64::MAX)).next().is_some()
    }

    /// Joins the line for memory of this purpose.
    #[doc(hidden)]
    #[must_use]
    pub fn enter_line(&self, purpose: Purpose) -> LinePosition {
        let key = (purpose, self.0.next.replace(self.0.next.get() + 1));
        self.0.lines.borrow_mut().insert(key, None);
        LinePosition { budget: self.clone(), key }
    }

    /// Whether another long request of this size may begin. A single one may exceed the limit.
    pub(super) fn takes_request(&self, size: usize) -> bool {
        let (requests, max) = (self.used(Purpose::LongRequests), self.0.requests_max.get());
        (requests + size <= max || (requests == 0 && max > 0))
            && self.admits(Purpose::LongRequests, size)
    }

    fn wake_tasks(&self) {
        let mut lines = self.0.lines.borrow_mut();
        if lines.is_empty() {
            return;
        }
        for purpose in [Purpose::Pages, Purpose::ReplicaPages] {
            let first = lines.range_mut((purpose, 0)..(purpose, u64::MAX)).next();
            if let Some(waker) = first.and_then(|(_, waker)| waker.take()) {
                waker.wake();
            }
        }
    }
}

/// After a small first reply, the estimate falls from here instead of from the size of the largest value.
const SECOND_READ_SIZE: usize = 128 << 10;

/// The expected size of a connection's next reply to a read, from the replies before it.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadEstimate {
    size: usize,
    last: usize,
}

impl ReadEstimate {
    /// The first reply is expected to be the largest value.
    #[must_use]
    pub fn new(value_size_max: usize) -> ReadEstimate {
        ReadEstimate { size: value_size_max, last: 0 }
    }

    /// Records the size of a reply.
    #[inline]
    pub fn note(&mut self, size: usize) {
        let earlier = if self.is_unknown() { self.size.min(SECOND_READ_SIZE) } else { self.size };
        *self = ReadEstimate { size: size.max(earlier / 2), last: size.max(1) };
    }

    /// Whether there has been no reply yet.
    #[inline]
    #[must_use]
    pub fn is_unknown(self) -> bool {
        self.last == 0
    }

    /// The expected bytes.
    #[inline]
    #[must_use]
    pub fn size(self) -> usize {
        self.size
    }

    /// Whether the last reply was small, or there was none. A large estimate is then a precaution.
    #[must_use]
    pub fn is_precaution(self) -> bool {
        self.last <= MemoryBudget::ALLOWANCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn charge(budget: &MemoryBudget, purpose: Purpose, bytes: usize) -> Charge {
        let mut charge = Charge::default();
        charge.set(budget, purpose, bytes);
        charge
    }

    #[test]
    fn every_purpose_makes_progress_when_others_have_spent_the_account() {
        let budget = MemoryBudget::new(8000);
        let output = charge(&budget, Purpose::Output, 9000);
        assert!(budget.left() == 0 && !budget.admits(Purpose::Expected, 1));
        assert!(budget.admits(Purpose::Pages, 20_000), "one item of any size");
        let page = charge(&budget, Purpose::Pages, 600);
        assert!(budget.admits(Purpose::Pages, 400) && !budget.admits(Purpose::Pages, 401));
        drop((output, page));
        assert_eq!(budget.left(), 8000);
    }

    #[test]
    fn transactions_are_limited_by_each_other_and_leave_half_to_the_rest() {
        let budget = MemoryBudget::new(8000);
        let output = charge(&budget, Purpose::Output, 8000);
        let mut transaction = Charge::default();
        assert!(!transaction.try_set(&budget, Purpose::Transactions, 8001));
        assert!(transaction.try_set(&budget, Purpose::Transactions, 8000));
        assert!(!budget.admits(Purpose::Transactions, 1));
        drop(output);
        assert_eq!(budget.left(), 4000);
    }
}
