//! Every rule for a warning has an example that triggers it, and a near miss that does not.

mod agents;
mod losses;
mod mechanism;
mod replies;
mod scene;
mod standing;

use blixard::api::report::{LOSS_PREFIX, NOTE_PREFIX};
use blixard::risks::{LOSSES, RISKS};
use scene::Scene;
use std::collections::BTreeSet;

/// The three scripts are in the syntax of [`Scene::play`]. The trigger and the near miss each follow the setup, in a
/// cluster of their own. For a loss, their last step is the write that has it or lacks it.
struct Example {
    rule: &'static str,
    /// A part of the message that no other rule has.
    says: &'static str,
    setup: &'static str,
    trigger: &'static str,
    near_miss: &'static str,
}

const fn example(rule: &'static str, says: &'static str, [setup, trigger, near_miss]: [&'static str; 3]) -> Example {
    Example { rule, says, setup, trigger, near_miss }
}

/// Runs all examples, so that one run shows every failure.
async fn check_all(examples: &'static [Example]) {
    let mut failed = Vec::new();
    for example in examples {
        if tokio::spawn(check(example)).await.is_err() {
            failed.push(example.rule);
        }
    }
    assert!(failed.is_empty(), "these examples have failed: {failed:?}");
}

async fn check(example: &'static Example) {
    match LOSSES.iter().find(|loss| loss.name == example.rule) {
        Some(loss) => check_loss(example, loss.asks).await,
        None => check_risk(example).await,
    }
}

async fn check_risk(&Example { rule, says, setup, trigger, near_miss }: &Example) {
    for (script, is_expected) in [(trigger, true), (near_miss, false)] {
        let mut scene = Scene::after(setup).await;
        assert_eq!(scene.risk(rule).await, None, "{rule}: the setup has it already");
        scene.play(script).await;
        let found = scene.risk(rule).await;
        assert_eq!(found.is_some(), is_expected, "{rule}: after '{script}': {found:?}");
        assert!(found.as_ref().is_none_or(|line| line.contains(says)), "{rule}: {found:?}");
    }
}

async fn check_loss(&Example { rule, says, setup, trigger, near_miss }: &Example, asks: bool) {
    for (script, is_expected) in [(trigger, true), (near_miss, false)] {
        let mut scene = Scene::after(setup).await;
        let (earlier, write) = script.rsplit_once(';').unwrap_or(("", script));
        scene.play(earlier).await;
        let preview = scene.preview_and_write(write.trim()).await;
        let found = Vec::from_iter(preview.iter().filter(|line| line.contains(says)));
        assert_eq!(found.len(), usize::from(is_expected), "{rule}: for '{write}': {preview:#?}");
        let prefixes = if asks { ["loss ", LOSS_PREFIX] } else { ["warning ", NOTE_PREFIX] };
        assert!(found.iter().all(|line| prefixes.iter().any(|prefix| line.starts_with(prefix))), "{rule}: {found:?}");
    }
}

#[test]
fn the_rules_and_the_examples_match() {
    let tables = [
        (Vec::from_iter(RISKS.iter().map(|risk| risk.name)), standing::ALL),
        (Vec::from_iter(LOSSES.iter().map(|loss| loss.name)), losses::ALL),
    ];
    let mut seen = BTreeSet::new();
    for (rules, groups) in tables {
        let examples = Vec::from_iter(groups.iter().copied().flatten());
        for rule in &rules {
            assert!(seen.insert(*rule), "two rules have the name {rule}");
            assert!(examples.iter().any(|example| example.rule == *rule), "{rule} has no example");
        }
        for Example { rule, says, trigger, near_miss, .. } in examples {
            assert!(rules.contains(rule), "the example {rule} has no rule in its table");
            assert!(![says, trigger, near_miss].contains(&&""), "the example {rule} is incomplete");
        }
    }
}
