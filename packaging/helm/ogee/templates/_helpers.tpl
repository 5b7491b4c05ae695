{{- define "ogee.image" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- define "ogee.registry" -}}
{{- $advice := "name the registry of the Kubernetes project: --set sidecars.registry=HOST" }}
{{- required $advice .Values.sidecars.registry }}
{{- end }}

{{- define "ogee.confined" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* They do not depend on the Ogee cluster, because a restart would not bring that back. */}}
{{- define "ogee.probes" -}}
startupProbe:
  exec: {command: [ogee, daemon, csi, probe, --csi-endpoint=/csi/csi.sock]}
  periodSeconds: 3
  timeoutSeconds: 15
  failureThreshold: 40
livenessProbe:
  exec: {command: [ogee, daemon, csi, probe, --csi-endpoint=/csi/csi.sock]}
  periodSeconds: 30
  timeoutSeconds: 15
  failureThreshold: 4
{{- end }}
