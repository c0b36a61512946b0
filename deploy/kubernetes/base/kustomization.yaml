# Three storage nodes without TLS. docs/operating/kubernetes.md explains how to use and change this.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [kv-node.yaml]
components: [../pod]
