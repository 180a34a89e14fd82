//! Behaviour that depends on a terminal: wrapped help, confirmations and escaped control characters.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::FromRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::support::server::{
    Server, Setup, annulus, bench, binary, eventually, plain_command, scratch,
};

/// Text with a 7-bit and an 8-bit escape sequence, which both clear the screen.
const CONTROLS: &str = "a\x1b[2Jb\u{9b}2Jc";

/// Opens a pseudo-terminal, and returns its controlling side and the side for the program.
fn open_terminal(columns: u16) -> (File, File) {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_NOCTTY);
    let controller = options.open("/dev/ptmx").expect("a pseudo-terminal");
    let fd = std::os::fd::AsRawFd::as_raw_fd(&controller);
    let size = libc::winsize { ws_row: 24, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: `fd` is an open pseudo-terminal, and `size` outlives the call that reads it.
    let program = unsafe {
        assert_eq!(libc::unlockpt(fd), 0);
        assert_eq!(libc::ioctl(fd, libc::TIOCSWINSZ, &raw const size), 0);
        libc::ioctl(fd, libc::TIOCGPTPEER, libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC)
    };
    assert!(program >= 0, "{}", io::Error::last_os_error());
    // SAFETY: the descriptor was just opened, and nothing else owns it.
    (controller, unsafe { File::from_raw_fd(program) })
}

/// Runs `annulus` on a terminal on which `typed` was typed. Returns the exit code and all output.
fn on_terminal(columns: u16, arguments: &[&str], typed: &str) -> (i32, String) {
    run_on_terminal(plain_command(binary()), columns, arguments, typed)
}

fn run_on_terminal(
    mut command: Command,
    columns: u16,
    arguments: &[&str],
    typed: &str,
) -> (i32, String) {
    let (mut controller, terminal) = open_terminal(columns);
    controller.write_all(typed.as_bytes()).expect("the terminal accepts input");
    let copy = || terminal.try_clone().expect("a descriptor");
    let mut child = command
        .args(arguments)
        .stdin(copy())
        .stdout(copy())
        .stderr(copy())
        .spawn()
        .expect("a child");
    drop((command, terminal));
    let mut shown = Vec::new();
    // The read fails with EIO when the program has closed the terminal.
    if let Err(error) = controller.read_to_end(&mut shown) {
        assert_eq!(error.raw_os_error(), Some(libc::EIO));
    }
    let code = child.wait().expect("an exit status").code().expect("an exit code");
    (code, String::from_utf8(shown).expect("UTF-8").replace("\r\n", "\n"))
}

fn client_on_terminal(server: &Server, arguments: &[&str], typed: &str) -> (i32, String) {
    let address = server.client.to_string();
    on_terminal(200, &[arguments, &["--addr", &address, "--timeout", "20s"]].concat(), typed)
}

fn start(dir: &tempfile::TempDir) -> Server {
    Setup::new(dir.path().join("data")).with("shards", "1").start()
}

#[test]
fn help_groups_commands_and_fits_the_terminal() {
    for arguments in [&["--help"][..], &["put", "--help"], &["serve", "-h"], &["ns", "set", "-h"]] {
        let (code, shown) = on_terminal(72, arguments, "");
        assert_eq!(code, 0);
        let too_wide = shown.lines().find(|line| line.chars().count() > 72);
        assert_eq!(too_wide, None, "{arguments:?}");
    }
    let (_, shown) = on_terminal(72, &["--help"], "");
    assert!(shown.contains("\nRead and write data:\n  put "), "{shown}");
}

#[test]
fn benchmark_help_fits_the_terminal() {
    for arguments in [&["--help"][..], &["run", "--help"], &["compare", "-h"]] {
        let (code, shown) = run_on_terminal(plain_command(bench()), 60, arguments, "");
        assert_eq!(code, 0);
        let text = shown.split("\nExample").next().expect("a first part");
        assert_eq!(text.lines().find(|line| line.chars().count() > 60), None, "{arguments:?}");
    }
}

