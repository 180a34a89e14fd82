//! `annulus shell`: runs commands interactively, with history and completion.
//!
//! Invariant: a line does what `annulus` does with the same arguments. A failed line does not end the shell,
//! except that a failed `use` or a fatal warning ends a script.
//! Without a terminal the exit code is that of the last failed line.
//! Standard input contains the commands, so no command may read its data from there.

mod child;
mod commands;

use std::ffi::OsString;
use std::io::{self, BufRead, IsTerminal as _};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};

use annulus_net::bounded;
use annulus_tuning::months::has_month_letter;
use annulus_tuning::terminal::redact_paths;
use clap::builder::Resettable;
use clap::{CommandFactory, FromArgMatches};
use rustyline::completion::Completer;
use rustyline::config::Configurer as _;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{CompletionType, Config, Editor, Helper};

use crate::cli::arguments::{Arguments, Command, ShellArguments};
use crate::cli::import::MARK;
use crate::cli::output::{print_error, print_notice, print_to_stderr};
use crate::cli::shell::commands::{CommandText, PendingCommand};
use crate::cli::{Exit, Failure, Outcome, SHELL_LINE, dispatch, help, months, tips, user_file};

/// Commands that run nodes or programs, and the shell itself.
const NOT_HERE: [&str; 4] = ["serve", "dev", "lock", "shell"];
/// Commands that the shell itself implements.
const OWN: [&str; 3] = ["exit", "help", "use"];
const HISTORY_LINES_MAX: usize = 1000;
/// Limit of a script's line. A longer command of several lines is taken for one with an unclosed quote.
const PENDING_BYTES_MAX: usize = 64 << 20;

pub(super) fn run(arguments: ShellArguments) -> Outcome {
    let timeout = arguments.timeout.map(|timeout| timeout.to_string());
    let (addr, ns, tls_ca) = (arguments.addr, arguments.namespace.ns, arguments.tls_ca);
    let mut shell = Shell {
        addr,
        ns,
        timeout,
        tls_ca,
        execute: dispatch,
        uses_child: false,
        fail_on_warning: arguments.fail_on_warning,
    };
    if !io::stdin().is_terminal() {
        return shell.script(io::stdin().lock());
    }
    let io_failure =
        |error: ReadlineError| Failure::usage(format!("cannot read the terminal: {error}"));
    shell.uses_child = child::is_available();
    let mut editor = new_editor(FileHistory::new()).map_err(io_failure)?;
    let history = history();
    if let Some(path) = &history {
        // The first time there is no history.
        let _ = editor.load_history(path);
    }
    print_notice(
        "Type commands such as put, get, del and scan. `help` lists them, and Ctrl-D quits.",
    );
    let mut pending = PendingCommand::default();
    loop {
        let prompt = if pending.size() == 0 { shell.ns.as_str() } else { "..." };
        if let Some(helper) = editor.helper_mut() {
            helper.is_continuation = pending.size() > 0;
        }
        match editor.readline(&format!("{prompt}> ")) {
            Ok(text) => {
                // The history is optional.
                let _ = editor.add_history_entry(text.as_str());
                // Pasted text may contain several lines.
                let commands = text.split('\n').filter_map(|it| pending.push(it.as_bytes()));
                let mut steps = commands.map(|command| shell.run(&command, None));
                match steps.find(|step| !matches!(step, Step::Done(_))) {
                    Some(Step::Quit) => break,
                    Some(_) => {
                        // The terminal has discarded its part of a paste, and the editor must discard the rest.
                        let history = std::mem::replace(editor.history_mut(), FileHistory::new());
                        drop(editor);
                        editor = new_editor(history).map_err(io_failure)?;
                    }
                    None => {}
                }
            }
            Err(ReadlineError::Interrupted) => pending = PendingCommand::default(),
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(io_failure(error)),
        }
    }
    if let Some(path) = &history {
        let made = path.parent().map_or(Ok(()), std::fs::create_dir_all);
        if let Err(error) =
            made.map_err(ReadlineError::from).and_then(|()| editor.save_history(path))
        {
            print_error(&format!("cannot save the history to {}: {error}", path.display()));
        }
    }
    Ok(Exit::Success)
}

/// Only one editor may exist at a time, because it installs signal handlers.
fn new_editor(history: FileHistory) -> rustyline::Result<Editor<ShellHelper, FileHistory>> {
    // With circular completion, the second of two tabs would undo the first.
    let config = Config::builder().completion_type(CompletionType::List).build();
    let mut editor = Editor::with_history(config, history)?;
    editor.set_max_history_size(HISTORY_LINES_MAX)?;
    editor.set_helper(Some(ShellHelper::all()));
    Ok(editor)
}

