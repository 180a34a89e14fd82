//! The value of the option `upper-ratio`.
//!
//! Invariant: a fixed ratio is within the range that the engine accepts.

use std::fmt;
use std::ops::RangeInclusive;

use serde::Deserialize;

const FIXED: RangeInclusive<f64> = 0.05..=2.0;

/// The allowed size of a shard's upper tables, as a multiple of its last LSM level. The default is `auto`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct UpperRatio(Option<f64>);

/// A text that is not an [`UpperRatio`].
#[derive(Debug, thiserror::Error)]
#[error("invalid ratio `{0}`: expected `auto` or a number from {least} to {most}", least = FIXED.start(), most = FIXED.end())]
pub struct InvalidRatio(String);

impl UpperRatio {
    /// The ratio, unless it is chosen automatically.
    #[must_use]
    pub fn fixed(self) -> Option<f64> {
        self.0
    }
}

impl std::str::FromStr for UpperRatio {
    type Err = InvalidRatio;

    fn from_str(text: &str) -> Result<UpperRatio, InvalidRatio> {
        match text.parse() {
            Ok(ratio) if FIXED.contains(&ratio) => Ok(UpperRatio(Some(ratio))),
            _ if text == "auto" => Ok(UpperRatio(None)),
            _ => Err(InvalidRatio(text.escape_debug().to_string())),
        }
    }
}

impl fmt::Display for UpperRatio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(ratio) => ratio.fmt(f),
            None => f.write_str("auto"),
        }
    }
}

impl<'de> Deserialize<'de> for UpperRatio {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<UpperRatio, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "`auto` or a number")]
        enum NumberOrText {
            Number(f64),
            Text(String),
        }
        let text = match NumberOrText::deserialize(deserializer)? {
            NumberOrText::Number(ratio) => ratio.to_string(),
            NumberOrText::Text(text) => text,
        };
        text.parse().map_err(serde::de::Error::custom)
    }
}
