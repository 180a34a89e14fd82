//! Finds the client of a slow request for SLOWLOG, so that fast requests need not carry it.

use crate::accounting::timing::{ClientLabel, Timings};
use crate::delivery::answer::Origin;
use crate::frontend::native::connections::Connections;
use crate::frontend::redis::change::Change;
use crate::frontend::redis::step::Step;

/// Records who has sent the slow request that has just finished.
#[cold]
pub(crate) fn name_client(connections: &mut Connections, timings: &Timings, origin: &Origin) {
    match origin {
        Origin::Redis(connection, place) => {
            let Some(session) = connections.redis.sessions.get_mut(*connection) else { return };
            let command = match session.step(*place) {
                Some(Step::Change(step)) => step.change.as_ref().map(Change::command_name),
                _ => None,
            };
            timings.name_last(
                ClientLabel::new(session.client.caller.from, &session.client.name),
                command,
            );
        }
        Origin::Connection(connection, _) => {
            let Some(session) = connections.sessions.get_mut(*connection) else { return };
            timings.name_last(ClientLabel::new(session.wire.caller().from, ""), None);
        }
        _ => {}
    }
}
