# One storage node, for trying things out. If you scale it up later, the other nodes join it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]
replicas:
  - {name: kv-node, count: 1}
