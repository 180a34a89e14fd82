//! Prints text that may contain arguments or replies of a server.
//!
//! Invariant: the only control characters printed are newline and tab. The others become `\u001b`, which
//! keeps the meaning of a JSON string.

/// Prints a message on stderr, after the name of the program.
pub(crate) fn print_message(message: &str) {
    eprintln!("annulus-bench: {}", escape(message));
}

/// Replaces the control characters that a terminal would interpret.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character.is_control() && !matches!(character, '\n' | '\t') {
            true => escaped.push_str(&format!("\\u{:04x}", u32::from(character))),
            false => escaped.push(character),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escape("x\x1b]0;T\x07\u{9b}\u{e9}\n"), "x\\u001b]0;T\\u0007\\u009b\u{e9}\n");
    }
}
