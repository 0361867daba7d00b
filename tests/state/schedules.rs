//! Schedules: cron expressions across daylight saving changes, intervals, and missed runs.

use blixard::engine::state::schedule::cron::{CRON_BYTES_MAX, Cron};
use blixard::engine::state::schedule::{
    AHEAD_MS_MAX, CATCH_UP_RUNS_MAX, DueRuns, JobSchedule, LATE_MS_MAX, MissedPolicy, OverlapPolicy,
};
use blixard::text::time::rfc3339;
use jiff::civil::DateTime;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use proptest::prelude::*;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

fn ms(text: &str) -> u64 {
    text.parse::<jiff::Timestamp>().unwrap().as_millisecond().try_into().unwrap()
}

/// Formats a time without the milliseconds, which are always 000 here.
fn text(ms: u64) -> String {
    rfc3339(ms).replace(".000Z", "Z")
}

fn cron(expression: &str) -> Cron {
    Cron::parse(expression, ms("2026-01-01T00:00:00Z")).unwrap_or_else(|r| panic!("{r}"))
}

/// The first `count` due times after `after`.
fn due_after(expression: &str, after: &str, count: usize) -> Vec<String> {
    let cron = cron(expression);
    let next = |last: &u64| cron.next_after(*last);
    std::iter::successors(next(&ms(after)), next).take(count).map(text).collect()
}

#[test]
fn common_expressions_give_the_next_due_time() {
    let cases = [
        ("*/15 * * * *", "2026-06-01T10:07:00Z", "2026-06-01T10:15:00Z"),
        ("*/15 * * * *", "2026-06-01T10:15:00Z", "2026-06-01T10:30:00Z"),
        ("*/15 * * * *", "2026-06-01T10:14:59.999Z", "2026-06-01T10:15:00Z"),
        ("30 2 * * *", "2026-06-01T02:30:00Z", "2026-06-02T02:30:00Z"),
        ("30 2 * * * Europe/Berlin", "2026-06-01T00:00:00Z", "2026-06-01T00:30:00Z"),
        ("30 2 * * * europe/berlin", "2026-01-05T00:00:00Z", "2026-01-05T01:30:00Z"),
        ("0 9 * * mon-fri America/New_York", "2026-06-05T13:00:00Z", "2026-06-08T13:00:00Z"),
        ("0 0 1,15 * *", "2026-06-02T00:00:00Z", "2026-06-15T00:00:00Z"),
        ("0 0 L * *", "2026-02-10T00:00:00Z", "2026-02-28T00:00:00Z"),
        ("0 0 * * fri#2", "2026-06-01T00:00:00Z", "2026-06-12T00:00:00Z"),
        ("0 0 15W * *", "2026-08-01T00:00:00Z", "2026-08-14T00:00:00Z"),
        // If both day fields are restricted, either one matches.
        ("0 0 13 * 5", "2026-06-08T00:00:00Z", "2026-06-12T00:00:00Z"),
        ("0 0 13 * 5", "2026-06-12T00:00:00Z", "2026-06-13T00:00:00Z"),
        // If one starts with a star, both must match: here, the first Sunday of the month.
        ("0 3 1-7 * */7", "2026-06-08T00:00:00Z", "2026-07-05T03:00:00Z"),
        ("0 3 */2 * mon", "2026-06-02T00:00:00Z", "2026-06-15T03:00:00Z"),
        ("0 0 29 2 *", "2026-06-01T00:00:00Z", "2028-02-29T00:00:00Z"),
        ("0 0 * * 7", "2026-06-01T00:00:00Z", "2026-06-07T00:00:00Z"),
        ("59 23 31 12 *", "2026-12-31T23:59:00Z", "2027-12-31T23:59:00Z"),
        ("daily", "2026-06-01T10:00:00Z", "2026-06-02T00:00:00Z"),
        ("02:05", "2026-06-01T10:00:00Z", "2026-06-02T02:05:00Z"),
        ("2:00 Europe/Berlin", "2026-06-01T10:00:00Z", "2026-06-02T00:00:00Z"),
        ("CRON_TZ=Europe/Berlin 30 2 * * *", "2026-06-01T00:00:00Z", "2026-06-01T00:30:00Z"),
        ("@hourly", "2026-06-01T10:00:00Z", "2026-06-01T11:00:00Z"),
        ("@daily Asia/Tokyo", "2026-06-01T10:00:00Z", "2026-06-01T15:00:00Z"),
        ("@midnight", "2026-06-01T10:00:00Z", "2026-06-02T00:00:00Z"),
        ("@weekly", "2026-06-01T10:00:00Z", "2026-06-07T00:00:00Z"),
        ("@monthly", "2026-06-01T10:00:00Z", "2026-07-01T00:00:00Z"),
        ("@yearly", "2026-06-01T10:00:00Z", "2027-01-01T00:00:00Z"),
        ("@annually", "2026-06-01T10:00:00Z", "2027-01-01T00:00:00Z"),
    ];
    for (expression, after, due) in cases {
        assert_eq!(due_after(expression, after, 1), [due], "{expression} after {after}");
    }
}

