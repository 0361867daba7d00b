//! Cases for attribute values, verbs, lines and whole writes.

use super::Expected::{Accepted, Refused};
use super::{Case, Operation};
use blixard::text::Code::{self, Busy, Exists, Invalid, NoSpace, NotFound, Stale, TooLong};

/// Rows of (input, errno, text that the message must contain).
type Rows = &'static [(&'static str, Code, &'static str)];

/// Bad values for each VM attribute: wrong type, zero, negative, absurd or empty.
const VM_VALUES: Rows = &[
    ("cpus=two", Invalid, "cpus=two"),
    ("cpus=''", Invalid, "cpus="),
    ("cpus=0", Invalid, "between 1 and 64"),
    ("cpus=-1", Invalid, "whole number"),
    ("cpus=+1", Invalid, "whole number"),
    ("cpus=1.5", Invalid, "whole number"),
    ("cpus=0x2", Invalid, "whole number"),
    ("cpus=２", Invalid, "whole number"),
    ("cpus=65", Invalid, "between 1 and 64"),
    ("cpus=4294967297", Invalid, "cpus=4294967297"),
    ("cpus=99999999999999999999999", Invalid, "cpus=999"),
    ("memory=lots", Invalid, "memory"),
    ("memory=''", Invalid, "memory"),
    ("memory=0", Invalid, "between 32M and 1T"),
    ("memory=2048", Invalid, "invalid memory=2048: it has no unit; did you mean 2048M?"),
    ("memory=4", Invalid, "did you mean 4G?"),
    ("memory=64", Invalid, "did you mean 64M or 64G?"),
    ("memory=-1", Invalid, "memory"),
    ("memory=1,5G", Invalid, "a comma is ambiguous"),
    ("memory=1E", Invalid, "between 32M and 1T"),
    ("memory=16E", Invalid, "memory"),
    ("memory=31M", Invalid, "between 32M and 1T"),
    ("memory=33554433", Invalid, "multiple of 1M"),
    ("memory=128MX", Invalid, "512M"),
    ("disk=big", Invalid, "disk"),
    ("disk=0", Invalid, "between 1M and 16T"),
    ("disk=-1M", Invalid, "disk"),
    ("disk=1K", Invalid, "between 1M and 16T"),
    ("disk=17T", Invalid, "between 1M and 16T"),
    ("disk=1048577", Invalid, "multiple of 1M"),
    ("pool=no-such", NotFound, "ipam/list"),
    ("ip=here", Invalid, "10.42.0.7"),
    ("ip=''", Invalid, "address"),
    ("ip=0", Invalid, "address"),
    ("ip=-1", Invalid, "address"),
    ("ip=10.42.0.7/16", Invalid, "address"),
    ("ip=10.42.0.999", Invalid, "address"),
    ("ip=192.0.2.7", Invalid, "192.0.2.7"),
    ("ip=fd00::7", Invalid, "fd00::7"),
    ("ip=10.42.0.0", Invalid, "10.42.0.0"),
    ("ip=10.42.0.1", Invalid, "10.42.0.1"),
    ("ip=10.42.255.255", Invalid, "10.42.255.255"),
    ("ip={ip}", Exists, "vms/{id}"),
    ("restart=sometimes", Invalid, "never, on-failure, always"),
    ("restart=''", Invalid, "never, on-failure, always"),
    ("restart=0", Invalid, "never, on-failure, always"),
    ("restart=Always", Invalid, "always"),
    ("grace=soon", Invalid, "30s"),
    ("grace=''", Invalid, "grace"),
    ("grace=0", Invalid, "30s"),
    ("grace=5", Invalid, "30s"),
    ("grace=-5s", Invalid, "30s"),
    ("grace=1h1ms", Invalid, "1h"),
    ("grace=99999999999999999999d", Invalid, "grace"),
];