#[test]
fn ns_set_help_says_that_the_mode_is_fixed() {
    let help = annulus(["ns", "set", "--help"]);
    let help = help.text().split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(help.contains("--mode <MODE> Accepted only if it is the current mode"), "{help}");
}

#[test]
fn shell_runs_every_pasted_line() {
    let dir = scratch();
    let server = start(&dir);
    let mut shell = plain_command(binary());
    shell.env("XDG_STATE_HOME", dir.path()).env("TERM", "xterm");
    let arguments = ["shell", "--addr", &server.client.to_string(), "--timeout", "20s"];
    let typed = "put a 1\nput b 2\n\x1b[200~put c 3\nput d 4\x1b[201~\nexit\n";
    let (code, shown) = run_on_terminal(shell, 200, &arguments, typed);
    assert_eq!((code, shown.matches("stored").count()), (0, 4), "{shown}");
}

#[test]
fn shell_keeps_the_tabs_of_an_unbracketed_paste() {
    let dir = scratch();
    let server = start(&dir);
    let mut shell = plain_command(binary());
    shell.env("XDG_STATE_HOME", dir.path()).env("TERM", "xterm");
    let arguments = ["shell", "--addr", &server.client.to_string(), "--timeout", "20s"];
    let typed = "\tput\tk\t'a\t\tb\nge\tc'\npu\t completed 1\nexit\n";
    let (code, shown) = run_on_terminal(shell, 200, &arguments, typed);
    assert_eq!((code, shown.matches("stored").count()), (0, 2), "{shown}");
    assert_eq!(server.cli(&["get", "k"]).expect_code(0).text(), "a\t\tb\nge\tc");
}

#[test]
fn interrupt_ends_a_command_and_its_paste_but_not_the_shell() {
    let dir = scratch();
    let server = start(&dir);
    let file = dir.path().join("slow.tsv");
    fs::write(&file, (0..10_000).map(|n| format!("k{n}\tv\n")).collect::<String>())
        .expect("a file");
    let (mut controller, terminal) = open_terminal(200);
    writeln!(controller, "import {} --rate 10\nput pasted 1", file.display()).expect("input");
    let copy = || terminal.try_clone().expect("a descriptor");
    let mut shell = plain_command(binary())
        .args(["shell", "--addr", &server.client.to_string(), "--timeout", "20s"])
        .env("XDG_STATE_HOME", dir.path())
        .env("TERM", "xterm")
        .process_group(0)
        .stdin(copy())
        .stdout(copy())
        .stderr(copy())
        .spawn()
        .expect("a child");
    drop(terminal);
    let mut screen = controller.try_clone().expect("a descriptor");
    let reader = std::thread::spawn(move || {
        let mut shown = Vec::new();
        // The read fails with EIO when the program has closed the terminal.
        let _ = screen.read_to_end(&mut shown);
        String::from_utf8_lossy(&shown).into_owned()
    });
    let exists = |key: &str| server.cli(&["get", key]).code == 0;
    eventually("the import has begun", Duration::from_secs(60), || exists("k0"));
    let group = i32::try_from(shell.id()).expect("a process ID");
    // SAFETY: plain numbers. The group contains only the shell and its command, as on a terminal.
    assert_eq!(unsafe { libc::killpg(group, libc::SIGINT) }, 0);
    controller.write_all(b"put typed 1\nexit\n").expect("input");
    eventually("the shell runs the next command", Duration::from_secs(60), || exists("typed"));
    assert!(shell.wait().expect("an exit status").success());
    let shown = reader.join().expect("the output");
    assert!(shown.contains("interrupted") && !exists("pasted"), "{shown}");
}

#[test]
fn shell_warns_of_quotes_that_it_removes_from_a_value() {
    let dir = scratch();
    let server = start(&dir);
    let script = b"put a {\\\"x\\\":1}\nput b {\"x\":1}\nget a\n";
    let ran = server.cli_with_input(&["shell"], script).expect_code(0);
    assert_eq!((ran.text(), ran.stderr.lines().count()), ("{\"x\":1}\n", 1), "{ran:?}");
    assert!(ran.stderr.contains("warning: line 2: quotes"), "{ran:?}");
}

