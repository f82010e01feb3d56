/* Tests the authorization of key ranges against the authorization of single keys, the counting of
 * expiring tokens, the access of anonymous clients, the records of keyspaces, and updates of the
 * table. */

#include <criterion/criterion.h>

#include "common/base/prng.h"
#include "proto/frame.h"
#include "services/gateway/auth/user_table.h"

TestSuite(gateway_users, .timeout = 20);

/* Prefixes and bounds consist of the first SYMBOLS bytes. The other bytes are their successors, so
 * every gap between two grants starts at a key that is made of these bytes. */
static const uint8_t alphabet[] = {0x00, 'a', 'b', 0xFF, 0x01, 'c'};
#define SYMBOLS   4
#define KEY_BYTES 2

typedef Norikv__Internal__V1__UserList user_list;

/* Updates the table from a head, and from the contents of its pages. A page whose element of
 * `contents` is NULL must already be in the table. Returns whether the update only added. */
static bool update_table(struct gateway_user_table *table, const user_list *head,
                         const user_list *const *contents)
{
    struct nk_buf packed = {0};
    nk_pack(&head->base, &packed);
    struct nk_user_pages list;
    nk_user_pages_init(&list);
    bool is_valid = nk_user_pages_set_head(&list, nk_buf_bytes(&packed)) == NK_OK;
    for (size_t i = 0; i < head->n_pages; i++) {
        if (contents[i] != NULL) {
            nk_buf_clear(&packed);
            nk_pack(&contents[i]->base, &packed);
            nk_user_pages_add(&list, head->pages[i]->stamp, nk_buf_bytes(&packed));
        }
    }
    bool only_added = false;
    if (!is_valid || gateway_user_table_update(table, &list, &only_added) != NK_OK) {
        cr_assert_fail("the list was rejected");
    }
    nk_user_pages_deinit(&list);
    nk_buf_deinit(&packed);
    return only_added;
}

static void set_only_user(struct gateway_user_table *table, Norikv__V1__User *user)
{
    user_list list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    list.users = &user;
    list.n_users = 1;
    (void)update_table(table, &list, NULL);
}

static ProtobufCBinaryData random_key(struct nk_prng *prng, uint8_t *storage)
{
    size_t size = nk_prng_below(prng, 8) == 0 ? 0 : (size_t)nk_prng_between(prng, 1, KEY_BYTES);
    for (size_t i = 0; i < size; i++) {
        storage[i] = alphabet[nk_prng_below(prng, SYMBOLS)];
    }
    return (ProtobufCBinaryData){size, storage};
}

static bool may_read_each_key(const struct gateway_user *user, struct nk_key_range range)
{
    const size_t base = NK_COUNT_OF(alphabet);
    for (size_t i = 0; i < base * base * (KEY_BYTES + 1); i++) {
        const uint8_t bytes[KEY_BYTES] = {alphabet[i % base], alphabet[i / base % base]};
        struct nk_bytes key = nk_bytes_of(bytes, i / (base * base));
        if (nk_key_range_contains(range, key) &&
            !gateway_user_has_permission(user, GATEWAY_PERMISSION_READ, key)) {
            return false;
        }
    }
    return true;
}

Test(gateway_users, a_range_is_allowed_if_and_only_if_each_of_its_keys_is)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    size_t allowed_count = 0;
    struct gateway_user_table *table = gateway_user_table_new(GATEWAY_ANONYMOUS_DENIED);
    for (size_t round = 0; round < 20000; round++) {
        uint8_t storage[8][KEY_BYTES];
        ProtobufCBinaryData keys[8];
        for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
            keys[i] = random_key(&prng, storage[i]);
        }
        Norikv__V1__User message = NORIKV__V1__USER__INIT;
        message.name = (char *)"u";
        message.certificate = true;
        message.write = &keys[2];
        message.n_write = 1;
        message.read = &keys[3];
        message.n_read = round % 6;
        set_only_user(table, &message);
        struct gateway_user_ref ref = gateway_user_table_find(
            table, &(struct gateway_caller){
                       .certificate_name = "u",
                       .certificate_origin = {.source = NK_ISSUER_IN_FILE, .is_below_file = true}});
        const struct gateway_user *user = ref.user;
        struct nk_key_range range = {nk_bytes_of(keys[0].data, keys[0].len),
                                     nk_bytes_of(keys[1].data, keys[1].len)};
        bool allowed = gateway_user_may_access_range(user, GATEWAY_PERMISSION_READ, range);
        cr_assert_eq(allowed, may_read_each_key(user, range), "round %zu", round);
        allowed_count += allowed && !nk_key_range_is_empty(range);
        gateway_user_ref_release(&ref);
    }
    gateway_user_table_free(&table);
    cr_expect_gt(allowed_count, 1000);
}

