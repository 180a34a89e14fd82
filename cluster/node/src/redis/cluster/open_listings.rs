//! The key listings on the Redis Cluster port that some nodes have answered, but perhaps not all.
//!
//! A client joins the replies of several nodes, and a node can stop or return between them. The nodes then divide the keys
//! differently, so the later replies would not complement the earlier ones. Each node therefore reports its part to all
//! others before it replies (`redis/cluster/live_nodes.rs`), and they group the parts into listings, in memory.
//!
//! Invariant: for [`OPEN_US_MAX`] after a part of an incomplete listing, the parts of any other division are rejected.

use std::collections::VecDeque;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The longest time between the replies of two nodes. Lettuce resends a command for so long by default.
const OPEN_US_MAX: u64 = 60_000_000;
/// A later part starts another listing. Otherwise, a command that went to only one node would complete the next one early.
const GAP_US_MAX: u64 = 1_000_000;
const LISTINGS_MAX: usize = 4096;

/// The reply that one node is about to send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListingPart {
    /// A checksum of the command and of the client's library.
    pub(crate) request: u32,
    /// Identifies the way in which the nodes divide the keys.
    pub(crate) division: u32,
    pub(crate) node: u32,
    /// The nodes whose parts complete the listing. `None` if the client requests a part again when its reply is lost.
    pub(crate) required: Option<Vec<u32>>,
}

/// The recent listings, in the order of their last parts.
#[derive(Debug, Default)]
pub(crate) struct OpenListings(VecDeque<RecentListing>);

#[derive(Debug)]
struct RecentListing {
    request: u32,
    division: u32,
    client: Option<IpAddr>,
    /// The nodes that have reported their parts.
    nodes: Vec<u32>,
    is_complete: bool,
    last_part_us: u64,
}

impl OpenListings {
    /// Records the part and returns true, unless the same request is incomplete under another division.
    pub(crate) fn admit(
        &mut self,
        part: &ListingPart,
        client: Option<IpAddr>,
        now_us: u64,
    ) -> bool {
        let ListingPart { request, division, node, .. } = *part;
        let age_us = |it: &RecentListing| now_us.saturating_sub(it.last_part_us);
        self.0.retain(|it| age_us(it) < if it.is_complete { GAP_US_MAX } else { OPEN_US_MAX });
        // This ignores the client's address, because the nodes may see different ones.
        if self
            .0
            .iter()
            .any(|it| it.request == request && it.division != division && !it.is_complete)
        {
            return false;
        }
        let index = self.0.iter().rposition(|it| {
            (it.request, it.division, it.client) == (request, division, client)
                && age_us(it) < GAP_US_MAX
                && !it.nodes.contains(&node)
        });
        let mut nodes = index.and_then(|it| self.0.remove(it)).map_or(Vec::new(), |it| it.nodes);
        nodes.push(node);
        let is_complete =
            part.required.as_ref().is_some_and(|all| all.iter().all(|it| nodes.contains(it)));
        if self.0.len() == LISTINGS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(RecentListing {
            request,
            division,
            client,
            nodes,
            is_complete,
            last_part_us: now_us,
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(division: u32, node: u32) -> ListingPart {
        ListingPart { request: 0, division, node, required: Some(vec![1, 2]) }
    }

    #[test]
    fn other_division_is_rejected_until_each_listing_is_complete() {
        let mut open = OpenListings::default();
        for node in [1, 1, 2] {
            assert!(open.admit(&part(7, node), None, 0));
            assert!(!open.admit(&part(8, 2), Some([10, 0, 0, 1].into()), 0));
        }
        assert!(open.admit(&ListingPart { request: 1, ..part(8, 2) }, None, 0));
        assert!(open.admit(&part(7, 2), None, 0));
        assert!(open.admit(&part(8, 2), None, 0));
    }

    #[test]
    fn earlier_command_to_one_node_does_not_complete_a_listing() {
        let mut open = OpenListings::default();
        assert!(open.admit(&part(7, 2), None, 0));
        assert!(open.admit(&part(7, 1), None, GAP_US_MAX));
        assert!(!open.admit(&part(8, 2), None, OPEN_US_MAX));
    }

    #[test]
    fn listings_expire_and_are_bounded() {
        let mut open = OpenListings::default();
        assert!(open.admit(&part(7, 1), None, 0));
        assert!(!open.admit(&part(8, 1), None, OPEN_US_MAX - 1));
        for request in 0..5000 {
            assert!(open.admit(&ListingPart { request, ..part(8, 1) }, None, OPEN_US_MAX));
        }
        assert_eq!(open.0.len(), LISTINGS_MAX);
    }
}
