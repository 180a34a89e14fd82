//! Options that change while a node runs: by `annulus config set`, or by SIGHUP after the file was changed.
//!
//! Invariant: [`CHANGEABLE`] names exactly the options that [`Config::with_changes`] takes over.

use annulus_tuning::host::Host;
use clap::{Args as _, Command, FromArgMatches as _};
use serde::{Deserialize, Serialize};

use crate::{Backups, Config, Flags, Scale};

/// The options that change while a node runs.
pub const CHANGEABLE: &[&str] = &[
    "background-rate",
    "backup-every",
    "backup-keep",
    "backup-rate",
    "connection-timeout",
    "drain-timeout",
    "idle-timeout",
    "log-level",
    "replace-after",
    "request-timeout",
    "scale-latency",
    "scale-rate",
];

/// The default of `backup-every`.
const BACKUP_EVERY_DEFAULT: std::time::Duration = std::time::Duration::from_secs(24 * 3600);

/// An option of a node, as `annulus config show` lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// Its name.
    pub name: String,
    /// Its value, if one was given.
    pub value: Option<String>,
    /// Its default, in words.
    pub default: String,
    /// Whether it changes while the node runs.
    pub changeable: bool,
}

fn options() -> Command {
    // The node's own variables were read at its start.
    Flags::augment_args(Command::new("config").no_binary_name(true).disable_help_flag(true))
}

/// The last `[default: ..]` of a help text.
fn default_in(help: &str) -> String {
    let found = help.rsplit_once("[default: ").and_then(|(_, rest)| rest.split_once(']'));
    found.map_or_else(String::new, |(default, _)| default.replace('\n', " "))
}

impl Flags {
    /// All options, with the values that are given here.
    #[must_use]
    pub fn settings(&self) -> Vec<Setting> {
        let given = self.each();
        let options = options();
        let setting = |option: &clap::Arg| {
            let name = option.get_long()?.to_owned();
            let is_it = |(field, ..): &&(&str, String, Flags)| field.replace('_', "-") == name;
            let help = option.get_long_help().or_else(|| option.get_help())?.to_string();
            Some(Setting {
                value: given.iter().find(is_it).map(|(_, value, _)| value.clone()),
                default: default_in(&help),
                changeable: CHANGEABLE.contains(&name.as_str()),
                name,
            })
        };
        options.get_arguments().filter_map(setting).collect()
    }

    /// Warnings about backup options that are valid, but probably not meant.
    #[must_use]
    pub fn backup_warnings(&self) -> Vec<String> {
        if self.backup.is_none() {
            let given = self
                .each()
                .into_iter()
                .filter(|(field, value, _)| field.starts_with("backup_") && value != "false");
            let warning = |(field, ..): (&str, _, _)| {
                format!(
                    "{} has no effect, and no backups are made: `backup` is not set",
                    field.replace('_', "-")
                )
            };
            return given.map(warning).collect();
        }
        let every = self.backup_every.map_or(BACKUP_EVERY_DEFAULT, |span| span.0);
        let is_short = self.backup_keep.is_some_and(|keep| keep.0 < every);
        let warning = "backup-keep is shorter than backup-every, so each backup removes all earlier ones; raise backup-keep";
        is_short.then(|| warning.to_owned()).into_iter().collect()
    }

    /// These options, with those that change while a node runs taken from `new`.
    #[must_use]
    pub fn with_changes_of(&self, new: &Flags) -> Flags {
        let changes = |field: &str| CHANGEABLE.contains(&field.replace('_', "-").as_str());
        let changed = new.each().into_iter().filter(|(field, ..)| changes(field));
        let kept = self.each().into_iter().filter(|(field, ..)| !changes(field));
        changed.chain(kept).fold(Flags::default(), |all, (.., alone)| alone.or(all))
    }

