# TLS everywhere, and a certificate for every client. docs/operating/kubernetes.md explains how to create the secrets.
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
                  - {name: SCHEME, value: https}
                  - {name: QUORATE_CERT_FILE, value: /certs/server.pem}
                  - {name: QUORATE_KEY_FILE, value: /certs/server-key.pem}
                  - {name: QUORATE_TRUSTED_CA_FILE, value: /certs/client-ca.pem}
                  - {name: QUORATE_CLIENT_CERT_AUTH, value: "true"}
                  - {name: QUORATE_PEER_CERT_FILE, value: /certs/peer.pem}
                  - {name: QUORATE_PEER_KEY_FILE, value: /certs/peer-key.pem}
                  - {name: QUORATE_PEER_TRUSTED_CA_FILE, value: /certs/peer-ca.pem}
                  - {name: QUORATE_PEER_CLIENT_CERT_AUTH, value: "true"}
                  # For `kubectl exec kv-node-0 -- quorate status`.
                  - {name: ETCDCTL_CACERT, value: /certs/client-ca.pem}
                  - {name: ETCDCTL_CERT, value: /certs/client.pem}
                  - {name: ETCDCTL_KEY, value: /certs/client-key.pem}
                volumeMounts:
                  - {name: certs, mountPath: /certs, readOnly: true}
            volumes:
              - name: certs
                projected:
                  sources:
                    - secret: {name: quorate-server}
                    - secret: {name: quorate-peer}
                    - secret: {name: quorate-client}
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
                  - {name: SCHEME, value: https}
                  - {name: QUORATE_CERT_FILE, value: /certs/server.pem}
                  - {name: QUORATE_KEY_FILE, value: /certs/server-key.pem}
                  - {name: QUORATE_TRUSTED_CA_FILE, value: /certs/client-ca.pem}
                  - {name: QUORATE_BACKEND_CACERT, value: /certs/client-ca.pem}
                  - {name: QUORATE_BACKEND_CERT, value: /certs/client.pem}
                  - {name: QUORATE_BACKEND_KEY, value: /certs/client-key.pem}
                volumeMounts:
                  - {name: certs, mountPath: /certs, readOnly: true}
            volumes:
              - name: certs
                projected:
                  sources:
                    - secret: {name: quorate-server}
                    - secret: {name: quorate-client}
  - target: {kind: Deployment, name: webapp}
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: webapp}
      spec:
        template:
          spec:
            containers:
              - name: quorate
                env:
                  - {name: SCHEME, value: https}
                  - {name: QUORATE_WEB_CACERT, value: /certs/client-ca.pem}
                  - {name: QUORATE_WEB_CERT, value: /certs/client.pem}
                  - {name: QUORATE_WEB_KEY, value: /certs/client-key.pem}
                volumeMounts:
                  - {name: certs, mountPath: /certs, readOnly: true}
            volumes:
              - name: certs
                projected:
                  sources:
                    - secret: {name: quorate-client}
