#!/bin/bash
# No recovery mode of RocksDB both survives a power cut on ext4 and notices lost synced writes.
#
# After a cut, ext4 may show the unsynced end of a file as zeros from a block boundary on, which is
# in the middle of a record. With RocksDB 9.8.4 (rocksdict 0.3.29), and 100 rows of 1,000 bytes:
# - `tolerate_corrupted_tail_records` refuses such a log: "Corruption: checksum mismatch". The only
#   damaged tail that it tolerates here is a file that is too short.
# - `point_in_time` opens it with 7 rows. It does the same, without an error, if all 100 were synced.
#
# Installs rocksdict in a temporary folder and fails if the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --target "$dir/lib" rocksdict==0.3.29
cd "$dir"
PYTHONPATH=lib python3 - <<'END' | tee said
import glob, os, re, shutil
from rocksdict import DBRecoveryMode, Options, Rdict

db = Rdict("live", Options(raw_mode=True))
for row in range(100):
    db[b"%03d" % row] = b"x" * 1000
db.flush_wal(True)
print(re.search(r"RocksDB version: \S+", open("live/LOG").read())[0])
for mode in "tolerate_corrupted_tail_records", "point_in_time":
    for end in "zeros", "short":
        copy = shutil.copytree("live", mode + end)
        log = max(glob.glob(copy + "/*.log"))
        size = os.path.getsize(log)
        os.truncate(log, 8192)
        if end == "zeros":
            os.truncate(log, size)
        options = Options(raw_mode=True)
        options.set_wal_recovery_mode(getattr(DBRecoveryMode, mode)())
        try:
            found = f"{len(list(Rdict(copy, options).keys()))} rows"
        except Exception as error:
            found = error
        print(f"{mode}, {end}: {found}")
END
diff <(tail -n +2 said) - <<'END' || { echo 'RocksDB has changed'; exit 1; }
tolerate_corrupted_tail_records, zeros: Corruption: checksum mismatch
tolerate_corrupted_tail_records, short: 7 rows
point_in_time, zeros: 7 rows
point_in_time, short: 7 rows
END
