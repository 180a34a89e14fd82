//! The `INCOMPLETE` file, which stores the stage of [`annulus_node::lifecycle::Replacement`].
//!
//! Invariant: unknown content means `Rebuilding`, as it does to earlier releases.

use std::io::ErrorKind;
use std::path::Path;

use annulus_config::durable;
use annulus_node::internal::Stage;

use crate::error::NodeError;
use crate::node::Node;

/// Name of the file in the data directory.
pub(crate) const FILE_NAME: &str = "INCOMPLETE";

const CONTENTS: [(Stage, &str); 3] = [
    (Stage::Unknown, "unknown\n"),
    (Stage::Unconfirmed, "unconfirmed\n"),
    (Stage::Rebuilding, "rebuilding\n"),
];

pub(crate) fn read(dir: &Path) -> Result<Stage, NodeError> {
    let path = dir.join(FILE_NAME);
    match std::fs::read_to_string(&path) {
        Ok(text) => {
            Ok(CONTENTS.iter().find(|it| it.1 == text).map_or(Stage::Rebuilding, |it| it.0))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Stage::Complete),
        Err(source) => Err(NodeError::File { path, source }),
    }
}

pub(crate) fn write(dir: &Path, stage: Stage) -> Result<(), NodeError> {
    let path = dir.join(FILE_NAME);
    let written = match CONTENTS.iter().find(|it| it.0 == stage) {
        Some((_, text)) => durable::replace(dir, FILE_NAME, text.as_bytes(), durable::READABLE),
        None => match std::fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => std::fs::File::open(dir).and_then(|it| it.sync_all()),
        },
    };
    written.map_err(NodeError::file(&path))
}

/// Updates the file on the working drives, if the stage has changed.
pub(crate) fn save(node: &Node) {
    let dirs = node.writable_dirs();
    node.admission.replacement.save(dirs.len() >= node.drives().len(), |stage| {
        let written = dirs.iter().try_for_each(|dir| write(dir, stage));
        written.inspect_err(|error| tracing::warn!(%error, "cannot update the file")).is_ok()
    });
}
