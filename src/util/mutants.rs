//! Mutation testing: bugs that can be injected to check that the simulator finds them (`./sim --list-mutants`).
//!
//! Only test builds have debug assertions. Elsewhere [`injected`] is constant false, and the bugs are compiled out.

use std::sync::OnceLock;

macro_rules! mutants {
    ($($mutant:ident $name:literal $what:literal)*; $($race:ident $race_name:literal $race_what:literal)*) => {
        /// An injectable bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Mutant {
            $(#[doc = $what] $mutant,)*
            $(#[doc = $race_what] $race,)*
        }

        impl Mutant {
            /// The bugs that `./sim` must find.
            pub const ALL: &[Mutant] = &[$(Mutant::$mutant,)*];
            /// The bugs that depend on task order, which `tests/madsim/run` must find.
            pub const RACES: &[Mutant] = &[$(Mutant::$race,)*];

            /// The mutant's name and a short description.
            pub fn describe(self) -> (&'static str, &'static str) {
                match self {
                    $(Mutant::$mutant => ($name, $what),)*
                    $(Mutant::$race => ($race_name, $race_what),)*
                }
            }
        }
    };
}

mutants! {
    LeaseCounter "lease-counter" "a lease is expired although it was renewed meanwhile"
    LeaseHasty "lease-hasty" "lease expiry allows for neither clock drift nor network delay"
    LeaseCutShort "lease-cut-short" "the renewal after an extended lease is shorter than the fences' deadline"
    Generation "generation" "a report about an older generation is accepted"
    Dedupe "dedupe" "a duplicate entry is applied twice"
    OldBoot "old-boot" "an entry from a node's previous run is accepted"
    Quarantine "quarantine" "a released address is reallocated at once"
    EarlyAnswer "early-answer" "a write is acknowledged before it is committed"
    UnknownIsRefused "unknown-is-refused" "an append with an unknown outcome is reported as not applied"
    AheadUnchecked "ahead-unchecked" "speculatively applied state is published regardless of the committed entries"
    StaleSync "stale-sync" "a read barrier contacts no other node"
    SnapshotPart "snapshot-part" "a snapshot omits the idempotency keys"
    TimeBack "time-back" "cluster time is the last entry's timestamp and can go backwards"
    OldMachine "old-machine" "a VM process of an older generation is left running"
    RecordIgnored "record-ignored" "an agent does not adopt the VMs that its previous run started"
    DiskLeft "disk-left" "a disk that moves to another node is removed before it has arrived"
    Successor "successor" "a VM is released before its process has exited"
    KeyForgotten "key-forgotten" "a command with an idempotency key is applied every time it is written"
    VersionUnchecked "version-unchecked" "version= is not enforced"
    StayMoved "stay-moved" "all VMs of a lost node are restarted elsewhere, even those it may not have stopped"
    PromiseKept "promise-kept" "memory stays allocated to VMs that are not running"
    ApartIgnored "apart-ignored" "placement ignores anti-affinity"
    PromiseLate "promise-late" "a VM that is starting or about to move reserves no capacity on its target"
    DrainGoesOn "drain-goes-on" "a cancelled drain keeps moving VMs"
    FenceEarly "fence-early" "fence deadlines are extended when a renewal is sent, not when it is acknowledged"
    FenceDeaf "fence-deaf" "an expired fence deadline kills no VM"
    VoteForgotten "vote-forgotten" "a removed node shuts down while it is still a Raft voter"
    LeaseEpochKept "tenure-kept" "an expired lease resumes in the same epoch"
    SourceResumesEarly "source-resumes-early" "a migration's source resumes the guest before the log has decided"
    TargetResumesEarly "target-resumes-early" "a migration's target resumes the guest before the log has decided"
    SourceKeepsCopy "source-keeps-copy" "the process that a migration left behind is taken for the current one"
    HeirUnchecked "heir-unchecked" "a VM with a disk job starts on a forgotten node's heir, whatever its constraints"
    SwitchoverUnchecked "switchover-unchecked" "a switch-over is accepted after its migration has failed"
    VolumeLeft "volume-left" "a volume that moves to another node is deleted before it has arrived"
    VolumeUnreverted "volume-unreverted" "a revert leaves out the VM's volumes"
    VolumeKeptOpen "volume-kept-open" "a volume is reported as detached while its guest still has it"
    RecoveryUnfenced "recovery-unfenced" "ha=restore takes a VM whose process has no fence"
    RecoveryOldDeleted "recovery-old-deleted" "a returning node takes the disks of a recovered VM for obsolete copies"
    RecoveryMixed "recovery-mixed" "after a damaged backup, a recovery keeps the disks that it has already written"
    OutcomesMixed "outcomes-mixed" "a caller gets the outcome of the VM's previous operation of the same kind"
    JobAttempt "job-attempt" "a report about an older attempt of a job is accepted from any node"
    JobGivenUp "job-given-up" "a report about an attempt that was declared lost is accepted"
    JobLostAgain "job-lost-again" "a lost job is restarted even if that is not allowed"
    JobRoomKept "job-room-kept" "a job's reservation on its node is never released"
    JobAfterFailed "job-after-failed" "a failed job counts as successful for the jobs that depend on it"
    JobTooEarly "job-too-early" "at= is ignored"
    JobRetries "job-retries" "a failed job is retried without limit"
    JobInputAgain "job-input-again" "an adopted attempt is sent its whole input again"
    JobCancelForgotten "job-cancel-forgotten" "an adopted attempt is not checked for cancellation"
    JobDeadline "job-deadline" "a job's deadline is ignored once the job has a node"
    JobFilesStay "job-folder-stays" "the files of a job deleted while its agent was down are not removed"
    JobStartedAgain "job-begun-again" "an adopted attempt that was not yet reported is started again"
    JobTurn "job-turn" "priority= is ignored"
    JobGoesOn "job-goes-on" "an attempt that was declared lost keeps running"
    DueRepeated "due-repeated" "a node whose clock is wrong reports the same timer as due without a pause"
    QueueRunningMax "queue-running-max" "running-max= is ignored"
    QueueUserMax "queue-user-max" "per-user-max= is ignored"
    QueuePerSecond "queue-per-second" "per-second= is ignored"
    QueueWeight "queue-weight" "weight= is ignored"
    QueueBehind "queue-behind" "a queue that waits for capacity loses its turn while others start jobs elsewhere"
    QueueFull "queue-full" "waiting-max= is ignored"
    QueueGoesOn "queue-goes-on" "a paused queue keeps starting jobs"
    RunTwice "run-twice" "a run that several nodes report as due is created once per report"
    RunOverlap "run-overlap" "overlap=no is ignored"
    RunMissed "run-missed" "with missed=all, only one of several due runs is created"
    RaftSyncLate "raft-sync-late" "a write to the Raft log is acknowledged at once, and synced with the next one"
    RaftVoteUnsynced "raft-vote-unsynced" "a Raft vote is granted before it is durable"
    RaftDirUnsynced "raft-dir-unsynced" "the directory is not synced when the Raft log starts a new segment"
    TofuLockReused "tofu-lock-reused" "a late request takes a workspace's lock again after that lock has ended"
    TofuLockLost "tofu-lock-lost" "a writer whose lock was broken is accepted if the workspace is unlocked"
    ArchiveUnsynced "archive-unsynced" "a snapshot is saved before the archive is durable up to it"
    ArchiveUnfetched "archive-unfetched" "the leader's snapshot is installed before its archive has arrived"
    ArchiveReadEarly "archive-read-early" "a read of the archive does not wait for the records of applied entries"
    ; // Mutant::RACES
    FlushReusedTag "flush-reused-tag" "a 9P request that is dropped after its reply flushes the next user of its tag"
    RestartAfterStop "restart-after-stop" "a task is restarted if the stop comes just after its restart timer has fired"
}

static INJECTED: OnceLock<Mutant> = OnceLock::new();

/// Injects a bug for the life of this process. Only the first call has an effect.
pub fn inject(mutant: Mutant) {
    let _first = INJECTED.set(mutant);
}

/// Whether `mutant` is the injected bug.
#[inline]
pub fn injected(mutant: Mutant) -> bool {
    cfg!(debug_assertions) && INJECTED.get() == Some(&mutant)
}
