# The services of the shop. They need no Service: each pod announces its address in the store, where the balancers find it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [storefront.yaml, others.yaml, provider.yaml, setup.yaml]
labels:
  - {pairs: {app.kubernetes.io/name: shop}, includeSelectors: true}
patches:
  - {path: pod.yaml, target: {kind: Deployment|Job}}
  - {path: announced.yaml, target: {kind: Deployment, labelSelector: app.kubernetes.io/component!=provider}}
