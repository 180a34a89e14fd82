//! Lends the controlling terminal to the program's process group, which could otherwise neither read it nor change its modes.
//!
//! Invariant: the terminal is lent only while this process's group is in the foreground, and is taken back at the end.

use std::fs::File;
use std::os::fd::AsRawFd as _;

use libc::pid_t;

use super::c_library::kill;

pub(super) struct Terminal {
    file: File,
    is_lent: bool,
}

impl Terminal {
    /// `None` if this process has no terminal.
    pub(super) fn open() -> Option<Terminal> {
        File::open("/dev/tty").ok().map(|file| Terminal { file, is_lent: false })
    }

    /// Returns whether the group has the terminal now.
    pub(super) fn lend(&mut self, group: pid_t) -> bool {
        // SAFETY: the calls take only integers.
        let (foreground, own) =
            unsafe { (libc::tcgetpgrp(self.file.as_raw_fd()), libc::getpgrp()) };
        if foreground == own {
            self.is_lent = self.set_foreground(group);
        }
        self.is_lent && [own, group].contains(&foreground)
    }

    pub(super) fn take_back(&mut self) {
        if std::mem::take(&mut self.is_lent) {
            // SAFETY: the call takes no arguments.
            self.set_foreground(unsafe { libc::getpgrp() });
            // Another command of the pipeline may have used the terminal meanwhile, and was stopped for that.
            kill(0, libc::SIGCONT);
        }
    }

    fn set_foreground(&self, group: pid_t) -> bool {
        // SAFETY: the calls take only integers.
        unsafe {
            // These signals would stop this process, and with it the renewals, while it is in the background.
            libc::signal(libc::SIGTTIN, libc::SIG_IGN);
            libc::signal(libc::SIGTTOU, libc::SIG_IGN);
            libc::tcsetpgrp(self.file.as_raw_fd(), group) == 0
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back();
    }
}
