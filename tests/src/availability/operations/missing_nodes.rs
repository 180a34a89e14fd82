//! The rows of readers that allow missing nodes. Unlike other cursors, theirs advance under every impairment.
//!
//! Invariant: clients write through working nodes, so each mirror must end with all their writes.

use annulus_net::changes_reader::Until;
use annulus_net::wire::changes::Exceptions;

use super::super::SECOND;
use super::super::session::{Outcome, Session, expect};
use super::{Before, Mirror, change_keys};

/// A node that is connected but silent counts as missing after this time.
const SILENT_NANOS: u64 = 10 * SECOND;

pub(super) async fn follow_without_missing_nodes(session: Session, before: Before) -> Outcome {
    read(session, &before, &before).await
}

pub(super) async fn copy_without_missing_nodes(session: Session, before: Before) -> Outcome {
    read(session, &before, &Before::default()).await
}

/// Changes the keys, and lets a reader that has received `known` catch up.
async fn read(mut session: Session, before: &Before, known: &Before) -> Outcome {
    if !before.cursor.names_a_feed() {
        // Every cursor needs one promise of each node, and in a new cluster a node may fail before it has made any.
        return Ok(());
    }
    let expected = change_keys(&mut session, before).await?;
    let mut mirror = Mirror::new(&session, known, Until::CaughtUp);
    mirror.reader.allow_missing_nodes(Exceptions::default());
    mirror.patience_nanos += SILENT_NANOS;
    mirror.follow(&mut session, |it| it.reader.is_finished()).await?;
    expect("mirror", mirror.keys(), expected)
}
