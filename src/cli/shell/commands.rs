//! Joins input lines into commands, as a Unix shell does.
//!
//! Invariant: a line inside a quoted value, or after a backslash, never becomes a command of its own.

/// The characters that need a backslash in a Unix shell.
const SPECIAL: &[u8] = b" \t'\"\\#$`!*?&;|<>(){}[]~";
/// The characters that are expected next to a quote.
const SEPARATORS: &[u8] = b" \t'\"\\";

/// The quote that is open at the end of the collected text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Quote {
    #[default]
    None,
    Single,
    Double,
}

/// The text of a complete command.
pub(super) struct CommandText {
    pub(super) text: Vec<u8>,
    /// Whether splitting it removes a quote in the middle of a word, or a backslash before a character that needs
    /// none. Such a character is usually data, as in `{"a":1}`, `it's` or `C:\temp`.
    pub(super) loses_characters: bool,
    /// Whether a comment follows the command and has no space after its `#`. Such a comment is usually data, as in
    /// `Issue #42`.
    pub(super) has_doubtful_comment: bool,
}

/// The lines of a command that has not ended yet.
#[derive(Debug, Default)]
pub(super) struct PendingCommand {
    text: Vec<u8>,
    quote: Quote,
    is_in_word: bool,
    /// The last byte was unquoted text, other than the `=` of an option.
    is_after_text: bool,
    /// The current word starts with `-`.
    is_in_option: bool,
    loses_characters: bool,
}

impl PendingCommand {
    /// Adds a line without its newline. Returns the command if this line ends it.
    pub(super) fn push(&mut self, line: &[u8]) -> Option<CommandText> {
        self.text.extend_from_slice(line);
        let (mut bytes, mut is_continued) = (line.iter(), false);
        let mut has_doubtful_comment = false;
        while let Some(byte) = bytes.next() {
            let (is_unquoted, next) = (self.quote == Quote::None, bytes.as_slice().first());
            self.loses_characters |= is_unquoted
                && match byte {
                    b'\'' | b'"' => self.is_after_text,
                    b'\\' => next.is_some_and(|next| !SPECIAL.contains(next)),
                    _ => false,
                };
            let is_closing =
                matches!((self.quote, byte), (Quote::Single, b'\'') | (Quote::Double, b'"'));
            self.loses_characters |=
                is_closing && next.is_some_and(|next| !SEPARATORS.contains(next));
            if is_unquoted && !self.is_in_word {
                self.is_in_option = *byte == b'-';
            }
            self.is_after_text =
                is_unquoted && !SEPARATORS.contains(byte) && !(self.is_in_option && *byte == b'=');
            match (self.quote, byte) {
                (Quote::None, b'#') if !self.is_in_word => {
                    let comment = bytes.as_slice();
                    let command = &self.text[..self.text.len() - comment.len() - 1];
                    has_doubtful_comment = !command.trim_ascii().is_empty()
                        && comment.first().is_some_and(|next| !next.is_ascii_whitespace());
                    break;
                }
                (Quote::None | Quote::Double, b'\\') => is_continued = bytes.next().is_none(),
                (Quote::None, b'\'') => self.quote = Quote::Single,
                (Quote::None, b'"') => self.quote = Quote::Double,
                (Quote::Single, b'\'') | (Quote::Double, b'"') => self.quote = Quote::None,
                _ => {}
            }
            self.is_in_word = !matches!(byte, b' ' | b'\t');
        }
        if is_continued || self.quote != Quote::None {
            self.text.push(b'\n');
            return None;
        }
        let PendingCommand { text, loses_characters, .. } = std::mem::take(self);
        Some(CommandText { text, loses_characters, has_doubtful_comment })
    }

    /// Bytes collected so far.
    pub(super) fn size(&self) -> usize {
        self.text.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_and_escaped_newlines_do_not_end_a_command() {
        let commands = [
            "put a 1",
            "# it's",
            "put b 'x\ndel a\\'",
            "put c \\\n3",
            "put d#' \n'",
            "put e \"\\\"\n\"",
        ];
        let (text, mut pending) = (commands.join("\n"), PendingCommand::default());
        let found = text.lines().filter_map(|line| pending.push(line.as_bytes()));
        let found: Vec<_> = found.map(|command| command.text).collect();
        assert_eq!(found, commands.map(str::as_bytes));
        assert_eq!(pending.size(), 0);
    }

    #[test]
    fn comment_that_looks_like_data_is_detected() {
        let is_doubtful = |text: &str| {
            let mut pending = PendingCommand::default();
            text.lines().find_map(|it| pending.push(it.as_bytes())).unwrap().has_doubtful_comment
        };
        for text in ["put bug Issue #42", "put color\t#fff", "put k 'a\nb' #1"] {
            assert!(is_doubtful(text), "{text}");
        }
        for text in ["#note", "  #note", "get k # see #42", "get k #", "put a#1 '#2'", r"get \#1"] {
            assert!(!is_doubtful(text), "{text}");
        }
    }

    #[test]
    fn quoting_that_looks_like_data_is_detected() {
        let loses =
            |line: &str| PendingCommand::default().push(line.as_bytes()).unwrap().loses_characters;
        for line in [
            r#"put k {"a":1}"#,
            r#"put k "{"a":1}""#,
            r"put k C:\temp",
            "put it's it's",
            r#"put k "a":1"#,
            r#"put k id="7""#,
            r"put k a\.b",
        ] {
            assert!(loses(line), "{line}");
        }
        for line in [
            r#"put k '{"a":1}' --ttl="1h" # it's"#,
            r#"put k {\"a\":1}"#,
            r#"put k "{\"a\":1}""#,
            r#"put C:\\temp "C:\temp""#,
            r#"put 'it'\''s' 'a'"b""#,
        ] {
            assert!(!loses(line), "{line}");
        }
    }
}
