//! What jobs read and print.

use super::bed::{Bed, MIB, soon, text};
use blixard::engine::adapters::{AdapterError, How, Which};
use std::time::Duration;

/// Bytes that look like nothing, the same each time.
fn noise(count: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u8
    };
    std::iter::repeat_with(next).take(count).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_outputs_are_kept_byte_by_byte() {
    let Some(bed) = Bed::new() else { return };
    let mut order = bed.order("head -c 1M > a; cat > b; cat a & cat b >&2; wait");
    order.input = true;
    let (a, b) = (noise(MIB as usize), noise(2 * MIB as usize).split_off(MIB as usize - 3));
    let attempt = bed.start(&order).await;
    soon(attempt.feed(0, &[&a[..], &b[..]].concat())).await.unwrap();
    soon(attempt.end_input()).await.unwrap();
    // Read while they are written.
    let (out, err) = tokio::join!(bed.printed(&order.run_dir, Which::Out), bed.printed(&order.run_dir, Which::Err));
    assert!(out == a && err == b, "{} {}", out.len(), err.len());
    let exit = soon(attempt.ended()).await.unwrap();
    assert_eq!((exit.how, exit.out_cut, exit.err_cut), (How::Code(0), false, false));
    assert_eq!((exit.out_bytes, exit.err_bytes), (a.len() as u64, b.len() as u64));
    // And again afterwards, from the middle.
    let mut output = bed.adapter().output(&order.run_dir, Which::Err).await.unwrap();
    assert_eq!(soon(output.read(12_345, 100)).await.unwrap(), b[12_345..12_445]);
    assert_eq!(soon(output.read(b.len() as u64 + 1, 100)).await.unwrap(), "");
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test]
async fn endless_output_is_cut_and_takes_no_more_room() {
    let Some(bed) = Bed::new() else { return };
    let mut order = bed.order("yes & yes no >&2; wait");
    order.output_bytes_max = 100_000;
    // Both go on after the cut.
    let (exit, out, err) = bed.run_out(&mut order, |exit| exit.out_bytes.min(exit.err_bytes) > 200_000).await;
    for (printed, bytes, word) in [(out, exit.out_bytes, "y\n"), (err, exit.err_bytes, "no\n")] {
        assert_eq!(text(&printed[..100_000]), word.repeat(100_000 / word.len() + 1)[..100_000]);
        assert_eq!(text(&printed[100_000..]), format!("\n# cut: {} bytes more\n", bytes - 100_000));
    }
    assert!(exit.out_cut && exit.err_cut);
    bed.nothing_is_left_of(&order).await;
}

