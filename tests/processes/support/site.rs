//! Hosts on which people type, as on the pages of the manual: network namespaces with names, and a home for each.
//!
//! Invariant: a command runs as it is written, in a shell, with the program under test as `annulus`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use super::hosts::Hosts;
use super::server::{DISK_RESERVE, LONG_TIMEOUT, binary, eventually, scratch};

/// Reads a page of the manual. `path` is relative to the root of the repository.
pub(crate) fn read_page(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// The hosts of one test, and the nodes that run on them.
pub(crate) struct Site {
    hosts: Hosts,
    names: &'static [&'static str],
    dir: tempfile::TempDir,
    /// The nodes that were started, by host, oldest first. A node that has exited by itself stays listed.
    nodes: Vec<(u8, Child)>,
}

impl Drop for Site {
    fn drop(&mut self) {
        for (_, node) in &mut self.nodes {
            // It may have ended.
            let _ = node.kill().and_then(|()| node.wait());
        }
    }
}

impl Site {
    /// Creates hosts with these names. Requires root and the program `ip`.
    #[must_use]
    pub(crate) fn new(names: &'static [&'static str]) -> Site {
        let hosts = Hosts::new(u8::try_from(names.len()).unwrap()).unwrap();
        hosts.assign_names(names).unwrap();
        Site { hosts, names, dir: scratch(), nodes: Vec::new() }
    }

    fn hosts_count(&self) -> u8 {
        u8::try_from(self.names.len()).unwrap()
    }

    /// Where somebody on this host types.
    #[must_use]
    pub(crate) fn home(&self, host: u8) -> PathBuf {
        let home = self.dir.path().join(self.names[usize::from(host)]);
        fs::create_dir_all(&home).unwrap();
        home
    }

    fn command(&self, host: u8, line: &str) -> std::process::Command {
        let (mut command, home) = (self.hosts.shell(host, line), self.home(host));
        let path = format!(
            "{}:{}",
            binary().parent().unwrap().display(),
            std::env::var("PATH").unwrap_or_default()
        );
        command.current_dir(&home).env("HOME", home).env("PATH", path).stdin(Stdio::null());
        command.envs([LONG_TIMEOUT, ("ANNULUS_DISK_RESERVE", DISK_RESERVE)]);
        command
    }

    /// Runs a line, and returns its exit code, and what it printed.
    #[must_use]
    pub(crate) fn run(&self, host: u8, line: &str) -> (i32, String, String) {
        let output = self.command(host, line).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code().unwrap_or(-1), text(output.stdout), text(output.stderr))
    }

    /// Runs a line that must succeed, and returns what it printed.
    #[track_caller]
    pub(crate) fn succeed(&self, host: u8, line: &str) -> String {
        let (code, stdout, stderr) = self.run(host, line);
        assert_eq!(code, 0, "{}$ {line}\n{stderr}", self.names[usize::from(host)]);
        stdout
    }

    /// Gives every host the `annulus.toml` of the page *Security*.
    pub(crate) fn configure_named_cluster(&self) {
        let page = read_page("docs/operating/security.md");
        let options = page.split_once("```toml\n").unwrap().1.split_once("```").unwrap().0;
        fs::write(self.home(0).join("annulus.toml"), options).unwrap();
        self.copy(0);
    }

    /// Starts a node in the background, as a line with `&` does, and waits until it serves or waits for an operator.
    #[track_caller]
    pub(crate) fn serve(&mut self, host: u8, line: &str) {
        let log = fs::File::create(self.home(host).join("log")).unwrap();
        // The node is the process itself, so that it can be ended.
        let line = line.replacen("annulus serve", "exec annulus serve", 1);
        let printed = self.dir.path().join(format!("stdout-{host}"));
        let stdout = fs::File::create(&printed).unwrap();
        let node = self.command(host, &line).stdout(stdout).stderr(log).spawn().unwrap();
        let at = self.nodes.len();
        self.nodes.push((host, node));
        eventually(&line, Duration::from_secs(120), || {
            let has_exited = self.nodes[at].1.try_wait().unwrap().is_some();
            let log = self.log(host);
            let is_started = fs::read_to_string(&printed).unwrap().starts_with("annulus ready")
                || (line.contains("--config") && log.contains("waiting "));
            assert!(is_started || !has_exited, "{line}\n{log}");
            is_started
        });
    }

    /// Starts a node, and waits until its log says this.
    #[track_caller]
    pub(crate) fn expect_log(&self, host: u8, line: &str, what: &str) {
        let log = fs::File::create(self.home(host).join("log")).unwrap();
        let line = line.replacen("annulus serve", "exec annulus serve", 1);
        let mut node = self.command(host, &line).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        eventually(what, Duration::from_secs(30), || self.log(host).contains(what));
        // It may have ended by itself.
        let _ = node.kill().and_then(|()| node.wait());
    }

    /// What the host's node has logged.
    #[must_use]
    pub(crate) fn log(&self, host: u8) -> String {
        fs::read_to_string(self.home(host).join("log")).unwrap()
    }

    /// Ends the node of a host, as a crash does.
    pub(crate) fn kill(&mut self, host: u8) {
        let at = self.nodes.iter().rposition(|node| node.0 == host).unwrap();
        let (_, mut node) = self.nodes.remove(at);
        node.kill().unwrap();
        node.wait().unwrap();
    }

    /// Waits until the node of a host has exited by itself.
    pub(crate) fn wait_for_exit(&mut self, host: u8) {
        let (_, node) = self.nodes.iter_mut().rfind(|node| node.0 == host).unwrap();
        let has_exited = || node.try_wait().unwrap().is_some();
        eventually("the node exits", Duration::from_secs(30), has_exited);
    }

    /// Copies what one host has for others, as `scp` does.
    pub(crate) fn copy(&self, from: u8) {
        for entry in fs::read_dir(self.home(from)).unwrap() {
            let path = entry.unwrap().path();
            if path.is_file() && path.file_name().unwrap() != "log" {
                for to in (0..self.hosts_count()).filter(|to| *to != from) {
                    let copy = self.home(to).join(path.file_name().unwrap());
                    // A node may be reading its secret file, which a copy would truncate.
                    if fs::read(&copy).ok() != fs::read(&path).ok() {
                        fs::copy(&path, copy).unwrap();
                    }
                }
            }
        }
    }

    /// Runs the commands of a page of the manual, which begin with the name of a host and `$ `. A line that ends with `&`
    /// starts a node. `edit` may change a line; `check` gets each with what it has printed. Returns how many there were.
    pub(crate) fn follow(
        &mut self,
        page: &str,
        edit: impl Fn(&str) -> String,
        check: impl Fn(&str, &str),
    ) -> usize {
        self.follow_through(page, |_, _| {}, edit, check)
    }

    /// The same, after `prepare` has brought about what each heading is about.
    pub(crate) fn follow_through(
        &mut self,
        page: &str,
        mut prepare: impl FnMut(&mut Site, &str),
        edit: impl Fn(&str) -> String,
        check: impl Fn(&str, &str),
    ) -> usize {
        let page = read_page(page);
        let mut typed = 0;
        for line in page.lines() {
            if let Some(heading) = line.strip_prefix("## ").or_else(|| line.strip_prefix("### ")) {
                prepare(self, heading);
            }
            let Some((name, line)) = line.split_once("$ ") else { continue };
            let Some(host) = self.names.iter().position(|it| *it == name) else { continue };
            let (host, line) = (u8::try_from(host).unwrap(), edit(line));
            typed += 1;
            match line.strip_suffix(" &") {
                Some(line) => self.serve(host, &format!("{line} --shards 1 --partition-bits 7")),
                None => check(&line, &self.succeed(host, &line)),
            }
            self.copy(0);
        }
        typed
    }
}
