//! Keeps a service from starting under the mount point of a volume that is late.
//!
//! The unit cannot require its mounts: systemd would stop all shards when one drive is lost, and would never repeat a
//! start whose mount has timed out. Instead the node fails, and systemd restarts it until the volume is mounted.
//!
//! Invariant: a node that has data on a mounted drive decides for itself whether it can start without the others.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use annulus_backup::mounts::{Mount, mount_of, resolved};
use annulus_config::internal::{DRIVE_TABLE_NAME, shard_dir_name};

use super::systemctl;
use crate::cli::wait::pause;

/// The data directory of the package.
const STATE_DIR: &str = "/var/lib/annulus";
/// The longest wait for a mount that systemd is working on. The boot waits for it too.
const WAIT_MAX: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A volume without which the service must not start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the volume at {} is not mounted; mount it. If it is no longer used, remove its entry in /etc/fstab or its mount \
     unit, and run `systemctl daemon-reload`",
    point.display()
)]
pub(crate) struct MissingVolume {
    point: PathBuf,
    /// Whether systemd is about to mount it.
    is_pending: bool,
}

/// Waits briefly for the volumes of the data directories.
#[expect(clippy::disallowed_methods, reason = "no shard runs yet")]
pub(crate) fn wait(dirs: &[PathBuf]) -> Result<(), MissingVolume> {
    let began = Instant::now();
    while let Some(missing) = find_missing(dirs) {
        annulus_server::internal::report_status(&missing.to_string());
        if !missing.is_pending || began.elapsed() >= WAIT_MAX {
            return Err(missing);
        }
        pause(CHECK_INTERVAL);
    }
    Ok(())
}

/// The first volume that prevents a start.
pub(crate) fn find_missing(dirs: &[PathBuf]) -> Option<MissingVolume> {
    let has_data =
        |dir: &Path| [&shard_dir_name(0), DRIVE_TABLE_NAME].iter().any(|it| dir.join(it).exists());
    let (mut first, mut usable) = (None, Vec::new());
    for dir in dirs.iter().map(|it| resolved(it)) {
        match unmounted_volume(&dir) {
            Some(missing) if !has_data(&dir) => first = first.or(Some(missing)),
            // An outdated copy. Elsewhere it may be the real data, because released units required only this mount.
            Some(missing) if dir.starts_with(STATE_DIR) => return Some(missing),
            _ => usable.push(dir),
        }
    }
    first.filter(|_| !usable.iter().any(|dir| has_data(dir)))
}

fn unmounted_volume(dir: &Path) -> Option<MissingVolume> {
    let query = ["show", "--property=Where,LoadState,ActiveState,FragmentPath,TriggeredBy,Job"];
    let units = systemctl(query.map(Path::new).into_iter().chain(dir.ancestors()));
    units.as_deref().and_then(inactive_mount).or_else(|| match mount_of(dir) {
        Mount::Missing(point) => Some(MissingVolume { point, is_pending: false }),
        Mount::Volume | Mount::Root => None,
    })
}

/// `units` describes the mount units of a directory and its ancestors, the innermost first.
fn inactive_mount(units: &str) -> Option<MissingVolume> {
    let unit = units.split("\n\n").find(|it| it.lines().any(|line| line == "LoadState=loaded"))?;
    let value = |name: &str| unit.lines().find_map(|it| it.strip_prefix(name)).unwrap_or_default();
    // Distributions include units that are not in use, and an automount is mounted by the first access.
    let is_expected = ["/etc/", "/run/"].iter().any(|it| value("FragmentPath=").starts_with(it))
        && value("TriggeredBy=").is_empty();
    (is_expected && ["inactive", "activating", "failed"].contains(&value("ActiveState="))).then(
        || MissingVolume { point: value("Where=").into(), is_pending: !value("Job=").is_empty() },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_configured_mount_must_be_active() {
        let units = "Where=/a/b\nLoadState=not-found\nActiveState=inactive\n\n\
            Where=/a\nLoadState=loaded\nActiveState=inactive\nFragmentPath=/etc/a.mount\nTriggeredBy=\nJob=7\n\n\
            Where=/\nLoadState=loaded\nActiveState=active\n";
        assert_eq!(
            inactive_mount(units),
            Some(MissingVolume { point: "/a".into(), is_pending: true })
        );
        for (old, new) in [
            ("=inactive", "=active"),
            ("/etc", "/usr"),
            ("By=", "By=a.automount"),
            ("not-found", "loaded"),
        ] {
            assert_eq!(inactive_mount(&units.replace(old, new)), None, "{new}");
        }
    }
}
