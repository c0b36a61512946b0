# For clients: the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: quorate
  labels: {app.kubernetes.io/name: quorate, app.kubernetes.io/component: kv-node}
spec:
  selector: {app.kubernetes.io/name: quorate, app.kubernetes.io/component: kv-node}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# For the nodes: resolves to all of them, ready or not, because they find each other before there is a cluster.
apiVersion: v1
kind: Service
metadata:
  name: kv-node
  labels: {app.kubernetes.io/name: quorate, app.kubernetes.io/component: kv-node}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: quorate, app.kubernetes.io/component: kv-node}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kv-node
  labels: {app.kubernetes.io/name: quorate, app.kubernetes.io/component: kv-node}
spec:
  serviceName: kv-node
  replicas: 3
  # The first nodes must start at the same time: none is ready before they have formed a cluster.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: quorate, app.kubernetes.io/component: kv-node}
  template:
    metadata:
      labels: {app.kubernetes.io/name: quorate, app.kubernetes.io/component: kv-node}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "2381"}
    spec:
      securityContext: {fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
      topologySpreadConstraints:
        # No machine may take the quorum with it. A node whose machine is drained therefore waits until that is back.
        # Tainted machines count as empty, so for all nodes this rule would allow only one per machine. With
        # `nodeTaintsPolicy: Honor`, a drain would put two of three nodes on one machine, where they would stay.
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchExpressions:
              - {key: statefulset.kubernetes.io/pod-name, operator: In, values: [kv-node-0, kv-node-1, kv-node-2]}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: &nodes
            matchLabels: {app.kubernetes.io/name: quorate, app.kubernetes.io/component: kv-node}
      # Spreads further nodes. A third constraint would not: the scheduler skips all soft ones if machines have no zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: *nodes}
      containers:
        - name: quorate
          args: [node]
          # Every flag of `quorate node` has such a variable, which an overlay can add or change by its name.
          env:
            - {name: SCHEME, value: http}
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            # Since Kubernetes 1.35, pods have this label.
            - {name: QUORATE_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            # Nodes with empty volumes wait, instead of creating a cluster that is empty but looks healthy.
            # docs/operating/kubernetes.md has the command that creates the cluster.
            - {name: QUORATE_JOIN, value: kv-node}
            - {name: QUORATE_DATA_DIR, value: /var/lib/quorate}
            # A member that was removed, such as by scaling down, can then join again with its old volume.
            - {name: QUORATE_SHARED_DATA_DIR, value: "true"}
            - {name: QUORATE_LISTEN_CLIENT_URLS, value: "$(SCHEME)://0.0.0.0:2379"}
            - {name: QUORATE_LISTEN_PEER_URLS, value: "$(SCHEME)://0.0.0.0:2380"}
            - {name: QUORATE_LISTEN_METRICS_URLS, value: "http://0.0.0.0:2381"}
            - {name: QUORATE_ADVERTISE_CLIENT_URLS, value: "$(SCHEME)://$(POD).kv-node.$(NAMESPACE).svc:2379"}
            - {name: QUORATE_INITIAL_ADVERTISE_PEER_URLS, value: "$(SCHEME)://$(POD).kv-node.$(NAMESPACE).svc:2380"}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: probes, containerPort: 2381}
          # Clients of the service `quorate` still connect here until every machine knows that this pod is ending.
          lifecycle: {preStop: {exec: {command: [sleep, "3"]}}}
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 2Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
---
# Evicts only one node at a time, so that the others keep the quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kv-node
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: quorate, app.kubernetes.io/component: kv-node}
---
# Members can read and change all data, so only nodes may connect to the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kv-node
spec:
  podSelector: &nodes
    matchLabels: {app.kubernetes.io/name: quorate, app.kubernetes.io/component: kv-node}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: client}, {port: probes}]
    - ports: [{port: peer}]
      from: [{podSelector: *nodes}]
