//! Values as people type them: ordinary spellings are accepted, and read back in canonical form.

use super::harness::Cluster;
use blixard::engine::state::Routes;
use blixard::text::Code;

async fn assert_contains(cluster: &Cluster, path: &str, expected: &str) {
    let text = cluster.read(path).await;
    assert!(text.contains(expected), "{path}: {text}");
}

async fn assert_invalid(cluster: &Cluster, path: &str, text: &str, expected: &str) {
    let refusal = cluster.write(path, text).await.unwrap_err();
    assert!(refusal.code == Code::Invalid && refusal.message.contains(expected), "{text}: {refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sizes() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64MiB disk=1.5gb").await;
    assert_contains(&cluster, "vms/1/spec", " memory=64M disk=1536M ").await;
    assert_invalid(&cluster, "vms/new", "image=tiny memory=1,5G", "a comma is ambiguous").await;

    let rules = "# größe 2GB\nmemory>=1.5G\tdisk<=1024m -> max-memory='8 GB'  # 8GB\r\n-> reject='memory=2GB'\n";
    cluster.write("jobs/routes", rules).await.unwrap();
    let stored = "# größe 2GB\nmemory>=1536M\tdisk<=1024m -> max-memory=8G  # 8GB\r\n-> reject='memory=2GB'\n";
    assert_eq!(cluster.read("jobs/routes").await, stored);
}

/// Nodes of the previous release refuse these, so `apply` must refuse them too.
#[test]
fn the_state_machine_accepts_only_strict_sizes() {
    for size in ["2GB", "512MiB", "512Mi", "1.5G", "'2 G'", "100B"] {
        for rule in [format!("memory>={size} -> queue=a"), format!("-> max-disk={size}")] {
            assert!(Routes::default().replaced(&rule).is_err(), "{rule}");
        }
    }
    Routes::default().replaced("memory>=8192 -> max-disk=2g").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn durations() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", "cmd=true timeout=1.5h grace=00:01:30 keep=1w every='10 min'").await.unwrap();
    for expected in [" timeout=1h30m grace=1m30s ", " every=10m ", " keep=7d"] {
        assert_contains(&cluster, "jobs/1/spec", expected).await;
    }
    for line in ["cmd=true at=01:30:00", "cmd=true at=01:30:00 every=1d"] {
        assert_invalid(&cluster, "jobs/new", line, "a time of day or a duration").await;
    }
    cluster.write("jobs/routes", "timeout>=1.5h -> max-timeout=1w default-timeout=90m\n").await.unwrap();
    assert_eq!(cluster.read("jobs/routes").await, "timeout>=1h30m -> max-timeout=7d default-timeout=90m\n");
}

/// Nodes of the previous release refuse these, so `apply` must refuse them too.
#[test]
fn the_state_machine_accepts_only_strict_durations() {
    for duration in ["1.5h", "10min", "1w", "01:30:00", "1H", "'1h 30m'"] {
        for rule in [format!("timeout>={duration} -> queue=a"), format!("-> max-timeout={duration}")] {
            assert!(Routes::default().replaced(&rule).is_err(), "{rule}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn times() {
    let cluster = Cluster::new().await;
    for (job, every) in [(1, ""), (2, "every=1d")] {
        cluster.write("jobs/new", &format!("cmd=true at='2040-01-01 02:30 Asia/Tokyo' {every}")).await.unwrap();
        assert_contains(&cluster, &format!("jobs/{job}/spec"), " at=2039-12-31T17:30:00.000Z ").await;
        assert_invalid(&cluster, "jobs/new", &format!("cmd=true at='2040-01-01 02:30' {every}"), "no time zone").await;
    }
    assert_contains(&cluster, "jobs/new", "cron without a zone is in UTC").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn booleans() {
    let cluster = Cluster::new().await;
    let spellings = [("true", "yes"), ("On", "yes"), ("1", "yes"), ("FALSE", "no"), ("off", "no"), ("0", "no")];
    for (index, (text, canonical)) in spellings.into_iter().enumerate() {
        cluster.write("jobs/new", &format!("cmd=true every=1d network={text} overlap={text}")).await.unwrap();
        for key in ["network", "overlap"] {
            assert_contains(&cluster, &format!("jobs/{}/spec", index + 1), &format!(" {key}={canonical} ")).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn env_is_repeatable_and_takes_values_of_several_lines() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", r"cmd=true env=Z=a:=b env='KEY:=line1\nYWJj==\n' env='B=2\nA=1'").await.unwrap();
    let spec = cluster.read("jobs/1/spec").await;
    assert!(spec.starts_with(r"cmd=true env='A=1\nB=2\nZ=a:=b' env='KEY:=line1\nYWJj==\n' "), "{spec}");
    cluster.write("jobs/new", &spec).await.unwrap();
    let json: serde_json::Value = serde_json::from_str(&cluster.read("jobs/2/json").await).unwrap();
    let expected = serde_json::json!([["A", "1"], ["B", "2"], ["KEY", "line1\nYWJj==\n"], ["Z", "a:=b"]]);
    assert_eq!(json["spec"]["env"], expected);
    cluster.write("jobs/new", "cmd=true env=A=1 env=B=2 env=A:=3").await.unwrap();
    assert_contains(&cluster, "jobs/3/spec", r"env='A=3\nB=2' ").await;
    assert_invalid(&cluster, "jobs/new", r"cmd=true env='KEY=-----BEGIN\nYWJj'", "NAME:=VALUE").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn env_skips_blank_lines_except_within_a_value() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", r"cmd=true env='\nA=1 \n \n\nB=\n' env= env='\nKEY:=\n\nx\n\n'").await.unwrap();
    let json: serde_json::Value = serde_json::from_str(&cluster.read("jobs/1/json").await).unwrap();
    assert_eq!(json["spec"]["env"], serde_json::json!([["A", "1 "], ["B", ""], ["KEY", "\n\nx\n\n"]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn byte_order_marks_and_crlf() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", "\u{feff}cmd='cd /\r\\nls\r' at=1h\r\n").await.unwrap();
    assert_contains(&cluster, "jobs/1/spec", r"cmd='cd /\nls' ").await;
    cluster.write("jobs/1/ctl", "\u{feff}cancel\r\n").await.unwrap();
    cluster.write("jobs/routes", "\u{feff}# one\r\n\u{feff}-> queue=a\r\n").await.unwrap();
    assert_eq!(cluster.read("jobs/routes").await, "# one\r\n-> queue=a\r\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn typographic_quotes_are_named() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M").await;
    for (path, text) in [
        ("jobs/new", "cmd=“echo hello”"),
        ("jobs/ctl", "explain queue=“ci”"),
        ("vms/new", "image=“tiny”"),
        ("vms/1/ctl", "set name=“web”"),
        ("jobs/routes", "-> queue=a\n-> reject=“not here”"),
        ("jobs/routes", "-> max-memory=“2G”"),
    ] {
        assert_invalid(&cluster, path, text, "“ is a typographic quote").await;
    }
    cluster.write("jobs/new", "cmd='echo “hello”'").await.unwrap();
    cluster.write("jobs/routes", "-> reject='“no” means no'").await.unwrap();
}
