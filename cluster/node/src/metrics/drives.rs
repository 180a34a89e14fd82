//! The state of each drive of a node that has several, for `status` and `/metrics`.

use serde::{Deserialize, Serialize};

use crate::metrics::prometheus::{heading, line};

/// One of a node's data directories.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DriveStatus {
    /// The directory, as in `data-dir`.
    pub dir: String,
    /// The shards that it contains.
    pub shards: Vec<u32>,
    /// Free space of its file system.
    pub free_bytes: u64,
    /// Size of its file system; 0 if the node has started without the drive.
    pub total_bytes: u64,
    /// Whether writes fail or do not complete.
    #[serde(rename = "failed")]
    pub has_failed: bool,
    /// Whether one of its shards has not received all its data yet; absent otherwise.
    #[serde(default, rename = "incomplete", skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// Why the node has started without the drive; absent if it has not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skip_reason: Option<String>,
}

pub(super) fn to_prometheus(text: &mut String, drives: &[DriveStatus]) {
    if drives.is_empty() {
        return;
    }
    let mut gauge = |name: &str, help: &str, value: fn(&DriveStatus) -> u64| {
        heading(text, name, help, "gauge");
        for drive in drives {
            let dir = drive.dir.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            line(text, name, &format!("dir=\"{dir}\""), value(drive));
        }
    };
    gauge("drive_free_bytes", "With several drives, the free space of each.", |it| it.free_bytes);
    gauge("drive_total_bytes", "With several drives, the size of each.", |it| it.total_bytes);
    gauge("drive_failed", "With several drives, 1 for each that has failed or stalled.", |it| {
        it.has_failed.into()
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_names_are_escaped_in_labels() {
        let (mut text, dir) = (String::new(), "/a\"\\\n".to_owned());
        to_prometheus(&mut text, &[DriveStatus { dir, has_failed: true, ..Default::default() }]);
        assert!(text.contains(r#"annulus_drive_failed{dir="/a\"\\\n"} 1"#), "{text}");
    }
}
