{{- $name := include "norikv.name" . }}
{{- $namespace := .Release.Namespace }}
{{- /* In a gateway pod, norikvctl connects to the loopback address. */}}
{{- $names := list $name (print $name "." $namespace) (include "norikv.host" .) "localhost" }}
{{- $names = concat (append $names (print (include "norikv.host" .) ".cluster.local")) .Values.tls.extraNames }}
{{- $addresses := prepend .Values.tls.extraAddresses "127.0.0.1" }}
{{- if .Values.tls.certManager.enabled }}
{{- $_ := required "tls.certManager.issuerRef.name is required" .Values.tls.certManager.issuerRef.name }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "norikv.metadata" (list . "") | nindent 2 }}
spec:
  secretName: {{ include "norikv.tlsSecret" . }}
  issuerRef: {{ toJson .Values.tls.certManager.issuerRef }}
  dnsNames: {{ toJson $names }}
  ipAddresses: {{ toJson $addresses }}
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, server auth]
{{- else if not (or .Values.plaintext .Values.tls.existingSecret) }}
{{- $ca := dict }}
{{- with lookup "v1" "Secret" $namespace (print $name "-ca") }}
{{- $ca = buildCustomCert (get .data "tls.crt") (get .data "tls.key") }}
{{- else }}
{{- $ca = genCA (print $name " authority") 3650 }}
{{- end }}
{{- /* The certificate is reissued only if its authority or its names have changed. */}}
{{- $digest := list $ca.Cert $names $addresses | toJson | sha256sum }}
{{- $current := lookup "v1" "Secret" $namespace (include "norikv.tlsSecret" .) }}
{{- $data := get $current "data" }}
{{- if ne $digest (dig "metadata" "annotations" "checksum/certificate" "" $current) }}
{{- $certificate := genSignedCert $name $addresses $names 3650 $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $certificate.Cert) "tls.key" (b64enc $certificate.Key) }}
{{- end }}
# No pod mounts this Secret. The chart uses it to issue certificates that clients already trust.
apiVersion: v1
kind: Secret
metadata:
  {{- include "norikv.metadata" (list . "-ca") | nindent 2 }}
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "norikv.metadata" (list . "-tls") | nindent 2 }}
  annotations: {checksum/certificate: {{ quote $digest }}}
type: kubernetes.io/tls
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
