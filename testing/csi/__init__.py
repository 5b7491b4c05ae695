"""The CSI plugin on nodes with real kernels. platforms.sh provides Kubernetes and Nomad."""

from harness.rig import Rig

RIG = Rig("csi", isolation="module", logs="*.log */*.log */*/*.log")
