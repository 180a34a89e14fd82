//! Wraps help texts at the width of the terminal.
//!
//! Invariant: examples are never wrapped, so they can be copied.

/// Maximum width of a help text, in columns.
const WIDTH_MAX: usize = 100;
/// Minimum width of a help text, in columns.
const WIDTH_MIN: usize = 40;
/// Indentation of a description that does not fit beside its option.
const DESCRIPTION_INDENT: usize = 10;

/// The width of a help text on stdout, in columns.
#[must_use]
pub fn stdout_width() -> usize {
    width(&console::Term::stdout())
}

/// The width of a help text on stderr, in columns.
#[must_use]
pub fn stderr_width() -> usize {
    width(&console::Term::stderr())
}

fn width(terminal: &console::Term) -> usize {
    let columns = terminal.size_checked().map(|(_, columns)| usize::from(columns));
    columns.unwrap_or(WIDTH_MAX).clamp(WIDTH_MIN, WIDTH_MAX)
}

/// Wraps the lines of a help text. A description continues in the column in which it starts.
#[must_use]
pub fn wrap(text: &str, width: usize) -> String {
    let mut wrapped = String::new();
    let mut is_example = false;
    for line in text.lines().map(str::trim_end) {
        is_example = line.starts_with("Example") || (is_example && line.starts_with(' '));
        if is_example || line.chars().count() <= width {
            wrapped.push_str(line);
            wrapped.push('\n');
            continue;
        }
        // Two spaces separate an option or a command from its description.
        let content = line.trim_start();
        let description = content.split_once("  ").map_or(content, |(_, rest)| rest.trim_start());
        let mut prefix = line[..line.len() - description.len()].to_owned();
        if prefix.len() > width / 2 {
            if description != content {
                wrapped.push_str(prefix.trim_end());
                wrapped.push('\n');
            }
            prefix = " ".repeat(DESCRIPTION_INDENT);
        }
        wrapped.push_str(&fill(&prefix, &" ".repeat(prefix.len()), description, width));
    }
    wrapped
}

/// Breaks a paragraph into lines. The first line starts with `first`, and the others with `indent`.
#[must_use]
pub fn fill(first: &str, indent: &str, paragraph: &str, width: usize) -> String {
    let mut words = paragraph.split_whitespace();
    let mut line = format!("{first}{}", words.next().unwrap_or_default());
    let mut lines = String::new();
    for word in words {
        if line.chars().count() + 1 + word.chars().count() > width {
            lines.push_str(&line);
            lines.push('\n');
            indent.clone_into(&mut line);
        } else {
            line.push(' ');
        }
        line.push_str(word);
    }
    lines + &line + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptions_wrap_in_their_column_and_examples_do_not_wrap() {
        assert_eq!(wrap("  put  Store a value now", 20), "  put  Store a value\n       now\n");
        assert_eq!(wrap("  --a-long-option  Do it", 20), "  --a-long-option\n          Do it\n");
        let example = "Example:\n  annulus put greeting hello\n";
        assert_eq!(wrap(example, 20), example);
    }
}
