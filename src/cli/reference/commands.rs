//! Generates `commands.md` from the help texts of both programs.
//!
//! Invariant: the page names every argument of every command, and states the same long description only once.

use std::collections::BTreeMap;

use clap::{Arg, Args as _, Command};

use super::{code, enumerate, help_of, sentence, table, value_name, values_of};
use crate::cli::arguments::{InNamespace, ListArguments, Server};
use crate::cli::help::GROUPS;
use crate::config::Flags;

/// A description of at most so many words is repeated, because a link to it would not be shorter.
const REPEATED_WORDS_MAX: usize = 7;

/// Commands whose notes in `--help` only summarize a guide. The page links to the guide instead.
const GUIDES: &[(&str, &str)] = &[
    ("annulus del", "[Delete items](../using/items.md#delete-items)"),
    (
        "annulus import",
        "[Import and export](../using/import-export.md) and \
         [Migrate from Redis](../using/migrate-from-redis.md)",
    ),
    ("annulus changes", "[Change feed](../using/change-feed.md)"),
    ("annulus drain", "[Restart a host](../operating/maintenance.md#restart-a-host)"),
    ("annulus replace", "[Remove a dead node](../operating/scaling.md#remove-a-dead-node)"),
    ("annulus split", "[Split partitions](../operating/scaling.md#split-partitions)"),
    ("annulus cert rotate", "[Security](../operating/security.md#rotate-the-cluster-secret)"),
    ("annulus restore", "[Restore a backup](../operating/backup.md#restore-a-backup)"),
];

/// A command that has a section.
struct Section<'a> {
    /// The group that begins with this command.
    group: Option<&'static str>,
    /// The program, the parent commands and the command.
    name: String,
    command: &'a Command,
    entries: Vec<Entry>,
}

/// An argument in the list of a command.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// The flag and the name of its value, or the name of a positional argument.
    syntax: String,
    description: String,
}

pub(super) fn page() -> String {
    let (mut annulus, mut bench) =
        (crate::cli::help::definition(), annulus_bench::cli::definition());
    annulus.build();
    bench.build();
    let mut sections = Vec::new();
    for (heading, names) in GROUPS {
        let mut group = Some(*heading);
        for command in names.iter().filter_map(|name| annulus.find_subcommand(name)) {
            collect(&mut sections, group.take(), "annulus", command);
        }
    }
    let mut text = String::from(
        "# Commands\n\nThis page lists the commands of `annulus` and `annulus-bench`. \
         `annulus COMMAND --help` prints the same information with examples. Positional arguments are listed first, in \
         their order, and optional ones are in brackets. For exit codes, see \
         [Errors](errors.md).\n",
    );
    let groups = GROUPS.iter().map(|(heading, names)| {
        let links: Vec<_> = names.iter().map(|name| link(&format!("annulus {name}"))).collect();
        [(*heading).to_owned(), links.join(", ")]
    });
    text.push_str(&table(["Task", "Commands"], groups));
    text.push_str(&take_common_options(&mut sections));
    text.push_str("\nThis option precedes the command:\n\n");
    text.extend(entries_of(&annulus).iter().map(Entry::line));
    let mut group = Some("Benchmark");
    for command in bench.get_subcommands() {
        collect(&mut sections, group.take(), "annulus-bench", command);
    }
    let mut described = BTreeMap::new();
    for section in &sections {
        text.push_str(&section.introduction());
        text.push_str(&section.arguments(&mut described));
        text.push_str(&section.notes());
    }
    text
}

/// Appends the section of a command, and those of its subcommands.
fn collect<'a>(
    sections: &mut Vec<Section<'a>>,
    group: Option<&'static str>,
    parent: &str,
    command: &'a Command,
) {
    if command.get_name() != "help" {
        let name = format!("{parent} {}", command.get_name());
        sections.push(Section { group, name: name.clone(), command, entries: entries_of(command) });
        command.get_subcommands().for_each(|below| collect(sections, None, &name, below));
    }
}

fn takes_node_options(command: &Command) -> bool {
    command.get_arguments().any(|it| it.get_id() == "peer_listen")
}

/// The arguments of a command except for node options, with positional arguments first.
fn entries_of(command: &Command) -> Vec<Entry> {
    let is_listed = |argument: &&Arg| {
        let id = argument.get_id().as_str();
        let is_node_option = Flags::NAMES.contains(&id) && takes_node_options(command);
        !argument.is_hide_set() && !["help", "version"].contains(&id) && !is_node_option
    };
    let mut arguments: Vec<_> = command.get_arguments().filter(is_listed).collect();
    arguments.sort_by_key(|argument| !argument.is_positional());
    arguments.into_iter().map(Entry::of).collect()
}

