//! Times requests that begin in one loop iteration and wait for the same events. Only the first one, the leader, is
//! tracked. Its followers get its stages, and appear in the slow log as one entry with their number.
//!
//! Invariant: each request is counted once. A follower that has waited before is tracked by itself.

use super::request::{Label, RequestId, Role, Tracked};
use super::{State, TRACKED_MAX, Timings, TrackingId, error_of};
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::reply::Target;
use crate::metrics::Stage;

/// A request that shares the operation of another one.
#[derive(Debug)]
pub(crate) struct Follower {
    pub(crate) origin: Origin,
    is_tracked: bool,
}

impl Timings {
    #[inline]
    fn may_have_waited(&self, target: &Target<'_, '_>) -> bool {
        self.is_within_tracked.get() || matches!(target, Target::Held(..))
    }

    /// Defers a write that waits only for the next sync of the log.
    #[inline]
    pub(crate) fn defer_logged(
        &self,
        target: Target<'_, '_>,
        label: impl FnOnce() -> Label,
    ) -> Origin {
        if self.may_have_waited(&target) {
            return self.defer(target, Stage::LogSync, label());
        }
        let (origin, state) = (target.defer(), &mut *self.state.borrow_mut());
        let role = Role::of(&origin);
        let leader = state.logged_write.and_then(|id| state.tracked.get_mut(&id));
        if let Some(leader) = leader.filter(|it| it.sample.role == role) {
            leader.sample.count += 1;
        } else if let Some(id) = RequestId::of(&origin) {
            state.track(id, role, Stage::LogSync, label());
            state.logged_write = Some(id);
        }
        origin
    }

    /// Defers a request that joins an operation over replicas.
    #[inline]
    pub(crate) fn defer_follower(
        &self,
        target: Target<'_, '_>,
        label: impl FnOnce() -> Label,
    ) -> Follower {
        let is_tracked = self.may_have_waited(&target);
        let origin = match is_tracked {
            true => self.defer(target, Stage::Replicas, label()),
            false => target.defer(),
        };
        Follower { origin, is_tracked }
    }

    /// The leader and its followers have waited for this replica or stage.
    pub(crate) fn followers_waited(
        &self,
        leader: Option<TrackingId>,
        wait: impl Into<super::request::Blocker>,
    ) {
        self.update(leader.map(|it| it.0), |it, clock| it.waited(clock, wait.into()));
    }

    /// These followers, which may include the leader, are about to be answered. `label` is that of one of them.
    pub(crate) fn finish_followers<'a>(
        &self,
        leader: Option<TrackingId>,
        label: Label,
        followers: impl Iterator<Item = &'a Follower>,
        answer: Option<&Answer<'_>>,
    ) {
        let state = &mut *self.state.borrow_mut();
        let (leader_id, leader) = (leader.map(|it| it.0), state.stages_so_far(leader));
        let mut counts = [(Role::Client, 0), (Role::Forwarded, 0)];
        for Follower { origin, is_tracked } in followers {
            if !is_tracked {
                counts[usize::from(Role::of(origin) == Role::Forwarded)].1 += 1;
            } else if let Some(leader) = &leader
                && RequestId::of(origin) != leader_id
                && let Some(own) = RequestId::of(origin).and_then(|id| state.tracked.get_mut(&id))
            {
                own.absorb(state.clock, leader);
            }
        }
        for (role, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
            match &leader {
                Some(Tracked { sample, .. }) => {
                    let error = answer.and_then(error_of);
                    state.finished.push(super::Sample { label, role, count, error, ..*sample });
                }
                None => state.metrics.untimed += count,
            }
        }
    }

    /// Tracks a follower by itself from now on, with the stages that its leader has had so far. It may then lead others.
    pub(crate) fn track_like(
        &self,
        leader: Option<TrackingId>,
        Follower { origin, is_tracked }: &mut Follower,
        label: Label,
    ) -> Option<TrackingId> {
        let (state, id) = (&mut *self.state.borrow_mut(), RequestId::of(origin)?);
        *is_tracked = true;
        let (has_room, role) = (state.tracked.len() < TRACKED_MAX, Role::of(origin));
        match (state.stages_so_far(leader), state.tracked.get_mut(&id)) {
            _ if leader.is_some_and(|it| it.0 == id) => {}
            (Some(leader), Some(own)) => own.absorb(state.clock, &leader),
            (Some(mut own), None) if has_room => {
                (own.sample.label, own.sample.role) = (label, role);
                state.tracked.insert(id, own);
            }
            _ => state.track(id, role, Stage::Replicas, label),
        }
        Some(TrackingId(id))
    }
}

impl State {
    /// A copy of a tracked request, with its time up to now divided into stages.
    fn stages_so_far(&self, id: Option<TrackingId>) -> Option<Tracked> {
        let mut tracked = self.tracked.get(&id?.0)?.clone();
        tracked.enter(self.clock, Stage::Replicas.into());
        Some(tracked)
    }
}
