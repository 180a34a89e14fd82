//! Workloads from the published statistics of Twitter's cache clusters, as defaults for the flags of `run`.
//!
//! Source: Juncheng Yang, Yao Yue and K. V. Rashmi, "A large scale analysis of hundreds of in-memory cache
//! clusters at Twitter" (OSDI 2020), and `stat/2020Mar.md` in <https://github.com/twitter/cache-trace>
//! (CC BY 4.0). The exponents are rounded, and each preset uses only its cluster's most common TTL.

use clap::Arg;
use clap::builder::PossibleValuesParser;

/// The flags that a preset sets.
const FLAGS: [&str; 5] = ["key_size", "value_size", "reads", "dist", "ttl"];

/// Each preset's name and its values for `FLAGS`.
const PRESETS: [(&str, [&str; 5]); 4] = [
    ("twitter-52", ["20", "273", "0.93", "zipf:1.21", "1day"]),
    ("twitter-29", ["36", "799", "0.87", "zipf:1.23", "1h"]),
    ("twitter-12", ["44", "1030", "0.20", "zipf:0.30", "300s"]),
    ("twitter-37", ["72", "20134", "0.63", "zipf:0.43", "20s"]),
];

/// The parser of `--preset`.
pub(crate) fn names() -> PossibleValuesParser {
    PossibleValuesParser::new(PRESETS.map(|(name, _)| name))
}

/// Makes the default of a flag depend on `--preset`. A flag on the command line overrides the preset.
pub(crate) fn with_defaults(flag: Arg) -> Arg {
    let Some(column) = FLAGS.iter().position(|id| flag.get_id() == id) else { return flag };
    PRESETS
        .iter()
        .fold(flag, |flag, (name, values)| flag.default_value_if("preset", *name, values[column]))
}
