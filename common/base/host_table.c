#include "common/base/host_table.h"

#include "common/base/alloc.h"

static struct nk_bytes ip_key(const struct nk_endpoint *peer)
{
    return nk_bytes_of(peer->ip, sizeof peer->ip);
}

void nk_host_table_init(struct nk_host_table *table, size_t record_bytes)
{
    NK_ASSERT(record_bytes >= sizeof(struct nk_host));
    nk_map_init(&table->by_ip);
    table->record_bytes = record_bytes;
}

void nk_host_table_deinit(struct nk_host_table *table)
{
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&table->by_ip, &position)) != NULL) {
        nk_free(entry->value);
    }
    nk_map_deinit(&table->by_ip);
}

void *nk_host_table_acquire(struct nk_host_table *table, const struct nk_endpoint *peer)
{
    struct nk_host *host = nk_map_get(&table->by_ip, ip_key(peer));
    if (host == NULL) {
        host = nk_alloc_zero(1, table->record_bytes);
        (void)nk_map_put(&table->by_ip, ip_key(peer), host);
    }
    host->count++;
    return host;
}

void nk_host_table_release(struct nk_host_table *table, const struct nk_endpoint *peer)
{
    struct nk_host *host = nk_map_get(&table->by_ip, ip_key(peer));
    NK_ASSERT(host != NULL);
    if (--host->count == 0) {
        nk_free(nk_map_remove(&table->by_ip, ip_key(peer)));
    }
}

void *nk_host_table_find(const struct nk_host_table *table, const struct nk_endpoint *peer)
{
    return nk_map_get(&table->by_ip, ip_key(peer));
}

size_t nk_host_table_count(const struct nk_host_table *table, const struct nk_endpoint *peer)
{
    const struct nk_host *host = nk_host_table_find(table, peer);
    return host != NULL ? host->count : 0;
}
