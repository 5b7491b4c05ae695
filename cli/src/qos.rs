//! Volume IO limits on the command line: `--iops 500`, `--write-mib 100:400:30`, `--read-iops
//! none`.
//!
//! Used by `ogee volume create` and `set`. Invariant: only valid limits parse, so a
//! mistake is a usage error and never reaches the MDS.

use crate::Result;
use crate::output::Output;
use clap::Args;
use ogee_cli_support::fail;
use ogee_common::name::{DETECT_ZEROES_LABEL, VolumePath};
use ogee_common::qos::{LimitKind, RateLimit};
use ogee_common::size::parse_rate;
use ogee_sdk::{Client, Limits, VolumeInfo};

const MIB: u64 = 1 << 20;

/// Options that set IO limits.
#[derive(Debug, Clone, Copy, Default, Args)]
#[command(next_help_heading = "Limits (each RATE, or RATE:BURST:SECONDS, or none)")]
pub(crate) struct LimitArgs {
    /// IOs per second; with a burst, BURST per second for SECONDS after an idle period
    #[arg(long, value_name = "LIMIT", value_parser = |text: &str| parse(LimitKind::Iops, text))]
    iops: Option<RateLimit>,
    /// Reads per second
    #[arg(long, value_name = "LIMIT", value_parser = |text: &str| parse(LimitKind::ReadIops, text))]
    read_iops: Option<RateLimit>,
    /// Writes, discards and write-zeroes per second
    #[arg(long, value_name = "LIMIT", value_parser = |text: &str| parse(LimitKind::WriteIops, text))]
    write_iops: Option<RateLimit>,
    /// MiB read and written per second
    #[arg(long, value_name = "LIMIT", value_parser = |text: &str| parse(LimitKind::Bytes, text))]
    mib: Option<RateLimit>,
    /// MiB read per second
    #[arg(long, value_name = "LIMIT", value_parser = |text: &str| parse(LimitKind::ReadBytes, text))]
    read_mib: Option<RateLimit>,
    /// MiB written per second
    #[arg(long, value_name = "LIMIT", value_parser = |text: &str| parse(LimitKind::WriteBytes, text))]
    write_mib: Option<RateLimit>,
}

impl LimitArgs {
    pub(crate) fn changes(&self) -> Limits {
        let of = |RateLimit { rate, burst, burst_seconds }| ogee_sdk::RateLimit {
            rate,
            burst,
            burst_seconds,
        };
        Limits {
            iops: self.iops.map(of),
            read_iops: self.read_iops.map(of),
            write_iops: self.write_iops.map(of),
            bytes: self.mib.map(of),
            read_bytes: self.read_mib.map(of),
            write_bytes: self.write_mib.map(of),
        }
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// The volume
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// Store the zeros in large writes as holes. That is the default unless the volume is
    /// encrypted, because it shows the chunkservers which pages are empty
    #[arg(long)]
    detect_zeroes: bool,
    /// Store written zeros like any other data, so that they reserve space
    #[arg(long, conflicts_with = "detect_zeroes")]
    no_detect_zeroes: bool,
    #[command(flatten)]
    limits: LimitArgs,
}

/// Changes the given settings; at least one is required.
pub(crate) async fn set(client: &Client, out: Output, args: &SetArgs) -> Result<()> {
    let path = args.volume.as_str();
    let changes = args.limits.changes();
    let has_limits = changes != Limits::default();
    let detection = args.detect_zeroes.then_some("on").or(args.no_detect_zeroes.then_some("off"));
    if !has_limits && detection.is_none() {
        return Err(fail::usage(format!(
            "set volume {path}: specify at least one limit, for example --iops 500 or --iops none"
        )));
    }
    let mut lines = vec![];
    if let Some(value) = detection {
        let label = [(DETECT_ZEROES_LABEL.to_owned(), value.to_owned())].into();
        client.set_labels(path, &label, &[]).await?;
        lines.push(format!("detection of zeros is {value} for {path}, from its next attach on"));
    }
    let volume = if has_limits {
        client.set_limits(path, changes).await?
    } else {
        client.volume(path).await?
    };
    lines.extend(has_limits.then(|| describe(&volume)));
    out.result(&volume, |_| lines.join("\n"))
}

/// Describes a volume's limits. For a tenant's volume it also mentions the ceiling, so that an
/// admin does not assume that the volume's own limits bind the tenant.
pub(crate) fn describe(volume: &VolumeInfo) -> String {
    let VolumeInfo { path, limits, tenant, ceiling, .. } = volume;
    let own = format!("limits of {path}: {limits}");
    if tenant.is_empty() {
        own
    } else if *ceiling == Limits::default() {
        format!("{own}\ntenant {tenant} can lift them; an admin sets a ceiling: ogee tenant set -h")
    } else {
        format!("{own}\nthe ceiling of tenant {tenant} holds in any case: {ceiling}")
    }
}

fn parse(kind: LimitKind, text: &str) -> Result<RateLimit, String> {
    if text == "none" {
        return Ok(RateLimit::NONE);
    }
    let wanted = || "expected RATE or RATE:BURST:SECONDS in whole numbers, or none".to_owned();
    let rate = |part: &str| match part.parse::<u64>() {
        // A saturated value fails the range check below.
        Ok(number) => Ok(number.saturating_mul(if kind.counts_bytes() { MIB } else { 1 })),
        Err(_) if kind.counts_bytes() => parse_rate(part).map_err(|error| error.to_string()),
        Err(_) => Err(wanted()),
    };
    let limit = match text.split(':').collect::<Vec<_>>()[..] {
        [only] => RateLimit { rate: rate(only)?, ..RateLimit::NONE },
        [sustained, burst, seconds] => {
            let burst_seconds = seconds.parse().map_err(|_| wanted())?;
            RateLimit { rate: rate(sustained)?, burst: rate(burst)?, burst_seconds }
        }
        _ => return Err(wanted()),
    };
    if limit.is_none() {
        return Err("a limit of 0 would stop the volume; to lift the limit, use none".to_owned());
    }
    limit.check(kind).map_err(|problem| problem.wanted().to_owned())?;
    Ok(limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_read() {
        assert_eq!(parse(LimitKind::Iops, "500"), Ok(RateLimit { rate: 500, ..RateLimit::NONE }));
        assert_eq!(
            parse(LimitKind::Iops, "500:2000:30"),
            Ok(RateLimit { rate: 500, burst: 2000, burst_seconds: 30 })
        );
        let mib = RateLimit { rate: 100 << 20, burst: 400 << 20, burst_seconds: 5 };
        assert_eq!(parse(LimitKind::WriteBytes, "100:400:5"), Ok(mib));
        assert_eq!(parse(LimitKind::WriteBytes, "100MB/s:400Mi:5"), Ok(mib));
        assert_eq!(parse(LimitKind::ReadBytes, "none"), Ok(RateLimit::NONE));
        for bad in [
            "",
            "0",
            "x",
            "-1",
            "5:",
            "5:6",
            "5:4:1",
            "5:6:0",
            "5:6:9999999999",
            "1:2:3:4",
            "1.5",
            "99999999999999999999",
        ] {
            assert!(parse(LimitKind::Iops, bad).is_err(), "{bad}");
            assert!(parse(LimitKind::Bytes, bad).is_err(), "{bad}");
        }
        assert!(parse(LimitKind::Bytes, "18446744073709551615").is_err());
    }
}
