//! A query's rows as aligned columns, CSV or JSON.

use blixard_engine::storage::archive::{Rows, Value};
use blixard_text::{Code, Refusal, hex};
use std::borrow::Cow;
use std::collections::HashSet;
use std::io::{self, Write};

/// The limit on a formatted result. Padding, escapes and repeated keys can make it far larger than its values.
const TEXT_BYTES_MAX: usize = 32 << 20;
/// A longer cell does not widen its column.
const COLUMN_WIDTH_MAX: usize = 80;
/// The characters with which a cell begins a formula in some spreadsheet. The last four are the full-width forms.
const FORMULA_PREFIXES: [char; 8] = ['=', '+', '-', '@', '\u{ff1d}', '\u{ff0b}', '\u{ff0d}', '\u{ff20}'];

#[derive(Debug, Clone, Copy)]
pub(super) enum Format {
    Columns,
    Csv,
    Json,
}

impl Format {
    pub(super) const fn file_name(self) -> &'static str {
        match self {
            Format::Columns => "query",
            Format::Csv => "query.csv",
            Format::Json => "query.json",
        }
    }

    pub(super) fn render(self, rows: &Rows) -> Result<Vec<u8>, Refusal> {
        let mut text = BoundedText(Vec::new());
        let written = match self {
            Format::Columns => write_columns(rows, &mut text),
            Format::Csv => write_csv(rows, &mut text),
            Format::Json => write_json(rows, &mut text),
        };
        written.map(|()| text.0).map_err(|_too_long| {
            let limit_mib = TEXT_BYTES_MAX >> 20;
            Refusal::new(
                Code::TooLong,
                format!("the result exceeds {limit_mib} MiB as text; select less, or add LIMIT"),
            )
        })
    }
}

/// A buffer whose writes fail beyond [`TEXT_BYTES_MAX`].
struct BoundedText(Vec<u8>);

impl Write for BoundedText {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.0.len() + data.len() > TEXT_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The heading and then each row, as unescaped text. NULL is empty.
fn lines(rows: &Rows) -> impl Iterator<Item = Vec<Cow<'_, str>>> {
    let heading: Vec<Cow<'_, str>> = rows.columns.iter().map(|name| Cow::from(name.as_str())).collect();
    std::iter::once(heading).chain(rows.rows.iter().map(|row| row.iter().map(text_of).collect()))
}

fn text_of(value: &Value) -> Cow<'_, str> {
    match value {
        Value::Null => "".into(),
        Value::Integer(number) => number.to_string().into(),
        // Unlike Display, this uses an exponent for very large and very small numbers.
        Value::Real(number) => format!("{number:?}").into(),
        Value::Text(text) => text.as_str().into(),
        Value::Blob(bytes) => hex(bytes).into(),
    }
}

fn write_columns(rows: &Rows, out: &mut impl Write) -> io::Result<()> {
    let mut widths = vec![0; rows.columns.len()];
    for line in lines(rows) {
        let lengths = line.iter().map(|cell| column_cell(cell).chars().count());
        for (width, length) in widths.iter_mut().zip(lengths).filter(|(_, length)| *length <= COLUMN_WIDTH_MAX) {
            *width = length.max(*width);
        }
    }
    for line in lines(rows) {
        let mut padding = 0;
        for (cell, width) in line.iter().map(|cell| column_cell(cell)).zip(&widths) {
            write!(out, "{:padding$}{cell}", "")?;
            padding = width.saturating_sub(cell.chars().count()) + 2;
        }
        writeln!(out)?;
    }
    Ok(())
}

/// Escapes the characters that could forge a line, control the reader's terminal or reverse the text's direction.
fn column_cell(text: &str) -> Cow<'_, str> {
    match blixard_text::escaped(text) {
        none if none.is_empty() => "-".into(),
        text if text.contains('\t') => text.replace('\t', "\\t").into(),
        text => text,
    }
}

fn write_csv(rows: &Rows, out: &mut impl Write) -> io::Result<()> {
    let mut writer = csv::Writer::from_writer(out);
    for line in lines(rows) {
        writer.write_record(line.iter().map(|cell| csv_cell(cell)))?;
    }
    writer.flush()
}

/// Puts an apostrophe before text that a spreadsheet would evaluate.
fn csv_cell(text: &str) -> String {
    let is_formula = text.starts_with(char::is_control) || text.trim_start().starts_with(FORMULA_PREFIXES);
    let is_negative_number = text.starts_with('-') && text.parse::<f64>().is_ok_and(f64::is_finite);
    if is_formula && !is_negative_number { format!("'{text}") } else { text.to_owned() }
}

