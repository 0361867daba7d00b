//! The size limit of cloud-init user data.

use super::{Code, Refusal, size};

/// The maximum size of one VM's user data. Every node keeps it in memory.
pub const BYTES_MAX: usize = 64 * 1024;

/// Refuses a length above [`BYTES_MAX`], with EMSGSIZE.
pub fn check_size(bytes: usize) -> Result<(), Refusal> {
    if bytes <= BYTES_MAX {
        return Ok(());
    }
    let limit = size::print(BYTES_MAX as u64);
    Err(Refusal::new(Code::TooLong, format!("userdata is too long: the limit is {limit}")))
}
