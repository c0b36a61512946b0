# The whole system with TLS. Copy this file and change it: it shows what usually differs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: quorate
resources: [../base]
components: [../front, ../tls, ../revocation]
images:
  - {name: quorate, newName: quorate, newTag: latest}
replicas:
  - {name: kv-node, count: 3}
patches:
  - target: {kind: StatefulSet, name: kv-node}
    patch: |
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 20Gi}
      - {op: add, path: /spec/volumeClaimTemplates/0/spec/storageClassName, value: fast}
