#pragma once

/* Decodes and validates the requests of keyspace.proto. */

#include "common/base/arena.h"
#include "common/base/limits.h"

#include "messages.h"

/* The maximum number of leases in a command that revokes expired leases. */
#define KEYSPACE_EXPIRED_LEASES_MAX ((size_t)1024)

/* The maximum number of keys, and of leases, in a chunk. A packed chunk exceeds the size of one key
 * and its value by less than KEYSPACE_CHUNK_BYTES. */
#define KEYSPACE_CHUNK_RECORDS_MAX  ((size_t)512)
#define KEYSPACE_CHUNK_BYTES        ((size_t)(192 * NK_KIB))

/* Decodes a KeyspaceWrite into the arena. Returns NULL if it is malformed. */
const write_message *keyspace_request_decode(struct nk_bytes packed, struct nk_arena *arena);

/* Returns whether a request satisfies the rules of keyspace.proto. It must be an import exactly if
 * `in_restore` is set. */
bool keyspace_request_is_valid(const write_message *request, size_t packed_size, bool in_restore);

/* Returns whether a KeyspaceRead satisfies those rules. */
bool keyspace_read_is_valid(const read_message *request, size_t packed_size);