/// Europe/Berlin, 2026-03-29: at 01:00 UTC the clock goes from 02:00 to 03:00.
#[test]
fn skipped_hour_in_spring_runs_once() {
    let before = "2026-03-29T00:00:00Z";
    // With a fixed hour, all skipped times collapse into one run at 03:00.
    assert_eq!(due_after("30 2 * * * Europe/Berlin", before, 2), ["2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"]);
    assert_eq!(due_after("0 2 * * * Europe/Berlin", before, 2), ["2026-03-29T01:00:00Z", "2026-03-30T00:00:00Z"]);
    assert_eq!(due_after("*/10 2 * * * Europe/Berlin", before, 2), ["2026-03-29T01:00:00Z", "2026-03-30T00:00:00Z"]);
    assert_eq!(due_after("0,30 2,3 * * * Europe/Berlin", before, 2), ["2026-03-29T01:00:00Z", "2026-03-29T01:30:00Z"]);
    // With a wildcard hour, runs follow elapsed time.
    let due = due_after("*/30 * * * * Europe/Berlin", before, 4);
    assert_eq!(due, ["2026-03-29T00:30:00Z", "2026-03-29T01:00:00Z", "2026-03-29T01:30:00Z", "2026-03-29T02:00:00Z"]);
    assert_eq!(due_after("30 */2 * * * Europe/Berlin", before, 2), ["2026-03-29T02:30:00Z", "2026-03-29T04:30:00Z"]);
    assert_eq!(due_after("0 */2 * * * Europe/Berlin", before, 1), ["2026-03-29T02:00:00Z"], "not at the skipped 02:00");
}

/// Europe/Berlin, 2026-10-25: at 01:00 UTC the clock goes from 03:00 to 02:00.
#[test]
fn repeated_hour_in_autumn_runs_once_for_a_fixed_hour() {
    let before = "2026-10-24T23:50:00Z";
    // With a fixed hour, only the first occurrence is due.
    assert_eq!(due_after("30 2 * * * Europe/Berlin", before, 2), ["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"]);
    assert_eq!(
        due_after("0,30 2 * * * Europe/Berlin", before, 3),
        ["2026-10-25T00:00:00Z", "2026-10-25T00:30:00Z", "2026-10-26T01:00:00Z"]
    );
    assert_eq!(due_after("0 3 * * * Europe/Berlin", before, 1), ["2026-10-25T02:00:00Z"]);
    // Starting from the middle of the repeated hour.
    assert_eq!(due_after("30 2 * * * Europe/Berlin", "2026-10-25T01:10:00Z", 1), ["2026-10-26T01:30:00Z"]);
    // With a wildcard hour, runs follow elapsed time, so both occurrences are due.
    let due = due_after("*/30 * * * * Europe/Berlin", before, 5);
    assert_eq!(
        due,
        [
            "2026-10-25T00:00:00Z",
            "2026-10-25T00:30:00Z",
            "2026-10-25T01:00:00Z",
            "2026-10-25T01:30:00Z",
            "2026-10-25T02:00:00Z"
        ]
    );
    assert_eq!(
        due_after("30 */2 * * * Europe/Berlin", before, 3),
        ["2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z", "2026-10-25T03:30:00Z"]
    );
}

