#include "services/shardhost/replica/keyspace_usage.h"

#include "common/base/alloc.h"
#include "common/base/map.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/usage.pb-c.h"

#define COUNTER(name) ((size_t)NORIKV__INTERNAL__V1__USAGE_COUNTER__USAGE_COUNTER_##name)
#define RECENT_COUNT  COUNTER(READ_BYTES)

typedef Norikv__Internal__V1__UsageEntry usage_entry;

struct gateway_watches {
    uint64_t gateway;
    uint64_t count;
    uint64_t updated_us;
};

struct account {
    char name[NK_KEYSPACE_NAME_BYTES_MAX + 1];
    uint64_t instance;

    /* The account of another instance of the name, or NULL. */
    struct account *next;

    uint32_t epoch;
    uint64_t counters[COUNTER(END)];

    /* The time of the last change, and the increases in its window and in the previous one. */
    uint64_t updated_us;
    uint64_t current[RECENT_COUNT];
    uint64_t previous[RECENT_COUNT];

    /* An array of struct gateway_watches. */
    struct nk_buf watches;
};

struct keyspace_usage {
    /* Maps the names of keyspaces to lists of accounts. A list has several elements if a gateway
     * has sent counts for a keyspace after its deletion, or if this host has missed the
     * deletion. */
    struct nk_map accounts;

    /* The epochs have their own generator, so that they do not affect the host's decisions. */
    struct nk_prng prng;
    uint64_t opened_us;
    uint64_t sweep_us;
};

/* ---- Accounts ---- */

/* Frees an account, and returns the next one. */
static struct account *free_account(struct account *account)
{
    struct account *next = account->next;
    nk_buf_deinit(&account->watches);
    nk_free(account);
    return next;
}

static void free_accounts(struct account *first)
{
    while (first != NULL) {
        first = free_account(first);
    }
}

static uint64_t window_of(const struct keyspace_usage *usage, uint64_t time_us)
{
    return (time_us - usage->opened_us) / KEYSPACE_USAGE_WINDOW_US;
}

/* Returns the account of a keyspace, whose windows have been advanced to the current time. */
static struct account *touch_account(struct host *host, struct nk_bytes name, uint64_t instance)
{
    struct keyspace_usage *usage = host->keyspace_usage;
    uint64_t now_us = host_now_us(host);
    struct account *first = nk_map_get(&usage->accounts, name);
    struct account *account = first;
    while (account != NULL && account->instance != instance) {
        account = account->next;
    }
    if (account == NULL) {
        account = nk_alloc_zero(1, sizeof *account);
        account->instance = instance;
        account->next = first;
        memcpy(account->name, name.data, nk_min_size(name.size, NK_KEYSPACE_NAME_BYTES_MAX));
        account->epoch = (uint32_t)nk_prng_between(&usage->prng, 1, UINT32_MAX);
        account->updated_us = now_us;
        (void)nk_map_put(&usage->accounts, name, account);
    }
    uint64_t age = window_of(usage, now_us) - window_of(usage, account->updated_us);
    for (size_t i = 0; age > 0 && i < RECENT_COUNT; i++) {
        account->previous[i] = age == 1 ? account->current[i] : 0;
        account->current[i] = 0;
    }
    account->updated_us = now_us;
    return account;
}

static void add_counters(struct account *account, const uint64_t *counters, size_t count)
{
    for (size_t i = 0; i < nk_min_size(count, COUNTER(END)); i++) {
        account->counters[i] += counters[i];
        if (i < RECENT_COUNT) {
            account->current[i] += counters[i];
        }
    }
}

static bool is_current(const struct gateway_watches *watches, uint64_t now_us)
{
    return now_us < watches->updated_us + KEYSPACE_USAGE_WINDOW_US;
}

