# The admin process runs backups and restores. Reads and writes do not depend on it.
apiVersion: apps/v1
kind: Deployment
metadata: {name: norikv-admin}
spec:
  replicas: 1
  selector: {matchLabels: {app.kubernetes.io/component: admin}}
  template:
    metadata: {labels: {app.kubernetes.io/component: admin}}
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
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: admin}}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: admin}}
      containers:
        - name: admin
          image: norikv-server
          command: [norikv-admin]
          envFrom: [{configMapRef: {name: norikv}}]
          env:
            - {name: NORIKV_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NORIKV_ADVERTISE_HOST, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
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
            limits: {memory: 1024Mi}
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
