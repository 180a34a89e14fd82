//! `annulus config`: the options of running nodes.

use std::io::Write as _;

use annulus_node::commands::{AdminRequest, ConfigSet};
use serde::Deserialize;
use serde_json::Value;

use crate::cli::arguments::{
    ConfigArguments, ConfigCommand, ConfigSetArguments, ConfigShowArguments,
};
use crate::cli::nodes::Nodes;
use crate::cli::output::{Output, Table, finish, print_notice};
use crate::cli::remote::{self, command_by};
use crate::cli::{Exit, Failure, Outcome};
use crate::config::Setting;

/// The reply of `config.show`.
#[derive(Deserialize)]
struct ConfigReply {
    settings: Vec<Setting>,
}

pub(super) fn run(arguments: ConfigArguments) -> Outcome {
    match arguments.command {
        ConfigCommand::Show(show) => self::show(&show),
        ConfigCommand::Set(set) => self::set(set),
    }
}

fn show(arguments: &ConfigShowArguments) -> Outcome {
    let ConfigReply { mut settings } =
        remote::command(&arguments.server, &AdminRequest::ConfigShow)?;
    if let Some(name) = &arguments.name {
        settings.retain(|setting| setting.name == *name);
        if settings.is_empty() {
            return Err(Failure::usage(format!(
                "unknown option `{}`; `annulus config show` lists all options",
                name.escape_debug()
            )));
        }
    }
    let mut output = Output::stdout();
    let printed = match (&settings[..], &arguments.name) {
        (settings, _) if arguments.server.json => output.json(&settings),
        ([only], Some(_)) => writeln!(output, "{}", only.value.as_ref().unwrap_or(&only.default)),
        (settings, _) => {
            let row = |setting: &Setting| {
                vec![
                    setting.name.clone(),
                    setting.value.clone().unwrap_or_else(|| "-".to_owned()),
                    setting.default.clone(),
                    if setting.changeable { "at run time" } else { "on restart" }.to_owned(),
                ]
            };
            let header = &["OPTION", "VALUE", "DEFAULT", "CHANGES"];
            let rows = settings.iter().map(row).collect();
            output.table_to_fit(&Table { header, rows, least: &["DEFAULT"], wide: false })
        }
    };
    finish(output, printed)?;
    Ok(Exit::Success)
}

fn set(arguments: ConfigSetArguments) -> Outcome {
    let ConfigSetArguments { name, value, all, server } = arguments;
    let command = AdminRequest::ConfigSet(ConfigSet { name: name.clone(), value: value.clone() });
    let changed = match all {
        false => vec![remote::command::<Value>(&server, &command)?],
        true => {
            let mut nodes = Nodes::new(&server)?;
            let status = nodes.status()?;
            let answers = nodes.each(&status, |client| Ok(command_by::<Value>(client, &command)));
            let missing = status.nodes.len() - answers.len();
            let changed: Vec<Value> =
                answers.into_iter().map(|(_, answer)| answer).collect::<Result<_, _>>()?;
            if missing > 0 {
                let what = format!(
                    "{missing} of the nodes did not respond and may still use the old value; run the \
                 command again when they are up"
                );
                return Err(Failure::new(Exit::MayBeApplied, what));
            }
            changed
        }
    };
    print_notice(&format!(
        "set {name} to {value} until the next restart or reload; to keep it, add it to the \
         configuration file"
    ));
    if !server.json {
        return Ok(Exit::Success);
    }
    let mut output = Output::stdout();
    let printed = output.json(&changed[0]);
    finish(output, printed).map_err(Failure::after_change)?;
    Ok(Exit::Success)
}
