#pragma once

/* Serves gets, and the probes that check whether a shard is available. */

#include "proto/norikv/v1/kv.pb-c.h"
#include "services/shardhost/replica/replica.h"

/* Executes a get or a probe. The response may be sent after the function returns. */
void get_serve(const struct request *get);

/* A GetResponse and the storage for the fields that it points to. It must not be moved. */
struct get_response {
    Norikv__V1__GetResponse message;
    Norikv__V1__Version version;
    Norikv__V1__GetResponse__MetaEntry ttl_entry;
    Norikv__V1__GetResponse__MetaEntry *meta;
    char ttl_text[24];
};

/* Builds the response for a value, or for a missing key if `version` is NULL. `value` is borrowed.
 * `ttl_ms` is the remaining lifetime of the value, or 0 if the value does not expire. */
void get_response_init(struct get_response *response, const struct lsm_sequence *version,
                       struct nk_bytes value, uint64_t ttl_ms);
