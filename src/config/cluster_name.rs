//! The `CLUSTER` file of a data directory: the `cluster-name` with which its node has run.
//!
//! Releases that do not know the file ignore it.

use std::io;
use std::path::Path;

use crate::durable;

/// Name of the file in the data directory.
pub const FILE_NAME: &str = "CLUSTER";

/// Reads the name; `None` if the directory has none.
pub fn load(dir: &Path) -> io::Result<Option<String>> {
    match std::fs::read_to_string(dir.join(FILE_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => Ok(Some(text?.trim().to_owned())),
    }
}

/// Stores the name durably, or removes it. Needs no free space if nothing changes.
pub fn store(dir: &Path, name: Option<&str>) -> io::Result<()> {
    if load(dir)?.as_deref() == name {
        return Ok(());
    }
    let Some(name) = name else { return std::fs::remove_file(dir.join(FILE_NAME)) };
    durable::replace(dir, FILE_NAME, format!("{name}\n").as_bytes(), durable::READABLE)
}
