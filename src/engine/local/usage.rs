//! The rows of the `usage` files: the resource usage of this host and its VMs over time.

/// Stands for a figure that was not measured. An `Option` would double the size of a row.
const UNKNOWN: u64 = u64::MAX;

/// A VM's resident bytes; its bytes per second read from disk, written to disk, received and sent; and the bytes that
/// its guest uses. Its CPU usage is relative to one core.
pub type VmUsageRow = UsageRow<6>;

/// A host's bytes of memory in use and in total, then the same for its data disk. Its CPU usage is relative to all
/// cores.
pub type HostUsageRow = UsageRow<4>;

/// The CPU usage and `N` other amounts for one sampling interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsageRow<const N: usize> {
    /// The end of the interval, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    cpu_permille: u64,
    amounts: [u64; N],
}

impl<const N: usize> UsageRow<N> {
    pub fn new(time_ms: u64, cpu_permille: Option<u64>, amounts: [Option<u64>; N]) -> UsageRow<N> {
        let pack = |figure: Option<u64>| figure.unwrap_or(UNKNOWN);
        UsageRow { time_ms, cpu_permille: pack(cpu_permille), amounts: amounts.map(pack) }
    }

    pub fn cpu_permille(&self) -> Option<u64> {
        unpack(self.cpu_permille)
    }

    pub fn amounts(&self) -> [Option<u64>; N] {
        self.amounts.map(unpack)
    }
}

fn unpack(figure: u64) -> Option<u64> {
    (figure != UNKNOWN).then_some(figure)
}
