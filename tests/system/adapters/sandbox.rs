//! Sandbox tests: resource limits and isolation from the host and from other jobs.

use super::fixture::{Fixture, MIB, text, with_timeout};
use crate::support::wait::wait_for_async;
use blixard::engine::adapters::AttemptOutcome;
use blixard::engine::host::job_uid;
use nix::libc;
use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

#[tokio::test]
async fn fork_bomb_hits_the_pid_limit_and_dies_with_the_job() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("f() { f | f & }; f & exec sleep 1000");
    // Enough memory that the pid limit is reached first.
    spec.memory_bytes = 1_024 * MIB;
    let attempt = fixture.start(&spec).await;
    assert_eq!(fixture.read_cgroup_file(&spec, "pids.max"), "512\n");
    wait_for_async("a rejected fork", || !fixture.read_cgroup_file(&spec, "pids.events").starts_with("max 0")).await;
    with_timeout(attempt.cancel(0)).await.unwrap();
    assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Cancelled);
    assert_eq!(fixture.processes(&spec), Vec::<u32>::new());
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn oom_kill_is_reported() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("exec tail /dev/zero");
    (spec.memory_bytes, spec.disk_bytes) = (32 * MIB, MIB);
    let (exit, ..) = fixture.run(&spec).await;
    assert_eq!((&exit.outcome, exit.out_of_memory), (&AttemptOutcome::Signal(9), true), "{exit:?}");
    assert!(exit.oom_kills > 0, "{exit:?}");
    let peak = exit.memory_peak_bytes.unwrap();
    assert!((30 * MIB..=33 * MIB).contains(&peak), "{exit:?}");
    // Filling /tmp counts as memory use too. The shell continues when its child is killed.
    let mut spec = fixture.spec("head -c 100000000 /dev/zero > /tmp/x; echo $?");
    (spec.memory_bytes, spec.disk_bytes) = (32 * MIB, MIB);
    let (exit, out, err) = fixture.run(&spec).await;
    let stderr = text(&err);
    assert!(exit.out_of_memory || stderr.contains("No space left"), "{exit:?} {} {stderr}", text(&out));
    fixture.remove_and_assert_clean(&spec).await;
}

#[tokio::test]
async fn work_dir_has_a_size_limit_separate_from_memory() {
    let Some(fixture) = Fixture::new() else { return };
    let fill =
        "head -c 100000000 /dev/zero > a; echo $?; stat -c %s a; echo x > b || echo full; rm a; echo y > b && cat b";
    let mut spec = fixture.spec(fill);
    (spec.memory_bytes, spec.disk_bytes) = (16 * MIB, 24 * MIB);
    let (exit, out, err) = fixture.run(&spec).await;
    assert!(text(&err).contains("No space left on device"), "{}", text(&err));
    assert_eq!(text(&out), format!("1\n{}\nfull\ny\n", 24 * MIB + 4_096));
    assert_eq!((exit.outcome, exit.out_of_memory), (AttemptOutcome::Code(0), false));
    // The number of files is bounded as well.
    let mut spec = fixture.spec("");
    spec.argv = [
        "/usr/bin/perl",
        "-e",
        "$i = 0; $i++ while mkdir $i; print \"$!\\n\"; print $i > 60000 && $i <= 65536; rmdir $_ for 0 .. $i",
    ]
    .map(str::to_owned)
    .into();
    let (_, out, err) = fixture.run(&spec).await;
    assert_eq!(text(&out), "No space left on device\n1", "{}", text(&err));
}

