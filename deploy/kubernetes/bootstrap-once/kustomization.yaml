# Nodes with empty volumes wait, instead of creating a cluster that is empty but looks healthy.
# docs/operating/kubernetes.md has the command that creates the cluster.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: kv-node}
    patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: kv-node}
      spec:
        template:
          spec:
            containers:
              - name: quorate
                env:
                  - {name: QUORATE_BOOTSTRAP_EXPECT, $patch: delete}
