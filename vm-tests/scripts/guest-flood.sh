# Verified load of several writers at once, run in the guest:  sh guest-flood.sh WRITERS
# Each writer fills /mnt/flood.N with new data by direct IO and reads it back, until /tmp/flood.stop
# exists. It reports in /tmp: flood.N (rounds done), flood.bad (errors), flood.over.N (ended).
writer() {
  round=0 data=/tmp/flood.data.$1 log=/tmp/flood.log.$1
  while [ ! -f /tmp/flood.stop ]; do
    round=$((round + 1))
    dd if=/dev/urandom of=$data bs=64k count=4 iflag=fullblock
    dd if=$data of=/mnt/flood.$1 bs=16k oflag=direct conv=notrunc 2>$log ||
      { echo "writer $1 round $round: write: $(cat $log)" >>/tmp/flood.bad; break; }
    [ "$(dd if=/mnt/flood.$1 bs=64k iflag=direct 2>$log | md5sum)" = "$(md5sum <$data)" ] ||
      { echo "writer $1 round $round: wrong data: $(cat $log)" >>/tmp/flood.bad; break; }
    echo $round >/tmp/flood.$1
  done
  echo over >/tmp/flood.over.$1
}
for n in $(seq 0 $(($1 - 1))); do writer $n & done
wait
