#include "common/service/schema.h"

#include "common/service/version.h"

/* The release of each change, oldest first. */
static const uint32_t releases[] = {
    [NK_SCHEMA_METADATA_CHECKSUMS] = 0x000a00,      [NK_SCHEMA_COMMAND_VERSION_4] = 0x000b00,
    [NK_SCHEMA_KEYSPACE_USAGE] = NK_VERSION_0_13,   [NK_SCHEMA_LOCK_FENCES] = NK_VERSION_0_13,
    [NK_SCHEMA_KEYSPACE_RECORDS] = NK_VERSION_0_13, [NK_SCHEMA_ISSUERS] = NK_VERSION_0_13,
    [NK_SCHEMA_OLDER_BACKUPS] = NK_VERSION_0_13,    [NK_SCHEMA_DELETION_LIMITS] = NK_VERSION_0_13,
    [NK_SCHEMA_INLINE_VALUES] = NK_VERSION_0_13,
};

bool nk_schema_has(uint32_t cluster_version, enum nk_schema_change change)
{
    return cluster_version >= releases[change];
}