/// An array with one object per line, whose keys are in the order of the columns.
fn write_json(rows: &Rows, out: &mut impl Write) -> io::Result<()> {
    let keys = json_keys(&rows.columns);
    write!(out, "[")?;
    for (number, row) in rows.rows.iter().enumerate() {
        write!(out, "{}{{", if number == 0 { "" } else { ",\n" })?;
        for (index, (key, value)) in keys.iter().zip(row).enumerate() {
            write!(out, "{}{key}:{}", if index == 0 { "" } else { "," }, json_value(value))?;
        }
        write!(out, "}}")?;
    }
    writeln!(out, "]")
}

/// A join can repeat a column's name. The repeats become `name:2` and so on, because a parser would drop them.
fn json_keys(columns: &[String]) -> Vec<serde_json::Value> {
    let mut used = HashSet::new();
    let unique = |name: &String| {
        let (mut key, mut repeat) = (name.clone(), 1);
        while !used.insert(key.clone()) {
            repeat += 1;
            key = format!("{name}:{repeat}");
        }
        serde_json::Value::String(key)
    };
    columns.iter().map(unique).collect()
}

fn json_value(value: &Value) -> serde_json::Value {
    match value {
        Value::Null => serde_json::Value::Null,
        Value::Integer(number) => (*number).into(),
        Value::Real(number) => (*number).into(),
        Value::Text(_) | Value::Blob(_) => text_of(value).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(format: Format, columns: &[&str], rows: Vec<Vec<Value>>) -> Result<String, Refusal> {
        let rows = Rows { columns: columns.iter().map(|name| (*name).to_owned()).collect(), rows };
        format.render(&rows).map(|text| String::from_utf8(text).unwrap())
    }

    fn text(text: &str) -> Value {
        Value::Text(text.to_owned())
    }

    #[test]
    fn columns_line_up_and_escape_control_characters() {
        let rows = vec![
            vec![Value::Integer(1), text("a\nb\x1b[2J"), Value::Real(0.5)],
            vec![Value::Integer(1000), Value::Null, Value::Blob(vec![1, 255])],
        ];
        let expected = "id    name\\t         x\n1     a\\nb\\u{1b}[2J  0.5\n1000  -              01ff\n";
        assert_eq!(render(Format::Columns, &["id", "name\t", "x"], rows).unwrap(), expected);
    }

    #[test]
    fn a_long_cell_does_not_widen_its_column() {
        let long = "x".repeat(100_000);
        let rendered = render(Format::Columns, &["a", "b"], vec![vec![text(&long), text("y")]]).unwrap();
        assert_eq!(rendered, format!("a  b\n{long}  y\n"));
    }

    #[test]
    fn a_csv_cell_never_begins_a_formula() {
        for formula in ["=1+1", "+1", "-1+1", "-inf", "@SUM(A1)", " =1", "\tx", "\r=1", "\u{ff1d}1"] {
            assert_eq!(csv_cell(formula), format!("'{formula}"));
        }
        let rows = vec![vec![Value::Integer(-5), Value::Real(-0.25), text("-1.50"), text("=\"a\",b"), Value::Null]];
        let rendered = render(Format::Csv, &["-a", "b", "c", "d", "e"], rows).unwrap();
        assert_eq!(rendered, "'-a,b,c,d,e\n-5,-0.25,-1.50,\"'=\"\"a\"\",b\",\n");
    }

    #[test]
    fn json_keeps_types_order_and_repeated_columns() {
        let row = vec![Value::Integer(1), text("=\n"), Value::Real(f64::INFINITY)];
        let rendered = render(Format::Json, &["z", "a", "z"], vec![row.clone(), row]).unwrap();
        let object = r#"{"z":1,"a":"=\n","z:2":null}"#;
        assert_eq!(rendered, format!("[{object},\n{object}]\n"));
        assert_eq!(render(Format::Json, &["z"], Vec::new()).unwrap(), "[]\n");
    }

    #[test]
    fn the_text_is_limited() {
        let rows = vec![vec![text(&"x".repeat(1 << 20))]; 33];
        assert_eq!(render(Format::Csv, &["a"], rows).unwrap_err().code, Code::TooLong);
    }
}
