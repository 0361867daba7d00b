//! A disk records its place as a storage id: None for a local disk, the id of the shared directory, or `rbd:NAME`.

pub const LOCAL: &str = "local";
pub const SHARED: &str = "shared";
/// Their numbers are 1 and 2.
pub const BUILT_IN: [&str; 2] = [LOCAL, SHARED];
/// The id of a shared directory has no colon.
pub(crate) const CEPH_PREFIX: &str = "rbd:";

pub fn is_ceph(id: Option<&str>) -> bool {
    id.is_some_and(|id| id.starts_with(CEPH_PREFIX))
}

pub fn name_of(id: Option<&str>) -> &str {
    id.map_or(LOCAL, |id| id.strip_prefix(CEPH_PREFIX).unwrap_or(SHARED))
}