Test(gateway_users, a_token_is_expiring_for_a_quarter_of_its_lifetime_and_at_most_14_days)
{
    const uint64_t day_ms = (uint64_t)24 * 3600 * 1000;
    static const struct {
        uint64_t lifetime_days;
        uint64_t expiring_days;
    } cases[] = {{4, 1}, {365, 14}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        uint8_t hashes[2][NK_TOKEN_HASH_BYTES] = {{1}, {2}};
        Norikv__V1__PreviousToken previous = NORIKV__V1__PREVIOUS_TOKEN__INIT;
        previous.token_sha256 = (ProtobufCBinaryData){NK_TOKEN_HASH_BYTES, hashes[0]};
        previous.expires_ms = 1;
        Norikv__V1__User user = NORIKV__V1__USER__INIT;
        user.name = (char *)"u";
        user.token_sha256 = (ProtobufCBinaryData){NK_TOKEN_HASH_BYTES, hashes[1]};
        user.token_lifetime_ms = cases[i].lifetime_days * day_ms;
        user.token_expires_ms = 1000 * day_ms;
        user.previous_tokens = (Norikv__V1__PreviousToken *[]){&previous};
        user.n_previous_tokens = 1;
        struct gateway_user_table *table = gateway_user_table_new(GATEWAY_ANONYMOUS_DENIED);
        set_only_user(table, &user);
        uint64_t from_ms = user.token_expires_ms - cases[i].expiring_days * day_ms;
        const uint64_t times_ms[] = {from_ms - 1, from_ms, user.token_expires_ms - 1,
                                     user.token_expires_ms};
        for (size_t k = 0; k < NK_COUNT_OF(times_ms); k++) {
            struct gateway_token_counts counts =
                gateway_user_table_count_tokens(table, times_ms[k]);
            cr_expect_eq(counts.expiring, (size_t)(k == 1 || k == 2), "case %zu, time %zu", i, k);
            cr_expect_eq(counts.expired, (size_t)(k == 3), "case %zu, time %zu", i, k);
        }
        gateway_user_table_free(&table);
    }
}

/* Returns a copy of the user that `list` selects for a caller. Its name is empty if the caller is
 * rejected. */
static struct gateway_user select_user(const Norikv__Internal__V1__UserList *list,
                                       struct gateway_caller caller)
{
    struct gateway_user_table *table = gateway_user_table_new(GATEWAY_ANONYMOUS_LISTED);
    (void)update_table(table, list, NULL);
    struct gateway_user_ref ref = gateway_user_table_find(table, &caller);
    struct gateway_user copy = ref.user != NULL ? *ref.user : (struct gateway_user){0};
    gateway_user_ref_release(&ref);
    gateway_user_table_free(&table);
    return copy;
}

static bool anonymous_may(const Norikv__Internal__V1__UserList *list,
                          enum gateway_permission permission)
{
    struct gateway_user_table *table = gateway_user_table_new(GATEWAY_ANONYMOUS_LISTED);
    (void)update_table(table, list, NULL);
    struct gateway_user_ref ref = gateway_user_table_find(table, &(struct gateway_caller){0});
    bool may = gateway_user_has_permission(ref.user, permission, (struct nk_bytes){0});
    gateway_user_ref_release(&ref);
    gateway_user_table_free(&table);
    return may;
}

/* The lists in the following tests are those that version 0.12.0 writes. */

