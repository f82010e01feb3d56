#include "services/gateway/auth/user_table.h"

#include <stdatomic.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/table_hash.h"
#include "common/registry/user_list.h"
#include "common/registry/users.h"
#include "common/service/copy_string.h"
#include "common/service/mutex.h"
#include "proto/frame.h"
#include "services/gateway/auth/issuers.h"

/* The indexes have a fixed size, so that no update has to rehash them. */
constexpr size_t BUCKET_COUNT = 16384;
static_assert(BUCKET_COUNT >= NK_USERS_MAX, "the chains of a full list must be short");

typedef Norikv__Internal__V1__UserList user_list;

/* An element of a chained hash table. */
struct node {
    struct node *next;
    uint64_t hash;
};

struct user_entry {
    struct node node;
    struct gateway_user_page *page;

    /* A hash that changes with every field of the User message, and with `is_unconfirmed`. */
    uint64_t fingerprint;

    /* The hash of gateway_user_keyspace(&user). */
    uint64_t keyspace_hash;
    struct gateway_user user;
};

struct keyspace_entry {
    struct node node;
    char name[NK_KEYSPACE_NAME_BYTES_MAX + 1];
    struct gateway_keyspace keyspace;
};

/* The decoded form of the head or of a page. Only the links of its nodes ever change. */
struct gateway_user_page {
    /* One reference for each gateway_user_ref, plus one while the table has the page. */
    _Atomic size_t ref_count;

    /* Holds the entries and the grants. */
    struct nk_arena arena;
    struct user_entry *users;
    size_t user_count;
    struct keyspace_entry *keyspaces;
    size_t keyspace_count;
    struct gateway_issuers issuers;
    struct gateway_pending_users pending;
};

/* The state that does not belong to a credential or a keyspace. */
struct rules {
    /* Belongs to the head, and is in no index. NULL before the first update. */
    const struct user_entry *anonymous;
    bool has_had_certificates;
    bool has_records;

    /* Unless this is set, a user without issuers matches by name alone. The list decides instead of
     * the cluster version, which a gateway may learn before it has loaded the last bound user. */
    bool requires_issuers;
};

struct gateway_user_table {
    /* Only the updating thread uses these fields. `pages` is indexed by stamp. */
    enum gateway_anonymous_access access;
    struct gateway_user_page *head;
    struct nk_map pages;
    struct nk_trust *trust;
    struct gateway_pending_users pending;

    /* The lock protects the remaining fields and the links of all nodes. The updating thread reads
     * them without it. */
    struct nk_mutex lock;
    struct rules rules;
    struct node *users[BUCKET_COUNT];
    struct node *keyspaces[BUCKET_COUNT];
};

/* ---- Indexes ---- */

static void link_node(struct node *buckets[static BUCKET_COUNT], struct node *node)
{
    node->next = buckets[node->hash % BUCKET_COUNT];
    buckets[node->hash % BUCKET_COUNT] = node;
}

static void unlink_node(struct node *buckets[static BUCKET_COUNT], const struct node *node)
{
    struct node **link = &buckets[node->hash % BUCKET_COUNT];
    while (*link != node) {
        link = &(*link)->next;
    }
    *link = node->next;
}

static void link_page(struct gateway_user_table *table, struct gateway_user_page *page)
{
    for (size_t i = 0; i < page->user_count; i++) {
        link_node(table->users, &page->users[i].node);
    }
    for (size_t i = 0; i < page->keyspace_count; i++) {
        link_node(table->keyspaces, &page->keyspaces[i].node);
    }
}

static void unlink_page(struct gateway_user_table *table, const struct gateway_user_page *page)
{
    for (size_t i = 0; i < page->user_count; i++) {
        unlink_node(table->users, &page->users[i].node);
    }
    for (size_t i = 0; i < page->keyspace_count; i++) {
        unlink_node(table->keyspaces, &page->keyspaces[i].node);
    }
}

