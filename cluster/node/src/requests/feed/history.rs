//! Refuses a cursor that was issued from data which the nodes no longer have.
//!
//! The timestamp of a cursor is a promise that some member has made. A data directory that was rolled back to an older copy
//! has no record of the time after the copy, so that time looks like downtime (`src/server/node/downtime.rs`). A member that
//! finds a cursor in its downtime, or in its future, asks the other members.
//!
//! Invariant: a cursor is refused only if no member was running at its time and has kept its data since, or if its
//! namespace has one replica and that has lost writes. So restarts and the loss of a minority invalidate no cursor.

use annulus_engine::disk::Disk;
use annulus_engine::model::Timestamp;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::Watermark;
use annulus_net::wire::status::Status;
use futures_util::StreamExt as _;

use super::cursor::START_AGAIN;
use super::{present, refusal};
use crate::Replication;
use crate::commands::error::AdminError;
use crate::context::done::ServiceResult;
use crate::context::{Context, TaskOwner};
use crate::requests::feed::FeedResult;
use crate::requests::feed::poll::{Poll, PollStep};

/// What a member knows about the time of a cursor. The number is sent in the field `slowest_node` of the reply to
/// `OWN_CLOCK`, in which earlier releases send 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Witness {
    /// It was running, and has kept its data since.
    Confirms = 0,
    /// It was down, has not reached that time, or has lost writes since.
    Denies = 1,
    /// Its data directory is younger.
    Abstains = 2,
}

impl Witness {
    pub(super) fn of<D: Disk, R: Runtime>(cx: &Context<D, R>, time: Timestamp) -> Witness {
        if time == Timestamp::ZERO {
            Witness::Confirms
        } else if cx.services.has_lost_writes_since(time) || cx.services.was_down_at(time) {
            Witness::Denies
        } else if time.wall() < cx.store.identity().created {
            Witness::Abstains
        } else if time > cx.store.clock_last() {
            Witness::Denies
        } else {
            Witness::Confirms
        }
    }
}

/// Checks a cursor without other members. Returns what this member knows if the others must be asked.
pub(super) fn check_here<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    since: Watermark,
) -> Result<Option<Witness>, AdminError> {
    let is_alone = cx.network.topology.is_alone();
    let has_lost_only_replica = || {
        cx.schema.get(since.namespace).is_some_and(|it| it.n == 1)
            && cx.services.has_lost_writes_since(since.timestamp)
    };
    match Witness::of(cx, since.timestamp) {
        Witness::Denies if is_alone || has_lost_only_replica() => Err(other_history()),
        Witness::Confirms => Ok(None),
        own => Ok((!is_alone).then_some(own)),
    }
}

/// Asks the other members about the cursor of a request. The first confirmation ends the wait.
pub(super) fn query_members<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    poll: Poll,
    own: Witness,
) {
    let mut replies = present::query_members(replication, cx, &poll, &[]);
    cx.spawn_as(TaskOwner::Client, "change feed", async move {
        let (mut is_denied, mut silent) = (own == Witness::Denies, None);
        let checked = loop {
            match replies.next().await {
                Some(Ok(head)) if head.slowest_node == Witness::Confirms as u32 => break Ok(()),
                Some(Ok(head)) => is_denied |= head.slowest_node == Witness::Denies as u32,
                Some(Err(node)) => silent = Some(node.0),
                None if is_denied => break Err(silent.map_or_else(other_history, undecided)),
                None => break Ok(()),
            }
        };
        FeedResult::Step(poll, PollStep::HistoryChecked(checked)).done()
    });
}

fn other_history() -> AdminError {
    let message = format!(
        "the cursor covers writes that the cluster may no longer have, because its data was rolled back or lost; \
         {START_AGAIN}"
    );
    refusal(Status::CURSOR_TOO_OLD, message)
}

fn undecided(node: u32) -> AdminError {
    let message = format!(
        "cannot check the cursor: no reachable node has a record of its time, and node {node} is unreachable; start \
         or replace that node"
    );
    refusal(Status::UNAVAILABLE, message)
}
