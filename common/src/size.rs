//! Byte sizes as people write and read them: `64GiB`, `512M`, `4096`. Units are powers of two.

use std::fmt;

/// A number of bytes that prints as people read it (`1.5 GiB`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteLen(pub u64);

const UNITS: [(&str, u64); 5] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

impl fmt::Display for ByteLen {
    #[allow(clippy::cast_precision_loss)] // shown with one decimal
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, size) = UNITS.iter().find(|(_, size)| self.0 >= *size).unwrap_or(&UNITS[4]);
        if self.0.is_multiple_of(*size) {
            write!(f, "{} {unit}", self.0 / size)
        } else {
            write!(f, "{:.1} {unit}", self.0 as f64 / *size as f64)
        }
    }
}

/// A smaller number without a unit is refused, because it is probably not meant as bytes: Ceph's
/// `rbd` would take it as MiB.
const BARE_BYTES_MIN: u64 = 1 << 20;

/// Parses the size of a volume or a quota. Like [`parse_bytes`], but a number from 1 to 1,048,575
/// needs a unit.
pub fn parse_size(text: &str) -> Result<u64, ParseBytesError> {
    let bytes = parse_bytes(text)?;
    let is_bare = !text.contains(|c: char| c.is_ascii_alphabetic());
    if is_bare && (1..BARE_BYTES_MIN).contains(&bytes) {
        return Err(ParseBytesError::NoUnit { number: bytes });
    }
    Ok(bytes)
}

/// Parses bytes per second. Like [`parse_size`], and `/s` may follow. Bits are refused.
pub fn parse_rate(text: &str) -> Result<u64, ParseBytesError> {
    let text = text.trim();
    if ["bit", "bit/s", "bps", "Kb/s", "Mb/s", "Gb/s"].iter().any(|bits| text.ends_with(bits)) {
        return Err(ParseBytesError::Bits);
    }
    parse_size(text.strip_suffix("/s").unwrap_or(text))
}

/// Parses `512`, `1.5T` or `10G`, in either case. `10G`, `10Gi`, `10GiB` and `10GB` are all 10 GiB.
pub fn parse_bytes(text: &str) -> Result<u64, ParseBytesError> {
    let bad = || ParseBytesError::Invalid { text: text.to_owned() };
    let trimmed = text.trim();
    let split = trimmed.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(trimmed.len());
    let (number, unit) = trimmed.split_at(split);
    let unit: u64 = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "ki" | "kib" | "kb" => 1 << 10,
        "m" | "mi" | "mib" | "mb" => 1 << 20,
        "g" | "gi" | "gib" | "gb" => 1 << 30,
        "t" | "ti" | "tib" | "tb" => 1 << 40,
        "p" | "pi" | "pib" | "pb" => 1 << 50,
        _ => return Err(bad()),
    };
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(unit).ok_or_else(bad);
    }
    let (whole, fraction) = number.split_once('.').ok_or_else(bad)?;
    if unit == 1 || fraction.is_empty() || fraction.len() > 6 || fraction.contains('.') {
        return Err(bad());
    }
    let whole: u64 = whole.parse().map_err(|_| bad())?;
    let digits: u64 = fraction.parse().map_err(|_| bad())?;
    let scale = 10u64.pow(u32::try_from(fraction.len()).map_err(|_| bad())?);
    let part = u128::from(digits) * u128::from(unit) / u128::from(scale);
    let part = u64::try_from(part).map_err(|_| bad())?;
    whole.checked_mul(unit).and_then(|w| w.checked_add(part)).ok_or_else(bad)
}

/// An invalid size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseBytesError {
    /// Not a number with a known unit, or too large.
    #[error("invalid size {text:?}; write for example 10G, 512MiB or 1.5T")]
    Invalid {
        /// The input.
        text: String,
    },
    /// A small number without a unit.
    #[error("{number} has no unit; write {number}G, {number}M or, for bytes, {number}B")]
    NoUnit {
        /// That number.
        number: u64,
    },
    /// A rate in bits.
    #[error("rates are in bytes per second, not bits; for 100 Mbit/s, write 12M")]
    Bits,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_units_of_other_tools_are_accepted() {
        for text in ["10G", "10GB", "10Gi", "10GiB", "10 gb", "10240Mi", "10737418240"] {
            assert_eq!(parse_size(text), Ok(10 << 30), "{text}");
        }
        assert_eq!(parse_size("1P"), Ok(1 << 50));
        assert_eq!(parse_rate("50MB/s"), Ok(50 << 20));
        for bits in ["100Mbit", "100 Mbit/s", "100Mbps", "1Gb/s"] {
            assert_eq!(parse_rate(bits), Err(ParseBytesError::Bits), "{bits}");
        }
    }

    #[test]
    fn a_small_size_or_rate_needs_a_unit() {
        for bare in ["10", "10240", " 50 ", "0.5", "1.5", "50/s"] {
            assert!(parse_size(bare).is_err() && parse_rate(bare).is_err(), "{bare}");
        }
        assert_eq!([parse_size("0"), parse_size("512B")], [Ok(0), Ok(512)]);
    }

    #[test]
    fn sizes_round_trip() {
        assert_eq!(parse_bytes("10G"), Ok(10 << 30));
        assert_eq!(parse_bytes("1.5GiB"), Ok(3 << 29));
        assert_eq!(parse_bytes(" 4096 "), Ok(4096));
        assert_eq!(ByteLen(3 << 29).to_string(), "1.5 GiB");
        assert_eq!(ByteLen(64 << 30).to_string(), "64 GiB");
        for bad in ["", "x", "1.G", "1Q", "99999999999999T", "-1"] {
            assert!(parse_bytes(bad).is_err(), "{bad}");
        }
    }
}
