//! Decimal numbers with an optional fraction, as in `1.5G` and `1.5h`.

/// Splits off the leading digits and decimal points.
pub(super) fn split(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()))
}

/// Multiplies a number from [`split`] by `factor`, rounding up. None if it is malformed or overflows.
pub(super) fn scale(number: &str, factor: u64) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = [whole, fraction].concat().parse().ok()?;
    let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    Some(digits.checked_mul(u128::from(factor))?.div_ceil(divisor))
}
