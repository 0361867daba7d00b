//! `serve --http`, `blixard token` and `blixard dashboard`, with curl as the client.

use super::fixture::{Node, images, init_cluster, simulated};
use blixard::ninep::identity::Identity;
use blixard::ninep::tls::{self, https::HttpsAcceptor};
use std::path::Path;
use std::process::Command;
use tokio::net::{TcpListener, TcpStream};

/// `get` prints a response's body and status, as the user whose token is in `$T`.
const PRELUDE: &str = r#"curl() { command curl -qsS --noproxy '*' --max-time 30 "$@"; }
get() { curl -H "Authorization: Bearer $T" -w '%{http_code}\n' "$URL$1" "${@:2}"; }
"#;

pub(super) fn arguments(more: &[&str]) -> Vec<String> {
    let images = images();
    let common = ["--hypervisor", "simulated", "--images", images.to_str().unwrap(), "--http", "127.0.0.1:0"];
    common.iter().chain(more).map(|argument| (*argument).to_owned()).collect()
}

/// Runs a script, and returns its stdout and stderr.
pub(super) fn run(node: &Node, token: &str, script: &str) -> String {
    let log = node.log_text();
    let url = log.rsplit_once("serving HTTP at ").unwrap().1.split_whitespace().next().unwrap();
    let output = node.shell_with("bash", &format!("{PRELUDE}{script}"), &[("URL", url), ("T", token)]);
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

pub(super) fn issue(node: &Node, user: &str, role: &str) -> String {
    let script = format!("blixard new users name={user} role={role} >/dev/null; blixard token issue {user}");
    let token = run(node, "", &script);
    assert!(token.starts_with("blx_") && token.lines().count() == 1, "only the token is printed: {token}");
    token.trim().to_owned()
}

#[test]
fn the_response_to_a_cut_disk_is_a_failure() {
    let node = Node::prepared(|_| arguments(&[]).into_iter().map(|word| word.replace("simulated", "qemu")).collect());
    let script = "blixard volume create data size=8M > /dev/null; qemu-img create -q -f qcow2 ../disk 8M
        head -c 100k ../disk | get /tree/volumes/data/data --data-binary @- -o /dev/null
        get /tree/volumes/data/wait -o /dev/null; get /tree/volumes/data/data --data-binary @../disk";
    assert_eq!(run(&node, &issue(&node, "ann", "admin"), script), "400\n500\n204\n");
}

#[test]
fn curl_reads_and_writes_the_tree_with_a_users_rights() {
    let node = Node::prepared(|_| arguments(&[]));
    let (ann, vic) = (issue(&node, "ann", "operator"), issue(&node, "vic", "viewer"));
    for (token, script, expected) in [
        (&ann, "curl $URL/healthz", "ok\n"),
        (&ann, "curl -u anyone:$T $URL/tree/me | head -n 3", "user ann\nrole operator\nauthenticated-by HTTP token\n"),
        (&ann, "get /tree/vms/new -d 'name=web image=tiny memory=64M'", "1\n200\n"),
        (&ann, "get /tree/vms/web/ctl -d start; get /tree/vms/web/wait", "204\nrunning\n200\n"),
        (&vic, "get /tree/vms/ | grep -v '^[ejln]'", "1/\nweb\n200\n"),
        (&vic, "get /tree | grep -x vms/; get /tree/ | tail -n 1", "vms/\n200\n"),
        (&vic, "cmp <(get /tree/README -w '') README && echo same", "same\n"),
        (&vic, "get /tree/vms/1/json -o /dev/null -w '%{content_type}'", "application/json"),
        (&vic, "get /tree/events -I -o /dev/null; get '/tree/events?nonblock'", "200\n200\n"),
        (&vic, "get '/tree/events?nonblock' -d from=1 | grep -c 'users/ann created'", "1\n"),
        (&ann, "get /tree/secrets/new -d name=key; get /tree/secrets/key/value -d hunter2", "1\n200\n204\n"),
        (&ann, "grep -x 'version 1' secrets/key/status", "version 1\n"),
        (&ann, "get /tree/jobs/new -d 'cmd=true in=none'; get /tree/jobs/1/wait", "1\n200\nsucceeded\n200\n"),
    ] {
        assert_eq!(run(&node, token, script), expected, "{script}");
    }
    for (token, script, message, status) in [
        (&ann, "curl -w '%{http_code}\n' $URL/metrics", "blixard token issue", "401"),
        (&ann, "T=${T%????????}00000000 get /tree/me", "unknown, revoked or expired", "401"),
        (&ann, "T=hunter2 get /tree/me", "malformed", "401"),
        (&vic, "get /tree/vms/web/ctl -d stop", "user 'vic' lacks the right", "403"),
        (&ann, "get /tree/users/ann/tokens -d issue", "no permission", "403"),
        (&ann, "get /tree/vms/web/status -d x", "read-only", "403"),
        (&ann, "get /tree/vms/web/ctl -d strat", "did you mean 'start'", "400"),
        (&ann, "get /tree/vms/new -d ''", "the body is empty", "400"),
        (&ann, "get /tree/vms -d x", "directory", "400"),
        (&ann, "get '/tree/me?x=1'", "?nonblock", "400"),
        (&ann, "get /tree/vms/web/stats/x", "not a directory", "404"),
        (&ann, "get /tree/vms/web/statos", "did you mean", "404"),
        (&ann, "get /vms", "/tree/PATH", "404"),
        (&ann, "get /tree/vms/web -X PUT", "POST writes", "405"),
        (&ann, "get /tree/vms/new -d 'name=web image=tiny'", "exists", "409"),
        (&ann, "get /tree/vms/web/disk", "busy", "409"),
        (&ann, "get /tree/vms/web/ctl -d 'stop version=999'", "did not match", "412"),
        (&ann, "head -c 2M /dev/zero | get /tree/vms/new --data-binary @-", "the limit is 1M", "413"),
    ] {
        let output = run(&node, token, script);
        assert!(output.contains(message) && output.ends_with(&format!("\n{status}\n")), "{script}: {output}");
    }
    let metrics = run(&node, &vic, "get /metrics -w '%{http_code} %{content_type}'");
    assert!(metrics.contains("# TYPE blixard_"), "{metrics}");
    assert!(metrics.ends_with("\n200 text/plain; version=0.0.4; charset=utf-8"), "{metrics}");
}

#[test]
fn tokens_survive_a_restart_and_are_stored_nowhere_in_clear() {
    let mut node = Node::prepared(|_| arguments(&["--trace", "info,blixard=trace"]));
    let unknown = run(&node, "", "blixard token issue prometheus 2>/dev/null || blixard token issue prometheus");
    assert!(unknown.starts_with("blixard: ") && unknown.contains("'blixard user create prometheus role=viewer'"));
    let token = issue(&node, "prometheus", "viewer");
    run(&node, "", "blixard token issue prometheus --expires 30d --comment \"it's a spare\"");
    node.kill();
    node.start();
    assert!(run(&node, &token, "get /tree/me").starts_with("user prometheus\n"));

    let (secret, data) = (&token[token.len() - 64..][..24], node.data());
    let search = format!("cat log | grep -c {secret}; zstd -dcf <backup | grep -ac {secret}");
    assert_eq!(run(&node, "", &search), "0\n0\n");
    assert_eq!(run(&node, "", &format!("grep -rlD skip {secret} {}", data.display())), "");
    assert!(node.log_text().contains("Rread") && !node.log_text().contains(secret));

    let id = run(&node, &token, "printf %s $T | sha256sum | head -c 12");
    let list = run(&node, "", "blixard token list");
    let rows: Vec<Vec<&str>> = list.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[1][..3], ["prometheus", id.as_str(), "valid"], "{list}");
    assert!(rows.len() == 3 && list.ends_with("it's a spare\n"), "{list}");
    // curl reports an aborted response with the status 18.
    let script = format!(
        "get /tree/events -D - -w '' --stderr /dev/null | {{ read -r; blixard token revoke prometheus {id}; cat \
         >/dev/null; }}; echo ${{PIPESTATUS[0]}}; get /tree/me -o /dev/null"
    );
    assert_eq!(run(&node, &token, &script), "18\n401\n");
}

