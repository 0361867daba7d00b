//! Job stdin, stdout and stderr.

use super::fixture::{Fixture, MIB, text, with_timeout};
use crate::support::random::Random;
use blixard::engine::adapters::{AdapterError, AttemptOutcome, OutputStream};
use std::time::Duration;

/// Reproducible pseudo-random bytes.
fn noise(count: usize) -> Vec<u8> {
    Random(0).exact_bytes(count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stdout_and_stderr_are_stored_exactly() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("head -c 1M > a; cat > b; cat a & cat b >&2; wait");
    spec.input = true;
    let (a, b) = (noise(MIB as usize), noise(2 * MIB as usize).split_off(MIB as usize - 3));
    let attempt = fixture.start(&spec).await;
    with_timeout(attempt.feed(0, &[&a[..], &b[..]].concat())).await.unwrap();
    with_timeout(attempt.end_input()).await.unwrap();
    // Read both streams while they are being written.
    let (out, err) = tokio::join!(
        fixture.read_output(&spec.run_dir, OutputStream::Out),
        fixture.read_output(&spec.run_dir, OutputStream::Err)
    );
    assert!(out == a && err == b, "{} {}", out.len(), err.len());
    let exit = with_timeout(attempt.ended()).await.unwrap();
    assert_eq!((exit.outcome, exit.out_truncated, exit.err_truncated), (AttemptOutcome::Code(0), false, false));
    assert_eq!((exit.out_bytes, exit.err_bytes), (a.len() as u64, b.len() as u64));
    // Read again after the exit, from an offset.
    let mut output = fixture.adapter().output(&spec.run_dir, OutputStream::Err).await.unwrap();
    assert_eq!(with_timeout(output.read(12_345, 100)).await.unwrap(), b[12_345..12_445]);
    assert_eq!(with_timeout(output.read(b.len() as u64 + 1, 100)).await.unwrap(), "");
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn endless_output_is_truncated() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("yes & yes no >&2; wait");
    spec.output_bytes_max = 100_000;
    // Both streams keep being written after truncation.
    let (exit, out, err) =
        fixture.run_until_timeout(&mut spec, |exit| exit.out_bytes.min(exit.err_bytes) > 200_000).await;
    for (printed, bytes, word) in [(out, exit.out_bytes, "y\n"), (err, exit.err_bytes, "no\n")] {
        assert_eq!(text(&printed[..100_000]), word.repeat(100_000 / word.len() + 1)[..100_000]);
        assert_eq!(text(&printed[100_000..]), format!("\n# cut: {} bytes more\n", bytes - 100_000));
    }
    assert!(exit.out_truncated && exit.err_truncated);
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn output_limit_is_per_stream_and_may_be_zero() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("echo 12345; echo 1234 >&2");
    spec.output_bytes_max = 5;
    let (exit, out, err) = fixture.run(&spec).await;
    assert_eq!((exit.out_truncated, exit.err_truncated, exit.out_bytes, exit.err_bytes), (true, false, 6, 5));
    assert_eq!((text(&out).as_str(), text(&err).as_str()), ("12345\n# cut: 1 bytes more\n", "1234\n"));
    let mut spec = fixture.spec("echo 1");
    spec.output_bytes_max = 0;
    let (exit, out, err) = fixture.run(&spec).await;
    assert_eq!((text(&out).as_str(), text(&err).as_str()), ("\n# cut: 2 bytes more\n", ""));
    assert!(exit.out_truncated);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stdin_is_delivered_exactly_once_and_can_be_closed() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("sha256sum; echo end");
    spec.input = true;
    let attempt = fixture.start(&spec).await;
    let all = noise(3 * MIB as usize + 1);
    let mut accepted = 0;
    for chunk in all.chunks(200_000) {
        // Input that is fed twice is read once.
        with_timeout(attempt.feed(accepted, chunk)).await.unwrap();
        let again = with_timeout(attempt.feed(accepted, chunk)).await.unwrap();
        accepted += chunk.len() as u64;
        assert_eq!(again, accepted);
    }
    let gap = with_timeout(attempt.feed(accepted + 1, b"x")).await.unwrap_err();
    assert_eq!(gap, AdapterError::InputGap(accepted));
    assert_eq!(with_timeout(attempt.input_accepted()).await.unwrap(), accepted);
    with_timeout(attempt.end_input()).await.unwrap();
    with_timeout(attempt.end_input()).await.unwrap();
    let sum = sha256_hex(&all);
    assert_eq!(text(&fixture.read_output(&spec.run_dir, OutputStream::Out).await), format!("{sum}  -\nend\n"));
    assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Code(0));
    assert_eq!(with_timeout(attempt.feed(accepted, b"x")).await.unwrap_err(), AdapterError::Ended);
}