/* Returns the tenant of a certificate user. `keyspace` may be NULL. */
static nk_user_id tenant_of(char *name, char *keyspace)
{
    Norikv__V1__KeyspaceAccess access = NORIKV__V1__KEYSPACE_ACCESS__INIT;
    access.name = keyspace;
    Norikv__V1__User message = NORIKV__V1__USER__INIT;
    message.name = name;
    message.certificate = true;
    message.keyspace = keyspace != NULL ? &access : NULL;
    struct gateway_user user;
    cr_assert(gateway_user_init(&user, &message, &(struct nk_arena){0}));
    return user.tenant;
}

Test(gateway_users, the_users_of_a_keyspace_are_one_tenant)
{
    char a[] = "a";
    char b[] = "b";
    cr_expect_eq(tenant_of(a, a), tenant_of(b, a));
    cr_expect_neq(tenant_of(a, a), tenant_of(a, b));
    cr_expect_neq(tenant_of(b, a), tenant_of(a, NULL));
    cr_expect_neq(tenant_of(a, NULL), tenant_of(b, NULL));
}

Test(gateway_users, anonymous_has_no_role_without_a_grant_once_there_has_been_a_user)
{
    Norikv__Internal__V1__UserList list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    cr_expect(anonymous_may(&list, GATEWAY_PERMISSION_ALL_KEYSPACES));
    cr_expect(anonymous_may(&list, GATEWAY_PERMISSION_KEYSPACE_WRITE));

    Norikv__V1__User user = NORIKV__V1__USER__INIT;
    user.name = (char *)"app";
    list.users = (Norikv__V1__User *[]){&user};
    list.n_users = 1;
    list.serial = 1;
    cr_expect_not(anonymous_may(&list, GATEWAY_PERMISSION_VIEW));
    list.n_users = 0;
    list.serial = 2;
    cr_expect_not(anonymous_may(&list, GATEWAY_PERMISSION_VIEW));
}

Test(gateway_users, no_grant_gives_anonymous_the_keyspace_of_another_user)
{
    Norikv__V1__KeyspaceAccess access = NORIKV__V1__KEYSPACE_ACCESS__INIT;
    access.name = (char *)"default";
    Norikv__V1__User anonymous = NORIKV__V1__USER__INIT;
    anonymous.name = (char *)"anonymous";
    anonymous.admin = true;
    Norikv__V1__User tenant = NORIKV__V1__USER__INIT;
    tenant.name = (char *)"tenant";
    tenant.keyspace = &access;
    Norikv__Internal__V1__UserList list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    list.users = (Norikv__V1__User *[]){&anonymous, &tenant};
    list.n_users = 2;
    for (size_t i = 0; i < 2; i++) {
        anonymous.keyspace = i == 0 ? NULL : &access;
        cr_expect(anonymous_may(&list, GATEWAY_PERMISSION_ADMIN));
        cr_expect_not(anonymous_may(&list, GATEWAY_PERMISSION_ALL_KEYSPACES));
        for (enum gateway_permission permission = GATEWAY_PERMISSION_KEYSPACE;
             permission <= GATEWAY_PERMISSION_LEASE; permission++) {
            cr_expect_not(anonymous_may(&list, permission));
        }
    }
    list.n_users = 1;
    cr_expect(anonymous_may(&list, GATEWAY_PERMISSION_KEYSPACE_WRITE));
}

Test(gateway_users, an_unknown_certificate_is_rejected_once_there_has_been_a_certificate_user)
{
    const struct gateway_caller callers[] = {
        {.certificate_name = "unknown", .certificate_expires_ms = 1},
        {.certificate_name = "", .certificate_expires_ms = 1},
        {.certificate_origin.defect = "unknown authority"},
    };
    Norikv__V1__User user = NORIKV__V1__USER__INIT;
    user.name = (char *)"billing";
    user.certificate = true;
    Norikv__V1__User *users[] = {&user};
    for (size_t i = 0; i < NK_COUNT_OF(callers); i++) {
        Norikv__Internal__V1__UserList list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
        list.users = users;
        cr_expect(select_user(&list, callers[i]).anonymous);
        list.n_users = 1;
        cr_expect_eq(select_user(&list, callers[i]).name[0], '\0');
        list.n_users = 0;
        list.has_had_certificates = true;
        cr_expect_eq(select_user(&list, callers[i]).name[0], '\0');
        cr_expect(select_user(&list, (struct gateway_caller){0}).anonymous);
    }
}