#[tokio::test]
async fn one_output_may_be_cut_and_the_other_not_and_a_limit_of_nothing_is_one() {
    let Some(bed) = Bed::new() else { return };
    let mut order = bed.order("echo 12345; echo 1234 >&2");
    order.output_bytes_max = 5;
    let (exit, out, err) = bed.run(&order).await;
    assert_eq!((exit.out_cut, exit.err_cut, exit.out_bytes, exit.err_bytes), (true, false, 6, 5));
    assert_eq!((text(&out).as_str(), text(&err).as_str()), ("12345\n# cut: 1 bytes more\n", "1234\n"));
    let mut order = bed.order("echo 1");
    order.output_bytes_max = 0;
    let (exit, out, err) = bed.run(&order).await;
    assert_eq!((text(&out).as_str(), text(&err).as_str()), ("\n# cut: 2 bytes more\n", ""));
    assert!(exit.out_cut);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn input_is_read_byte_by_byte_and_has_an_end() {
    let Some(bed) = Bed::new() else { return };
    let mut order = bed.order("sha256sum; echo end");
    order.input = true;
    let attempt = bed.start(&order).await;
    let all = noise(3 * MIB as usize + 1);
    let mut taken = 0;
    for piece in all.chunks(200_000) {
        // What is fed twice is read once.
        soon(attempt.feed(taken, piece)).await.unwrap();
        let again = soon(attempt.feed(taken, piece)).await.unwrap();
        taken += piece.len() as u64;
        assert_eq!(again, taken);
    }
    let gap = soon(attempt.feed(taken + 1, b"x")).await.unwrap_err();
    assert_eq!(gap, AdapterError::InputGap(taken));
    assert_eq!(soon(attempt.taken()).await.unwrap(), taken);
    soon(attempt.end_input()).await.unwrap();
    soon(attempt.end_input()).await.unwrap();
    let sum = sha2_of(&all);
    assert_eq!(text(&bed.printed(&order.run_dir, Which::Out).await), format!("{sum}  -\nend\n"));
    assert_eq!(soon(attempt.ended()).await.unwrap().how, How::Code(0));
    assert_eq!(soon(attempt.feed(taken, b"x")).await.unwrap_err(), AdapterError::Ended);
}

fn sha2_of(bytes: &[u8]) -> String {
    use sha2::Digest;
    sha2::Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[tokio::test]
async fn who_feeds_waits_for_the_job_and_hears_when_it_reads_no_more() {
    let Some(bed) = Bed::new() else { return };
    // It reads 10 bytes when it is told to, closes its input, and goes on.
    let mut order = bed.order("echo ready; while [ ! -e go ]; do sleep 0.01; done; head -c 10; exec <&-; sleep 60");
    order.input = true;
    let attempt = bed.start(&order).await;
    bed.has_printed(&order.run_dir, "ready\n").await;
    let fed = noise(500_000);
    let feeding = {
        let (attempt, fed) = (attempt.clone(), fed.clone());
        tokio::spawn(async move { attempt.feed(0, &fed).await })
    };
    // A pipe is full after 64 KiB; whoever asks is answered meanwhile.
    let full = soon(async {
        loop {
            match attempt.taken().await.unwrap() {
                taken if taken >= 65_536 => return taken,
                _ => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    })
    .await;
    assert_eq!(full, 65_536);
    assert!(!feeding.is_finished());
    let pid = attempt.pid().unwrap();
    std::fs::write(format!("/proc/{pid}/root/work/go"), "").unwrap();
    let closed = soon(feeding).await.unwrap().unwrap_err();
    assert!(matches!(closed, AdapterError::InputClosed(taken) if taken >= 65_536), "{closed:?}");
    soon(attempt.cancel(0)).await.unwrap();
    assert_eq!(soon(attempt.ended()).await.unwrap().how, How::Cancelled);
}

#[tokio::test]
async fn without_input_there_is_nothing_to_read() {
    let Some(bed) = Bed::new() else { return };
    let order = bed.order("cat; echo read; exec sleep 60");
    let attempt = bed.start(&order).await;
    assert_eq!(soon(attempt.feed(0, b"x")).await.unwrap_err(), AdapterError::InputClosed(0));
    assert_eq!(soon(attempt.feed(0, b"")).await.unwrap(), 0);
    bed.has_printed(&order.run_dir, "read\n").await;
    soon(attempt.cancel(0)).await.unwrap();
    assert_eq!(soon(attempt.ended()).await.unwrap().how, How::Cancelled);
}

#[tokio::test]
async fn a_reader_is_told_of_more_and_many_may_read() {
    let Some(bed) = Bed::new() else { return };
    let mut order = bed.order("while read line; do echo got $line; done");
    order.input = true;
    let attempt = bed.start(&order).await;
    let mut readers = Vec::new();
    for _ in 0..40 {
        let mut output = bed.adapter().output(&order.run_dir, Which::Out).await.unwrap();
        readers
            .push(tokio::spawn(async move { (output.read(0, 6).await.unwrap(), output.read(6, 100).await.unwrap()) }));
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(readers.iter().all(|reader| !reader.is_finished()), "there is nothing yet");
    soon(attempt.feed(0, b"1\n")).await.unwrap();
    bed.has_printed(&order.run_dir, "got 1\n").await;
    soon(attempt.feed(2, b"2\n")).await.unwrap();
    for reader in readers {
        let (first, second) = soon(reader).await.unwrap();
        assert_eq!((&first[..], &second[..]), (&b"got 1\n"[..], &b"got 2\n"[..]));
    }
    soon(attempt.end_input()).await.unwrap();
    assert_eq!(text(&bed.printed(&order.run_dir, Which::Out).await), "got 1\ngot 2\n");
}

#[tokio::test]
async fn readers_beyond_the_limit_are_told_so_and_nothing_else_suffers() {
    let Some(bed) = Bed::new() else { return };
    let order = bed.order("sleep 60");
    let attempt = bed.start(&order).await;
    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..60 {
        let mut output = bed.adapter().output(&order.run_dir, Which::Out).await.unwrap();
        readers.spawn(async move { output.read(0, 100).await });
    }
    for _ in 0..12 {
        let refused = soon(readers.join_next()).await.unwrap().unwrap().unwrap_err();
        assert!(matches!(&refused, AdapterError::Failed(why) if why.contains("too many")), "{refused}");
    }
    soon(attempt.cancel(0)).await.unwrap();
    while let Some(read) = soon(readers.join_next()).await {
        assert_eq!(read.unwrap().unwrap(), "", "it is complete");
    }
    assert_eq!(soon(attempt.ended()).await.unwrap().how, How::Cancelled);
}

#[tokio::test]
async fn its_streams_can_be_opened_by_their_names() {
    let Some(bed) = Bed::new() else { return };
    let mut order = bed.order("cat < /dev/stdin; echo out > /dev/stdout; echo err > /dev/stderr");
    order.input = true;
    let attempt = bed.start(&order).await;
    soon(attempt.feed(0, b"in\n")).await.unwrap();
    soon(attempt.end_input()).await.unwrap();
    assert_eq!(soon(attempt.ended()).await.unwrap().how, How::Code(0));
    let printed = [Which::Out, Which::Err].map(|which| bed.printed(&order.run_dir, which));
    let [out, err] = printed;
    assert_eq!((text(&out.await), text(&err.await)), ("in\nout\n".to_owned(), "err\n".to_owned()));
}
