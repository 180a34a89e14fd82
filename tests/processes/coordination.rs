//! `annulus add`, `watch` and `lock`.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Stdio};

use serde_json::Value;

use crate::support::server::{
    Server, Setup, binary, create_namespace, plain_command, scratch, send_signal,
};

fn start(dir: &tempfile::TempDir) -> Server {
    let server = Setup::new(dir.path().join("data")).with("shards", "2").start();
    create_namespace(|| server.cli(&["ns", "create", "exact", "--mode", "linearizable"]));
    server
}

/// Starts a command in the namespace `exact`, and returns the lines of its output.
fn spawn(server: &Server, arguments: &[&str]) -> (Child, impl Iterator<Item = String> + use<>) {
    let mut command = plain_command(binary());
    command
        .args(arguments)
        .env("ANNULUS_NS", "exact")
        .env("ANNULUS_ADDR", server.client.to_string());
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    (child, lines)
}

fn code(mut child: Child) -> Option<i32> {
    child.wait().unwrap().code()
}

#[test]
fn add_prints_the_sum_or_changes_nothing() {
    let dir = scratch();
    let server = start(&dir);
    let add = |arguments: &[&str]| server.cli(&[&["add", "--ns", "exact"], arguments].concat());
    assert_eq!(add(&["n", "--ttl", "1h"]).expect_code(0).stdout, b"1\n");
    assert!(add(&["n", &i64::MAX.to_string()]).expect_code(4).stderr.contains("OVERFLOW"));
    assert_eq!(add(&["n", "-5", "--json"]).expect_code(0).json()["value"], -4);
    let read = server.cli(&["get", "n", "--ns", "exact", "--json"]).expect_code(0).json();
    assert!(read["values"][0]["expires_at"].is_string(), "{read}");
    let _ = server.cli(&["ns", "create", "cache", "--mode", "lww"]).expect_code(0);
    let refused = server.cli(&["add", "n", "--ns", "cache"]).expect_code(4);
    assert!(refused.stderr.contains("requires a linearizable namespace"), "{refused:?}");
}

#[test]
fn watch_prints_a_line_for_each_state() {
    let dir = scratch();
    let server = start(&dir);
    let (watch, lines) = spawn(&server, &["watch", "k", "--limit", "3"]);
    let mut states = lines.map(|line| line.parse::<Value>().unwrap());
    assert_eq!(states.next(), Some(Value::Null));
    let _ = server.cli(&["put", "k", "v", "--ns", "exact"]).expect_code(0);
    assert_eq!(states.next().unwrap()["value"], "v");
    let _ = server.cli(&["del", "k", "--ns", "exact"]).expect_code(0);
    assert_eq!((states.collect(), code(watch)), (vec![Value::Null], Some(0)));
}

#[test]
fn changes_reports_an_expiry_and_omits_a_renewal() {
    let dir = scratch();
    let server = start(&dir);
    let run = |arguments: &[&str]| drop(server.cli(arguments).expect_code(0));
    run(&["ns", "set", "exact", "--changes", "1h"]);
    run(&["put", "member", "v", "--ttl", "1h", "--ns", "exact"]);
    let (mut feed, lines) = spawn(&server, &["changes", "--follow", "--expiry"]);
    let mut records =
        lines.map(|line| line.parse::<Value>().unwrap()).filter(|it| it["cursor"].is_null());
    assert_eq!(records.next().unwrap()["value"], "v");
    run(&["put", "member", "v", "--ttl", "2s", "--ns", "exact"]);
    let expiry = records.next().unwrap();
    assert!(expiry["deleted"] == true && expiry["expired"] == true, "{expiry}");
    feed.kill().unwrap();
    feed.wait().unwrap();
}

#[test]
fn lock_runs_one_program_at_a_time_and_stops_it_after_a_loss() {
    let dir = scratch();
    let server = start(&dir);
    let lock = |option, script| spawn(&server, &["lock", "k", option, "--", "sh", "-c", script]);
    let (first, mut lines) = lock("--ttl=1h", "echo $ANNULUS_LOCK_TOKEN; sleep 60; echo survived");
    let token: u64 = lines.next().unwrap().parse().unwrap();
    assert_eq!(code(lock("--wait=0s", "true").0), Some(4));
    send_signal(first.id().try_into().unwrap(), libc::SIGTERM);
    assert_eq!((lines.next(), code(first)), (None, None));
    assert_eq!(code(lock("--wait=0s", "true").0), Some(0));
    assert_eq!(code(lock("--wait=0s", "exit 7").0), Some(1));

    let script = "trap '' TERM; echo $ANNULUS_LOCK_TOKEN; (sleep 60; echo survived); true";
    let (second, mut lines) = lock("--ttl=6s", script);
    assert!(lines.next().unwrap().parse::<u64>().unwrap() > token);
    let _ = server.cli(&["del", "k", "--ns", "exact"]).expect_code(0);
    assert_eq!((lines.next(), code(second)), (None, Some(5)));
}

