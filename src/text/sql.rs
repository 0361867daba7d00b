//! Quoting for SQLite, and warnings about queries of the history.

/// The string literal for a text.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// The name of a table or a column.
pub fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

const TIME_COLUMNS: &[&str] = &["created", "started", "ended", "time"];
const NUMBER_COLUMNS: &[&str] = &["memory", "memory_peak", "elapsed", "cpu_seconds"];
/// They read any form of a time.
const TIME_FUNCTIONS: &[&str] = &["date", "datetime", "julianday", "strftime", "time", "timediff", "unixepoch"];

/// Finds a value in the form that `status` prints, which SQLite would compare with the tables' form as plain text.
pub fn warning(statement: &str) -> Option<&'static str> {
    let statement = statement.to_ascii_lowercase();
    let tokens = tokens(&statement);
    let mut calls = Vec::new();
    let mut has_foreign_time = false;
    for (previous, token) in tokens.iter().zip(tokens.iter().skip(1)) {
        match *token {
            "(" => calls.push(*previous),
            ")" => drop(calls.pop()),
            _ => has_foreign_time |= is_foreign_time(token) && !calls.iter().any(|name| TIME_FUNCTIONS.contains(name)),
        }
    }
    let is_comparison = |token: &str| token == "between" || token.starts_with(['<', '=', '>', '!']);
    let compares = |columns: &[&str], is_wrong: fn(&str) -> bool| {
        tokens
            .array_windows()
            .any(|[column, operator, value]| columns.contains(column) && is_comparison(operator) && is_wrong(value))
    };
    let is_number = |value: &str| value.parse::<f64>().is_ok() || ["unixepoch", "julianday"].contains(&value);
    if has_foreign_time || compares(TIME_COLUMNS, is_number) {
        return Some(
            "times are compared as text such as '2026-12-24 18:00:00.000', so one with a T, a zone or in seconds \
             selects the wrong rows; write datetime('2026-12-24T18:00:00.000Z', 'subsec')",
        );
    }
    compares(NUMBER_COLUMNS, |value| value.starts_with('\'') && value.trim_matches('\'').parse::<f64>().is_err())
        .then_some("sizes are bytes and durations are seconds, so a value with a unit selects the wrong rows")
}

/// Whether a token is a quoted date with a `t` or a zone.
fn is_foreign_time(token: &str) -> bool {
    let shape = token.trim_matches(['\'', '"']).replace(|c: char| c.is_ascii_digit(), "0");
    shape.strip_prefix("0000-00-00").is_some_and(|time| time.contains(['t', 'z', '+', '-']))
}

/// Words, quoted texts, comparison operators and single characters, without spaces and comments.
fn tokens(mut text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        let through = |end: &str| Some(text.get(1..)?.find(end)? + 1 + end.len());
        let length = match first {
            '\'' => through("'"),
            '"' => through("\""),
            '-' if text.starts_with("--") => through("\n"),
            '/' if text.starts_with("/*") => through("*/"),
            '<' | '=' | '>' | '!' => text.find(|c| !"<=>!".contains(c)),
            _ => text.find(|c: char| !c.is_alphanumeric() && c != '_').map(|end| end.max(first.len_utf8())),
        };
        let (token, rest) = length.and_then(|length| text.split_at_checked(length)).unwrap_or((text, ""));
        tokens
            .extend((!first.is_whitespace() && !token.starts_with("--") && !token.starts_with("/*")).then_some(token));
        text = rest;
    }
    tokens
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_values_that_compare_wrongly_get_a_warning() {
        for (condition, is_wrong) in [
            ("ended >= '2026-12-27T07:23:30.888Z'", true),
            ("'2026-12-27 07:23+01:00' < max(j.ended)", true),
            ("ended like '2026-12-27T07%'", true),
            ("ENDED>unixepoch() - 60", true),
            ("memory between '1G' and '2G'", true),
            ("ended >= datetime('2026-12-27T07:23:30.888Z', 'subsec')", false),
            ("ended between '2026-12-27' and '2026-12-27 07:23:30.888' -- '2026-12-27T07'", false),
            ("unixepoch(ended) > 5 and memory >> 20 > '5' and command = 'é ended > 1", false),
        ] {
            assert_eq!(
                super::warning(&format!("select * from jobs where {condition}")).is_some(),
                is_wrong,
                "{condition}"
            );
        }
    }
}
