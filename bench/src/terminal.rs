//! Prints messages that may contain arguments or replies of a server, with control characters escaped.

pub(crate) use annulus_tuning::terminal::escape;
use annulus_tuning::terminal::redact;

/// Prints a message on stderr, after the name of the program.
pub(crate) fn print_message(message: &str) {
    eprintln!("annulus-bench: {}", escape(&redact(message)));
}