#[test]
fn piped_shell_keeps_its_script_and_accepts_any_bytes() {
    let dir = scratch();
    let server = start(&dir);
    let script = b"put a 1\nput a -\nimport -\nlogin\nput \xff \xfe\r\n\xff\nget a\nget \xff\n";
    let ran = server.cli_with_input(&["shell"], script).expect_code(2);
    assert_eq!(ran.stdout, b"1\n\xfe\n", "{ran:?}");
    assert_eq!(ran.stderr.matches("cannot read standard input in the shell").count(), 3);
}

#[test]
fn missing_namespace_is_reported_before_the_prompt() {
    let dir = scratch();
    let server = start(&dir);
    for arguments in [["ns", "drop", "typo"], ["ns", "truncate", "default,typo"]] {
        let (code, shown) = client_on_terminal(&server, &arguments, "y\n");
        assert!(code == 1 && shown.contains("no namespace `typo`"), "{code}: {shown}");
        assert!(!shown.contains("[y/N]"), "{shown}");
    }
}

#[test]
fn completions_are_printed_for_known_shells() {
    for shell in ["bash", "zsh", "fish"] {
        assert!(annulus(["completions", shell]).expect_code(0).text().contains("decommission"));
    }
    let _ = annulus(["completions", "cmd"]).expect_code(2);
}

#[test]
fn drop_and_truncate_prompt_only_on_a_terminal() {
    let dir = scratch();
    let server = start(&dir);
    for (command, code_after) in [("truncate", 1), ("drop", 4)] {
        for way in ["answer", "flag", "script"] {
            let name = format!("{command}-{way}");
            let _ = server.cli(&["ns", "create", &name]).expect_code(0);
            let _ = server.cli(&["put", "k", "v", "--ns", &name]).expect_code(0);
            let arguments = ["ns", command, name.as_str()];
            for refusal in ["n\n", "\n"] {
                let (code, shown) = client_on_terminal(&server, &arguments, refusal);
                assert!(code == 4 && shown.contains("[y/N]"), "{code}: {shown}");
                let _ = server.cli(&["get", "k", "--ns", &name]).expect_code(0);
            }
            let mut redirected = plain_command("sh");
            redirected.args(["-c", "\"$0\" \"$@\" >/dev/null"]).arg(binary());
            let address = server.client.to_string();
            let words = ["ns", command, &name, "--addr", &address];
            assert_eq!(run_on_terminal(redirected, 200, &words, "n\n").0, 4);
            let code = match way {
                "answer" => client_on_terminal(&server, &arguments, "y\n").0,
                "flag" => client_on_terminal(&server, &["ns", command, &name, "--yes"], "n\n").0,
                _ => server.cli(&arguments).code,
            };
            assert_eq!(code, 0, "{name}");
            let _ = server.cli(&["get", "k", "--ns", &name]).expect_code(code_after);
        }
    }
}

#[test]
fn stored_control_characters_are_escaped_only_on_a_terminal() {
    let dir = scratch();
    let server = start(&dir);
    let _ = server.cli(&["put", CONTROLS, CONTROLS]).expect_code(0);
    assert_eq!(server.cli(&["get", CONTROLS]).expect_code(0).text(), CONTROLS);
    let assert_escaped = |(code, shown): (i32, String)| {
        assert!(code == 0 && shown.contains("2Jc"), "{code}: {shown:?}");
        assert!(!shown.contains("\x1b[2J") && !shown.contains('\u{9b}'), "{shown:?}");
        shown
    };
    for arguments in [&["get", CONTROLS][..], &["scan"], &["scan", "--json"], &["export"]] {
        assert_escaped(client_on_terminal(&server, arguments, ""));
    }
    let shown = assert_escaped(client_on_terminal(&server, &["get", CONTROLS, "--json"], ""));
    let document: Value = serde_json::from_str(&shown).expect("valid JSON");
    assert_eq!(document["values"][0]["value"], CONTROLS);
    let (setup, _) = server.terminate();
    let data = setup.data_dir().to_str().expect("UTF-8");
    assert_escaped(on_terminal(200, &["inspect", data, "--records"], ""));
}

