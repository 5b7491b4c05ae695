apiVersion: v2
name: ogee
description: Volumes of an Ogee cluster as a storage class
version: 0.1.0
appVersion: 0.1.0
# From then on, the token of a pod names its node.
kubeVersion: ">=1.30.0-0"
