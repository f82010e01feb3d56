#pragma once

/* Counts connections or streams by the IP address of the client, so that a server can limit the
 * share of each host. A host has a record only while its count is positive. Not thread-safe. */

#include "common/base/endpoint.h"
#include "common/base/map.h"

/* A host's record. To store more data for each host, make this the first member of a larger
 * struct. */
struct nk_host {
    size_t count;
};

struct nk_host_table {
    struct nk_map by_ip;
    size_t record_bytes;
};

/* Initializes an empty table. `record_bytes` is the size of the struct that starts with nk_host. */
void nk_host_table_init(struct nk_host_table *table, size_t record_bytes);

/* Frees the table and any remaining records. */
void nk_host_table_deinit(struct nk_host_table *table);

/* Increments the count of the peer's host and returns its record, which is valid until the count
 * returns to zero. The caller's fields of a new record are zeroed. */
void *nk_host_table_acquire(struct nk_host_table *table, const struct nk_endpoint *peer);

/* Decrements the count of the peer's host, which must be positive, and frees the record at zero. */
void nk_host_table_release(struct nk_host_table *table, const struct nk_endpoint *peer);

/* Returns the count of the peer's host, or 0 if the host has no record. */
size_t nk_host_table_count(const struct nk_host_table *table, const struct nk_endpoint *peer);