/// Bad lines for `vms/new`.
const VM_LINES: Rows = &[
    ("cpus=1", Invalid, "image= is missing"),
    ("name=table-x", Invalid, "image= is missing"),
    ("image", Invalid, "value is missing"),
    ("image=", Invalid, "it is empty"),
    ("image=no-such", NotFound, "available images: "),
    ("image=tniy", NotFound, "did you mean 'tiny'?"),
    ("image=tiny colour=red", Invalid, "--help, for the list"),
    ("image=tiny cpu=2", Invalid, "did you mean 'cpus'?"),
    ("image=tiny Cpus=2", Invalid, "did you mean 'cpus'?"),
    ("image=tiny cpus=1 cpus=2", Invalid, "'cpus' is given twice"),
    ("image=tiny image=tiny", Invalid, "'image' is given twice"),
    ("image=tiny cpus", Invalid, "cpus=VALUE"),
    ("image=tiny start", Invalid, "'start'"),
    ("start image=tiny", Invalid, "'start'"),
    ("image=tiny =2", Invalid, "no attribute before '='"),
    ("image=tiny name='table-x", Invalid, "not closed"),
    (r"image=tiny id='\t'", Invalid, "escape"),
    ("image=tiny ''", Invalid, "empty"),
    ("image=tiny !name=table-x", Invalid, "not a secret"),
    ("image=tiny !password=sesame", Invalid, "'password'"),
    ("image=tiny id=''", Invalid, "1 to 128"),
    (r"image=tiny id='a\nb'", Invalid, "1 to 128"),
    ("image=tiny version=1", Invalid, "'version'"),
    ("image=tiny\nimage=tiny cpus=0", Invalid, "line 2"),
    ("# two\nimage=tiny\n\nimage=no-such", NotFound, "line 4"),
    ("image=tiny\nimage='", Invalid, "line 2, column 7"),
    ("image=tiny\nimage=tiny ip=10.42.9.9\nimage=tiny ip=10.42.9.9", Exists, "line 3"),
    ("\n", Invalid, "no attributes were given"),
    ("# nothing\r\n  \n", Invalid, "no attributes were given"),
];

/// Bad writes to the ctl of a VM that was never started.
const VM_VERBS: Rows = &[
    ("fly", Invalid, "expected one of: start, stop"),
    ("strat", Invalid, "did you mean 'start'?"),
    ("START", Invalid, "expected one of: start"),
    ("start stop", Invalid, "one verb per line"),
    ("start now", Invalid, "'now'"),
    ("start fast=yes", Invalid, "'fast'"),
    ("start wait=30s", Invalid, "`wait`"),
    ("stop wait=30s", Invalid, "`wait`"),
    ("name=table-x", Invalid, "instead of a verb"),
    ("start version=99", Stale, "is now at version"),
    ("start version=0", Stale, "is now at version"),
    ("start version=x", Invalid, "version=x"),
    ("start version=-1", Invalid, "whole number"),
    ("start version", Invalid, "version=VALUE"),
    ("start version=1 version=1", Invalid, "twice"),
    ("start !version=1", Invalid, "not a secret"),
    ("start id=''", Invalid, "1 to 128"),
    ("stop grace=soon", Invalid, "30s"),
    ("stop grace=-1s", Invalid, "30s"),
    ("stop grace=0", Invalid, "30s"),
    ("stop grace=2h", Invalid, "1h"),
    ("kill grace=1s", Invalid, "'grace'"),
    ("restart", Busy, "use start"),
    ("pause", Busy, "not running"),
    ("resume", Busy, "not paused"),
    ("migrate", Busy, "before its first start"),
    ("migrate node=no-such", NotFound, "nodes/list"),
    ("migrate bandwidth=fast", Invalid, "512M"),
    ("migrate bandwidth=100", Invalid, "1M"),
    ("migrate-cancel node=beta", Invalid, "'node'"),
    ("set", Invalid, "no attribute was given"),
    ("set version=1", Invalid, "no attribute was given"),
    ("set colour=red", Invalid, "--help, for the list"),
    ("set disk=1", Invalid, "disk=1"),
    ("set disk=1G ha=restart", Invalid, "disk is stored on one node"),
    ("set cpus=0", Invalid, "between 1 and 64"),
    ("set cpus=many", Invalid, "whole number"),
    ("set memory=1E", Invalid, "between 32M and 1T"),
    ("set grace=2h", Invalid, "1h"),
    ("set restart=maybe", Invalid, "never"),
    ("set image=no-such", NotFound, "available images: "),
    ("set cpus=2 cpus=3", Invalid, "twice"),
    ("delete now=1", Invalid, "'now'"),
    ("start\nfly", Invalid, "line 2"),
    ("set cpus=2\n# then\nstart version=99", Stale, "line 3"),
    ("delete\nstart", NotFound, "line 2"),
    ("start\ndelete", Busy, "line 2"),
    ("start\0", Invalid, "NUL"),
];

