//! One table of bad-input cases, run against the tree directly and through every frontend.
//!
//! Each case is one operation of a shell user. A rejection must have the right errno and a helpful message, and must
//! change nothing. `/err` must have the message, whatever the frontend.

mod attributes;
mod cases;
mod jobs;
mod names;

use blixard::text::Code;

/// A rejection as the caller sees it: the errno, and the message if the frontend carries one.
pub type Refused = (i32, Option<String>);

/// A cluster admin's access to the tree through one frontend. Paths are relative to the root.
pub trait Client {
    /// Opens write-only (as `>>` does), writes all of `data` at once, and closes.
    fn write(&mut self, path: &[u8], data: &[u8]) -> Result<(), Refused>;
    /// Opens for reading and writing, writes, and reads the whole response.
    fn ask(&mut self, path: &[u8], data: &[u8]) -> Result<Vec<u8>, Refused>;
    /// Opens for reading without blocking, and reads to the end.
    fn read(&mut self, path: &[u8]) -> Result<Vec<u8>, Refused>;
    /// rmdir (`directory`) or rm.
    fn remove(&mut self, path: &[u8], directory: bool) -> Result<(), Refused>;
    fn make_directory(&mut self, path: &[u8]) -> Result<(), Refused>;
    /// Creates a new file, as creat(2) does.
    fn create(&mut self, path: &[u8]) -> Result<(), Refused>;
    /// Opens a file for writing, removes `directory`, and then writes to the open file.
    fn write_after_rmdir(&mut self, path: &[u8], directory: &[u8], data: &[u8]) -> Result<(), Refused>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Write,
    Read,
    Rmdir,
    Rm,
    Mkdir,
    Create,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// The operation succeeds and changes nothing that the lists show.
    Accepted,
    /// The operation fails with this errno, and the message contains this text.
    Refused(Code, &'static str),
}

/// One row of the table. The path and input may contain placeholders: `{id}` is the id of an existing VM and `{ip}` its
/// address, `{gone}` a deleted VM, `{node}` the node's name, `{me}` the caller's name, and `{job}` a job that starts
/// far in the future.
#[derive(Debug, Clone)]
pub struct Case {
    pub operation: Operation,
    pub path: Vec<u8>,
    pub input: Vec<u8>,
    pub expected: Expected,
    /// Whether the message must appear in `/err`. A failed path lookup is not recorded there.
    pub in_err_file: bool,
}

impl Case {
    fn new(operation: Operation, path: impl AsRef<[u8]>, input: impl AsRef<[u8]>, expected: Expected) -> Case {
        Case { operation, path: path.as_ref().to_vec(), input: input.as_ref().to_vec(), expected, in_err_file: true }
    }

    fn not_in_err_file(self) -> Case {
        Case { in_err_file: false, ..self }
    }

