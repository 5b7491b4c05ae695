# The chart needs the output of `ogee daemon csi secret` in its namespace: docs/guide/kubernetes.md.

image:
  repository: localhost/ogee
  # By default the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
# For all images, such as [{name: login}].
imagePullSecrets: []

sidecars:
  # Required: the registry from which you get the images of the Kubernetes project.
  registry: ""
  provisioner: sig-storage/csi-provisioner:v5.3.0
  attacher: sig-storage/csi-attacher:v4.9.0
  resizer: sig-storage/csi-resizer:v1.14.0
  snapshotter: sig-storage/csi-snapshotter:v8.3.0
  registrar: sig-storage/csi-node-driver-registrar:v2.14.0
  resources:
    requests: {cpu: 10m, memory: 32Mi}

controller:
  replicas: 2
  # Root on the controller's nodes can read the secret, so choose nodes that you trust.
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
  resources:
    requests: {cpu: 10m, memory: 64Mi}

node:
  kubeletDir: /var/lib/kubelet
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{operator: Exists}]
  # Mappings run outside the pod, and do not count here.
  resources:
    requests: {cpu: 10m, memory: 64Mi}

storageClass:
  # With an empty name, the chart makes no class.
  name: ogee
  default: false
  reclaimPolicy: Delete
  mountOptions: [discard]
  parameters: {csi.storage.k8s.io/fstype: ext4}

# These need Kubernetes' snapshot controller and its resource definitions.
snapshots:
  enabled: false
  # Also VolumeGroupSnapshots, in their version v1beta1.
  groups: false
