//! The `blixard` program: the whole of it, or without the feature `node` only the client.

/// Cargo.toml explains the choice of allocator.
#[cfg(feature = "node")]
#[global_allocator]
// SAFETY: mimalloc maps only private, anonymous memory.
#[allow(unsafe_code)]
static ALLOCATOR: blixard_fs_fuse::LazyZeros<mimalloc::MiMalloc> =
    unsafe { blixard_fs_fuse::LazyZeros::new(mimalloc::MiMalloc) };

#[cfg(feature = "node")]
fn main() -> std::process::ExitCode {
    blixard_cli_node::main()
}

#[cfg(not(feature = "node"))]
fn main() -> std::process::ExitCode {
    blixard_cli::main(blixard_cli::refuse_node_command)
}
