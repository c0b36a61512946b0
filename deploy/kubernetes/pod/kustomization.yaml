# What all pods have in common.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet|Deployment, labelSelector: app.kubernetes.io/name=quorate}
    patch: |
      apiVersion: apps/v1
      kind: Any
      metadata: {name: any}
      spec:
        template:
          metadata:
            annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp}
          spec:
            automountServiceAccountToken: false
            # Kubernetes would set variables such as QUORATE_PORT, which look like settings.
            enableServiceLinks: false
            securityContext:
              runAsNonRoot: true
              runAsUser: 10001
              runAsGroup: 10001
              seccompProfile: {type: RuntimeDefault}
            containers:
              - name: quorate
                image: quorate:latest
                imagePullPolicy: IfNotPresent
                livenessProbe:
                  httpGet: {path: /livez, port: probes}
                  periodSeconds: 5
                  timeoutSeconds: 3
                  failureThreshold: 6
                readinessProbe:
                  # A standby has to be reachable, to be promoted and for a rolling update.
                  httpGet: {path: "/readyz?exclude=standby", port: probes}
                  periodSeconds: 2
                  timeoutSeconds: 2
                  failureThreshold: 2
                securityContext:
                  allowPrivilegeEscalation: false
                  readOnlyRootFilesystem: true
                  capabilities: {drop: [ALL]}
                volumeMounts:
                  - {name: tmp, mountPath: /tmp}
            volumes:
              - {name: tmp, emptyDir: {}}