/// Bad writes to the other writable files.
const OTHERS: &[(&str, Rows)] = &[
    (
        "nodes/{node}/ctl",
        &[
            (
                "reboot",
                Invalid,
                "expected one of: promote, demote, cordon, drain, undrain, uncordon, leave, remove, forget, recover",
            ),
            ("extend-lease for=11m", Invalid, "at most 10m"),
            ("extend-lease for=soon", Invalid, "for="),
            ("trace", Invalid, "level= is missing"),
            ("trace level=''", Invalid, "level"),
            ("trace level=inof", Invalid, "did you mean 'info'?"),
            ("trace level=info level=debug", Invalid, "twice"),
            ("trace level=info\nfly", Invalid, "line 2"),
        ],
    ),
    (
        "ipam/new",
        &[
            ("network=10.77.0.0/24", Invalid, "name= is missing"),
            ("name=table-pool", Invalid, "network= is missing"),
            ("name=table-pool network=here", Invalid, "10.43.0.0/16"),
            ("name=table-pool network=10.77.0.0/33", Invalid, "network"),
            ("name=table-pool network=10.77.0.0/-1", Invalid, "network"),
            ("name=table-pool network=10.42.7.0/24", Invalid, "overlaps"),
            ("name=table-pool network=127.0.0.0/8", Invalid, "127.0.0.0"),
            ("name=table-pool network=10.77.0.0/24 gateway=10.78.0.1", Invalid, "10.78.0.1"),
            ("name=table-pool network=10.77.0.0/24 gateway=me", Invalid, "gateway"),
            ("name=table-pool network=10.77.0.0/24 reserved=all", Invalid, "reserved"),
            ("name=table-pool network=10.77.0.0/24 reserved=10.77.0.9-10.77.0.2", Invalid, "10.77.0"),
            ("name=table-pool network=10.77.0.0/24 range=10.77.0.9-10.78.0.2", Invalid, "within 10.77.0.0/24"),
            ("name=table-pool network=10.77.0.0/24 bridge=br0", Invalid, "range=FROM-TO"),
            ("name=table-pool network=10.77.0.0/24 vlan=7", Invalid, "needs bridge="),
            ("name=table-pool network=10.77.0.0/24 colour=7", Invalid, "--help, for the list"),
            ("name=table-pool network=10.77.0.0/24\nname=table-pool network=10.78.0.0/24", Exists, "line 2"),
        ],
    ),
    (
        "ipam/default/ctl",
        &[
            ("delete", Busy, "leased"),
            ("empty", Invalid, "expected one of: delete"),
            ("set", Invalid, "at least one of dhcp"),
            ("set nat=maybe", Invalid, "use yes or no"),
        ],
    ),
    (
        "images/tiny/ctl",
        &[("delete", Busy, "uses it"), ("delete force=1", Invalid, "takes none"), ("download", Invalid, "delete")],
    ),
    (
        "users/new",
        &[
            ("role=viewer", Invalid, "name= is missing"),
            ("name=table-user role=king", Invalid, "viewer, operator, admin"),
            ("name=table-user role=''", Invalid, "viewer, operator, admin"),
            ("name=table-user uid=root", Invalid, "whole number"),
            ("name=table-user uid=-1", Invalid, "whole number"),
            ("name=table-user uid=4294967296", Invalid, "uid=4294967296"),
            ("name=table-user shell=sh", Invalid, "expected one of: name, role, uid"),
        ],
    ),
    (
        "users/{me}/ctl",
        &[
            ("set", Invalid, "at least one of role, uid and within"),
            ("set role=king", Invalid, "viewer"),
            ("set within=nodes/alpha", Invalid, "within= takes VMs"),
            ("set within=vms/999999999", NotFound, "not found"),
            ("set within=vms/{id}", Invalid, "an admin cannot be confined"),
            ("revoke", Invalid, "cert= is missing"),
            ("revoke cert=xyz", Invalid, "hexadecimal"),
            ("delete", Busy, "the last admin"),
            ("fly", Invalid, "set"),
        ],
    ),
    (
        "vms/{id}/events",
        &[
            ("from", Invalid, "from=VALUE"),
            ("from=then", Invalid, "whole number"),
            ("from=-1", Invalid, "whole number"),
            ("to=1", Invalid, "expected one of: from"),
            ("from=1 from=2", Invalid, "twice"),
            ("from=1\nfrom=2", Invalid, "line 2"),
            ("\n", Invalid, "from=SEQ"),
        ],
    ),
    ("events", &[("from=then", Invalid, "whole number")]),
    ("log", &[("from=then", Invalid, "whole number")]),
];