#[test]
fn unusual_clock_changes_are_handled() {
    // By half an hour, at 02:00: Lord Howe Island.
    assert_eq!(
        due_after("15 2 * * * Australia/Lord_Howe", "2026-10-03T15:00:00Z", 2),
        ["2026-10-03T15:30:00Z", "2026-10-04T15:15:00Z"]
    );
    // At midnight: the day starts at 01:00.
    assert_eq!(
        due_after("0 0 * * * Africa/Cairo", "2026-04-23T00:00:00Z", 2),
        ["2026-04-23T22:00:00Z", "2026-04-24T21:00:00Z"]
    );
    // By a whole day: Samoa had no 30 December 2011.
    assert_eq!(
        due_after("0 12 * * * Pacific/Apia", "2011-12-29T21:59:00Z", 3),
        ["2011-12-29T22:00:00Z", "2011-12-30T10:00:00Z", "2011-12-30T22:00:00Z"]
    );
    // Long after the last transition that the database lists explicitly.
    assert_eq!(due_after("30 2 31 3 * Europe/Berlin", "2052-03-01T00:00:00Z", 1), ["2052-03-31T01:00:00Z"]);
}

#[test]
fn bad_expressions_are_rejected_with_a_reason() {
    let error_of = |text: &str| Cron::parse(text, ms("2026-01-01T00:00:00Z")).unwrap_err().message;
    let fields_hint = "expected five fields (minute, hour, day of the month, month, day of the week) and an optional \
                       zone, as in 30 2 * * 1-5 Europe/Berlin";
    for short in ["", "* * * *", "* * * * * UTC x", "@daily UTC x"] {
        assert_eq!(error_of(short), format!("invalid cron expression '{short}': {fields_hint}"));
    }
    let field = |text: &str, reason: &str| {
        assert_eq!(error_of(text), format!("invalid cron expression '{text}': the {reason}"))
    };
    field("60 * * * *", "minute '60' must be 0 to 59, as in 0,30 or */5");
    field("*/0 * * * *", "minute '*/0' must be 0 to 59, as in 0,30 or */5");
    field("* 24 * * *", "hour '24' must be 0 to 23, as in 2 or 8-18");
    field("* 5-2 * * *", "hour '5-2' must be 0 to 23, as in 2 or 8-18");
    field("* * 0 * *", "day of the month '0' must be 1 to 31 or L, as in 1,15");
    field("* * * 13 *", "month '13' must be 1 to 12 or jan to dec");
    field("* * * * 8", "day of the week '8' must be 0 to 7 (0 and 7 are Sunday) or sun to sat, as in mon-fri or fri#2");
    field("? * * * *", "minute '?' must be 0 to 59, as in 0,30 or */5");
    field(
        "* * * * +1",
        "day of the week '+1' must be 0 to 7 (0 and 7 are Sunday) or sun to sat, as in mon-fri or fri#2",
    );
    assert_eq!(
        error_of("@reboot"),
        "invalid cron expression '@reboot': expected one of @hourly, @daily, @midnight, @weekly, @monthly, \
         @yearly, @annually"
    );
    assert_eq!(
        error_of("0 0 30 2 *"),
        "invalid cron expression '0 0 30 2 *': it does not match any time in the next 50 years"
    );
    assert!(error_of("0 * 30 2 * Europe/Berlin").ends_with("it does not match any time in the next 50 years"));
    assert_eq!(
        error_of("* * * * * Europe/Berln"),
        "invalid time zone 'Europe/Berln': did you mean 'Europe/Berlin'? use a name such as Europe/Berlin or UTC"
    );
    // Names that would depend on a host's files or settings.
    for host in ["posix/Europe/Berlin", "right/UTC", "localtime", "../etc/localtime", ":UTC", "CET-1CEST", "local"] {
        assert!(error_of(&format!("* * * * * {host}")).starts_with("invalid time zone"), "{host}");
    }
    assert!(error_of(&"*".repeat(CRON_BYTES_MAX + 1)).ends_with("its length of 257 bytes exceeds the limit of 256"));
}

