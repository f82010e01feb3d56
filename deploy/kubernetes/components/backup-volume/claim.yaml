apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: norikv-backups
  labels: {app.kubernetes.io/name: norikv}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 200Gi}}