#[test]
fn messages_escape_control_characters_from_input() {
    let dir = scratch();
    let server = start(&dir);
    let csv = format!("key,value,deleted,{CONTROLS}\nk,v,{CONTROLS},\n");
    let import = server.cli_with_input(&["import", "-", "--format", "csv"], csv.as_bytes());
    let script = format!("get k --r '{CONTROLS}'\n");
    let shell = server.cli_with_input(&["shell"], script.as_bytes());
    for ran in [import.expect_code(2), shell.expect_code(2)] {
        assert!(ran.stderr.contains("\\u"), "{ran:?}");
        assert!(!ran.stderr.contains(['\x1b', '\u{9b}']), "{ran:?}");
    }
}

#[test]
fn import_warnings_name_options_that_fix_the_problem() {
    let dir = scratch();
    let server = start(&dir);
    for (name, text, options) in [
        ("title.tsv", "id\tname\nk1\tv\n", "--header yes"),
        ("quotes.tsv", "k1\t\"v\"\nk2\ta,b\n", "--format excel-tsv"),
        ("spaces.tsv", "k1\t v\nk2\t w\n", "--skip-space"),
        ("title.csv", "id,name\nk1,v\nada,w\n", "--header yes"),
        ("spaces.csv", "k1, v\nk2, w\n", "--skip-space"),
    ] {
        let path = dir.path().join(name);
        fs::write(&path, text).expect("a file");
        let mut arguments = vec!["import", path.to_str().expect("UTF-8")];
        let warned = server.cli(&arguments).expect_code(0);
        assert!(warned.stderr.contains(&format!("use {options} to")), "{name}: {warned:?}");
        arguments.extend(options.split(' '));
        assert_eq!(server.cli(&arguments).expect_code(0).stderr, "", "{name}");
        assert_eq!(server.cli(&["get", "k1"]).expect_code(0).text(), "v", "{name}");
    }
}

#[test]
fn import_reports_options_that_skip_everything_or_have_no_effect() {
    let dir = scratch();
    let server = start(&dir);
    for (options, text, code, message) in [
        ("--format csv --header 9", "a,1\nb,2\n", 2, "which ends at line 2;"),
        ("--format tsv --header 3", "a\t1\nb\t2\n", 2, "which ends at line 2;"),
        ("--format tsv --header 2", "a\t1\nb\t2", 0, "warning: nothing was imported"),
        ("--format csv", "key,value\n", 0, "warning: nothing was imported"),
        ("--format jsonl", "", 0, "warning: nothing was imported"),
        ("--format jsonl", "\n\n", 0, "warning: nothing was imported"),
        ("--format csv", "", 0, "warning: nothing was imported"),
        ("--format tsv", "", 0, "warning: nothing was imported"),
        ("--format redis", "", 0, "warning: nothing was imported"),
        ("--format tsv --delimiter ;", "a;1\t2\n", 0, "--delimiter has no effect"),
    ] {
        let arguments: Vec<&str> = ["import", "-"].into_iter().chain(options.split(' ')).collect();
        let ran = server.cli_with_input(&arguments, text.as_bytes()).expect_code(code);
        assert!(ran.stderr.contains(message), "{options}: {ran:?}");
    }
}

#[test]
fn json_error_has_one_line_number() {
    let dir = scratch();
    let server = start(&dir);
    let input = b"{\"key\":\"a\",\"value\":\"1\"}\n{\"key\" \"b\"}\n";
    let ran = server.cli_with_input(&["import", "-"], input).expect_code(2);
    assert_eq!(ran.stderr, "annulus: line 2: expected `:` at column 8\n");
}
