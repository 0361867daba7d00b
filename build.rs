//! Links `blixard-guest` statically, so that it runs in any guest however it was built.
//!
//! `-C target-feature=+crt-static` cannot be set for one binary, and `cargo install` ignores .cargo/config.toml. A
//! build script can only append linker arguments, after rustc has asked for the shared C libraries. So this puts a
//! directory on the search path in which each of those libraries is a linker script that names its static archives.

use std::path::PathBuf;
use std::{env, fs, io};

/// The shared libraries that Rust's standard library links, each with its replacement. Since glibc 2.34 the code of
/// libutil, librt, libpthread and libdl is in libc, and only empty archives remain of them.
const REPLACEMENTS: [(&str, &str); 3] = [
    ("libc.so", "GROUP(-l:libc.a -l:libgcc_eh.a -l:libgcc.a)"),
    ("libgcc_s.so", "GROUP(-l:libgcc_eh.a -l:libgcc.a)"),
    ("libm.so", "INPUT(-l:libm.a)"),
];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    // Every seed carries a copy of the agent, and its symbols would make it many times larger. A plain `-s` would lose
    // to the `--strip-debug` that rustc passes.
    link_agent_with("-Wl,--strip-all");
    let is_static = setting("CARGO_CFG_TARGET_FEATURE").split(',').any(|feature| feature == "crt-static");
    if is_static || setting("CARGO_CFG_TARGET_ENV") != "gnu" {
        return Ok(());
    }
    let scripts = PathBuf::from(setting("OUT_DIR"));
    for (library, script) in REPLACEMENTS {
        fs::write(scripts.join(library), script)?;
    }
    link_agent_with(&format!("-L{}", scripts.display()));
    link_agent_with("-static-pie");
    Ok(())
}

fn setting(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

fn link_agent_with(argument: &str) {
    println!("cargo::rustc-link-arg-bin=blixard-guest={argument}");
}
