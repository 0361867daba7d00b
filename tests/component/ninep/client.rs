//! Blixard's 9P client against its own server.

use super::fixture::TestServer;
use super::toy_tree::{MANY_COUNT, README, big};
use crate::support::wait::{TEST_TIMEOUT, wait_for};
use blixard::ninep::client::{Client, ClientError, Follow, is_directory};
use blixard::ninep::linux::open;
use std::sync::atomic::Ordering;

#[tokio::test]
async fn reads_lists_and_stats_over_both_transports() {
    let server = TestServer::start();
    for dial in [server.unix(), server.tcp.clone()] {
        let client = Client::connect(&dial).await.unwrap();
        assert_eq!(client.read_all("README").await.unwrap(), README);
        assert_eq!(client.read_all("/big").await.unwrap(), big());
        let names: Vec<_> = client.list("many").await.unwrap().into_iter().map(|e| e.name).collect();
        assert_eq!(names, (0..MANY_COUNT).map(|n| n.to_string()).collect::<Vec<_>>());
        let stat = client.stat("big", Follow::Last).await.unwrap();
        assert_eq!((stat.size, stat.uid, stat.gid, stat.mode), (100_000, 42, 43, 0o100_444));
        assert!(is_directory(&client.stat("/", Follow::Last).await.unwrap()));
    }
}

#[tokio::test]
async fn links_are_followed() {
    let server = TestServer::start();
    let client = Client::connect(&server.unix()).await.unwrap();
    assert_eq!(client.read_all("link/sub/leaf").await.unwrap(), b"leaf\n");
    assert_eq!(client.read_all("link/up").await.unwrap(), README);
    assert_eq!(client.readlink("dir/up").await.unwrap(), "../README");
    assert!(is_directory(&client.stat("link", Follow::Last).await.unwrap()));
    assert!(!is_directory(&client.stat("link", Follow::NotLast).await.unwrap()));
    // More names than one Twalk holds.
    let deep = format!("dir/{}sub/leaf", "sub/../".repeat(20));
    assert_eq!(client.read_all(&deep).await.unwrap(), b"leaf\n");
    let gone = client.read_all(&format!("dir/{}nowhere/leaf", "sub/../".repeat(20))).await.unwrap_err();
    assert_eq!(gone.to_string(), "No such file or directory");
    assert_eq!(client.read_all(&("dir/../".repeat(20) + "README")).await.unwrap(), README);
}

#[tokio::test]
async fn single_round_trip_read_returns_the_data_and_clunks() {
    let server = TestServer::start();
    let client = Client::connect(&server.unix()).await.unwrap();
    let deep = "dir/../".repeat(20) + "README";
    for path in ["README", "dir/up", "link/up", &deep] {
        assert_eq!(client.read_first(path).await.unwrap(), README, "{path}");
    }
    for (path, errno) in [("nowhere", 2), ("dir/nowhere", 2), ("secret", 13)] {
        let refused = client.read_first(path).await.unwrap_err();
        assert!(matches!(refused, ClientError::Refused { errno: actual } if actual == errno), "{path}: {refused}");
    }
    let (open, waiting) = (|| server.toy.open.load(Ordering::SeqCst), || server.toy.waiting.load(Ordering::SeqCst));
    let eventually = async |condition: &dyn Fn() -> bool| {
        let seen = async {
            while !condition() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, seen).await.unwrap();
    };
    let is_blocked = || waiting() == 1;
    tokio::select! {
        read = client.read_first("block") => panic!("{read:?}"),
        () = eventually(&is_blocked) => {}
    }
    eventually(&|| (open(), waiting()) == (0, 0)).await;
    // The Tclunk is sent even though no later request follows.
    assert_eq!(client.read_first("echo").await.unwrap(), "");
    eventually(&|| open() == 0).await;
}

#[tokio::test]
async fn writes_and_refusals() {
    let server = TestServer::start();
    let client = Client::connect(&server.unix()).await.unwrap();
    let ctl = client.open("ctl", open::WRITE_ONLY).await.unwrap();
    ctl.write(0, b"ok\n").await.unwrap();
    let refused = ctl.write(0, b"strat\n").await.unwrap_err();
    assert!(matches!(refused, ClientError::Refused { errno: 22 }), "{refused}");
    assert_eq!(client.read_all("err").await.unwrap(), b"invalid command 'strat': only ok is known\n");
    let echo = client.open("echo", open::READ_WRITE).await.unwrap();
    echo.write(0, b"there and back").await.unwrap();
    assert_eq!(echo.read_all().await.unwrap(), b"there and back");
    assert!(matches!(client.remove("README").await, Err(ClientError::Refused { errno: 1 })));
    client.remove("dir/sub").await.unwrap();
    assert!(matches!(client.open("secret", open::READ_ONLY).await, Err(ClientError::Refused { errno: 13 })));
}

