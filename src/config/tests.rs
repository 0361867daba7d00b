//! Configuration tests: every error reports its location, its key and the allowed values.

use super::*;
use std::os::unix::ffi::OsStringExt;

fn options() -> ConfigFlags {
    ConfigFlags { name: Some("alpha".into()), config: Some("/dev/null".into()), ..ConfigFlags::default() }
}

/// Loads a file with this text. Errors are returned with the file's directory stripped.
fn load_file(text: &[u8]) -> Result<Config, Vec<String>> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("b.toml");
    std::fs::write(&path, text).unwrap();
    let options = ConfigFlags { config: Some(path), name: None, ..options() };
    let variables = [("BLIXARD_NAME".into(), "alpha".into())];
    let prefix = format!("{}/", dir.path().display());
    Config::load(&options, variables).map_err(|m| m.iter().map(|m| m.to_string().replace(&prefix, "")).collect())
}

fn only_error_in(text: &str) -> String {
    match load_file(text.as_bytes()) {
        Ok(config) => panic!("{text}: {config:?}"),
        Err(errors) => {
            assert_eq!(errors.len(), 1, "{text}: {errors:?}");
            errors[0].clone()
        }
    }
}

fn load_flags(change: impl FnOnce(&mut ConfigFlags)) -> Result<Config, String> {
    let mut options = options();
    change(&mut options);
    Config::load(&options, []).map_err(|m| m.to_string())
}

fn load_variables(variables: &[(&str, &str)]) -> Result<Config, String> {
    let variables = variables.iter().map(|(k, v)| (OsString::from(k), OsString::from(v)));
    Config::load(&options(), variables).map_err(|m| m.to_string())
}

#[test]
fn defaults() {
    let config = load_flags(|_| ()).unwrap();
    assert_eq!((config.data_dir.to_str(), config.mount.to_str()), (Some("/var/lib/blixard"), Some("/n/blixard")));
    assert_eq!(config.listen, [Dial::Unix("/run/blixard/sock".into())]);
    assert_eq!(config.images, Path::new("/var/lib/blixard/images"));
    assert_eq!((config.hypervisor, config.trace.level.as_str(), config.trace.json), (Hypervisor::Qemu, "info", false));
    let limits = LimitsConfig {
        memory_bytes: None,
        cpus: None,
        drift_max_ms: 500,
        log_keep: 100_000,
        heartbeat_ms: 100,
        job_templates: 8,
    };
    assert_eq!(config.limits, limits);
    assert_eq!(config.lease, LeaseConfig { length_ms: 10_000, drift_percent: 20, grace_ms: 2_000 });
}

#[test]
fn a_file_can_set_every_key() {
    let text = "name = 'beta'\n\
         data = '/d'\n\
         mount = '/m'\n\
         listen = ['tcp!127.0.0.1!0', 'unix!/s']\n\
         insecure_listen = 'tcp!*!564'\n\
         hypervisor = 'simulated'\n\
         images = '/i'\n\
         guest_agent = '/a'\n\
         [trace]\n\
         level = 'warn,blixard::fs=debug'\n\
         json = true\n\
         [limits]\n\
         memory = '8G'\n\
         cpus = 4\n\
         drift = '1s'\n\
         log_keep = 5000\n\
         heartbeat = '200ms'\n\
         job_templates = 2\n\
         [lease]\n\
         length = '5s'\n\
         drift = '2%'\n\
         grace = '1500ms'\n\
         [network]\n\
         dns_upstream = ['192.0.2.53', '[2001:db8::53]:5353']\n\
         [http]\n\
         listen = 'localhost:5680'\n\
         certificate = '/c'\n\
         key = '/k'\n\
         name = 'a.example'\n\
         proxy_port = 443\n\
         [oidc]\n\
         issuer = 'https://id.example'\n\
         client_id = 'b'\n\
         client_secret_file = '/s'\n\
         scopes = 'roles'\n\
         exact_scopes = []\n\
         token_auth_method = 'client_secret_post'\n\
         admin_emails = 'Ann@example.org'\n\
         operator_emails = ['@example.org']\n\
         viewer_emails = []\n\
         groups_claim = 'roles'\n\
         admins = 'Domain Admins'\n\
         operators = []\n\
         viewers = []\n\
         lifetime = '1h'\n\
         [ingress]\n\
         listen = '[::]:443'\n\
         redirect = '[::]:80'\n\
         certificate = '/c'\n\
         key = '/k'\n\
         [storage]\n\
         shared = '/srv/b'\n\
         [jobs]\n\
         read_only_paths = ['/opt']\n";
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("b.toml");
    std::fs::write(&path, text).unwrap();
    let config = Config::load(&ConfigFlags { config: Some(path.clone()), ..ConfigFlags::default() }, []).unwrap();
    assert_eq!(config.name, "beta");
    assert_eq!(config.listen, [Dial::Tcp { host: "127.0.0.1".into(), port: 0 }, Dial::Unix("/s".into())]);
    assert_eq!(config.hypervisor, Hypervisor::Simulated);
    let limits = LimitsConfig {
        memory_bytes: Some(8 << 30),
        cpus: Some(4),
        drift_max_ms: 1_000,
        log_keep: 5_000,
        heartbeat_ms: 200,
        job_templates: 2,
    };
    assert_eq!(config.limits, limits);
    assert_eq!(config.lease, LeaseConfig { length_ms: 5_000, drift_percent: 2, grace_ms: 1_500 });
    assert_eq!(config.dns_upstream, ["192.0.2.53:53", "[2001:db8::53]:5353"].map(|server| server.parse().unwrap()));
    assert!(config.trace.json);
    // The file sets every key in the table, and each location is recorded.
    for key in KEYS {
        assert!(matches!(config.source(key.name), ConfigSource::File { .. }), "{}", key.name);
    }
    let printed = config.print();
    let line = printed.lines().find(|line| line.starts_with("limits.cpus")).unwrap();
    assert_eq!(line.split_whitespace().collect::<Vec<_>>(), ["limits.cpus", "4", &format!("{}:14:8", path.display())]);
}

