//! Runs one task for each item that the replicated state asks for.

use blixard_engine::Engine;
use blixard_engine_state::{ObjectKind, State};
use futures::StreamExt;
use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;

/// Starts `run` once for each key that appears, and drops it when its key is gone. The keys are computed again only
/// when objects of `kind` have changed. It ends when the engine does.
pub async fn for_each_key<K: Ord + Clone, F: Future<Output = ()>>(
    engine: &Engine,
    kind: ObjectKind,
    keys: impl Fn(&State) -> Vec<K>,
    run: impl Fn(K) -> F,
) -> Result<(), String> {
    let mut changes = engine.coalesced_changes();
    let mut seen = None;
    let mut started: BTreeMap<K, AbortHandle> = BTreeMap::new();
    let mut tasks = FuturesUnordered::new();
    loop {
        changes.mark_seen();
        let state = engine.state();
        let version = state.directory(kind).objects.seq;
        if seen.replace(version) != Some(version) {
            let wanted = keys(&state);
            started.extract_if(.., |key, _| !wanted.contains(key)).for_each(|(_, task)| task.abort());
            for key in wanted {
                started.entry(key).or_insert_with_key(|key| {
                    let (task, handle) = abortable(run(key.clone()));
                    tasks.push(task);
                    handle
                });
            }
        }
        drop(state);
        tokio::select! {
            biased;
            Some(_ended) = tasks.next() => {}
            changed = changes.changed() => changed?,
        }
    }
}
