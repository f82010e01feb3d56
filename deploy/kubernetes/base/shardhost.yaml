# The shardhosts store the data. Scale down by one pod at a time, and only after
# `norikvctl shards --by node` shows no replicas on the pod with the highest ordinal.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: norikv-shardhost}
spec:
  replicas: 3
  serviceName: norikv-shardhost
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector: {matchLabels: {app.kubernetes.io/component: shardhost}}
  template:
    metadata: {labels: {app.kubernetes.io/component: shardhost}}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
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
                labelSelector: {matchLabels: {app.kubernetes.io/component: shardhost}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: shardhost}}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: shardhost}}
      containers:
        - name: shardhost
          image: norikv-server
          command: [norikv-shardhost]
          envFrom: [{configMapRef: {name: norikv}}]
          env:
            - {name: NORIKV_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NORIKV_ADVERTISE_HOST, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: bus, containerPort: 7501}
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
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1536Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/norikv}
            - {name: secrets, mountPath: /etc/norikv/secrets, readOnly: true}
      volumes:
        - name: secrets
          secret:
            secretName: norikv
            defaultMode: 0440
            items: [{key: cluster.secret, path: cluster.secret}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
---
apiVersion: v1
kind: Service
metadata: {name: norikv-shardhost}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/component: shardhost}
  ports:
    - {name: bus, port: 7501}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: norikv-shardhost}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/component: shardhost}}