#[tokio::test]
async fn host_files_and_processes_are_hidden() {
    let Some(fixture) = Fixture::new() else { return };
    let secret = fixture.dir().join("secret");
    std::fs::write(&secret, "secret").unwrap();
    let job = fixture.spec("true");
    let private = ["/root", "/home", "/var/lib/dpkg", "/sys", "/n", "/boot", "/mnt", "/srv", "/opt"];
    let credentials = ["/etc/shadow", "/etc/ssl/private", "/etc/ssh", "/etc/apt", "/etc/environment"];
    let paths = [&private[..], &credentials].concat();
    let fixture_paths = [secret.as_path(), fixture.dir(), job.run_dir.as_path()];
    for path in paths.iter().map(std::path::Path::new).chain(fixture_paths) {
        let out = fixture.stdout_of(&format!("ls -d {} 2>&1; echo", path.display())).await;
        assert!(out.contains("No such file or directory"), "{}: {out}", path.display());
    }
    assert_eq!(
        fixture
            .stdout_of("ls /; ls /dev; ls -A /run /home 2>/dev/null; true")
            .await
            .split_whitespace()
            .collect::<Vec<_>>(),
        {
            let mut root: Vec<String> =
                ["dev", "etc", "proc", "run", "tmp", "usr", "var", "work"].map(str::to_owned).into();
            let programs = ["bin", "sbin", "lib", "lib32", "lib64", "libx32"];
            root.extend(
                programs.iter().filter(|p| std::path::Path::new("/").join(p).exists()).map(|p| (*p).to_owned()),
            );
            root.sort();
            let rest = "fd full null random shm stderr stdin stdout urandom zero /run:";
            [root, rest.split_whitespace().map(str::to_owned).collect()].concat()
        }
    );
    // Only the job's own processes are visible, with init as pid 1. The job sends no signal if it sees the host's.
    let pids = fixture.stdout_of(
        "ls /proc | grep -c '^[0-9]'; cat /proc/1/comm; ls /proc/1/cwd /proc/1/fd 2>&1; \
         grep -qx blixard /proc/1/comm && { kill -9 1; kill -9 -1; }; true",
    );
    let seen = pids.await;
    let (count, rest) = seen.split_once('\n').unwrap();
    // The two processes of the pipeline may not have started yet, or may have exited.
    assert!((2..=5).contains(&count.parse::<u32>().unwrap()) && rest.starts_with("blixard\n"), "{seen}");
    assert_eq!(seen.matches("Permission denied").count(), 2, "{seen}");
}

#[tokio::test]
async fn job_reads_the_configuration_that_programs_need() {
    let Some(fixture) = Fixture::new() else { return };
    // A link, a file, and a file in a directory that is not passed on as a whole.
    for path in ["/etc/os-release", "/etc/debian_version", "/etc/ssl/openssl.cnf"] {
        let on_host = std::fs::read_to_string(path).unwrap_or_default();
        assert_eq!(fixture.stdout_of(&format!("cat {path}; ! test -w {path}")).await, on_host, "{path}");
    }
}

/// No probe may change the host, even if it runs there as root because the sandbox is broken.
#[tokio::test]
async fn job_can_write_only_to_its_own_directories() {
    let Some(fixture) = Fixture::new() else { return };
    let read_only = "for path in / /usr /usr/bin /etc /dev /var /run /proc/sys/kernel/hostname; do
        test -e $path && ! test -w $path || echo $path
    done";
    assert_eq!(fixture.stdout_of(read_only).await, "", "these are missing or writable");

    // The job writes only after it has found the directory empty, which the host's is not.
    let _host_files = ["/tmp", "/dev/shm", "/var/tmp"].map(|dir| tempfile::NamedTempFile::new_in(dir).unwrap());
    let writable = "for dir in /tmp /dev/shm /var/tmp /work; do
        cd $dir && test -z \"$(ls -A)\" && echo x > x && cat x && rm x || break
    done";
    assert_eq!(fixture.stdout_of(writable).await, "x\nx\nx\nx\n");

    let syscall =
        |number, arguments| format!("perl -e '@a = ({arguments}); syscall({number}, @a) == 0 or die \"$!\\n\"'");
    let privileged = [
        // With the privilege, these fail with ENODEV, fail with EINVAL, and set nothing.
        syscall(libc::SYS_mount, "qw(none /tmp no-such-type), 0, 0"),
        syscall(libc::SYS_sethostname, "0, -1"),
        syscall(libc::SYS_settimeofday, "0, 0"),
        // These affect only the caller and its own directory.
        syscall(libc::SYS_chroot, "qw(/)"),
        "unshare -Ur true".to_owned(),
        "unshare -m true".to_owned(),
        "dmesg".to_owned(),
        "mknod null c 1 3".to_owned(),
        "touch file; chown 0 file".to_owned(),
    ];
    for probe in privileged {
        let (exit, _, err) = fixture.run(&fixture.spec(&probe)).await;
        assert!(text(&err).contains("Operation not permitted"), "{probe}: {exit:?} {}", text(&err));
    }
    // The job inherits the test's nice value, which need not be 0.
    assert_eq!(fixture.stdout_of("echo $(($(nice -n -5 nice 2> /dev/null) - $(nice)))").await, "0\n");
}

