//! Golden tests of the stored layouts: every name, position and type of every variant and field.
//!
//! Each release lists its additions in `named.txt` and `positional.txt`. With `BLIXARD_RECORD` set, the lists of the
//! current rules are written instead of compared; tests/releases/record does that.

use crate::support::releases::Release;
use crate::tracer::{Mode, sample, samples};
use blixard::engine::state::rules::RULES_POSITIONAL;
use blixard::engine::state::{Command, Entry, Event, QueueChanges, QueueVerb, Reply, SettingsChanges, State};
use blixard::text::Code;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;

type Lines = BTreeSet<String>;

fn layout<T: DeserializeOwned>(root: &str, mode: &Mode) -> Lines {
    samples::<T>(root, mode).into_iter().flat_map(|(_, trace)| trace.lines).collect()
}

/// The layout lines of older releases. Checks that none is missing from `today`.
fn released(file: &str, first: Release, today: &Lines) -> Lines {
    let older = Release::all().filter(|release| release.0 >= first.0 && *release != Release::CURRENT);
    let released: Lines = older.flat_map(|release| release.lines(file)).collect();
    let lost: Vec<_> = released.difference(today).collect();
    assert!(lost.is_empty(), "released data would become unreadable; removed, renamed, moved or retyped: {lost:#?}");
    released
}

/// Compares the additions of the current rules with their golden file.
fn check_additions(file: &str, additions: &Lines) {
    if std::env::var_os("BLIXARD_RECORD").is_some() {
        let text: String = additions.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(Release::CURRENT.path(file), text).unwrap();
    }
    let golden = Release::CURRENT.lines(file);
    let (lost, new): (Vec<_>, Vec<_>) =
        (golden.difference(additions).collect(), additions.difference(&golden).collect());
    assert!(
        lost.is_empty() && new.is_empty(),
        "the stored layout changed; see 'Changing stored data' in CONTRIBUTING.md\nmissing: {lost:#?}\nnew: {new:#?}"
    );
}

/// True if the line is part of a variant that none of the released lines has.
fn is_in_new_variant(line: &str, released: &Lines) -> bool {
    let mut variants = line.match_indices('>').map(|(end, _)| &line[..=end]);
    variants.any(|variant| !released.iter().any(|line| line.starts_with(variant)))
}

/// The entry with a command that makes its encoding the named one.
fn named(mut entry: Entry) -> Entry {
    entry.commands.push(Command::SettingsSet { changes: SettingsChanges::default() });
    entry
}

/// Entry formats 15 and 16 and state format 22; also histories, key hashes and decision digests under all rules.
#[test]
fn positional_layouts_are_frozen() {
    let mode = &Mode::Positional;
    let frozen_roots = [layout::<Entry>("entry", mode), layout::<State>("state", mode)];
    let growing_roots = [layout::<Event>("event", mode), layout::<Reply>("reply", mode), layout::<Code>("errno", mode)];
    let today: Lines = frozen_roots.iter().chain(&growing_roots).flatten().cloned().collect();
    let released = released("positional.txt", Release::FIRST, &today);
    let inserted: Vec<_> = today.difference(&released).filter(|line| !is_in_new_variant(line, &released)).collect();
    assert!(inserted.is_empty(), "these fields take a released position; see CONTRIBUTING.md: {inserted:#?}");
    let additions = growing_roots.into_iter().flatten().filter(|line| !released.contains(line)).collect();
    check_additions("positional.txt", &additions);
}

/// Entry formats from 17 on and state format 23.
#[test]
fn named_layouts_change_only_with_the_rules() {
    let today = &layout::<Entry>("entry", &Mode::Named) | &layout::<State>("state", &Mode::Named);
    let ambiguous: Vec<_> = today.iter().filter(|line| line.contains("??")).collect();
    assert!(ambiguous.is_empty(), "Some(None) would be read as None; use `nested_option`: {ambiguous:#?}");
    let released = released("named.txt", Release::SECOND, &today);
    check_additions("named.txt", &(&today - &released));
}

#[test]
fn every_variant_and_field_survives_the_named_encoding() {
    for (entry, _) in samples::<Entry>("entry", &Mode::Named) {
        let entry = named(entry);
        assert_eq!(Entry::decode(&entry.encode()), Ok(entry));
    }
    for (state, _) in samples::<State>("state", &Mode::Named) {
        assert_eq!(State::decode(&state.encode()), Ok(state));
    }
}

#[test]
fn removing_a_queue_limit_survives_both_encodings() {
    let changes = QueueChanges { running_max: Some(None), per_second: Some(Some(3)), ..QueueChanges::default() };
    let commands = vec![Command::Queue { name: "ci".to_owned(), verb: QueueVerb::Set(changes) }];
    let entry = Entry { commands, ..sample("entry", Mode::Positional, Default::default()).0 };
    for entry in [entry.clone(), named(entry)] {
        assert_eq!(Entry::decode(&entry.encode()), Ok(entry));
    }
}

#[test]
fn an_entry_that_claims_a_huge_collection_is_damaged() {
    let entry = named(sample("entry", Mode::Positional, Default::default()).0);
    let bytes = entry.encode();
    for length in 1..bytes.len() {
        // MessagePack for an array of 2^32 - 1 elements.
        Entry::decode(&[&bytes[..length], &[0xdd, 0xff, 0xff, 0xff, 0xff]].concat()).unwrap_err();
    }
}

/// Otherwise a node of the first release would be sent an entry that it cannot read, or an attribute would be lost.
#[test]
fn since_covers_every_added_variant_and_field() {
    let released = Release::FIRST.lines("positional.txt");
    let mut added_fields = 0;
    for (entry, trace) in samples::<Entry>("entry", &Mode::Positional) {
        let is_old = trace.lines.iter().all(|line| released.contains(line));
        assert_eq!(entry.format() <= RULES_POSITIONAL, is_old, "{entry:?}");
        assert_eq!(Entry::decode(&entry.encode()).as_ref(), Ok(&entry));
        for field in trace.added_fields {
            let (grown, _) = sample::<Entry>("entry", Mode::OneAddedField(field.clone()), trace.choices.clone());
            assert!(grown != entry && grown.format() > RULES_POSITIONAL, "since() ignores {field}");
            added_fields += 1;
        }
    }
    assert!(added_fields > 0);
}
