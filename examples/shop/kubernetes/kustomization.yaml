# The shop with its store and two balancers. "On Kubernetes" in ../README.md explains how to apply it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: shop
resources: [namespace.yaml, store, services]
images:
  - {name: quorate, newName: quorate, newTag: latest}
  - {name: quorate-examples, newName: quorate-examples, newTag: latest}
