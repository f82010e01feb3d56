{{/* The pod template of a role. The argument is (list $ ROLE). */}}
{{- define "norikv.serverPod" -}}
{{- $ := first . -}}
{{- $role := last . -}}
{{- $values := get $.Values $role -}}
{{- $settings := mergeOverwrite (deepCopy $.Values.settings) (deepCopy $values.settings) -}}
{{- $selector := include "norikv.componentSelector" . -}}
{{- $scheme := and (eq $role "gateway") (not $.Values.plaintext) | ternary "HTTPS" "HTTP" -}}
{{- $isShardhost := eq $role "shardhost" -}}
{{- $hasBackupVolume := and (eq $role "admin") $.Values.backup.volume.enabled -}}
{{- /* A process exits within 11 seconds of the start of its shutdown. */ -}}
{{- $shutdownSeconds := 30 -}}
{{- if eq $role "gateway" -}}
{{- $shutdownSeconds = add 30 (div (dig "server" "stop_delay_ms" 0 $settings) 1000) -}}
{{- end -}}
metadata:
  labels:
    {{- $selector | nindent 4 }}
  annotations: {{ toJson $values.podAnnotations }}
spec:
  {{- include "norikv.podDefaults" $ | nindent 2 }}
  {{- if and (eq $role "admin") $.Values.backup.s3.url (not $.Values.backup.s3.existingSecret) }}
  serviceAccountName: {{ include "norikv.name" $ }}-admin
  {{- end }}
  {{- include "norikv.nodeConstraints" $values | nindent 2 }}
  terminationGracePeriodSeconds: {{ add $shutdownSeconds ($values.stopTimeoutSeconds | default 0) }}
  {{- if $values.requireSeparateMachines }}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              {{- $selector | nindent 14 }}
  {{- end }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels:
          {{- $selector | nindent 10 }}
    - maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: {{ and $isShardhost $.Values.zones.enabled | ternary "DoNotSchedule" "ScheduleAnyway" }}
      labelSelector:
        matchLabels:
          {{- $selector | nindent 10 }}
  containers:
    - name: {{ $role }}
      {{- include "norikv.containerDefaults" $ | nindent 6 }}
      command: [norikv-{{ $role }}]
      {{- with include "norikv.settingFlags" (list "" $settings) }}
      args:
        {{- trim . | nindent 8 }}
      {{- end }}
      env:
        {{- include "norikv.commonEnv" $ | nindent 8 }}
        {{- with include (print "norikv." $role "Env") $ | trim }}
        {{- nindent 8 . }}
        {{- end }}
      ports:
        - {name: http, containerPort: 8080}
        {{- if eq $role "gateway" }}
        - {name: grpc, containerPort: 7447}
        {{- else }}
        - {name: bus, containerPort: {{ get (dict "gossip" 7500 "shardhost" 7501 "admin" 7502) $role }}}
        {{- end }}
        {{- if eq $role "gossip" }}
        - {name: swim, containerPort: 7447, protocol: UDP}
        {{- end }}
      readinessProbe:
        httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 2
      # The probe fails only if a restart would help. A slow disk does not fail it.
      livenessProbe:
        httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
        periodSeconds: 10
        timeoutSeconds: 10
        failureThreshold: 6
        terminationGracePeriodSeconds: {{ $shutdownSeconds }}
      {{- if $isShardhost }}
      # Readiness describes only this pod, so all pods can be ready while shards lack a replica. The
      # hook delays the shutdown until every shard has a quorum without this pod. Kubernetes stops the
      # pod even if the hook fails, so the hook retries errors unless the Service has been deleted.
      lifecycle:
        preStop:
          exec:
            command:
              - norikvctl
              - ok-to-stop
              - --self
              - --wait
              - {{ int $values.stopTimeoutSeconds }}s
              - --retry-errors
              - --secret-file
              - /etc/norikv/secrets/cluster.secret
      {{- end }}
      resources: {{ toJson $values.resources }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/norikv}
        - {name: secrets, mountPath: /etc/norikv/secrets, readOnly: true}
        {{- if $hasBackupVolume }}
        - {name: backups, mountPath: /var/lib/norikv-backups}
        {{- end }}
  volumes:
    {{- include "norikv.secretsVolume" . | nindent 4 }}
    {{- if not $isShardhost }}
    - {name: data, emptyDir: {}}
    {{- end }}
    {{- if $hasBackupVolume }}
    - name: backups
      persistentVolumeClaim: {claimName: {{ include "norikv.name" $ }}-backups}
    {{- end }}
{{- end -}}

{{/* The environment of all roles. It must not depend on the number of replicas, because scaling
would otherwise restart the pods. */}}
{{- define "norikv.commonEnv" -}}
{{- $seeds := list -}}
{{- range until (include "norikv.gossipReplicas" . | int) -}}
{{- $seeds = append $seeds (printf "%s-seed-%d:7447" (include "norikv.name" $) .) -}}
{{- end -}}
- {name: NORIKV_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: NORIKV_ADVERTISE_HOST, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- {name: NORIKV_BUS_PORT, value: "7500"}
- {name: NORIKV_CLUSTER_SEED_NODES, value: {{ join "," $seeds | quote }}}
- {name: NORIKV_CLUSTER_SECRET_FILE, value: /etc/norikv/secrets/cluster.secret}
{{- if not .Values.plaintext }}
- {name: NORIKV_AUTH_REQUIRED, value: "true"}
- {name: NORIKV_AUTH_METRICS_TOKEN_FILE, value: /etc/norikv/secrets/metrics.token}
{{- end }}
{{- end -}}

{{- define "norikv.gossipEnv" -}}
{{- end -}}

{{- define "norikv.gatewayEnv" -}}
- {name: NORIKV_ADVERTISE_RPC_ADDR, value: "{{ include "norikv.host" . }}:7447"}
- {name: NORIKV_AUTH_ADMIN_TOKEN_FILE, value: /etc/norikv/secrets/admin.token}
- {name: NORIKVCTL_TOKEN_FILE, value: /etc/norikv/secrets/admin.token}
{{- if .Values.plaintext }}
- {name: NORIKV_RPC_ADDR, value: "0.0.0.0:7447"}
- {name: NORIKV_HTTP_ADDR, value: "0.0.0.0:8080"}
{{- else }}
- {name: NORIKV_TLS_CERT_FILE, value: /etc/norikv/secrets/tls.crt}
- {name: NORIKV_TLS_KEY_FILE, value: /etc/norikv/secrets/tls.key}
- {name: NORIKVCTL_CA_FILE, value: /etc/norikv/secrets/ca.crt}
{{- end }}
{{- end -}}

{{- define "norikv.shardhostEnv" -}}
{{- include "norikv.serviceEnv" . }}
- name: NORIKV_CLUSTER_BOOTSTRAP_EXPECT
  valueFrom: {configMapKeyRef: {name: {{ include "norikv.name" . }}-bootstrap, key: expect}}
{{- if .Values.zones.enabled }}
{{- /* Kubernetes copies this label from the machine to the pod when it schedules the pod. */}}
- name: NORIKV_NODE_ZONE
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
{{- end }}
{{- end -}}

{{- define "norikv.adminEnv" -}}
{{- with .Values.backup }}
{{- if .existingKeySecret }}
- {name: NORIKV_BACKUP_KEY_FILE, value: /etc/norikv/secrets/backup-keys}
{{- end }}
{{- if .volume.enabled }}
- {name: NORIKV_BACKUP_TARGET, value: /var/lib/norikv-backups}
{{- else if .s3.url }}
- {name: NORIKV_BACKUP_TARGET, value: {{ quote .s3.url }}}
- {name: NORIKV_BACKUP_S3_REGION, value: {{ quote .s3.region }}}
{{- if .s3.existingSecret }}
- {name: NORIKV_BACKUP_S3_CREDENTIALS_FILE, value: /etc/norikv/secrets/s3.credentials}
{{- else if .s3.roleArn }}
- {name: NORIKV_BACKUP_S3_WEB_IDENTITY_TOKEN_FILE, value: /etc/norikv/secrets/s3.token}
- {name: NORIKV_BACKUP_S3_ROLE_ARN, value: {{ quote .s3.roleArn }}}
- {name: NORIKV_BACKUP_S3_STS_ENDPOINT, value: {{ required "backup.s3.roleArn requires backup.s3.stsEndpoint" .s3.stsEndpoint | quote }}}
{{- else }}
- {name: NORIKV_BACKUP_S3_CONTAINER_CREDENTIALS_URL, value: {{ quote .s3.containerCredentialsUrl }}}
- {name: NORIKV_BACKUP_S3_CONTAINER_TOKEN_FILE, value: /etc/norikv/secrets/s3.token}
{{- end }}
{{- if .s3.existingCaSecret }}
- {name: NORIKV_BACKUP_S3_CA_FILE, value: /etc/norikv/secrets/s3-ca.crt}
{{- end }}
{{- with .s3.endpoint }}
- {name: NORIKV_BACKUP_S3_ENDPOINT, value: {{ quote . }}}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The disruption budget of a role. The argument is (list $ ROLE). */}}
{{- define "norikv.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "norikv.metadata" (list (first .) (print "-" (last .))) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "norikv.componentSelector" . | nindent 6 }}
{{- end -}}
