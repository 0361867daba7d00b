//! `blixard usage`: CPU and memory hours per user, computed by one query.

use super::{FormatArgs, print_rows};
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_command::output::warn;
use blixard_ninep::linux::open;
use blixard_text::time::{self, rfc3339};
use blixard_text::{Refusal, attrs::shown, duration, name, sql};
use clap::Args;

/// The arguments of `blixard usage`.
#[derive(Debug, Clone, Args)]
pub(crate) struct Usage {
    /// The start of the period: a duration before now, a date in UTC such as 2026-12-01, or a time with a zone
    #[arg(long, value_name = "TIME", default_value = "30d")]
    since: String,
    /// The end of the period, in the same forms; default: now
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Show only this user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    #[command(flatten)]
    format: FormatArgs,
}

pub(crate) async fn usage(client: &Cluster, args: &Usage) -> Result<(), Failure> {
    // The rows have the cluster's times, from which this host's clock may differ.
    let clock: view::Clock = client.read_fields("clock").await?;
    let refused = |refusal: Refusal| Failure::User(refusal.message);
    let now_ms = time::parse(&clock.now, 0).map_err(refused)?;
    print_rows(client, args.statement(now_ms).map_err(refused)?.as_bytes(), args.format).await?;
    let since_ms = parse_past_time(&args.since, now_ms).map_err(refused)?;
    if let Some(start_ms) = history_start(client, now_ms).await.filter(|start_ms| since_ms < *start_ms) {
        warn(format!("the history starts at {}, so any usage before that is not counted", rfc3339(start_ms)));
    }
    Ok(())
}

/// It only serves a warning, so any failure gives None.
async fn history_start(client: &Cluster, now_ms: u64) -> Option<u64> {
    let file = client.ninep().open("history/query.csv", open::READ_WRITE).await.ok()?;
    let statement = format!("SELECT ifnull(since, {}) || 'Z' AS since FROM coverage", time_literal(now_ms));
    let rows = file.write_and_read(statement.as_bytes()).await.ok()?;
    time::parse(String::from_utf8_lossy(&rows).lines().nth(1)?, now_ms).ok()
}

impl Usage {
    fn statement(&self, now_ms: u64) -> Result<String, Refusal> {
        let since_ms = parse_past_time(&self.since, now_ms)?;
        let until_ms = self.until.as_deref().map_or(Ok(u64::MAX), |until| parse_past_time(until, now_ms))?;
        if since_ms >= until_ms {
            let (since, until) = (rfc3339(since_ms), rfc3339(until_ms));
            return Err(Refusal::invalid(format!(
                "invalid period: --since ({since}) must be before --until ({until})"
            )));
        }
        self.user.as_deref().map(name::check).transpose()?;
        let user = self.user.as_deref().map_or_else(|| "NULL".to_owned(), sql::quote);
        let [since, until, now] = [since_ms, until_ms, now_ms].map(time_literal);
        let request = format!("request(since, until, now, only_user) AS (VALUES ({since}, {until}, {now}, {user}))");
        Ok(format!("WITH {request},\n{}", include_str!("usage.sql")))
    }
}

fn parse_past_time(text: &str, now_ms: u64) -> Result<u64, Refusal> {
    let before_now = duration::parse(text).ok().filter(|_| !text.contains(':')).map(|ms| now_ms.saturating_sub(ms));
    let midnight = || time::parse(&format!("{text}T00:00:00Z"), now_ms).ok();
    before_now.or_else(midnight).or_else(|| time::parse(text, now_ms).ok()).ok_or_else(|| {
        Refusal::invalid(format!(
            "invalid time '{}': expected a duration such as 30d, a date such as 2026-12-01, or a time with a zone such \
             as '2026-12-01 09:00 Europe/Berlin'",
            shown(text)
        ))
    })
}

/// A time in the form that the tables use.
fn time_literal(ms: u64) -> String {
    sql::quote(rfc3339(ms).replace('T', " ").trim_end_matches('Z'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rusqlite::Connection;
    use rusqlite::types::Value;

    /// Ann's first attempt runs from 08:00 to 12:00, and her second from 12:00 to 13:00. Bob's first VM runs from 06:00
    /// to 11:00, and his second from 22:00 until now, which is midnight.
    const ROWS: &str = "
        INSERT INTO attempts (job, attempt, user, outcome, queue, cpus, memory, elapsed, cpu_seconds, started, ended)
        VALUES (1, 1, 'ann', 'failed', 'q', 2, 1 << 30, 14400, 7200, '2026-12-01 08:00:00.000', '2026-12-01 12:00:00.000'),
            (1, 2, 'ann', 'lost', 'q', 2, 1 << 30, 3600, NULL, '2026-12-01 12:00:00.000', '2026-12-01 13:00:00.000'),
            (2, 1, 'ann', 'unstarted', 'q', 2, 1 << 30, 0, NULL, NULL, '2026-12-01 13:00:00.000');
        INSERT INTO vm_runs (vm, generation, user, outcome, image, cpus, memory, elapsed, started, ended)
        VALUES (1, 1, 'bob', 'stopped', 'i', 4, 2 << 30, 18000, '2026-12-01 06:00:00.000', '2026-12-01 11:00:00.000'),
            (2, 1, 'bob', 'running', 'i', 1, 1 << 29, NULL, '2026-12-01 22:00:00.000', NULL);";

    fn report(since: &str, until: Option<&str>, user: Option<&str>) -> Result<Vec<String>, Refusal> {
        let (until, user) = (until.map(str::to_owned), user.map(str::to_owned));
        let args = Usage { since: since.to_owned(), until, user, format: FormatArgs { csv: false, json: false } };
        let statement = args.statement(time::parse("2026-12-02T00:00:00Z", 0)?)?;
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(blixard_engine::storage::archive::SCHEMA).unwrap();
        connection.execute_batch(ROWS).unwrap();
        let cell = |value: Value| match value {
            Value::Text(text) => text,
            Value::Integer(number) => number.to_string(),
            Value::Real(number) => number.to_string(),
            other => panic!("{other:?}"),
        };
        let mut statement = connection.prepare(&statement).unwrap();
        let lines = statement.query_map([], |row| Ok([0, 1, 2, 3, 4, 5, 6, 7, 8, 9].map(|i| cell(row.get_unwrap(i)))));
        Ok(lines.unwrap().map(|cells| cells.unwrap().join(" ")).collect())
    }

    #[test]
    fn hours_are_summed_per_user_and_clipped_to_the_period() {
        assert_eq!(report("30d", None, None).unwrap(), ["ann 10 5 1 10 2 5 0 0 0", "bob 22 11 0 0 0 0 2 22 11"]);
        let clipped = report("2026-12-01 10:00 UTC", Some("1h"), None).unwrap();
        assert_eq!(clipped, ["ann 6 3 1 6 1 3 0 0 0", "bob 5 2.5 0 0 0 0 2 5 2.5"]);
        assert_eq!(report("2026-12-01", Some("2027-01-01"), Some("bob")).unwrap(), ["bob 22 11 0 0 0 0 2 22 11"]);
        assert_eq!(report("2026-11-01", Some("2026-12-01"), None).unwrap(), [""; 0]);
    }

    #[test]
    fn bad_arguments_are_refused() {
        let message = |since, until, user| report(since, until, user).unwrap_err().message;
        assert!(message("yesterday", None, None).contains("expected a duration such as 30d"));
        assert!(message("1d", Some("2d"), None).contains("must be before --until"));
        assert!(message("1d", None, Some("x' OR '1")).contains("invalid name"));
    }
}
