//! Prints help texts and usage errors: groups the commands and wraps lines at the terminal's width.
//!
//! Invariant: every command is in exactly one group.

use std::io::Write as _;

use annulus_tuning::terminal::{stderr_width, stdout_width, wrap};
use clap::CommandFactory as _;

use crate::cli::Exit;
use crate::cli::arguments::Arguments;
use crate::cli::output::{Output, finish, print_to_stderr};

/// The headings of `annulus --help`, each with its commands.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Run a node", &["serve", "init", "dev", "doctor", "config"]),
    (
        "Read and write data",
        &["put", "get", "del", "range", "scan", "shell", "import", "export", "changes", "ns"],
    ),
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
    ("Control access", &["user", "login", "cert"]),
    ("Back up and restore", &["backup", "restore", "snapshot"]),
    ("Run in a container", &["probe", "pre-stop"]),
    ("Tools", &["inspect", "conformance", "completions", "extras"]),
];

/// The parser of the command line, with grouped commands in its help.
pub(super) fn parser() -> clap::Command {
    with_groups(Arguments::command())
}

/// Lists the commands that are not hidden under the headings of [`GROUPS`].
pub(super) fn with_groups(parser: clap::Command) -> clap::Command {
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in GROUPS {
        template.push_str(&format!("\n{heading}:\n"));
        let commands = names.iter().filter_map(|name| parser.find_subcommand(name));
        for command in commands.filter(|command| !command.is_hide_set()) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template.push_str(&format!("  {:<12}  {about}\n", command.get_name()));
        }
    }
    parser.help_template(template + "\nOptions:\n{options}{after-help}")
}

/// Prints help to stdout or a usage error to stderr, and returns the exit code.
pub(super) fn print(error: &clap::Error) -> Exit {
    let text = error.render().to_string();
    if error.use_stderr() {
        let is_help =
            error.kind() == clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
        print_to_stderr(&if is_help { wrap(&text, stderr_width()) } else { text });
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
}
