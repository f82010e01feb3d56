{{- /*
Rejects an upgrade or a rollback that would delete shardhosts that are still members of the cluster.

An upgrade runs the check only if it lowers the number of replicas, so that other upgrades can repair
a cluster that is down. A rollback always runs the check, because Helm does not render the templates
again when it rolls back.
*/ -}}
{{- $statefulSet := print (include "norikv.name" .) "-shardhost" -}}
{{- $replicas := int .Values.shardhost.replicas -}}
{{- /* An installation cannot ask the cluster for its members, so it looks for retained volumes. */ -}}
{{- $claim := printf "data-%s-%d" $statefulSet $replicas -}}
{{- if and .Release.IsInstall (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim) -}}
{{- fail (printf "the volume claim %s belongs to a cluster with more than %d shardhosts; set shardhost.replicas to its previous value, or delete the claim if its shardhost was decommissioned" $claim $replicas) -}}
{{- end -}}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace $statefulSet | dig "spec" "replicas" 0 -}}
{{- $events := gt (int $current) $replicas | ternary "pre-upgrade,pre-rollback" "pre-rollback" -}}
{{- $nodes := list -}}
{{- range until $replicas -}}
{{- $nodes = append $nodes (printf "%s-%d" $statefulSet .) -}}
{{- end -}}
{{- $arguments := list "placement" "plan" "--only-nodes" (join "," $nodes) -}}
{{ include "norikv.hookJob" (list . "scale-check" $events $arguments) }}
