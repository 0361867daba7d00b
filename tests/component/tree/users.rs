//! Access control: the permissions of each user on every file, and the view of a confined user.

use super::harness::{Cluster, blocks, read_all, resolve, write};
use blixard::engine::state::{Command, Role, VmId};
use blixard::fs::tree::{Caller, Credential, DirEntry, FileKind, OpenMode, QidPath, Tree};
use blixard::text::{Code, Message, Refusal};
use std::collections::BTreeSet;

const READ: OpenMode = OpenMode { read: true, write: false, truncate: false, append: false, nonblock: true };
const WRITE: OpenMode = OpenMode { read: false, write: true, truncate: false, append: false, nonblock: true };

/// Each path, with the access of five users: the admin root, the operator ann, the viewer vic, an unknown user, and
/// con, an operator confined to vms/1 (root's) and vms/4 (con's own). vms/3 is ann's, and root shares vms/2 with ann
/// and vic.
///
/// r: read; w: write; l: list or follow; d: delete; 0: no access; -: hidden. The first matching row applies,
/// and a `call` has the row of its `ctl`.
const TABLE: &str = "
/README             r   r   r   r   r
/version            r   r   r   r   r
/err                r   r   r   r   r
/errors             r   r   r   r   r
/sync               r   r   r   r   r
/me                 r   r   r   r   r
/schema             r   r   r   r   r
/tokens             rw  rw  rw  rw  rw
/select             rw  rw  rw  rw  rw
/login              rw  rw  rw  rw  rw
/risks              rw  rw  r   r   r
/risks.json         r   r   r   r   r
/events             rw  rw  rw  rw  rw
/log                rw  rw  rw  rw  -
/backup             r   0   0   0   -
/ctl                rw  r   r   r   -
/status             r   r   r   r   -
/json               r   r   r   r   -
/export             r   r   r   r   -
/apply              rw  rw  r   r   -
/upload             rw  rw  r   r   -
/dump               rw  rw  r   r   -
/clock              r   r   r   r   -
/metrics            r   r   r   r   -
/certificates       r   r   r   r   -
/vms                l   l   l   l   l
/vms/new            rw  rw  r   r   -
/vms/list           r   r   r   r   r
/vms/json           r   r   r   r   r
/vms/events         rw  rw  rw  rw  rw
/vms/1              ld  l   l   l   l
/vms/1/ctl          rw  r   r   r   r
/vms/1/console      rw  r   r   r   r
/vms/1/vnc          rw  r   r   r   r
/vms/1/save         rw  r   r   r   r
/vms/1/exec/new     rw  r   r   r   r
/vms/1/dial         rw  r   r   r   r
/vms/1/snapshots/list r r   r   r   r
/vms/1/disk         rw  0   0   0   0
/vms/1/efivars      rw  0   0   0   0
/vms/1/tpm          rw  0   0   0   0
/vms/1/lost         r   0   0   0   0
/vms/1/events       rw  rw  rw  rw  rw
/vms/1/userdata     rw  0   0   0   0
/vms/1/*            r   r   r   r   r
/vms/web            l   l   l   l   l
/vms/2              ld  l   l   l   -
/vms/2/ctl          rw  rw  rw  r   -
/vms/2/console      rw  rw  rw  r   -
/vms/2/vnc          rw  rw  rw  r   -
/vms/2/save         rw  r   r   r   -
/vms/2/exec/new     rw  rw  rw  r   -
/vms/2/dial         rw  rw  rw  r   -
/vms/2/snapshots/list r r   r   r   -
/vms/2/disk         rw  0   0   0   -
/vms/2/efivars      rw  0   0   0   -
/vms/2/tpm          rw  0   0   0   -
/vms/2/lost         r   0   0   0   -
/vms/2/events       rw  rw  rw  rw  -
/vms/2/userdata     rw  0   0   0   -
/vms/2/*            r   r   r   r   -
/vms/3              ld  ld  l   l   -
/vms/3/ctl          rw  rw  r   r   -
/vms/3/console      rw  rw  r   r   -
/vms/3/vnc          rw  rw  r   r   -
/vms/3/save         rw  rw  r   r   -
/vms/3/exec/new     rw  rw  r   r   -
/vms/3/dial         rw  rw  r   r   -
/vms/3/snapshots/list r r   r   r   -
/vms/3/disk         rw  rw  0   0   -
/vms/3/efivars      rw  rw  0   0   -
/vms/3/tpm          rw  rw  0   0   -
/vms/3/lost         r   r   0   0   -
/vms/3/events       rw  rw  rw  rw  -
/vms/3/userdata     rw  rw  0   0   -
/vms/3/*            r   r   r   r   -
/vms/anns           l   l   l   l   -
/vms/4              ld  l   l   l   ld
/vms/4/ctl          rw  r   r   r   rw
/vms/4/console      rw  r   r   r   rw
/vms/4/vnc          rw  r   r   r   rw
/vms/4/save         rw  r   r   r   rw
/vms/4/exec/new     rw  r   r   r   rw
/vms/4/dial         rw  r   r   r   rw
/vms/4/snapshots/list r r   r   r   r
/vms/4/disk         rw  0   0   0   rw
/vms/4/efivars      rw  0   0   0   rw
/vms/4/tpm          rw  0   0   0   rw
/vms/4/lost         r   0   0   0   r
/vms/4/events       rw  rw  rw  rw  rw
/vms/4/userdata     rw  0   0   0   rw
/vms/4/*            r   r   r   r   r
/*/json             r   r   r   r   -
/nodes              l   l   l   l   -
/nodes/list         r   r   r   r   -
/nodes/alpha        l   l   l   l   -
/nodes/alpha/ctl    rw  r   r   r   -
/nodes/alpha/events rw  rw  rw  rw  -
/nodes/alpha/leaks  r   0   0   0   -
/nodes/alpha/recovery r 0   0   0   -
/nodes/alpha/work   rw  0   0   0   -
/nodes/alpha/*      r   r   r   r   -
/ipam               l   l   l   l   -
/ipam/list          r   r   r   r   -
/ipam/new           rw  r   r   r   -
/nodes/new          rw  r   r   r   -
/ipam/default       ld  l   l   l   -
/ipam/default/ctl   rw  r   r   r   -
/ipam/default/*     r   r   r   r   -
/catalogue          l   l   l   l   -
/catalogue/ctl      rw  r   r   r   -
/catalogue/list     r   r   r   r   -
/images             l   l   l   l   -
/images/list        r   r   r   r   -
/images/new         rw  rw  r   r   -
/images/tiny        ld  l   l   l   -
/images/tiny/ctl    rw  r   r   r   -
/images/tiny/data   rw  0   0   0   -
/images/tiny/*      r   r   r   r   -
/storage            l   l   l   l   -
/storage/new        rw  r   r   r   -
/storage/local      ld  l   l   l   -
/storage/local/ctl  rw  r   r   r   -
/storage/local/*    r   r   r   r   -
/storage/*          r   r   r   r   -
/backups            l   l   l   l   -
/backups/new        rw  r   r   r   -
/backups/*          r   r   r   r   -
/hostdevs           l   l   l   l   -
/hostdevs/new       rw  r   r   r   -
/hostdevs/usb       ld  l   l   l   -
/hostdevs/usb/ctl   rw  r   r   r   -
/hostdevs/usb/*     r   r   r   r   -
/hostdevs/*         r   r   r   r   -
/volumes            l   l   l   l   -
/volumes/new        rw  rw  r   r   -
/volumes/events     rw  rw  rw  rw  -
/volumes/*          r   r   r   r   -
/secrets            l   l   l   l   -
/secrets/new        rw  rw  r   r   -
/secrets/ctl        rw  r   r   r   -
/secrets/events     rw  rw  rw  rw  -
/secrets/*          r   r   r   r   -
/operations         l   l   l   l   -
/operations/restore rw  rw  r   r   -
/operations/*       r   r   r   r   -
/hooks              l   l   l   l   -
/hooks/new          rw  rw  r   r   -
/hooks/events       rw  rw  rw  rw  -
/hooks/1            ld  ld  l   l   -
/hooks/1/ctl        rw  rw  r   r   -
/hooks/1/events     rw  rw  rw  rw  -
/hooks/1/*          r   r   r   r   -
/hooks/*            r   r   r   r   -
/tofu               l   l   l   l   -
/tofu/list          r   r   r   r   -
/tofu/new           rw  rw  r   r   -
/users              l   l   l   l   -
/users/list         r   r   r   r   -
/users/new          rw  r   r   r   -
/users/*            ld  l   l   l   -
/users/*/ctl        rw  r   r   r   -
/users/*/tokens     rw  r   r   r   -
/users/*/*          r   r   r   r   -
/jobs               l   l   l   l   -
/jobs/new           rw  rw  r   r   -
/jobs/events        rw  rw  rw  rw  -
/jobs/list          r   r   r   r   -
/jobs/ctl           rw  rw  rw  rw  -
/jobs/evicted       rw  0   0   0   -
/jobs/routes        rw  r   r   r   -
/jobs/queues        l   l   l   l   -
/jobs/queues/list   r   r   r   r   -
/jobs/queues/json   r   r   r   r   -
/jobs/queues/new    rw  r   r   r   -
/jobs/queues/*      ld  l   l   l   -
/jobs/queues/*/ctl  rw  r   r   r   -
/jobs/queues/*/*    r   r   r   r   -
/jobs/1             ld  ld  l   l   -
/jobs/1/ctl         rw  rw  r   r   -
/jobs/1/in          rw  rw  r   r   -
/jobs/1/events      rw  rw  rw  rw  -
/jobs/1/*           r   r   r   r   -
/history            l   l   l   l   -
/history/schema     r   r   r   r   -
/history/*          rw  rw  rw  rw  -
/adapters           l   l   l   l   -
/adapters/list      r   r   r   r   -
/adapters/*         l   l   l   l   -
/adapters/*/ctl     rw  r   r   r   -
/adapters/*/*       r   r   r   r   -
";

struct Row {
    pattern: &'static str,
    cells: Vec<&'static str>,
}

fn rows() -> Vec<Row> {
    let row = |line: &'static str| {
        let mut words = line.split_whitespace();
        Row { pattern: words.next().unwrap(), cells: words.collect() }
    };
    TABLE.lines().filter(|line| !line.is_empty()).map(row).collect()
}

fn matches_pattern(pattern: &str, path: &str) -> bool {
    let (pattern, path): (Vec<_>, Vec<_>) = (pattern.split('/').collect(), path.split('/').collect());
    pattern.len() == path.len() && pattern.iter().zip(path).all(|(p, name)| *p == "*" || *p == name)
}

fn confined(within: &[u64]) -> Command {
    let within = within.iter().map(|id| VmId(*id)).collect();
    Command::UserSetWithin { name: "con".into(), role: Role::Operator, uid: Some(1003), within }
}

/// A cluster with four VMs, a job, a hook and the user con. It is not private: `privacy.rs` tests the reads of one that
/// is.
async fn populated() -> Cluster {
    let cluster = Cluster::new().await;
    cluster.write("ctl", "set private=no").await.unwrap();
    cluster.submit(confined(&[])).await;
    cluster.create_vm("name=web image=tiny memory=64M").await;
    cluster.create_vm("image=tiny memory=64M users=ann,vic").await;
    cluster.write_as(&cluster.caller(1001), "vms/new", "image=tiny memory=64M name=anns").await.unwrap();
    cluster.write_as(&cluster.caller(1003), "vms/new", "image=tiny memory=64M").await.unwrap();
    cluster.write_as(&cluster.caller(1001), "jobs/new", "cmd=true at=1h").await.unwrap();
    cluster.write_as(&cluster.caller(1001), "hooks/new", "url=https://chat.example/").await.unwrap();
    cluster.write("hostdevs/new", "name=usb node=alpha port=1-2 users=ann").await.unwrap();
    cluster.submit(confined(&[1, 4])).await;
    cluster
}

/// The users of the table's columns.
fn callers(cluster: &Cluster) -> [Caller; 5] {
    [0, 1001, 1002, 4_000_000_000, 1003].map(|uid| cluster.caller(uid))
}

async fn check_file(cluster: &Cluster, caller: &Caller, path: &str, place: QidPath, cell: &str) {
    let text = format!("{path} for {}", caller.user);
    let expected = |letter: char| if cell.contains(letter) { None } else { Some(Code::Denied) };
    let opened = cluster.server.open(caller, place, READ);
    if cell.contains('r') {
        read_all(&*opened.unwrap_or_else(|refusal| panic!("{text}: {refusal}")).handle).await.unwrap();
    } else {
        assert_eq!(opened.err().map(|refusal| refusal.code), expected('r'), "{text}");
    }
    let mode = cluster.server.stat(caller, place).unwrap().mode;
    let bits = [('r', 0o444), ('w', 0o222)].map(|(letter, bits)| if cell.contains(letter) { bits } else { 0 });
    assert_eq!(mode, bits[0] | bits[1], "{text}");
    assert_eq!(cluster.server.open(caller, place, WRITE).err().map(|r| r.code), expected('w'), "{text}");
    assert_eq!(cluster.server.truncate(caller, place, 0).err().map(|r| r.code), expected('w'), "{text}");
}

/// Checks that a hidden entry is not found by any operation, even with a qid obtained elsewhere.
async fn check_absent(cluster: &Cluster, caller: &Caller, path: &str, (dir, place): (QidPath, QidPath)) {
    let (server, name) = (&cluster.server, path.rsplit('/').next().unwrap());
    let codes = [
        server.walk(caller, dir, name).err().map(|r| r.code),
        server.stat(caller, place).err().map(|r| r.code),
        server.open(caller, place, READ).err().map(|r| r.code),
        server.open(caller, place, WRITE).err().map(|r| r.code),
        server.truncate(caller, place, 0).err().map(|r| r.code),
        server.readlink(caller, place).err().map(|r| r.code),
        server.name(caller, place).err().map(|r| r.code),
        server.readdir(caller, place, 0, &mut |_| panic!("{path} has entries")).err().map(|r| r.code),
        resolve(server.remove(caller, dir, name, true)).await.err().map(|r| r.code),
        resolve(server.remove(caller, dir, name, false)).await.err().map(|r| r.code),
    ];
    assert_eq!(codes, [Some(Code::NotFound); 10], "{path} for {}", caller.user);
    let mut listed = Vec::new();
    let mut keep = |entry: DirEntry| {
        listed.push(entry.name);
        true
    };
    // The directory may be hidden too.
    let _ = server.readdir(caller, dir, 0, &mut keep);
    assert!(!listed.iter().any(|other| other == name), "{path} is listed for {}", caller.user);
}

async fn check_entry(cluster: &Cluster, caller: &Caller, path: &str, (dir, entry): (QidPath, &DirEntry), cell: &str) {
    let (place, name) = (entry.qid_path, path.rsplit('/').next().unwrap());
    if cell == "-" {
        return check_absent(cluster, caller, path, (dir, place)).await;
    }
    assert_eq!(cluster.server.walk(caller, dir, name).unwrap(), place, "{path} for {}", caller.user);
    match entry.kind {
        FileKind::File | FileKind::Stream => check_file(cluster, caller, path, place, cell).await,
        FileKind::Link => drop(cluster.server.readlink(caller, place).unwrap()),
        FileKind::Directory => {
            cluster.server.readdir(caller, place, 0, &mut |_| true).unwrap();
            if !cell.contains('d') {
                // On one connection, this walk would count as a recursive removal.
                let caller = &Caller { from: path.to_owned(), ..caller.clone() };
                let refusal = resolve(cluster.server.remove(caller, dir, name, true)).await.unwrap_err();
                assert!(
                    matches!(refusal.code, Code::Denied | Code::NotPermitted),
                    "{path} for {}: {refusal}",
                    caller.user
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_of_every_file_match_the_table() {
    let cluster = populated().await;
    let (rows, all_callers) = (rows(), callers(&cluster));
    let mut used = BTreeSet::new();
    for (path, dir, entry) in cluster.all_entries() {
        let row = rows
            .iter()
            .find(|row| matches_pattern(row.pattern, &path.replace("/call", "/ctl")))
            .unwrap_or_else(|| panic!("no row matches {path}"));
        assert_eq!(row.cells.len(), all_callers.len(), "{}", row.pattern);
        used.insert(row.pattern);
        for (caller, cell) in all_callers.iter().zip(&row.cells) {
            check_entry(&cluster, caller, &path, (dir, &entry), cell).await;
        }
    }
    let unused: Vec<_> = rows.iter().map(|row| row.pattern).filter(|pattern| !used.contains(pattern)).collect();
    assert!(unused.is_empty(), "{unused:?}");
    // Forbidden removals were checked above. Permitted ones succeed.
    let all = cluster.all_entries().len();
    for (user, path) in [(4, "4"), (1, "3"), (0, "2")] {
        let vms = cluster.find("vms").unwrap();
        resolve(cluster.server.remove(&all_callers[user], vms, path, true)).await.unwrap();
    }
    assert!(cluster.all_entries().len() < all);
}

#[tokio::test(flavor = "multi_thread")]
async fn confined_user_sees_only_the_paths_to_their_vms() {
    let cluster = populated().await;
    let con = cluster.caller(1003);
    let names = |dir: QidPath, after: u64, max: usize| {
        let mut found = Vec::new();
        let mut keep = |entry: DirEntry| {
            found.push((entry.name, entry.cookie));
            found.len() < max
        };
        cluster.server.readdir(&con, dir, after, &mut keep).unwrap();
        found
    };
    let only = |found: Vec<(String, u64)>| found.into_iter().map(|(name, _)| name).collect::<Vec<_>>();
    assert_eq!(
        only(names(QidPath::ROOT, 0, 99)),
        [
            "README",
            "version",
            "events",
            "err",
            "sync",
            "me",
            "schema",
            "login",
            "tokens",
            "select",
            "errors",
            "risks",
            "risks.json",
            "vms"
        ]
    );
    let vms = cluster.find("vms").unwrap();
    let visible = only(names(vms, 0, 99));
    assert_eq!(visible, ["list", "json", "events", "1", "4", "web"]);
    let events = cluster.open(&con, "events", OpenMode { nonblock: false, ..READ }).unwrap().handle;
    for vm in [3, 1] {
        cluster.write(&format!("vms/{vm}/ctl"), "set cpus=2").await.unwrap();
    }
    let seen = String::from_utf8(resolve(events.read(0, 1 << 16)).await.unwrap().to_vec()).unwrap();
    assert!(seen.contains("vms/1") && !seen.contains("vms/3"), "{seen}");
    for path in ["vms/list", "vms/json"] {
        assert!(cluster.read(path).await.contains("anns"));
        let text = read_all(&*cluster.open(&con, path, READ).unwrap().handle).await.unwrap();
        let text = String::from_utf8(text).unwrap();
        assert!(text.contains("web") && !text.contains("anns"), "{text}");
    }
    // Read one entry at a time while other VMs are created.
    let (mut one_by_one, mut after) = (Vec::new(), 0);
    while let Some((name, cookie)) = names(vms, after, 1).pop() {
        (after, _) = (cookie, one_by_one.push(name));
        cluster.create_vm("image=tiny memory=64M").await;
    }
    assert_eq!(one_by_one, visible);
    // The directory's stat does not reveal the activity of others either.
    let before = cluster.server.stat(&con, vms).unwrap();
    cluster.create_vm("image=tiny memory=64M").await;
    assert_eq!(cluster.server.stat(&con, vms).unwrap(), before);
    cluster.write("vms/1/ctl", "set name=shop").await.unwrap();
    assert_ne!(cluster.server.stat(&con, vms).unwrap().version, before.version, "a name in it has changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_names_only_the_vms_that_its_reader_sees() {
    let cluster = populated().await;
    let refusal = Refusal::busy(Message::join([1, 2, 3].map(Message::vm), " and "));
    for (uid, expected) in [(0, "web and 2 and anns\n"), (1003, "web and 2 and 3\n")] {
        let caller = cluster.caller(uid);
        cluster.server.record_error(&caller, &refusal);
        let read = async |path| {
            let text = read_all(&*cluster.open(&caller, path, READ).unwrap().handle).await.unwrap();
            String::from_utf8(text).unwrap()
        };
        assert!(read("err").await.ends_with(expected), "{uid}");
        assert_eq!(read("errors").await.contains("anns"), uid == 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_files_stop_working_when_access_is_revoked() {
    let cluster = populated().await;
    let con = cluster.caller(1003);
    let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
    let status = cluster.open(&con, "vms/1/status", READ).unwrap().handle;
    let ctl = cluster.open(&con, "vms/4/ctl", mode).unwrap().handle;
    let wait = cluster.open(&con, "vms/4/events", mode).unwrap().handle;
    read_all(&*status).await.unwrap();
    resolve(wait.read(0, 1 << 16)).await.unwrap();
    assert!(blocks(wait.read(0, 100)), "there are no new events");
    let blocked = wait.read(0, 100);
    cluster.submit(confined(&[2])).await;
    cluster.write("vms/4/ctl", "set cpus=3").await.unwrap();
    assert_eq!(
        resolve(blocked).await.unwrap_err().code,
        Code::NotFound,
        "events after the revocation are not delivered"
    );
    assert_eq!(resolve(wait.read(0, 100)).await.unwrap_err().code, Code::NotFound);
    assert_eq!(read_all(&*status).await.unwrap_err().code, Code::NotFound);
    assert_eq!(write(&*ctl, "stop").await.unwrap_err().code, Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn user_files_confine_revoke_and_delete() {
    let cluster = populated().await;
    let within = "name=nel role=operator uid=1004 within=vms/web,/vms/3/";
    cluster.write("users/new", within).await.unwrap();
    let text = cluster.read("users/list").await;
    assert!(text.lines().any(|line| line.contains("operator  1004  vms/1,vms/3 ")), "{text}");
    for invalid in ["within=nodes/alpha", "within=1", "within=vms/99", "within=vms/none-such"] {
        let refusal = cluster.write("users/con/ctl", &format!("set {invalid}")).await.unwrap_err();
        assert!(matches!(refusal.code, Code::Invalid | Code::NotFound), "{invalid}: {refusal}");
    }
    cluster.write("users/con/ctl", "set within=''").await.unwrap();
    assert!(!cluster.read("users/con/status").await.contains("within"));
    // Each `set` changes only the attributes that it names.
    cluster.write("users/con/ctl", "set role=viewer\nset uid=54321").await.unwrap();
    let text = cluster.read("users/con/status").await;
    assert!(text.contains("\nrole viewer\n") && text.contains("\nuid 54321\n"), "{text}");
    cluster.write("users/con/ctl", "revoke cert=AB12\nrevoke cert=cd").await.unwrap();
    assert!(cluster.read("users/con/status").await.contains("\nrevoked ab12,cd\n"));
    let certificate = |serial: &str| Credential::Certificate {
        name: "con".into(),
        serial: serial.into(),
        issued_ms: u64::MAX,
        expires_ms: u64::MAX,
    };
    assert!(cluster.server.admit(&certificate("ab12")).is_err() && cluster.server.admit(&certificate("ab")).is_ok());
    assert_eq!(cluster.server.caller(&certificate("ab12"), "", "").user, "none");
    assert_eq!(cluster.server.caller(&certificate("ab"), "", "").user, "con");
    let users = cluster.find("users").unwrap();
    resolve(cluster.server.remove(&cluster.root(), users, "con", true)).await.unwrap();
    assert_eq!(cluster.find("users/con").unwrap_err().code, Code::NotFound);
    assert!(cluster.read("vms/4/status").await.contains("\nowner con\n"), "a deleted user's VMs keep their owner");
    let last = resolve(cluster.server.remove(&cluster.root(), users, "root", true)).await.unwrap_err();
    assert_eq!(last.code, Code::Busy, "{last}");
}
