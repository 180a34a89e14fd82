//! Finds durations such as `5M` in a parsed command line, including its environment variables and configuration file.
//!
//! Invariant: options are recognized by their type, so a new option that takes a duration needs no code here.

use std::path::PathBuf;

use annulus_node::units::Span;
use annulus_tuning::months::warning;
use clap::ArgMatches;

use crate::config::months::{in_file, in_option};

/// One warning for each duration with the unit `M`.
pub(super) fn warnings(matches: &ArgMatches) -> Vec<String> {
    let mut found = Vec::new();
    for id in matches.ids().map(clap::Id::as_str) {
        if matches.try_get_one::<Span>(id).is_ok() {
            let texts = matches.get_raw(id).into_iter().flatten().filter_map(|text| text.to_str());
            found.extend(texts.filter_map(|text| warning(&id.replace('_', "-"), text)));
        }
    }
    if let Ok(Some(path)) = matches.try_get_one::<PathBuf>("config") {
        found.extend(in_file(path));
    }
    // The arguments of `config set`.
    let text = |id| matches.try_get_one::<String>(id).ok().flatten();
    found.extend(text("name").zip(text("value")).and_then(|(name, value)| in_option(name, value)));
    found.extend(matches.subcommand().into_iter().flat_map(|(_, below)| warnings(below)));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(line: &str) -> usize {
        let words = std::iter::once("annulus").chain(line.split(' '));
        warnings(&crate::cli::help::parser().try_get_matches_from(words).unwrap()).len()
    }

    #[test]
    fn month_letter_is_reported_only_in_durations() {
        for line in [
            "put k v --ttl 5M",
            "ns create a --ttl=1h30M",
            "get k --timeout 1M",
            "config set idle-timeout 5M",
        ] {
            assert_eq!(count(line), 1, "{line}");
        }
        for line in ["put 5M 5M --ttl 5m", "put k v --ttl 5months", "config set background-rate 5M"]
        {
            assert_eq!(count(line), 0, "{line}");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "memory = \"512M\"\nreplace-after = \"10M\"\n").unwrap();
        assert_eq!(
            count(&format!("doctor --idle-timeout 2M --config {}", file.path().display())),
            2
        );
    }
}
