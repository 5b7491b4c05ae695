{{- $kubelet := clean .Values.node.kubeletDir }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ogee-node
  namespace: {{ .Release.Namespace }}
spec:
  selector:
    matchLabels: {app: ogee-csi-node}
  template:
    metadata:
      labels: {app: ogee-csi-node}
    spec:
      # Mappings run on the host, and outlive this pod.
      hostNetwork: true
      hostPID: true
      serviceAccountName: ogee-node
      priorityClassName: system-node-critical
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.node.nodeSelector }}
      tolerations: {{ toJson .Values.node.tolerations }}
      securityContext: {runAsUser: 0}
      initContainers:
        - name: enroll
          {{- include "ogee.image" . | nindent 10 }}
          args: [daemon, csi, enroll, $(NODE), --out=/var/lib/ogee-csi/tls]
          env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          {{- include "ogee.confined" . | nindent 10 }}
          volumeMounts: [{name: state, mountPath: /var/lib/ogee-csi}]
        - name: install
          {{- include "ogee.image" . | nindent 10 }}
          command: [ogee-on-host, install]
          securityContext: {privileged: true}
          volumeMounts:
            - {name: state, mountPath: /var/lib/ogee-csi}
            - {name: mappings, mountPath: /run/ogee/nbd}
            - {name: keys, mountPath: /run/ogee-csi-keys}
      containers:
        - name: ogee
          {{- include "ogee.image" . | nindent 10 }}
          args:
            - daemon
            - csi
            - node
            - --csi-endpoint=/csi/csi.sock
            - --mds=$(OGEE_MDS)
            - --tls-dir=/var/lib/ogee-csi/tls
            - --map-with=ogee-on-host
          envFrom: [{configMapRef: {name: ogee}}]
          securityContext: {privileged: true}
          {{- include "ogee.probes" . | nindent 10 }}
          resources: {{ toJson .Values.node.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: state, mountPath: /var/lib/ogee-csi}
            - {name: mappings, mountPath: /run/ogee/nbd}
            - {name: keys, mountPath: /run/ogee-csi-keys}
            - {name: devices, mountPath: /dev}
            - {name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional}
        - name: registrar
          image: {{ include "ogee.registry" . }}/{{ .Values.sidecars.registrar }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $kubelet }}/plugins/csi.ogee/csi.sock
          {{- include "ogee.confined" . | nindent 10 }}
          resources: {{ toJson .Values.sidecars.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - name: socket
          hostPath: {path: {{ $kubelet }}/plugins/csi.ogee, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: {{ $kubelet }}/plugins_registry, type: Directory}
        - {name: state, hostPath: {path: /var/lib/ogee-csi, type: DirectoryOrCreate}}
        - {name: mappings, hostPath: {path: /run/ogee/nbd, type: DirectoryOrCreate}}
        - {name: keys, hostPath: {path: /run/ogee-csi-keys, type: DirectoryOrCreate}}
        - {name: devices, hostPath: {path: /dev, type: Directory}}
        - {name: kubelet, hostPath: {path: {{ $kubelet }}, type: Directory}}