#[test]
fn a_provider_needs_tls_and_a_group() {
    let error = |lines: &str| only_error_in(&format!("http.listen = '127.0.0.1:1'\n[oidc]\nclient_id = 'b'\n{lines}"));
    assert!(error("issuer = 'https://id.example'").contains("nobody could log in"));
    assert!(error("issuer = 'http://id.example'").contains("must start with https://"));
    assert!(error("issuer = 'https://id.example/.well-known/openid-configuration'").contains("only the issuer"));
    let with_group = |line: &str| error(&format!("issuer = 'https://id.example'\nadmins = 'ops'\n{line}"));
    for everybody in ["*", "@", "*@example.org", "example.org"] {
        assert!(with_group(&format!("viewer_emails = '{everybody}'")).contains("or @example.org"), "{everybody}");
    }
    assert!(with_group("token_auth_method = 'post'").contains("client_secret_post"));
    assert!(with_group("scopes = 'a'\nexact_scopes = 'b'").contains("list all scopes there"));
}

#[test]
fn shared_storage_is_outside_the_data_directory_and_the_tree() {
    assert!(only_error_in("storage.shared = '/var/lib/blixard'").contains("outside the data directory"));
    assert!(only_error_in("storage.shared = '/n/blixard/disks'").contains("hidden by the tree"));
}

#[test]
fn a_path_for_jobs_exposes_nothing_private_and_replaces_nothing_of_the_sandbox() {
    let node = "data = '/opt/b/data'\nstorage.shared = '/srv/b'\nhttp.certificate = '/c'\nhttp.key = '/mnt/tls/key'\n";
    let refused = [
        ("/opt", "contains the data directory, /opt/b/data"),
        ("/opt/b/data/jobs", "is part of the data directory"),
        ("/srv", "contains the shared storage"),
        ("/mnt/tls", "contains a key of this node"),
        ("/n/blixard/vms", "is part of the tree's mount point"),
        ("/etc/blixard.toml", "the configuration"),
        ("/etc/ssl", "contains the host's secrets, /etc/ssl/private"),
        ("/", "would hide the sandbox's own /dev"),
        ("/etc/", "would hide the sandbox's own /etc/job"),
        ("/work/tools", "it is in /work"),
        ("/run/docker.sock", "it is in /run"),
        ("/usr/../opt", "contains '..'"),
        ("opt", "must be absolute"),
        (&"/a".repeat(33), "more than 32 levels deep"),
    ];
    for (path, reason) in refused {
        let error = only_error_in(&format!("{node}jobs.read_only_paths = ['/opt/tools', '{path}']"));
        assert!(error.starts_with("b.toml:5:39: jobs.read_only_paths: ") && error.contains(reason), "{error}");
    }
    let many = format!("jobs.read_only_paths = {:?}", ["/opt"; 33]);
    assert!(only_error_in(&many).contains("it has 33 paths, and the limit is 32"));

    let config = load_variables(&[("BLIXARD_JOBS_READ_ONLY_PATHS", "/usr/share /no-such-directory/")]).unwrap();
    let [warning] = &config.warnings()[..] else { panic!("{:?}", config.warnings()) };
    assert!(warning.contains(": /no-such-directory does not exist"), "{warning}");
}

