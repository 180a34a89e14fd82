//! Prints messages that may contain arguments or replies of a server, with control characters escaped.

pub(crate) use annulus_tuning::terminal::escape;

/// Prints a message on stderr, after the name of the program.
pub(crate) fn print_message(message: &str) {
    eprintln!("annulus-bench: {}", escape(message));
}
