#include "services/gateway/watch/usage.h"

#include "common/base/alloc.h"

static struct nk_bytes connection_key(const struct gateway_watch *watch)
{
    return nk_bytes_of(&watch->caller.address, sizeof watch->caller.address);
}

static struct nk_bytes host_key(const struct gateway_watch *watch)
{
    return nk_bytes_of(watch->caller.address.ip, sizeof watch->caller.address.ip);
}

static struct usage_account *acquire_account(struct usage_table *table, struct nk_bytes key)
{
    struct usage_account *account = nk_map_get(&table->accounts, key);
    if (account == NULL) {
        account = nk_alloc_zero(1, sizeof *account);
        nk_list_init(&account->awaiting_scan_slot);
        (void)nk_map_put(&table->accounts, key, account);
    }
    account->watch_count++;
    return account;
}

static void release_account(struct usage_table *table, struct nk_bytes key)
{
    struct usage_account *account = nk_map_get(&table->accounts, key);
    if (--account->watch_count == 0) {
        nk_free(nk_map_remove(&table->accounts, key));
    }
}

static void set_usage_bytes(struct usage_table *table, struct watch_usage *usage, int64_t bytes)
{
    usage->connection->bytes += bytes - usage->bytes;
    usage->host->bytes += bytes - usage->bytes;
    nk_shares_add(&table->shares, usage->watch->caller.user, (size_t)bytes);
    nk_shares_remove(&table->shares, usage->watch->caller.user, (size_t)usage->bytes);
    usage->bytes = bytes;
    if (bytes == 0) {
        nk_list_remove(&usage->link);
    } else if (!nk_list_linked(&usage->link)) {
        nk_list_append(&table->charged, &usage->link);
    }
}

void usage_init(struct usage_table *table)
{
    nk_map_init(&table->accounts);
    nk_shares_init(&table->shares, NK_SHARE_BYTES);
    nk_list_init(&table->charged);
}

void usage_deinit(struct usage_table *table)
{
    nk_map_deinit(&table->accounts);
    nk_shares_deinit(&table->shares);
}

void usage_add(struct usage_table *table, struct watch_usage *usage,
               const struct gateway_watch *watch)
{
    *usage = (struct watch_usage){.watch = watch};
    usage->connection = acquire_account(table, connection_key(watch));
    usage->host = acquire_account(table, host_key(watch));
    nk_list_init(&usage->link);
}

void usage_remove(struct usage_table *table, struct watch_usage *usage)
{
    set_usage_bytes(table, usage, 0);
    release_account(table, connection_key(usage->watch));
    release_account(table, host_key(usage->watch));
}

void usage_update(struct usage_table *table, struct watch_usage *usage)
{
    set_usage_bytes(table, usage, atomic_load(&usage->watch->backlog_bytes));
}