    /// A description of bounded length, for failure messages.
    fn describe(&self) -> String {
        let bounded = |bytes: &[u8]| {
            let text = String::from_utf8_lossy(bytes.get(..bytes.len().min(80)).unwrap_or_default()).into_owned();
            format!("{text:?}{}", if bytes.len() > 80 { format!("... ({} bytes)", bytes.len()) } else { String::new() })
        };
        format!("{:?} {} to {}", self.operation, bounded(&self.input), bounded(&self.path))
    }
}

/// The values of the placeholders.
struct Placeholders(Vec<(&'static [u8], Vec<u8>)>);

impl Placeholders {
    /// Creates the objects that the cases refer to.
    fn prepare(client: &mut impl Client) -> Placeholders {
        let number = |response: Vec<u8>| String::from_utf8(response).unwrap().trim().to_owned().into_bytes();
        let id = number(client.ask(b"vms/new", b"name=table-web image=tiny memory=64M").unwrap());
        let gone = number(client.ask(b"vms/new", b"name=table-gone image=tiny memory=64M\n").unwrap());
        client.remove(&[b"vms/", gone.as_slice()].concat(), true).unwrap();
        let value = |text: &[u8], key: &str| {
            let text = String::from_utf8(text.to_vec()).unwrap();
            let line = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ').map(str::to_owned));
            line.unwrap_or_else(|| panic!("no line '{key}' in {text}")).into_bytes()
        };
        let status = client.read(&[b"vms/", id.as_slice(), b"/status"].concat()).unwrap();
        let node = value(&client.read(b"status").unwrap(), "node");
        let me = value(&client.read(b"me").unwrap(), "user");
        let ip = value(&status, "ip");
        let job = number(client.ask(b"jobs/new", b"cmd=true in=none at=1000d").unwrap());
        Placeholders(vec![
            (b"{id}", id),
            (b"{gone}", gone),
            (b"{ip}", ip),
            (b"{node}", node),
            (b"{me}", me),
            (b"{job}", job),
        ])
    }

    fn fill(&self, text: &[u8]) -> Vec<u8> {
        self.0.iter().fold(text.to_vec(), |text, (name, value)| replaced(&text, name, value))
    }

    /// A text snapshot of everything that a case could have changed.
    fn snapshot(&self, client: &mut impl Client) -> String {
        let files: [&[u8]; 10] = [
            b"vms/list",
            b"vms/{id}/status",
            b"vms/{id}/spec",
            b"ipam/list",
            b"users/list",
            b"images/list",
            b"jobs/list",
            b"jobs/{job}/status",
            b"jobs/routes",
            b"jobs/queues/default/status",
        ];
        let mut all = String::new();
        for file in files {
            all.push_str(&String::from_utf8(client.read(&self.fill(file)).unwrap()).unwrap());
        }
        all
    }
}

fn replaced(text: &[u8], name: &[u8], value: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.windows(name.len()).position(|window| window == name) {
        out.extend_from_slice(&rest[..at]);
        out.extend_from_slice(value);
        rest = &rest[at + name.len()..];
    }
    out.extend_from_slice(rest);
    out
}

/// Runs all cases and reports all failures together.
pub fn run(client: &mut impl Client) {
    let placeholders = Placeholders::prepare(client);
    let cases: Vec<Case> =
        names::cases().into_iter().chain(cases::all()).chain(jobs::cases()).chain(attributes::cases()).collect();
    let mut failures = Vec::new();
    let mut before = placeholders.snapshot(client);
    for case in &cases {
        if let Err(reason) = check(client, &placeholders, case) {
            failures.push(format!("{}\n    {reason}", case.describe()));
        }
        let after = placeholders.snapshot(client);
        if after != before {
            failures.push(format!("{}\n    changed the tree:\n{before}\n  is now\n{after}", case.describe()));
        }
        before = after;
    }
    let vms = client.read(b"vms/list").unwrap();
    for (file, data) in DELETED_WHILE_OPEN {
        if let Err(reason) = check_deleted(client, file, data) {
            failures.push(format!("{data:?} to {file} of a VM that was deleted after the open\n    {reason}"));
        }
    }
    // Compare only the list: the addresses of these VMs are in quarantine, which shows in the pool.
    assert_eq!(client.read(b"vms/list").unwrap(), vms, "all VMs created since were deleted");
    assert!(cases.len() > 200, "the table has shrunk to {} cases", cases.len());
    assert!(failures.is_empty(), "{} of {} cases failed:\n{}", failures.len(), cases.len(), failures.join("\n"));
    client.remove(&placeholders.fill(b"vms/{id}"), true).unwrap();
    client.write(&placeholders.fill(b"jobs/{job}/ctl"), b"cancel").unwrap();
    client.remove(&placeholders.fill(b"jobs/{job}"), true).unwrap();
}

/// Writes to a VM's file that was opened before the VM was deleted.
const DELETED_WHILE_OPEN: &[(&str, &str)] =
    &[("ctl", "start"), ("ctl", "set name=table-y"), ("ctl", "delete"), ("ctl", "stop\nstop"), ("events", "from=1")];

fn check_deleted(client: &mut impl Client, file: &str, data: &str) -> Result<(), String> {
    let id = client.ask(b"vms/new", b"name=table-late image=tiny memory=64M").unwrap();
    let directory = format!("vms/{}", String::from_utf8(id).unwrap().trim());
    let before = client.read(b"err").unwrap();
    let path = format!("{directory}/{file}");
    let Err((errno, message)) = client.write_after_rmdir(path.as_bytes(), directory.as_bytes(), data.as_bytes()) else {
        return Err("was accepted".to_owned());
    };
    if errno != Code::NotFound.errno() {
        return Err(format!("errno {errno}: {message:?}"));
    }
    check_err_file(client, &before, "")
}

/// Checks that the message was newly added to `/err`.
fn check_err_file(client: &mut impl Client, before: &[u8], expected_text: &str) -> Result<(), String> {
    let err = client.read(b"err").unwrap();
    if err == before {
        return Err("/err has no new entry".to_owned());
    }
    let err = String::from_utf8(err).unwrap();
    let line = err.lines().last().unwrap_or_default();
    check_message(line, expected_text).map_err(|reason| format!("/err: {reason}"))
}

fn check(client: &mut impl Client, placeholders: &Placeholders, case: &Case) -> Result<(), String> {
    let before = client.read(b"err").unwrap();
    let (path, input) = (placeholders.fill(&case.path), placeholders.fill(&case.input));
    let result = match case.operation {
        Operation::Write => client.write(&path, &input),
        Operation::Read => client.read(&path).map(drop),
        Operation::Rmdir => client.remove(&path, true),
        Operation::Rm => client.remove(&path, false),
        Operation::Mkdir => client.make_directory(&path),
        Operation::Create => client.create(&path),
    };
    let (code, expected_text) = match (case.expected, &result) {
        (Expected::Accepted, Ok(())) => return Ok(()),
        (Expected::Accepted, Err(refused)) => return Err(format!("was rejected: {refused:?}")),
        (Expected::Refused(..), Ok(())) => return Err("was accepted".to_owned()),
        (Expected::Refused(code, expected_text), Err(_)) => (code, expected_text),
    };
    let (errno, message) = result.unwrap_err();
    let expected_text = String::from_utf8(placeholders.fill(expected_text.as_bytes())).unwrap();
    if errno != code.errno() {
        return Err(format!("errno {errno}, expected {} ({code:?}): {message:?}", code.errno()));
    }
    if let Some(message) = &message {
        check_message(message, &expected_text)?;
    }
    if case.in_err_file {
        check_err_file(client, &before, &expected_text)?;
    }
    Ok(())
}

fn check_message(message: &str, expected_text: &str) -> Result<(), String> {
    if !message.contains(expected_text) {
        return Err(format!("'{message}' does not contain '{expected_text}'"));
    }
    if message.len() > 1_024 || message.contains(char::is_control) {
        return Err(format!("'{message}' is too long or has control characters"));
    }
    Ok(())
}