fn sha256_hex(bytes: &[u8]) -> String {
    use sha2::Digest;
    sha2::Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[tokio::test]
async fn feed_blocks_on_a_full_pipe_and_fails_when_stdin_closes() {
    let Some(fixture) = Fixture::new() else { return };
    // On cue, the job reads 10 bytes, closes stdin and keeps running.
    let mut spec = fixture.spec("echo ready; while [ ! -e go ]; do sleep 0.01; done; head -c 10; exec <&-; sleep 60");
    spec.input = true;
    let attempt = fixture.start(&spec).await;
    fixture.expect_stdout(&spec.run_dir, "ready\n").await;
    let fed = noise(500_000);
    let feeding = {
        let (attempt, fed) = (attempt.clone(), fed.clone());
        tokio::spawn(async move { attempt.feed(0, &fed).await })
    };
    // The pipe is full after 64 KiB. Other requests are still answered.
    let full = with_timeout(async {
        loop {
            match attempt.input_accepted().await.unwrap() {
                accepted if accepted >= 65_536 => return accepted,
                _ => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    })
    .await;
    assert_eq!(full, 65_536);
    assert!(!feeding.is_finished());
    let pid = attempt.pid().unwrap();
    std::fs::write(format!("/proc/{pid}/root/work/go"), "").unwrap();
    let closed = with_timeout(feeding).await.unwrap().unwrap_err();
    assert!(matches!(closed, AdapterError::InputClosed(accepted) if accepted >= 65_536), "{closed:?}");
    with_timeout(attempt.cancel(0)).await.unwrap();
    assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Cancelled);
}

#[tokio::test]
async fn stdin_is_empty_without_input() {
    let Some(fixture) = Fixture::new() else { return };
    let spec = fixture.spec("cat; echo read; exec sleep 60");
    let attempt = fixture.start(&spec).await;
    assert_eq!(with_timeout(attempt.feed(0, b"x")).await.unwrap_err(), AdapterError::InputClosed(0));
    assert_eq!(with_timeout(attempt.feed(0, b"")).await.unwrap(), 0);
    fixture.expect_stdout(&spec.run_dir, "read\n").await;
    with_timeout(attempt.cancel(0)).await.unwrap();
    assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Cancelled);
}

#[tokio::test]
async fn new_output_wakes_all_readers() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("while read line; do echo got $line; done");
    spec.input = true;
    let attempt = fixture.start(&spec).await;
    let mut readers = Vec::new();
    for _ in 0..40 {
        let mut output = fixture.adapter().output(&spec.run_dir, OutputStream::Out).await.unwrap();
        readers
            .push(tokio::spawn(async move { (output.read(0, 6).await.unwrap(), output.read(6, 100).await.unwrap()) }));
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(readers.iter().all(|reader| !reader.is_finished()), "no output yet");
    with_timeout(attempt.feed(0, b"1\n")).await.unwrap();
    fixture.expect_stdout(&spec.run_dir, "got 1\n").await;
    with_timeout(attempt.feed(2, b"2\n")).await.unwrap();
    for reader in readers {
        let (first, second) = with_timeout(reader).await.unwrap();
        assert_eq!((&first[..], &second[..]), (&b"got 1\n"[..], &b"got 2\n"[..]));
    }
    with_timeout(attempt.end_input()).await.unwrap();
    assert_eq!(text(&fixture.read_output(&spec.run_dir, OutputStream::Out).await), "got 1\ngot 2\n");
}

#[tokio::test]
async fn excess_readers_are_rejected_without_affecting_others() {
    let Some(fixture) = Fixture::new() else { return };
    let spec = fixture.spec("sleep 60");
    let attempt = fixture.start(&spec).await;
    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..60 {
        let mut output = fixture.adapter().output(&spec.run_dir, OutputStream::Out).await.unwrap();
        readers.spawn(async move { output.read(0, 100).await });
    }
    for _ in 0..12 {
        let refused = with_timeout(readers.join_next()).await.unwrap().unwrap().unwrap_err();
        assert!(matches!(&refused, AdapterError::Failed(why) if why.contains("too many")), "{refused}");
    }
    with_timeout(attempt.cancel(0)).await.unwrap();
    while let Some(read) = with_timeout(readers.join_next()).await {
        assert_eq!(read.unwrap().unwrap(), "", "EOF");
    }
    assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Cancelled);
}

#[tokio::test]
async fn standard_streams_can_be_opened_through_dev() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("cat < /dev/stdin; echo out > /dev/stdout; echo err > /dev/stderr");
    spec.input = true;
    let attempt = fixture.start(&spec).await;
    with_timeout(attempt.feed(0, b"in\n")).await.unwrap();
    with_timeout(attempt.end_input()).await.unwrap();
    assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Code(0));
    let printed = [OutputStream::Out, OutputStream::Err].map(|which| fixture.read_output(&spec.run_dir, which));
    let [out, err] = printed;
    assert_eq!((text(&out.await), text(&err.await)), ("in\nout\n".to_owned(), "err\n".to_owned()));
}
