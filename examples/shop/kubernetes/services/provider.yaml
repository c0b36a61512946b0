# Stands for another company. Its books are in memory, so there is only one.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: provider
  labels: {app.kubernetes.io/component: provider}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {app.kubernetes.io/component: provider}}
  template:
    metadata: {labels: {app.kubernetes.io/component: provider}}
    spec:
      containers:
        - name: shop
          args: [provider, "--listen-provider=0.0.0.0:3900"]
          ports: [{name: http, containerPort: 3900}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 2}
---
apiVersion: v1
kind: Service
metadata:
  name: provider
spec:
  selector: {app.kubernetes.io/component: provider}
  ports: [{name: http, port: 3900, targetPort: http}]
