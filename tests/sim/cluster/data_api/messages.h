#pragma once

/* Builds and decodes the messages of kv.proto. Every result is allocated in api->arena, borrows its
 * arguments, and is valid until the end of the current event. */

#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "tests/sim/cluster/data_api/scenario.h"

static inline ProtobufCBinaryData field_of_bytes(struct nk_bytes bytes)
{
    return (ProtobufCBinaryData){bytes.size, (uint8_t *)(uintptr_t)bytes.data};
}

/* Returns {0, 0} if `version` is NULL. */
struct history_version version_of_message(const Norikv__V1__Version *version);
Norikv__V1__Version *message_version(struct data_api *api, struct history_version version);

/* Returns a formatted string of up to 63 bytes. */
__attribute__((format(printf, 2, 3))) char *message_text(struct data_api *api, const char *format,
                                                         ...);

/* Returns an idempotency key that no request has used yet. */
char *message_idempotency_key(struct data_api *api);

/* Returns one of the consistency levels that must reflect every acknowledged write. */
char *message_consistency(struct data_api *api);

Norikv__V1__Op *message_get(struct data_api *api, struct nk_bytes key);
Norikv__V1__Op *message_put(struct data_api *api, struct nk_bytes key, struct nk_bytes value);
Norikv__V1__Op *message_delete(struct data_api *api, struct nk_bytes key);
Norikv__V1__Op *message_increment(struct data_api *api, struct nk_bytes key, int64_t delta);
Norikv__V1__Op *message_touch(struct data_api *api, struct nk_bytes key, uint64_t ttl_ms);
Norikv__V1__Op *message_check(struct data_api *api, struct nk_bytes key,
                              struct history_version expected);

/* Decodes a response and invalidates all earlier results of this module. Fails the run and returns
 * NULL if the response is malformed. */
const void *message_unpack(struct data_api *api, const ProtobufCMessageDescriptor *type,
                           struct nk_bytes packed);

/* Returns the error that the status of an operation in a Batch stands for, or NK_INVALID if
 * the status is unexpected. Errors with the same code and guarantees are not distinguished. */
enum nk_err message_result_error(const Norikv__V1__OpResult *result);
