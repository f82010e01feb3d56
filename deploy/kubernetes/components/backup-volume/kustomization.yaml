# Stores backups on a persistent volume that is mounted by the admin pod.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [claim.yaml]
patches:
  - target: {kind: Deployment, name: norikv-admin}
    patch: |
      # The volume can be attached to only one machine, so the old pod must stop first.
      - {op: add, path: /spec/strategy, value: {type: Recreate}}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: NORIKV_BACKUP_TARGET, value: /var/lib/norikv-backups}
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: backups, mountPath: /var/lib/norikv-backups}
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: backups, persistentVolumeClaim: {claimName: norikv-backups}}
