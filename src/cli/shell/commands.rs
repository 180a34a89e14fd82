//! Joins input lines into commands, as a Unix shell does.
//!
//! Invariant: a line inside a quoted value, or after a backslash, never becomes a command of its own.

/// The quote that is open at the end of the collected text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Quote {
    #[default]
    None,
    Single,
    Double,
}

/// The lines of a command that has not ended yet.
#[derive(Debug, Default)]
pub(super) struct PendingCommand {
    text: Vec<u8>,
    quote: Quote,
    is_in_word: bool,
}

impl PendingCommand {
    /// Adds a line without its newline. Returns the command if this line ends it.
    pub(super) fn push(&mut self, line: &[u8]) -> Option<Vec<u8>> {
        self.text.extend_from_slice(line);
        let (mut bytes, mut is_continued) = (line.iter(), false);
        while let Some(byte) = bytes.next() {
            match (self.quote, byte) {
                (Quote::None, b'#') if !self.is_in_word => break,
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
        Some(std::mem::take(self).text)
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
        let found: Vec<_> = text.lines().filter_map(|line| pending.push(line.as_bytes())).collect();
        assert_eq!(found, commands.map(str::as_bytes));
        assert_eq!(pending.size(), 0);
    }
}
