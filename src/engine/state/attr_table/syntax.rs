//! The syntax of attribute values: the trait, and the kinds of value that any table may use.

use blixard_text::attrs::{quote, shown};
use blixard_text::{Refusal, duration, name, size, yes_no};
use serde_json::Value;
use std::fmt::{self, Display};
use std::net::IpAddr;
use std::ops::{Deref, RangeInclusive};
use std::str::FromStr;

/// How values of type `T` are written, and which of them are allowed.
pub(crate) trait Syntax<T> {
    fn form(&self) -> Form;

    /// Parses one word (EINVAL). Bounds belong in [`Syntax::check`].
    fn parse(&self, word: Word<'_>) -> Result<T, Refusal>;

    /// Stores a parsed value. A repeatable attribute appends instead.
    fn merge(&self, field: &mut T, value: T) {
        *field = value;
    }

    /// Checks the bounds (EINVAL). The state machine calls this, so any change to them needs new rules.
    fn check(&self, _name: &str, _value: &T) -> Result<(), Refusal> {
        Ok(())
    }

    /// Prints the words that parse to this value; none if it is unset or an empty list.
    fn print(&self, value: &T, line: &mut Printer<'_>) -> fmt::Result;

    fn json(&self, value: &T) -> Value;
}

/// A syntax as the documentation shows it.
pub(crate) struct Form {
    pub(crate) placeholder: String,
    pub(crate) bounds: Option<String>,
    pub(crate) is_repeatable: bool,
}

impl Form {
    pub(crate) fn new(placeholder: &str) -> Form {
        Form { placeholder: placeholder.to_owned(), bounds: None, is_repeatable: false }
    }

    /// A list of up to `limit` items.
    pub(crate) fn list(placeholder: &str, limit: usize) -> Form {
        Form { bounds: Some(format!("at most {limit}")), ..Form::new(placeholder) }
    }

    fn range<T: Copy>(placeholder: &str, range: &RangeInclusive<T>, print: impl Fn(T) -> String) -> Form {
        Form { bounds: Some(format!("{} to {}", print(*range.start()), print(*range.end()))), ..Form::new(placeholder) }
    }
}

/// One `name=text` of a line.
#[derive(Clone, Copy)]
pub(crate) struct Word<'a> {
    pub(crate) name: &'static str,
    pub(crate) text: &'a str,
}

impl Word<'_> {
    /// Parses the text. An error names the attribute.
    pub(crate) fn parse_with<T>(self, parse: impl FnOnce(&str) -> Result<T, Refusal>) -> Result<T, Refusal> {
        parse(self.text).map_err(|refusal| Refusal::new(refusal.code, format!("{}=: {}", self.name, refusal.message)))
    }
}

/// Writes a line of `name=value` words, one attribute after another.
pub(crate) struct Printer<'a> {
    out: &'a mut dyn fmt::Write,
    needs_space: bool,
    name: &'static str,
    has_value: bool,
}

impl<'a> Printer<'a> {
    pub(super) fn new(out: &'a mut dyn fmt::Write) -> Printer<'a> {
        Printer { out, needs_space: false, name: "", has_value: false }
    }

    /// For a line that already has words.
    pub(super) fn continuing(out: &'a mut dyn fmt::Write) -> Printer<'a> {
        Printer { needs_space: true, ..Printer::new(out) }
    }

    /// Starts the next attribute.
    pub(super) fn named(&mut self, name: &'static str) -> &mut Printer<'a> {
        (self.name, self.has_value) = (name, false);
        self
    }

    /// Whether anything has been printed for the current attribute.
    pub(super) fn has_value(&self) -> bool {
        self.has_value
    }

    /// Prints a value that never needs quoting.
    pub(crate) fn value(&mut self, value: impl Display) -> fmt::Result {
        let name = self.name;
        self.words(format_args!("{name}={value}"))
    }

    /// Prints a value, quoted if necessary.
    pub(crate) fn text(&mut self, text: &str) -> fmt::Result {
        self.value(quote(text))
    }

    /// Prints a list as one value, unless it is empty.
    pub(crate) fn list(&mut self, items: &[String], separator: &str) -> fmt::Result {
        if items.is_empty() { Ok(()) } else { self.text(&items.join(separator)) }
    }

    /// Prints complete words, with their names.
    pub(crate) fn words(&mut self, words: fmt::Arguments<'_>) -> fmt::Result {
        if self.needs_space {
            self.out.write_str(" ")?;
        }
        (self.needs_space, self.has_value) = (true, true);
        self.out.write_fmt(words)
    }
}

/// Checks that a value is within its bounds (EINVAL). `print` formats values for the error message.
pub(crate) fn check_range<T: PartialOrd + Copy>(
    name: &str,
    value: T,
    range: &RangeInclusive<T>,
    print: impl Fn(T) -> String,
) -> Result<(), Refusal> {
    if range.contains(&value) {
        return Ok(());
    }
    let (given, min, max) = (print(value), print(*range.start()), print(*range.end()));
    Err(Refusal::invalid(format!("invalid {name}={given}: it must be between {min} and {max}")))
}

/// An unsigned integer within a range.
pub(crate) struct Number<T>(pub(crate) RangeInclusive<T>);

impl<T: Copy + PartialOrd + FromStr + Display + Into<Value>> Syntax<T> for Number<T> {
    fn form(&self) -> Form {
        Form::range("N", &self.0, |number| number.to_string())
    }

    fn parse(&self, Word { name, text }: Word<'_>) -> Result<T, Refusal> {
        // FromStr would accept a sign.
        let number = text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()));
        number.ok_or_else(|| {
            Refusal::invalid(format!("invalid {name}={}: it must be a whole number in digits", shown(text)))
        })
    }

    fn check(&self, name: &str, number: &T) -> Result<(), Refusal> {
        check_range(name, *number, &self.0, |number| number.to_string())
    }

    fn print(&self, number: &T, line: &mut Printer<'_>) -> fmt::Result {
        line.value(number)
    }

    fn json(&self, number: &T) -> Value {
        (*number).into()
    }
}

/// A number of bytes within `range` that is a multiple of `unit`.
pub(crate) struct Size {
    pub(crate) range: RangeInclusive<u64>,
    pub(crate) unit: u64,
}

impl Syntax<u64> for Size {
    fn form(&self) -> Form {
        Form::range("SIZE", &self.range, size::print)
    }