#[test]
fn a_data_directory_behind_a_link_is_private_too() {
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/usr/share", dir.path().join("link")).unwrap();
    let error = only_error_in(&format!("data = '{}/link/new'\njobs.read_only_paths = '/usr'", dir.path().display()));
    assert!(error.contains("contains the data directory, /usr/share/new"), "{error}");
}

#[test]
fn http_needs_an_address_and_both_or_neither_of_certificate_and_key() {
    assert_eq!(load_flags(|_| ()).unwrap().http, HttpConfig::default());
    let listen = |text: &str| load_flags(|flags| flags.http = Some(text.into())).map(|config| config.http.listen);
    assert_eq!(listen("localhost:5680"), Ok("127.0.0.1:5680".parse().ok()));
    assert_eq!(listen("[::]:1"), Ok("[::]:1".parse().ok()));
    for text in ["5680", ":5680", "alpha:5680", "127.0.0.1", "127.0.0.1:65536", "http://127.0.0.1:5680"] {
        assert!(listen(text).unwrap_err().contains("such as 127.0.0.1:5680"), "{text}");
    }
    assert!(only_error_in("[http]\ncertificate = '/c'").contains("it needs http.key"));
    assert!(only_error_in("[http]\nkey = '/k'").contains("it needs http.certificate"));
}

#[test]
fn the_example_has_every_key() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/blixard.toml");
    let config = Config::load(&ConfigFlags { config: Some(path), ..ConfigFlags::default() }, []).unwrap();
    for key in KEYS {
        assert!(matches!(config.source(key.name), ConfigSource::File { .. }), "{}", key.name);
    }
    let defaults = load_flags(|_| ()).unwrap();
    assert_eq!(
        (&config.data_dir, &config.mount, &config.images),
        (&defaults.data_dir, &defaults.mount, &defaults.images)
    );
    assert_eq!((config.trace, config.hypervisor), (defaults.trace, defaults.hypervisor));
    assert_eq!(config.lease, defaults.lease);
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("b.toml");
    std::fs::write(&path, "name = 'file'\ndata = '/file'\nmount = '/file-m'\nlisten = ['unix!/file-s']\n").unwrap();
    let options = ConfigFlags { config: Some(path), name: Some("flag".into()), ..ConfigFlags::default() };
    let variables =
        [("BLIXARD_NAME", "env"), ("BLIXARD_DATA", "/env"), ("BLIXARD_LISTEN", "tcp!::1!1 tcp!localhost!2")];
    let config = Config::load(&options, variables.map(|(k, v)| (k.into(), v.into()))).unwrap();
    assert_eq!(
        (config.name.as_str(), config.data_dir.to_str(), config.mount.to_str()),
        ("flag", Some("/env"), Some("/file-m"))
    );
    // A list replaces the earlier list; the node's own socket is always added.
    let listen: Vec<_> = config.listen.iter().map(Dial::to_string).collect();
    assert_eq!(listen, ["unix!/env/sock", "tcp!::1!1", "tcp!localhost!2"]);
    assert_eq!(config.source("name"), ConfigSource::Flag("--name"));
    assert_eq!(config.source("data"), ConfigSource::Variable("BLIXARD_DATA".into()));
    assert_eq!(config.source("images"), ConfigSource::Default);
}

#[test]
fn the_file_may_be_named_by_a_variable() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("b.toml");
    std::fs::write(&path, "name = 'beta'").unwrap();
    let variables = [("BLIXARD_CONFIG".into(), path.into_os_string())];
    assert_eq!(Config::load(&ConfigFlags::default(), variables).unwrap().name, "beta");
    let message =
        Config::load(&ConfigFlags::default(), [("BLIXARD_CONFIG".into(), "/nowhere/b.toml".into())]).unwrap_err();
    let expected = "BLIXARD_CONFIG: cannot read the configuration file /nowhere/b.toml: No such file or directory";
    assert!(message.to_string().starts_with(expected), "{message}");
}

