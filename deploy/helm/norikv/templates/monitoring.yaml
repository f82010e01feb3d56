{{- define "norikv.scrapeCredentials" }}
      {{- if not .Values.plaintext }}
      authorization:
        credentials: {name: {{ include "norikv.authSecret" . }}, key: metrics.token}
      tlsConfig:
        ca: {secret: {name: {{ include "norikv.tlsSecret" . }}, key: ca.crt}}
        serverName: {{ include "norikv.host" . }}
      {{- end }}
{{- end }}
{{- with .Values.monitoring }}
{{- if .serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "norikv.metadata" (list $ "") | nindent 2 }}
    {{- with .serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "norikv.componentSelector" (list $ "pods") | nindent 6 }}
  # The alert rules expect job="norikv".
  jobLabel: app.kubernetes.io/name
  endpoints:
    - port: http
      path: /metrics
      # The labels node_id and role have the same meaning in targets and in metrics.
      honorLabels: true
      {{- include "norikv.scrapeCredentials" $ }}
      relabelings:
        {{- if not $.Values.plaintext }}
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          regex: gateway
          targetLabel: __scheme__
          replacement: https
        {{- end }}
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: node_id
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          targetLabel: role
    - port: http
      path: /metrics/keyspaces
      scheme: {{ ternary "http" "https" $.Values.plaintext }}
      # The dashboard's queries have the same interval.
      interval: 30s
      honorLabels: true
      {{- include "norikv.scrapeCredentials" $ }}
      # Every gateway returns all keyspaces. These rules give all pods the address of the Service and
      # the same labels, so that Prometheus merges them into one target.
      relabelings:
        - {targetLabel: __address__, replacement: "{{ include "norikv.host" $ }}:8080"}
        - {targetLabel: job, replacement: norikv-keyspaces}
        - {action: labeldrop, regex: pod|container}
{{- end }}
{{- if .alerts.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "norikv.metadata" (list $ "") | nindent 2 }}
    {{- with .alerts.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- $.Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
{{- if .dashboards.enabled }}
{{- $datasource := printf `"type": "prometheus", "uid": %s` (toJson .dashboards.datasourceUid) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "norikv.metadata" (list $ "-dashboards") | nindent 2 }}
    {{- with .dashboards.labels }}{{ toYaml . | nindent 4 }}{{ end }}
data:
  {{- range $path, $_ := $.Files.Glob "files/dashboards/*.json" }}
  norikv-{{ base $path }}: |
    {{- $.Files.Get $path | replace `"type": "prometheus", "uid": "norikv"` $datasource | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
