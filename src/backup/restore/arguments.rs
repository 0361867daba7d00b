//! The arguments of `blixard backup restore`.

use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Clone, Default, Args)]
pub struct RestoreVm {
    /// A directory that 'blixard backup create' or a plan has written
    pub(super) dir: PathBuf,
    /// DIR is the name of a backup plan, whose node does the work
    #[arg(long, conflicts_with = "check")]
    pub(super) plan: bool,
    /// Attributes that replace the saved ones, such as memory=2G; ATTR= leaves one out
    #[arg(value_name = "ATTR=VALUE", conflicts_with_all = ["list", "check"])]
    pub(super) attrs: Vec<String>,
    /// Restore a copy under this name, or with --replace into the VM of this name
    #[arg(long, conflicts_with_all = ["list", "check"])]
    pub(super) name: Option<String>,
    /// Replace the disk and volumes of the existing, stopped VM, once the backup has been verified
    #[arg(long, conflicts_with_all = ["list", "check"])]
    pub(super) replace: bool,
    /// Always restore a new VM with new volumes, which reaches nothing; they are deleted together after a day
    #[arg(long, conflicts_with_all = ["list", "check", "replace", "missing"])]
    pub(super) trial: bool,
    /// Restore every missing disk of the cluster from its newest backup; fails if any stays missing
    #[arg(long, conflicts_with_all = ["list", "check", "attrs", "name", "replace", "backup"])]
    pub(super) missing: bool,
    /// A backup from 'backup list', or a VM's name or volume_NAME for its newest data; default: the newest
    #[arg(long, value_name = "WHICH", conflicts_with = "list")]
    pub(super) backup: Option<String>,
    /// Only list the backups; this needs no node
    #[arg(long, conflicts_with = "check", hide = true)]
    pub(super) list: bool,
    /// Only verify all backups, or the one that --backup selects; this needs no node
    #[arg(long, hide = true)]
    pub(super) check: bool,
    /// A plan's node does the work, and its client has had the question about --replace.
    #[arg(skip)]
    pub(super) is_confirmed: bool,
}
