//! Standard tools on the tree's files: each script runs on a node's own mount and on a `blixard mount`.

use super::fixture::{Node, TEST_TIMEOUT_S, simulated};
use super::remote_mount::RemoteMount;

/// `fails` asserts that a command fails, and `until_true` retries one until it succeeds.
const PRELUDE: &str = r#"
set -euo pipefail
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
trap 'kill $(jobs -p) 2> /dev/null || true; tmux -S $T/tmux kill-server 2> /dev/null || true' EXIT
cd $MOUNT
fails() { if "$@"; then echo "succeeded: $*" >&2; return 1; fi; }
until_true() { until eval "$1"; do sleep 0.02; done; }
same() { [ "$1" = "$2" ] || { echo "got '$1', expected '$2'" >&2; return 1; }; }
"#;

/// Runs a bash script in each mount. `$T` is an empty directory, which is also `$HOME`.
fn on_both_mounts(node: &Node, script: &str) {
    let remote = RemoteMount::of_node(node);
    for (name, mount) in [("local", node.mount()), ("remote", remote.path())] {
        let dir = tempfile::tempdir().unwrap();
        let (dir, script) = (dir.path().to_str().unwrap(), format!("{PRELUDE}{script}"));
        let variables = [("MOUNT", mount.to_str().unwrap()), ("T", dir), ("HOME", dir), ("SCRIPT", &script)];
        let output = node.shell_with("bash", &format!("timeout {TEST_TIMEOUT_S} bash -c \"$SCRIPT\""), &variables);
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{name} mount: {}\n{printed}\n{}", output.status, node.read("err"));
    }
}

#[test]
fn a_write_at_the_end_appends_and_other_offsets_are_refused() {
    on_both_mounts(
        &simulated(),
        r#"
check() {
    file=$1 first=$2
    echo "$first" > $file
    # This is how 9pfuse and version=9p2000 send >>.
    echo '# two' | dd of=$file oflag=seek_bytes seek=$(stat -c %s $file) conv=notrunc status=none
    python3 -c 'import sys
with open(sys.argv[1], "r+") as f: f.read(); f.write("-> queue=three\n")' $file
    echo '# four' >> $file
    whole=$(printf '%s\n' "$first" '# two' '-> queue=three' '# four')
    same "$(cat $file)" "$whole"
    for offset in 3 1000; do
        fails dd of=$file oflag=seek_bytes seek=$offset conv=notrunc status=none <<< '# no'
        tail -n 1 err | grep "invalid offset $offset"
    done
    same "$(cat $file)" "$whole"
    python3 -c 'import sys
with open(sys.argv[1], "r+") as f: line = f.readline(); f.seek(0); f.write(line); f.truncate()' $file
    same "$(cat $file)" "$first"
}
check jobs/routes '-> queue=one'
qemu-img create -q -f qcow2 $T/cloud 16M
test -e images/cloud || blixard image import cloud $T/cloud
check vms/$(blixard new vms image=cloud)/userdata '#!/bin/sh'
"#,
    );
}

/// vim writes 8 KiB at a time. That is inside a line of 30 bytes, and at the end of one of 32.
#[test]
fn vim_saves_long_routes_whole_or_not_at_all() {
    on_both_mounts(
        &simulated(),
        r#"
# By default the swap file would be in /var/tmp, which concurrent tests share.
edit() { vim -u NONE -i NONE -N -es --cmd 'set directory=.,~/' -c "$1" -c w -c 'q!' jobs/routes < /dev/null; }
for queue in somewhere somewhere-2; do
    seq -f "user=u%04g -> queue=$queue" 300 > $T/rules
    blixard write jobs/routes < $T/rules
    edit 1d
    sed -i 1d $T/rules
    cmp jobs/routes $T/rules
    fails edit '1d | 290s/queue/colour/'
    cmp jobs/routes $T/rules
    grep 'line 290' err
done
{ seq -f 'user=v%04g -> queue=somewhere' 300; printf 'user=w -> col'; } > $T/cut
fails cat $T/cut > jobs/routes 2> $T/complaint
grep "Invalid argument" $T/complaint
tail -n 1 err | grep "line 301"
cmp jobs/routes $T/rules
{ seq -f '# %029g' 127; printf '%32s' '-> queue=whole'; } | blixard write jobs/routes
grep queue=whole jobs/routes
"#,
    );
}