static uint64_t hash_name(const char *name)
{
    return nk_table_hash(nk_bytes_of_string(name));
}

/* A credential is a SHA-256 hash, so any part of it can select the bucket. */
static const struct user_entry *find_user_entry(const struct gateway_user_table *table,
                                                const uint8_t credential[NK_TOKEN_HASH_BYTES])
{
    for (struct node *node = table->users[nk_get_u64(credential) % BUCKET_COUNT]; node != NULL;
         node = node->next) {
        const struct user_entry *entry = NK_CONTAINER_OF(node, struct user_entry, node);
        if (memcmp(entry->user.credential, credential, NK_TOKEN_HASH_BYTES) == 0) {
            return entry;
        }
    }
    return NULL;
}

static bool find_keyspace(const struct gateway_user_table *table, const char *name, uint64_t hash,
                          struct gateway_keyspace *out_keyspace)
{
    for (struct node *node = table->keyspaces[hash % BUCKET_COUNT]; node != NULL;
         node = node->next) {
        const struct keyspace_entry *entry = NK_CONTAINER_OF(node, struct keyspace_entry, node);
        if (node->hash == hash && strcmp(entry->name, name) == 0) {
            *out_keyspace = entry->keyspace;
            return true;
        }
    }
    bool is_default = strcmp(name, NK_DEFAULT_KEYSPACE) == 0;
    if (is_default) {
        *out_keyspace = (struct gateway_keyspace){0};
    }
    return is_default;
}

/* ---- Pages ---- */

static void release_page(struct gateway_user_page *page)
{
    if (page != NULL && atomic_fetch_sub_explicit(&page->ref_count, 1, memory_order_acq_rel) == 1) {
        nk_arena_deinit(&page->arena);
        nk_free(page);
    }
}

static struct user_entry entry_of(struct gateway_user_page *page, const struct gateway_user *user,
                                  const Norikv__V1__User *message)
{
    struct nk_buf packed = {0};
    nk_pack(&message->base, &packed);
    struct user_entry entry = {.node.hash = nk_get_u64(user->credential),
                               .page = page,
                               .fingerprint =
                                   nk_table_hash(nk_buf_bytes(&packed)) ^ user->is_unconfirmed,
                               .keyspace_hash = hash_name(gateway_user_keyspace(user)),
                               .user = *user};
    nk_buf_deinit(&packed);
    return entry;
}

/* Adds an entry for each issuer. The credential of `entry` is the hash of the common name. */
static void add_certificate_user(struct gateway_user_page *page, struct user_entry entry,
                                 const Norikv__V1__User *message)
{
    struct gateway_certificate_credentials credentials =
        gateway_credentials_of_user(message, entry.user.credential);
    for (size_t i = 0; i < credentials.count; i++) {
        memcpy(entry.user.credential, credentials.items[i], NK_TOKEN_HASH_BYTES);
        entry.node.hash = nk_get_u64(entry.user.credential);
        page->users[page->user_count++] = entry;
    }
}

static void add_users(struct gateway_user_page *page, const user_list *list)
{
    size_t capacity = list->n_users;
    for (size_t i = 0; i < list->n_users; i++) {
        capacity +=
            list->users[i]->n_previous_tokens + nk_max_size(list->users[i]->n_issuers, 1) - 1;
    }
    page->users = nk_arena_alloc(&page->arena, capacity * sizeof *page->users);
    for (size_t i = 0; i < list->n_users; i++) {
        const Norikv__V1__User *message = list->users[i];
        struct gateway_user user;
        if (!gateway_user_init(&user, message, &page->arena)) {
            continue;
        }
        user.is_unconfirmed = nk_user_list_is_unconfirmed(list, message);
        page->pending.unconfirmed += user.is_unconfirmed;
        page->pending.unbound += nk_user_is_unbound(message);
        struct user_entry entry = entry_of(page, &user, message);
        if (message->certificate) {
            add_certificate_user(page, entry, message);
        } else {
            page->users[page->user_count++] = entry;
        }
        for (size_t k = 0; k < message->n_previous_tokens; k++) {
            if (gateway_user_use_previous_token(&entry.user, message->previous_tokens[k])) {
                entry.node.hash = nk_get_u64(entry.user.credential);
                page->users[page->user_count++] = entry;
            }
        }
    }
}