#[test]
fn cron_round_trips() {
    assert_eq!(cron(" 0  4 * *\t1-5 ").to_string(), "0 4 * * 1-5 UTC");
    assert_eq!(cron("@daily europe/berlin").to_string(), "@daily Europe/Berlin");
    for text in ["0 4 * * 1-5 UTC", "@daily Europe/Berlin", "*/7 * L * mon America/Argentina/Buenos_Aires"] {
        assert_eq!(cron(text).to_string(), text);
        let bytes = postcard::to_stdvec(&cron(text)).unwrap();
        assert_eq!(postcard::from_bytes::<Cron>(&bytes).unwrap(), cron(text));
    }
}

#[test]
fn nothing_is_due_past_the_end_of_the_calendar() {
    assert_eq!(cron("* * * * *").next_after(u64::MAX), None);
    assert_eq!(cron("* * * * *").next_after(i64::MAX as u64), None);
    assert_eq!(cron("0 0 1 1 *").next_after(ms("9999-06-01T00:00:00Z")), None);
    assert_eq!(cron("0 * 1 1 *").next_after(ms("9999-06-01T00:00:00Z")), None);
}

/// Whether the wall time matches the minute and hour. `None` matches any value.
fn wall_time_matches(wall: DateTime, minute: Option<i8>, hour: Option<i8>) -> bool {
    minute.is_none_or(|minute| wall.minute() == minute) && hour.is_none_or(|hour| wall.hour() == hour)
}

/// Reference implementation: checks each minute against the documented rules of `Cron`.
fn minute_by_minute(zone: &TimeZone, minute: Option<i8>, hour: Option<i8>, from: u64, until: u64) -> Vec<u64> {
    let wall = |ms: u64| zone.to_datetime(jiff::Timestamp::from_millisecond(ms as i64).unwrap());
    let minutes = || (from / MINUTE + 1..=until / MINUTE).map(|n| n * MINUTE);
    if hour.is_none() {
        return minutes().filter(|ms| wall_time_matches(wall(*ms), minute, hour)).collect();
    }
    let mut due = std::collections::BTreeSet::new();
    let mut shown_until = wall(from);
    for ms in minutes() {
        // Visit each wall-clock minute that was reached or jumped over for the first time.
        let mut fitting = false;
        while shown_until < wall(ms) {
            shown_until = shown_until.checked_add(jiff::SignedDuration::from_mins(1)).unwrap();
            fitting |= wall_time_matches(shown_until, minute, hour);
        }
        if fitting {
            due.insert(ms);
        }
    }
    due.into_iter().collect()
}

fn any_zone() -> impl Strategy<Value = &'static str> {
    prop_oneof![
        Just("Europe/Berlin"),
        Just("UTC"),
        Just("Australia/Lord_Howe"),
        Just("America/New_York"),
        Just("Africa/Cairo"),
        Just("Asia/Kathmandu"),
    ]
}

/// A time near one of the clock changes of 2026, or any time up to 2100.
fn any_time() -> impl Strategy<Value = u64> {
    let around = |text: &str| {
        let at = ms(text);
        at - 30 * HOUR..at + 30 * HOUR
    };
    prop_oneof![
        around("2026-03-29T01:00:00Z"),
        around("2026-10-25T01:00:00Z"),
        around("2026-04-24T00:00:00Z"),
        around("2026-10-03T15:30:00Z"),
        0..ms("2100-01-01T00:00:00Z"),
    ]
}

