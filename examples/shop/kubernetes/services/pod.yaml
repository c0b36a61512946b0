# What all pods of the shop have in common.
apiVersion: apps/v1
kind: Any
metadata: {name: any}
spec:
  template:
    metadata:
      annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: shop
          image: quorate-examples:latest
          imagePullPolicy: IfNotPresent
          command: [shop]
          env:
            - {name: STORE, value: "http://quorate:2379"}
            - {name: SECRETS, value: /secrets}
            - {name: LOG_FORMAT, value: json}
          # The autoscaler's target is a share of this request.
          resources:
            requests: {cpu: 100m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
