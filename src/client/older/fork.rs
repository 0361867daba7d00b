//! The verb `fork`, through `vms/new`.

use super::request::Request;
use crate::{Cluster, Error, view};
use blixard_text::attrs::quote;
use futures::future::join_all;
use std::time::Duration;

/// A node that is down deletes its forks when it is back.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn create(cluster: &Cluster, source: &str, requests: &[Request]) -> Result<Vec<view::Vm>, Error> {
    let mut lines = String::new();
    for request in requests {
        let snapshot = format!("{source}/{}", request.value("snapshot").unwrap_or_default());
        lines += &request.rewrite(&format!("fork={}", quote(&snapshot)), &["snapshot"]);
    }
    let mut forks = Vec::new();
    for number in cluster.create("vms", &lines).await?.lines() {
        forks.push(cluster.vm(number).view().await?);
    }
    Ok(forks)
}

pub(super) async fn wait(cluster: &Cluster, forks: &[view::Vm], requests: &[Request]) -> Result<(), Error> {
    for fork in forks {
        if let Err(error) = cluster.vm(fork.id).ready().await {
            roll_back(cluster, forks, requests).await;
            return Err(error);
        }
    }
    Ok(())
}

async fn roll_back(cluster: &Cluster, forks: &[view::Vm], requests: &[Request]) {
    let mut deletions = Vec::new();
    for (fork, request) in forks.iter().zip(requests) {
        // With `id=`, the fork may be that of an earlier call.
        if !request.has_any(&["id"]) {
            deletions.push(async move { cluster.vm(fork.id).discard_fork(fork).await });
        }
    }
    let _best_effort = tokio::time::timeout(DELETE_TIMEOUT, join_all(deletions)).await;
}
