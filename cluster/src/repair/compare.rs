//! One step of a comparison: our state of a tree node, the reply of the other replica, and the next
//! request. First the root, then its children, down to lists of keys.
//!
//! Invariant: every step goes deeper or ends, whatever the other replica replies. The trees may have
//! different depths: the sums of the deeper one are added up.
//!
//! A sum is sent as two numbers. A request has one spare bit: with [`SUM_ONLY`] in its level it is for the
//! node's own sum, not its children's, so that equal trees cost 16 bytes.

use std::cmp::Ordering;
use std::rc::Rc;

use annulus_engine::model::{Token, TokenRange};

use super::merkle::{FAN_OUT_BITS, LEVEL_MAX, Node};
use super::reading::{Detail, ENTRIES_MAX};
use super::sum::Sum;
use crate::message::TreeResult;

/// Bit of a request's level: it is for the node's own sum.
pub const SUM_ONLY: u8 = 0x80;

/// A request to another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ComparisonRequest {
    /// The tree node.
    pub node: Node,
    /// Whether its own sum is requested, not its children's.
    pub is_sum_only: bool,
}

#[doc(hidden)]
pub use self::ComparisonRequest as Question;

impl ComparisonRequest {
    /// The first request of each comparison.
    pub const ROOT: ComparisonRequest = ComparisonRequest { node: Node::ROOT, is_sum_only: true };

    /// The request in a message.
    ///
    /// # Errors
    /// What is wrong with it: there is no such node.
    pub fn of_message(level: u8, index: u32) -> Result<ComparisonRequest, &'static str> {
        let node = Node::new(level & !SUM_ONLY, index).ok_or("unknown Merkle tree node")?;
        Ok(ComparisonRequest { node, is_sum_only: level & SUM_ONLY != 0 })
    }

    /// The level as encoded in the message.
    #[must_use]
    pub fn level(self) -> u8 {
        self.node.level | if self.is_sum_only { SUM_ONLY } else { 0 }
    }
}

/// This replica's state of a tree node, at the time of a request.
#[derive(Clone, Debug)]
pub enum Own {
    /// Sums of the tree: of the node alone, or of its 2, 4, 8 or 16 children.
    Sums(Vec<Sum>),
    /// The result of a scan of the node.
    Detail(Rc<Detail>),
}

impl Own {
    /// The reply to a request for it.
    #[must_use]
    pub fn answer(&self, question: ComparisonRequest) -> TreeResult {
        match self {
            Own::Sums(sums) => TreeResult::Different(flat(sums)),
            Own::Detail(detail) if question.is_sum_only => {
                TreeResult::Different(flat(&[detail.sum()]))
            }
            Own::Detail(detail) => match detail.entries() {
                Some(entries) if detail.is_short() => TreeResult::Leaf(
                    entries.iter().map(|(token, sum)| (*token, sum.digest())).collect(),
                ),
                _ => TreeResult::Different(flat(detail.children())),
            },
        }
    }

    fn sums(&self, question: ComparisonRequest) -> Vec<Sum> {
        match self {
            Own::Sums(sums) => sums.clone(),
            Own::Detail(detail) if question.is_sum_only => vec![detail.sum()],
            Own::Detail(detail) => detail.children().to_vec(),
        }
    }
}

/// The keys that differ between two replicas, by their tokens.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Keys {
    /// Only the other replica has them.
    pub missing_here: Vec<Token>,
    /// Only this replica has them.
    pub missing_there: Vec<Token>,
    /// Both have them, in different versions.
    pub differing: Vec<Token>,
}

impl Keys {
    /// The number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.missing_here.len() + self.missing_there.len() + self.differing.len()
    }

    /// Whether no key differs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The result of a step of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Compared {
    /// The node is equal on both sides.
    Equal,
    /// These nodes differ: request their children.
    Deeper(Vec<Node>),
    /// These keys differ.
    Keys(Keys),
    /// The other replica has not seen the same writes, or must read first.
    NotComparable,
    /// The reply does not match the request.
    Malformed(&'static str),
}

