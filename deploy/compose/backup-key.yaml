# An override for three-nodes.yaml that encrypts the backups. Set BACKUP_KEY_FILE to the absolute
# path of a key file that user 10001 owns. Store a copy of the file on another machine, because the
# backups cannot be restored without it.
x-admin: &admin
  environment: {NORIKV_BACKUP_KEY_FILE: /etc/norikv/backup-keys}
  volumes: ["${BACKUP_KEY_FILE:?set it to the path of the key file}:/etc/norikv/backup-keys:ro"]

services:
  admin0: *admin
  admin1: *admin
  admin2: *admin