fn any_expression() -> impl Strategy<Value = String> {
    let minute = prop_oneof!["\\*", "\\*/[1-9]", "[1-5]?[0-9]", "0,30", "10-20"];
    let hour = prop_oneof!["\\*", "\\*/[1-9]", "[0-3]", "1?[0-9]", "2,14", "1-3"];
    let day = prop_oneof![6 => Just("*".to_owned()), 1 => "[1-9]", 1 => Just("L".to_owned())];
    let month = prop_oneof![6 => Just("*".to_owned()), 1 => "[1-9]", 1 => Just("mar,oct".to_owned())];
    let weekday = prop_oneof![6 => Just("*".to_owned()), 1 => "[0-7]", 1 => Just("sat,sun".to_owned())];
    (minute, hour, day, month, weekday, any_zone())
        .prop_map(|(minute, hour, day, month, weekday, zone)| format!("{minute} {hour} {day} {month} {weekday} {zone}"))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn due_times_match_a_minute_by_minute_scan(
        minute in proptest::option::of(0_i8..60),
        hour in proptest::option::of(0_i8..5),
        zone in any_zone(),
        from in any_time(),
    ) {
        let part = |part: Option<i8>| part.map_or("*".to_owned(), |n| n.to_string());
        let cron = cron(&format!("{} {} * * * {zone}", part(minute), part(hour)));
        // Start at noon UTC, away from any change, so that a repeated hour is seen from its start.
        let from = from / (24 * HOUR) * (24 * HOUR) + 12 * HOUR;
        let until = from + 24 * HOUR;
        let due: Vec<u64> =
            std::iter::successors(cron.next_after(from), |last| cron.next_after(*last))
                .take_while(|due| *due <= until)
                .collect();
        let zone = TimeZoneDatabase::bundled().get(zone).unwrap();
        // Before 1900, and in some zones much later, UTC offsets had seconds.
        prop_assume!(zone.to_offset(jiff::Timestamp::from_millisecond(from as i64).unwrap()).seconds() % 60 == 0);
        prop_assert_eq!(due, minute_by_minute(&zone, minute, hour, from, until));
    }
}

proptest! {
    #[test]
    fn next_due_time_is_strictly_later_and_skips_none(
        expression in any_expression(),
        a in any_time(),
        b in any_time(),
    ) {
        let Ok(cron) = Cron::parse(&expression, a) else { return Ok(()) };
        let (a, b) = (a.min(b), a.max(b));
        let (first, second) = (cron.next_after(a).unwrap(), cron.next_after(b).unwrap());
        prop_assert!(first > a && second > b);
        prop_assert!(first <= second, "due times are monotonic");
        prop_assert_eq!(cron.next_after(first - 1), Some(first), "it is due at the returned time");
        prop_assert_eq!(cron.next_after(a + (first - a) / 2), Some(first), "and not before");
        if first > b {
            prop_assert_eq!(first, second);
        }
    }

    #[test]
    fn arbitrary_text_is_accepted_or_rejected(
        text in "([0-9*,/#LWA-Za-z@?+ -]|mon|jan|L|W|#|UTC| \\*){0,24}",
        after in any_time(),
    ) {
        if let Ok(cron) = Cron::parse(&text, after) {
            prop_assert!(cron.next_after(after).unwrap() > after);
            prop_assert_eq!(Cron::parse(&cron.to_string(), after), Ok(cron));
        }
    }

    #[test]
    fn arbitrary_fields_are_accepted_or_rejected(
        fields in proptest::collection::vec("[0-9*,/#LWa-f-]{1,6}", 5),
        after in any_time(),
    ) {
        if let Ok(cron) = Cron::parse(&fields.join(" "), after) {
            prop_assert!(cron.next_after(after).unwrap() > after);
        }
    }
}

fn now() -> u64 {
    ms("2026-06-01T10:00:00Z")
}

fn schedule(at: Option<&str>, every: Option<&str>, missed: MissedPolicy, overlap: OverlapPolicy) -> JobSchedule {
    JobSchedule::parse(at, every, missed, overlap, now()).unwrap().unwrap()
}

fn every(text: &str, missed: MissedPolicy, overlap: OverlapPolicy) -> JobSchedule {
    schedule(None, Some(text), missed, overlap)
}

