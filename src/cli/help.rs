//! Prints help texts and usage errors: groups the commands and wraps lines at the terminal's width.
//!
//! Invariant: every command is in exactly one group, and its `-h` fits a screen of 80 by 24 characters.

use std::ffi::OsString;
use std::io::Write as _;

use annulus_tuning::terminal::{
    CommonOptions, is_help, stderr_width, stdout_width, with_short_help, wrap,
};
use clap::CommandFactory as _;

use crate::cli::Exit;
use crate::cli::arguments::{Arguments, FIRST_EXAMPLE};
use crate::cli::output::{Output, finish, print_to_stderr};
use crate::config::version;

/// The headings of `annulus --help`, each with its commands.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Run a node", &["serve", "init", "dev", "doctor", "config", "probe", "pre-stop"]),
    (
        "Read and write data",
        &["put", "get", "del", "range", "scan", "shell", "import", "export", "changes", "ns"],
    ),
    ("Coordinate", &["add", "watch", "lock"]),
    ("Monitor", &["status", "top", "hot", "slow", "stats", "ring"]),
    (
        "Manage the cluster",
        &[
            "invite",
            "drain",
            "decommission",
            "replace",
            "recover",
            "weight",
            "moves",
            "metadata",
            "rebalance",
            "split",
            "repair",
            "compact",
            "finalize",
        ],
    ),
    ("Control access", &["user", "login", "logout", "cert"]),
    ("Back up and restore", &["backup", "restore", "snapshot"]),
    ("Tools", &["inspect", "conformance", "completions", "extras"]),
];

/// The options that `-h` shows, for the commands that have too many for one screen.
const COMMON_OPTIONS: CommonOptions<'_> = &[
    ("", ""),
    ("serve", "config data-dir listen peer-listen redis-listen join shards memory"),
    ("dev", "nodes dcs data-dir stop start add remove"),
    ("doctor", "plan reads writes data config data-dir json"),
    ("put", "file ttl if-absent ns addr json"),
    ("get", "item trace ns addr json"),
    ("del", "item from to prefix ns addr"),
    ("add", "ttl ns addr json"),
    ("watch", "limit ns addr"),
    ("lock", "ttl wait ns addr"),
    ("range", "from to prefix reverse limit ns addr json"),
    ("import", "format if-absent checkpoint ns addr"),
    ("export", "format versions ns addr"),
    ("ns create", "n mode items ttl changes addr"),
    ("ns set", "n ttl changes dc addr"),
    ("drain", "for check cancel addr"),
    ("user add", "read write observe admin addr"),
    ("user rotate", "old-for for addr json"),
    ("user grant", "read write observe admin addr"),
    ("user revoke", "read write observe admin addr"),
    ("backup", "keep every addr"),
    ("restore", "backup at ns key-file addr"),
];

/// The definition of the command line, whose help ends with the exit codes.
pub(super) fn definition() -> clap::Command {
    let exits = Exit::MEANINGS.map(|(exit, meaning)| format!("\n  {}  {meaning}", exit as u8));
    Arguments::command().after_help(format!(
        "{FIRST_EXAMPLE}\n\nExit codes:{}\n\n\
         Run `annulus COMMAND -h` for the common options of a command, or --help for all.",
        exits.concat()
    ))
}

/// The parser of the command line.
pub(super) fn parser() -> clap::Command {
    definition().version(version::text())
}

/// Adds the short help, and lists the commands that are not hidden under the headings of [`GROUPS`].
fn with_help(parser: clap::Command) -> clap::Command {
    let (mut short, mut long) = (Vec::new(), Vec::new());
    for (heading, names) in GROUPS {
        let commands = names.iter().filter_map(|name| parser.find_subcommand(name));
        let (mut line, mut list) =
            (format!("{:<21}", format!("{heading}:")), format!("{heading}:"));
        for command in commands.filter(|command| !command.is_hide_set()) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            line.push_str(&format!(" {}", command.get_name()));
            list.push_str(&format!("\n  {:<12}  {about}", command.get_name()));
        }
        short.push(line);
        long.push(list);
    }
    with_short_help(parser, COMMON_OPTIONS)
        .help_template(
            "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}Options:\n{options}{after-help}",
        )
        .before_help(short.join("\n"))
        .before_long_help(long.join("\n\n"))
        .after_help(format!(
            "{FIRST_EXAMPLE}\n\nUse --help to describe each command, and COMMAND -h for its common options."
        ))
}

/// Prints help to stdout or a usage error to stderr, and returns the exit code. `parser` has returned `error` for
/// `line`.
pub(super) fn print(error: clap::Error, parser: clap::Command, line: &[OsString]) -> Exit {
    let error = match is_help(&error) {
        true => with_help(parser).try_get_matches_from(line).err().unwrap_or(error),
        false => error,
    };
    let text = error.render().to_string();
    if error.use_stderr() {
        print_to_stderr(&if is_help(&error) { wrap(&text, stderr_width()) } else { text });
        return Exit::Usage;
    }
    let mut output = Output::stdout();
    let printed = output.write_all(wrap(&text, stdout_width()).as_bytes());
    // A closed terminal does not change the exit code.
    let _ = finish(output, printed);
    Exit::Success
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        for command in Arguments::command().get_subcommands() {
            let names = GROUPS.iter().flat_map(|(_, names)| *names);
            let count = names.filter(|name| **name == command.get_name()).count();
            assert_eq!(count, 1, "{}", command.get_name());
        }
    }

    /// The help of every command below `command`, which `words` name.
    fn check_help(root: &clap::Command, command: &clap::Command, words: &[&str]) {
        let help = |flag| {
            let error = root.clone().try_get_matches_from([words, &[flag]].concat()).unwrap_err();
            wrap(&error.render().to_string(), 80)
        };
        let (short, long) = (help("-h"), help("--help"));
        let rows: usize = short.lines().map(|line| line.len().div_ceil(80).max(1)).sum();
        assert!(rows <= 24, "{rows} rows; select the common options:\n{short}");
        assert!(short.contains("\nUse --help "), "{short}");
        let shown = command.get_arguments().filter(|it| !it.is_hide_set());
        for option in shown.filter_map(clap::Arg::get_long) {
            assert!(
                long.split_whitespace()
                    .any(|word| word.split('[').next() == Some(&format!("--{option}"))),
                "{option}:\n{long}"
            );
        }
        for below in command.get_subcommands() {
            check_help(root, below, &[words, &[below.get_name()]].concat());
        }
    }

    #[test]
    fn short_help_fits_one_screen_and_long_help_is_complete() {
        check_help(&with_help(parser()), &parser(), &["annulus"]);
    }

    #[cfg(feature = "uring")]
    #[test]
    fn short_help_of_the_benchmark_fits_one_screen() {
        use annulus_bench::cli::{COMMON_OPTIONS, definition};
        check_help(
            &with_short_help(definition(), COMMON_OPTIONS),
            &definition(),
            &["annulus-bench"],
        );
    }

    #[cfg(feature = "uring")]
    #[test]
    fn common_options_exist() {
        let bench = (annulus_bench::cli::definition(), annulus_bench::cli::COMMON_OPTIONS);
        for (parser, common) in [(parser(), COMMON_OPTIONS), bench] {
            for (path, options) in common {
                let names = path.split_whitespace();
                let command = names.fold(&parser, |it, name| it.find_subcommand(name).unwrap());
                for option in options.split_whitespace() {
                    let exists = command.get_arguments().any(|it| it.get_long() == Some(option));
                    assert!(exists, "{path} --{option}");
                }
            }
        }
    }
}
