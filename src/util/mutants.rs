//! Faults that can be planted, to see that the simulator finds them (`./sim --list-mutants`).
//!
//! Without the feature `mutants`, which no node is built with, none of them is there: [`injected`] is false when it is compiled.

macro_rules! mutants {
    ($($mutant:ident $name:literal $what:literal)*) => {
        /// A fault.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Mutant {
            $(#[doc = $what] $mutant,)*
        }

        impl Mutant {
            /// All of them.
            pub const ALL: &[Mutant] = &[$(Mutant::$mutant,)*];

            /// Its name, and what it does, in a few words.
            pub fn describe(self) -> (&'static str, &'static str) {
                match self {
                    $(Mutant::$mutant => ($name, $what),)*
                }
            }
        }
    };
}

mutants! {
    LeaseCounter "lease-counter" "a lease is taken for over though it was renewed meanwhile"
    LeaseHasty "lease-hasty" "who watches a lease allows for no drift of clocks and no time on the way"
    Generation "generation" "a report about an older generation is taken"
    Dedupe "dedupe" "an entry that comes twice takes effect twice"
    OldBoot "old-boot" "an entry of a former life of a node is taken"
    Quarantine "quarantine" "a released address is given away at once"
    EarlyAnswer "early-answer" "a writer is told that it is done before it is committed"
    UnknownIsRefused "unknown-is-refused" "an append of unknown outcome is said not to have been done"
    AheadUnchecked "ahead-unchecked" "what was applied ahead is shown, whatever was committed"
    StaleSync "stale-sync" "a barrier asks nobody"
    SnapshotPart "snapshot-part" "a snapshot leaves the keys of repeated commands out"
    TimeBack "time-back" "the cluster's time is that of the last entry"
    OldMachine "old-machine" "a machine of an older generation is left alone"
    RecordIgnored "record-ignored" "an agent does not look for what its former life has started"
    DiskLeft "disk-left" "a disk that goes to another node is removed before it is there"
    Successor "successor" "a machine is given up before its process has gone"
    KeyForgotten "key-forgotten" "a command with a key is done as often as it is written"
    VersionUnchecked "version-unchecked" "version= is taken for a wish"
    StayMoved "stay-moved" "of a lost node all VMs are begun elsewhere, whether it is sure to have ended them or not"
    PromiseKept "promise-kept" "memory stays promised to what does not run"
    ApartIgnored "apart-ignored" "placement does not ask for anti-affinity"
    PromiseLate "promise-late" "what is being started, or is to be moved somewhere, takes no room there yet"
    DrainGoesOn "drain-goes-on" "a drain that was cancelled moves on"
    FenceEarly "fence-early" "fences are told of a renewal when it is sent, and not when it is acknowledged"
    FenceDeaf "fence-deaf" "a deadline that is over ends no machine"
    VoteForgotten "vote-forgotten" "a node that is removed ends though Raft still counts its vote"
    TenureKept "tenure-kept" "a lease that was over goes on as if it had not been"
    JobAttempt "job-attempt" "what is reported of an older attempt of a job is taken, whoever says it"
    JobGivenUp "job-given-up" "what is reported of an attempt that was given up for lost is taken"
    JobLostAgain "job-lost-again" "a job that is lost is begun again, whether it may be or not"
    JobRoomKept "job-room-kept" "what a job had of its node is never given back"
    JobAfterFailed "job-after-failed" "a job that has failed counts as one that has succeeded for those that wait for it"
    JobTooEarly "job-too-early" "at= is not looked at"
    JobRetries "job-retries" "a job is tried again as often as it fails"
    JobInputAgain "job-input-again" "who takes an attempt back gives it all that it is to read once more"
    JobCancelForgotten "job-cancel-forgotten" "who takes an attempt back does not look whether it has been cancelled"
    JobDeadline "job-deadline" "a deadline is not looked at any more once a job has a node"
    JobFolderStays "job-folder-stays" "what is left of a job that is gone stays when its agent was away"
    JobBegunAgain "job-begun-again" "who takes an attempt back that was not yet reported begins it anew"
    JobTurn "job-turn" "priority= is not looked at"
    JobGoesOn "job-goes-on" "an attempt that was given up for lost goes on"
    QueueRunningMax "queue-running-max" "running-max= is not looked at"
    QueueUserMax "queue-user-max" "per-user-max= is not looked at"
    QueuePerSecond "queue-per-second" "per-second= is not looked at"
    QueueWeight "queue-weight" "weight= is not looked at"
    QueueBehind "queue-behind" "a queue that waits for room loses its place while others begin jobs elsewhere"
    QueueFull "queue-full" "waiting-max= is not looked at"
    QueueGoesOn "queue-goes-on" "a queue that is paused goes on"
    RunTwice "run-twice" "what several nodes say to be due is made as often as they say it"
    RunOverlap "run-overlap" "overlap=no is not looked at"
    RunMissed "run-missed" "with missed=all one of several that are due is made"
}

#[cfg(feature = "mutants")]
mod choice {
    use super::Mutant;
    use std::sync::OnceLock;

    static INJECTED: OnceLock<Mutant> = OnceLock::new();

    /// Plants one in this process, for good. Of several, the first stays.
    pub fn inject(mutant: Mutant) {
        let _first = INJECTED.set(mutant);
    }

    /// Is it there?
    pub fn injected(mutant: Mutant) -> bool {
        INJECTED.get() == Some(&mutant)
    }
}

#[cfg(feature = "mutants")]
pub use choice::{inject, injected};

/// Is it there?
#[cfg(not(feature = "mutants"))]
pub const fn planted(_mutant: Mutant) -> bool {
    false
}
