//! The processes and the directory of a run.
//!
//! Invariant: none of them outlasts this program, even after SIGKILL. Each process leads a process group. A shell in
//! another group receives the list of groups after each change. When its input ends, it kills them and removes the
//! directory.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::{Fallible, unix_micros};

/// The second `rm` removes the files that a dying process has created during the first.
const CLEANER: &str = r#"
while read -r line; do groups=$line; done
for group in $groups; do kill -s KILL -- "-$group"; done
rm -rf -- "$1" || { sleep 1; rm -rf -- "$1"; }"#;

const LOG_LINES_SHOWN: usize = 15;

pub(crate) struct Sandbox {
    pub(crate) directory: PathBuf,
    cleaner: Child,
    groups: RefCell<BTreeSet<u32>>,
}

/// A process and its descendants. They are killed when it is dropped.
pub(crate) struct Process<'s> {
    sandbox: &'s Sandbox,
    name: String,
    pub(crate) child: Child,
}

/// A command that no address, login or option of the user's own cluster applies to.
pub(crate) fn plain_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ANNULUS_") {
            command.env_remove(name);
        }
    }
    command
}

impl Sandbox {
    pub(crate) fn new() -> io::Result<Sandbox> {
        let name = format!("driver-faults-{}-{}", std::process::id(), unix_micros());
        let directory = std::env::temp_dir().join(name);
        let mut command = Command::new("sh");
        command.args(["-c", CLEANER, "sh"]).arg(&directory).process_group(0);
        let cleaner = command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let sandbox = Sandbox { directory, cleaner, groups: RefCell::default() };
        fs::create_dir(&sandbox.directory)?;
        Ok(sandbox)
    }

    /// Starts a process, and appends its standard error to the log of this name.
    pub(crate) fn spawn(&self, name: &str, command: &mut Command) -> Fallible<Process<'_>> {
        let path = self.directory.join(format!("{name}.log"));
        let log = File::options().create(true).append(true).open(path)?;
        let child = command.stderr(log).process_group(0).spawn();
        let child = child.map_err(|error| format!("cannot start {name}: {error}"))?;
        self.groups.borrow_mut().insert(child.id());
        let process = Process { sandbox: self, name: name.to_owned(), child };
        self.send_groups()?;
        Ok(process)
    }

    /// Prints the end of each log.
    pub(crate) fn print_logs(&self) {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        for path in entries.map(|it| it.path()).collect::<BTreeSet<_>>() {
            // The data directories cannot be read as files.
            let bytes = fs::read(&path).unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes);
            for line in text.lines().skip(text.lines().count().saturating_sub(LOG_LINES_SHOWN)) {
                println!("{}: {line}", path.file_name().unwrap_or_default().display());
            }
        }
    }

    fn send_groups(&self) -> io::Result<()> {
        let groups: Vec<String> = self.groups.borrow().iter().map(u32::to_string).collect();
        let mut input = self.cleaner.stdin.as_ref().expect("it is open until the drop");
        input.write_all(format!("{}\n", groups.join(" ")).as_bytes())
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // `wait` closes the cleaner's input.
        let _ = self.cleaner.wait();
    }
}

impl Process<'_> {
    /// Sends a signal, such as `STOP`, to the process group.
    pub(crate) fn signal(&self, signal: &str) -> Fallible<()> {
        let script = format!("kill -s {signal} -- -{}", self.child.id());
        match Command::new("sh").args(["-c", &script]).output()?.status.success() {
            true => Ok(()),
            false => Err(format!("cannot send SIG{signal} to {}", self.name).into()),
        }
    }

    pub(crate) fn expect_running(&mut self) -> Fallible<()> {
        match self.child.try_wait()? {
            Some(status) => Err(format!("{} has ended unexpectedly: {status}", self.name).into()),
            None => Ok(()),
        }
    }
}

impl Drop for Process<'_> {
    fn drop(&mut self) {
        // These fail only if the processes have already ended.
        let _ = self.child.kill();
        let _ = self.signal("KILL");
        let _ = self.child.wait();
        self.sandbox.groups.borrow_mut().remove(&self.child.id());
        let _ = self.sandbox.send_groups();
    }
}
