//! Finds durations such as `5M` among the options of a node. The parsed options no longer contain the unit.
//!
//! Invariant: an invalid option or file causes no warning here, because parsing reports it as an error.

use std::path::Path;

use annulus_net::bounded::{self, SMALL_FILE_SIZE_MAX};
use annulus_node::units::Span;
use annulus_tuning::months;
use clap::Args as _;

use crate::flags::Flags;

/// The warning for this value of an option, if the option takes a duration.
pub fn in_option(name: &str, value: &str) -> Option<String> {
    let warning = months::warning(name, value)?;
    let options = Flags::augment_args(clap::Command::new("serve"));
    let option = options.get_arguments().find(|option| option.get_long() == Some(name))?;
    (option.get_value_parser().type_id() == std::any::TypeId::of::<Span>()).then_some(warning)
}

/// The warnings for a configuration file.
pub fn in_file(path: &Path) -> Vec<String> {
    // A pipe can be read only once.
    let file = path.is_file().then(|| std::fs::File::open(path).ok()).flatten();
    let text = file.and_then(|file| bounded::read_text(file, SMALL_FILE_SIZE_MAX).ok());
    let table = text.and_then(|text| text.parse::<toml::Table>().ok()).unwrap_or_default();
    table.iter().filter_map(|(name, value)| in_option(name, value.as_str()?)).collect()
}
