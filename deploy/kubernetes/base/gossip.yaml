# Gossip discovers the processes and detects failures. It needs no volume, and uses a StatefulSet
# only to get stable pod names.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: norikv-gossip}
spec:
  replicas: 3
  serviceName: norikv-gossip
  podManagementPolicy: Parallel
  selector: {matchLabels: {app.kubernetes.io/component: gossip}}
  template:
    metadata: {labels: {app.kubernetes.io/component: gossip}}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 20
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/component: gossip}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: gossip}}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: gossip}}
      containers:
        - name: gossip
          image: norikv-server
          command: [norikv-gossip]
          envFrom: [{configMapRef: {name: norikv}}]
          env:
            - {name: NORIKV_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NORIKV_ADVERTISE_HOST, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: swim, containerPort: 7447, protocol: UDP}
            - {name: bus, containerPort: 7500}
            - {name: http, containerPort: 8080}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          # The probe fails only if a restart would help. A slow disk does not fail it.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # There is no CPU limit, because throttling delays heartbeats.
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/norikv}
            - {name: secrets, mountPath: /etc/norikv/secrets, readOnly: true}
      volumes:
        - {name: data, emptyDir: {}}
        - name: secrets
          secret:
            secretName: norikv
            defaultMode: 0440
            items: [{key: cluster.secret, path: cluster.secret}]
---
# This Service is the cluster's seed. It includes pods that are not ready yet.
apiVersion: v1
kind: Service
metadata: {name: norikv-gossip}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/component: gossip}
  ports:
    - {name: swim, port: 7447, protocol: UDP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: norikv-gossip}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/component: gossip}}
