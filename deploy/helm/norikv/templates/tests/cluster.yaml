{{- $key := "norikv-helm-test" -}}
# Writes, reads and deletes a key through the Service, and checks that the cluster is healthy. The
# steps are init containers, because the image has no shell.
#
# The timeout of the first step exceeds the 30 seconds for which DNS may report the Service as missing
# if a release with the same name has just been uninstalled.
apiVersion: v1
kind: Pod
metadata:
  {{- include "norikv.metadata" (list . "-test") | nindent 2 }}
    app.kubernetes.io/component: client
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  {{- include "norikv.clientPod" . | nindent 2 }}
  initContainers:
    {{- include "norikv.clientContainer" (list . "put" (list "put" "--timeout" "45s" "--ttl" "1h" $key "ok")) | nindent 4 }}
    {{- include "norikv.clientContainer" (list . "get" (list "get" $key)) | nindent 4 }}
    {{- include "norikv.clientContainer" (list . "delete" (list "delete" $key)) | nindent 4 }}
  containers:
    {{- include "norikv.clientContainer" (list . "status" (list "status")) | nindent 4 }}
