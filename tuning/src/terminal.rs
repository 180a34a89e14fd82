//! Text for terminals, shared by the programs `annulus` and `annulus-bench`. Not a stable interface.

mod escape;
mod wrap;

pub use self::escape::{Escaper, escape};
pub use self::wrap::{fill, stderr_width, stdout_width, wrap};
