{{- $sidecars := dict "attacher" list }}
{{- $_ := set $sidecars "provisioner" (list "--extra-create-metadata") }}
{{- $_ = set $sidecars "resizer" (list "--handle-volume-inuse-error=false") }}
{{- if .Values.snapshots.enabled }}
{{- $groups := printf "--feature-gates=CSIVolumeGroupSnapshot=%v" .Values.snapshots.groups }}
{{- $_ = set $sidecars "snapshotter" (list $groups) }}
{{- end }}
# Only these pods have the secret. They store nothing, and the sidecars elect their leaders.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ogee-controller
  namespace: {{ .Release.Namespace }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {app: ogee-csi-controller}
  template:
    metadata:
      labels: {app: ogee-csi-controller}
    spec:
      serviceAccountName: ogee-controller
      priorityClassName: system-cluster-critical
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.controller.nodeSelector }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: ogee-csi-controller}}
      # One user for all containers, because only its owner may use the socket.
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532}
      containers:
        - name: ogee
          {{- include "ogee.image" . | nindent 10 }}
          args:
            - daemon
            - csi
            - controller
            - --csi-endpoint=/csi/csi.sock
            - --tls-dir=/secret
            - --enroll={{ .Release.Namespace }}:ogee-node
          envFrom: [{configMapRef: {name: ogee}}]
          {{- include "ogee.confined" . | nindent 10 }}
          {{- include "ogee.probes" . | nindent 10 }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: secret, mountPath: /secret, readOnly: true}
        {{- range $name, $options := $sidecars }}
        - name: {{ $name }}
          image: {{ include "ogee.registry" $ }}/{{ get $.Values.sidecars $name }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=60s
            {{- range $options }}
            - {{ . }}
            {{- end }}
          {{- include "ogee.confined" $ | nindent 10 }}
          resources: {{ toJson $.Values.sidecars.resources }}
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: secret, secret: {secretName: ogee, defaultMode: 0440}}
