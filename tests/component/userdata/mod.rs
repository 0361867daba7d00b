//! The validation of user data, against Debian's cloud-init.

use base64::Engine;
use std::path::Path;
use std::process::Command;

mod soak {
    use super::*;

    #[test]
    fn user_data_is_refused_exactly_if_cloud_init_drops_some_of_it() {
        let library = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("cloud-init");
        let mut oracle = Command::new("/usr/bin/python3");
        let output = oracle.args(["-c", include_str!("oracle.py")]).env("PYTHONPATH", library).output().unwrap();
        assert!(
            output.status.success(),
            "see tests/fixtures/make-cloud-init: {}",
            String::from_utf8_lossy(&output.stderr)
        );

        let mut counts = [0, 0];
        let mut differences = String::new();
        for line in String::from_utf8(output.stdout).unwrap().lines() {
            let (input, warnings): (String, Vec<String>) = serde_json::from_str(line).unwrap();
            let input = base64::engine::general_purpose::STANDARD.decode(input).unwrap();
            let verdict = blixard_userdata::check_prefix(&input).and_then(|()| blixard_userdata::parse(&input));
            counts[usize::from(verdict.is_ok())] += 1;
            if verdict.is_ok() != warnings.is_empty() {
                let input = String::from_utf8_lossy(&input);
                differences += &format!("{input:?}\n  {:?}\n  {:?}\n", verdict.err(), warnings.first());
            }
        }
        assert!(differences.is_empty(), "{differences}");
        assert!(counts.iter().all(|count| *count > 1_000), "{counts:?}");
    }
}
