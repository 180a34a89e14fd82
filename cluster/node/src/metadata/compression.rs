//! How the blocks of tables are compressed, as options and settings of namespaces name it.
//!
//! Invariant: the names are part of configuration files and of stored settings.

use annulus_engine::options;
use serde::{Deserialize, Serialize};

/// Level of Zstandard: 3 is its own default; higher costs flushes more than it saves.
pub const ZSTD_LEVEL: i32 = 3;

/// Compression of table blocks; a block that does not shrink is stored raw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Deserialize, Serialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// No compression.
    None,
    /// LZ4: cheap, about half the size for text.
    #[default]
    Lz4,
    /// Zstandard: smaller, several times the CPU.
    Zstd,
}

impl From<Compression> for options::Compression {
    fn from(compression: Compression) -> options::Compression {
        match compression {
            Compression::None => options::Compression::None,
            Compression::Lz4 => options::Compression::Lz4,
            Compression::Zstd => options::Compression::Zstd { level: ZSTD_LEVEL },
        }
    }
}
