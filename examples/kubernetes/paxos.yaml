# Three nodes of `paxos run`, for Kubernetes 1.31 or later. docs/how-to/deploy.md shows how to make the secrets.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: paxos
spec:
  serviceName: paxos-nodes
  replicas: 3  # Before you change this number, read docs/how-to/deploy.md.
  ordinals: {start: 1}  # The number of a pod is its node id.
  podManagementPolicy: Parallel  # No node gets ready without the others, or before you run `paxos init` by hand.
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {app: paxos}
  template:
    metadata:
      labels: {app: paxos}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60  # It includes stop_delay.
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:  # One machine must not hold a majority.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: paxos}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: paxos}
      containers:
        - name: paxos
          image: paxos:0.5.4  # Name the image that you have built from examples/container/Dockerfile.
          args: [run]
          env:
            - name: PAXOS_NODE_ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: DOMAIN
              value: paxos-nodes.$(NAMESPACE).svc
            - name: PAXOS_CLUSTER
              value: 1=paxos-1.$(DOMAIN):7101,2=paxos-2.$(DOMAIN):7101,3=paxos-3.$(DOMAIN):7101,$(PAXOS_NODE_ID)=paxos-$(PAXOS_NODE_ID).$(DOMAIN):7101
            - name: PAXOS_JOIN
              value: ""  # After the cluster is bootstrapped: paxos-nodes:7101
            - {name: PAXOS_BIND, value: "[::]:7101"}
            - {name: PAXOS_SECRET, value: /etc/paxos/secrets/secret}
            - {name: PAXOS_PATH, value: /var/lib/paxos/data}
            - {name: PAXOS_REQUIRE_MOUNT, value: /var/lib/paxos}
            # Name your bucket. After the loss of all volumes, only this archive has your data.
            - {name: PAXOS_ARCHIVE, value: "s3://backups/paxos?credentials=/etc/paxos/secrets/archive.env"}
            - {name: PAXOS_METRICS, value: "[::]:9464"}
            # The node serves until the probe has failed three times, and all proxies know it.
            - {name: PAXOS_STOP_DELAY, value: "10"}
            - {name: PAXOS_WHEN_REMOVED, value: idle}  # Kubernetes would restart a node that ends.
            # The port for paxos.connect, and for commands such as `paxos status`.
            - {name: PAXOS_SERVE, value: "[::]:7201"}
            - {name: PAXOS_ACCESS_PASSWORD_FILE, value: /etc/paxos/secrets/password}
            - {name: PAXOS_ACCESS_TLS, value: /etc/paxos/tls}
            # Enable what the nodes shall run. Programs that use a database must run in this pod, with the volume "data".
            # They may mount it read-only, at any path. PAXOS_SHARE=orders=GID gives them a socket for that database alone.
            #- {name: PAXOS_STATE_MACHINE, value: "shop:Shop"}
            #- {name: PAXOS_DATABASES, value: orders}
            #- {name: PAXOS_REDIS_BIND, value: "[::]:6379"}
            #- {name: PAXOS_REDIS_PASSWORD_FILE, value: /etc/paxos/secrets/password}
            #- {name: PAXOS_REDIS_TLS, value: /etc/paxos/tls}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: nodes, containerPort: 7101}
            - {name: clients, containerPort: 7201}
            - {name: metrics, containerPort: 9464}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:  # It waits for 5 minutes, because a node that restores a large checkpoint may look stuck.
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 30
          resources:  # The data may take a quarter of the memory. A CPU limit would pause the leader.
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/paxos}
            - {name: secrets, mountPath: /etc/paxos/secrets, readOnly: true}
            - {name: tls, mountPath: /etc/paxos/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secrets
          secret: {secretName: paxos, defaultMode: 0440}
        - name: tls
          secret: {secretName: paxos-tls, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
# The names under which the nodes find each other.
apiVersion: v1
kind: Service
metadata:
  name: paxos-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # The nodes must find each other before they can get ready.
  selector: {app: paxos}
  ports:
    - {name: nodes, port: 7101}
    - {name: metrics, port: 9464}
---
# The address for clients. It leads only to nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: paxos
spec:
  selector: {app: paxos}
  ports:
    - {name: clients, port: 7201}
    - {name: redis, port: 6379}
---
# The maintenance of machines must leave a majority.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: paxos
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: paxos}
