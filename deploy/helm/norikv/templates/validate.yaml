{{- /* Rejects the combinations of values that values.schema.json cannot explain well. */ -}}
{{- with .Values -}}
{{- if and .tls.existingSecret .tls.certManager.enabled -}}
{{- fail "tls.existingSecret and tls.certManager.enabled are mutually exclusive" -}}
{{- end -}}
{{- if and .plaintext (or .tls.existingSecret .tls.certManager.enabled) -}}
{{- fail "plaintext disables TLS; unset tls.existingSecret and tls.certManager.enabled" -}}
{{- end -}}
{{- range $section := list "auth" "tls" -}}
{{- $generated := print (include "norikv.name" $) "-" $section -}}
{{- if eq (get $.Values $section).existingSecret $generated -}}
{{- $secret := lookup "v1" "Secret" $.Release.Namespace $generated -}}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $secret) $.Release.Name -}}
{{- fail (printf "%s.existingSecret names the generated Secret %s, which Helm would delete; copy the Secret to another name" $section $generated) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- /* values.yaml sets these settings for one role, which would hide a global value. */ -}}
{{- range $role, $names := dict "gateway" (list "server.stop_delay_ms" "limits.connection_age_ms") -}}
{{- range $name := $names -}}
{{- $path := splitList "." $name -}}
{{- $global := dig (first $path) (last $path) nil $.Values.settings | toJson -}}
{{- $own := dig "settings" (first $path) (last $path) nil (get $.Values $role) | toJson -}}
{{- if and (ne $global "null") (ne $own "null") (ne $global $own) -}}
{{- fail (printf "settings.%s would be overridden by %s.settings.%s, which is %s; set the value under %s.settings instead" $name $role $name $own $role) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if and .backup.volume.enabled .backup.s3.url -}}
{{- fail "backup.volume.enabled and backup.s3.url are mutually exclusive" -}}
{{- end -}}
{{- $s3Sources := list .backup.s3.existingSecret .backup.s3.roleArn .backup.s3.containerCredentialsUrl -}}
{{- if and .backup.s3.url (ne (len (compact $s3Sources)) 1) -}}
{{- fail "backup.s3.url requires backup.s3.existingSecret, backup.s3.roleArn or backup.s3.containerCredentialsUrl, and only one of them" -}}
{{- end -}}
{{- if and .backup.schedule (not (or .backup.volume.enabled .backup.s3.url)) -}}
{{- fail "backup.schedule requires backup.volume.enabled or backup.s3.url" -}}
{{- end -}}
{{- if and .zones.enabled (semverCompare "<1.34.0-0" $.Capabilities.KubeVersion.Version) -}}
{{- fail "zones.enabled requires Kubernetes 1.35, or 1.34 with PodTopologyLabelsAdmission" -}}
{{- end -}}
{{- end -}}
