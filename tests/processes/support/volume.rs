//! An ext4 file system on a loop device, which a test can freeze or break.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Unmounted when dropped.
pub(crate) struct Volume(PathBuf);

impl Volume {
    /// Mounts a new, empty volume at this path.
    pub(crate) fn mount(point: &Path) -> Volume {
        let volume = Volume(point.to_owned());
        assert!(volume.run(r#"mkdir -p "$0" && truncate -s 400M "$0.image""#));
        let script = r#"mkfs.ext4 -q "$0.image" && mount -o loop "$0.image" "$0" && rm "$0.image""#;
        assert!(volume.run(script), "mounting a loop device requires root and mkfs.ext4");
        volume
    }

    /// Mounts this volume at a second path.
    pub(crate) fn mount_again(&self, point: &Path) -> Volume {
        std::fs::create_dir_all(point).expect("the parent is writable");
        let mounted = Command::new("mount").arg("--bind").args([&self.0, point]).status();
        assert!(mounted.is_ok_and(|it| it.success()));
        Volume(point.to_owned())
    }

    pub(crate) fn freeze(&self) {
        assert!(self.run(r#"fsfreeze -f "$0""#));
    }

    pub(crate) fn thaw(&self) {
        assert!(self.run(r#"fsfreeze -u "$0""#));
    }

    /// Makes every later read and write fail, as the removal of a drive does.
    pub(crate) fn fail(&self) {
        const EXT4_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587d;
        let without_flush: u32 = 2;
        assert!(self.run(r#"mountpoint -q "$0""#), "only this volume may be shut down");
        let root = File::open(&self.0).expect("the volume is mounted");
        // SAFETY: the request reads one `u32`.
        let result =
            unsafe { libc::ioctl(root.as_raw_fd(), EXT4_IOC_SHUTDOWN, &raw const without_flush) };
        assert_eq!(result, 0);
    }

    fn run(&self, script: &str) -> bool {
        let ran = Command::new("sh").args(["-c", script]).arg(&self.0).output();
        ran.is_ok_and(|ran| ran.status.success())
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.run(r#"mountpoint -q "$0" && { fsfreeze -u "$0"; umount -l "$0"; }"#);
    }
}