/* Returns the new entry, or NULL if the name is invalid. */
static struct keyspace_entry *add_keyspace(struct gateway_user_page *page, const char *name,
                                           struct gateway_keyspace keyspace)
{
    if (name[0] == '\0' || strlen(name) > NK_KEYSPACE_NAME_BYTES_MAX) {
        return NULL;
    }
    struct keyspace_entry *entry = &page->keyspaces[page->keyspace_count++];
    *entry = (struct keyspace_entry){.node.hash = hash_name(name), .keyspace = keyspace};
    nk_copy_string(entry->name, sizeof entry->name, name);
    return entry;
}

static void add_records(struct gateway_user_page *page, const user_list *list)
{
    page->keyspaces = nk_arena_alloc(&page->arena, list->n_keyspaces * sizeof *page->keyspaces);
    for (size_t i = 0; i < list->n_keyspaces; i++) {
        const Norikv__Internal__V1__KeyspaceRecord *record = list->keyspaces[i];
        (void)add_keyspace(
            page, record->name,
            (struct gateway_keyspace){.id = record->id, .quota_bytes = record->quota_bytes});
    }
}

/* Adds each keyspace that a user names, with the smallest quota that any of its users has. */
static void derive_records(struct gateway_user_page *page, const user_list *list)
{
    page->keyspaces = nk_arena_alloc(&page->arena, list->n_users * sizeof *page->keyspaces);
    struct nk_map added;
    nk_map_init(&added);
    for (size_t i = 0; i < list->n_users; i++) {
        const Norikv__V1__KeyspaceAccess *access = list->users[i]->keyspace;
        if (access == NULL) {
            continue;
        }
        struct keyspace_entry *entry = nk_map_get(&added, nk_bytes_of_string(access->name));
        entry =
            entry != NULL ? entry : add_keyspace(page, access->name, (struct gateway_keyspace){0});
        if (entry == NULL) {
            continue;
        }
        (void)nk_map_put(&added, nk_bytes_of_string(access->name), entry);
        uint64_t *quota_bytes = &entry->keyspace.quota_bytes;
        if (access->quota_bytes != 0 && (*quota_bytes == 0 || access->quota_bytes < *quota_bytes)) {
            *quota_bytes = access->quota_bytes;
        }
    }
    nk_map_deinit(&added);
}

static struct gateway_user_page *build_page(const user_list *list, bool has_records)
{
    struct gateway_user_page *page = nk_alloc_zero(1, sizeof *page);
    atomic_init(&page->ref_count, 1);
    nk_arena_init(&page->arena, NK_KIB, 0);
    add_users(page, list);
    page->issuers = gateway_issuers_copy(list, &page->arena);
    if (has_records) {
        add_records(page, list);
    } else {
        derive_records(page, list);
    }
    return page;
}

/* Returns NULL if the page is malformed. */
static struct gateway_user_page *decode_page(struct nk_bytes entries)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    const user_list *list =
        (const void *)nk_unpack(&norikv__internal__v1__user_list__descriptor, entries, &arena);
    struct gateway_user_page *page = list != NULL ? build_page(list, true) : NULL;
    nk_arena_deinit(&arena);
    return page;
}