/// If the command would read standard input, what to do instead.
fn alternative_to_stdin(command: &Command) -> Option<&'static str> {
    let is_stdin = |path: &Path| {
        ["/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"].iter().any(|name| path == Path::new(name))
    };
    match command {
        Command::Put(put)
            if put.value.as_ref().is_some_and(|value| value == "-")
                || put.file.as_deref().is_some_and(is_stdin) =>
        {
            Some("use `put KEY --file FILE`")
        }
        Command::Import(import) if import.file.as_os_str() == "-" || is_stdin(&import.file) => {
            Some("use `import FILE`")
        }
        Command::Login(login)
            if login.data_dir.is_none() && login.cluster_secret_file.is_none() =>
        {
            Some("run `annulus login` outside the shell")
        }
        _ => None,
    }
}

/// The arguments of a command, without a leading `annulus`. Returns `None` if a quote is not closed.
fn split_arguments(command: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut arguments = shlex::bytes::split(command)?;
    if arguments.first().is_some_and(|first| first == b"annulus") {
        arguments.remove(0);
    }
    Some(arguments)
}

/// Whether a command is `use`, in any letter case.
fn is_use(command: &[u8]) -> bool {
    let arguments = split_arguments(command).unwrap_or_default();
    arguments.first().is_some_and(|first| first.eq_ignore_ascii_case(b"use"))
}

/// File of the command history.
fn history() -> Option<PathBuf> {
    user_file("XDG_STATE_HOME", ".local/state", "shell-history")
}

/// How a line has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Done(Exit),
    /// A signal ended the command. Commands that were pasted with it must not run.
    Interrupted,
    /// The command was not run, because it caused a warning. Later commands must not run either.
    Refused,
    Quit,
}

/// Defaults for lines that do not give these options.
struct Shell {
    addr: String,
    ns: String,
    timeout: Option<String>,
    tls_ca: Option<PathBuf>,
    /// Runs a command. Unit tests replace it: a test that can reach `dispatch` compiles the whole server again.
    execute: fn(Command) -> Outcome,
    /// Whether each command runs in a child process, so that Ctrl-C ends only that command.
    uses_child: bool,
    fail_on_warning: bool,
}

impl Shell {
    /// Runs the commands of a script. The exit code is that of the last failed command.
    fn script(&mut self, mut input: impl BufRead) -> Outcome {
        let (mut exit, mut pending, mut first_line) = (Exit::Success, PendingCommand::default(), 1);
        for number in 1_u64.. {
            let line = bounded::read_line(&mut input, PENDING_BYTES_MAX).map_err(|error| {
                Failure::usage(format!("cannot read line {number} of standard input: {error}"))
            })?;
            let Some(line) = line else { break };
            // Concatenated scripts have byte-order marks in the middle.
            let line = line.strip_prefix(MARK).filter(|_| pending.size() == 0).unwrap_or(&line);
            let Some(command) = pending.push(line.strip_suffix(b"\r").unwrap_or(line)) else {
                if pending.size() > PENDING_BYTES_MAX {
                    break;
                }
                continue;
            };
            match self.run(&command, Some(first_line)) {
                Step::Done(Exit::Success) => {}
                // The following commands would run in the previous namespace.
                Step::Done(_) if is_use(&command.text) => {
                    return Err(Failure::usage(format!(
                        "line {first_line}: cannot change the namespace, so the rest of the script \
                         was not run; write `use NAME` in lowercase, with nothing after the name"
                    )));
                }
                Step::Done(failed) => exit = failed,
                Step::Refused => return Ok(Exit::Usage),
                Step::Interrupted | Step::Quit => break,
            }
            first_line = number + 1;
        }
        if pending.size() > 0 {
            return Err(Failure::usage(format!(
                "line {first_line}: a quote is not closed, or the last line ends with a backslash; \
                 nothing was run from this line on"
            )));
        }
        Ok(exit)
    }