/// Removes the common options from the sections, and returns the section that describes them.
fn take_common_options(sections: &mut [Section<'_>]) -> String {
    let entries = |augment: fn(Command) -> Command| entries_of(&augment(Command::new("common")));
    let connection = entries(Server::augment_args);
    let mut wide = entries(ListArguments::augment_args);
    wide.retain(|entry| !connection.contains(entry));
    let mut text = String::from("\n## Common options\n");
    for common in [connection, entries(InNamespace::augment_args), wide] {
        let (mut with, mut without) = (Vec::new(), Vec::new());
        for section in sections.iter_mut().filter(|it| !it.command.is_subcommand_required_set()) {
            if common.iter().all(|entry| section.entries.contains(entry)) {
                section.entries.retain(|entry| !common.contains(entry));
                with.push(link(&section.name));
            } else {
                without.push(link(&section.name));
            }
        }
        let commands = match with.len() > without.len() {
            true => format!("All commands of `annulus` except {}", enumerate(without)),
            false => enumerate(with),
        };
        text.push_str(&format!("\n{commands} accept:\n\n"));
        text.extend(common.iter().map(Entry::line));
    }
    text
}

/// A link to the section of a command.
fn link(name: &str) -> String {
    let short = name.split_once(' ').map_or(name, |(_, command)| command);
    format!("[`{short}`](#{})", name.replace(' ', "-"))
}

impl<'a> Section<'a> {
    fn introduction(&self) -> String {
        let group = self.group.map(|group| format!("\n## {group}\n")).unwrap_or_default();
        let about = self.command.get_long_about().or_else(|| self.command.get_about());
        let about = sentence(&about.map(ToString::to_string).unwrap_or_default());
        format!("{group}\n### {}\n\n{about}\n", self.name)
    }

    /// The list of arguments. `described` contains the command that has first described each entry.
    fn arguments(&'a self, described: &mut BTreeMap<&'a Entry, &'a str>) -> String {
        let mut text = String::new();
        let mut repeated = BTreeMap::<&str, Vec<String>>::new();
        for entry in &self.entries {
            let first = *described.entry(entry).or_insert(&self.name);
            let is_long = entry.description.split(' ').count() > REPEATED_WORDS_MAX;
            match entry.syntax.split(' ').next().filter(|name| name.starts_with("--")) {
                Some(flag) if is_long && first != self.name => {
                    repeated.entry(first).or_default().push(code(flag));
                }
                _ => text.push_str(&entry.line()),
            }
        }
        for (first, flags) in repeated {
            text.push_str(&format!("- {}: See {}.\n", flags.join(", "), link(first)));
        }
        if takes_node_options(self.command) {
            text.push_str("- All [node options](options.md).\n");
        }
        if text.is_empty() { text } else { format!("\n{text}") }
    }

    /// The paragraphs that follow the examples.
    fn notes(&self) -> String {
        if let Some((_, guide)) = GUIDES.iter().find(|(name, _)| *name == self.name) {
            return format!("\nSee {guide}.\n");
        }
        let help = self.command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let notes = help.split("\n\n").filter(|paragraph| !paragraph.starts_with("Example"));
        notes.flat_map(|paragraph| ["\n", paragraph.trim(), "\n"]).collect()
    }
}

impl Entry {
    fn of(argument: &Arg) -> Entry {
        let takes_values = argument.get_action().takes_values();
        let (value, is_required) = (value_name(argument), argument.is_required_set());
        let mut description = sentence(&help_of(argument)) + &values_of(argument);
        let syntax = match argument.get_long() {
            Some(long) if takes_values => format!("--{long} {value}"),
            Some(long) => format!("--{long}"),
            None => {
                let has_several = matches!(argument.get_action(), clap::ArgAction::Append);
                let dashes = if argument.is_last_set() { "-- " } else { "" };
                let syntax = format!("{dashes}{value}{}", if has_several { "..." } else { "" });
                if is_required { syntax } else { format!("[{syntax}]") }
            }
        };
        if is_required && !argument.is_positional() {
            description.push_str(" Required.");
        }
        let defaults: Vec<_> =
            argument.get_default_values().iter().map(|it| it.to_string_lossy()).collect();
        if takes_values && !defaults.is_empty() && !argument.is_hide_default_value_set() {
            description.push_str(&format!(" Default: `{}`.", defaults.join(",")));
        }
        if let Some(variable) = argument.get_env() {
            description.push_str(&format!(" Environment: `{}`.", variable.display()));
        }
        Entry { syntax, description: description.split_whitespace().collect::<Vec<_>>().join(" ") }
    }

    fn line(&self) -> String {
        format!("- `{}`: {}\n", self.syntax, self.description)
    }
}
