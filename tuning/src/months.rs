//! The warning for a duration such as `5M`, which means five months but is usually meant as five minutes.
//!
//! Invariant: only the unit `M` causes the warning, so `5months` is a way to avoid it. Both programs use this module.

/// Whether the text of a duration contains the unit `M`.
#[must_use]
pub fn has_month_letter(text: &str) -> bool {
    text.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit == "M")
}

/// The warning for this value of an option that takes a duration.
#[must_use]
pub fn warning(option: &str, text: &str) -> Option<String> {
    has_month_letter(text).then(|| {
        let [minutes, months] = ["m", "months"].map(|unit| text.replace('M', unit));
        format!(
            "`M` means months in `{text}`, the value of `{option}`; write `{minutes}` for minutes, or \
             `{months}` to avoid this warning"
        )
    })
}