    /// Runs a command, with a warning if its quoting, its comment or a duration looks like a mistake.
    /// `number` is its first line in a script.
    fn run(&mut self, command: &CommandText, number: Option<u64>) -> Step {
        let mut warnings = self.duration_warnings(&command.text);
        if command.loses_characters {
            warnings.push(
                "quotes and backslashes inside an argument are removed, as in a Unix shell; to \
                 keep them, put the whole argument in single quotes, as in '{\"a\":1}'"
                    .to_owned(),
            );
        }
        if command.has_doubtful_comment {
            warnings.push(
                "`#` starts a comment, so the rest of the line is ignored; if it is data, put the \
                 whole argument in quotes"
                    .to_owned(),
            );
        }
        let place = number.map(|number| format!("line {number}: ")).unwrap_or_default();
        warnings.iter().for_each(|warning| print_error(&format!("warning: {place}{warning}")));
        if self.fail_on_warning && !warnings.is_empty() {
            print_error(&format!(
                "{place}nothing was run from this command on (--fail-on-warning)"
            ));
            return Step::Refused;
        }
        self.line(&command.text)
    }

    /// The warnings about the durations in a command. A command that cannot be parsed has none.
    fn duration_warnings(&self, line: &[u8]) -> Vec<String> {
        // Building the grammar is slow, and most commands cannot cause this warning.
        if !has_month_letter(&String::from_utf8_lossy(line)) {
            return Vec::new();
        }
        let arguments =
            split_arguments(line).unwrap_or_default().into_iter().map(OsString::from_vec);
        let matches = self.grammar().try_get_matches_from(arguments);
        matches.map(|matches| months::warnings(&matches)).unwrap_or_default()
    }

    /// Splits a command into arguments, and runs it.
    fn line(&mut self, line: &[u8]) -> Step {
        let Some(arguments) = split_arguments(line) else {
            print_error("a quote is not closed");
            return Step::Done(Exit::Usage);
        };
        // Keys, values and file names may contain any bytes.
        let arguments: Vec<OsString> = arguments.into_iter().map(OsString::from_vec).collect();
        let words: Vec<_> = arguments.iter().map(|it| it.to_string_lossy()).collect();
        let words: Vec<&str> = words.iter().map(|it| &**it).collect();
        match words.as_slice() {
            [] => Step::Done(Exit::Success),
            [first, ..] if first.starts_with('#') => Step::Done(Exit::Success),
            ["exit" | "quit"] => Step::Quit,
            ["use", name] if !name.ends_with(';') => {
                (*name).clone_into(&mut self.ns);
                Step::Done(Exit::Success)
            }
            ["use", ..] => {
                print_error(&format!(
                    "`use` takes one name, without a semicolon; the namespace is still `{}`",
                    self.ns
                ));
                Step::Done(Exit::Usage)
            }
            [first, ..] if NOT_HERE.contains(first) => {
                print_error(&format!(
                    "`{first}` is not available in the shell; run `annulus {first}` outside it"
                ));
                Step::Done(Exit::Usage)
            }
            _ if self.uses_child => self.command_in_child(&arguments, &words),
            _ => Step::Done(self.command(&arguments, &words)),
        }
    }

    fn command_in_child(&self, arguments: &[OsString], words: &[&str]) -> Step {
        let status = match child::run(|| self.command(arguments, words)) {
            Ok(status) => status,
            Err(error) => {
                print_error(&format!("cannot run the command: {error}"));
                return Step::Done(Exit::NotStarted);
            }
        };
        let mut exits = Exit::MEANINGS.into_iter().map(|(exit, _)| exit);
        if let Some(exit) = exits.find(|exit| status.code() == Some(*exit as i32)) {
            return Step::Done(exit);
        }
        let cause = match status.signal() {
            Some(libc::SIGINT) => "interrupted".to_owned(),
            _ => format!("the command ended with {status}"),
        };
        // The cursor is behind `^C` or unfinished output.
        print_to_stderr("\n");
        print_error(&format!("{cause}; changes that were already sent may have been applied"));
        Step::Interrupted
    }

    /// Runs a command. `words` are its `arguments` as text.
    fn command(&self, arguments: &[OsString], words: &[&str]) -> Exit {
        SHELL_LINE.set(arguments.to_vec());
        let parsed = self
            .grammar()
            .try_get_matches_from(arguments)
            .and_then(|matches| Ok((Arguments::from_arg_matches(&matches)?, matches)));
        match parsed {
            Ok((arguments, matches)) => {
                if let Some(advice) = alternative_to_stdin(&arguments.command) {
                    print_error(&format!("cannot read standard input in the shell; {advice}"));
                    return Exit::Usage;
                }
                // Values end their line here, or several of them would run into each other.
                let is_value = matches!(&arguments.command, Command::Get(get) if !get.server.json)
                    && !io::stdout().is_terminal();
                let exit = (self.execute)(arguments.command).unwrap_or_else(|failure| {
                    print_error(&redact_paths(&failure.message, &matches));
                    failure.exit
                });
                if is_value && exit == Exit::Success {
                    println!();
                }
                exit
            }
            Err(error) => match tips::for_error(&error, words) {
                Some(tip) => {
                    print_error(&tip);
                    Exit::Usage
                }
                None => help::print(error, self.grammar(), arguments),
            },
        }
    }