    fn parse(&self, word: Word<'_>) -> Result<u64, Refusal> {
        if let Some(reason) = size::missing_unit(word.text, &self.range) {
            let (given, min, max) =
                (shown(word.text), size::print(*self.range.start()), size::print(*self.range.end()));
            let message = format!("invalid {}={given}: {reason} It must be between {min} and {max}", word.name);
            return Err(Refusal::invalid(message));
        }
        word.parse_with(size::parse)
    }

    fn check(&self, name: &str, bytes: &u64) -> Result<(), Refusal> {
        check_range(name, *bytes, &self.range, size::print)?;
        if bytes.is_multiple_of(self.unit) {
            return Ok(());
        }
        let (given, unit) = (size::print(*bytes), size::print(self.unit));
        Err(Refusal::invalid(format!("invalid {name}={given}: it must be a multiple of {unit}")))
    }

    fn print(&self, bytes: &u64, line: &mut Printer<'_>) -> fmt::Result {
        line.value(size::print(*bytes))
    }

    fn json(&self, bytes: &u64) -> Value {
        (*bytes).into()
    }
}

/// A number of milliseconds within a range.
pub(crate) struct Duration(pub(crate) RangeInclusive<u64>);

impl Syntax<u64> for Duration {
    fn form(&self) -> Form {
        Form::range("DURATION", &self.0, duration::print)
    }

    fn parse(&self, word: Word<'_>) -> Result<u64, Refusal> {
        word.parse_with(duration::parse)
    }

    fn check(&self, name: &str, ms: &u64) -> Result<(), Refusal> {
        check_range(name, *ms, &self.0, duration::print)
    }

    fn print(&self, ms: &u64, line: &mut Printer<'_>) -> fmt::Result {
        line.value(duration::print(*ms))
    }

    fn json(&self, ms: &u64) -> Value {
        (*ms).into()
    }
}

/// `yes` or `no`.
pub(crate) struct YesNo;

impl Syntax<bool> for YesNo {
    fn form(&self) -> Form {
        Form::new("yes|no")
    }

    fn parse(&self, word: Word<'_>) -> Result<bool, Refusal> {
        word.parse_with(yes_no::parse)
    }

    fn print(&self, value: &bool, line: &mut Printer<'_>) -> fmt::Result {
        line.value(yes_no::print(*value))
    }

    fn json(&self, value: &bool) -> Value {
        (*value).into()
    }
}

/// A variant of a keyword enum, given the enum's `WORDS`.
pub(crate) struct Keyword(pub(crate) &'static [&'static str]);

impl<T: FromStr<Err = Refusal> + Display> Syntax<T> for Keyword {
    fn form(&self) -> Form {
        Form::new(&self.0.join("|"))
    }

    fn parse(&self, word: Word<'_>) -> Result<T, Refusal> {
        word.parse_with(T::from_str)
    }

    fn print(&self, keyword: &T, line: &mut Printer<'_>) -> fmt::Result {
        line.value(keyword)
    }

    fn json(&self, keyword: &T) -> Value {
        keyword.to_string().into()
    }
}

/// The name of an object, in any string type.
pub(crate) struct Name;

impl<T: Deref<Target = str> + for<'a> From<&'a str>> Syntax<T> for Name {
    fn form(&self) -> Form {
        Form::new("NAME")
    }

