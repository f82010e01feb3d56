{{/*
The prefix of all object names. It is limited to 38 characters, so that the name of a gateway pod
fits in a node ID.
*/}}
{{- define "norikv.name" -}}
{{- $name := contains "norikv" .Release.Name | ternary .Release.Name (print .Release.Name "-norikv") -}}
{{- if gt (len $name) 38 -}}
{{- fail (printf "the name %s is longer than 38 characters; use a shorter release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{- define "norikv.host" -}}
{{ include "norikv.name" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "norikv.authSecret" -}}
{{ .Values.auth.existingSecret | default (print (include "norikv.name" .) "-auth") }}
{{- end -}}

{{- define "norikv.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print (include "norikv.name" .) "-tls") }}
{{- end -}}

{{- define "norikv.gossipReplicas" -}}
3
{{- end -}}

{{/* The labels that select all pods of the release. */}}
{{- define "norikv.selector" -}}
app.kubernetes.io/name: norikv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* The labels that select the pods of one component. The argument is (list $ COMPONENT). */}}
{{- define "norikv.componentSelector" -}}
{{ include "norikv.selector" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* The name, namespace and labels of an object. The argument is (list $ NAME_SUFFIX). */}}
{{- define "norikv.metadata" -}}
{{- $ := first . -}}
name: {{ include "norikv.name" $ }}{{ last . }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "norikv.selector" $ | nindent 2 }}
  app.kubernetes.io/managed-by: {{ $.Release.Service }}
  helm.sh/chart: {{ $.Chart.Name }}-{{ $.Chart.Version | replace "+" "_" }}
{{- end -}}

{{/*
Converts nested settings to a list of --set flags. Flags are used because the programs reject an
unknown flag, but ignore an unknown environment variable. The argument is (list KEY_PREFIX SETTINGS).
*/}}
{{- define "norikv.settingFlags" -}}
{{- $prefix := first . -}}
{{- range $key, $value := last . -}}
{{- if kindIs "map" $value -}}
{{- include "norikv.settingFlags" (list (print $prefix $key ".") $value) -}}
{{- else }}
{{- /* toJson prints large numbers without an exponent. */}}
- --set
- {{ print $prefix $key "=" (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The fields that all pods have in common. */}}
{{- define "norikv.podDefaults" -}}
enableServiceLinks: false
automountServiceAccountToken: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end -}}

{{/* The scheduling constraints in the values of one role. */}}
{{- define "norikv.nodeConstraints" -}}
nodeSelector: {{ toJson .nodeSelector }}
tolerations: {{ toJson .tolerations }}
{{- end -}}

{{/* The fields that all containers have in common. */}}
{{- define "norikv.containerDefaults" -}}
image: {{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/*
The volume with the secrets that one component needs. The argument is (list $ COMPONENT), where the
component is a role or "client".
*/}}
{{- define "norikv.secretsVolume" -}}
{{- $ := first . -}}
{{- $component := last . -}}
{{- $secured := not $.Values.plaintext -}}
- name: secrets
  projected:
    defaultMode: 0440
    sources:
      - secret:
          name: {{ include "norikv.authSecret" $ }}
          items:
            {{- if ne $component "client" }}
            - {key: cluster.secret, path: cluster.secret}
            {{- end }}
            {{- if and $secured (ne $component "client") }}
            - {key: metrics.token, path: metrics.token}
            {{- end }}
            {{- if has $component (list "gateway" "client") }}
            - {key: admin.token, path: admin.token}
            {{- end }}
      {{- if and $secured (has $component (list "gateway" "shardhost" "client")) }}
      - secret:
          name: {{ include "norikv.tlsSecret" $ }}
          items:
            - {key: ca.crt, path: ca.crt}
            {{- if eq $component "gateway" }}
            - {key: tls.crt, path: tls.crt}
            - {key: tls.key, path: tls.key}
            {{- end }}
      {{- end }}
      {{- if and (eq $component "admin") $.Values.backup.s3.url }}
      {{- with $.Values.backup.s3 }}
      {{- if .existingSecret }}
      - secret:
          name: {{ .existingSecret }}
          items:
            - {key: credentials, path: s3.credentials}
      {{- else }}
      - serviceAccountToken:
          audience: {{ empty .roleArn | ternary "pods.eks.amazonaws.com" "sts.amazonaws.com" }}
          path: s3.token
      {{- end }}
      {{- with .existingCaSecret }}
      - secret:
          name: {{ . }}
          items:
            - {key: ca.crt, path: s3-ca.crt}
      {{- end }}
      {{- end }}
      {{- end }}
      {{- if and (eq $component "admin") $.Values.backup.existingKeySecret }}
      - secret:
          name: {{ $.Values.backup.existingKeySecret }}
          items:
            - {key: keys, path: backup-keys}
      {{- end }}
{{- end -}}