    /// The command line parser, with this shell's address, namespace and timeout as defaults.
    fn grammar(&self) -> clap::Command {
        let mut grammar = help::parser().no_binary_name(true);
        let names: Vec<String> =
            grammar.get_subcommands().map(|it| it.get_name().to_owned()).collect();
        for name in names {
            grammar = grammar.mut_subcommand(name, |command| self.with_defaults(command));
        }
        for name in NOT_HERE {
            grammar = grammar.mut_subcommand(name, |command| command.hide(true));
        }
        grammar
    }

    fn with_defaults(&self, command: clap::Command) -> clap::Command {
        let command = command.mut_args(|argument| {
            let value = match argument.get_id().as_str() {
                "addr" => Some(OsString::from(&self.addr)),
                "timeout" => self.timeout.as_ref().map(OsString::from),
                "tls_ca" => self.tls_ca.as_ref().map(OsString::from),
                "ns" if !argument.get_default_values().is_empty() => Some((&self.ns).into()),
                _ => None,
            };
            match value {
                Some(value) => argument.env(Resettable::Reset).default_value(value),
                None => argument,
            }
        });
        command.mut_subcommands(|command| self.with_defaults(command))
    }
}

/// Completes the names of commands and options. Wherever there is nothing to complete, the Tab key inserts a tab,
/// because some terminals send pasted text as key presses.
struct ShellHelper {
    /// Each command with its subcommands and options.
    commands: Vec<(String, Vec<String>)>,
    /// Whether the line continues a command, and may therefore be part of a quoted value.
    is_continuation: bool,
}

impl ShellHelper {
    fn all() -> ShellHelper {
        let command = Arguments::command();
        let here = command.get_subcommands().filter(|it| !NOT_HERE.contains(&it.get_name()));
        let options = |command: &clap::Command| -> Vec<String> {
            let below = command.get_subcommands().map(|it| it.get_name().to_owned());
            let longs = command.get_arguments().filter_map(clap::Arg::get_long);
            below.chain(longs.map(|long| format!("--{long}"))).collect()
        };
        let mut commands: Vec<(String, Vec<String>)> =
            here.map(|it| (it.get_name().to_owned(), options(it))).collect();
        commands.extend(OWN.map(|own| (own.to_owned(), Vec::new())));
        commands.sort();
        ShellHelper { commands, is_continuation: false }
    }

    /// Start of the text that a tab at the end of the line replaces, and the possible replacements.
    fn complete_line(&self, line: &str) -> (usize, Vec<String>) {
        let begin = line.rfind([' ', '\t', '\n']).map_or(0, |at| at + 1);
        let (before, word) = line.split_at(begin);
        let is_quoted =
            self.is_continuation || PendingCommand::default().push(line.as_bytes()).is_none();
        let mut earlier = before.split_whitespace();
        let mut known: Vec<&String> = match earlier.next() {
            None => self.commands.iter().map(|(name, _)| name).collect(),
            Some(first) => {
                let found = self.commands.iter().filter(|(name, _)| name == first);
                found.flat_map(|(_, options)| options).collect()
            }
        };
        // Only the second word can be a subcommand.
        let may_be_name = earlier.next().is_none();
        known.retain(|it| it.starts_with(word) && (may_be_name || it.starts_with("--")));
        if is_quoted || word.is_empty() || known.is_empty() || known.iter().any(|it| *it == word) {
            return (line.len(), vec!["\t".to_owned()]);
        }
        (begin, known.into_iter().cloned().collect())
    }
}

impl Completer for ShellHelper {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        at: usize,
        _context: &rustyline::Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(self.complete_line(&line[..at]))
    }
}

impl Hinter for ShellHelper {
    type Hint = String;
}