Test(gateway_users, a_certificate_matches_only_a_user_that_accepts_its_issuer)
{
    static uint8_t fingerprint[NK_FINGERPRINT_BYTES] = {0, 0, 1};

    static const struct nk_certificate_origin origins[] = {
        {.source = NK_ISSUER_NONE},
        {.source = NK_ISSUER_POSTPONED, .is_below_file = true},
        {.source = NK_ISSUER_STORED},
        {.source = NK_ISSUER_STORED, .is_below_file = true},
        {.source = NK_ISSUER_IN_FILE, .is_below_file = true},
        {.source = NK_ISSUER_STORED, .is_indirect = true},
        {.source = NK_ISSUER_IN_FILE, .is_indirect = true, .is_below_file = true},
    };

    /* For each kind of user, the result for each origin. The second string is for another
     * authority. */
    static const struct {
        size_t issuer_count;
        bool stored;
        bool intermediate;
        const char *matches[2];
    } kinds[] = {
        {1, true, false, {"--xxx--", "-------"}},
        {1, false, false, {"----x--", "-------"}},
        {1, false, true, {"---xx-x", "-------"}},
        {0, false, false, {"---xx-x", "---xx-x"}},
    };
    for (size_t i = 0; i < NK_COUNT_OF(kinds); i++) {
        Norikv__V1__Issuer issuer = NORIKV__V1__ISSUER__INIT;
        issuer.fingerprint = (ProtobufCBinaryData){sizeof fingerprint, fingerprint};
        issuer.stored = kinds[i].stored;
        issuer.intermediate = kinds[i].intermediate;
        Norikv__V1__User user = NORIKV__V1__USER__INIT;
        user.name = (char *)"billing";
        user.common_name = (char *)"client";
        user.certificate = true;
        user.issuers = (Norikv__V1__Issuer *[]){&issuer};
        user.n_issuers = kinds[i].issuer_count;
        Norikv__Internal__V1__UserList list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
        list.users = (Norikv__V1__User *[]){&user};
        list.n_users = 1;
        for (size_t k = 0; k < 2 * NK_COUNT_OF(origins); k++) {
            struct gateway_caller caller = {.certificate_name = "client",
                                            .certificate_origin = origins[k / 2]};
            memcpy(caller.certificate_origin.fingerprint, fingerprint, sizeof fingerprint);
            caller.certificate_origin.fingerprint[1] = (uint8_t)(k % 2);
            memcpy(caller.certificate_origin.signer, caller.certificate_origin.fingerprint,
                   sizeof fingerprint);

            /* The user's issuer is the unknown intermediate, if it is an intermediate at all. */
            struct nk_certificate_origin *origin = &caller.certificate_origin;
            (kinds[i].intermediate ? origin->fingerprint : origin->signer)[2] ^=
                origin->is_indirect;
            cr_expect_str_eq(select_user(&list, caller).name,
                             kinds[i].matches[k % 2][k / 2] == 'x' ? "billing" : "", "%zu, %zu", i,
                             k);
            strcpy(caller.certificate_name, "billing");
            cr_expect_eq(select_user(&list, caller).name[0], '\0');
        }
    }
}

/* ---- Keyspaces and updates ---- */

/* A certificate user, and a record for the keyspace that the user names. */
struct tenant {
    Norikv__V1__User user;
    Norikv__V1__KeyspaceAccess access;
    Norikv__Internal__V1__KeyspaceRecord record;
};

static void init_tenant(struct tenant *tenant, const char *name, const char *keyspace, uint64_t id)
{
    *tenant = (struct tenant){NORIKV__V1__USER__INIT, NORIKV__V1__KEYSPACE_ACCESS__INIT,
                              NORIKV__INTERNAL__V1__KEYSPACE_RECORD__INIT};
    tenant->user.name = (char *)name;
    static uint8_t fingerprint[NK_FINGERPRINT_BYTES];
    static Norikv__V1__Issuer issuer = NORIKV__V1__ISSUER__INIT;
    static Norikv__V1__Issuer *issuers[] = {&issuer};
    issuer.fingerprint = (ProtobufCBinaryData){sizeof fingerprint, fingerprint};
    tenant->user.certificate = true;
    tenant->user.issuers = issuers;
    tenant->user.n_issuers = 1;
    tenant->user.keyspace = &tenant->access;
    tenant->access.name = tenant->record.name = (char *)keyspace;
    tenant->access.id = tenant->record.id = id;
}

