//! The arguments of `blixard backup restore`.

use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Clone, Default, Args)]
pub struct RestoreVm {
    /// A directory that 'blixard backup create' or a plan has written
    pub(super) dir: PathBuf,
    /// DIR is the name of a backup plan, whose node does the work
    #[arg(long)]
    pub(super) plan: bool,
    /// Attributes that replace the saved ones, such as memory=2G; ATTR= leaves one out
    #[arg(value_name = "ATTR=VALUE")]
    pub(super) attrs: Vec<String>,
    /// Restore a copy under this name, or with --replace into the VM of this name
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Replace the disk and volumes of the existing, stopped VM, once the backup has been verified
    #[arg(long)]
    pub(super) replace: bool,
    /// Always restore a new VM with new volumes, which reaches nothing; they are deleted together after a day
    #[arg(long, conflicts_with_all = ["replace", "missing"])]
    pub(super) trial: bool,
    /// Restore every missing disk of the cluster from its newest backup; fails if any stays missing
    #[arg(long, conflicts_with_all = ["attrs", "name", "replace", "backup"])]
    pub(super) missing: bool,
    /// A backup from 'backup list', or a VM's name or volume_NAME for its newest data; default: the newest
    #[arg(long, value_name = "WHICH")]
    pub(super) backup: Option<String>,
    /// A plan's node does the work, and its client has had the question about --replace.
    #[arg(skip)]
    pub(super) is_confirmed: bool,
}