impl Highlighter for ShellHelper {}
impl Validator for ShellHelper {}
impl Helper for ShellHelper {}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell() -> Shell {
        let execute = |_| panic!("no line of these tests runs a command");
        Shell {
            addr: "h:1".into(),
            ns: "users".into(),
            timeout: None,
            tls_ca: None,
            execute,
            uses_child: false,
            fail_on_warning: false,
        }
    }

    #[test]
    fn commands_inherit_the_shells_address_and_namespace() {
        let read = |line: &str| {
            let words = line.split(' ');
            let matches = shell().grammar().try_get_matches_from(words).unwrap();
            match Arguments::from_arg_matches(&matches).unwrap().command {
                Command::Get(get) => (get.server.addr.join(","), get.namespace.ns),
                _ => panic!("{line}"),
            }
        };
        assert_eq!(read("get k"), ("h:1".into(), "users".into()));
        assert_eq!(read("get k --ns a --addr b:2"), ("b:2".into(), "a".into()));
    }

    #[test]
    fn shell_builtins_do_not_collide_with_commands() {
        let mut shell = shell();
        assert_eq!(shell.line(b"use carts"), Step::Done(Exit::Success));
        assert_eq!(shell.ns, "carts");
        assert_eq!(shell.line(b"  # a remark"), Step::Done(Exit::Success));
        assert_eq!(shell.line(b"get 'k"), Step::Done(Exit::Usage));
        assert_eq!(shell.line(b"serve"), Step::Done(Exit::Usage));
        assert_eq!(shell.line(b"set a b"), Step::Done(Exit::Usage));
        assert_eq!(shell.line(b"use a b"), Step::Done(Exit::Usage));
        assert_eq!(shell.line(b"exit"), Step::Quit);
    }

    #[test]
    fn commands_that_read_standard_input_are_refused() {
        for line in ["put k -", "put k --file /dev/stdin", "import -", "import /dev/fd/0", "login"]
        {
            assert_eq!(shell().line(line.as_bytes()), Step::Done(Exit::Usage), "{line}");
        }
    }

    #[test]
    fn script_may_start_with_a_byte_order_mark() {
        let mut shell = shell();
        assert_eq!(shell.script("\u{feff}use stage\r\n".as_bytes()).ok(), Some(Exit::Success));
        assert_eq!(shell.ns, "stage");
    }

    #[test]
    fn script_runs_nothing_after_an_unclosed_quote() {
        assert!(shell().script(&b"put note \"steps:\ndel k\n"[..]).is_err());
    }

    #[test]
    fn fatal_warning_stops_a_script_before_its_command() {
        for line in ["put bug Issue #42", r#"put k {"a":1}"#, "put k v --ttl 5M"] {
            let mut shell = Shell { fail_on_warning: true, ..shell() };
            let script = format!("use stage # fine\n{line}\nuse other\n");
            assert_eq!(shell.script(script.as_bytes()).ok(), Some(Exit::Usage), "{line}");
            assert_eq!(shell.ns, "stage", "{line}");
        }
    }

    #[test]
    fn script_stops_after_a_failed_use() {
        for line in ["USE staging", "use staging ;", "use staging;", "annulus Use staging", "use"] {
            let script = format!("# cleanup\n{line}\ndel a\n");
            let Err(failure) = shell().script(script.as_bytes()) else { panic!("{line}") };
            assert_eq!(failure.exit, Exit::Usage, "{line}");
            assert!(failure.message.starts_with("line 2: "), "{line}: {}", failure.message);
        }
        let mut shell = shell();
        assert_eq!(shell.script(&b"serve\nuse stage # next\n"[..]).ok(), Some(Exit::Usage));
        assert_eq!(shell.ns, "stage", "other failures do not stop a script");
    }

    #[test]
    fn commands_and_their_options_are_completed() {
        let words = ShellHelper::all();
        assert_eq!(words.complete_line("ge"), (0, vec!["get".to_owned()]));
        assert_eq!(words.complete_line("put k v --if-a").1, ["--if-absent"]);
        assert_eq!(words.complete_line("ns cr").1, ["create"]);
        assert_eq!(words.complete_line("se").1, ["\t"], "not `serve`");
    }

    #[test]
    fn tab_is_inserted_where_it_may_be_pasted_data() {
        let tab = |line: &str| (line.len(), vec!["\t".to_owned()]);
        let mut words = ShellHelper::all();
        for line in ["", "put", "put k", "put k ", "put k 'a --if", "user add a", "put k a\u{a0}b"]
        {
            assert_eq!(words.complete_line(line), tab(line), "{line}");
        }
        words.is_continuation = true;
        assert_eq!(words.complete_line("ge"), tab("ge"));
    }
}