static const struct user_entry *add_anonymous(struct gateway_user_page *page, const user_list *head,
                                              enum gateway_anonymous_access access)
{
    Norikv__V1__User listed = nk_user_list_anonymous(head);
    Norikv__V1__User message = NORIKV__V1__USER__INIT;
    if (access == GATEWAY_ANONYMOUS_LISTED) {
        message = listed;
    } else if (access == GATEWAY_ANONYMOUS_ADMIN) {
        message.admin = true;
        message.keyspace = listed.keyspace;
    }
    struct gateway_user user;
    gateway_user_init_anonymous(&user, &message, nk_user_list_has_had_tenants(head), &page->arena);
    user.is_unconfirmed = message.keyspace != NULL && message.keyspace->unconfirmed;
    page->pending.unconfirmed += user.is_unconfirmed;
    struct user_entry *entry = nk_arena_alloc(&page->arena, sizeof *entry);
    *entry = entry_of(page, &user, &message);
    return entry;
}

/* ---- Updates ---- */

/* An array of pages. */
struct page_set {
    struct gateway_user_page **pages;
    size_t count;
    size_t capacity;
};

static void add_to_set(struct page_set *set, struct gateway_user_page *page)
{
    set->pages = nk_grow(set->pages, set->count, &set->capacity, sizeof *set->pages);
    set->pages[set->count++] = page;
}

static void release_set(struct page_set *set)
{
    for (size_t i = 0; i < set->count; i++) {
        release_page(set->pages[i]);
    }
    nk_free(set->pages);
}

struct gateway_user_table *gateway_user_table_new(enum gateway_anonymous_access access)
{
    struct gateway_user_table *table = nk_alloc_zero(1, sizeof *table);
    table->access = access;
    table->head = build_page(&(user_list)NORIKV__INTERNAL__V1__USER_LIST__INIT, true);
    nk_map_init(&table->pages);
    nk_mutex_init(&table->lock);
    return table;
}

void gateway_user_table_free(struct gateway_user_table **table)
{
    struct nk_map_entry *entry;
    for (size_t at = 0; (entry = nk_map_next(&(*table)->pages, &at)) != NULL;) {
        release_page(entry->value);
    }
    release_page((*table)->head);
    nk_map_deinit(&(*table)->pages);
    nk_mutex_deinit(&(*table)->lock);
    nk_free(*table);
    *table = NULL;
}

void gateway_user_table_set_trust(struct gateway_user_table *table, struct nk_trust *trust)
{
    NK_ASSERT(table->pages.count == 0 && table->head->issuers.count == 0);
    table->trust = trust;
    if (table->rules.anonymous != NULL) {
        nk_trust_set_loaded(trust);
    }
}

struct gateway_pending_users
gateway_user_table_count_pending(const struct gateway_user_table *table)
{
    return table->pending;
}

/* Puts the pages of `list` into `named`, and also adds those that had to be decoded to `added`.
 * Returns false if a page is malformed. */
static bool collect_pages(const struct gateway_user_table *table, const struct nk_user_pages *list,
                          struct nk_map *named, struct page_set *added)
{
    for (size_t i = 0; i < list->head->n_pages; i++) {
        const uint64_t *stamp = &list->head->pages[i]->stamp;
        struct gateway_user_page *page = nk_map_get(&table->pages, nk_map_key_u64(stamp));
        if (page == NULL) {
            page = decode_page(nk_user_pages_entries(list, *stamp));
            add_to_set(added, page);
        }
        if (page == NULL || nk_map_put(named, nk_map_key_u64(stamp), page) != NULL) {
            return false;
        }
    }
    return true;
}

/* Returns whether the table still has every entry of a page that it has dropped. */
static bool has_entries_of(const struct gateway_user_table *table,
                           const struct gateway_user_page *page)
{
    bool has_all = true;
    for (size_t i = 0; i < page->user_count && has_all; i++) {
        const struct user_entry *entry = find_user_entry(table, page->users[i].user.credential);
        has_all = entry != NULL && entry->fingerprint == page->users[i].fingerprint;
    }
    for (size_t i = 0; i < page->keyspace_count && has_all; i++) {
        const struct keyspace_entry *entry = &page->keyspaces[i];
        struct gateway_keyspace current;
        has_all = find_keyspace(table, entry->name, entry->node.hash, &current) &&
                  current.id == entry->keyspace.id &&
                  current.quota_bytes == entry->keyspace.quota_bytes;
    }
    return has_all;
}

