//! Divides the help of a command line into a short form, `-h`, and a complete form, `--help`.
//!
//! Invariant: only the help changes. The result accepts the same arguments, and `--help` omits none of them.

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, Command};

/// Options that `-h` shows only if the selection of a command names them.
const RARE: [&str; 3] = ["timeout", "tls-ca", "wide"];
/// Longest default that `-h` shows, in bytes.
const DEFAULT_SIZE_MAX: usize = 16;

/// Commands such as `ns create`, each with the options that its `-h` shows, separated by spaces. Other commands show
/// all options that are not rare.
pub type CommonOptions<'a> = &'a [(&'a str, &'a str)];

/// Whether the parser returned a help text instead of a usage error.
#[must_use]
pub fn is_help(error: &clap::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    )
}

/// Gives every command a short help. This copies all texts, so call it only after [`is_help`].
#[must_use]
pub fn with_short_help(parser: Command, common: CommonOptions<'_>) -> Command {
    shorten_command(parser, "", common)
}

fn shorten_command(mut command: Command, path: &str, common: CommonOptions<'_>) -> Command {
    let selection = common.iter().find(|(name, _)| *name == path).map(|(_, options)| *options);
    let is_common = |option: &str| match selection {
        Some(options) => options.split(' ').any(|it| it == option),
        None => !RARE.contains(&option),
    };
    if let Some(about) = command.get_long_about().or(command.get_about()).map(ToString::to_string) {
        command = command.about(first_sentence(&about).to_owned()).long_about(about);
    }
    let notes = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let is_example = |line: &&str| line.starts_with("  ") && line.contains(&format!(" {path}"));
    let example = notes.lines().find(is_example).map(|line| format!("Example:\n{line}\n\n"));
    let help = Arg::new("help").short('h').long("help").action(ArgAction::Help);
    command
        .after_help(example.unwrap_or_default() + "Use --help for all options and details.")
        .after_long_help(notes)
        .mut_args(|argument| {
            let is_shown = argument.get_long().is_none_or(is_common);
            shorten_argument(argument).hide_short_help(!is_shown)
        })
        .disable_help_flag(true)
        .arg(help.help("Print this help. -h prints only the common options").hide_short_help(true))
        .mut_subcommands(|below| {
            let path = format!("{path} {}", below.get_name());
            shorten_command(below, path.trim_start(), common)
        })
}

fn shorten_argument(argument: Arg) -> Arg {
    let long = argument.get_long_help().or(argument.get_help());
    let mut long = long.map(ToString::to_string).unwrap_or_default();
    let (text, default) = split_default(&long);
    let mut short = first_sentence(&text).to_owned();
    if let Some(default) = default.filter(|default| default.len() <= DEFAULT_SIZE_MAX) {
        short.push_str(&format!(" [default: {default}]"));
    }
    // Clap would also print the variable's value, which can be a secret.
    if let Some(variable) = argument.get_env() {
        long.push_str(&format!(" [env: {}]", variable.display()));
    }
    argument.help(short).long_help(long).hide_env(true)
}

/// A help text without its `[default: ...]`, and that default.
fn split_default(help: &str) -> (String, Option<&str>) {
    let parts = help.split_once(" [default: ");
    match parts.and_then(|(before, rest)| Some((before, rest.split_once(']')?))) {
        Some((before, (default, after))) => (format!("{before}{after}"), Some(default)),
        None => (help.to_owned(), None),
    }
}

/// The first sentence, without its full stop.
fn first_sentence(text: &str) -> &str {
    let line = text.lines().next().unwrap_or_default();
    line.split_once(". ").map_or(line, |(first, _)| first).trim_end_matches('.')
}
