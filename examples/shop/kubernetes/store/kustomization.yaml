# Three nodes, and balancers that route by the paths which the services announce.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../../../deploy/kubernetes/base]
components: [../../../../deploy/kubernetes/front]
patches:
  - patch: |
      $patch: delete
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: webapp}
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: loadbalancer}
      spec:
        template:
          spec:
            containers:
              - name: quorate
                env:
                  - {name: QUORATE_WEB_SERVICE, $patch: delete}
                  - {name: QUORATE_WEB_ROUTES, value: "true"}
                  - {name: QUORATE_USER, value: balancer}
                  - {name: QUORATE_PASSWORD, valueFrom: {secretKeyRef: {name: passwords, key: balancer}}}
