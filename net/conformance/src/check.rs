//! Violations of the rules for drivers, and the text forms of bytes in commands and messages.

use std::fmt::{self, Write as _};

/// The result of a step of a scenario.
pub(crate) type Checked<T = ()> = Result<T, Violation>;

/// What a driver did wrong.
#[derive(Clone, Debug)]
pub(crate) struct Violation {
    /// The broken rule. If it is `None`, the session adds the rule that the scenario is testing.
    pub(crate) rule: Option<&'static str>,
    pub(crate) detail: String,
}

impl Violation {
    pub(crate) fn new(detail: impl Into<String>) -> Violation {
        Violation { rule: None, detail: detail.into() }
    }

    pub(crate) fn of(rule: &'static str, detail: impl Into<String>) -> Violation {
        Violation { rule: Some(rule), detail: detail.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.rule {
            Some(rule) => write!(f, "{rule}: {}", self.detail),
            None => f.write_str(&self.detail),
        }
    }
}

/// Returns a [`Violation`] with the formatted detail unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($detail:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err($crate::check::Violation::new(format!($($detail)+)));
        }
    };
}
pub(crate) use ensure;

/// Bytes as a word of a command or a result.
pub(crate) fn encode(bytes: &[u8]) -> String {
    let mut word = String::from(if bytes.is_empty() { "%" } else { "" });
    for &byte in bytes {
        if byte.is_ascii_graphic() && !b"%,/".contains(&byte) {
            word.push(char::from(byte));
        } else {
            write!(word, "%{byte:02X}").expect("a string accepts all text");
        }
    }
    word
}

/// The start of a text, in quotes and without control characters.
pub(crate) fn quoted(text: &str) -> String {
    const CHARACTERS_MAX: usize = 100;
    let printable = |letter: char| if letter.is_control() { '?' } else { letter };
    let start: String = text.chars().take(CHARACTERS_MAX).map(printable).collect();
    match text.chars().nth(CHARACTERS_MAX) {
        Some(_) => format!("`{start}…` ({} bytes)", text.len()),
        None => format!("`{start}`"),
    }
}
