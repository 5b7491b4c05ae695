//! Validates request fields: paths, names, ids and lengths. Pure. Bad input fails with
//! `InvalidArgument`. The rest of the MDS relies on these checks.

use super::error::{CallError, Result};
use ogee_common::limits::{NAME_BYTES_MAX, PAGE_BYTES, SECTOR_BYTES, SNAPSHOT_GROUP_VOLUMES_MAX};
use ogee_common::name::{Labels, VolumePath, check_name, is_temporary_snapshot, parse_id};
use ogee_common::owner::Owner;
use ogee_common::qos::{LimitChanges, VolumeLimits};
use ogee_mds_machine::limits::LABELS_MAX;
use ogee_mds_machine::volumes::rows::VolumeOptionsRow;
use ogee_proto::{REQUEST_METADATA, mds};
use std::collections::BTreeSet;

/// Fails unless the field `what` is valid. `wanted` describes the valid values for the user.
pub(crate) fn require(is_valid: bool, what: &'static str, wanted: &'static str) -> Result<()> {
    if is_valid { Ok(()) } else { Err(CallError::Argument { what, wanted }) }
}

pub(crate) fn at_most(max: usize, what: &'static str, count: usize) -> Result<()> {
    if count > max { Err(CallError::TooMany { what, max }) } else { Ok(()) }
}

/// A volume path, without leading slash.
pub(crate) fn path(what: &'static str, text: &str) -> Result<String> {
    let path = VolumePath::parse(text).map_err(|source| CallError::Name { what, source })?;
    Ok(path.as_str().to_owned())
}

/// A folder's path; empty for the root.
pub(crate) fn folder(text: &str) -> Result<String> {
    let text = text.trim_end_matches('/');
    if text.is_empty() { Ok(String::new()) } else { path("directory", text) }
}

pub(crate) fn name(what: &'static str, text: &str) -> Result<String> {
    check_name(text).map_err(|source| CallError::Name { what, source })?;
    Ok(text.to_owned())
}

/// A snapshot's name. Names that begin with a dot are reserved for the MDS.
pub(crate) fn snapshot(text: &str) -> Result<String> {
    require(!text.starts_with('.'), "snapshot name", "it must not begin with a dot")?;
    name("snapshot name", text)
}

/// Like [`snapshot`], or the name of a temporary one.
pub(crate) fn new_snapshot(text: &str) -> Result<String> {
    if is_temporary_snapshot(text) { name("snapshot name", text) } else { snapshot(text) }
}

/// A snapshot's name, or its `id:N`.
pub(crate) fn existing_snapshot(text: &str) -> Result<String> {
    if parse_id(text).is_some() { Ok(text.to_owned()) } else { new_snapshot(text) }
}

pub(crate) fn optional_snapshot(text: &str) -> Result<Option<String>> {
    if text.is_empty() { Ok(None) } else { existing_snapshot(text).map(Some) }
}

/// Like [`optional_snapshot`], or the name of a hidden one.
pub(crate) fn snapshot_to_read(text: &str) -> Result<Option<String>> {
    if text.starts_with('.') {
        name("snapshot name", text).map(Some)
    } else {
        optional_snapshot(text)
    }
}

/// Validates labels. Keys contain no `=` and no comma, so that filters need no quoting. Values may
/// be any text.
pub(crate) fn labels(labels: Labels) -> Result<Labels> {
    at_most(LABELS_MAX, "labels", labels.len())?;
    for (key, value) in &labels {
        let is_plain = key.chars().all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c));
        let wanted = "1 to 255 letters, digits, '.', '_', '-' and '/'";
        require(is_plain && (1..=NAME_BYTES_MAX).contains(&key.len()), "label key", wanted)?;
        let is_text = value.len() <= NAME_BYTES_MAX && !value.chars().any(char::is_control);
        require(is_text, "label value", "at most 255 bytes without control characters")?;
    }
    Ok(labels)
}

/// The `(path, snapshot name)` pairs of a group, in request order. Fails with `InvalidArgument`,
/// also for an empty group or a duplicate volume, or with `Limit`.
pub(crate) fn group(members: &[mds::CreateSnapshotRequest]) -> Result<Vec<(String, String)>> {
    require(!members.is_empty(), "group", "at least one volume")?;
    at_most(SNAPSHOT_GROUP_VOLUMES_MAX, "volumes", members.len())?;
    let mut seen = BTreeSet::new();
    let mut list = vec![];
    for member in members {
        let path = path("path", &member.path)?;
        let name = new_snapshot(&member.name)?;
        if !seen.insert(path.clone()) {
            return Err(CallError::Twice { path });
        }
        list.push((path, name));
    }
    Ok(list)
}

/// Changes to a volume's limits. The error names the invalid limit.
pub(crate) fn limit_changes(message: Option<&mds::VolumeLimits>) -> Result<LimitChanges> {
    let changes = ogee_proto::limit_changes(message);
    if let Err((kind, problem)) = changes.check() {
        return Err(CallError::Argument { what: kind.as_str(), wanted: problem.wanted() });
    }
    Ok(changes)
}

/// The logical sector size of a new volume; 0 selects the default.
pub(crate) fn sector_bytes(bytes: u32) -> Result<u32> {
    match bytes {
        0 => Ok(SECTOR_BYTES),
        SECTOR_BYTES | PAGE_BYTES => Ok(bytes),
        _ => Err(CallError::Argument { what: "sector size", wanted: "512 or 4096 bytes" }),
    }
}

