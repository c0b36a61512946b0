# Rejects revoked certificates. Needs the component tls, and the two lists in its secrets: see docs/operating/kubernetes.md.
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
                  - {name: QUORATE_CLIENT_CRL_FILE, value: /certs/client-crl.pem}
                  - {name: QUORATE_PEER_CRL_FILE, value: /certs/peer-crl.pem}
  - target: {kind: Deployment, name: loadbalancer}
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: loadbalancer}
      spec:
        template:
          spec:
            containers:
              - name: quorate
                env:
                  - {name: QUORATE_CLIENT_CRL_FILE, value: /certs/client-crl.pem}
