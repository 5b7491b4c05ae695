# Set the addresses and the images, then: kubectl apply -k integrations/csi/deploy
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: ogee-csi
resources: [driver.yaml, controller.yaml, node.yaml]
configMapGenerator:
  - name: ogee
    literals: ["OGEE_MDS=10.0.0.1:7000,10.0.0.2:7000,10.0.0.3:7000"]
images:
  - {name: ogee-csi, newName: registry.example/ogee-csi, newTag: 0.1.0}
  # The sidecars of the Kubernetes project. Name the registry that you get its images from.
  - {name: provisioner, newName: k8s.example/sig-storage/csi-provisioner, newTag: v5.3.0}
  - {name: attacher, newName: k8s.example/sig-storage/csi-attacher, newTag: v4.9.0}
  - {name: resizer, newName: k8s.example/sig-storage/csi-resizer, newTag: v1.14.0}
  - {name: snapshotter, newName: k8s.example/sig-storage/csi-snapshotter, newTag: v8.3.0}
  - {name: registrar, newName: k8s.example/sig-storage/csi-node-driver-registrar, newTag: v2.14.0}