#[test]
fn at_and_every_give_the_due_times() {
    let times = |at: Option<&str>, every: Option<&str>, count| {
        let schedule = schedule(at, every, MissedPolicy::default(), OverlapPolicy::default());
        let next = |last: &u64| schedule.next_after(*last);
        std::iter::successors(next(&now()), next).take(count).map(text).collect::<Vec<_>>()
    };
    assert_eq!(times(Some("10m"), None, 9), ["2026-06-01T10:10:00Z"]);
    assert_eq!(times(Some("2026-12-24T19:00:00+01:00"), None, 9), ["2026-12-24T18:00:00Z"]);
    assert_eq!(times(None, Some("10m"), 2), ["2026-06-01T10:10:00Z", "2026-06-01T10:20:00Z"]);
    assert_eq!(times(Some("1m"), Some("10m"), 2), ["2026-06-01T10:01:00Z", "2026-06-01T10:11:00Z"]);
    // An interval stays aligned to a start in the past.
    assert_eq!(times(Some("2026-01-01T00:07:00Z"), Some("1h"), 2), ["2026-06-01T10:07:00Z", "2026-06-01T11:07:00Z"]);
    assert_eq!(times(None, Some("0 12 * * *"), 2), ["2026-06-01T12:00:00Z", "2026-06-02T12:00:00Z"]);
    assert_eq!(times(Some("2026-07-01T12:00:00Z"), Some("0 12 * * *"), 1), ["2026-07-01T12:00:00Z"]);
    assert_eq!(times(Some("2026-07-01T12:00:01Z"), Some("@daily"), 1), ["2026-07-02T00:00:00Z"]);
    assert_eq!(JobSchedule::parse(None, None, MissedPolicy::All, OverlapPolicy::Yes, now()), Ok(None));
}

#[test]
fn bad_schedules_are_rejected_with_a_reason() {
    let error_of = |at: Option<&str>, every: Option<&str>| {
        JobSchedule::parse(at, every, MissedPolicy::Once, OverlapPolicy::No, now()).unwrap_err().message
    };
    assert_eq!(
        error_of(Some("tomorrow"), None),
        "invalid at=tomorrow: expected a time such as 2026-12-24T18:00:00Z, or a duration from now such as 10m"
    );
    assert!(error_of(Some("2026-12-24 18:00"), None).starts_with("invalid at="));
    assert!(error_of(Some("1969-12-31T23:59:59Z"), None).starts_with("invalid at="));
    assert_eq!(
        error_of(Some("2026-06-01T10:00:00Z"), None),
        "invalid at=2026-06-01T10:00:00.000Z: it is in the past; the time is now 2026-06-01T10:00:00.000Z"
    );
    assert_eq!(AHEAD_MS_MAX, 18_250 * 24 * HOUR);
    assert_eq!(error_of(Some("18251d"), None), "invalid at=18251d: it must be at most 18250d from now");
    assert!(error_of(Some("9999-01-01T00:00:00Z"), None).ends_with("it must be at most 18250d from now"));
    assert!(error_of(Some("213503982334d"), None).starts_with("invalid at="), "overflow");
    assert_eq!(
        error_of(None, Some("10")),
        "invalid every=10: expected an interval such as 10m, daily, a time such as 02:00, or a cron expression such as \
         '30 2 * * 1-5 Europe/Berlin'"
    );
    assert_eq!(error_of(None, Some("999ms")), "invalid every=999ms: the minimum is 1s");
    assert_eq!(error_of(None, Some("18251d")), "invalid every=18251d: the maximum is 18250d");
    assert!(error_of(None, Some("61 * * * *")).starts_with("invalid cron expression"));
    assert!(error_of(None, Some("@often")).starts_with("invalid cron expression"));
    assert!("twice".parse::<MissedPolicy>().unwrap_err().message.ends_with("expected one of: skip, once, all"));
    assert!("maybe".parse::<OverlapPolicy>().unwrap_err().message.ends_with("expected one of: no, yes"));
}

#[test]
fn schedule_round_trips_through_its_attributes() {
    for (at, every, printed) in [
        (Some("10m"), None, "at=2026-06-01T10:10:00.000Z missed=once overlap=no"),
        (None, Some("90s"), "at=2026-06-01T10:01:30.000Z every=1m30s missed=once overlap=no"),
        (None, Some("@daily Europe/Berlin"), "every='@daily Europe/Berlin' missed=once overlap=no"),
    ] {
        let schedule = schedule(at, every, MissedPolicy::Once, OverlapPolicy::No);
        assert_eq!(schedule.to_string(), printed);
        let attrs = blixard::text::attrs::parse_line(printed).unwrap();
        let value = |key: &str| attrs.iter().find(|a| a.key == key).and_then(|a| a.value.as_deref());
        let (missed, overlap) = (value("missed").unwrap().parse().unwrap(), value("overlap").unwrap().parse().unwrap());
        assert_eq!(JobSchedule::parse(value("at"), value("every"), missed, overlap, now()), Ok(Some(schedule.clone())));
        let bytes = postcard::to_stdvec(&schedule).unwrap();
        assert_eq!(postcard::from_bytes::<JobSchedule>(&bytes).unwrap(), schedule);
    }
}

