//! Clap parsers for a UNIX socket's mode and group, used by `vhost-blk` and `daemon nbd`.
//!
//! A group is a number or a name from the local group files. Directory services are not queried,
//! because hypervisors run in local groups.

use std::io::ErrorKind;

/// Local group files. Some systems keep defaults in `/usr/lib` and only additions in `/etc`.
const GROUP_FILES: [&str; 2] = ["/etc/group", "/usr/lib/group"];

/// Parses nine permission bits in octal.
pub(crate) fn socket_mode(text: &str) -> Result<u32, String> {
    match u32::from_str_radix(text, 8) {
        Ok(mode) if mode <= 0o777 => Ok(mode),
        _ => Err("expected permissions in octal, for example 660".to_owned()),
    }
}

/// Resolves a group name or number to its id.
pub(crate) fn socket_group(text: &str) -> Result<u32, String> {
    if text.bytes().all(|b| b.is_ascii_digit()) {
        // To chown(2), `u32::MAX` means "leave unchanged".
        let id = text.parse().ok().filter(|id| *id != u32::MAX);
        return id.ok_or_else(|| format!("invalid group id {text}"));
    }
    for file in GROUP_FILES {
        let groups = match std::fs::read(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            read => read.map_err(|error| format!("read {file}: {error}"))?,
        };
        if let Some(id) = id_in(&String::from_utf8_lossy(&groups), text) {
            return Ok(id);
        }
    }
    Err(format!("group {text:?} not found in {}", GROUP_FILES[0]))
}

/// Searches group(5) lines: name, password, id, members.
fn id_in(groups: &str, name: &str) -> Option<u32> {
    groups.lines().find_map(|line| {
        let mut fields = line.split(':');
        (fields.next() == Some(name)).then(|| fields.nth(1)?.parse().ok()).flatten()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_octal() {
        assert_eq!(socket_mode("660"), Ok(0o660));
        for bad in ["8", "rw", "1777", ""] {
            assert!(socket_mode(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn groups_are_names_or_numbers() {
        let groups = "root:x:0:\nlibvirt-qemu:x:64055:ogee\nbroken\nodd:x:y:\n\nkvm:x:104:a,b\n";
        assert_eq!(id_in(groups, "libvirt-qemu"), Some(64_055));
        assert_eq!(id_in(groups, "kvm"), Some(104));
        for missing in ["broken", "odd", "libvirt", "ogee", ""] {
            assert_eq!(id_in(groups, missing), None, "{missing}");
        }
        assert_eq!(socket_group("0"), Ok(0));
        assert_eq!(socket_group("64055"), Ok(64_055));
        assert_eq!(socket_group("root"), Ok(0));
        for bad in ["", "4294967295", "99999999999", "no such group"] {
            assert!(socket_group(bad).is_err(), "{bad:?}");
        }
    }
}
