//! The links between documents lead somewhere, and so do those in errors, alerts and comments.

use std::fs;
use std::path::{Path, PathBuf};

const ROOTS: &str =
    "README.md CHANGELOG.md CONTRIBUTING.md SECURITY.md docs deploy jepsen src crates";

/// The text files below [`ROOTS`], with their contents.
fn files() -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    let mut paths: Vec<PathBuf> = ROOTS.split(' ').map(PathBuf::from).collect();
    while let Some(path) = paths.pop() {
        if let Ok(entries) = fs::read_dir(&path) {
            paths.extend(entries.map(|entry| entry.expect("the entry is readable").path()));
        } else if let Ok(text) = fs::read_to_string(&path) {
            files.push((path, text));
        }
    }
    files
}

/// A page without its blocks of code.
fn prose(page: &str) -> String {
    page.split("```").step_by(2).collect()
}

/// The anchor that GitHub gives a heading: `` `CLIENT PAUSE` `` has `client-pause`.
fn anchor(heading: &str) -> String {
    let is_kept = |letter: &char| letter.is_alphanumeric() || "-_ ".contains(*letter);
    heading.chars().filter(is_kept).collect::<String>().to_lowercase().replace(' ', "-")
}

fn has_section(page: &Path, wanted: &str) -> bool {
    let text = prose(&fs::read_to_string(page).unwrap_or_default());
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    headings.any(|line| anchor(line.trim_start_matches('#').trim()) == wanted)
}

/// The targets of the page's links that don't exist.
fn broken_links(path: &Path, text: &str) -> Vec<String> {
    let mut broken = Vec::new();
    for rest in prose(text).split("](").skip(1) {
        let target = rest.split(')').next().unwrap_or_default();
        if target.contains("://") {
            continue;
        }

        let (file, section) = target.split_once('#').unwrap_or((target, ""));
        let file = if file.is_empty() { path.to_owned() } else { path.with_file_name(file) };
        if !file.exists() || (!section.is_empty() && !has_section(&file, section)) {
            broken.push(target.to_owned());
        }
    }
    broken
}

/// The same for references in a message, such as `see "Clocks" in docs/troubleshoot.md`.
fn broken_references(text: &str) -> Vec<String> {
    // A message may continue on the next line.
    let text = text.replace('\\', "").split_whitespace().collect::<Vec<_>>().join(" ");

    let mut broken = Vec::new();
    for (at, _) in text.match_indices("docs/") {
        let is_in_path = |letter: char| letter.is_ascii_alphanumeric() || "/-_.".contains(letter);
        let page = text[at..].split(|letter| !is_in_path(letter)).next().unwrap_or_default();
        let page = Path::new(page.trim_end_matches('.'));
        if page.extension().is_none_or(|extension| extension != "md") {
            continue;
        }

        let quoted = text[..at].trim_end_matches('`').strip_suffix("\" in ");
        let heading = quoted.and_then(|before| before.rsplit('"').next());
        if !page.exists() || heading.is_some_and(|heading| !has_section(page, &anchor(heading))) {
            broken.push(format!("{} {}", page.display(), heading.unwrap_or_default()));
        }
    }
    broken
}

#[test]
fn every_link_leads_to_a_file_and_its_section() {
    let mut faults = Vec::new();
    for (path, text) in files() {
        let is_page = path.extension().is_some_and(|extension| extension == "md");
        let broken = if is_page { broken_links(&path, &text) } else { broken_references(&text) };
        faults.extend(broken.iter().map(|target| format!("{}: {target}", path.display())));
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

#[test]
fn a_broken_link_is_found() {
    let links = "[a](../README.md#run-it), [b](../README.md#walk-it), [c](gone.md) and [d](#gone)";
    let broken = broken_links(Path::new("docs/tour.md"), links);
    assert_eq!(broken, ["../README.md#walk-it", "gone.md", "#gone"]);

    let message = "see \\\"Build for \\\n production\\\" in docs/deploy.md, docs/gone.md.";
    assert_eq!(broken_references(message), ["docs/gone.md "]);
    assert_eq!(broken_references("\"Gone\" in docs/deploy.md"), ["docs/deploy.md Gone"]);
}