#[tokio::test]
async fn job_ignores_no_signal_although_the_daemon_does() {
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
        // SAFETY: no handler function is installed.
        #[allow(unsafe_code)]
        let _previous = unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    let Some(fixture) = Fixture::new() else { return };
    let ignored = fixture.stdout_of("sed -n 's/^SigIgn:\\t//p' /proc/self/status").await;
    // Signals 32 and 33 belong to libc and are left alone.
    assert_eq!(u64::from_str_radix(ignored.trim(), 16).unwrap() & !0x1_8000_0000, 0, "{ignored}");
}

#[tokio::test]
async fn job_has_no_privileges_and_cannot_gain_any() {
    let Some(fixture) = Fixture::new() else { return };
    let spec = fixture.spec("grep -E '^(Uid|Gid|Groups|SigBlk|Cap[A-Z][a-z]*|NoNewPrivs|Seccomp):' /proc/self/status");
    let (_, out, _) = fixture.run(&spec).await;
    let (out, uid, none) = (text(&out), job_uid(spec.job), "0".repeat(16));
    let words: Vec<&str> = out.split_whitespace().collect();
    let uid = uid.to_string();
    let mut expected = vec!["Uid:", &uid, &uid, &uid, &uid, "Gid:", &uid, &uid, &uid, &uid, "Groups:"];
    for set in ["SigBlk:", "CapInh:", "CapPrm:", "CapEff:", "CapBnd:", "CapAmb:"] {
        expected.extend([set, &none]);
    }
    expected.extend(["NoNewPrivs:", "1", "Seccomp:", "2"]);
    assert_eq!(words, expected);
    // Setuid programs are visible but grant no privileges.
    let setuid = fixture
        .stdout_of("find /usr/bin -perm -4000 -type f | head -n 1; cp /bin/sh sh; chmod 4755 sh; ./sh -p -c 'id -u'")
        .await;
    let lines: Vec<&str> = setuid.lines().collect();
    assert_ne!(lines.last(), Some(&"0"), "{setuid}");
    let setuid_program = std::path::Path::new("/usr/bin/passwd");
    if setuid_program.exists() {
        let (exit, ..) =
            fixture.run(&fixture.spec("/usr/bin/passwd -S root; /usr/bin/su -c true root </dev/null")).await;
        assert!(matches!(exit.outcome, AttemptOutcome::Code(code) if code != 0), "{exit:?}");
    }
}

/// A command that connects to `to` and prints the result. Uses Perl, which every Debian has.
fn connect(to: &str) -> String {
    format!(
        "perl -MIO::Socket -e 'print IO::Socket::INET->new(PeerAddr => \"{to}\", Timeout => 2) ? \"open\" : \"$!\"'"
    )
}

#[tokio::test]
async fn job_without_network_reaches_only_its_own_loopback() {
    let Some(fixture) = Fixture::new() else { return };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    assert_eq!(
        fixture.stdout_of(&connect(&format!("127.0.0.1:{port}"))).await,
        "Connection refused",
        "the job has its own loopback"
    );
    assert_eq!(fixture.stdout_of(&connect("192.0.2.1:80")).await, "Network is unreachable");
    assert_eq!(fixture.stdout_of("ls /proc/sys/net/ipv4/conf").await, "all\ndefault\nlo\n");
    let itself = "perl -MIO::Socket -e '$l = IO::Socket::INET->new(LocalAddr => \"127.0.0.1\", Listen => 1); \
                  print IO::Socket::INET->new(PeerAddr => \"127.0.0.1\", PeerPort => $l->sockport) ? \"open\" : $!'";
    assert_eq!(fixture.stdout_of(itself).await, "open", "its own loopback works");
    // Abstract Unix sockets and non-IP socket families are blocked too.
    let name = format!("blixard-test-{}", std::process::id());
    let _abstract = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    let by_name = format!(
        "perl -MSocket -e 'socket($s, AF_UNIX, SOCK_STREAM, 0); print connect($s, pack_sockaddr_un(\"\\0{name}\")) ? \
         \"open\" : $!'"
    );
    assert_eq!(fixture.stdout_of(&by_name).await, "Connection refused");
    for family in [40, 38, 17] {
        let socket = format!("perl -e 'print socket($s, {family}, 3, 0) ? \"open\" : $!'");
        assert_eq!(fixture.stdout_of(&socket).await, "Operation not permitted", "family {family}");
    }
}

