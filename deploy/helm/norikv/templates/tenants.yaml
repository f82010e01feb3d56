{{- with .Values.tenants }}
{{- if or .keyspaces .users }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "norikv.metadata" (list $ "-tenants") | nindent 2 }}
data:
  tenants.yaml: {{ pick . "keyspaces" "users" | toJson | quote }}
---
{{- /* The timeout allows for a cluster that is still starting. A rollback changes no tenant. */}}
{{- $arguments := list "apply" "/etc/norikv/tenants/tenants.yaml" "--timeout" "4m" }}
{{ include "norikv.hookJob" (list $ "tenants" "post-install,post-upgrade" $arguments) }}
{{- end }}
{{- end }}