#[test]
fn file_errors_have_a_location_key_and_message() {
    let all = "name, data, mount, listen, insecure_listen, hypervisor, images, guest_agent, trace.level, trace.json, \
         limits.memory, limits.cpus, limits.drift, lease.length, lease.drift, lease.grace, limits.log_keep, \
         limits.heartbeat, network.dns_upstream";
    for (text, message) in [
        ("name = 5", "b.toml:1:8: name: invalid value: found an integer, expected a name, such as \"alpha\""),
        ("\n\n  name = 'A'", "b.toml:3:10: name: invalid name 'A': it must start with a lowercase letter or a digit"),
        (
            "name = '42'",
            "b.toml:1:8: name: invalid name '42': a name of only digits would be taken for an id; add a letter",
        ),
        ("data = ''", "b.toml:1:8: data: invalid path: it is empty"),
        ("data = 'x'", "b.toml:1:8: data: invalid path 'x': paths in a configuration file must be absolute"),
        ("data = '/a'\ndata = '/b'", "b.toml:2:1: invalid TOML: duplicate key"),
        ("data = ", "b.toml:1:8: invalid TOML: "),
        ("data = [", "b.toml:1:9: invalid TOML: "),
        ("data = ['/x']", "b.toml:1:8: data: invalid value: found a list, expected a directory"),
        ("data = 1.5", "b.toml:1:8: data: invalid value: found a float"),
        ("data = 2026-11-24", "b.toml:1:8: data: invalid value: found a date or time"),
        ("data = { a = 1 }", "b.toml:1:8: data: invalid value: found a section"),
        ("mount = true", "b.toml:1:9: mount: invalid value: found a boolean"),
        (
            "data = '/x'\nmount = '/x'",
            "b.toml:1:8: data: invalid directory /x: it would be hidden by the tree mounted on /x (mount)",
        ),
        (
            "mount = '/run'",
            "default: listen: invalid directory /run/blixard/sock: it would be hidden by the tree mounted on /run \
             (mount)",
        ),
        ("images = '/n/blixard/i'", "b.toml:1:10: images: invalid directory /n/blixard/i: it would be hidden"),
        ("listen = 'unix!/n/blixard/s'", "b.toml:1:10: listen: invalid directory /n/blixard/s: it would be hidden"),
        ("listen = [\n  'unix!/s',\n  7 ]", "b.toml:3:3: listen: invalid value: found an integer, expected a list"),
        (
            "listen = ['unix!s']",
            "b.toml:1:11: listen: invalid path 's': paths in a configuration file must be absolute",
        ),
        ("listen = ['unix!/s', 'unix!/s']", "b.toml:1:10: listen: invalid dial string 'unix!/s': it is given twice"),
        ("listen = ['/s']", "b.toml:1:11: listen: invalid dial string '/s': it has no '!'; expected a form such as "),
        ("listen = ['tcp!127.0.0.1!65536']", "b.toml:1:11: listen: invalid dial string"),
        (
            "hypervisor = 'qemo'",
            "b.toml:1:14: hypervisor: invalid hypervisor 'qemo': did you mean 'qemu'? expected one of: qemu, \
             simulated, none",
        ),
        ("trace = 'info'", "b.toml:1:9: trace: invalid value: found a string, expected the section [trace]"),
        ("[trace]\nlevel = 'inof'", "b.toml:2:9: trace.level: invalid level 'inof': did you mean 'info'?"),
        ("[trace]\njson = 'maybe'", "b.toml:2:8: trace.json: invalid value 'maybe': must be true or false"),
        ("limits.memory = '1M'", "b.toml:1:17: limits.memory: invalid size '1M': must be from 32M to 1P"),
        (
            "limits.memory = 8192",
            "b.toml:1:17: limits.memory: invalid size '8192': it has no unit; did you mean 8192M?",
        ),
        ("limits.memory = '1E'", "b.toml:1:17: limits.memory: invalid size '1E': must be from 32M to 1P"),
        ("limits.memory = 'much'", "b.toml:1:17: limits.memory: invalid size 'much': expected digits"),
        ("limits.cpus = 0", "b.toml:1:15: limits.cpus: invalid number '0': must be from 1 to 65536"),
        ("limits.cpus = -1", "b.toml:1:15: limits.cpus: invalid number '-1': must be from 1 to 65536"),
        ("limits.cpus = true", "b.toml:1:15: limits.cpus: invalid value: found a boolean, expected a number"),
        ("limits.log_keep = 10", "b.toml:1:19: limits.log_keep: invalid number '10': must be from 1000 to 10000000"),
        ("limits.heartbeat = '1s'", "b.toml:1:20: limits.heartbeat: invalid duration '1s': must be from 50ms to 500ms"),
        ("limits.drift = '0s'", "b.toml:1:16: limits.drift: invalid duration '0s': must be from 1ms to 1m"),
        (
            "lease.length = '5s'\nlimits.heartbeat = '500ms'",
            "b.toml:1:16: lease.length: invalid duration 5s: must be at least 10s, 20 heartbeats",
        ),
        ("lease.length = '999ms'", "b.toml:1:16: lease.length: invalid duration '999ms': must be from 1s to 10m"),
        ("lease.drift = '0%'", "b.toml:1:15: lease.drift: invalid percentage '0%': must be from 1% to 100%"),
        ("lease.drift = '2'", "b.toml:1:15: lease.drift: invalid percentage '2': must be from 1% to 100%"),
        ("lease.grace = '0s'", "b.toml:1:15: lease.grace: invalid duration '0s': must be from 1s to 10m"),
        ("limits.drift = 500", "b.toml:1:16: limits.drift: invalid value: found an integer, expected a duration"),
        ("nmae = 'x'", &format!("b.toml:1:1: nmae: invalid key: did you mean 'name'? valid keys: {all}")),
        ("zzzzzz = 1", &format!("b.toml:1:1: zzzzzz: invalid key: valid keys: {all}")),
        ("[trcae]\nlevel = 'info'", "b.toml:1:2: trcae: invalid key: "),
        ("[trace]\nleval = 'info'", "b.toml:2:1: trace.leval: invalid key: did you mean 'trace.level'?"),
        ("level = 'info'", "b.toml:1:1: level: invalid key: did you mean 'trace.level'?"),
        ("[[trace]]\nlevel = 'info'", "b.toml:1:1: trace: invalid value: found a list, expected the section [trace]"),
    ] {
        let error = only_error_in(text);
        assert!(error.starts_with(message), "{text:?}\n gave {error}\n want {message}");
    }
}

