//! Embeds the dashboard: writes the table that assets.rs includes.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const ASSETS_DIRECTORY: &str = "../../../dashboard/public";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={ASSETS_DIRECTORY}");
    let (mut rows, mut pending) = (Vec::new(), vec![PathBuf::from(ASSETS_DIRECTORY)]);
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        } else {
            let name = path.strip_prefix(ASSETS_DIRECTORY).map_err(io::Error::other)?;
            rows.push(format!(r#"({name:?}, include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/", {path:?})))"#));
        }
    }
    // The order of a directory's entries must not change the binary.
    rows.sort();
    fs::write(
        Path::new(&env::var_os("OUT_DIR").unwrap_or_default()).join("assets.rs"),
        format!("&[{}]", rows.join(",\n")),
    )
}
