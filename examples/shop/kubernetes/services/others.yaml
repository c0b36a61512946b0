# Each pod can read only the password of its own service.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: admin
  labels: {app.kubernetes.io/component: admin}
spec:
  replicas: 2
  selector: {matchLabels: {app.kubernetes.io/component: admin}}
  template:
    metadata: {labels: {app.kubernetes.io/component: admin}}
    spec:
      containers: [{name: shop, args: [admin]}]
      volumes: [{name: password, secret: {secretName: passwords, items: [{key: admin, path: admin}]}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: catalogue
  labels: {app.kubernetes.io/component: catalogue}
spec:
  replicas: 2
  selector: {matchLabels: {app.kubernetes.io/component: catalogue}}
  template:
    metadata: {labels: {app.kubernetes.io/component: catalogue}}
    spec:
      containers: [{name: shop, args: [catalogue]}]
      volumes: [{name: password, secret: {secretName: passwords, items: [{key: catalogue, path: catalogue}]}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: catalogue-admin
  labels: {app.kubernetes.io/component: catalogue-admin}
spec:
  replicas: 1
  selector: {matchLabels: {app.kubernetes.io/component: catalogue-admin}}
  template:
    metadata: {labels: {app.kubernetes.io/component: catalogue-admin}}
    spec:
      containers: [{name: shop, args: [catalogue-admin]}]
      volumes: [{name: password, secret: {secretName: passwords, items: [{key: catalogue-admin, path: catalogue-admin}]}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: accounts
  labels: {app.kubernetes.io/component: accounts}
spec:
  replicas: 2
  selector: {matchLabels: {app.kubernetes.io/component: accounts}}
  template:
    metadata: {labels: {app.kubernetes.io/component: accounts}}
    spec:
      containers: [{name: shop, args: [accounts]}]
      volumes: [{name: password, secret: {secretName: passwords, items: [{key: accounts, path: accounts}]}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
  labels: {app.kubernetes.io/component: orders}
spec:
  replicas: 2
  selector: {matchLabels: {app.kubernetes.io/component: orders}}
  template:
    metadata: {labels: {app.kubernetes.io/component: orders}}
    spec:
      containers: [{name: shop, args: [orders]}]
      volumes: [{name: password, secret: {secretName: passwords, items: [{key: orders, path: orders}]}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: payments
  labels: {app.kubernetes.io/component: payments}
spec:
  replicas: 2
  selector: {matchLabels: {app.kubernetes.io/component: payments}}
  template:
    metadata: {labels: {app.kubernetes.io/component: payments}}
    spec:
      containers: [{name: shop, args: [payments, --manual-shipping]}]
      volumes: [{name: password, secret: {secretName: passwords, items: [{key: payments, path: payments}]}}]
