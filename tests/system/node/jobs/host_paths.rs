//! The host's files that a sandboxed job sees: the configuration of programs, and `jobs.read_only_paths`.

use super::delete_jobs_and_assert_clean;
use crate::node::fixture::{Node, images};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

/// Runs a job that must succeed without a message. Returns its output.
fn output_of(node: &Node, command: &str) -> String {
    let output = node.shell_with("sh", "blixard run \"$COMMAND\" --follow", &[("COMMAND", command)]);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && err.is_empty(), "{command}: {}: {err}", output.status);
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn configured_paths_are_visible_and_read_only() {
    // The sandbox has its own /tmp, so the usual temporary directory would be refused.
    let host = tempfile::tempdir_in("/var/cache").unwrap();
    let path = |name: &str| host.path().join(name).display().to_string();
    for name in ["tools", "v2", "unlisted"] {
        fs::create_dir(path(name)).unwrap();
        fs::set_permissions(path(name), fs::Permissions::from_mode(0o777)).unwrap();
        fs::write(path(&format!("{name}/name")), format!("{name}\n")).unwrap();
    }
    fs::write(path("licence"), "private").unwrap();
    fs::set_permissions(path("licence"), fs::Permissions::from_mode(0o600)).unwrap();
    symlink("v2", path("current")).unwrap();
    symlink(path("unlisted"), path("tools/link")).unwrap();
    let node = Node::prepared(|dir| {
        let paths = ["tools", "current", "licence", "later", "later-link", "tools/link/missing"].map(path);
        fs::write(dir.join("blixard.toml"), format!("jobs.read_only_paths = {paths:?}")).unwrap();
        let (config, images) = (dir.join("blixard.toml").display().to_string(), images().display().to_string());
        ["--hypervisor", "qemu", "--images", &images, "--config", &config].map(str::to_owned).into()
    });
    assert!(node.log_text().contains(&format!("{} does not exist", path("later"))), "{}", node.log_text());
    let in_host = |command: &str| output_of(&node, &format!("cd {} && {command}", host.path().display()));
    assert_eq!(in_host("ls; cat tools/name current/name"), "current\nlicence\ntools\nv2\ntools\nv2\n");
    assert!(in_host("! touch tools/new 2>&1").contains("Read-only file system"));
    assert!(in_host("! cat licence 2>&1").contains("Permission denied"));
    assert_eq!(fs::read_dir(path("unlisted")).unwrap().count(), 1, "nothing was created on the host");

    fs::create_dir(path("later")).unwrap();
    symlink(node.data(), path("later-link")).unwrap();
    assert_eq!(in_host("ls -d later*"), "later\n", "a link that was not checked is not followed");

    let check = format!("BLIXARD_JOBS_READ_ONLY_PATHS={} blixard check-config --config /dev/null", path("etc"));
    symlink("/etc", path("etc")).unwrap();
    let refused = node.shell("sh", &check);
    let err = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && err.contains("which leads to /etc: "), "{err}");
    delete_jobs_and_assert_clean(&node);
}

/// `./soak programs` installs these.
mod soak {
    use super::*;

    #[test]
    fn debians_interpreters_work_with_the_default_limits() {
        let node = Node::qemu();
        let programs = [
            (
                r#"Rscript -e 'png("a.png"); plot(lm(dist ~ speed, cars), 1); invisible(dev.off()); cat(6 * 7)' &&
                   test -s a.png"#,
                "42",
            ),
            (
                r#"echo 'class A { public static void main(String[] a) throws Exception {
                       javax.net.ssl.SSLContext.getDefault(); System.out.print(6 * 7); } }' > A.java &&
                   javac A.java && java A"#,
                "42",
            ),
            (
                r#"python3 -c 'import matplotlib.pyplot as p; p.plot([1, 2]); p.title("a"); p.savefig("a.png")' && ls"#,
                "a.png\n",
            ),
            ("octave-cli --no-history --eval 'disp(det([6 0; 0 7]))'", "42\n"),
            (
                r"printf %s '\documentclass{article}\begin{document}$a$\end{document}' > a.tex &&
                  pdflatex -halt-on-error a > log && ls *.pdf",
                "a.pdf\n",
            ),
            ("openssl req -x509 -newkey ed25519 -nodes -keyout key -out crt -subj /CN=a 2> log && ls crt", "crt\n"),
        ];
        for (command, expected) in programs {
            assert_eq!(output_of(&node, command), expected, "{command}");
        }
        delete_jobs_and_assert_clean(&node);
    }
}