    /// Sets an option by its name, to a value as on the command line.
    ///
    /// # Errors
    /// There is no such option, it does not change while the node runs, or the value is not one of its kind.
    pub fn set(&self, name: &str, value: &str) -> Result<Flags, String> {
        let is_known = options().get_arguments().any(|option| option.get_long() == Some(name));
        if !CHANGEABLE.contains(&name) {
            let all = CHANGEABLE.join(", ");
            return Err(match is_known {
                true => {
                    format!(
                        "`{name}` cannot be changed at run time; edit the configuration and restart. \
                     These options can be changed at run time: {all}"
                    )
                }
                false => format!(
                    "unknown option `{}`. These options can be changed at run time: {all}",
                    name.escape_debug()
                ),
            });
        }
        let matches = options().try_get_matches_from([format!("--{name}={value}")]);
        let parsed = matches.and_then(|matches| Flags::from_arg_matches(&matches));
        let parsed = parsed.map_err(|error| {
            let text = error.to_string();
            text.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned()
        })?;
        let is_it = |(field, ..): &(&str, String, Flags)| field.replace('_', "-") == name;
        let alone = parsed.each().into_iter().find(is_it).map(|(_, _, alone)| alone);
        Ok(alone.ok_or("a value is required")?.or(self.clone()))
    }
}

impl Config {
    /// This configuration, with what changes while a node runs taken from `wanted`.
    #[must_use]
    pub fn with_changes(&self, wanted: &Config) -> Config {
        let backup = self.backup.clone().map(|own| match &wanted.backup {
            Some(it) => Backups { every: it.every, keep: it.keep, rate: it.rate, ..own },
            None => own,
        });
        let (latency, rate) = (wanted.scale.latency, wanted.scale.rate);
        Config {
            background_rate: wanted.background_rate,
            backup,
            connection_timeout: wanted.connection_timeout,
            drain_timeout: wanted.drain_timeout,
            idle_timeout: wanted.idle_timeout,
            log_level: wanted.log_level.clone(),
            replace_after: wanted.replace_after,
            request_timeout: wanted.request_timeout,
            scale: Scale { latency, rate, ..self.scale.clone() },
            ..self.clone()
        }
    }

    /// The names of options that differ between two sets and need a restart.
    #[must_use]
    pub fn left_for_a_restart(before: &Flags, after: &Flags) -> Vec<String> {
        let (before, after) = (before.settings(), after.settings());
        let pairs = before.into_iter().zip(after);
        let differs = pairs.filter(|(one, two)| one.value != two.value && !one.changeable);
        differs.map(|(one, _)| one.name).collect()
    }

    /// The configuration with these options, on this host.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn changed_by(&self, flags: &Flags) -> Result<Config, String> {
        Config::resolve(flags.clone(), &Host::probe()).map(|wanted| self.with_changes(&wanted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given() -> Flags {
        Flags { backup: Some("/tmp/b".to_owned()), ..Flags::default() }
    }

    fn resolved(flags: &Flags) -> Config {
        let host =
            Host { cores_allowed: vec![0, 1], memory_machine: Some(8 << 30), ..Host::default() };
        Config::resolve(flags.clone(), &host).unwrap()
    }

    #[test]
    fn runtime_options_can_be_changed_and_shown() {
        let before = resolved(&given());
        for name in CHANGEABLE {
            let value = match *name {
                "log-level" => "debug",
                "background-rate" | "backup-rate" => "64MiB",
                "scale-rate" => "7",
                _ => "8s",
            };
            let value = if *name == "backup-every" { "1h" } else { value };
            let flags = given().set(name, value).unwrap_or_else(|why| panic!("{name}: {why}"));
            let after = before.with_changes(&resolved(&flags));
            assert_ne!(after, before, "{name}");
            let shown = flags.settings().into_iter().find(|it| it.name == *name).unwrap();
            assert!(
                shown.changeable && shown.value.is_some() && !shown.default.is_empty(),
                "{shown:?}"
            );
        }
    }

    #[test]
    fn startup_option_change_is_refused_with_the_alternatives() {
        let refusal = |name, value| given().set(name, value).unwrap_err();
        assert!(refusal("memory", "1GiB").contains("cannot be changed at run time"));
        assert!(refusal("memry", "1GiB").contains("unknown option `memry`"));
        assert!(refusal("idle-timeout", "soon").contains("soon"));
        let after = Flags { shards: Some(3), log_level: Some("warn".to_owned()), ..given() };
        assert_eq!(Config::left_for_a_restart(&given(), &after), ["shards"]);
        let in_force = Flags { log_level: Some("warn".to_owned()), ..given() };
        assert_eq!(given().with_changes_of(&after).settings(), in_force.settings());
        assert_eq!(
            after.with_changes_of(&given()).settings(),
            Flags { shards: Some(3), ..given() }.settings()
        );
    }
}
