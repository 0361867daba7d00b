//! The `blixard` program. See [`blixard_cli`].

/// Cargo.toml explains the choice of allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    blixard_cli::main()
}
