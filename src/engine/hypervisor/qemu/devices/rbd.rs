//! Images in a Ceph pool. Each has its key in a file in the run directory, and so in no command line.

use super::Argument;
use crate::{LaunchSpec, RbdImage};
use blixard_engine_host::files::remove_if_exists;
use serde_json::{Value, json};
use std::fs::File;
use std::io;
use std::os::unix::fs::{OpenOptionsExt, fchown};

pub(in crate::qemu) const KEY_SUFFIX: &str = ".key";
/// A VM's key cannot blocklist, but must be able to take the lock from a migration's source that has died.
pub(in crate::qemu) const ENVIRONMENT: [(&str, &str); 1] = [("CEPH_ARGS", "--rbd-blocklist-on-break-lock=false")];

pub(super) fn arguments(name: &str, image: &RbdImage) -> Vec<Argument> {
    vec![("-object", secret(name).to_string()), ("-blockdev", node(name, image).to_string())]
}

pub(in crate::qemu) fn secret_id(node: &str) -> String {
    format!("key-{node}")
}

pub(in crate::qemu) fn secret(node: &str) -> Value {
    json!({"qom-type": "secret", "id": secret_id(node), "file": format!("{node}{KEY_SUFFIX}"), "format": "base64"})
}

/// Without librbd's cache, a snapshot or a successor sees every write that the guest was told of.
pub(in crate::qemu) fn node(name: &str, image: &RbdImage) -> Value {
    let monitors =
        Value::from_iter(image.monitors.iter().map(|(host, port)| json!({"host": host, "port": port.to_string()})));
    json!({
        "driver": "rbd", "node-name": name, "discard": "unmap", "cache": {"direct": true},
        "server": monitors, "pool": image.pool, "namespace": image.namespace, "image": image.image,
        "conf": "/dev/null", "user": image.user, "key-secret": secret_id(name),
    })
}

pub(in crate::qemu) fn write_key(spec: &LaunchSpec, node: &str, image: &RbdImage) -> io::Result<()> {
    let Some(key) = &image.key else { return Ok(()) };
    let path = spec.run_dir.join(format!("{node}{KEY_SUFFIX}"));
    // The directory may belong to the VM's user, who could have put a link there.
    remove_if_exists(&path)?;
    let file = File::options().write(true).create_new(true).mode(0o400).open(path)?;
    let (uid, gid) = spec.run_as.unzip();
    blixard_util::disk_reserve::write_all(&file, key.0.as_bytes()).and_then(|()| fchown(file, uid, gid))
}