/// The due runs, the progress and the next wake-up, in minutes from `now()`.
fn minutes(due: &DueRuns) -> (Vec<u64>, u64, Option<u64>) {
    let minutes = |ms: u64| (ms - now()) / MINUTE;
    (due.runs_ms.iter().map(|ms| minutes(*ms)).collect(), minutes(due.done_ms), due.next_ms.map(minutes))
}

#[test]
fn missed_runs_follow_the_policy() {
    // Due every 10 minutes, and evaluated after 35.
    let late = |missed, overlap, running| {
        minutes(&every("10m", missed, overlap).due(now(), now() + 35 * MINUTE, running, CATCH_UP_RUNS_MAX))
    };
    for overlap in [OverlapPolicy::No, OverlapPolicy::Yes] {
        assert_eq!(late(MissedPolicy::Skip, overlap, false), (vec![], 35, Some(40)));
        assert_eq!(late(MissedPolicy::Once, overlap, false), (vec![10], 35, Some(40)));
    }
    assert_eq!(late(MissedPolicy::All, OverlapPolicy::Yes, false), (vec![10, 20, 30], 35, Some(40)));
    assert_eq!(late(MissedPolicy::All, OverlapPolicy::Yes, true), (vec![10, 20, 30], 35, Some(40)));
    // One run at a time: the next is requested when this one ends.
    assert_eq!(late(MissedPolicy::All, OverlapPolicy::No, false), (vec![10], 10, Some(40)));
    // Held back by a run in progress.
    assert_eq!(late(MissedPolicy::Skip, OverlapPolicy::No, true), (vec![], 35, Some(40)));
    assert_eq!(late(MissedPolicy::Once, OverlapPolicy::No, true), (vec![], 0, Some(40)));
    assert_eq!(late(MissedPolicy::All, OverlapPolicy::No, true), (vec![], 0, Some(40)));
    assert_eq!(late(MissedPolicy::Once, OverlapPolicy::Yes, true), (vec![10], 35, Some(40)));
}

#[test]
fn a_little_late_is_not_missed() {
    let skip = every("10m", MissedPolicy::Skip, OverlapPolicy::No);
    let at = |late_ms| skip.due(now(), now() + 30 * MINUTE + late_ms, false, CATCH_UP_RUNS_MAX).runs_ms;
    assert_eq!(at(0), [now() + 30 * MINUTE]);
    assert_eq!(at(LATE_MS_MAX), [now() + 30 * MINUTE]);
    assert_eq!(at(LATE_MS_MAX + 1), [0_u64; 0]);
    // The run that is on time replaces the missed ones.
    let once =
        every("10m", MissedPolicy::Once, OverlapPolicy::No).due(now(), now() + 30 * MINUTE, false, CATCH_UP_RUNS_MAX);
    assert_eq!(minutes(&once), (vec![30], 30, Some(40)));
    // Completed runs are not repeated, even if the clock goes back.
    assert_eq!(skip.due(now() + 30 * MINUTE, now() + 30 * MINUTE, false, CATCH_UP_RUNS_MAX).runs_ms, [0_u64; 0]);
    assert_eq!(skip.due(now() + 50 * MINUTE, now() + 30 * MINUTE, false, CATCH_UP_RUNS_MAX).runs_ms, [0_u64; 0]);
    // A one-shot schedule.
    let at = schedule(Some("10m"), None, MissedPolicy::Once, OverlapPolicy::No);
    assert_eq!(minutes(&at.due(now(), now() + 5 * MINUTE, false, CATCH_UP_RUNS_MAX)), (vec![], 5, Some(10)));
    assert_eq!(minutes(&at.due(now(), now() + 500 * MINUTE, false, CATCH_UP_RUNS_MAX)), (vec![10], 500, None));
}

