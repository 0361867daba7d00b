-- Times are UTC text, such as '2026-12-24 18:00:00.000'. They compare with datetime('now', '-7 days'), and
-- unixepoch(ended, 'subsec') gives seconds. Durations are seconds, and sizes are bytes.

-- One row per job that has ended. A job that is retried keeps its row until it ends again.
-- An array or a recurring job has no row itself; each of its members or runs has one.
CREATE TABLE IF NOT EXISTS jobs (
    id          INTEGER PRIMARY KEY, -- the ID in jobs/ID
    user        TEXT NOT NULL,       -- its owner
    state       TEXT NOT NULL,       -- succeeded, failed, cancelled, timed-out or dead
    queue       TEXT NOT NULL,       -- its queue
    node        TEXT,                -- the node of its last attempt
    cpus        INTEGER NOT NULL,    -- the CPUs allocated to each attempt
    memory      INTEGER NOT NULL,    -- the memory allocated to each attempt
    elapsed     REAL NOT NULL,       -- the running time of all its attempts
    cpu_seconds REAL NOT NULL,       -- the CPU time that all its attempts used
    memory_peak INTEGER,             -- the most memory that an attempt used, if known
    attempts    INTEGER NOT NULL,    -- the number of its attempts
    exit_code   INTEGER,             -- set if its last attempt exited
    signal      INTEGER,             -- set if its last attempt was killed by a signal that Blixard did not send
    created     TEXT NOT NULL,       -- when it was submitted
    started     TEXT,                -- when its first attempt started; NULL if it never ran
    ended       TEXT NOT NULL,       -- when it reached its state
    array_job   INTEGER,             -- the array that it is a member of
    array_index INTEGER,             -- its index in that array, from 0
    run_of      INTEGER,             -- the recurring job that created it
    image       TEXT,                -- the image that it ran in
    labels      TEXT,                -- its labels, separated by commas
    command     TEXT NOT NULL,       -- the first 1024 bytes of its command line
    error       TEXT                 -- why it did not succeed
);
CREATE INDEX IF NOT EXISTS jobs_by_end ON jobs (ended);
-- Sums per user over these columns need neither the table nor a sort.
CREATE INDEX IF NOT EXISTS jobs_by_user ON jobs (user, ended, state, cpus, memory, elapsed, cpu_seconds);

-- One row per attempt that has ended, even if its job has not.
CREATE TABLE IF NOT EXISTS attempts (
    job         INTEGER NOT NULL,    -- the job's ID
    attempt     INTEGER NOT NULL,    -- its number within the job, from 1
    user        TEXT NOT NULL,       -- the job's owner
    outcome     TEXT NOT NULL,       -- succeeded, failed, timed-out, stopped, lost, or unstarted: no start was reported
    queue       TEXT NOT NULL,       -- the job's queue
    node        TEXT,                -- the node that it was assigned to
    adapter     TEXT,                -- the adapter that ran it
    cpus        INTEGER NOT NULL,    -- the CPUs allocated to it
    memory      INTEGER NOT NULL,    -- the memory allocated to it
    elapsed     REAL NOT NULL,       -- from started to ended; 0 if it did not start
    cpu_seconds REAL,                -- the CPU time that it used; NULL if it was lost or unstarted
    memory_peak INTEGER,             -- the most memory that it used, if known
    exit_code   INTEGER,             -- set if it exited
    signal      INTEGER,             -- set if it was killed by a signal that Blixard did not send
    started     TEXT,                -- when its process started
    ended       TEXT NOT NULL,       -- when its process ended, or when the cluster gave it up
    error       TEXT,                -- why it did not succeed
    PRIMARY KEY (job, attempt)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS attempts_by_end ON attempts (ended);

-- One row per start of a VM, from the moment that it runs. A pause does not end a run.
CREATE TABLE IF NOT EXISTS vm_runs (
    vm          INTEGER NOT NULL,    -- the ID in vms/ID
    generation  INTEGER NOT NULL,    -- the number of this start
    name        TEXT,                -- the VM's name
    user        TEXT NOT NULL,       -- its owner
    outcome     TEXT NOT NULL,       -- running, stopped, failed, restarted, lost (with its node) or unknown
    node        TEXT,                -- the node that it ran on
    image       TEXT NOT NULL,       -- the image that it booted
    cpus        INTEGER NOT NULL,    -- its vCPUs
    memory      INTEGER NOT NULL,    -- its memory
    elapsed     REAL,                -- from started to ended; NULL while it runs
    started     TEXT NOT NULL,       -- when its process started
    ended       TEXT,                -- when its process was known to be gone; NULL while it runs
    error       TEXT,                -- why it failed
    PRIMARY KEY (vm, generation)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS vm_runs_by_end ON vm_runs (ended);

-- One row per line of the events file, in the same order.
CREATE TABLE IF NOT EXISTS events (
    seq         INTEGER NOT NULL,    -- the log entry that caused it
    time        TEXT NOT NULL,       -- when it happened
    user        TEXT,                -- the object's owner; NULL if it belongs to the cluster
    object      TEXT NOT NULL,       -- the object's path, such as vms/42
    name        TEXT,                -- the object's name, if it has one
    event       TEXT NOT NULL,       -- the event's type, as in a webhook: created, running, failed and so on; or session
    message     TEXT,                -- the event's text if it says more than the type
    actor       TEXT                 -- the user whose command or session it was; NULL for the cluster itself
);

-- The view `coverage` has one row. Its column `since` is the time of the oldest event of any user; NULL without one.
