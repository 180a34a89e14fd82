//! The share of each node when replicas spread over data centres and racks.
//!
//! Cluster, data centres, racks and nodes are a tree of *domains*. With `N` replicas and `G` data centres
//! (or racks, or nodes) every partition has at most one replica in each when `N <= G`, and at least one in
//! each when `N >= G`. So each domain takes between `least` and `most` replicas of every partition, and its
//! share is its weight's part of all replicas, limited to between `partitions * least` and
//! `partitions * most`.
//!
//! Invariant: no node's share is more than [`STRETCH`] times its share by weight alone. A data centre or
//! rack too light for its part is merged with the lightest other, as often as needed; without data centres
//! and racks no share is stretched at all. So a node alone in its rack, or in a misspelt one, does not
//! receive a third of all data.

use std::collections::BTreeSet;

use crate::member::Member;

/// The cap of a node in hundredths of its share. With 12, 100 and 1,000 nodes (`examples/placement.rs`), a
/// join moves 0.99, 1.16 and 1.71 times the share of the new node, and placement takes 1, 8 and 80 ms.
const CAP_PERCENT: u128 = 102;
/// Up to so many nodes the cap is rounded up, as released clusters have placed their data. Among more, shares are so
/// small that a whole replica is more than those 2 %: it is rounded down where the share still fits.
const ROUNDED_UP_NODES_MAX: usize = 1024;

/// How many times its share by weight a node may have to hold for the sake of the spread.
pub(super) const STRETCH: u128 = 2;

/// One replica, in the unit of shares.
pub(super) const ONE: u128 = 1 << 40;

/// A domain: the cluster, a data centre, a rack or a node.
#[derive(Clone, Debug)]
pub(super) struct FailureDomain {
    /// Index of the enclosing domain; the cluster's is its own.
    pub(super) parent: usize,
    /// Fewest replicas of one partition that it takes.
    pub(super) least: u64,
    /// Most replicas of one partition that it takes.
    pub(super) most: u64,
    /// Share by weight alone.
    fair: u128,
    /// Share within the bounds.
    share: u128,
}

/// The tree of failure domains, with the share of the replicas that each one takes.
#[derive(Clone, Debug)]
pub(super) struct Spread {
    /// The cluster, then data centres, then racks, then nodes in the order of the members.
    pub(super) domains: Vec<FailureDomain>,
    /// Index of the first node.
    pub(super) servers: usize,
    partitions: u64,
}

impl Spread {
    /// Shares of `partitions * copies` replicas among at least `copies` members.
    pub(super) fn new(members: &[Member], partitions: u64, copies: u64) -> Spread {
        let all = u128::from(partitions) * ONE;
        let fair: Vec<Claim> = members
            .iter()
            .map(|member| Claim { weight: member.weight.0.into(), least: 0, most: all })
            .collect();
        let fair = divide(all * u128::from(copies), &fair);
        let mut locations = locations(members);
        loop {
            let spread = Spread::of_homes(&locations, &fair, partitions, copies);
            let Some((kind, from)) = spread.too_light(&locations) else { return spread };
            let other = |location: &Location| match kind {
                Kind::Dc => (location.dc != from.dc).then_some(location.dc),
                Kind::Rack => {
                    (location.dc == from.dc && location.rack != from.rack).then_some(location.rack)
                }
            };
            let weight = |domain: usize| -> u128 {
                let of = locations
                    .iter()
                    .zip(&fair)
                    .filter(|(location, _)| other(location) == Some(domain));
                of.map(|(_, fair)| *fair).sum()
            };
            let others: BTreeSet<usize> = locations.iter().filter_map(other).collect();
            let lightest = others
                .into_iter()
                .min_by_key(|domain| weight(*domain))
                .expect("shares are fair where there is one data centre with one rack");
            for location in &mut locations {
                match kind {
                    Kind::Dc if location.dc == from.dc => location.dc = lightest,
                    Kind::Rack if location.rack == from.rack => location.rack = lightest,
                    _ => {}
                }
            }
        }
    }

    fn of_homes(locations: &[Location], fair: &[u128], partitions: u64, copies: u64) -> Spread {
        let dcs: Vec<usize> = distinct(locations.iter().map(|location| location.dc));
        let racks: Vec<Location> = distinct(locations.iter().copied());
        let servers = 1 + dcs.len() + racks.len();
        let domain = |parent, among: usize| FailureDomain {
            parent,
            least: u64::from(copies >= among as u64),
            most: if copies <= among as u64 { 1 } else { copies },
            fair: 0,
            share: 0,
        };
        let index = |found: Result<usize, usize>| found.expect("every location is among them");
        let mut domains = vec![FailureDomain { least: copies, most: copies, ..domain(0, 1) }];
        domains.extend(dcs.iter().map(|_| domain(0, dcs.len())));
        domains.extend(
            racks.iter().map(|rack| domain(1 + index(dcs.binary_search(&rack.dc)), racks.len())),
        );
        domains.extend(locations.iter().zip(fair).map(|(location, fair)| FailureDomain {
            parent: 1 + dcs.len() + index(racks.binary_search(location)),
            least: 0,
            most: 1,
            fair: *fair,
            share: 0,
        }));
        let mut spread = Spread { domains, servers, partitions };
        spread.sum_up();
        spread.divide_down();
        spread
    }

    /// A domain takes no less than its parts do, no more than they can, and has their total weight.
    fn sum_up(&mut self) {
        for index in (0..self.servers).rev() {
            let (mut least, mut most, mut fair) = (0, 0, 0);
            for part in self.parts(index) {
                least += part.least;
                most += part.most;
                fair += part.fair;
            }
            let domain = &mut self.domains[index];
            domain.least = domain.least.max(least);
            domain.most = domain.most.min(most);
            domain.fair = fair;
        }
    }

