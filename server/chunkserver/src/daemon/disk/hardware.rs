//! Finds the mount point and the drives below a data folder, and asks smartctl about them.
//!
//! The packaged unit hides `/dev` and has no privileges. So names come from procfs and sysfs, and
//! SMART data from the files of `ogee-smart.service`. What cannot be read stays empty. All of this
//! may block.

use ogee_proto::mds::{DiskLocation, Drive, DriveHealth};
use procfs::FromRead as _;
use procfs::process::MountInfos;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The folder with a file `NAME-DISKSEQ.json` for each drive. The name includes the disk sequence
/// number because the kernel reuses device names.
const SMART_FOLDER: &str = "/run/ogee-smart";
/// The ATA attributes for reallocated and for pending sectors.
const BAD_SECTOR_ATTRIBUTES: [u64; 2] = [5, 197];
/// The bit for temperature in NVMe's Critical Warning (Base Specification, SMART log page).
const TOO_HOT: u64 = 2;

fn read_text(path: &Path) -> Option<String> {
    trimmed(&fs::read(path).ok()?)
}

fn trimmed(bytes: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(bytes).replace('\0', "");
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// Finds the mount and the drives of `data_dir`, which must be a canonical path. `root` is the
/// folder that contains `proc` and `sys`.
pub fn locate(root: &Path, data_dir: &Path) -> DiskLocation {
    let groups = read_text(&root.join("proc/self/cgroup")).unwrap_or_default();
    let mut units = groups.split(['/', '\n']).filter_map(|part| part.strip_suffix(".service"));
    let mut location = DiskLocation {
        data_dir: data_dir.display().to_string(),
        unit: units.find(|unit| unit.starts_with("ogee-")).unwrap_or_default().to_owned(),
        ..DiskLocation::default()
    };
    let table = MountInfos::from_file(root.join("proc/self/mountinfo"));
    let mut above = table.map(|table| table.0).unwrap_or_default();
    for mount in &mut above {
        mount.mount_point = mount.mount_point.to_string_lossy().replace("\\040", " ").into();
    }
    above.retain(|mount| data_dir.starts_with(&mount.mount_point));
    above.sort_by_key(|mount| mount.mount_point.as_os_str().len());
    // Use the outermost mount of the innermost device, because systemd adds bind mounts that the
    // operator does not see.
    let Some([mount, ..]) = above.chunk_by(|a, b| a.majmin == b.majmin).next_back() else {
        return location;
    };
    location.mount_point = mount.mount_point.display().to_string();
    location.device = mount.mount_source.clone().unwrap_or_default();
    location.file_system.clone_from(&mount.fs_type);
    let by_number = Some(root.join("sys/dev/block").join(&mount.majmin)).filter(|at| at.exists());
    // btrfs reports an anonymous device number, so fall back to the device's name.
    let device = by_number.or_else(|| device_named(root, &location.device));
    location.drives = device.iter().flat_map(|at| drives_of(at)).collect();
    location
}

/// The drives below the block device with this folder in sysfs, without their SMART data.
pub fn drives_of(device: &Path) -> Vec<Drive> {
    drives_below(device).iter().map(|at| drive(at)).collect()
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn device_named(root: &Path, source: &str) -> Option<PathBuf> {
    let name = source.strip_prefix("/dev/")?.rsplit('/').next()?;
    entries(&root.join("sys/class/block"))
        .find(|at| at.ends_with(name) || read_text(&at.join("dm/name")).as_deref() == Some(name))
}

/// Follows partitions, the device mapper and md down to whole drives, as folders of sysfs.
fn drives_below(device: &Path) -> BTreeSet<PathBuf> {
    if device.join("partition").exists() {
        return drives_below(&device.join(".."));
    }
    let lower = entries(&device.join("slaves")).flat_map(|lower| drives_below(&lower));
    let lower: BTreeSet<_> = lower.collect();
    if lower.is_empty() { device.canonicalize().into_iter().collect() } else { lower }
}

fn drive(folder: &Path) -> Drive {
    let text = |name| read_text(&folder.join(name));
    // SCSI's Unit Serial Number page has a header of four bytes.
    let of_scsi = || trimmed(fs::read(folder.join("device/vpd_pg80")).ok()?.get(4..)?);
    let serial = text("device/serial").or_else(|| text("serial")).or_else(of_scsi);
    Drive {
        device: format!("/dev/{}", folder.file_name().unwrap_or_default().display()),
        model: text("device/model").unwrap_or_default(),
        serial: serial.unwrap_or_default(),
        smart: None,
    }
}

/// Adds what smartctl knows of a drive.
pub(super) fn ask_smartctl(drive: &mut Drive) {
    let name = drive.device.trim_start_matches("/dev/");
    let number = read_text(Path::new(&format!("/sys/block/{name}/diskseq"))).unwrap_or_default();
    let output = fs::read(format!("{SMART_FOLDER}/{name}-{number}.json")).or_else(|_| {
        let mut smartctl = Command::new("smartctl");
        smartctl.args(["--json", "--info", "--health", "--attributes", &drive.device]);
        // Ignore the exit code, because it is nonzero for a failing drive.
        smartctl.stdin(Stdio::null()).output().map(|done| done.stdout)
    });
    if let Some(json) = output.ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
        add_smart(drive, &json);
    }
}

/// The percentage of its life that an SSD has left, if this ATA attribute tells it. There is no
/// standard, and smartctl guesses the names for drives that it does not know.
fn life_left(row: &Value) -> Option<u64> {
    let value = row["value"].as_u64()?;
    let counts_down = match row["name"].as_str()? {
        "SSD_Life_Left" | "Percent_Lifetime_Remain" => true,
        // This attribute counts down to 1. A value of 0 is ignored, because SandForce controllers
        // use the attribute for something else, which is always 0.
        "Wear_Leveling_Count" => value > 0,
        // Accept only Intel's variant. WD's (id 230) counts up, and other vendors count writes
        // here.
        "Media_Wearout_Indicator" => row["id"] == 233 && row["raw"]["value"] == 0 && value > 0,
        _ => false,
    };
    counts_down.then_some(value)
}

fn add_smart(drive: &mut Drive, json: &Value) {
    // Prefer smartctl's model name, because sysfs truncates that of an ATA drive to 16 characters.
    if let Some(model) = json["model_name"].as_str().or(json["scsi_model_name"].as_str()) {
        model.clone_into(&mut drive.model);
    }
    if let Some(serial) = json["serial_number"].as_str() {
        serial.clone_into(&mut drive.serial);
    }
    let nvme = &json["nvme_smart_health_information_log"];
    let ata = || json["ata_smart_attributes"]["table"].as_array().into_iter().flatten();
    let wear = (json["endurance_used"]["current_percent"].as_u64())
        .or(nvme["percentage_used"].as_u64())
        .or(json["scsi_percentage_used_endurance_indicator"].as_u64())
        .or_else(|| 100_u64.checked_sub(ata().find_map(life_left)?));
    let sectors = ata().filter(|row| BAD_SECTOR_ATTRIBUTES.iter().any(|id| row["id"] == *id));
    // Parse the count from the start of the attribute's text, because some drives pack other
    // numbers into the raw value too.
    let count = |row: &Value| row["raw"]["string"].as_str()?.split(' ').next()?.parse().ok();
    let is_only_hot = nvme["critical_warning"] == TOO_HOT;
    let health = DriveHealth {
        passed: json["smart_status"]["passed"].as_bool().map(|passed| passed || is_only_hot),
        wear_percent: wear.and_then(|percent| percent.try_into().ok()),
        media_errors: (nvme["media_errors"].as_u64())
            .or(json["scsi_grown_defect_list"].as_u64())
            .or_else(|| sectors.filter_map(count).reduce(u64::saturating_add)),
    };
    drive.smart = (health != DriveHealth::default()).then_some(health);
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_folder_leads_to_its_mount_point_and_down_to_its_drives() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        };
        let mounts = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
            2 1 8:17 / /srv/disk\\0401 rw - xfs /dev/sdb1 rw\n\
            3 2 8:17 /ogee /srv/disk\\0401/ogee rw - xfs /dev/sdb1 rw\n\
            4 1 0:40 / /srv/disk rw - btrfs /dev/mapper/both rw\n";
        for (name, text) in [
            ("proc/self/mountinfo", mounts),
            ("proc/self/cgroup", "0::/system.slice/ogee-chunkserver@disk1.service\n"),
            ("sys/sdb/sdb1/partition", "1"),
            ("sys/sdb/device/model", "Spinner 8   \n"),
            ("sys/sdb/device/vpd_pg80", "\0?\0\x08    ZA12"),
            ("sys/nvme0n1/device/serial", "S64 \n"),
            ("sys/class/block/dm-0/dm/name", "both\n"),
        ] {
            fs::write(at(name), text).unwrap();
        }
        for (link, target) in [
            ("sys/dev/block/8:17", "sys/sdb/sdb1"),
            ("sys/class/block/dm-0/slaves/sdb1", "sys/sdb/sdb1"),
            ("sys/class/block/dm-0/slaves/nvme0n1", "sys/nvme0n1"),
        ] {
            std::os::unix::fs::symlink(at(target), at(link)).unwrap();
        }
        let names = |of: &DiskLocation| Vec::from_iter(of.drives.iter().map(Drive::to_string));
        let plain = locate(root.path(), Path::new("/srv/disk 1/ogee"));
        assert_eq!([&plain.mount_point, &plain.unit], ["/srv/disk 1", "ogee-chunkserver@disk1"]);
        assert_eq!(names(&plain), ["/dev/sdb Spinner 8 serial ZA12"]);
        let stacked = locate(root.path(), Path::new("/srv/disk/ogee"));
        assert_eq!(names(&stacked), ["/dev/nvme0n1 serial S64", "/dev/sdb Spinner 8 serial ZA12"]);
    }

    #[test]
    fn a_new_ssd_is_not_worn_whatever_its_maker_keeps_under_the_usual_names() {
        for (id, name, value, raw, left) in [
            (233, "Media_Wearout_Indicator", 15, 0, Some(15)),
            (177, "Wear_Leveling_Count", 1, 3000, Some(1)),
            (230, "Media_Wearout_Indicator", 1, 0, None),
            (233, "Media_Wearout_Indicator", 3, 20_000, None),
            (177, "Wear_Leveling_Count", 0, 200, None),
        ] {
            let row = json!({"id": id, "name": name, "value": value, "raw": {"value": raw}});
            assert_eq!(life_left(&row), left, "{row}");
        }
    }

    #[test]
    fn each_kind_of_drive_tells_its_health_in_its_own_way() {
        let health = |json: Value| {
            let mut drive = Drive::default();
            add_smart(&mut drive, &json);
            drive.smart.map(|s| (s.passed, s.wear_percent, s.media_errors))
        };
        for (warning, passed) in [(2, true), (6, false)] {
            let log =
                json!({"critical_warning": warning, "percentage_used": 104, "media_errors": 3});
            let nvme = json!({"smart_status": {"passed": false}, "nvme_smart_health_information_log": log});
            assert_eq!(health(nvme), Some((Some(passed), Some(104), Some(3))));
        }
        let ata = json!({"smart_status": {"passed": true}, "ata_smart_attributes": {"table": [
            {"id": 5, "raw": {"value": 8_589_934_592_008_u64, "string": "8 (2000 0)"}},
            {"id": 177, "name": "Wear_Leveling_Count", "value": 93},
            {"id": 197, "raw": {"value": 2, "string": "2"}},
        ]}});
        assert_eq!(health(ata), Some((Some(true), Some(7), Some(10))));
        assert_eq!(health(json!({"scsi_grown_defect_list": 4})), Some((None, None, Some(4))));
        assert_eq!(health(json!({"smartctl": {"exit_status": 2}})), None);
    }
}