/// The pool, which may be empty, and the options of a new volume.
pub(crate) fn pool_and_options(r: &mds::CreateVolumeRequest) -> Result<(String, VolumeOptionsRow)> {
    let pool = if r.pool.is_empty() { String::new() } else { name("pool", &r.pool)? };
    let limits = limit_changes(r.limits.as_ref())?.apply(VolumeLimits::NONE);
    let key = r.key.clone().map(wrapped_key).transpose()?;
    Ok((pool, VolumeOptionsRow { sector_bytes: sector_bytes(r.sector_bytes)?, limits, key }))
}

pub(crate) fn wrapped_key(key: mds::WrappedKey) -> Result<mds::WrappedKey> {
    require(key.is_well_formed(), "key", "a name, a data key and 72 wrapped bytes").map(|()| key)
}

/// Display text, no longer than a name.
pub(crate) fn description(text: &str) -> Result<String> {
    let is_valid = text.len() <= NAME_BYTES_MAX && !text.chars().any(char::is_control);
    require(is_valid, "description", "at most 255 bytes without control characters")?;
    Ok(text.to_owned())
}

pub(crate) fn owner(message: Option<&ogee_proto::mds::Owner>) -> Result<Option<Owner>> {
    let Some(message) = message else { return Ok(None) };
    let is_text = |text: &str| !text.is_empty() && description(text).is_ok();
    let owner = message.parsed().filter(|owner| is_text(&owner.id) && is_text(&owner.name));
    require(owner.is_some(), "owner", "a kind, and an id and a name of 1 to 255 bytes")?;
    Ok(owner)
}

/// An `ip:port` that others can connect to.
pub(crate) fn addr(text: &str) -> Result<String> {
    let is_reachable =
        text.parse().map(ogee_network::net::Address::Ip).is_ok_and(|addr| addr.is_specific());
    require(is_reachable, "addr", "ip:port that others can connect to")?;
    Ok(text.to_owned())
}

pub(crate) fn uuid(what: &'static str, bytes: &[u8]) -> Result<[u8; 16]> {
    bytes.try_into().map_err(|_| CallError::Argument { what, wanted: "16 bytes" })
}

/// An id, which is never 0.
pub(crate) fn id<T: PartialEq + Default>(what: &'static str, id: T) -> Result<T> {
    if id == T::default() { Err(CallError::Argument { what, wanted: "not 0" }) } else { Ok(id) }
}

/// The request id of a call, if the client sent one.
pub(crate) fn request<T>(call: &tonic::Request<T>) -> Result<Option<[u8; 16]>> {
    let Some(value) = call.metadata().get(REQUEST_METADATA) else { return Ok(None) };
    let is_hex = |text: &&str| text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
    let number = value.to_str().ok().filter(is_hex).and_then(|t| u128::from_str_radix(t, 16).ok());
    let number =
        number.ok_or(CallError::Argument { what: REQUEST_METADATA, wanted: "32 hex digits" })?;
    Ok(Some(number.to_be_bytes()))
}

/// Truncates an error message from another host and removes its control characters, so that it is
/// safe to store and show.
pub(crate) fn excerpt(text: &str) -> String {
    const CHARACTERS_MAX: usize = 300;
    text.chars().take(CHARACTERS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn good_names_pass() {
        assert_eq!(path("path", "/a/b").expect("path"), "a/b");
        assert_eq!(folder("/").expect("root"), "");
        assert_eq!(folder("a/b/").expect("folder"), "a/b");
        assert!(addr("[::1]:80").is_ok());
        assert_eq!(
            (sector_bytes(0).expect("usual"), sector_bytes(4096).expect("large")),
            (512, 4096)
        );
        let mut call = tonic::Request::new(());
        assert_eq!(request(&call).expect("none"), None);
        call.metadata_mut()
            .insert(REQUEST_METADATA, "000102030405060708090a0b0c0d0e0f".parse().expect("value"));
        assert_eq!(request(&call).expect("id").map(|r| r[15]), Some(15));
    }

    #[test]
    fn bad_names_are_refused() {
        assert!(path("path", "a//b").is_err());
        assert!(folder("a/../b").is_err());
        assert!(snapshot(".clone-1").is_err());
        assert!(matches!(group(&[]), Err(CallError::Argument { .. })));
        assert!(description(&"x".repeat(256)).is_err());
        assert!(description("a\nb").is_err());
        assert!(
            addr("0.0.0.0:1").is_err() && addr("host:1").is_err() && addr("1.2.3.4:0").is_err()
        );
        assert!(uuid("uuid", &[0; 15]).is_err());
        assert!(id("volume", 0u64).is_err());
        assert!(sector_bytes(1024).is_err() && sector_bytes(8192).is_err());
        let slow = mds::RateLimit { rate: 1, ..Default::default() };
        let limits = mds::VolumeLimits { write_bytes: Some(slow), ..Default::default() };
        assert!(matches!(
            limit_changes(Some(&limits)),
            Err(CallError::Argument { what: "write_bytes", .. })
        ));
        let mut call = tonic::Request::new(());
        call.metadata_mut().insert(REQUEST_METADATA, "+0010203".parse().expect("value"));
        assert!(request(&call).is_err());
    }
}