    fn divide_down(&mut self) {
        let all = u128::from(self.partitions) * ONE;
        self.domains[0].share = self.domains[0].fair;
        for index in 0..self.servers {
            let claims: Vec<Claim> = self
                .parts(index)
                .map(|part| Claim {
                    weight: part.fair,
                    least: all * u128::from(part.least),
                    most: all * u128::from(part.most),
                })
                .collect();
            let shares = divide(self.domains[index].share, &claims);
            let parts = self.domains.iter_mut().skip(1).filter(|part| part.parent == index);
            for (part, share) in parts.zip(shares) {
                part.share = share;
            }
        }
    }

    fn parts(&self, index: usize) -> impl Iterator<Item = &FailureDomain> {
        self.domains.iter().skip(1).filter(move |part| part.parent == index)
    }

    /// The domain to merge with another, so that the most stretched node is less so.
    fn too_light(&self, locations: &[Location]) -> Option<(Kind, Location)> {
        let stretched = |domain: &FailureDomain| domain.share > STRETCH * domain.fair;
        let servers = &self.domains[self.servers..];
        let (location, worst) = locations
            .iter()
            .zip(servers)
            .max_by(|(_, a), (_, b)| (a.share * b.fair).cmp(&(b.share * a.fair)))?;
        let dc = self.domains[worst.parent].parent;
        let only_rack = self.parts(dc).count() == 1;
        let kind = if only_rack || stretched(&self.domains[dc]) { Kind::Dc } else { Kind::Rack };
        stretched(worst).then_some((kind, *location))
    }

    /// How many partitions each node may hold: 1.02 of its share, rounded, at most all.
    pub(super) fn caps(&self) -> Vec<u64> {
        let is_rounded_up = self.domains.len() - self.servers <= ROUNDED_UP_NODES_MAX;
        let cap = |share: u128| {
            let cap = match is_rounded_up {
                true => (CAP_PERCENT * share).div_ceil(100 * ONE),
                false => (CAP_PERCENT * share / (100 * ONE)).max(share.div_ceil(ONE)),
            };
            u64::try_from(cap).map_or(self.partitions, |cap| cap.min(self.partitions))
        };
        self.domains[self.servers..].iter().map(|server| cap(server.share)).collect()
    }

    /// The share of a node, in units of [`ONE`].
    pub(super) fn share(&self, server: usize) -> u128 {
        self.domains[self.servers + server].share
    }

    /// Whether a partition on these nodes stays within the bounds of all domains if its replica on `from` moves
    /// to `to`.
    pub(super) fn allows_move(
        &self,
        servers: impl Iterator<Item = usize> + Clone,
        from: usize,
        to: usize,
    ) -> bool {
        // Node, rack, data centre.
        (0..3).all(|level| {
            let parent = |domain: usize, _| self.domains[domain].parent;
            let domain_of = |server: usize| (0..level).fold(self.servers + server, parent);
            let count = |domain| servers.clone().filter(|it| domain_of(*it) == domain).count();
            let (from, to) = (domain_of(from), domain_of(to));
            from == to
                || (count(from) as u64 > self.domains[from].least
                    && (count(to) as u64) < self.domains[to].most)
        })
    }

    /// Shares of the nodes by weight alone.
    #[cfg(test)]
    pub(super) fn fair(&self) -> impl Iterator<Item = u128> {
        self.domains[self.servers..].iter().map(|server| server.fair)
    }
}

/// The location of a node: the number of its data centre, and that of its rack among all racks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    pub(super) dc: usize,
    pub(super) rack: usize,
}

enum Kind {
    Dc,
    Rack,
}

/// The members' locations, numbered in the order of their names.
pub(super) fn locations(members: &[Member]) -> Vec<Location> {
    let dcs = distinct(members.iter().map(|member| &member.dc));
    let racks = distinct(members.iter().map(|member| (&member.dc, &member.rack)));
    let location = |member: &Member| Location {
        dc: dcs.partition_point(|dc| **dc < member.dc),
        rack: racks.partition_point(|rack| *rack < (&member.dc, &member.rack)),
    };
    members.iter().map(location).collect()
}

pub(super) fn distinct<T: Ord>(items: impl Iterator<Item = T>) -> Vec<T> {
    items.collect::<BTreeSet<T>>().into_iter().collect()
}

struct Claim {
    weight: u128,
    least: u128,
    most: u128,
}

/// Divides `total` by weight within bounds: parts outside their bounds are set to them, the side that is
/// further out first, and the others divide the rest.
fn divide(total: u128, claims: &[Claim]) -> Vec<u128> {
    let mut parts: Vec<Option<u128>> = vec![None; claims.len()];
    loop {
        let (mut left, mut weights) = (total, 0);
        for (part, claim) in parts.iter().zip(claims) {
            match part {
                Some(part) => left = left.saturating_sub(*part),
                None => weights += claim.weight,
            }
        }
        let by_weight = |claim: &Claim| claim.weight * left / weights.max(1);
        let (mut over, mut under) = (0, 0);
        for (_, claim) in parts.iter().zip(claims).filter(|(part, _)| part.is_none()) {
            over += by_weight(claim).saturating_sub(claim.most);
            under += claim.least.saturating_sub(by_weight(claim));
        }
        for (part, claim) in parts.iter_mut().zip(claims).filter(|(part, _)| part.is_none()) {
            let by_weight = by_weight(claim);
            if over == 0 && under == 0 {
                *part = Some(by_weight);
            } else if by_weight > claim.most && over >= under {
                *part = Some(claim.most);
            } else if by_weight < claim.least && under >= over {
                *part = Some(claim.least);
            }
        }
        if over == 0 && under == 0 {
            return parts.into_iter().flatten().collect();
        }
    }
}