#[tokio::test]
async fn dropping_cancels_a_read_and_closes_a_file() {
    let server = TestServer::start();
    let client = Client::connect(&server.unix()).await.unwrap();
    let waiting = || server.toy.waiting.load(Ordering::SeqCst);
    let open = || server.toy.open.load(Ordering::SeqCst);
    let block = client.open("block", open::READ_ONLY).await.unwrap();
    let mut read = Box::pin(block.read(0));
    assert!(futures::poll!(&mut read).is_pending());
    let blocked = async {
        while waiting() == 0 {
            tokio::task::yield_now().await
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, blocked).await.unwrap();
    // The blocked read does not delay other requests.
    assert_eq!(client.read_all("README").await.unwrap(), README);
    drop(read);
    // The reply to a later request arrives after the flush has been handled.
    assert_eq!(client.read_all("README").await.unwrap(), README);
    assert_eq!(waiting(), 0);
    drop(block);
    assert_eq!(client.read_all("README").await.unwrap(), README);
    tokio::task::spawn_blocking({
        let toy = server.toy.clone();
        move || wait_for("the files to close", || toy.open.load(Ordering::SeqCst) == 0)
    })
    .await
    .unwrap();
    assert_eq!(open(), 0);
}

#[tokio::test]
async fn resumable_read_loses_no_data_when_dropped() {
    let server = TestServer::start();
    let client = Client::connect(&server.unix()).await.unwrap();
    let waiting = || server.toy.waiting.load(Ordering::SeqCst);
    let block = client.open("block", open::READ_ONLY).await.unwrap();
    let mut read = Box::pin(block.read_stream(0, 100, None));
    assert!(futures::poll!(&mut read).is_pending());
    drop(read);
    let blocked = async {
        while waiting() == 0 {
            tokio::task::yield_now().await
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, blocked).await.unwrap();
    server.toy.release();
    let (some, more) = (block.read_stream(0, 3, None).await.unwrap(), block.read_stream(0, 100, None).await.unwrap());
    assert_eq!([&some[..], &more[..]].concat(), b"released\n");
    // An abandoned read is cancelled when the file is closed.
    let mut read = Box::pin(block.read_stream(0, 100, None));
    assert!(futures::poll!(&mut read).is_pending());
    drop(read);
    drop(block);
    assert_eq!(client.read_all("README").await.unwrap(), README);
    assert_eq!(waiting(), 0);
}

#[tokio::test]
async fn thousands_of_concurrent_reads_succeed() {
    let server = TestServer::start();
    let client = Client::connect(&server.unix()).await.unwrap();
    let reads = (0..3000).map(|n| {
        let client = &client;
        async move { (n, client.read_all(&format!("many/{n}")).await.unwrap()) }
    });
    for (n, text) in futures::future::join_all(reads).await {
        assert_eq!(text, format!("{n}\n").as_bytes());
    }
}

#[tokio::test]
async fn server_shutdown_fails_pending_and_later_requests() {
    let mut server = TestServer::start();
    let client = Client::connect(&server.unix()).await.unwrap();
    let block = client.open("block", open::READ_ONLY).await.unwrap();
    let reading = async { block.read(0).await };
    let stopping = tokio::task::spawn_blocking({
        let toy = server.toy.clone();
        move || {
            wait_for("the read to block", || toy.waiting.load(Ordering::SeqCst) == 1);
            server.stop();
            server.unix()
        }
    });
    let (read, dial) = tokio::join!(reading, stopping);
    assert!(matches!(read, Err(ClientError::Lost(_))), "{read:?}");
    assert!(matches!(client.read_all("README").await, Err(ClientError::Closed(_))));
    let again = Client::connect(&dial.unwrap()).await.err().unwrap().to_string();
    assert!(again.starts_with("no server answers at unix!"), "{again}");
}