#[test]
fn booleans_are_accepted_in_any_spelling() {
    for (text, json) in [("true", true), ("'yes'", true), ("1", true), ("'Off'", false), ("0", false)] {
        assert_eq!(load_file(format!("trace.json = {text}").as_bytes()).unwrap().trace.json, json, "{text}");
    }
}

#[test]
fn integers_are_accepted_in_any_base() {
    for (text, cpus) in [("0x10", 16), ("1_000", 1_000), ("+4", 4), ("0b11", 3), ("'8'", 8)] {
        assert_eq!(load_file(format!("limits.cpus = {text}").as_bytes()).unwrap().limits.cpus, Some(cpus), "{text}");
    }
    assert_eq!(load_file(b"limits.memory = 1073741824").unwrap().limits.memory_bytes, Some(1 << 30));
    let message = only_error_in("limits.cpus = 99999999999999999999999999");
    assert!(message.contains("invalid number '99999999999999999999999999'"), "{message}");
}

#[test]
fn binary_and_oversized_files_are_rejected() {
    let errors = load_file(b"name = 'a'\n# \xff").unwrap_err();
    assert_eq!(errors, ["b.toml:2:3: invalid text: it is not UTF-8"]);
    assert!(load_file(&vec![b'#'; 300_000]).unwrap_err()[0].contains("it is larger than 262144 bytes"));
    assert!(load_file(b"name = 'a\0b'").unwrap_err()[0].starts_with("b.toml:1:"));
    let message = load_flags(|o| o.config = Some("/dev".into())).unwrap_err();
    assert!(message.starts_with("--config: cannot read the configuration file /dev: Is a directory"), "{message}");
}

#[test]
fn files_saved_on_windows_are_accepted() {
    assert_eq!(load_file("\u{feff}[limits]\r\ncpus = 3\r\n".as_bytes()).unwrap().limits.cpus, Some(3));
    assert!(only_error_in("\u{feff}data = ''").starts_with("b.toml:1:8: "));
    let utf16: Vec<u8> = "\u{feff}[limits]\r\ncpus = 3\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(load_file(&utf16).unwrap().limits.cpus, Some(3));
}

