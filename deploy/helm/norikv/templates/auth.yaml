{{- if not .Values.auth.existingSecret }}
{{- /* An upgrade must keep the values, because pods with different secrets cannot communicate. */}}
{{- $current := lookup "v1" "Secret" .Release.Namespace (include "norikv.authSecret" .) | dig "data" dict }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "norikv.metadata" (list . "-auth") | nindent 2 }}
data:
  {{- range list "cluster.secret" "admin.token" "metrics.token" }}
  {{ . }}: {{ get $current . | default (randBytes 32 | sha256sum | b64enc) }}
  {{- end }}
{{- end }}