#[tokio::test]
async fn netlink_is_denied_and_proc_lists_the_interfaces() {
    let Some(fixture) = Fixture::new() else { return };
    let netlink = "perl -e 'print socket($s, 16, 3, 0) ? \"open\" : $!'";
    assert_eq!(fixture.stdout_of(netlink).await, "Operation not permitted");
    let listing = "grep -o 'lo:' /proc/net/dev; grep -o -m 1 127.0.0.1 /proc/net/fib_trie";
    assert_eq!(fixture.stdout_of(listing).await, "lo:\n127.0.0.1\n");
}

/// A network namespace may be reused by a later job, but only if the reuse cannot be observed.
#[tokio::test]
async fn each_job_gets_a_clean_private_network_namespace() {
    let Some(fixture) = Fixture::new() else { return };
    let counters = "sed -n 's/^ *lo: *//p' /proc/net/dev | tr -s ' '";
    // All jobs listen on the same port at once. Half of them send traffic.
    let listen_command = "perl -MIO::Socket -e '$| = 1; $l = IO::Socket::INET->new(LocalAddr => \"127.0.0.1:7777\", Listen => 1) or \
         die $!; IO::Socket::INET->new(PeerAddr => \"127.0.0.1:7777\") or die $! if $ARGV[0]; print \"listens\\n\"; \
         <STDIN>'";
    let zero_counters = format!("{}\n", ["0"; 16].join(" "));
    for _ in 0..3 {
        let mut specs: Vec<_> =
            (0..20).map(|n| fixture.spec(&format!("{counters}; {listen_command} {}", n % 2))).collect();
        specs.iter_mut().for_each(|spec| spec.input = true);
        let mut attempts = Vec::new();
        for spec in &specs {
            attempts.push(fixture.start(spec).await);
        }
        for spec in &specs {
            fixture.expect_stdout(&spec.run_dir, &format!("{zero_counters}listens\n")).await;
        }
        for (attempt, spec) in attempts.iter().zip(&specs) {
            with_timeout(attempt.end_input()).await.unwrap();
            assert_eq!(with_timeout(attempt.ended()).await.unwrap().outcome, AttemptOutcome::Code(0));
            fixture.remove_and_assert_clean(spec).await;
        }
    }
}

#[tokio::test]
async fn job_with_network_shares_the_host_network() {
    let Some(fixture) = Fixture::new() else { return };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut spec = fixture.spec(&connect(&listener.local_addr().unwrap().to_string()));
    spec.network = true;
    let (_, out, err) = fixture.run(&spec).await;
    assert_eq!(text(&out), "open", "{}", text(&err));
    // The job is still unprivileged.
    let mut spec = fixture.spec("cat /etc/resolv.conf; ls /root");
    spec.network = true;
    let (_, out, err) = fixture.run(&spec).await;
    assert_eq!(text(&out), std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    assert!(text(&err).contains("No such file"), "{}", text(&err));
}

#[tokio::test]
async fn jobs_do_not_see_each_other() {
    let Some(fixture) = Fixture::new() else { return };
    let mut spec = fixture.spec("echo secret > /work/s; echo secret > /tmp/s; echo ready; read go");
    spec.input = true;
    let other = fixture.start(&spec).await;
    fixture.expect_stdout(&spec.run_dir, "ready\n").await;
    let seen = fixture.stdout_of("ls /work /tmp; ls /proc | grep -c '^[0-9]'").await;
    assert!(seen.starts_with("/tmp:\n\n/work:\n") && seen.lines().count() == 4, "{seen}");
    with_timeout(other.end_input()).await.unwrap();
    with_timeout(other.ended()).await.unwrap();
    with_timeout(fixture.adapter().remove(&spec.run_dir)).await.unwrap();
}

#[tokio::test]
async fn job_inherits_no_file_descriptors() {
    let Some(fixture) = Fixture::new() else { return };
    let secret = std::fs::File::create(fixture.dir().join("secret")).unwrap();
    rustix::io::fcntl_setfd(&secret, rustix::io::FdFlags::empty()).unwrap();
    // The last descriptor is the directory being listed.
    assert_eq!(fixture.stdout_of("ls /proc/self/fd").await, "0\n1\n2\n3\n");
}