#[test]
fn dashboard_explains_how_to_turn_http_on() {
    let output = simulated().shell_with("bash", "blixard dashboard", &[]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && message.contains("blixard serve --http"), "{message}");
}

#[test]
fn logins_and_logouts_survive_a_restart() {
    let mut node = Node::prepared(|_| arguments(&[]));
    issue(&node, "vic", "viewer");
    // The node's port changes, as it may behind a tunnel.
    let browser = r#"as() { curl -b ../$1 --connect-to ::${URL#http://} "http://localhost:9000$2" "${@:3}"; }"#;
    let script = "for jar in kept ended; do
            url=$(blixard dashboard --user vic); as $jar /session -c ../$jar -d ${url#$URL/#login=}
        done
        as ended /session -X DELETE; stat -c %a ../data/logins";
    assert_eq!(run(&node, "", &format!("{browser}\n{script}")), "600\n");
    node.stop();
    node.start();
    let seen = run(&node, "", &format!("{browser}\nas kept /tree/me; as ended /tree/me"));
    assert!(seen.starts_with("user vic\n") && seen.contains("the login has ended"), "{seen}");
}

#[test]
fn an_upload_over_a_websocket_is_complete_only_after_a_normal_close() {
    let node = Node::prepared(|_| arguments(&[]));
    let ann = issue(&node, "ann", "operator");
    let upload = r#"get /tree/images/new -d name=$name >/dev/null
        exec 3<>/dev/tcp/127.0.0.1/${URL##*:}
        printf '%s\r\n' "GET /socket/images/$name/data?mode=w HTTP/1.1" 'Host: localhost' "Authorization: Bearer $T" \
            'Connection: Upgrade' 'Upgrade: websocket' 'Sec-WebSocket-Version: 13' 'Sec-WebSocket-Key: a2V5' '' >&3
        while read -r line <&3 && [ ${#line} -gt 1 ]; do :; done
        for _ in 1 2; do printf '\x82\xfe\x10\x00\0\0\0\0'; printf '\xfa\0%.0s' {1..2048}; done >&3
        printf "$close" >&3; exec 3>&-
        timeout 30 cat images/$name/wait; wc -c < images/$name/data"#;
    for (name, close, expected) in [
        ("cut", "", "failed\n0\n"),
        ("left", r"\x88\x82\0\0\0\0\x03\xe9", "failed\n0\n"),
        ("whole", r"\x88\x82\0\0\0\0\x03\xe8", "ready\n8192\n"),
    ] {
        assert_eq!(run(&node, &ann, &format!("name={name} close='{close}'\n{upload}")), expected, "{name}");
    }
}

/// Replaces `out` with an identity of the node alpha that is valid for `host`.
fn issue_certificate(data: &Path, host: &str, out: &Path) {
    let new = out.with_extension("new");
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    command.args(["ca", "issue", "alpha", "--node", "1", "--host", host, "--data"]).arg(data).arg("--out").arg(&new);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    std::fs::rename(new, out).unwrap();
}

#[test]
fn a_configured_certificate_is_served_and_reloaded() {
    let mut node = Node::prepared(|dir| {
        let (pem, config) = (dir.join("web.pem"), dir.join("b.toml"));
        init_cluster(&dir.join("data"), &["--node", "alpha"]);
        issue_certificate(&dir.join("data"), "one.example", &pem);
        std::fs::write(&config, format!("[http]\ncertificate = {pem:?}\nkey = {pem:?}\n")).unwrap();
        arguments(&["--name", "alpha", "--config", config.to_str().unwrap()])
    });
    let pem = node.dir().join("web.pem");
    let serves = |host: &str| {
        let script = format!("curl --cacert ../data/ca/ca.pem --connect-to ::${{URL#https://}} https://{host}/healthz");
        run(&node, "", &script) == "ok\n"
    };
    assert!(serves("one.example") && !serves("two.example"));
    issue_certificate(&node.data(), "two.example", &pem);
    assert!(serves("two.example") && !serves("one.example"));
    let log_in = |host: &str| {
        let script = "curl -ki $URL/session -d $(blixard dashboard | cut -d= -f2)";
        run(&node, "", &format!("{script} -H 'Host: {host}'"))
    };
    let response = log_in("two.example");
    assert!(response.contains("__Host-blixard-443=") && response.contains("; Secure"), "{response}");
    assert!(log_in("one.example").contains("is not a name of this node"));
    std::fs::write(&pem, "half a file").unwrap();
    assert!(serves("two.example") && node.log_text().contains("keeps using the previous certificate"));

    node.stop();
    assert!(!node.spawn().wait().unwrap().success());
    assert!(node.log_text().contains("web.pem has no certificate"), "{}", node.log_text());
}

#[tokio::test]
async fn https_follows_the_renewal_of_the_nodes_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    init_cluster(&data, &["--node", "alpha"]);
    let path = data.join("ca/node.pem");
    let identity = Identity::read(&path).unwrap();
    let acceptor = HttpsAcceptor::for_node(&identity).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let is_valid_for = async |host: &str| {
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let server = listener.accept().await.unwrap().0;
        tokio::join!(tls::connect(&identity, host, client), acceptor.accept(server)).0.is_ok()
    };
    assert!(is_valid_for("alpha").await && !is_valid_for("renewed.example").await);
    issue_certificate(&data, "renewed.example", &path);
    identity.reload().unwrap();
    assert!(is_valid_for("renewed.example").await);
}
