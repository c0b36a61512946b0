# Everything the chart has. docs/operating/helm.md explains how to create the two secrets.
auth:
  client:
    secureTransport: true
    enableAuthentication: true
    existingSecret: quorate-client-tls
    certFilename: server.pem
    certKeyFilename: server-key.pem
    caFilename: client-ca.pem
    crlFilename: client-crl.pem
    clientCertFilename: client.pem
    clientKeyFilename: client-key.pem
  peer:
    secureTransport: true
    enableAuthentication: true
    existingSecret: quorate-peer-tls
    certFilename: peer.pem
    certKeyFilename: peer-key.pem
    caFilename: peer-ca.pem
    crlFilename: peer-crl.pem
autoCompactionMode: periodic
autoCompactionRetention: 1h
disasterRecovery:
  enabled: true
metrics:
  enabled: true
  dashboard: {enabled: true}
  # These two need the Prometheus Operator.
  podMonitor: {enabled: false}
  prometheusRule: {enabled: false}
balancer:
  enabled: true
  autoscaling: {enabled: true}
webapp:
  enabled: true
  autoscaling: {enabled: true}
