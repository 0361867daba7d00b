//! Sessions driven through the mounted files alone.

use super::Fixture;
use std::os::unix::fs::PermissionsExt;

#[test]
fn a_shell_runs_commands_through_the_files() {
    let f = Fixture::boot();
    let session = f.ok(r#"cd $EXEC; exec 3<>new
        echo "cmd='tr a-z A-Z; echo warning >&2; exit 3' in=open linger=0s" >&3; read n <&3
        ls $n | xargs
        timeout 0.2 cat $n/out || echo interrupted
        echo hello > $n/in
        grep -r HELLO . || echo untouched
        cat $n/out $n/err $n/wait $n/out $n/wait"#);
    assert_eq!(session, "ctl err in out wait\ninterrupted\nuntouched\nHELLO\nwarning\n3\n3\n");
    f.wait_for_no_sessions();

    // Without an open file, a session lasts for its linger time.
    let held = f.ok(r#"cd $EXEC; n=$(blixard new vms/web/exec cmd=cat in=held linger=1h)
        echo one > $n/in; echo two > $n/in; echo eof > $n/ctl; cat $n/out $n/wait; echo close > $n/ctl
        test ! -e $n"#);
    assert_eq!(held, "one\ntwo\n0\n");
    f.ok(r#"echo "cmd='sleep 1000' linger=300ms" > $EXEC/new"#);
    f.wait_for_no_sessions();

    // A session is private to its user, and only users who control the VM can start one.
    f.node.write("users/new", "name=ann role=admin uid=54321\nname=vic role=viewer uid=54322\n").unwrap();
    std::fs::set_permissions(f.node.dir(), PermissionsExt::from_mode(0o755)).unwrap();
    let number = f.ok("blixard new vms/web/exec cmd='echo started; exec sleep 1000' linger=1h");
    let as_user = |uid: u32, line: &str| format!("setpriv --reuid {uid} --regid {uid} --clear-groups {line}");
    let session = format!("$EXEC/{}", number.trim());
    assert_eq!(f.ok(&as_user(54_321, "ls $EXEC")), "new\n");
    f.fails(&as_user(54_321, &format!("cat {session}/out")), 1, "No such file");
    f.fails(&as_user(54_322, "tee $EXEC/new <<< cmd=true"), 1, "Permission denied");
    f.fails(&format!("echo x > {session}/in"), 1, "busy");
    assert_eq!(
        f.ok(&format!("head -n 1 {session}/out; echo signal TERM > {session}/ctl; cat {session}/wait")),
        "started\n143\n"
    );

    // That session has delivered its status, so it is evicted for the last of these.
    f.ok("for i in $(seq 32); do echo 'arg=sleep arg=1000 linger=1h' > $EXEC/new; done");
    f.fails("blixard exec web true", 125, "limit of 32 exec sessions");

    // No session survives into the VM's next start.
    f.node.write("vms/web/ctl", "kill\n").unwrap();
    assert_eq!(f.node.read("vms/web/wait"), "stopped\n");
    f.wait_for_no_sessions();
    f.start();
    assert_eq!(f.ok("blixard exec web echo again"), "again\n");
}
