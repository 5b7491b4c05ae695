"""Delays every packet that is routed into a TUN device, for kernels without netem.

Usage: relay.py DEVICE SECONDS. Packets keep their order.
"""

import collections
import contextlib
import fcntl
import os
import select
import struct
import sys
import time

# From linux/if_tun.h. With the offloads, the kernel neither splits nor checksums packets for us.
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TUN, IFF_NO_PI, IFF_VNET_HDR = 0x1, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x1, 0x2
PACKET_BYTES_MAX = 66_000


def relay(device, delay):
    tun = os.open("/dev/net/tun", os.O_RDWR)
    flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", device.encode(), flags))
    fcntl.ioctl(tun, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    # If the relay waited for a core, the busier system would get the longer delay.
    os.nice(-20)
    with contextlib.suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    held = collections.deque()
    while True:
        timeout = max(0, held[0][0] - time.monotonic()) if held else None
        if select.select([tun], [], [], timeout)[0]:
            held.append((time.monotonic() + delay, os.read(tun, PACKET_BYTES_MAX)))
        while held and held[0][0] <= time.monotonic():
            os.write(tun, held.popleft()[1])


if __name__ == "__main__":
    relay(sys.argv[1], float(sys.argv[2]))
