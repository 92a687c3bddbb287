# Three lock servers: locks-0.locks, locks-1.locks and locks-2.locks. README.md has the commands, and what
# Kubernetes does not do.

apiVersion: v1
kind: Service
metadata:
  name: locks
spec:
  clusterIP: None
  # A restarted server grants locks only after a process has connected, and is not ready before. Without this line the name of
  # the pod would not resolve until then, so no process could connect.
  publishNotReadyAddresses: true
  selector: { app: locks }
  ports: [{ name: redis, port: 6379 }]
---
# Nodes are drained one after the other: a pod is evicted only while all three are ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: locks
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: locks } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: locks
spec:
  serviceName: locks
  replicas: 3
  selector: { matchLabels: { app: locks } }
  # All servers start at once, because new ones become ready together. Updates still replace one at a time.
  podManagementPolicy: Parallel
  template:
    metadata:
      labels: { app: locks }
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: locks } }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: locks } }
      securityContext: { runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999 }
      containers:
        - name: server
          image: valkey/valkey:9.2
          command: [valkey-server, /etc/redis/redis.conf]
          ports: [{ name: redis, containerPort: 6379 }]
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 512Mi }
          env:
            - name: REDISCLI_AUTH
              valueFrom: { secretKeyRef: { name: locks, key: password } }
          # Ready means that the server grants locks: its record names the current replication id, and an id of the fencing counters.
          # Fill in the key prefix of the services below, as in users.acl. Without it, no pod becomes ready.
          # The next server must not stop until a restarted one has granted locks for 2 seconds, so the probe waits for that long.
          # `minReadySeconds` can't do that: evictions of pods ignore it, and with `Parallel`, so do updates in many versions of Kubernetes.
          # There is no liveness probe. A restart causes a quarantine, which is worse than a hang.
          readinessProbe:
            periodSeconds: 2
            timeoutSeconds: 7
            exec:
              command:
                - sh
                - -c
                - |
                  set -- $(valkey-cli --user locker hmget '{{prefix}}{redlock}:node' replid id)
                  [ -n "$2" ] && valkey-cli --user locker info replication | grep -q "^master_replid:$1" && sleep 2
          volumeMounts:
            - { name: config, mountPath: /etc/redis, readOnly: true }
            - { name: data, mountPath: /var/lib/redis }
      volumes:
        - name: config
          projected:
            sources:
              - configMap: { name: locks }
              - secret: { name: locks, items: [{ key: users.acl, path: users.acl }] }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 1Gi } }