#[test]
fn tar_and_rsync_copy_the_whole_of_backup_log_disk_and_output() {
    on_both_mounts(
        &Node::qemu(),
        r#"
job=$(blixard new jobs 'cmd=seq 100000; echo bad >&2' in=none)
vm=$(blixard new vms image=tiny memory=64M disk=8M)
qemu-img create -q -f qcow2 $T/disk 8M
cp $T/disk vms/$vm/disk
until_true "grep -q 'disk-write done' vms/$vm/status"
same $(cat jobs/$job/wait) succeeded
files="backup log vms/$vm/disk jobs/$job/out jobs/$job/err"
mkdir $T/tar $T/rsync
# tar exits with 1 if the log grows while it is read.
tar cf $T/all.tar $files || tar cf $T/all.tar $files
tar cf $T/large-reads.tar -b 512 backup vms/$vm/disk jobs/$job/out
tar xf $T/all.tar -C $T/tar
rsync -R $files $T/rsync
for copy in $T/tar $T/rsync; do
    cmp $copy/vms/$vm/disk $T/disk
    cmp $copy/jobs/$job/out <(seq 100000)
    same "$(cat $copy/jobs/$job/err)" bad
    grep -q "jobs/new" $copy/log
    cmp -n $(stat -c %s $copy/log) $copy/log <(blixard cat log)
    blixard cluster restore $copy/backup --check > /dev/null
done
same $(stat -c %s jobs/$job/out) $(seq 100000 | wc -c)
other=$(blixard new vms image=tiny memory=64M disk=8M)
cp vms/$vm/disk vms/$other/disk
until_true "grep -q 'disk-write done' vms/$other/status"
cmp vms/$other/disk $T/disk
# qemu-img first writes an image of size 0, which must not replace the disk.
fails qemu-img convert -O qcow2 $T/disk vms/$other/disk
grep 'its virtual size is 0' err
cat vms/$other/wait
cmp vms/$other/disk $T/disk
"#,
    );
}

