apiVersion: apps/v1
kind: DaemonSet
metadata: {name: node}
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
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: ogee
          image: ogee-csi
          args:
            - csi
            - node
            - --endpoint=/csi/csi.sock
            - --mds=$(OGEE_MDS)
            - --tls-dir=/etc/ogee/csi-node
            - --map-with=/opt/ogee/ogee-on-host
          envFrom: [{configMapRef: {name: ogee}}]
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: certificate, mountPath: /etc/ogee/csi-node}
            - {name: keys, mountPath: /run/ogee-csi-keys}
            - {name: devices, mountPath: /dev}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
        - name: registrar
          image: registrar
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.ogee/csi.sock
          securityContext: {runAsUser: 0}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - name: socket
          hostPath: {path: /var/lib/kubelet/plugins/csi.ogee, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
        - {name: certificate, hostPath: {path: /etc/ogee/csi-node, type: Directory}}
        - {name: keys, hostPath: {path: /run/ogee-csi-keys, type: DirectoryOrCreate}}
        - {name: devices, hostPath: {path: /dev, type: Directory}}
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
