#pragma once

/* The changes of the disk and wire formats, and the release that introduced each of them.
 *
 * A change is migrated by raising the cluster version to its release. From then on, processes write
 * the new form. The reader of the earlier form is permanent, and ordinary writes and compactions
 * replace that form. See "Data of earlier releases" in services/shardhost/README.md. */

#include <stdint.h>

enum nk_schema_change {
    /* Metadata files have checksums for their pages. Earlier data is migrated through a backup. */
    NK_SCHEMA_METADATA_CHECKSUMS,

    /* Commands have version 4 (services/shardhost/engine/kv/FORMAT.md). */
    NK_SCHEMA_COMMAND_VERSION_4,

    /* Gateways send the usage of keyspaces to shardhosts. */
    NK_SCHEMA_KEYSPACE_USAGE,

    /* The put of a Lock or Campaign call has a fence. */
    NK_SCHEMA_LOCK_FENCES,

    /* Keyspaces have records in the user list, and instances in their shards. */
    NK_SCHEMA_KEYSPACE_RECORDS,

    /* The admin state records the backups beyond the newest 1,024. */
    NK_SCHEMA_OLDER_BACKUPS,

    /* A certificate user has issuers, and may have a common name. */
    NK_SCHEMA_ISSUERS,

    /* The commands of a keyspace may limit the disk space of their deletions. */
    NK_SCHEMA_DELETION_LIMITS,

    /* The heads of a keyspace may contain their values. */
    NK_SCHEMA_INLINE_VALUES,
};

/* Returns whether `change` applies at a cluster version, which it never does at an unknown one. */
bool nk_schema_has(uint32_t cluster_version, enum nk_schema_change change);
