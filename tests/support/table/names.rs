//! Cases for names, in written attributes and in paths.

use super::Expected::{Accepted, Refused};
use super::{Case, Operation};
use blixard::text::Code::{self, Denied, Exists, Invalid, IsDirectory, NotDirectory, NotFound, NotPermitted};

/// Invalid names, each with text that the message must contain.
const ILLEGAL: &[(&str, &str)] = &[
    ("''", "it is empty"),
    (".", "must start with a lowercase letter"),
    ("..", "must start with a lowercase letter"),
    ("-a", "must start with a lowercase letter"),
    ("a/b", "may contain only lowercase letters"),
    ("../../etc/passwd", "must start with a lowercase letter"),
    ("Web", "must start with a lowercase letter"),
    ("wEB", "may contain only lowercase letters"),
    ("ä", "must start with a lowercase letter"),
    ("a_b", "may contain only lowercase letters"),
    ("'a b'", "may contain only lowercase letters"),
    (r"'a\nb'", "may contain only lowercase letters"),
    ("42", "only digits would be taken for an id"),
    ("new", "it is reserved"),
    ("list", "it is reserved"),
    ("json", "it is reserved"),
    ("events", "it is reserved"),
];

fn attribute_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let mut refused = |path: &str, input: String, expected_text| {
        cases.push(Case::new(Operation::Write, path, input, Refused(Invalid, expected_text)));
    };
    for (name, expected_text) in ILLEGAL {
        refused("vms/new", format!("image=tiny name={name}"), expected_text);
        refused("ipam/new", format!("network=10.77.0.0/24 name={name}"), expected_text);
        refused("users/new", format!("name={name}"), expected_text);
        // An empty name clears the name.
        if *name != "''" {
            refused("vms/{id}/ctl", format!("set name={name}"), expected_text);
        }
        refused("vms/new", format!("image={name}"), expected_text);
        refused("vms/new", format!("image=tiny pool={name}"), expected_text);
    }
    let long = "a".repeat(10 * 1024);
    for path in ["vms/new", "ipam/new", "users/new"] {
        refused(path, format!("name={long}"), "the limit is 63");
    }
    refused("vms/{id}/ctl", format!("set name={long}"), "the limit is 63");
    refused("vms/{id}/ctl", long.clone(), "invalid verb");
    refused("vms/new", format!("{long}=1"), "invalid attribute");
    refused("users/new", "name=none".to_owned(), "reserved for unknown users");
    for (path, with) in [("vms/new", "image=tiny name"), ("vms/{id}/ctl", "set name"), ("users/new", "name")] {
        cases.push(Case::new(Operation::Write, path, format!("{with}=a\0b"), Refused(Invalid, "NUL")));
        let latin1 = [with.as_bytes(), b"=caf\xe9"].concat();
        cases.push(Case::new(Operation::Write, path, latin1, Refused(Invalid, "not UTF-8")));
    }
    let taken = [
        ("vms/new", "image=tiny name=table-web", "the name 'table-web' already exists"),
        ("vms/new", "image=tiny name=table-a\nimage=tiny name=table-a", "the name 'table-a' already exists"),
        ("ipam/new", "name=default network=10.77.0.0/24", "the pool 'default' already exists"),
        ("users/new", "name={me}", "user '{me}' exists already"),
        ("users/new", "name={me} role=viewer", "user '{me}' exists already"),
    ];
    cases.extend(taken.map(|(path, input, text)| Case::new(Operation::Write, path, input, Refused(Exists, text))));
    cases
}

/// Paths that do not exist.
const MISSING_PATHS: &[&str] = &[
    "no-such",
    "vms/no-such/status",
    "vms/no-such",
    "vms/0/status",
    "vms/-1/status",
    "vms/+1/status",
    "vms/0{id}/status",
    "vms/{id} /status",
    "vms/999999999/status",
    "vms/281474976710656/status",
    "vms/18446744073709551615/status",
    "vms/18446744073709551616/status",
    "vms/{gone}/status",
    "vms/table-gone/status",
    "vms/{id}/no-such",
    "vms/{id}/STATUS",
    "nodes/1/status",
    "nodes/no-such/status",
    "images/no-such/status",
    "ipam/0/status",
    "users/none/status",
];

