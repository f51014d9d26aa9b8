# A cluster of three dist-agent nodes. Each runs on a different host if there are enough hosts. The nodes need two
# secrets: see ../README.md.
apiVersion: v1
kind: Service
metadata:
  name: dist-agent
  labels: { app.kubernetes.io/name: dist-agent }
spec:
  selector: { app.kubernetes.io/name: dist-agent }
  ports: [{ name: https, port: 8101, targetPort: https }]
---
# The headless service through which the nodes find each other, even before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: dist-agent-nodes
  labels: { app.kubernetes.io/name: dist-agent }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: dist-agent }
  ports: [{ name: nodes, port: 7101, protocol: UDP }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dist-agent
  labels: { app.kubernetes.io/name: dist-agent }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app.kubernetes.io/name: dist-agent } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dist-agent
  labels: { app.kubernetes.io/name: dist-agent }
spec:
  serviceName: dist-agent-nodes
  replicas: 3
  # Start all pods at the same time, because the nodes of a new cluster become ready only when all three are running.
  # Rolling updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector: { matchLabels: { app.kubernetes.io/name: dist-agent } }
  template:
    metadata:
      labels: { app.kubernetes.io/name: dist-agent }
    spec:
      automountServiceAccountToken: false
      # Service links would add environment variables that start with DIST_AGENT_, the prefix of the node's settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          # Ignore tainted hosts. Otherwise a control plane host that accepts no pods would count as an empty host, and
          # the third pod might never be scheduled.
          nodeTaintsPolicy: Honor
          labelSelector: { matchLabels: { app.kubernetes.io/name: dist-agent } }
      containers:
        - name: node
          image: dist-agent:0.1.0
          args: [node]
          env:
            - { name: DIST_AGENT_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            # With IPv6, use "[$(POD_IP)]:7101" here, and "[::]:8101" for DIST_AGENT_HTTP.
            - { name: DIST_AGENT_LISTEN, value: "$(POD_IP):7101" }
            - { name: DIST_AGENT_SEED, value: "dist-agent-nodes:7101" }
            # Keep this above `spec.replicas / 2`, so that a node that lost its disk cannot form a second cluster.
            - { name: DIST_AGENT_BOOTSTRAP_EXPECT, value: "3" }
            - { name: DIST_AGENT_BOOTSTRAP_NODE, value: dist-agent-0 }
            - { name: DIST_AGENT_DATA_DIR, value: /data/node }
            - { name: DIST_AGENT_TLS_DIR, value: /tls }
            - { name: DIST_AGENT_HTTP, value: "0.0.0.0:8101" }
            - { name: DIST_AGENT_HTTP_TLS, value: /tls }
            - { name: DIST_AGENT_TOKENS, value: /clients/clients.toml }
            # After SIGTERM, keep serving until the service no longer routes requests to this pod. The node then stops
            # within 20 s, so the total stays below the default grace period of 30 s.
            - { name: DIST_AGENT_STOP_DELAY, value: 5s }
          ports:
            - { name: https, containerPort: 8101 }
            - { name: nodes, containerPort: 7101, protocol: UDP }
          # /healthz answers as soon as the node starts, even while the node reads its log. Do not use /readyz for this
          # probe: Kubernetes would then restart all nodes when the cluster loses its majority.
          livenessProbe:
            httpGet: { path: /healthz, port: https, scheme: HTTPS }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: https, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 5
          # The node plans with three quarters of the memory limit, and moves idle data to the disk. Its warnings
          # about memory refer to this limit, too.
          resources: { requests: { cpu: 500m, memory: 1Gi }, limits: { memory: 1Gi } }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tls, mountPath: /tls, readOnly: true }
            - { name: clients, mountPath: /clients, readOnly: true }
      # The mode is 0440 because the node refuses files with keys or tokens that are world-readable.
      volumes:
        - { name: tls, secret: { secretName: dist-agent-tls, defaultMode: 0440 } }
        - { name: clients, secret: { secretName: dist-agent-clients, defaultMode: 0440 } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
