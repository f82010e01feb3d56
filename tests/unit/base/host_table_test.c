#include "common/base/host_table.h"

#include <criterion/criterion.h>
#include <signal.h>

TestSuite(base_host_table, .timeout = 5);

struct record {
    struct nk_host host;
    size_t bytes;
};

static const struct nk_endpoint first = {.ip = {[15] = 1}, .port = 1000};
static const struct nk_endpoint first_other_port = {.ip = {[15] = 1}, .port = 2000};
static const struct nk_endpoint second = {.ip = {[15] = 2}, .port = 1000};

Test(base_host_table, counts_by_ip_address_and_ignores_the_port)
{
    struct nk_host_table table;
    nk_host_table_init(&table, sizeof(struct record));
    struct record *record = nk_host_table_acquire(&table, &first);
    cr_expect_eq(nk_host_table_acquire(&table, &first_other_port), record);
    cr_expect_eq(record->host.count, 2);
    cr_expect_eq(nk_host_table_count(&table, &second), 0);
    cr_expect_neq(nk_host_table_acquire(&table, &second), record);
    cr_expect_eq(nk_host_table_count(&table, &second), 1);
    nk_host_table_deinit(&table);
}

Test(base_host_table, frees_the_record_with_the_last_release)
{
    struct nk_host_table table;
    nk_host_table_init(&table, sizeof(struct record));
    struct record *record = nk_host_table_acquire(&table, &first);
    record->bytes = 7;
    (void)nk_host_table_acquire(&table, &first);
    nk_host_table_release(&table, &first);
    cr_expect_eq(record->bytes, 7);
    nk_host_table_release(&table, &first);
    cr_expect_eq(table.by_ip.count, 0);
    record = nk_host_table_acquire(&table, &first);
    cr_expect_eq(record->bytes, 0);
    nk_host_table_deinit(&table);
}

Test(base_host_table, aborts_on_release_of_an_unknown_host, .signal = SIGABRT)
{
    struct nk_host_table table;
    nk_host_table_init(&table, sizeof(struct nk_host));
    nk_host_table_release(&table, &first);
}
