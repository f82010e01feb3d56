{{/* The environment with which norikvctl connects to the Service. */}}
{{- define "norikv.serviceEnv" -}}
- {name: NORIKV_ADDR, value: "{{ include "norikv.host" . }}:7447"}
{{- if not .Values.plaintext }}
- {name: NORIKVCTL_CA_FILE, value: /etc/norikv/secrets/ca.crt}
{{- end }}
{{- end -}}

{{/* A container that runs norikvctl as the administrator. The argument is (list $ NAME ARGUMENTS). */}}
{{- define "norikv.clientContainer" -}}
{{- $ := first . -}}
- name: {{ index . 1 }}
  {{- include "norikv.containerDefaults" $ | nindent 2 }}
  command: [norikvctl]
  args: {{ toJson (last .) }}
  env:
    {{- include "norikv.serviceEnv" $ | nindent 4 }}
    - {name: NORIKVCTL_TOKEN_FILE, value: /etc/norikv/secrets/admin.token}
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 128Mi}
  volumeMounts:
    - {name: secrets, mountPath: /etc/norikv/secrets, readOnly: true}
{{- end -}}

{{/* The fields of a pod that runs norikvctl, except for its containers. */}}
{{- define "norikv.clientPod" -}}
restartPolicy: Never
{{ include "norikv.podDefaults" . }}
{{ include "norikv.nodeConstraints" .Values.admin }}
volumes:
  {{- include "norikv.secretsVolume" (list . "client") | nindent 2 }}
{{- end -}}

{{/* A hook that runs norikvctl once. The argument is (list $ NAME HOOK_EVENTS ARGUMENTS). */}}
{{- define "norikv.hookJob" -}}
{{- $ := first . -}}
{{- $name := index . 1 -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "norikv.metadata" (list $ (print "-" $name)) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ index . 2 }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "norikv.componentSelector" (list $ "client") | nindent 8 }}
    spec:
      {{- include "norikv.clientPod" $ | nindent 6 }}
        {{- if eq $name "tenants" }}
        - name: tenants
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: {{ include "norikv.name" $ }}-tenants}
              {{- with $.Values.tenants.existingSecret }}
              - secret: {name: {{ quote . }}}
              {{- end }}
        {{- end }}
      containers:
        {{- include "norikv.clientContainer" (list $ $name (last .)) | nindent 8 }}
            {{- if eq $name "tenants" }}
            - {name: tenants, mountPath: /etc/norikv/tenants, readOnly: true}
            {{- end }}
{{- end -}}