#[test]
fn lock_outlasts_the_children_of_a_stopped_program() {
    let dir = scratch();
    let server = start(&dir);
    let lock = |option, script| spawn(&server, &["lock", "k", option, "--", "sh", "-c", script]);
    let script = "(trap 'echo stopping' TERM; echo ready; while [ $((i += 1)) -lt 60 ]; do sleep 1; done; echo survived); true";
    let (mut holder, mut lines) = lock("--ttl=1h", script);
    assert_eq!(lines.next().unwrap(), "ready");
    send_signal(holder.id().try_into().unwrap(), libc::SIGTERM);
    assert_eq!(lines.next().unwrap(), "stopping");
    assert_eq!(code(lock("--wait=1s", "true").0), Some(4));
    holder.kill().unwrap();
    assert_eq!((lines.next(), code(holder)), (None, None));
}

/// Starts `annulus lock` with a script in the foreground of a new terminal. Returns the keyboard too.
fn lock_in_terminal(
    server: &Server,
    script: &str,
    reads_terminal: bool,
) -> (Child, File, impl Iterator<Item = String> + use<>) {
    let (mut keyboard, mut screen) = (0, 0);
    // SAFETY: the pointers are valid or null, and the two new descriptors have no other owner.
    let (keyboard, screen) = unsafe {
        let (name, modes, size) = (std::ptr::null_mut(), std::ptr::null(), std::ptr::null());
        assert_eq!(libc::openpty(&raw mut keyboard, &raw mut screen, name, modes, size), 0);
        (File::from_raw_fd(keyboard), File::from_raw_fd(screen))
    };
    let (mut command, terminal) = (plain_command(binary()), screen.as_raw_fd());
    command.args(["lock", "k", "--ns=exact", "--ttl=4s", "--addr", &server.client.to_string()]);
    command.args(["--", "sh", "-c", script]).stdout(Stdio::piped());
    command.stdin(if reads_terminal { screen.try_clone().unwrap().into() } else { Stdio::null() });
    // SAFETY: between fork and exec only system calls with integer arguments are made.
    unsafe {
        command.pre_exec(move || {
            libc::signal(libc::SIGINT, libc::SIG_DFL);
            libc::signal(libc::SIGHUP, libc::SIG_DFL);
            libc::setsid();
            libc::ioctl(terminal, libc::TIOCSCTTY, 0);
            Ok(())
        })
    };
    let mut child = command.spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    (child, keyboard, lines)
}

#[test]
fn lock_lends_the_terminal_to_its_program_and_still_receives_ctrl_c() {
    let dir = scratch();
    let server = start(&dir);
    let script = "read answer </dev/tty; echo $answer; sleep 60; echo survived";
    let (mut holder, mut keyboard, mut lines) = lock_in_terminal(&server, script, false);
    keyboard.write_all(b"yes\n").unwrap();
    assert_eq!(lines.next().unwrap(), "yes");
    keyboard.write_all(b"\x03").unwrap();
    assert_eq!((lines.next(), holder.wait().unwrap().signal()), (None, Some(libc::SIGINT)));
    let _ = server.cli(&["get", "k", "--ns", "exact"]).expect_code(1);
}

#[test]
fn program_in_a_terminal_ends_with_its_lock_command() {
    let dir = scratch();
    let server = start(&dir);
    for signal in [libc::SIGHUP, libc::SIGKILL] {
        let script = "(trap '' HUP; echo ready; sleep 60; echo survived) & wait";
        let (mut holder, _keyboard, mut lines) = lock_in_terminal(&server, script, true);
        assert_eq!(lines.next().unwrap(), "ready");
        send_signal(holder.id().try_into().unwrap(), signal);
        assert_eq!((lines.next(), holder.wait().unwrap().signal()), (None, Some(signal)));
    }
}

#[test]
fn program_does_not_run_while_its_paused_lock_command_loses_the_lock() {
    let dir = scratch();
    let server = start(&dir);
    let marker = dir.path().join("second");
    let script =
        format!("echo ready; until [ -e {} ]; do sleep 0.02; done; echo overlap", marker.display());
    // `timeout` leaves the process group. The lock command finds the new one well before its second renewal.
    let (first, mut lines) =
        spawn(&server, &["lock", "k", "--ttl=6s", "--", "timeout", "60", "sh", "-c", &script]);
    assert_eq!(lines.next().unwrap(), "ready");
    let (watch, states) = spawn(&server, &["watch", "k", "--limit", "3"]);
    assert_eq!((states.count(), code(watch)), (3, Some(0)));
    send_signal(first.id().try_into().unwrap(), libc::SIGSTOP);
    let script = format!("touch {}; sleep 0.3", marker.display());
    assert_eq!(code(spawn(&server, &["lock", "k", "--", "sh", "-c", &script]).0), Some(0));
    send_signal(first.id().try_into().unwrap(), libc::SIGCONT);
    assert_eq!((lines.next(), code(first)), (None, Some(5)));
}
