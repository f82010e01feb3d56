#pragma once

/* Decodes and validates the requests of keyspace.proto. */

#include "common/base/arena.h"
#include "common/base/limits.h"

#include "messages.h"

/* A packed chunk exceeds the size of one key and its value by less than this. */
#define KEYSPACE_CHUNK_BYTES ((size_t)(192 * NK_KIB))

/* Decodes a KeyspaceWrite into the arena. Returns NULL if it is malformed. */
const write_message *keyspace_request_decode(struct nk_bytes packed, struct nk_arena *arena);

/* Returns whether a request satisfies the rules of keyspace.proto. `in_restore` is set if the
 * request is part of a RestoreCommand. */
bool keyspace_request_is_valid(const write_message *request, size_t packed_size, bool in_restore);

/* Returns whether a KeyspaceRead satisfies those rules. */
bool keyspace_read_is_valid(const read_message *request, size_t packed_size);