#[test]
fn all_errors_are_reported_together() {
    let errors = load_file(b"name = 1\nlisten = ['x', 'y']\n[limits]\ncpus = 0\nmemmory = 1").unwrap_err();
    let starts: Vec<_> = errors.iter().map(|m| m.splitn(5, ':').take(4).collect::<String>()).collect();
    assert_eq!(
        starts,
        ["b.toml18 name", "b.toml211 listen", "b.toml216 listen", "b.toml48 limits.cpus", "b.toml51 limits.memmory"]
    );
    let lines = "x = 1\ny = [\nz = 1".replace('\n', " \n");
    assert!(load_file(lines.as_bytes()).unwrap_err().iter().all(|m| m.contains("invalid TOML")));
    let many: String = (0..30).map(|n| format!("key{n} = 1\n")).collect();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("b.toml");
    std::fs::write(&path, many).unwrap();
    let message = load_flags(|o| o.config = Some(path)).unwrap_err();
    assert_eq!((message.lines().count(), message.lines().last()), (21, Some("and 10 more errors")));
}

#[test]
fn typographic_quotes_are_named() {
    let errors = load_file("# one\nname = “alpha”\n".as_bytes()).unwrap_err();
    assert!(errors[0].contains("“ is a typographic quote"), "{errors:?}");
}

#[test]
fn overridden_values_are_validated() {
    let message = load_file(b"name = 'B'").unwrap_err();
    assert!(message[0].starts_with("b.toml:1:8: name: invalid name 'B'"), "{message:?}");
}

#[test]
fn errors_name_the_variable_or_flag() {
    let message = load_variables(&[("BLIXARD_DATA", "")]).unwrap_err();
    assert!(message.starts_with("BLIXARD_DATA: data: invalid path: it is empty"), "{message}");
    let message = load_variables(&[("BLIXARD_TRACE_LVEL", "info")]).unwrap_err();
    assert_eq!(message, "BLIXARD_TRACE_LVEL: invalid variable: unknown name; did you mean BLIXARD_TRACE_LEVEL?");
    let message = load_variables(&[("BLIXARD_TRACE_JSON", "2")]).unwrap_err();
    assert_eq!(message, "BLIXARD_TRACE_JSON: trace.json: invalid value '2': must be true or false");
    assert!(load_variables(&[("BLIXARD_PROFILE", "dev"), ("BLIXARD", "unix!/s"), ("HOME", "/")]).is_ok());
    let odd = [("BLIXARD_DATA".into(), OsString::from_vec(vec![b'/', 0xff]))];
    assert_eq!(Config::load(&options(), odd).unwrap_err().to_string(), "BLIXARD_DATA: invalid value: it is not UTF-8");
    let message = load_flags(|o| o.hypervisor = Some("kvm".into())).unwrap_err();
    assert_eq!(message, "--hypervisor: hypervisor: invalid hypervisor 'kvm': expected one of: qemu, simulated, none");
    let message = load_flags(|o| o.name = Some("a/b".into())).unwrap_err();
    assert!(message.starts_with("--name: name: invalid name 'a/b'"), "{message}");
}

#[test]
fn plain_tcp_listens_only_on_loopback() {
    for host in ["127.0.0.1", "127.8.8.8", "::1", "localhost", "::ffff:127.0.0.1"] {
        assert!(load_flags(|o| o.listen = vec![format!("tcp!{host}!0")]).is_ok(), "{host}");
    }
    for host in ["0.0.0.0", "*", "::", "10.0.0.1", "alpha", "localhost.example"] {
        let message = load_flags(|o| o.listen = vec![format!("tcp!{host}!564")]).unwrap_err();
        assert!(
            message.starts_with("--listen: listen: invalid dial string") && message.contains("only loopback"),
            "{message}"
        );
    }
}

#[test]
fn flag_paths_are_relative_to_the_working_directory() {
    let here = std::env::current_dir().unwrap();
    let config = load_flags(|o| o.data = Some("./d".into())).unwrap();
    assert_eq!(config.data_dir, here.join("d"));
    assert_eq!(config.listen, [Dial::Unix(here.join("d/sock"))]);
    let message = load_flags(|o| o.data = Some(format!("/{}", "d".repeat(120)))).unwrap_err();
    assert!(message.contains("give --listen unix!PATH with a shorter one"), "{message}");
    let message = load_flags(|o| o.listen = vec![format!("unix!{}", "d".repeat(107))]).unwrap_err();
    assert!(message.contains("the limit is 107"), "{message}");
}

