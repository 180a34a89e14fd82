//! Runs the request of a feed's lane at the node that has the lane's position.
//!
//! Any other node would forward the request there, and so hide a pause of that node from this client.
//!
//! Invariant: a position is not sent while its node is known to be silent.

use annulus_model::{Instant, OriginId};
use annulus_wire::changes::{ChangesRequest, RingPosition};
use annulus_wire::hello::Replica;
use annulus_wire::request::Outgoing;

use super::{Race, RequestSpec};
use crate::client::Client;
use crate::client::health::{Kind, NodeState};
use crate::client::link::Answer;
use crate::client::nodes::Chosen;
use crate::client::slots::Detour;
use crate::client::types::Result;
use crate::hedging::Subject;

impl Client {
    /// As [`Client::settle`]. The call fails if the node of the position falls silent, and its lane then forgets
    /// the position.
    pub(in crate::client) async fn settle_changes(
        &self,
        request: &mut ChangesRequest,
        deadline: Instant,
    ) -> Result<Answer> {
        let preferred = self.route_to_position(&mut request.position);
        let (token, body) = (Some(request.first_token()), request.to_vec());
        let (request, subject) = (&Outgoing::Changes(&body), Subject::Query);
        let spec = RequestSpec { token, request, subject, kind: Kind::Long, deadline };
        let mut race = Race::new(self, &spec);
        (race.is_bound, race.preferred) = (preferred.is_some(), preferred);
        race.settle().await
    }

    fn route_to_position(&self, position: &mut RingPosition) -> Option<Chosen> {
        let (pool, node) = (&self.pool, OriginId(position.node));
        let (state, now) = (&mut *pool.lock(), pool.timer.clock.now());
        if position.ring == 0 || !pool.is_many() || !state.addresses.contains_key(&node) {
            return None;
        }
        if state.watch(node, now, &pool.options).health.node_state(now) == NodeState::Silent {
            *position = RingPosition::default();
        }
        if !pool.is_near_and_healthy(state, node, now) {
            return None;
        }
        // The request must be able to leave.
        pool.connect_standby(state, now);
        let replica = Replica { node, shard: position.shard };
        let link = pool.link_for(state, replica, Detour::AnyNode, now).ok()?;
        Some(pool.chosen(state, link, Kind::Long, now))
    }
}
