"""NVMe/TCP gateways under hundreds of hosts, which run in this process and need no kernel."""

from harness.rig import Rig

RIG = Rig("nvme-fleet", watchdog=True)