    fn parse(&self, word: Word<'_>) -> Result<T, Refusal> {
        word.parse_with(name::check).map(|()| T::from(word.text))
    }

    fn check(&self, name: &str, value: &T) -> Result<(), Refusal> {
        name::check(value).map_err(|refusal| Refusal::invalid(format!("{name}: {}", refusal.message)))
    }

    fn print(&self, value: &T, line: &mut Printer<'_>) -> fmt::Result {
        line.text(value)
    }

    fn json(&self, value: &T) -> Value {
        Value::from(&**value)
    }
}

/// One line of a given form. The empty text means that it is unset.
pub(crate) struct Text {
    pub(crate) form: &'static str,
    pub(crate) is_valid: fn(&str) -> bool,
}

impl Text {
    const BYTES_MAX: usize = 4_096;
    pub(crate) const NAME: Text = Text { form: "NAME", is_valid: |text| name::check(text).is_ok() };
    pub(crate) const NAMES: Text = Text { form: "NAME,...", is_valid: |text| text.split(',').all(Text::NAME.is_valid) };
}

impl Syntax<String> for Text {
    fn form(&self) -> Form {
        Form::new(self.form)
    }

    /// A key or a password that was given by mistake must reach neither the log nor a message.
    fn parse(&self, word: Word<'_>) -> Result<String, Refusal> {
        let text = word.text.to_owned();
        self.check(word.name, &text).map(|()| text)
    }

    fn check(&self, name: &str, text: &String) -> Result<(), Refusal> {
        if text.is_empty() || text.len() <= Text::BYTES_MAX && !text.contains(char::is_control) && (self.is_valid)(text)
        {
            return Ok(());
        }
        Err(Refusal::invalid(format!("invalid {name}=: expected {}; the file 'new' describes it", self.form)))
    }

    fn print(&self, text: &String, line: &mut Printer<'_>) -> fmt::Result {
        if text.is_empty() { Ok(()) } else { line.text(text) }
    }

    fn json(&self, text: &String) -> Value {
        Some(text.as_str()).filter(|text| !text.is_empty()).into()
    }
}

/// Fails for the first of these attributes that is unset.
pub(crate) fn check_required(attributes: &[(&str, &str)]) -> Result<(), Refusal> {
    let missing = attributes.iter().find(|(_, text)| text.is_empty());
    missing.map_or(Ok(()), |(name, _)| Err(Refusal::invalid(format!("invalid request: {name}= is required"))))
}

/// An IPv4 or IPv6 address.
pub(crate) struct Address;

pub fn parse_address(text: &str) -> Result<IpAddr, Refusal> {
    text.parse().map_err(|_| {
        Refusal::invalid(format!("invalid address '{}': expected an address such as 10.42.0.7 or fd00::7", shown(text)))
    })
}

impl Syntax<IpAddr> for Address {
    fn form(&self) -> Form {
        Form::new("ADDRESS")
    }

    fn parse(&self, word: Word<'_>) -> Result<IpAddr, Refusal> {
        word.parse_with(parse_address)
    }

    fn print(&self, address: &IpAddr, line: &mut Printer<'_>) -> fmt::Result {
        line.value(address)
    }

    fn json(&self, address: &IpAddr) -> Value {
        address.to_string().into()
    }
}

/// A list with one item per value. An empty value adds none, so `set allow=` clears its list.
pub(crate) struct Repeated {
    pub(crate) form: &'static str,
    pub(crate) limit: usize,
}

impl<T: FromStr<Err = Refusal> + fmt::Display> Syntax<Vec<T>> for Repeated {
    fn form(&self) -> Form {
        Form { is_repeatable: true, ..Form::list(self.form, self.limit) }
    }

    fn parse(&self, word: Word<'_>) -> Result<Vec<T>, Refusal> {
        Ok(if word.text.is_empty() { Vec::new() } else { vec![word.parse_with(str::parse)?] })
    }

    fn merge(&self, items: &mut Vec<T>, more: Vec<T>) {
        items.extend(more);
    }

    fn check(&self, name: &str, items: &Vec<T>) -> Result<(), Refusal> {
        check_count(name, items.len(), self.limit)
    }

    fn print(&self, items: &Vec<T>, line: &mut Printer<'_>) -> fmt::Result {
        for item in items.iter().map(ToString::to_string) {
            // The `=` in a NIC needs no quotes.
            let plain = item.replace('=', "");
            if quote(&plain) == plain { line.value(item)? } else { line.text(&item)? }
        }
        Ok(())
    }

    fn json(&self, items: &Vec<T>) -> Value {
        items.iter().map(ToString::to_string).collect()
    }
}

pub(crate) fn check_count(name: &str, count: usize, limit: usize) -> Result<(), Refusal> {
    if count <= limit {
        return Ok(());
    }
    Err(Refusal::invalid(format!("invalid {name}=: it is given {count} times, and the limit is {limit}")))
}
