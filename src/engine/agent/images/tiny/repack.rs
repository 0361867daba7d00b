//! Replaces the guest agent and the boot scripts in an initrd of `tiny`.

use super::cpio::{self, Entry, File};
use blixard_text::hex;
use sha2::{Digest, Sha256};

/// As guest-image/make-tiny installs them.
const SCRIPTS: [File<'static>; 3] = [
    File { path: "init", permissions: 0o755, contents: include_bytes!("../../../../../guest-image/init") },
    File {
        path: "lib/container",
        permissions: 0o644,
        contents: include_bytes!("../../../../../guest-image/container"),
    },
    File { path: "lib/modprobe", permissions: 0o755, contents: include_bytes!("../../../../../guest-image/modprobe") },
];
const AGENT_PATH: &str = "bin/blixard-guest";
/// The image's `recipe` cannot stand in for this list: it has the hashes of any scripts that the image was built from.
const KNOWN_SCRIPTS: &str = include_str!("../../../../../guest-image/known-scripts");

/// Why an initrd must stay as it is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Customised {
    #[error("its initrd is not an uncompressed cpio archive")]
    Format,
    #[error("its /{0} was edited, or is from a newer release")]
    Script(&'static str),
}

/// None if the initrd has this agent and the current scripts already.
pub(super) fn repack(initrd: &[u8], agent: &[u8]) -> Result<Option<Vec<u8>>, Customised> {
    let entries = cpio::entries(initrd).ok_or(Customised::Format)?;
    for script in &SCRIPTS {
        // Older images lack some of the scripts.
        let Some(found) = contents(&entries, script.path) else { continue };
        // The scripts and the agent depend on each other, so either all are replaced or none.
        if found != script.contents && !is_known(found) {
            return Err(Customised::Script(script.path));
        }
    }
    let mut files = vec![File { path: AGENT_PATH, permissions: 0o755, contents: agent }];
    files.extend(SCRIPTS);
    if files.iter().all(|file| contents(&entries, file.path) == Some(file.contents)) {
        return Ok(None);
    }
    // Appending alone would work too, but the guest would need the memory and the time to unpack two agents.
    let mut repacked = Vec::with_capacity(initrd.len() + agent.len());
    for entry in &entries {
        let is_replaced = files.iter().any(|file| file.path.as_bytes() == entry.path);
        if !is_replaced {
            repacked.extend_from_slice(entry.encoded);
        }
    }
    cpio::append(&mut repacked, &files);
    Ok(Some(repacked))
}

/// The kernel lets a later entry overwrite an earlier one.
fn contents<'a>(entries: &[Entry<'a>], path: &str) -> Option<&'a [u8]> {
    entries.iter().rfind(|entry| entry.path == path.as_bytes()).map(|entry| entry.contents)
}

fn is_known(script: &[u8]) -> bool {
    KNOWN_SCRIPTS.contains(hex(Sha256::digest(script)).as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive(path: &str, contents: &[u8]) -> Vec<u8> {
        let mut archive = Vec::new();
        cpio::append(&mut archive, &[File { path, permissions: 0o755, contents }]);
        archive
    }

    /// Otherwise the next release would take them for a user's.
    #[test]
    fn the_current_scripts_are_known() {
        for script in SCRIPTS {
            assert!(is_known(script.contents), "add the hash of {} to guest-image/known-scripts", script.path);
        }
    }

    #[test]
    fn old_files_are_dropped_and_added_ones_are_kept() {
        // Any known script stands in for an older init.
        let old_init = archive("init", SCRIPTS[2].contents);
        let old = [old_init, archive(AGENT_PATH, &[1; 100_001]), vec![0; 512], archive("own", b"kept")].concat();
        let new = repack(&old, b"agent").unwrap().unwrap();
        assert!(new.len() < 100_000);
        let entries = cpio::entries(&new).unwrap();
        assert_eq!(contents(&entries, "own").unwrap(), b"kept");
        assert_eq!(contents(&entries, AGENT_PATH).unwrap(), b"agent");
        assert!(SCRIPTS.iter().all(|script| contents(&entries, script.path) == Some(script.contents)));
        assert_eq!(repack(&new, b"agent"), Ok(None));
    }

    #[test]
    fn a_customised_initrd_is_left_alone() {
        let stock = archive("init", SCRIPTS[0].contents);
        for path in ["init", "./init", "/init"] {
            let edited = [stock.clone(), archive(path, b"own")].concat();
            assert_eq!(repack(&edited, b"agent"), Err(Customised::Script("init")));
        }
        let with_gzip = [stock.clone(), vec![0x1f, 0x8b]].concat();
        assert_eq!(repack(&with_gzip, b"agent"), Err(Customised::Format));
        for length in 1..200 {
            assert_eq!(repack(&stock[..length], b"agent"), Err(Customised::Format));
        }
    }
}