/* Replaces the number of a gateway's watches, and removes the outdated numbers. */
static void set_watches(struct account *account, struct gateway_watches latest)
{
    struct gateway_watches *items = (struct gateway_watches *)account->watches.data;
    size_t count = 0;
    for (size_t i = 0; i < account->watches.size / sizeof *items; i++) {
        if (items[i].gateway != latest.gateway && is_current(&items[i], latest.updated_us)) {
            items[count++] = items[i];
        }
    }
    account->watches.size = count * sizeof *items;
    if (latest.count > 0) {
        nk_buf_append(&account->watches, nk_bytes_of(&latest, sizeof latest));
    }
}

void keyspace_usage_add_time(struct host *host, struct nk_bytes name, uint64_t instance,
                             uint64_t duration_us)
{
    static_assert(COUNTER(TIME_US) == 0, "the time must be the first counter");
    add_counters(touch_account(host, name, instance), &duration_us, 1);
}

void keyspace_usage_forget(struct host *host, struct nk_bytes name)
{
    free_accounts(nk_map_remove(&host->keyspace_usage->accounts, name));
}

/* ---- Requests ---- */

void keyspace_usage_serve_update(struct host *host, struct caller caller,
                                 const Norikv__Internal__V1__ShardRequest *request)
{
    nk_arena_reset(&host->decode);
    const Norikv__Internal__V1__UsageUpdate *update =
        (const void *)nk_unpack(&norikv__internal__v1__usage_update__descriptor,
                                nk_bytes_of_binary(request->request), &host->decode);
    bool is_valid = update != NULL;
    for (size_t i = 0; is_valid && i < update->n_entries; i++) {
        is_valid = nk_cluster_node_id_valid(update->entries[i]->keyspace);
    }
    if (!is_valid) {
        replies_add(host->replies, caller, NK_INVALID, "malformed UsageUpdate", NULL);
        return;
    }
    for (size_t i = 0; i < update->n_entries; i++) {
        const usage_entry *entry = update->entries[i];
        struct account *account =
            touch_account(host, nk_bytes_of_string(entry->keyspace), entry->instance);
        add_counters(account, entry->counters, entry->n_counters);
        set_watches(account,
                    (struct gateway_watches){update->gateway, entry->watches, account->updated_us});
    }
    replies_add(host->replies, caller, NK_OK, NULL, NULL);
}

/* Returns the entry for an account, which is allocated in `arena` and borrows from the account. */
static usage_entry *report_account(const struct keyspace_usage *usage, struct account *account,
                                   uint64_t now_us, struct nk_arena *arena)
{
    usage_entry *entry = nk_arena_alloc(arena, sizeof *entry);
    norikv__internal__v1__usage_entry__init(entry);
    entry->keyspace = account->name;
    entry->instance = account->instance;
    entry->epoch = account->epoch;
    entry->counters = account->counters;
    entry->n_counters = COUNTER(END);
    while (entry->n_counters > 0 && entry->counters[entry->n_counters - 1] == 0) {
        entry->n_counters--;
    }
    uint64_t age = window_of(usage, now_us) - window_of(usage, account->updated_us);
    entry->recent = nk_arena_alloc(arena, sizeof account->current);
    for (; age <= 1 && entry->n_recent < RECENT_COUNT; entry->n_recent++) {
        size_t i = entry->n_recent;
        entry->recent[i] = account->current[i] + (age == 0 ? account->previous[i] : 0);
    }
    const struct gateway_watches *items = (const struct gateway_watches *)account->watches.data;
    for (size_t i = 0; i < account->watches.size / sizeof *items; i++) {
        entry->watches += is_current(&items[i], now_us) ? items[i].count : 0;
    }
    return entry;
}

/* Appends pointers to the entries for a list of accounts. */
static void report_accounts(const struct keyspace_usage *usage, struct account *first,
                            uint64_t now_us, struct nk_arena *arena, struct nk_buf *entries)
{
    for (struct account *account = first; account != NULL; account = account->next) {
        usage_entry *entry = report_account(usage, account, now_us, arena);
        nk_buf_append(entries, nk_bytes_of(&entry, sizeof(void *)));
    }
}

