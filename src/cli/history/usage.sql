-- CPU and memory hours per user. The command line defines `request` before this text.
runs AS (
    SELECT user, job, NULL AS vm, cpus, memory, cpu_seconds, elapsed, started, ended FROM attempts
    UNION ALL
    SELECT user, NULL, vm, cpus, memory, NULL, elapsed, started, coalesce(ended, max(started, now))
    FROM vm_runs, request
),
clipped AS (
    SELECT runs.*,
        CASE WHEN started >= since AND ended <= until AND elapsed NOTNULL THEN elapsed
        ELSE unixepoch(min(ended, until), 'subsec') - unixepoch(max(started, since), 'subsec')
        END AS seconds
    FROM request CROSS JOIN runs
    WHERE ended > since AND started < until AND (only_user ISNULL OR user = only_user)
),
hours AS (
    SELECT user, job, vm, cpus * seconds / 3600 AS cpu, memory * seconds / 3600 / (1 << 30) AS gib,
        -- An attempt that crosses an end of the period is taken to have used its CPU time evenly.
        cpu_seconds * iif(elapsed > 0, seconds / elapsed, 1) / 3600 AS used
    FROM clipped
    -- Keeps this a subquery, so that GROUP BY sorts only these columns.
    LIMIT -1 OFFSET 0
)
SELECT user,
    round(total(cpu), 3) AS cpu_hours,
    round(total(gib), 3) AS gib_hours,
    count(DISTINCT job) AS jobs,
    round(total(cpu) FILTER (WHERE job NOTNULL), 3) AS job_cpu_hours,
    round(total(used), 3) AS job_cpu_hours_used,
    round(total(gib) FILTER (WHERE job NOTNULL), 3) AS job_gib_hours,
    count(DISTINCT vm) AS vms,
    round(total(cpu) FILTER (WHERE vm NOTNULL), 3) AS vm_cpu_hours,
    round(total(gib) FILTER (WHERE vm NOTNULL), 3) AS vm_gib_hours
FROM hours
GROUP BY user
ORDER BY user