static struct gateway_user_ref find_tenant(struct gateway_user_table *table, const char *name)
{
    struct gateway_caller caller = {
        .certificate_origin = {.source = NK_ISSUER_IN_FILE, .is_below_file = true}};
    memcpy(caller.certificate_name, name, strlen(name));
    return gateway_user_table_find(table, &caller);
}

/* Returns the quota of a user's keyspace, -1 if the user is orphaned, or -2 if it is unknown. */
static int64_t quota_of(struct gateway_user_table *table, const char *name)
{
    struct gateway_user_ref ref = find_tenant(table, name);
    int64_t quota = ref.user == NULL  ? -2
                    : ref.is_orphaned ? -1
                                      : (int64_t)ref.keyspace.quota_bytes;
    gateway_user_ref_release(&ref);
    return quota;
}

Test(gateway_users, a_recovered_list_without_records_admits_no_tenant)
{
    struct tenant tenant;
    init_tenant(&tenant, "a", "a", 0);
    user_list list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    list.users = (Norikv__V1__User *[]){&tenant.user};
    list.keyspaces = (Norikv__Internal__V1__KeyspaceRecord *[]){&tenant.record};
    list.n_users = list.n_keyspaces = 1;
    struct gateway_user_table *table = gateway_user_table_new(GATEWAY_ANONYMOUS_LISTED);
    (void)update_table(table, &list, NULL);
    list.is_recovered = true;
    cr_expect_not(update_table(table, &list, NULL), "open watches must be checked again");
    cr_expect_eq(quota_of(table, "a"), -1);
    cr_expect_eq(gateway_user_table_count_pending(table).unconfirmed, 1);

    list.has_records = true;
    (void)update_table(table, &list, NULL);
    cr_expect_eq(quota_of(table, "a"), 0);
    cr_expect_eq(gateway_user_table_count_pending(table).unconfirmed, 0);
    tenant.access.unconfirmed = true;
    (void)update_table(table, &list, NULL);
    cr_expect_eq(quota_of(table, "a"), -1);
    gateway_user_table_free(&table);
}

Test(gateway_users, an_unbound_user_is_not_matched_once_issuers_are_required)
{
    struct tenant tenant;
    init_tenant(&tenant, "a", "a", 0);
    tenant.user.n_issuers = 0;
    user_list list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    list.users = (Norikv__V1__User *[]){&tenant.user};
    list.n_users = 1;
    struct gateway_user_table *table = gateway_user_table_new(GATEWAY_ANONYMOUS_LISTED);
    for (int i = 0; i < 3; i++) {
        list.has_records = i == 1;
        list.requires_issuers = i == 2;
        (void)update_table(table, &list, NULL);
        cr_expect_eq(quota_of(table, "a"), i == 0 ? 0 : -2);
    }

    /* This user was added before tls.client_ca_file was set. */
    Norikv__V1__Issuer issuer = NORIKV__V1__ISSUER__INIT;
    tenant.user.issuers = (Norikv__V1__Issuer *[]){&issuer};
    tenant.user.n_issuers = 1;
    set_only_user(table, &tenant.user);
    cr_expect_eq(quota_of(table, "a"), -2);
    gateway_user_table_free(&table);
}

