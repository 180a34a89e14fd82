//! Makes untrusted bytes safe to show on a terminal.
//!
//! Invariant: the result is valid UTF-8, and its only control characters are newline and tab. Other
//! control characters become `\u001b`, which keeps the meaning of a JSON string. Bytes that are not
//! UTF-8 become `\xff`, because a terminal in an 8-bit mode reads some of them as control characters.

/// Escapes a complete text.
#[must_use]
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    push_text(&mut escaped, text);
    escaped
}

/// Escapes a stream in which a character may be split between two writes.
#[derive(Debug, Default)]
pub struct Escaper {
    /// The start of an incomplete character, at most 3 bytes.
    pending: Vec<u8>,
}

impl Escaper {
    /// Escapes the next bytes. An incomplete character at their end is held back.
    pub fn push(&mut self, bytes: &[u8]) -> String {
        let mut input = std::mem::take(&mut self.pending);
        input.extend_from_slice(bytes);
        let mut escaped = String::with_capacity(input.len());
        let mut chunks = input.utf8_chunks().peekable();
        while let Some(chunk) = chunks.next() {
            push_text(&mut escaped, chunk.valid());
            let is_incomplete = chunks.peek().is_none()
                && std::str::from_utf8(chunk.invalid()).is_err_and(|it| it.error_len().is_none());
            match is_incomplete {
                true => self.pending = chunk.invalid().to_vec(),
                false => escaped.push_str(&chunk.invalid().escape_ascii().to_string()),
            }
        }
        escaped
    }

    /// Escapes the bytes that were held back.
    pub fn finish(&mut self) -> String {
        std::mem::take(&mut self.pending).escape_ascii().to_string()
    }
}

fn push_text(escaped: &mut String, text: &str) {
    for character in text.chars() {
        match character.is_control() && !matches!(character, '\n' | '\t') {
            true => escaped.push_str(&format!("\\u{:04x}", u32::from(character))),
            false => escaped.push(character),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn in_pieces(bytes: &[u8], size: usize) -> String {
        let mut escaper = Escaper::default();
        let text: String = bytes.chunks(size).map(|piece| escaper.push(piece)).collect();
        text + &escaper.finish()
    }

    #[test]
    fn control_characters_and_invalid_bytes_are_escaped() {
        assert_eq!(escape("\x1b[2J\r\u{9b}\x7fé\t\n"), "\\u001b[2J\\u000d\\u009b\\u007fé\t\n");
        assert_eq!(in_pieces(b"\x9b\xc3\xa9\xc2\x9b\xe2\x82", 1), "\\x9bé\\u009b\\xe2\\x82");
    }

    proptest! {
        #[test]
        fn write_boundaries_do_not_change_the_result(bytes: Vec<u8>, size in 1usize..5) {
            let text = in_pieces(&bytes, size);
            prop_assert!(text.chars().all(|it| !it.is_control() || matches!(it, '\n' | '\t')));
            prop_assert_eq!(text, in_pieces(&bytes, usize::MAX));
        }

        #[test]
        fn escaped_json_has_the_same_value(text in "[\\x00-\\xff]*") {
            let escaped = escape(&serde_json::to_string(&text).unwrap());
            prop_assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), text);
        }
    }
}