#[test]
fn catch_up_is_bounded() {
    let all = every("1s", MissedPolicy::All, OverlapPolicy::Yes);
    let first = all.due(now(), now() + HOUR, false, CATCH_UP_RUNS_MAX);
    assert_eq!(first.runs_ms.len(), CATCH_UP_RUNS_MAX);
    assert_eq!((first.done_ms, first.next_ms), (now() + 100_000, Some(now() + HOUR)), "the rest is due immediately");
    assert_eq!(all.due(first.done_ms, now() + HOUR, false, CATCH_UP_RUNS_MAX).runs_ms[0], now() + 101_000);
}

fn any_schedule() -> impl Strategy<Value = JobSchedule> {
    let every = prop_oneof!["[1-9][0-9]?m", Just("@hourly".to_owned()), Just("*/7 9-17 * * *".to_owned()), "[1-9]0s"];
    let missed = prop_oneof![Just(MissedPolicy::Skip), Just(MissedPolicy::Once), Just(MissedPolicy::All)];
    let overlap = prop_oneof![Just(OverlapPolicy::No), Just(OverlapPolicy::Yes)];
    (every, missed, overlap).prop_map(|(text, missed, overlap)| schedule(None, Some(&text), missed, overlap))
}

proptest! {
    /// With evaluations at random times, no run starts twice, early or against the policies. With `missed=all`, none is
    /// left out.
    #[test]
    fn runs_never_start_twice_or_early(
        schedule in any_schedule(),
        steps in proptest::collection::vec((0..40 * MINUTE, any::<bool>()), 1..30),
    ) {
        let printed = schedule.to_string();
        let (mut at, mut done, mut last, mut started) = (now(), now(), now(), Vec::new());
        for (wait_ms, running) in steps {
            at += wait_ms;
            let due = schedule.due(done, at, running, CATCH_UP_RUNS_MAX);
            prop_assert!(due.done_ms >= done && due.done_ms <= at);
            prop_assert!(due.next_ms.is_none_or(|next| next >= at));
            for run in &due.runs_ms {
                prop_assert!(*run > last && *run <= at, "in order, and not early");
                prop_assert_eq!(schedule.next_after(run - 1), Some(*run), "runs start at due times");
                prop_assert!(!printed.contains("missed=skip") || at - run <= LATE_MS_MAX);
                last = *run;
            }
            if printed.ends_with("overlap=no") {
                prop_assert!(due.runs_ms.len() <= usize::from(!running), "one at a time");
            }
            prop_assert!(printed.contains("missed=all") || due.runs_ms.len() <= 1);
            started.extend(due.runs_ms);
            done = due.done_ms;
        }
        // Catch up on all remaining runs.
        for _ in 0..10_000 {
            let due = schedule.due(done, at, false, CATCH_UP_RUNS_MAX);
            started.extend(&due.runs_ms);
            done = due.done_ms;
            if due.runs_ms.is_empty() {
                break;
            }
        }
        if printed.contains("missed=all") {
            let next = |last: &u64| schedule.next_after(*last).filter(|due| *due <= at);
            let expected: Vec<u64> = std::iter::successors(next(&now()), next).collect();
            prop_assert_eq!(started, expected);
        }
    }

    #[test]
    fn interval_stays_aligned(
        interval in 1_u64..100_000,
        first in 0_u64..100_000,
        a in 0_u64..10_000_000,
        b in 0_u64..10_000_000,
    ) {
        let (interval, first) = (interval * 1_000, now() + first);
        let printed = format!("{interval}ms");
        let schedule = schedule(Some(&rfc3339(first)), Some(&printed), MissedPolicy::All, OverlapPolicy::Yes);
        let (a, b) = (now() + a.min(b), now() + a.max(b));
        let next = schedule.next_after(a).unwrap();
        prop_assert!(next > a && (next == first || next <= a + interval));
        prop_assert_eq!((next - first) % interval, 0);
        prop_assert!(next <= schedule.next_after(b).unwrap());
    }
}
