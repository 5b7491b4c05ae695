# One controller on each node with the label csi.ogee/controller; the sidecars elect leaders.
# The certificate is on the host, because it renews itself, and a Secret cannot be written.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: controller}
spec:
  selector:
    matchLabels: {app: ogee-csi-controller}
  template:
    metadata:
      labels: {app: ogee-csi-controller}
    spec:
      serviceAccountName: controller
      priorityClassName: system-cluster-critical
      nodeSelector: {csi.ogee/controller: "true"}
      tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
      # Root owns the certificate and the socket.
      securityContext: {runAsUser: 0}
      containers:
        - name: ogee
          image: ogee-csi
          args: [csi, controller, --endpoint=/csi/csi.sock, --tls-dir=/etc/ogee/csi-controller]
          envFrom: [{configMapRef: {name: ogee}}]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: certificate, mountPath: /etc/ogee/csi-controller}
        - name: provisioner
          image: provisioner
          args: [--csi-address=/csi/csi.sock, --leader-election, --extra-create-metadata]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: attacher
          image: attacher
          args: [--csi-address=/csi/csi.sock, --leader-election]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: resizer
          image: resizer
          args: [--csi-address=/csi/csi.sock, --leader-election, --handle-volume-inuse-error=false]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: snapshotter
          image: snapshotter
          args: [--csi-address=/csi/csi.sock, --leader-election]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}]
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: certificate, hostPath: {path: /etc/ogee/csi-controller, type: Directory}}
---
# These rights are for the sidecars. Ogee itself never calls Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata: {name: controller}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: ogee-csi}
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, update, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims, persistentvolumeclaims/status]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create, update, patch]
  - apiGroups: [storage.k8s.io]
    resources: [csinodes, storageclasses, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments, volumeattachments/status]
    verbs: [get, list, watch, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots, volumesnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents, volumesnapshotcontents/status]
    verbs: [get, list, watch, update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: ogee-csi}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, delete]
  # The keys of encrypted volumes, in this namespace only.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: ogee-csi}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ogee-csi}
subjects: [{kind: ServiceAccount, name: controller, namespace: ogee-csi}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: ogee-csi}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ogee-csi}
subjects: [{kind: ServiceAccount, name: controller, namespace: ogee-csi}]
