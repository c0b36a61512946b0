apiVersion: apps/v1
kind: Deployment
metadata:
  name: storefront
  labels: {app.kubernetes.io/component: storefront}
spec:
  # No `replicas`: each apply would undo what the autoscaler has decided.
  selector: {matchLabels: {app.kubernetes.io/component: storefront}}
  template:
    metadata: {labels: {app.kubernetes.io/component: storefront}}
    spec:
      containers: [{name: shop, args: [storefront]}]
      volumes: [{name: password, secret: {secretName: passwords, items: [{key: storefront, path: storefront}]}}]
---
# Needs metrics-server. Without metrics, it still keeps the minimum.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: storefront
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: storefront}
  minReplicas: 2
  maxReplicas: 10
  metrics:
    - type: Resource
      resource: {name: cpu, target: {type: Utilization, averageUtilization: 70}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: storefront
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/component: storefront}}
