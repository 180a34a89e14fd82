//! `annulus extras` and `annulus completions`: man pages, shell completions, and a commented configuration file.
//!
//! Invariant: all of it follows from the definition of the command line, so that it cannot be outdated.

use std::io::Write as _;
use std::path::Path;

use clap::{Args as _, CommandFactory as _};
use clap_complete::Shell;

use crate::cli::arguments::{Arguments, ExtrasArguments};
use crate::cli::output::{Output, finish, print_notice};
use crate::cli::{Exit, Failure, Outcome};
use crate::config::Flags;

/// Width of comments in the configuration file.
const WIDTH: usize = 100;

pub(super) fn run(arguments: &ExtrasArguments) -> Outcome {
    let dir = &arguments.dir;
    let failed = |error| Failure::usage(format!("cannot write to {}: {error}", dir.display()));
    #[cfg(feature = "uring")]
    if arguments.reference {
        crate::cli::reference::write(dir).map_err(failed)?;
        return Ok(Exit::Success);
    }
    write(dir).map_err(failed)?;
    print_notice(&format!("wrote man/, completions/ and annulus.toml to {}", dir.display()));
    Ok(Exit::Success)
}

/// `annulus completions`.
pub(super) fn completions(shell: Shell) -> Outcome {
    // The generator panics if a write fails, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "annulus", &mut script);
    let mut output = Output::stdout();
    let printed = output.write_all(&script);
    finish(output, printed)?;
    Ok(Exit::Success)
}

fn write(dir: &Path) -> std::io::Result<()> {
    let (manual, completions) = (dir.join("man"), dir.join("completions"));
    std::fs::create_dir_all(&manual)?;
    std::fs::create_dir_all(&completions)?;
    let mut command = super::help::definition();
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        clap_complete::generate_to(shell, &mut command, "annulus", &completions)?;
    }
    clap_mangen::generate_to(command, manual)?;
    std::fs::write(dir.join("annulus.toml"), configuration())
}

/// Breaks a text into comment lines.
fn comment(text: &str) -> String {
    annulus_tuning::terminal::fill("# ", "# ", text, WIDTH)
}

/// The default of an option as the file takes it; an empty text if it depends on the host.
fn value_of(name: &str, default: &str) -> String {
    let quoted = format!("\"{default}\"");
    let is_one = |value: &&str| Flags::from_toml(&format!("{name} = {value}")).is_ok();
    // Words such as "none" are no value of most options, but of a text any would be.
    let is_word = default.contains(' ') || ["none", "off"].contains(&default);
    [default, &quoted].into_iter().filter(|_| !is_word).find(is_one).unwrap_or_default().to_owned()
}

/// Every option with its help and its default, commented out.
fn configuration() -> String {
    let mut text = comment(
        "Configuration of an Annulus node. Each option is shown with its default. To change an \
         option, remove the # at the start of its line. `systemctl reload annulus` applies the \
         options that `annulus config show` lists as changeable at run time.",
    );
    let options = Flags::augment_args(clap::Command::new("annulus"));
    let settings = Flags::default().settings();
    for (option, setting) in options.get_arguments().zip(&settings) {
        let help = option.get_long_help().or_else(|| option.get_help());
        let help = help.map_or_else(String::new, ToString::to_string);
        let value = value_of(&setting.name, &setting.default);
        text.push_str(&format!("\n{}#{} = {value}\n", comment(&help), setting.name));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_configuration_has_all_options_with_valid_defaults() {
        let text = configuration();
        assert!(Flags::from_toml(&text).unwrap() == Flags::default(), "all of it is commented out");
        let lines: Vec<&str> = text
            .lines()
            .filter_map(|line| line.strip_prefix('#').filter(|rest| !rest.starts_with(' ')))
            .collect();
        assert_eq!(lines.len(), Flags::NAMES.len());
        let given: Vec<&str> = lines.into_iter().filter(|line| !line.ends_with("= ")).collect();
        assert!(given.len() > 25, "{given:?}");
        for line in ["listen = \"127.0.0.1:7301\"", "weight = 100", "log-level = \"info\""] {
            assert!(given.contains(&line), "{line}: {given:?}");
        }
        Flags::from_toml(&given.join("\n")).unwrap();
        assert!(text.lines().all(|line| line.len() <= WIDTH + 40));
    }

    #[test]
    fn commands_have_man_pages_and_completions() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path()).unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        assert!(
            read("man/annulus.1").contains("serve") && read("man/annulus-put.1").contains("ttl")
        );
        for name in ["annulus.bash", "_annulus", "annulus.fish"] {
            assert!(read(&format!("completions/{name}")).contains("decommission"), "{name}");
        }
    }
}
