# Verified load, run in the guest by `ogee_vm_tests::hammer`:  sh guest-hammer.sh KEY
# Each round writes 64 KiB of new data to one of 32 slots of /mnt/slots with direct IO, flushes,
# reads it back and compares, until /tmp/stop exists. It reports through files in /tmp:
#   round   the last complete round        worst  the longest round, in 1/100 s
#   slot.N  the checksum of slot N         bad    the first error
#   over    the load has ended
# Avoid busybox's yes, head and cmp here: they work byte by byte, which is slow under TCG.
KEY=$1 round=0 worst=0
report() { echo "$2" >/tmp/report && mv /tmp/report "/tmp/$1"; }
now() { read -r up rest </proc/uptime; now=$((${up%.*} * 100 + 1${up#*.} - 100)); }
dd if=/dev/zero of=/mnt/slots bs=64k count=32 conv=fsync 2>/tmp/dd || report bad "$(cat /tmp/dd)"
while [ ! -f /tmp/stop ]; do
  round=$((round + 1))
  slot=$((round % 32))
  dd if=/dev/urandom of=/tmp/block bs=64k count=1 iflag=fullblock
  echo "block $round of $KEY" 1<>/tmp/block
  sum=$(sha256sum </tmp/block)
  now; start=$now
  dd if=/tmp/block of=/mnt/slots bs=64k seek=$slot oflag=direct conv=notrunc,fsync 2>/tmp/dd ||
    { report bad "write $round: $(cat /tmp/dd)"; break; }
  got=$(dd if=/mnt/slots bs=64k skip=$slot count=1 iflag=direct 2>/tmp/dd | sha256sum)
  now; took=$((now - start))
  [ "$got" = "$sum" ] || { report bad "round $round: wrote $sum read $got $(cat /tmp/dd)"; break; }
  echo "$sum" >/tmp/slot.$slot
  [ $took -le $worst ] || { worst=$took; report worst $worst; }
  report round $round
done
echo over >/tmp/over
