#pragma once

/* Counts the client operations of each data shard, and samples their keys. The section "Load
 * reports" in README.md explains the design. All functions must be called on the event loop
 * thread. */

#include "services/shardhost/replica/replica.h"

/* A report covers the current window and the previous one. */
#define LOAD_WINDOW_US   (5 * NK_US_PER_SEC)

/* The number of keys in the sample of one window. */
#define LOAD_SAMPLE_KEYS ((size_t)512)

void load_open(struct host *host);
void load_close(struct host *host);

/* Counts the operations of a client's request to a data shard. The request need not be valid. Scans
 * are ignored, because their shards are known only after they have been decoded. */
void load_count_request(const struct request *request);

/* Counts one page of a scan for each of `shards`, which must be data shards. */
void load_count_scan(const struct request *request, const uint32_t *shards, size_t count);

/* Responds to SHARD_OP_LOAD_REPORT. */
void load_serve_report(struct host *host, struct caller caller,
                       const Norikv__Internal__V1__ShardRequest *request);

/* Returns the key of a packed single-key request, or an empty key if it has no valid key. The key
 * points into `message`. */
struct nk_bytes load_find_key(struct nk_bytes message);
