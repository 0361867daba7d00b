//! Finds dead links: in the manual, and to it from messages, help texts and comments. Also finds the manual's examples
//! that no test runs.

use super::{report, root};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// They hold what was built or fetched, or what an earlier release has printed.
const SKIPPED: [&str; 5] = ["target", "node_modules", "vendor", "releases", ".git"];

#[test]
fn no_link_in_a_page_is_dead() {
    let pages = Vec::from_iter(texts(root()).into_iter().filter(|(path, _)| path.extension() == Some("md".as_ref())));
    assert!(pages.len() > 50, "{} pages", pages.len());
    let mut dead = Vec::new();
    for (path, text) in &pages {
        for rest in text.split("](").skip(1) {
            let target = rest.split(')').next().unwrap();
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            if !target.contains("://") && !exists(&file, anchor) {
                dead.push(format!("{}: {target}", path.display()));
            }
        }
    }
    report(dead);
}

#[test]
fn every_page_that_the_code_names_exists() {
    let is_in_path = |c: char| c.is_ascii_alphanumeric() || "/-.#".contains(c);
    let mut named = Vec::new();
    for (path, text) in texts(root()) {
        for (start, _) in text.match_indices("docs/") {
            let target = text[start..].split(|c| !is_in_path(c)).next().unwrap().trim_end_matches('.');
            if target.contains(".md") {
                named.push((path.clone(), target.to_owned()));
            }
        }
    }
    assert!(named.iter().any(|(path, _)| path.ends_with("operations/disk_job.rs")), "a message names a page");
    named.retain(|(_, target)| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        !exists(&root().join(file), anchor)
    });
    report(named.iter().map(|(path, target)| format!("{}: {target}", path.display())));
}

#[test]
fn the_index_and_the_packages_have_every_page() {
    let docs = root().join("docs");
    let index = std::fs::read_to_string(docs.join("README.md")).unwrap();
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    for (path, _) in texts(&docs).iter().filter(|(path, _)| path.extension() == Some("md".as_ref())) {
        let page = path.strip_prefix(&docs).unwrap();
        assert!(page == Path::new("README.md") || index.contains(&format!("]({})", page.display())), "{page:?}");
        let files = format!("\"{}", Path::new("docs").join(page.with_file_name("*")).display());
        assert_eq!(manifest.matches(&files).count(), 2, "the two packages need {files}");
    }
}

#[test]
fn every_example_is_run_or_listed_with_a_reason() {
    let mut followed = BTreeSet::new();
    for (_, text) in texts(&root().join("tests/transcripts")) {
        let commands = text.lines().filter(|line| line.starts_with("$ "));
        followed.extend(commands.flat_map(|line| line.split([' ', ';', ')'])).map(str::to_owned));
    }
    let lines = include_str!("not-followed.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let listed = BTreeSet::from_iter(lines.map(|line| line.split_once(' ').expect("a reason").0.to_owned()));

    let docs = root().join("docs");
    let mut left = BTreeSet::new();
    for (path, text) in texts(&docs) {
        let page = path.strip_prefix(&docs).unwrap();
        // `the_tutorial_works` runs all of that page.
        if !["internals", "reference", "getting-started.md"].iter().any(|other| page.starts_with(other)) {
            left.extend(sections_with_examples(&text).iter().map(|anchor| format!("{}#{anchor}", page.display())));
        }
    }
    assert!(left.len() > 200, "{} sections", left.len());
    left.retain(|section| !followed.contains(section));
    let unlisted = left.difference(&listed).map(|section| format!("{section}: follow it in a transcript"));
    report(unlisted.chain(listed.difference(&left).map(|section| format!("{section}: remove it from the list"))));
}

/// The anchors of the sections that have an indented block.
fn sections_with_examples(page: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    let mut heading = "";
    let outside_fences = page.split("```").step_by(2);
    for paragraph in outside_fences.flat_map(|text| text.split("\n\n")) {
        if paragraph.starts_with('#') {
            heading = paragraph;
        } else if paragraph.starts_with("    ") {
            anchors.push(anchor_of(heading));
        }
    }
    anchors
}

fn exists(file: &Path, anchor: &str) -> bool {
    if anchor.is_empty() {
        return file.exists();
    }
    let text = std::fs::read_to_string(file).unwrap_or_default();
    text.lines().filter(|line| line.starts_with('#')).any(|heading| anchor_of(heading) == anchor)
}

/// As GitHub derives it.
fn anchor_of(heading: &str) -> String {
    let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    words.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

fn texts(directory: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let file_type = entry.file_type().unwrap();
        if file_type.is_dir() && !SKIPPED.iter().any(|name| entry.file_name() == *name) {
            found.extend(texts(&entry.path()));
        } else if file_type.is_file()
            && let Ok(text) = std::fs::read_to_string(entry.path())
        {
            found.push((entry.path(), text));
        }
    }
    found
}
