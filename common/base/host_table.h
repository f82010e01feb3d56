#pragma once

/* Counts connections or streams per client IP address, so that a server can enforce per-host
 * limits. A host's record exists only while its count is positive. Not thread-safe. */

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

/* Increments the count for the peer's host and returns the host's record, which is valid until the
 * count drops to zero. A new record is zero-initialized, including any fields that the caller
 * added. */
void *nk_host_table_acquire(struct nk_host_table *table, const struct nk_endpoint *peer);

/* Decrements the count of the peer's host, which must be positive, and frees the record at zero. */
void nk_host_table_release(struct nk_host_table *table, const struct nk_endpoint *peer);

/* Returns the record of the peer's host, or NULL. */
void *nk_host_table_find(const struct nk_host_table *table, const struct nk_endpoint *peer);

/* Returns the count of the peer's host, or 0 if the host has no record. */
size_t nk_host_table_count(const struct nk_host_table *table, const struct nk_endpoint *peer);