Test(gateway_users, a_quota_comes_from_the_users_until_the_list_has_records)
{
    struct tenant tenants[4];
    init_tenant(&tenants[0], "a0", "a", 0);
    init_tenant(&tenants[1], "a1", "a", 0);
    init_tenant(&tenants[2], "a2", "a", 0);
    init_tenant(&tenants[3], "d", "default", 0);
    tenants[0].access.quota_bytes = 30;
    tenants[1].access.quota_bytes = 20;
    tenants[3].access.quota_bytes = 10;
    user_list list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    list.users = (Norikv__V1__User *[]){&tenants[0].user, &tenants[1].user, &tenants[2].user,
                                        &tenants[3].user};
    list.n_users = 4;
    struct gateway_user_table *table = gateway_user_table_new(GATEWAY_ANONYMOUS_LISTED);
    (void)update_table(table, &list, NULL);
    cr_expect_eq(quota_of(table, "a0"), 20);
    cr_expect_eq(quota_of(table, "a2"), 20);
    cr_expect_eq(quota_of(table, "d"), 10);

    list.has_records = true;
    cr_expect_not(update_table(table, &list, NULL));
    cr_expect_eq(quota_of(table, "a0"), -1, "a keyspace without a record does not exist");
    cr_expect_eq(quota_of(table, "d"), 0, "the default keyspace needs no record");
    struct gateway_keyspace found;
    cr_expect_not(gateway_user_table_find_keyspace(table, "a", &found));
    cr_expect(gateway_user_table_find_keyspace(table, "default", &found));

    tenants[0].record.quota_bytes = 50;
    list.keyspaces = (Norikv__Internal__V1__KeyspaceRecord *[]){&tenants[0].record};
    list.n_keyspaces = 1;
    (void)update_table(table, &list, NULL);
    cr_expect_eq(quota_of(table, "a1"), 50);

    tenants[0].record.id = tenants[0].access.id = 7;
    cr_expect_not(update_table(table, &list, NULL));
    cr_expect_eq(quota_of(table, "a0"), 50);
    cr_expect_eq(quota_of(table, "a1"), -1, "the name now belongs to another keyspace");
    cr_expect(gateway_user_table_find_keyspace(table, "a", &found));
    cr_expect(found.id == 7 && found.quota_bytes == 50);
    gateway_user_table_free(&table);
}

Test(gateway_users, an_update_needs_only_the_new_pages_and_reports_whether_it_only_added)
{
    struct tenant a;
    struct tenant b;
    init_tenant(&a, "a", "a", 1);
    init_tenant(&b, "b", "b", 2);
    user_list head = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    head.serial = 1;
    head.has_records = head.has_had_tenants = head.has_had_certificates = true;
    user_list page = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    page.users = head.users = (Norikv__V1__User *[]){&a.user};
    head.keyspaces = (Norikv__Internal__V1__KeyspaceRecord *[]){&a.record, &b.record};
    page.n_users = head.n_users = head.n_keyspaces = 1;
    struct gateway_user_table *table = gateway_user_table_new(GATEWAY_ANONYMOUS_LISTED);
    cr_expect_not(update_table(table, &head, NULL), "the first update");

    Norikv__Internal__V1__UserPage link = NORIKV__INTERNAL__V1__USER_PAGE__INIT;
    link.stamp = 1;
    head.pages = (Norikv__Internal__V1__UserPage *[]){&link};
    head.n_pages = 1;

    /* A head whose pages have users always has the entry for anonymous. */
    Norikv__V1__User anonymous = NORIKV__V1__USER__INIT;
    anonymous.name = (char *)"anonymous";
    head.users = (Norikv__V1__User *[]){&anonymous, &b.user};
    const user_list *fetched[] = {&page};
    const user_list *known[] = {NULL};
    cr_expect(update_table(table, &head, fetched), "a user has moved to a page");
    head.n_users = 2;
    head.n_keyspaces = 2;
    cr_expect(update_table(table, &head, known), "a tenant has been added");
    cr_expect(quota_of(table, "a") == 0 && quota_of(table, "b") == 0);

    a.access.read = &(ProtobufCBinaryData){0};
    a.access.n_read = 1;
    link.stamp = 2;
    cr_expect_not(update_table(table, &head, fetched), "a permission has changed");
    head.n_keyspaces = 1;
    cr_expect_not(update_table(table, &head, known), "a record has been removed");

    struct gateway_user_ref held = find_tenant(table, "a");
    head.n_pages = 0;
    cr_expect_not(update_table(table, &head, NULL), "a user has been removed");
    cr_expect_eq(quota_of(table, "a"), -2);
    cr_expect(gateway_user_has_permission(held.user, GATEWAY_PERMISSION_KEYSPACE_READ,
                                          (struct nk_bytes){0}));
    gateway_user_ref_release(&held);

    anonymous.operator_ = true;
    cr_expect_not(update_table(table, &head, NULL), "anonymous has changed");
    gateway_user_table_free(&table);
}
