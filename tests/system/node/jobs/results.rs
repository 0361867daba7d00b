//! A job's files: its results apart from its input, their times and modes, and what the node keeps of them.

use super::delete_jobs_and_assert_clean;
use crate::node::fixture::Node;

/// Runs a script in a new directory, with the tree in `$N`. Returns its stdout followed by its stderr.
fn run(node: &Node, script: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let script = format!("set -e -o pipefail; N=$PWD; cd $D; {script}");
    let output = node.shell_with("bash", &script, &[("D", dir.path().to_str().unwrap())]);
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}");
    text
}

/// `get` must give the working directory as the job saw it at its end, and `results` only its own part of that.
fn assert_files_round_trip(attributes: &str) {
    let node = Node::qemu();
    let script = format!(
        r#"mkdir -p src/a/b src/empty get; long=$(printf 'n%.0s' $(seq 150))
        for name in a/b/$long edited removed; do echo old > src/$name; done; ln -s a/b/$long src/link
        truncate -s 9M src/holes; for n in $(seq 30); do echo $n | dd of=src/holes bs=64k seek=$n conv=notrunc status=none; done
        chmod 600 src/a/b/$long; touch -d @1500000000 src/a/b/$long
        job='echo new > edited; rm removed; echo made > a/made; chmod 4750 a/made; touch -d @1600000000 a/made; md5sum < holes'
        id=$(blixard run "$job" --files src {attributes}); blixard wait $id
        cmp <(md5sum < src/holes) $N/jobs/$id/out; tar t < $N/jobs/$id/results | sort | xargs
        tar xp -C get < $N/jobs/$id/get; cmp get/holes src/holes; cat get/link; ls get | xargs
        stat -c '%a %Y' get/a/b/$long get/a/made
        echo later > src/a/b/$long; blixard job results $id src; cat src/link src/edited; stat -c '%a %Y' src/a/made"#
    );
    let expected = "1 succeeded\na a/made edited\nold\na edited empty holes link\n600 1500000000\n750 1600000000\n\
                    later\nnew\n750 1600000000\n";
    assert_eq!(run(&node, &script), expected);
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn results_are_what_a_process_has_created_or_changed() {
    assert_files_round_trip("");
}

#[test]
fn a_sweep_keeps_its_unchanged_input_once() {
    let node = Node::qemu();
    let script = format!(
        r#"mkdir src; for d in $(seq 20); do mkdir src/$d; head -c 150K /dev/urandom | split -b 3K - src/$d/; done
        id=$(blixard run 'echo $BLIXARD_INDEX > result' count=30 --files src); blixard wait $id
        [ $(du -sk {jobs} | cut -f 1) -lt $((2 * $(du -sk src | cut -f 1))) ]
        rmdir $N/jobs/$((id + 1)); tar x < $N/jobs/$((id + 30))/get --one-top-level=last; diff -r src last || true
        blixard job results $id out || ls out | wc -l"#,
        jobs = node.data().join("jobs").display()
    );
    let expected = "1 succeeded\nOnly in last: result\n29\nblixard: job 1, index 0: not saved: deleted\n\
                    blixard: saved the results of 29 of 30 members\n";
    assert_eq!(run(&node, &script), expected);
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn a_job_waits_for_its_files_and_then_has_its_own_timeout() {
    let node = Node::qemu();
    let script = r#"mkdir src; head -c 1M /dev/urandom > src/data
        tar c -C src . > src.tar; : > log
        { head -c 20000 src.tar; until grep -q 'waiting for its files' log; do sleep 0.1; done; tail -c +20001 src.tar; } |
            blixard run 'wc -c < data' --files /dev/stdin timeout=1m --follow 2> log
        blixard run 'sleep 100' --files src timeout=1s grace=0s --follow 2> /dev/null || echo $?"#;
    assert_eq!(run(&node, script), "1048576\n124\n");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn a_later_edit_is_kept_and_a_full_directory_is_named() {
    let node = Node::qemu();
    let script = r#"echo 1 > notes; id=$(blixard run 'echo job >> notes; touch -d @1000 notes' --files .)
        cat $N/jobs/$id/wait; echo mine >> notes; blixard job results $id . 2>&1; cat notes notes.~1~ | xargs
        blixard job results $(blixard run 'cat /dev/zero > big 2> /dev/null; true' disk=1M) full 2> log || echo $?
        grep -o 'working directory was full' log | uniq"#;
    let expected = "succeeded\nblixard: warning: the results have replaced newer files, which are kept as \
                    \"./notes.~1~\"\n1 job 1 mine\n1\nworking directory was full\n";
    assert_eq!(run(&node, script), expected);
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn an_edit_of_a_members_result_is_kept() {
    let node = Node::qemu();
    let script = r#"id=$(blixard run 'echo job > notes; touch -d @1000 notes' count=2); blixard job results $id .
        echo mine > 1/notes; blixard job results $id . 2> /dev/null; blixard job results $id .; grep . */* | xargs"#;
    assert_eq!(run(&node, script), "0/notes:job 1/notes:job 1/notes.~1~:mine\n");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn redirected_input_is_sent_or_the_command_is_refused() {
    let node = Node::qemu();
    let script = r#"seq 3 > rows; truncate -s 2G huge; echo abc > 'a b'
        blixard run 'wc -l' -f < rows; { sleep 0.5; cat rows; } | blixard run 'wc -l' -f
        blixard run 'wc -l' -f in=none < rows
        while read -r n; do blixard run "echo $n; cat" -f; done < rows | xargs
        blixard run -f --files 'a b' -- wc -c 'a b'; blixard run -f timeout=1m 'i=7; echo $i'
        before=$(cat $N/jobs/list | wc -l)
        cat rows | { read -r n; blixard run 'wc -l' -f 2> /dev/null || echo $?; }
        blixard run 'wc -l' -f --files 'a b' < rows 2> /dev/null || echo $?
        blixard run 'wc -l' -f --stdin < huge 2> /dev/null || echo $?
        test $(cat $N/jobs/list | wc -l) = $before"#;
    assert_eq!(run(&node, script), "3\n3\n0\n1 2 3\n4 a b\n7\n125\n125\n125\n");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn a_schedule_keeps_its_files() {
    let node = Node::qemu();
    let script = r#"echo 'echo from the file' > script; id=$(blixard run 'sh script' --files script every=1s); rm script
        for run in $((id + 1)) $((id + 2)); do until [ -e $N/jobs/$run ]; do sleep 0.1; done; cat $N/jobs/$run/out; done
        blixard cancel $id; cat $N/jobs/[0-9]*/wait > /dev/null"#;
    assert_eq!(run(&node, script), "from the file\nfrom the file\n");
    delete_jobs_and_assert_clean(&node);
}

mod guest {
    #[test]
    fn results_are_what_a_vm_has_created_or_changed() {
        super::assert_files_round_trip("image=tiny memory=128M");
    }
}
