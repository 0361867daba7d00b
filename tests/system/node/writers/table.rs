//! What to write to each writable file, and what must come of it.

use Case::{Dialogue, Request};
use Reply::{Accepted, Refused, ShownIn};

#[derive(Debug, Clone, Copy)]
pub enum Case {
    /// The contents may take many writes, and must arrive whole.
    Data(Data),
    /// The small contents are this line, in which `{n}` is the number of the write. The large ones are a line that is
    /// too long, which must be refused.
    Request(&'static str, Reply),
    /// Like an accepted `Request`, but a writer that cannot read the reply must be told to open the file for that.
    Dialogue(&'static str),
}

#[derive(Debug, Clone, Copy)]
pub enum Reply {
    Accepted,
    /// It is accepted, and this file in the same directory then has `w{n}`.
    ShownIn(&'static str),
    /// The tool fails, and `errors` gets a message with this text.
    Refused(&'static str),
}

#[derive(Debug, Clone, Copy)]
pub enum Data {
    Disk(&'static str),
    Image,
    Secret,
    JobInput,
    ExecInput,
    /// A path, and the signature in the header.
    Firmware(&'static str, &'static str),
    /// A path, and the first line.
    Text(&'static str, &'static str),
    Console,
    TofuState,
}

impl Data {
    pub fn may_be_sparse(self) -> bool {
        matches!(self, Data::Disk(_) | Data::Image | Data::Secret)
    }
}

/// A `call` has the case of the `ctl` beside it.
pub const CASES: &[(&str, Case)] = &[
    // Data.
    ("/vms/ID/disk", Case::Data(Data::Disk("vms/off/disk"))),
    ("/volumes/NAME/data", Case::Data(Data::Disk("volumes/data/data"))),
    ("/images/NAME/data", Case::Data(Data::Image)),
    ("/secrets/NAME/value", Case::Data(Data::Secret)),
    ("/jobs/ID/in", Case::Data(Data::JobInput)),
    ("/vms/ID/exec/N/in", Case::Data(Data::ExecInput)),
    ("/vms/ID/efivars", Case::Data(Data::Firmware("vms/off/efivars", "_FVH"))),
    ("/vms/ID/tpm", Case::Data(Data::Firmware("vms/off/tpm", "_TPM"))),
    ("/vms/ID/userdata", Case::Data(Data::Text("vms/off/userdata", "#!/bin/sh\n"))),
    ("/jobs/routes", Case::Data(Data::Text("jobs/routes", ""))),
    ("/vms/ID/console", Case::Data(Data::Console)),
    ("/tofu/NAME/state", Case::Data(Data::TofuState)),
    // Clone files.
    ("/vms/new", Request("name=w{n} image=tiny", ShownIn("list"))),
    ("/vms/ID/exec/new", Request("cmd=true linger=1s", Accepted)),
    ("/nodes/new", Request("role=worker", Refused("advertises an address"))),
    ("/ipam/new", Request("name=w{n} network={net}", ShownIn("list"))),
    ("/images/new", Request("name=w{n}", ShownIn("list"))),
    ("/users/new", Request("name=w{n} role=viewer", ShownIn("list"))),
    ("/jobs/new", Request("cmd=w{n} at=24h", ShownIn("json"))),
    ("/jobs/queues/new", Request("name=w{n}", ShownIn("list"))),
    ("/secrets/new", Request("name=w{n}", ShownIn("list"))),
    ("/hooks/new", Request("name=w{n} url=http://{mock}/ allow-private=yes", ShownIn("list"))),
    ("/tofu/new", Request("name=w{n}", ShownIn("list"))),
    ("/volumes/new", Request("name=w{n} size=1M", ShownIn("list"))),
    ("/storage/new", Request("name=w{n} pool=w{n} monitors={mock} secret=key", ShownIn("list"))),
    ("/backups/new", Request("name=w{n} dir={dir}/w{n}", ShownIn("list"))),
    ("/hostdevs/new", Request("name=w{n} node=alpha usb={usb}", ShownIn("list"))),
    // Verbs.
    ("/ctl", Request("set domain=w{n}.example", ShownIn("status"))),
    ("/risks", Request("accept name=no-device", Accepted)),
    ("/vms/ID/ctl", Request("set note=w{n}", ShownIn("spec"))),
    ("/vms/ID/exec/N/ctl", Request("signal CONT", Accepted)),
    ("/nodes/NAME/ctl", Request("set labels=w{n}", ShownIn("status"))),
    ("/ipam/NAME/ctl", Request("set users=ann", Accepted)),
    ("/images/NAME/ctl", Request("set users=ann", Accepted)),
    ("/users/NAME/ctl", Request("set role=operator", Accepted)),
    ("/jobs/ctl", Request("explain memory=4G", Accepted)),
    ("/jobs/ID/ctl", Request("cancel", Accepted)),
    ("/jobs/queues/NAME/ctl", Request("set running-max={n}", Accepted)),
    ("/adapters/NAME/ctl", Request("enable", Accepted)),
    ("/secrets/ctl", Request("exported", Accepted)),
    ("/secrets/NAME/ctl", Request("set hosts=w{n}.example", ShownIn("status"))),
    ("/hooks/ID/ctl", Request("pause", Accepted)),
    ("/tofu/NAME/ctl", Request("set users=ann", Accepted)),
    ("/operations/ID/ctl", Request("cancel", Refused("is done already"))),
    ("/catalogue/ctl", Request("add name=w{n} url=https://{mock}/a checksums=https://{mock}/b", ShownIn("list"))),
    ("/volumes/NAME/ctl", Request("set iops={n}00", Accepted)),
    ("/storage/NAME/ctl", Request("set user=w{n}", ShownIn("status"))),
    ("/backups/NAME/ctl", Request("set keep-last={n}", Accepted)),
    ("/hostdevs/NAME/ctl", Request("set users=ann", Accepted)),
    // Cursors.
    ("/events", Request("from=1", Accepted)),
    ("/log", Request("from=1", Accepted)),
    ("/vms/events", Request("from=1", Accepted)),
    ("/vms/ID/events", Request("from=1", Accepted)),
    ("/nodes/NAME/events", Request("from=1", Accepted)),
    ("/nodes/NAME/work", Request("from=1", Accepted)),
    ("/jobs/events", Request("from=1", Accepted)),
    ("/jobs/ID/events", Request("from=1", Accepted)),
    ("/secrets/events", Request("from=1", Accepted)),
    ("/hooks/events", Request("from=1", Accepted)),
    ("/hooks/ID/events", Request("from=1", Accepted)),
    ("/volumes/events", Request("from=1", Accepted)),
    // Requests with replies.
    ("/login", Request("leave", Accepted)),
    ("/apply", Request("vm name=applied image=tiny note=w{n}\napply", ShownIn("export"))),
    ("/tokens", Request("revoke token=none", Refused("invalid revoke"))),
    ("/users/NAME/tokens", Request("revoke token=none", Refused("invalid revoke"))),
    ("/select", Request("vms state=running", Accepted)),
    ("/upload", Dialogue("w{n}")),
    ("/dump", Dialogue("snapshots=saved")),
    ("/history/query", Dialogue("select {n}")),
    ("/history/query.csv", Dialogue("select {n}")),
    ("/history/query.json", Dialogue("select {n}")),
    ("/jobs/evicted", Request("seq=1 jobs=1", Accepted)),
    ("/vms/ID/dial", Request("dir=/ linger=1s", Accepted)),
    ("/vms/ID/snapshots/NAME/chunks", Request("size", Accepted)),
    ("/volumes/NAME/chunks", Request("size", Accepted)),
    ("/backups/NAME/restore", Dialogue("backup=none")),
    ("/backups/NAME/source", Dialogue("why")),
    ("/backups/NAME/chunks", Request("versions off", Accepted)),
    ("/backups/NAME/save", Request("vm=none", Refused("vm 'none' was not found"))),
    ("/backups/NAME/requests", Request("cancel=1", Refused("request 1 was not found"))),
    // These need more than one line from one open, or a VM with a display.
    ("/vms/ID/save", Request("none", Refused("invalid verb 'none'"))),
    ("/operations/restore", Request("none", Refused("invalid verb 'none'"))),
    ("/vms/ID/vnc", Request("RFB 003.008", Refused("has no display"))),
    // They are writable only in that the right to write is also the right to read them.
    ("/vms/ID/exec/N/out", Request("none", Refused("for writing"))),
    ("/vms/ID/exec/N/err", Request("none", Refused("for writing"))),
    ("/vms/ID/exec/N/wait", Request("none", Refused("for writing"))),
];
