# Apply this once the cluster has Kubernetes' snapshot controller and its resource definitions.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: ogee}
driver: csi.ogee
deletionPolicy: Delete
