//! Single sign-on against a real provider. The steps are in dashboard/test/sign-on.js.

use crate::node::fixture::{Node, images, init_cluster};
use crate::support::{namespace, skip};

const CONFIG: &str = "
    hypervisor = 'simulated'
    http = { listen = '127.0.0.1:5680', name = 'admin.example', proxy_port = 443 }
    ingress.listen = '127.0.0.1:8443'
    [oidc]
    issuer = 'http://127.0.0.1:9000'
    client_id = 'blixard'
    admins = ['ops']
    operators = ['developers']
    viewers = ['staff']
";

fn run_in_browser(arguments: &str) {
    if skip::unless_root() {
        return;
    }
    let images = images();
    namespace::enter();
    let node = Node::prepared(|dir| {
        init_cluster(&dir.join("data"), &["--advertise", "127.0.0.1"]);
        let (config, secret) = (dir.join("blixard.toml"), dir.join("secret"));
        std::fs::write(&secret, "\u{feff}s3+cr/et\r\n").unwrap();
        std::fs::write(&config, format!("images = {images:?}{CONFIG}client_secret_file = {secret:?}")).unwrap();
        vec![format!("--config={}", config.display())]
    });
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/dashboard/test/sign-on.js");
    let variables = [("SCRIPT", script), ("NODE_DIR", node.dir().to_str().unwrap())];
    let output = node.shell_with("sh", &format!(r#"node "$SCRIPT" {arguments} 2>&1"#), &variables);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

mod slow {
    #[test]
    fn a_provider_logs_in_browsers_and_the_command_line() {
        super::run_in_browser("");
    }
}

mod soak {
    #[test]
    fn logins_meet_wrong_answers_a_new_key_and_an_outage() {
        super::run_in_browser("--all");
    }
}
