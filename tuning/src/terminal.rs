//! Text for terminals, shared by the programs `annulus` and `annulus-bench`. Not a stable interface.

mod escape;
mod help;
mod secrets;
mod wrap;

pub use self::escape::{Escaper, escape};
pub use self::help::{CommonOptions, is_help, with_short_help};
pub use self::secrets::{path_option_text, redact, redact_paths, secret_file_name};
pub use self::wrap::{fill, stderr_width, stdout_width, wrap};