#[test]
fn a_cut_disk_fails_at_its_close_and_in_wait() {
    on_both_mounts(
        &Node::qemu(),
        r#"
qemu-img create -q -f qcow2 $T/old 8M; qemu-io -c 'write -q -P 1 0 128k' $T/old
cp $T/old $T/new; qemu-io -c 'write -q -P 2 0 256k' $T/new; head -c -1000 $T/new > $T/cut
vm=$(blixard new vms image=tiny memory=64M disk=8M); name=n$vm; blixard volume create $name size=8M
for file in vms/$vm/disk volumes/$name/data; do
    wait=${file%/*}/wait
    cp $T/old $file; cat $wait
    fails cp $T/cut $file; fails cat $wait
    fails blixard write $file < <(head -c 100k $T/new); fails cat $wait
    cat $file > $T/found; qemu-img compare $T/found $T/old
    # The close of one part ends nothing.
    { fails head -c 100k $T/new; tail -c +102401 $T/new; } > $file; cat $wait
    cat $file > $T/found; qemu-img compare $T/found $T/new
    fails cp $T/cut $file; fails cat $wait
done
blixard set $vm note=later; cat vms/$vm/wait
echo name=$name > images/new; fails cp $T/cut images/$name/data; same $(cat images/$name/wait) failed
echo name=$name > images/new; cp $T/new images/$name/data; same $(cat images/$name/wait) ready
"#,
    );
}

/// tarfile takes the size before its open. Node's copyFile copies as many bytes as fstat(2) reports.
#[test]
fn programs_that_rely_on_a_size_get_the_whole_file() {
    on_both_mounts(
        &Node::qemu(),
        r#"
vm=$(blixard new vms image=tiny memory=64M disk=8M)
qemu-img create -q -f qcow2 $T/disk 8M; cp $T/disk vms/$vm/disk; cat vms/$vm/wait
python3 -m tarfile -c $T/all.tar backup vms/$vm/disk
tar xf $T/all.tar -C $T
cmp $T/vms/$vm/disk $T/disk
blixard cluster restore $T/backup --check > /dev/null

job=jobs/$(blixard new jobs 'cmd=cat; seq 100000 > numbers' in=open)
size_when_open() { python3 -c 'import os, sys; print(os.fstat(os.open(sys.argv[1], 0)).st_size)' $1; }
size_when_open $job/get > $T/size &
echo go > $job/ctl; wait $!
same $(cat $T/size) $(cat $job/get | wc -c)
for file in $job/get $job/results; do
    same $(stat -c %s - < $file) $(cat $file | wc -c)
    if command -v node && node -e 'fs.copyFileSync(...process.argv.slice(1))' $file $T/copy; then
        cmp $T/copy $file; rm -f $T/copy
    fi
done
"#,
    );
}

/// rsync skips a file whose size and time are those of its copy, and compares whole seconds.
#[test]
fn a_time_changes_with_the_contents() {
    on_both_mounts(
        &Node::qemu(),
        r#"
modified() { stat -c %y $1; }
next_second() { local now=$(date +%s); until_true "test \$(date +%s) != $now"; }
vm=vms/$(blixard launch tiny v$RANDOM memory=128M); cat $vm/ready
job=jobs/$(blixard new jobs cmd=cat in=open); exec 3> $job/in
echo one >&3; grep -m 1 one $job/out
echo '-> queue=a' > jobs/routes
files="$vm/stats $vm/log $job/out jobs/routes clock"
rsync -aR $files $T/copy; cp -a $T/copy $T/first
next_second
echo two >&3; grep -m 1 two $job/out
echo '-> queue=b' > jobs/routes
echo '# typed' > $vm/console; until_true "grep -q typed $vm/log"
rsync -aR $files $T/copy
for file in $files; do
    fails cmp -s $T/first/$file $T/copy/$file
    test $T/copy/$file -nt $T/first/$file
done
# tar fails if a time changes while it has the file open.
tar cf $T/all.tar $vm/stats $job/out clock nodes/*/leaks
exec 3>&-; cat $job/wait
echo kill > $vm/ctl; cat $vm/wait
settled="$vm/log $vm/spec $job/out $job/get jobs/routes README"
before=$(modified "$settled")
next_second; blixard new jobs cmd=true at=24h
same "$(modified "$settled")" "$before"
echo > jobs/routes
"#,
    );
}

#[test]
fn a_truncation_keeps_the_routes_and_says_so() {
    on_both_mounts(
        &simulated(),
        r#"
notices() { grep -c "keeps its contents; to remove them, use 'echo > jobs/routes'" err || true; }
# A connection's first error hides those of others.
fails tee ctl <<< mistake; expected=$(notices)
: > jobs/routes; echo '-> queue=a' > jobs/routes
for truncate in ': > jobs/routes' 'cp /dev/null jobs/routes' 'truncate -s 0 jobs/routes'; do
    eval "$truncate"
    expected=$((expected + 1))
    until_true 'test $(notices) -ge $expected'
    same "$(cat jobs/routes)" '-> queue=a'
done
# These come after the truncations, which would also count for an open whose close is still on its way.
expected=$(notices); touch jobs/routes; : >> jobs/routes
same "$(cat jobs/routes)" '-> queue=a'
same $(notices) $expected
echo > jobs/routes
fails grep queue jobs/routes
"#,
    );
}

#[test]
fn a_secret_that_ends_with_a_hole_is_not_saved_in_part() {
    on_both_mounts(
        &simulated(),
        r#"
secret=secrets/s$RANDOM; echo name=${secret#*/} > secrets/new
head -c 8192 /dev/urandom > $T/tail; truncate -s 400K $T/tail $T/hole
fails cp $T/tail $secret/value
tail -n 1 err | grep "cp --sparse=never"
# cp writes nothing here, and a size that comes first may only announce the data.
fails tee $secret/ctl <<< mark; cp $T/hole $secret/value
until_true "sed -n '/mark/h; /mark/!H; \${x;p}' err | grep 'cp --sparse=never'"
grep 'state.*empty' $secret/status
cp --sparse=never $T/tail $secret/value
until_true "grep 'state.*ready' $secret/status"
"#,
    );
}

#[test]
fn an_attempt_to_edit_a_spec_names_the_commands_that_change_it() {
    on_both_mounts(
        &simulated(),
        r#"
name=v$RANDOM; blixard new vms name=$name image=tiny
vi() { vim -N -u NONE -i NONE --not-a-term --cmd 'set directory=.,~/' "$@" -c 'q!' vms/$name/spec &> $T/screen || true; }
hint="'spec' is read-only; write 'set ATTR=VALUE' to vms/$name/ctl, or run 'blixard edit $name'"
vi; fails grep $name err
for save in w 'w!'; do
    fails tee vms/$name/ctl <<< mistake
    vi -c 'normal A cpus=2' -c $save
    tail -n 1 err | grep -F "$hint"
done
fails tee nodes/*/spec <<< labels=a
tail -n 1 err | grep "write 'set ATTR=VALUE' to nodes/.*/ctl$"
"#,
    );
}

#[test]
fn each_open_backup_keeps_its_own_size() {
    on_both_mounts(
        &simulated(),
        r#"
python3 - <<'END'
import os
with open("backup", "rb") as backup:
    size = os.fstat(backup.fileno()).st_size
    os.system("seq -f 'image=tiny labels=l%g' 200 | blixard new vms - > /dev/null")
    assert int(os.popen("cat backup | wc -c").read()) > size
    assert os.fstat(backup.fileno()).st_size == size == len(backup.read())
END
"#,
    );
}

#[test]
fn rmdir_deletes_a_vm_by_name_or_says_what_to_write() {
    on_both_mounts(
        &simulated(),
        r#"
for path in vms/web vms/web/; do
    id=$(blixard new vms name=web image=tiny)
    echo start > vms/web/ctl
    same $(cat vms/web/wait) running
    fails rmdir $path 2> $T/message
    grep busy $T/message
    same $(readlink vms/web) $id
    echo kill > vms/web/ctl
    same $(cat vms/web/wait) stopped
    fails rm -r vms/web
    rmdir $path
    until_true "! test -e vms/$id"
done
node=$(sed -n 's/^node //p' status)
fails rmdir nodes/$node
tail -n 1 err | grep "write .remove. to $node/ctl"
"#,
    );
}

#[test]
fn head_tail_read_and_python_can_seek() {
    on_both_mounts(
        &simulated(),
        r#"
# Enough for a second checkpoint in the log's index.
blixard new vms image=tiny
labels=$(seq -s , -f 'a-rather-long-label-%g' 10)
while (( $(stat -c %s log) < 320000 )); do
    for n in $(seq 50); do echo "set labels=$labels,n$n" > vms/1/ctl; done
done
blixard cat log > $T/log
same "$(head -n 1 log 2>&1)" "$(head -n 1 $T/log)"
same "$(head -n 1 vms/1/events 2>&1 | wc -l)" 1
cmp <(tail -n 1000 log) <(tail -n 1000 $T/log)
cmp <(tail -c +300001 log) <(tail -c +300001 $T/log)
cmp <(cat log) $T/log
cmp <(dd if=log bs=1000 skip=100 status=none) <(tail -c +100001 $T/log)
{ read -r one; read -r two; } < log
same "$one$two" "$(head -n 2 $T/log | tr -d '\n')"
exec 3<> vms/new
dd status=none >&3 <<< $'image=tiny\nimage=tiny'
read one <&3; read two <&3
same $two $((one + 1))
python3 - $two <<'END'
import sys
with open("vms/new", "r+") as new:
    assert "image" in new.read()
    for n in 1, 2:
        new.write("image=tiny\n")
        new.flush()
        assert int(new.read()) == int(sys.argv[1]) + n
with open("log", "r+") as log:
    log.write("from=5\n")
    log.flush()
    assert int(log.readline().split()[0]) >= 5
END
"#,
    );
}

#[test]
fn tail_follows_the_log_and_a_jobs_output() {
    on_both_mounts(
        &Node::qemu(),
        r#"
tail -s 0.02 -n 1 -f log > $T/log 2>&1 &
until_true "test -s $T/log"
job=$(blixard new jobs cmd=cat in=open)
until_true "grep -q jobs/new $T/log"
tail -s 0.02 -f jobs/$job/out > $T/out 2>&1 &
exec 3> jobs/$job/in
echo one >&3
until_true "grep -q one $T/out"
tail -s 0.02 -f jobs/$job/out > $T/later 2>&1 3>&- &
until_true "grep -q one $T/later"
# Without -f it waits for the end, like cat.
tail -n 1 jobs/$job/out > $T/last 3>&- &
last=$!
echo two >&3
until_true "grep -q two $T/out && grep -q two $T/later"
exec 3>&-
wait $last
same "$(cat $T/out $T/later $T/last | xargs)" "one two one two two"
fails grep tail: $T/log
"#,
    );
}

#[test]
fn less_can_be_quit_on_a_stream() {
    on_both_mounts(
        &simulated(),
        r#"
id=$(blixard new vms image=tiny)
for file in events vms/$id/events; do
    rm -f $T/quit
    tmux -S $T/tmux new-session -d -s $RANDOM "less $file; touch $T/quit; sleep 1000"
    until_true "tmux -S $T/tmux capture-pane -p | grep END"
    [ $file = events ] || tmux -S $T/tmux capture-pane -p | grep "vms/$id"
    tmux -S $T/tmux send-keys q
    until_true "test -e $T/quit"
done
"#,
    );
}

#[test]
fn the_output_of_an_ended_job_is_an_ordinary_file() {
    on_both_mounts(
        &Node::qemu(),
        r#"
job=$(blixard run 'seq 30000' count=2); blixard wait $job; out=jobs/$job/out
{ seq 30000; seq 30000; } > $T/copy
cmp -s $out $T/copy
same $(tail -c 6 $out) 30000
same $(git hash-object $out) $(git hash-object $T/copy)
# Node takes a short read for the end of the file.
dd bs=1M count=1 status=none < $out | cmp - $T/copy
running=$(blixard run 'seq 30000; seq 30000; sleep 1000')
until_true "test \$(stat -c %s jobs/$running/out) = $(stat -c %s $T/copy)"
tail -s 0.1 -f jobs/$running/out &> $T/followed &
until_true "grep -q 30000 $T/followed"
same $(git hash-object jobs/$running/out) $(git hash-object $T/copy)
blixard cancel $running; cat jobs/$running/wait; echo retry > jobs/$running/ctl
until_true "grep -q 'Stale file handle' $T/followed"
blixard cancel $running; cat jobs/$running/wait
"#,
    );
}

#[test]
fn recursive_copies_end() {
    on_both_mounts(
        &Node::qemu(),
        r#"
vm=$(blixard new vms image=tiny memory=64M)
job=$(blixard new jobs 'cmd=echo on; sleep 1000' in=none)
read line < jobs/$job/out
# A VM that is off has no console, so these may report an error.
cp -r vms/$vm $T/vm || true
grep -r tiny vms/$vm > $T/found || true
grep -q "vms/$vm" $T/vm/events
cmp $T/vm/spec vms/$vm/spec
grep -q spec: $T/found
cp -r jobs/$job $T/job
same $(cat $T/job/out) on
cp -rL jobs/$job $T/followed
same $(cat $T/followed/out) on
same "$(grep -rx --exclude-dir=attempts on jobs/$job)" jobs/$job/out:on
tar cf $T/all.tar vms/$vm jobs/$job
same $(tar xOf $T/all.tar jobs/$job/out) on
cp jobs/$job/wait $T/wait &
echo cancel > jobs/$job/ctl
wait $!
same $(cat $T/wait) cancelled
"#,
    );
}

/// Each round moves the cursor back to one event while another thread is blocked in a read.
#[test]
fn a_from_write_that_races_a_read_repeats_no_line() {
    on_both_mounts(
        &simulated(),
        r#"
python3 - <<'END'
import os, queue, select, threading
events = os.open("events", os.O_RDWR)
select.select([events], [], [], 0)
lines = queue.Queue()
def read():
    while True:
        for line in os.read(events, 65536).splitlines():
            if b" vms/" in line: lines.put(int(line.split()[0]))
threading.Thread(target=read, daemon=True).start()
def create():
    new = os.open("vms/new", os.O_WRONLY)
    os.write(new, b"image=tiny\n")
    os.close(new)
create()
seq = lines.get()
for _ in range(100):
    os.write(events, b"from=%d\n" % seq)
    create()
    again, new = lines.get(), lines.get()
    assert again == seq < new, (seq, again, new)
    seq = new
os._exit(0)
END
"#,
    );
}

#[test]
fn recursive_removals_delete_nothing() {
    on_both_mounts(
        &simulated(),
        r#"
mkdir $T/empty
rmtree() { python3 -c 'import shutil, sys; shutil.rmtree(sys.argv[1], ignore_errors=True)' $1; }
# Like Plan 9's rm -r, it descends only if the removal fails. Of an object itself, that would be a deliberate rmdir.
eager() { unlink $1 || rmdir $1 || for entry in $1/*; do [ -L $entry ] || [ ! -e $entry ] || eager $entry; done; }
for remove in 'eager vms; eager secrets; eager tofu' 'find $dir -delete' 'rsync -r --delete $T/empty/ $dir' 'rm -rf $dir' 'rmtree $dir'; do
    id=$(blixard new vms name=web image=tiny disk=16M)
    for verb in start kill 'snapshot name=one'; do echo $verb > vms/web/ctl; cat vms/web/wait; done
    echo name=kept | tee secrets/new tofu/new
    for dir in vms/web/ $MOUNT/; do eval "$remove" 2> /dev/null || true; done
    ls -d vms/web/snapshots/one/status {secrets,tofu}/kept/status images/tiny/status
    for object in vms/$id {secrets,tofu}/kept; do blixard rm $object; until_true "! test -e $object"; done
done
"#,
    );
}

#[test]
fn a_protected_workspace_is_neither_cleared_nor_deleted() {
    on_both_mounts(
        &simulated(),
        r#"
echo name=prod protect=yes > tofu/new
fails rmdir tofu/prod
fails tee tofu/prod/ctl <<< clear
tail -n 1 err | grep protected
echo set protect=no require-lock=yes > tofu/prod/ctl
fails tee tofu/prod/ctl <<< clear
tail -n 1 err | grep require-lock
rmdir tofu/prod
"#,
    );
}

#[test]
fn a_killed_writer_leaves_the_old_value() {
    on_both_mounts(
        &simulated(),
        r#"
killed() { fails sh -c 'printf "\043!/bin/cut\n%8192s"; kill -KILL $$' > $1; }
id=$(blixard new vms image=tiny)
echo name=i$id | tee images/new secrets/new
killed images/i$id/data
grep failed images/i$id/wait
killed secrets/i$id/value
blixard image import grub$id /usr/lib/grub-rescue/grub-rescue-cdrom.iso
vm=vms/$(blixard new vms image=grub$id memory=128M disk=16M)
echo '#!/bin/good' | blixard write $vm/userdata
killed $vm/userdata
same "$(cat $vm/userdata)" '#!/bin/good'
{ echo '#!/bin/new'; fails sh -c 'kill -KILL $$'; } > $vm/userdata
same "$(cat $vm/userdata)" '#!/bin/new'
grep 'state.*empty' secrets/i$id/status
"#,
    );
}
