//! The rules for the manual: its length, and the anchors of its links.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::{assert_none, files, root};

/// Meet the limit by leaving things out or stating them once, never by compressing sentences.
#[test]
fn guides_stay_within_their_word_limit() {
    let pages = files("md");
    let for_users = ["docs/concepts/", "docs/using/", "docs/operating/"];
    let counted = pages.iter().filter(|page| page.is_in(&for_users));
    let words: usize = counted.map(|page| page.text.split_whitespace().count()).sum();
    assert!(words > 0, "the pages are somewhere else");
    assert!(words <= 50_000, "the guides contain {words} words, but the limit is 50,000");
}

#[test]
fn markdown_links_point_to_existing_headings() {
    let (root, pages) = (root(), files("md"));
    let absolute = |path: &Path| root.join(path).canonicalize().ok();
    let anchors: BTreeMap<_, _> = pages
        .iter()
        .map(|page| (absolute(Path::new(&page.path)), anchors_of(&page.text)))
        .collect();
    let (mut found, mut count) = (Vec::new(), 0);
    for page in &pages {
        let path = Path::new(&page.path);
        for link in page.text.split("](").skip(1) {
            let link = link.split([')', ' ']).next().unwrap();
            let Some((file, anchor)) = link.split_once('#') else { continue };
            let target = if file.is_empty() { path.to_owned() } else { path.with_file_name(file) };
            // Other targets are URLs, source files, or missing files, which another test reports.
            if let Some(anchors) = anchors.get(&absolute(&target)) {
                count += 1;
                if !anchors.contains(anchor) {
                    found.push(format!("{}: {link}", page.path));
                }
            }
        }
    }
    assert!(count > 50, "the pages are somewhere else");
    assert_none("links to headings that do not exist", &found);
}

/// The anchors that GitHub gives the headings of a page.
fn anchors_of(page: &str) -> BTreeSet<String> {
    let (mut anchors, mut is_code) = (BTreeSet::new(), false);
    for line in page.lines() {
        is_code ^= line.trim_start().starts_with("```");
        let heading =
            line.strip_prefix('#').and_then(|it| it.trim_start_matches('#').strip_prefix(' '));
        let Some(slug) = heading.filter(|_| !is_code).map(slug_of) else { continue };
        let (mut anchor, mut repeats) = (slug.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

fn slug_of(heading: &str) -> String {
    // Only the text of a link counts.
    let mut parts = heading.trim().split("](");
    let first = parts.next().unwrap().to_owned();
    let text = parts.fold(first, |text, part| text + part.split_once(')').map_or(part, |it| it.1));
    let is_kept = |c: &char| c.is_alphanumeric() || "-_ ".contains(*c);
    text.to_lowercase().chars().filter(is_kept).collect::<String>().replace(' ', "-")
}

#[test]
fn anchors_follow_the_rules_of_github() {
    let page = "# `as_of` & I/O\n```sh\n# comment\n```\n## Go 1.2\n### Go 1.2\n## See [the ring](a.md)\n#7";
    let expected = ["as_of--io", "go-12", "go-12-1", "see-the-ring"];
    assert_eq!(anchors_of(page), expected.map(str::to_owned).into());
}