static bool rules_are_equal(const struct rules *a, const struct rules *b)
{
    return a->anonymous != NULL && a->anonymous->fingerprint == b->anonymous->fingerprint &&
           a->anonymous->user.is_confined == b->anonymous->user.is_confined &&
           a->has_had_certificates == b->has_had_certificates && a->has_records == b->has_records &&
           a->requires_issuers == b->requires_issuers;
}

enum nk_err gateway_user_table_update(struct gateway_user_table *table,
                                      const struct nk_user_pages *list, bool *out_only_added)
{
    struct nk_map named;
    nk_map_init(&named);
    struct page_set added = {0};
    if (!collect_pages(table, list, &named, &added)) {
        release_set(&added);
        nk_map_deinit(&named);
        return NK_INVALID;
    }
    struct page_set dropped = {0};
    struct nk_map_entry *entry;
    for (size_t at = 0; (entry = nk_map_next(&table->pages, &at)) != NULL;) {
        if (nk_map_get(&named, nk_bytes_of(entry->key, entry->key_size)) == NULL) {
            add_to_set(&dropped, entry->value);
        }
    }
    nk_map_deinit(&table->pages);
    table->pages = named;
    add_to_set(&dropped, table->head);
    table->head = build_page(list->head, list->head->has_records);
    add_to_set(&added, table->head);
    struct rules rules = {
        .anonymous = add_anonymous(table->head, list->head, table->access),
        .has_had_certificates = nk_user_list_has_had_certificates(list->head),
        .has_records = list->head->has_records,
        .requires_issuers = list->head->has_records || list->head->requires_issuers,
    };
    bool only_added = rules_are_equal(&table->rules, &rules);

    /* An issuer that both an added and a dropped page have remains trusted throughout. */
    for (size_t i = 0; i < added.count; i++) {
        gateway_issuers_add(&added.pages[i]->issuers, table->trust);
        table->pending.unbound += added.pages[i]->pending.unbound;
        table->pending.unconfirmed += added.pages[i]->pending.unconfirmed;
    }
    nk_mutex_lock(&table->lock);
    for (size_t i = 0; i < dropped.count; i++) {
        unlink_page(table, dropped.pages[i]);
    }
    for (size_t i = 0; i < added.count; i++) {
        link_page(table, added.pages[i]);
    }
    table->rules = rules;
    nk_mutex_unlock(&table->lock);
    for (size_t i = 0; i < dropped.count; i++) {
        gateway_issuers_drop(&dropped.pages[i]->issuers, table->trust);
        table->pending.unbound -= dropped.pages[i]->pending.unbound;
        table->pending.unconfirmed -= dropped.pages[i]->pending.unconfirmed;
    }
    if (table->trust != NULL) {
        nk_trust_set_loaded(table->trust);
    }

    for (size_t i = 0; i < dropped.count && only_added; i++) {
        only_added = has_entries_of(table, dropped.pages[i]);
    }
    release_set(&dropped);
    nk_free(added.pages);
    *out_only_added = only_added;
    return NK_OK;
}

/* ---- Lookups ---- */

static struct gateway_user_ref ref_of(const struct gateway_user_table *table,
                                      const struct user_entry *entry)
{
    atomic_fetch_add_explicit(&entry->page->ref_count, 1, memory_order_relaxed);
    struct gateway_user_ref ref = {.user = &entry->user, .page = entry->page};
    const char *name = gateway_user_keyspace(ref.user);
    if (name[0] != '\0') {
        ref.is_orphaned = !find_keyspace(table, name, entry->keyspace_hash, &ref.keyspace) ||
                          (table->rules.has_records && ref.keyspace.id != ref.user->keyspace_id) ||
                          ref.user->is_unconfirmed;
    }
    return ref;
}