fn path_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let mut at = |operation, path: &[u8], code: Code, expected_text: &'static str| {
        cases.push(Case::new(operation, path, "start", Refused(code, expected_text)).not_in_err_file());
    };
    for path in MISSING_PATHS {
        at(Operation::Read, path.as_bytes(), NotFound, "not found");
        at(Operation::Write, path.as_bytes(), NotFound, "not found");
    }
    at(Operation::Write, b"vms/{gone}/ctl", NotFound, "not found");
    at(Operation::Write, b"vms/999999999/ctl", NotFound, "not found");
    at(Operation::Read, b"vms/caf\xe9/status", NotFound, "not found");
    at(Operation::Read, &[b"vms/".to_vec(), vec![b'a'; 200]].concat(), NotFound, "not found");
    at(Operation::Read, &[b"vms/".to_vec(), vec![b'a'; 300]].concat(), Code::NameTooLong, "");
    at(Operation::Read, b"README/x", NotDirectory, "not a directory");
    at(Operation::Read, b"vms/{id}/status/x", NotDirectory, "not a directory");
    at(Operation::Write, b"vms", IsDirectory, "directory");
    at(Operation::Write, b"vms/{id}", IsDirectory, "directory");
    at(Operation::Rmdir, b"vms/999999999", NotFound, "not found");
    at(Operation::Rmdir, b"vms/{gone}", NotFound, "not found");
    at(Operation::Rm, b"vms/{id}/no-such", NotFound, "not found");
    cases
}

fn create_and_remove_cases() -> Vec<Case> {
    let refused =
        |operation, path: &str, expected_text| Case::new(operation, path, "", Refused(NotPermitted, expected_text));
    let mut cases = vec![
        refused(Operation::Mkdir, "vms/other", "vms/new"),
        refused(Operation::Mkdir, "vms/4242", "vms/new"),
        refused(Operation::Mkdir, "vms/{id}/other", "other"),
        refused(Operation::Mkdir, "other", "other"),
        refused(Operation::Create, "vms/other", "vms/new"),
        refused(Operation::Create, "vms/{id}/notes", "write to the existing files"),
        refused(Operation::Create, "ipam/other", "ipam/new"),
        refused(Operation::Create, "images/other", "images/new"),
        refused(Operation::Create, "other", "nothing can be created here"),
        // One file per directory: a second would look like a recursive removal, and block rmdir.
        refused(Operation::Rm, "README", "part of the tree"),
        refused(Operation::Rm, "vms/new", "part of the tree"),
        refused(Operation::Rm, "jobs/list", "part of the tree"),
        refused(Operation::Rm, "vms/{id}/ctl", "rmdir"),
        refused(Operation::Rm, "images/tiny/status", "rmdir"),
        refused(Operation::Rm, "vms/table-web", "set name="),
        refused(Operation::Rm, "users/{me}/ctl", "belongs to its object"),
        refused(Operation::Rmdir, "vms", "part of the tree"),
        refused(Operation::Rmdir, "nodes/{node}", "/nodes"),
    ];
    let busy = |path: &str, expected_text| Case::new(Operation::Rmdir, path, "", Refused(Code::Busy, expected_text));
    cases.push(busy("ipam/default", "leased"));
    cases.push(busy("images/tiny", "uses it"));
    cases.push(busy("users/{me}", "the last admin"));
    for read_only in ["README", "version", "me", "status", "vms/list", "vms/json", "vms/{id}/status", "vms/{id}/spec"] {
        cases.push(Case::new(Operation::Write, read_only, "anything", Refused(Denied, "is read-only")));
    }
    for (path, input) in [("vms/{id}/ctl", ""), ("vms/new", ""), ("vms/{id}/ctl", "\n"), ("vms/{id}/ctl", "# only\r\n")]
    {
        cases.push(Case::new(Operation::Write, path, input, Accepted));
    }
    cases
}

pub fn cases() -> Vec<Case> {
    attribute_cases().into_iter().chain(path_cases()).chain(create_and_remove_cases()).collect()
}
