# The gateways serve clients through the Service "norikv".
apiVersion: apps/v1
kind: Deployment
metadata: {name: norikv-gateway}
spec:
  replicas: 2
  selector: {matchLabels: {app.kubernetes.io/component: gateway}}
  template:
    metadata: {labels: {app.kubernetes.io/component: gateway}}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 45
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
                labelSelector: {matchLabels: {app.kubernetes.io/component: gateway}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: gateway}}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/component: gateway}}
      containers:
        - name: gateway
          image: norikv-server
          command: [norikv-gateway]
          envFrom: [{configMapRef: {name: norikv}}]
          env:
            - {name: NORIKV_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NORIKV_ADVERTISE_HOST, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            # Advertise the Service to clients that follow the cluster view.
            - {name: NORIKV_ADVERTISE_RPC_ADDR, value: "norikv.$(POD_NAMESPACE).svc:7447"}
            - {name: NORIKV_TLS_CERT_FILE, value: /etc/norikv/secrets/server.pem}
            - {name: NORIKV_TLS_KEY_FILE, value: /etc/norikv/secrets/server.key}
            - {name: NORIKV_AUTH_ADMIN_TOKEN_FILE, value: /etc/norikv/secrets/admin.token}
            - {name: NORIKVCTL_CA_FILE, value: /etc/norikv/secrets/ca.pem}
            - {name: NORIKVCTL_TOKEN_FILE, value: /etc/norikv/secrets/admin.token}
          ports:
            - {name: grpc, containerPort: 7447}
            - {name: http, containerPort: 8080}
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          # The probe fails only if a restart would help. A slow disk does not fail it.
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # There is no CPU limit, because throttling delays heartbeats.
          resources:
            requests: {cpu: 250m, memory: 128Mi}
            limits: {memory: 768Mi}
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
---
apiVersion: v1
kind: Service
metadata: {name: norikv}
spec:
  selector: {app.kubernetes.io/component: gateway}
  ports:
    - {name: grpc, port: 7447, targetPort: grpc}
    - {name: http, port: 8080, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: norikv-gateway}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/component: gateway}}
