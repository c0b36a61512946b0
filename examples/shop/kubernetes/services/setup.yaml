# Creates the users of the services, and fills the shelves. It can run again at any time.
apiVersion: batch/v1
kind: Job
metadata:
  name: setup
spec:
  # A job cannot be changed. Once this one is gone, the next apply can create it with another image.
  ttlSecondsAfterFinished: 300
  template:
    metadata: {labels: {app.kubernetes.io/component: setup}}
    spec:
      restartPolicy: OnFailure
      containers:
        - name: shop
          args: [setup]
          volumeMounts: [{name: passwords, mountPath: /secrets, readOnly: true}]
      volumes: [{name: passwords, secret: {secretName: passwords}}]
