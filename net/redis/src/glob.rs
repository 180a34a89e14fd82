//! Patterns of key names: `*`, `?`, `[a-z]`, `[^a]`, `\` before a character that stands for itself.
//!
//! Invariant: takes at most the product of both lengths: after a mismatch only the last star is tried again.

/// Whether the text has the pattern's form.
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut at, mut from) = (0, 0);
    // After the last star: the pattern from there on, and where its text began.
    let mut star: Option<(usize, usize)> = None;
    while from < text.len() {
        if pattern.get(at) == Some(&b'*') {
            star = Some((at + 1, from));
            at += 1;
            continue;
        }
        match one(&pattern[at..], text[from]) {
            Some(used) => {
                at += used;
                from += 1;
            }
            None => {
                let Some((after, begin)) = star else { return false };
                star = Some((after, begin + 1));
                (at, from) = (after, begin + 1);
            }
        }
    }
    pattern[at..].iter().all(|byte| *byte == b'*')
}

/// The length of the pattern's first element, if it has this byte.
fn one(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [] => None,
        [b'?', ..] => Some(1),
        [b'\\', escaped, ..] => (*escaped == byte).then_some(2),
        [b'[', set @ ..] => {
            let (is_not, mut at) = match set {
                [b'^', ..] => (true, 1),
                _ => (false, 0),
            };
            let mut is_in = false;
            loop {
                match &set[at.min(set.len())..] {
                    // An open bracket without its end reaches to the end of the pattern.
                    [] => break,
                    [b']', ..] => {
                        at += 1;
                        break;
                    }
                    [b'\\', escaped, ..] => {
                        is_in |= *escaped == byte;
                        at += 2;
                    }
                    [first, b'-', last, ..] => {
                        is_in |= (*first.min(last)..=*first.max(last)).contains(&byte);
                        at += 3;
                    }
                    [single, ..] => {
                        is_in |= *single == byte;
                        at += 1;
                    }
                }
            }
            (is_in != is_not).then_some(1 + at)
        }
        [single, ..] => (*single == byte).then_some(1),
    }
}