void keyspace_usage_serve_report(struct host *host, struct caller caller,
                                 const Norikv__Internal__V1__ShardRequest *request)
{
    nk_arena_reset(&host->decode);
    const Norikv__Internal__V1__UsageRequest *query =
        (const void *)nk_unpack(&norikv__internal__v1__usage_request__descriptor,
                                nk_bytes_of_binary(request->request), &host->decode);
    if (query == NULL) {
        replies_add(host->replies, caller, NK_INVALID, "malformed UsageRequest", NULL);
        return;
    }
    const struct keyspace_usage *usage = host->keyspace_usage;
    uint64_t now_us = host_now_us(host);
    uint64_t since_us =
        usage->opened_us + (nk_max_u64(window_of(usage, now_us), 1) - 1) * KEYSPACE_USAGE_WINDOW_US;
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 0);
    Norikv__Internal__V1__UsageReport report = NORIKV__INTERNAL__V1__USAGE_REPORT__INIT;
    report.window_ms = (uint32_t)((now_us - since_us) / NK_US_PER_MS);
    struct nk_buf entries = {0};
    if (query->keyspace[0] == '\0') {
        const struct nk_map_entry *item;
        for (size_t position = 0; (item = nk_map_next(&usage->accounts, &position)) != NULL;) {
            report_accounts(usage, item->value, now_us, &arena, &entries);
        }
    } else {
        report_accounts(usage, nk_map_get(&usage->accounts, nk_bytes_of_string(query->keyspace)),
                        now_us, &arena, &entries);
    }
    report.entries = (void *)entries.data;
    report.n_entries = entries.size / sizeof(void *);
    caller.response_bytes_max = NK_RESPONSE_BYTES_MAX;
    replies_add(host->replies, caller, NK_OK, NULL, &report.base);
    nk_buf_deinit(&entries);
    nk_arena_deinit(&arena);
}

/* ---- The module ---- */

/* Frees the idle accounts of a list, and returns the first remaining one, or NULL. */
static struct account *discard_idle_accounts(struct account *first, uint64_t now_us)
{
    for (struct account **link = &first; *link != NULL;) {
        if (now_us >= (*link)->updated_us + KEYSPACE_USAGE_IDLE_US) {
            *link = free_account(*link);
        } else {
            link = &(*link)->next;
        }
    }
    return first;
}

uint64_t keyspace_usage_tick(struct host *host)
{
    struct keyspace_usage *usage = host->keyspace_usage;
    if (host->tick_us >= usage->sweep_us) {
        usage->sweep_us = host->tick_us + KEYSPACE_USAGE_WINDOW_US;
        struct nk_map_entry *item;
        for (size_t position = 0; (item = nk_map_next(&usage->accounts, &position)) != NULL;) {
            item->value = discard_idle_accounts(item->value, host->tick_us);
            if (item->value == NULL) {
                (void)nk_map_remove(&usage->accounts, nk_bytes_of(item->key, item->key_size));
            }
        }
    }
    return UINT64_MAX;
}

void keyspace_usage_open(struct host *host)
{
    struct keyspace_usage *usage = nk_alloc_zero(1, sizeof *usage);
    nk_map_init(&usage->accounts);
    nk_prng_init(&usage->prng, host->env->random_seed);
    usage->opened_us = host_now_us(host);
    host->keyspace_usage = usage;
}

void keyspace_usage_close(struct host *host)
{
    struct keyspace_usage *usage = host->keyspace_usage;
    const struct nk_map_entry *item;
    for (size_t position = 0; (item = nk_map_next(&usage->accounts, &position)) != NULL;) {
        free_accounts(item->value);
    }
    nk_map_deinit(&usage->accounts);
    nk_free(usage);
    host->keyspace_usage = NULL;
}