/// Compares both sides' state of the requested node. `range` is the node's tokens.
#[must_use]
pub fn compare(
    question: ComparisonRequest,
    range: TokenRange,
    own: &Own,
    answer: &TreeResult,
) -> Compared {
    match answer {
        TreeResult::Equal => Compared::Equal,
        TreeResult::NotComparable => Compared::NotComparable,
        TreeResult::Different(words) => compare_sums(question, &own.sums(question), words),
        TreeResult::Leaf(_) if question.is_sum_only => {
            Compared::Malformed("expected a hash, got a list")
        }
        TreeResult::Leaf(list) => {
            let is_sorted = list.is_sorted_by(|(a, _), (b, _)| a < b);
            if !is_sorted || list.len() > ENTRIES_MAX {
                return Compared::Malformed("a list out of order or too long");
            }
            if list.iter().any(|(token, _)| !range.contains(*token)) {
                return Compared::Malformed("a list contains tokens outside its range");
            }
            match own {
                Own::Detail(detail) => match detail.entries() {
                    Some(entries) => compare_lists(detail, entries, list),
                    None => compare_folded(question.node, range, detail.children(), list),
                },
                Own::Sums(sums) => compare_folded(question.node, range, sums, list),
            }
        }
    }
}

fn compare_sums(question: ComparisonRequest, own: &[Sum], words: &[u64]) -> Compared {
    let (pairs, rest) = words.as_chunks::<2>();
    let theirs: Vec<Sum> = pairs.iter().copied().map(Sum).collect();
    let counts = if question.is_sum_only { 1..=1 } else { 2..=1 << FAN_OUT_BITS };
    if !rest.is_empty() || !theirs.len().is_power_of_two() || !counts.contains(&theirs.len()) {
        return Compared::Malformed("unexpected number of hashes");
    }
    let count = own.len().min(theirs.len());
    let (own, theirs) = (folded(own, count), folded(&theirs, count));
    let differs = |index: usize| own[index] != theirs[index];
    if question.is_sum_only {
        return if differs(0) { Compared::Deeper(vec![question.node]) } else { Compared::Equal };
    }
    deeper(question.node, count, differs)
}

/// Compares our sums with the list of the other replica, in the lane that a list has.
fn compare_folded(node: Node, range: TokenRange, own: &[Sum], list: &[(Token, u64)]) -> Compared {
    let shift = (range.last.0 - range.first.0).count_ones() - own.len().ilog2();
    let mut theirs = vec![0u64; own.len()];
    for (token, digest) in list {
        let part = usize::try_from((token.0 - range.first.0) >> shift).expect("below 16");
        theirs[part] = theirs[part].wrapping_add(*digest);
    }
    deeper(node, own.len(), |index| own[index].digest() != theirs[index])
}

fn deeper(node: Node, count: usize, differs: impl Fn(usize) -> bool) -> Compared {
    let bits = u8::try_from(count.ilog2()).expect("at most 4");
    if node.level + bits > LEVEL_MAX {
        return Compared::Malformed("hashes below the deepest tree level");
    }
    let nodes: Vec<Node> = (0u32..)
        .zip(0..count)
        .filter(|(_, index)| differs(*index))
        .map(|(index, _)| node.child(bits, index))
        .collect();
    if nodes.is_empty() { Compared::Equal } else { Compared::Deeper(nodes) }
}

fn compare_lists(detail: &Detail, own: &[(Token, Sum)], theirs: &[(Token, u64)]) -> Compared {
    let mut end = detail.known_up_to();
    if let Some((last, _)) = theirs.last()
        && theirs.len() == ENTRIES_MAX
    {
        end = end.min(*last);
    }
    let mut keys = Keys::default();
    let mut own = own.iter().take_while(|(token, _)| *token <= end).peekable();
    let mut theirs = theirs.iter().take_while(|(token, _)| *token <= end).peekable();
    loop {
        let order = match (own.peek(), theirs.peek()) {
            (None, None) => break,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some((ours, _)), Some((other, _))) => ours.cmp(other),
        };
        match order {
            Ordering::Less => keys.missing_there.extend(own.next().map(|(token, _)| *token)),
            Ordering::Greater => keys.missing_here.extend(theirs.next().map(|(token, _)| *token)),
            Ordering::Equal => {
                if let (Some((token, sum)), Some((_, digest))) = (own.next(), theirs.next())
                    && sum.digest() != *digest
                {
                    keys.differing.push(*token);
                }
            }
        }
    }
    if keys.is_empty() { Compared::Equal } else { Compared::Keys(keys) }
}

/// The same sums, added up to `count`, both powers of two.
fn folded(sums: &[Sum], count: usize) -> Vec<Sum> {
    sums.chunks(sums.len() / count).map(|sums| sums.iter().copied().sum()).collect()
}

fn flat(sums: &[Sum]) -> Vec<u64> {
    sums.iter().flat_map(|sum| sum.0).collect()
}
