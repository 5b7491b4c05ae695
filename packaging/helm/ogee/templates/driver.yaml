apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.ogee}
spec: {attachRequired: true, fsGroupPolicy: File}
{{- with .Values.storageClass }}
{{- if .name }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote .name }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ quote .default }}
provisioner: csi.ogee
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
mountOptions: {{ toJson .mountOptions }}
parameters:
  {{- range $name, $value := .parameters }}
  {{- /* Helm would print a large number with an exponent. */}}
  {{ $name }}: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- if .Values.snapshots.enabled }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: ogee}
driver: csi.ogee
deletionPolicy: Delete
{{- end }}
{{- if .Values.snapshots.groups }}
{{- if not .Values.snapshots.enabled }}
{{- fail "snapshots.groups also needs: --set snapshots.enabled=true" }}
{{- end }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1beta1
kind: VolumeGroupSnapshotClass
metadata: {name: ogee}
driver: csi.ogee
deletionPolicy: Delete
{{- end }}