#[test]
fn node_names_are_derived_from_host_names() {
    for (host, name) in [
        ("alpha", Some("alpha")),
        ("Alpha.Example.ORG", Some("alpha")),
        ("my_host", Some("my-host")),
        ("42", Some("node-42")),
        ("-x-", Some("x")),
        ("(none)", Some("none")),
        ("", None),
        ("___", None),
    ] {
        assert_eq!(node_name_from_host(host).as_deref(), name, "{host}");
    }
    let long = node_name_from_host(&"7".repeat(80)).unwrap();
    assert_eq!(long.len(), name::NAME_BYTES_MAX);
}

#[test]
fn unusable_paths_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let path_in = |name: &str| dir.path().join(name).display().to_string();
    std::fs::write(path_in("file"), "").unwrap();
    let config = load_flags(|o| {
        o.data = Some(path_in("new/data"));
        o.mount = Some(path_in("new/n"));
        o.images = Some(path_in("new/images"));
    })
    .unwrap();
    let message = config.check_paths().unwrap_err().to_string();
    assert_eq!(message, format!("--images: images: directory not found: {}", path_in("new/images")));
    let config = load_flags(|o| {
        o.data = Some(path_in("file/data"));
        o.mount = Some(path_in("n"));
        o.images = Some(dir.path().display().to_string());
        o.listen = vec![format!("unix!{}", path_in("file"))];
    })
    .unwrap();
    let message = config.check_paths().unwrap_err().to_string();
    assert_eq!(
        message,
        format!("--data: data: invalid directory {}: {} is a file", path_in("file/data"), path_in("file"))
    );
}

#[test]
fn an_unprivileged_user_gets_a_hint_about_flags() {
    use rustix::{fs::Access, io::Errno};
    // An unprivileged user: only /tmp is writable, and the image directory is private to root.
    let unprivileged_access = |path: &Path, mode: Access| match path.to_str().unwrap_or_default() {
        "/var/lib/blixard/images" => Err(Errno::ACCESS),
        "/" | "/tmp" | "/var" | "/var/lib" | "/run" if mode == Access::EXISTS => Ok(()),
        "/tmp" => Ok(()),
        "/" | "/var" | "/var/lib" | "/run" => Err(Errno::ACCESS),
        _ => Err(Errno::NOENT),
    };
    let message = |config: &Config| {
        path_checks::check(config, &unprivileged_access).iter().map(ConfigError::to_string).collect::<Vec<_>>()
    };
    let hint = "; run as root, or use your own directories: --data ~/.local/share/blixard --mount ~/n/blixard --images \
         ~/.local/share/blixard/images";
    let config = load_flags(|_| ()).unwrap();
    let expected = [
        "data: permission denied: cannot create /var/lib/blixard, because /var/lib is not writable",
        "mount: permission denied: cannot create /n/blixard, because / is not writable",
        "images: permission denied: /var/lib/blixard/images cannot be read",
        "listen: permission denied: cannot create /run/blixard, because /run is not writable",
    ];
    assert_eq!(message(&config), expected.map(|e| format!("default: {e}{hint}")));
    let config = load_flags(|o| (o.data, o.mount) = (Some("/tmp/d".into()), Some("/tmp/m".into()))).unwrap();
    assert_eq!(message(&config), [format!("default: {}{hint}", expected[2])]);
    let config = load_flags(|o| (o.data, o.mount) = (Some("/var/lib".into()), Some("/tmp/m".into()))).unwrap();
    assert_eq!(message(&config)[0], "--data: data: permission denied: /var/lib cannot be written");
}

#[test]
fn the_packaged_program_prefers_the_packaged_agent() {
    let first = |text: &str, program: &str| {
        load_file(text.as_bytes()).unwrap().guest_agent_candidates_of(Path::new(program)).remove(0)
    };
    assert_eq!(first("images = '/i'", PACKAGED_PROGRAM), Path::new(PACKAGED_GUEST_AGENT));
    assert_eq!(first("images = '/i'", "/src/target/release/blixard"), Path::new("/i/.blixard-guest.gz"));
    assert_eq!(first("guest_agent = '/a'", PACKAGED_PROGRAM), Path::new("/a"));
}
