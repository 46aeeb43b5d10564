# A three-node cluster. README.md explains how to bootstrap it and how to replace a node.
#
# The DNS names contain the namespace. To use another namespace, also change the names that end in
# "moonkeeper.svc".
apiVersion: v1
kind: Namespace
metadata:
  name: moonkeeper
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: config
  namespace: moonkeeper
data:
  node.lua: |
    local members = {}
    for i = 0, 2 do
      local id = "moonkeeper-" .. i
      members[i + 1] = { id = id, peer = id .. ".nodes.moonkeeper.svc:7118" }
    end
    return {
      cluster = "moonkeeper",
      members = members, -- used only for the bootstrap
      client = "0.0.0.0:7117",
      peer = "0.0.0.0:7118",
      http = "0.0.0.0:7119",
      http_names = { "moonkeeper.moonkeeper.svc" },
      secret_file = "/run/bootstrap/secret",
    }
---
# Gives each pod a stable name. The names must resolve before the pods are ready, because a node is
# not ready until it has reached the others.
apiVersion: v1
kind: Service
metadata:
  name: nodes
  namespace: moonkeeper
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: moonkeeper
  ports:
    - { name: client, port: 7117 }
    - { name: peer, port: 7118 }
    - { name: https, port: 7119 }
---
# Routes clients to the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: moonkeeper
  namespace: moonkeeper
spec:
  selector:
    app.kubernetes.io/name: moonkeeper
  ports:
    - { name: client, port: 7117 }
    - { name: https, port: 7119 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: moonkeeper
  namespace: moonkeeper
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: moonkeeper
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: moonkeeper
  namespace: moonkeeper
spec:
  serviceName: nodes
  replicas: 3
  podManagementPolicy: Parallel # The first pod cannot become ready on its own.
  # A pod is ready as soon as the leader reaches it, but a DNS cache may still give its old address
  # to another member. This delay lets that entry expire before an update stops the next pod.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: moonkeeper
  template:
    metadata:
      labels:
        app.kubernetes.io/name: moonkeeper
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 45 # must exceed stop_ms plus grace periods and hook timeouts
      securityContext:
        runAsNonRoot: true
        runAsUser: 7117
        runAsGroup: 7117
        fsGroup: 7117
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: moonkeeper
      containers:
        - name: moonkeeper
          image: moonkeeper # Replace this with the name of the image in your registry.
          args: [start]
          env:
            - name: MOONKEEPER_ID
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: MOONKEEPER_HOST
              value: $(MOONKEEPER_ID).nodes.moonkeeper.svc
            - name: MOONKEEPER_BOOTSTRAP_UNTIL
              valueFrom:
                secretKeyRef: { name: bootstrap, key: until, optional: true }
            - name: MOONKEEPER_JOIN_TOKEN_FILE
              value: /run/join/$(MOONKEEPER_ID)
          ports:
            - { name: client, containerPort: 7117 }
            - { name: peer, containerPort: 7118 }
            - { name: https, containerPort: 7119 }
          # The ports open only after the node has joined and has read its data directory.
          startupProbe:
            httpGet: { scheme: HTTPS, port: https, path: /healthz }
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: { scheme: HTTPS, port: https, path: /healthz }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { scheme: HTTPS, port: https, path: /readyz }
            periodSeconds: 2
            timeoutSeconds: 2
          # The memory suffices for the default state quota. A CPU limit would pause the leader.
          resources:
            requests: { cpu: 250m, memory: 768Mi }
            limits: { memory: 768Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/moonkeeper }
            - { name: config, mountPath: /etc/moonkeeper, readOnly: true }
            - { name: bootstrap, mountPath: /run/bootstrap, readOnly: true }
            - { name: join, mountPath: /run/join, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: config
          configMap: { name: config }
        - name: bootstrap
          secret: { secretName: bootstrap, optional: true, defaultMode: 0440 }
        - name: join
          secret: { secretName: join, optional: true, defaultMode: 0440 }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 2Gi }
