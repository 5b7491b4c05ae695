apiVersion: v1
kind: Namespace
metadata:
  name: ogee-csi
  labels: {pod-security.kubernetes.io/enforce: privileged}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.ogee}
spec: {attachRequired: true, fsGroupPolicy: File}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: ogee}
provisioner: csi.ogee
allowVolumeExpansion: true
mountOptions: [discard]
parameters: {csi.storage.k8s.io/fstype: ext4}
