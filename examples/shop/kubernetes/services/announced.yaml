# What the services that announce themselves have in common.
apiVersion: apps/v1
kind: Deployment
metadata: {name: any}
spec:
  # A new pod gets requests once it is announced and the balancers have checked it. An old one stays until then.
  minReadySeconds: 5
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  template:
    spec:
      # On SIGTERM, a service withdraws its announcement, and finishes its requests within 10 s. So it needs no preStop hook.
      terminationGracePeriodSeconds: 15
      containers:
        - name: shop
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            # It announces this address, with the name of the pod. With IPv6, write "[$(POD_IP)]:3000".
            - {name: LISTEN, value: "$(POD_IP):3000"}
            - {name: AFTER_SETUP, value: "true"}
            - {name: BALANCER, value: "http://loadbalancer:8080"}
            - {name: PROVIDER, value: "http://provider:3900"}
          ports:
            - {name: http, containerPort: 3000}
          # /readyz succeeds once the service has read what it needs from the store, and also during later outages of the store.
          startupProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 1, timeoutSeconds: 2, failureThreshold: 300}
          readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 2, timeoutSeconds: 2}
          livenessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 6}
          volumeMounts:
            - {name: password, mountPath: /secrets, readOnly: true}