/// Typical shell output. All of it is accepted and changes nothing here.
const SHELL_INPUTS: &[&str] = &[
    "stop",
    "stop\n",
    "stop\r\n",
    "  stop  # never started\n",
    "stop\n\n\n# a comment\n\tstop\n",
    "stop grace=1h",
    "stop id=table-key",
    "stop id=table-key",
    "set grace=30s restart='on-failure'",
];

/// Whole writes.
fn writes() -> Vec<Case> {
    let write = |path: &str, input: Vec<u8>, code, expected_text| {
        Case::new(Operation::Write, path, input, Refused(code, expected_text))
    };
    let two_thousand = |good: &str, bad: &str| format!("{}{bad}", format!("{good}\n").repeat(1_999)).into_bytes();
    let mut not_utf8 = b"start\nset restart=".to_vec();
    not_utf8.push(0xff);
    let long_key = format!("image=tiny id={}", "k".repeat(129));
    vec![
        write("vms/new", vec![b'#'; 64 * 1024 + 1], TooLong, "65536"),
        write("vms/{id}/ctl", vec![b'#'; 64 * 1024 + 1], TooLong, "65536"),
        write("vms/new", two_thousand("image=tiny", "image=tiny cpus=0"), Invalid, "line 2000"),
        write("vms/new", two_thousand("image=tiny", "image=tiny name=table-web"), Exists, "line 2000"),
        write("vms/new", two_thousand("image=tiny", "image=tiny memory="), Invalid, "line 2000"),
        write("vms/{id}/ctl", two_thousand("set cpus=2", "fly"), Invalid, "line 2000"),
        write("vms/{id}/ctl", two_thousand("set cpus=2", "start version=99"), Stale, "line 2000"),
        write("vms/{id}/ctl", two_thousand("set cpus=2", "pause"), Busy, "line 2000"),
        write("vms/{id}/ctl", not_utf8, Invalid, "line 2, column 13"),
        write("vms/new", long_key.into_bytes(), Invalid, "1 to 128"),
        // Two VMs in one transaction request the same address, so neither is created.
        write("vms/new", b"image=tiny ip=10.42.7.7\nimage=tiny ip=10.42.7.7\n".to_vec(), Exists, "line 2"),
        write("vms/{id}/ctl", b"set memory=1T\nstart".to_vec(), NoSpace, "line 2"),
    ]
}

pub fn all() -> Vec<Case> {
    let mut cases = Vec::new();
    let mut refused = |path: &str, input: String, (code, expected_text): (Code, &'static str)| {
        cases.push(Case::new(Operation::Write, path, input, Refused(code, expected_text)));
    };
    for (value, code, expected_text) in VM_VALUES {
        refused("vms/new", format!("image=tiny {value}"), (*code, expected_text));
    }
    let of_vms = [("vms/new", VM_LINES), ("vms/{id}/ctl", VM_VERBS)];
    for (path, rows) in of_vms.iter().chain(OTHERS) {
        for (input, code, expected_text) in *rows {
            refused(path, (*input).to_owned(), (*code, expected_text));
        }
    }
    cases.extend(SHELL_INPUTS.iter().map(|input| Case::new(Operation::Write, "vms/{id}/ctl", input, Accepted)));
    cases.extend(writes());
    cases
}
