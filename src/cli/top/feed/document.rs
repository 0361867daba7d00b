//! Keeps the open file of a VM, a node or a job current.

use super::session::{Session, until};
use crate::top::model::cluster::{Cluster, Document};
use crate::top::model::row::Row;
use crate::top::model::view::Page;
use blixard_ninep::client::ClientError;
use blixard_ninep::linux::open;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Parts of a status change without an event, such as the progress of a migration.
const REREAD_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two reads of a log, which can be a megabyte long.
const LOG_GAP: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);

pub async fn follow(session: &Session<'_>) -> Infallible {
    loop {
        let page = session.focus.borrow().page.clone();
        let closed = until(session.focus, |focus| focus.page != page);
        match &page {
            None => closed.await,
            Some(page) => tokio::select! {
                () = closed => session.cluster.send_modify(|cluster| cluster.document = Document::default()),
                never = follow_page(session, page) => return never,
            },
        }
    }
}

async fn follow_page(session: &Session<'_>, page: &Page) -> Infallible {
    let path = &page.path();
    let row = |cluster: &Cluster| cluster.row(page.target.kind, page.target.id).cloned();
    let attempt = |row: Option<Row>| Some(row?.job()?.attempt.max(1));
    loop {
        let before = row(&session.cluster.borrow());
        let changed = || until(session.cluster, |cluster| row(cluster) != before);
        let show_until_outdated = async {
            match page.file {
                "out" | "err" => {
                    show_stream(session, path).await?;
                    until(session.cluster, |cluster| attempt(row(cluster)) != attempt(before.clone())).await;
                }
                "log" if before.as_ref().is_some_and(Row::is_active) => show_growing_log(session, page).await?,
                "log" => {
                    show(session, path).await?;
                    changed().await;
                }
                _ => {
                    show(session, path).await?;
                    let _ = timeout(REREAD_INTERVAL, changed()).await;
                }
            }
            Ok(())
        };
        if let Err(error) = session.explained(path, show_until_outdated).await {
            let document = Document { error: Some(format!("{path}: {error}")), ..Document::new(path, b"") };
            session.cluster.send_modify(|cluster| cluster.document = document);
            let _ = timeout(RETRY_DELAY, changed()).await;
        }
    }
}

async fn show(session: &Session<'_>, path: &str) -> Result<(), ClientError> {
    let bytes = session.client.read_all(path).await?;
    session.cluster.send_modify(|cluster| cluster.document = Document::new(path, &bytes));
    Ok(())
}

async fn show_stream(session: &Session<'_>, path: &str) -> Result<(), ClientError> {
    let file = session.client.open(path, open::READ_ONLY).await?;
    session.cluster.send_modify(|cluster| cluster.document = Document::new(path, b""));
    loop {
        let chunk = file.read(0).await?;
        if chunk.is_empty() {
            return Ok(());
        }
        session.cluster.send_modify(|cluster| cluster.document.append(&chunk));
    }
}

/// Reads the log again whenever the console has output, until the console closes.
async fn show_growing_log(session: &Session<'_>, page: &Page) -> Result<(), ClientError> {
    let path = page.path();
    show(session, &path).await?;
    let console = session.client.open(&format!("{}/console", page.target.directory), open::READ_ONLY).await?;
    loop {
        let has_output = async { Ok(console.read(0).await.is_ok_and(|output| !output.is_empty())) };
        let reread = async {
            sleep(LOG_GAP).await;
            show(session, &path).await
        };
        if let (false, ()) = tokio::try_join!(has_output, reread)? {
            return Ok(());
        }
    }
}