static const struct user_entry *find_caller_entry(const struct gateway_user_table *table,
                                                  const struct gateway_caller *caller,
                                                  const uint8_t hash[NK_TOKEN_HASH_BYTES])
{
    if (caller->token[0] != '\0') {
        return find_user_entry(table, hash);
    }
    struct gateway_certificate_credentials credentials = gateway_credentials_of_certificate(
        &caller->certificate_origin, hash, table->rules.requires_issuers);
    const struct user_entry *entry = NULL;
    for (size_t i = 0; i < credentials.count && entry == NULL; i++) {
        entry = find_user_entry(table, credentials.items[i]);
    }
    return entry;
}

struct gateway_user_ref gateway_user_table_find(struct gateway_user_table *table,
                                                const struct gateway_caller *caller)
{
    struct gateway_credential credential = gateway_credential_of(caller);

    /* A certificate can lack a usable name, but it has either an expiration time or a defect. */
    bool has_certificate = caller->certificate_name[0] != '\0' ||
                           caller->certificate_expires_ms != 0 ||
                           caller->certificate_origin.defect != NULL;
    nk_mutex_lock(&table->lock);
    const struct user_entry *entry = credential.kind == GATEWAY_CREDENTIAL_HASHED
                                         ? find_caller_entry(table, caller, credential.hash)
                                         : NULL;
    bool must_match =
        caller->token[0] != '\0' || (has_certificate && table->rules.has_had_certificates);
    entry = entry != NULL || must_match ? entry : table->rules.anonymous;
    struct gateway_user_ref ref =
        entry != NULL ? ref_of(table, entry) : (struct gateway_user_ref){0};
    nk_mutex_unlock(&table->lock);
    return ref;
}

void gateway_user_ref_release(struct gateway_user_ref *ref)
{
    release_page(ref->page);
    *ref = (struct gateway_user_ref){0};
}

bool gateway_user_table_find_keyspace(struct gateway_user_table *table, const char *name,
                                      struct gateway_keyspace *out_keyspace)
{
    uint64_t hash = hash_name(name);
    nk_mutex_lock(&table->lock);
    bool found = find_keyspace(table, name, hash, out_keyspace);
    nk_mutex_unlock(&table->lock);
    return found;
}

bool gateway_user_table_has_records(const struct gateway_user_table *table)
{
    return table->rules.has_records;
}

void gateway_user_table_visit_keyspaces(const struct gateway_user_table *table,
                                        void (*visit)(void *ctx, const char *name,
                                                      const struct gateway_keyspace *keyspace),
                                        void *ctx)
{
    for (size_t i = 0; i < BUCKET_COUNT; i++) {
        for (struct node *node = table->keyspaces[i]; node != NULL; node = node->next) {
            const struct keyspace_entry *entry = NK_CONTAINER_OF(node, struct keyspace_entry, node);
            visit(ctx, entry->name, &entry->keyspace);
        }
    }
}

static void count_tokens(const struct gateway_user_page *page, uint64_t now_ms,
                         struct gateway_token_counts *counts)
{
    for (size_t i = 0; i < page->user_count; i++) {
        const struct gateway_user *user = &page->users[i].user;
        if (user->expiring_from_ms != 0 && now_ms >= user->expiring_from_ms) {
            counts->expiring += now_ms < user->expires_ms;
            counts->expired += now_ms >= user->expires_ms;
        }
    }
}

struct gateway_token_counts gateway_user_table_count_tokens(const struct gateway_user_table *table,
                                                            uint64_t now_ms)
{
    struct gateway_token_counts counts = {0};
    count_tokens(table->head, now_ms, &counts);
    struct nk_map_entry *entry;
    for (size_t at = 0; (entry = nk_map_next(&table->pages, &at)) != NULL;) {
        count_tokens(entry->value, now_ms, &counts);
    }
    return counts;
}
