//! Several tasks share the real client, and abandon some of their requests. Each must get its own reply.

use crate::cluster::{Cluster, Setup};
use crate::tree::{Outcome, ledger};
use crate::{random, trace};
use blixard_ninep::MSIZE_MIN;
use blixard_ninep::client::{Client, ClientError, ClientFile};
use blixard_ninep::linux::open::READ_WRITE;
use blixard_text::Code;
use std::sync::Arc;
use tokio::task::spawn;

pub async fn run(setup: Setup) {
    let (cluster, stream) = Cluster::start(setup).await;
    let client = Arc::new(Client::from_stream(stream, MSIZE_MIN).await.unwrap());
    cluster.start_faults();
    let callers = (0..2 + random::below(4)).map(|_| spawn(run_caller(client.clone(), setup)));
    futures::future::try_join_all(callers).await.unwrap();
    cluster.settle().await;
    match client.open("echo", READ_WRITE).await {
        Ok(file) => write(&file).await.unwrap(),
        Err(ClientError::Closed(_)) if setup.faults && !setup.relay => {}
        Err(error) => panic!("the client did not recover: {error}"),
    }
    cluster.finish(client).await;
}

async fn run_caller(client: Arc<Client>, setup: Setup) {
    for _ in 0..4 {
        let result = if random::one_in(4) { use_blocked(&client).await } else { use_echo(&client).await };
        trace(format!("{result:?}"));
        match result {
            Ok(()) => {}
            Err(ClientError::TimedOut(_)) if setup.faults => {}
            Err(ClientError::Refused { .. }) if setup.faults && setup.relay => {}
            Err(ClientError::Lost(reason) | ClientError::Closed(reason)) if setup.faults && !setup.relay => {
                assert!(!reason.is_empty() && !reason.contains("protocol"), "the connection did not drop: {reason:?}");
            }
            Err(error) => panic!("a request failed without a cause: {error:?}"),
        }
    }
}

/// May drop the request at any moment, even when its reply has arrived.
async fn maybe_abandon<T>(request: impl Future<Output = Result<T, ClientError>>) -> Result<Option<T>, ClientError> {
    tokio::select! {
        result = request => result.map(Some),
        () = random::pauses_below(16), if random::one_in(2) => Ok(None),
    }
}

async fn use_echo(client: &Client) -> Result<(), ClientError> {
    let Some(file) = maybe_abandon(client.open("echo", READ_WRITE)).await? else { return Ok(()) };
    for _ in 0..3 {
        maybe_abandon(write(&file)).await?;
        random::pause().await;
        let id = ledger().new_id();
        match maybe_abandon(file.read(id)).await? {
            Some(data) => assert_eq!(*data, id.to_le_bytes(), "read {id} got the reply to another request"),
            None if ledger().served_reads.contains(&id) => trace("abandoned a served read"),
            None => trace("abandoned an unserved read"),
        }
    }
    Ok(())
}

/// Closes a file whose read has timed out or is still blocked.
async fn use_blocked(client: &Client) -> Result<(), ClientError> {
    let file = client.open("blocked", READ_WRITE).await?;
    match maybe_abandon(file.read_stream(0, 8, Some(random::millis_below(5)))).await {
        Err(error @ ClientError::TimedOut(_)) => trace(format!("{error:?}")),
        result => assert_eq!(result?, None, "a blocked read got the reply to another request"),
    }
    Ok(())
}

async fn write(file: &ClientFile) -> Result<(), ClientError> {
    let id = ledger().new_id();
    let result = file.write(id, &id.to_le_bytes()).await;
    let outcome = match &result {
        Ok(()) => Outcome::Acknowledged,
        Err(ClientError::Lost(_) | ClientError::TimedOut(_)) => Outcome::Unknown,
        Err(error) if error.is_refused_with(Code::TimedOut) => Outcome::Unknown,
        Err(_) => Outcome::Refused,
    };
    ledger().outcomes.push((id, outcome));
    result
}
