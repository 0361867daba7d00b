//! The QMP commands that the daemon sends, with the names of QEMU's schema.

use super::replies::{
    BlockInfo, BlockStats, ChardevInfo, CpuDefinition, CpuExpansion, Done, Job, MachineInfo, MigrationInfo, Property,
    StatusInfo, UuidInfo, VersionInfo,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub(crate) trait Command: Serialize {
    const NAME: &'static str;
    type Reply: DeserializeOwned;
}

/// Defines a struct for each command. The fields after a semicolon are optional.
macro_rules! commands {
    ($($name:literal $command:ident $(<$life:lifetime>)? {
        $($(#[$meta:meta])* $field:ident: $kind:ty),* $(; $($optional:ident: $inner:ty),*)?
    } -> $reply:ty;)*) => {$(
        #[derive(Default, Serialize)]
        #[serde(rename_all = "kebab-case")]
        pub(crate) struct $command $(<$life>)? {
            $($(#[$meta])* pub(crate) $field: $kind,)*
            $($(#[serde(skip_serializing_if = "Option::is_none")] pub(crate) $optional: Option<$inner>,)*)?
        }

        impl $(<$life>)? Command for $command $(<$life>)? {
            const NAME: &'static str = $name;
            type Reply = $reply;
        }
    )*};
}

commands! {
    "qmp_capabilities" QmpCapabilities {} -> Done;
    "query-version" QueryVersion {} -> VersionInfo;
    "query-uuid" QueryUuid {} -> UuidInfo;
    "query-chardev" QueryChardev {} -> Vec<ChardevInfo>;
    "query-machines" QueryMachines {} -> Vec<MachineInfo>;
    "query-cpu-definitions" QueryCpuDefinitions {} -> Vec<CpuDefinition>;
    "query-cpu-model-expansion" QueryCpuModelExpansion<'a> { r#type: &'a str, model: CpuModel<'a> } -> CpuExpansion;
    "qom-get" QomGet<'a> { path: &'a str, property: &'a str } -> Value;
    "qom-list" QomList<'a> { path: &'a str } -> Vec<Property>;
    "object-add" ObjectAdd { #[serde(flatten)] options: Value } -> Done;
    "object-del" ObjectDel<'a> { id: &'a str } -> Done;
    "add-fd" AddFd {} -> Done;
    "remove-fd" RemoveFd { fdset_id: u64 } -> Done;
    "getfd" GetFd<'a> { fdname: &'a str } -> Done;
    "closefd" CloseFd<'a> { fdname: &'a str } -> Done;
    "human-monitor-command" HumanMonitorCommand<'a> { command_line: &'a str } -> String;

    "query-status" QueryStatus {} -> StatusInfo;
    "stop" Stop {} -> Done;
    "cont" Cont {} -> Done;
    "system_powerdown" SystemPowerdown {} -> Done;
    "quit" Quit {} -> Done;

    "device_del" DeviceDel<'a> { id: &'a str } -> Done;
    "netdev_del" NetdevDel<'a> { id: &'a str } -> Done;
    "screendump" Screendump<'a> { filename: &'a str, format: &'a str } -> Done;
    "add_client" AddClient<'a> { protocol: &'a str, fdname: &'a str } -> Done;
    "set_link" SetLink<'a> { name: &'a str, up: bool } -> Done;
    "announce-self" AnnounceSelf { initial: u32, step: u32, max: u32, rounds: u32 } -> Done;

    "query-block" QueryBlock {} -> Vec<BlockInfo>;
    "query-blockstats" QueryBlockstats {} -> Vec<BlockStats>;
    "query-blockstats" QueryNodeStats { query_nodes: bool } -> Vec<BlockStats>;
    // The options are those of `-blockdev`, and depend on the driver.
    "blockdev-add" BlockdevAdd { #[serde(flatten)] options: Value } -> Done;
    "blockdev-del" BlockdevDel<'a> { node_name: &'a str } -> Done;
    "transaction" Transaction { actions: Vec<Value> } -> Done;
    // Its arguments have underscores.
    "block_set_io_throttle" BlockSetIoThrottle { #[serde(flatten)] options: Value } -> Done;
    "eject" Eject<'a> { id: &'a str, force: bool } -> Done;
    "blockdev-change-medium" BlockdevChangeMedium<'a> {
        id: &'a str, filename: &'a str, format: &'a str, read_only_mode: &'a str
    } -> Done;
    "block_resize" BlockResize<'a> { node_name: &'a str, size: u64 } -> Done;

    "block-stream" BlockStream<'a> {
        job_id: &'a str, device: &'a str, auto_dismiss: bool; base_node: &'a str, backing_file: &'a str
    } -> Done;
    "block-commit" BlockCommit<'a> {
        job_id: &'a str, device: &'a str, base_node: &'a str, auto_finalize: bool, auto_dismiss: bool;
        top_node: &'a str, backing_file: &'a str
    } -> Done;
    "blockdev-mirror" BlockdevMirror<'a> {
        job_id: &'a str, device: &'a str, target: &'a str, sync: &'a str, copy_mode: &'a str, speed: u64,
        buf_size: u64,
        auto_finalize: bool, auto_dismiss: bool
    } -> Done;
    "block-job-cancel" BlockJobCancel<'a> { device: &'a str, force: bool } -> Done;
    "query-jobs" QueryJobs {} -> Vec<Job>;
    "job-complete" JobComplete<'a> { id: &'a str } -> Done;
    "job-finalize" JobFinalize<'a> { id: &'a str } -> Done;
    "job-dismiss" JobDismiss<'a> { id: &'a str } -> Done;

    "nbd-server-start" NbdServerStart<'a> { addr: FdAddress<'a>, max_connections: usize } -> Done;
    "nbd-server-stop" NbdServerStop {} -> Done;
    "block-export-add" BlockExportAdd<'a> {
        r#type: &'a str, id: &'a str, node_name: &'a str, name: &'a str, writable: bool
    } -> Done;

    "migrate-set-capabilities" MigrateSetCapabilities<'a> { capabilities: Vec<Capability<'a>> } -> Done;
    "migrate-set-parameters" MigrateSetParameters {
        ; max_bandwidth: u64, downtime_limit: u64, max_cpu_throttle: u8, cpu_throttle_initial: u8,
        cpu_throttle_increment: u8, announce_rounds: u32
    } -> Done;
    "migrate" Migrate { uri: String } -> Done;
    "blockdev-set-active" BlockdevSetActive { active: bool } -> Done;
    "migrate-incoming" MigrateIncoming { uri: String } -> Done;
    "migrate-continue" MigrateContinue<'a> { state: &'a str } -> Done;
    "migrate_cancel" MigrateCancel {} -> Done;
    "query-migrate" QueryMigrate {} -> MigrationInfo;
}

#[derive(Default, Serialize)]
pub(crate) struct CpuModel<'a> {
    pub(crate) name: &'a str,
}

#[derive(Serialize)]
pub(crate) struct Capability<'a> {
    pub(crate) capability: &'a str,
    pub(crate) state: bool,
}

/// A socket that was passed with `getfd`.
#[derive(Default, Serialize)]
#[serde(tag = "type", rename = "fd")]
pub(crate) struct FdAddress<'a> {
    pub(crate) data: FdName<'a>,
}

#[derive(Default, Serialize)]
pub(crate) struct FdName<'a> {
    pub(crate) str: &'a str,
}
