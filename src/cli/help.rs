//! Prints help texts and usage errors: groups the commands and wraps lines at the terminal's width.
//!
//! Invariant: every command is in exactly one group. Examples are never wrapped, so they can be copied.

use std::io::Write as _;

use clap::CommandFactory as _;

use crate::cli::Exit;
use crate::cli::arguments::Arguments;
use crate::cli::output::{Output, finish, print_to_stderr};

/// Maximum width of a help text, in columns.
const WIDTH_MAX: usize = 100;
/// Minimum width of a help text, in columns.
const WIDTH_MIN: usize = 40;
/// Indentation of a description that does not fit beside its option.
const DESCRIPTION_INDENT: usize = 10;

/// The headings of `annulus --help`, each with its commands.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Run a node", &["serve", "dev", "doctor", "config"]),
    ("Read and write data", &["put", "get", "del", "scan", "shell", "import", "export", "ns"]),
    ("Monitor", &["status", "top", "hot", "stats", "ring"]),
    (
        "Manage the cluster",
        &["invite", "drain", "decommission", "replace", "weight", "split", "repair", "finalize"],
    ),
    ("Control access", &["user", "login", "cert"]),
    ("Back up and restore", &["backup", "restore", "snapshot"]),
    ("Tools", &["inspect", "completions", "extras"]),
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
        print_to_stderr(&if is_help { wrap(&text, width(&console::Term::stderr())) } else { text });
        return Exit::Usage;
    }
    let mut output = Output::stdout();
    let printed = output.write_all(wrap(&text, width(&console::Term::stdout())).as_bytes());
    // A closed terminal does not change the exit code.
    let _ = finish(output, printed);
    Exit::Success
}

fn width(terminal: &console::Term) -> usize {
    let columns = terminal.size_checked().map(|(_, columns)| usize::from(columns));
    columns.unwrap_or(WIDTH_MAX).clamp(WIDTH_MIN, WIDTH_MAX)
}

/// Wraps the lines of a help text. A description continues in the column in which it starts.
fn wrap(text: &str, width: usize) -> String {
    let mut wrapped = String::new();
    let mut is_example = false;
    for line in text.lines().map(str::trim_end) {
        is_example = line.starts_with("Example") || (is_example && line.starts_with(' '));
        if is_example || line.chars().count() <= width {
            wrapped.push_str(line);
            wrapped.push('\n');
            continue;
        }
        // Two spaces separate an option or a command from its description.
        let content = line.trim_start();
        let description = content.split_once("  ").map_or(content, |(_, rest)| rest.trim_start());
        let mut prefix = line[..line.len() - description.len()].to_owned();
        if prefix.len() > width / 2 {
            if description != content {
                wrapped.push_str(prefix.trim_end());
                wrapped.push('\n');
            }
            prefix = " ".repeat(DESCRIPTION_INDENT);
        }
        wrapped.push_str(&fill(&prefix, &" ".repeat(prefix.len()), description, width));
    }
    wrapped
}

/// Breaks a paragraph into lines. The first line starts with `first`, and the others with `indent`.
pub(super) fn fill(first: &str, indent: &str, paragraph: &str, width: usize) -> String {
    let mut words = paragraph.split_whitespace();
    let mut line = format!("{first}{}", words.next().unwrap_or_default());
    let mut lines = String::new();
    for word in words {
        if line.chars().count() + 1 + word.chars().count() > width {
            lines.push_str(&line);
            lines.push('\n');
            indent.clone_into(&mut line);
        } else {
            line.push(' ');
        }
        line.push_str(word);
    }
    lines + &line + "\n"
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

    #[test]
    fn descriptions_wrap_in_their_column_and_examples_do_not_wrap() {
        assert_eq!(wrap("  put  Store a value now", 20), "  put  Store a value\n       now\n");
        assert_eq!(wrap("  --a-long-option  Do it", 20), "  --a-long-option\n          Do it\n");
        let example = "Example:\n  annulus put greeting hello\n";
        assert_eq!(wrap(example, 20), example);
    }
}
