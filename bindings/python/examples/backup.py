"""An incremental backup: backup.py VOLUME@NEW FILE [VOLUME@OLD]

With OLD, the file must hold that snapshot. Afterwards it holds NEW.
"""

import os
import sys

import ogee

PIECE = 4 << 20
new, path, *old = sys.argv[1:]
with ogee.Client() as client, client.open(new) as snapshot:
    extents = snapshot.changes_since(old[0]) if old else snapshot.allocated()
    with open(path, "r+b" if old else "wb") as file:
        file.truncate(snapshot.size_bytes)
        read = 0
        for start, length, is_zero in extents:
            file.seek(start)
            for offset in range(start, start + length, PIECE):
                size = min(PIECE, start + length - offset)
                file.write(bytes(size) if is_zero else snapshot.read(size, offset))
            read += 0 if is_zero else length
        file.flush()
        os.fsync(file)
print(read, "bytes read")
