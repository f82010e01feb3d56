/* Tests the authorization of key ranges against the authorization of single keys, the counting of
 * expiring tokens, and the access of anonymous clients. */

#include <criterion/criterion.h>

#include "common/base/prng.h"
#include "services/gateway/auth/users.h"

TestSuite(gateway_users, .timeout = 20);

/* Prefixes and bounds consist of the first SYMBOLS bytes. The other bytes are their successors, so
 * every gap between two grants starts at a key that is made of these bytes. */
static const uint8_t alphabet[] = {0x00, 'a', 'b', 0xFF, 0x01, 'c'};
#define SYMBOLS   4
#define KEY_BYTES 2

static void build_table(Norikv__V1__User *user, struct nk_buf *out)
{
    Norikv__Internal__V1__UserList list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    list.users = &user;
    list.n_users = 1;
    gateway_users_build(&list, true, out);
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
        struct nk_buf table = {0};
        build_table(&message, &table);
        const struct gateway_user *user = gateway_users_find(
            nk_buf_bytes(&table), &(struct gateway_caller){.certificate_name = "u"});
        struct nk_key_range range = {nk_bytes_of(keys[0].data, keys[0].len),
                                     nk_bytes_of(keys[1].data, keys[1].len)};
        bool allowed = gateway_user_may_access_range(user, GATEWAY_PERMISSION_READ, range);
        cr_assert_eq(allowed, may_read_each_key(user, range), "round %zu", round);
        allowed_count += allowed && !nk_key_range_is_empty(range);
        nk_buf_deinit(&table);
    }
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
        struct nk_buf table = {0};
        build_table(&user, &table);
        uint64_t from_ms = user.token_expires_ms - cases[i].expiring_days * day_ms;
        const uint64_t times_ms[] = {from_ms - 1, from_ms, user.token_expires_ms - 1,
                                     user.token_expires_ms};
        for (size_t k = 0; k < NK_COUNT_OF(times_ms); k++) {
            struct gateway_token_counts counts =
                gateway_users_count_tokens(nk_buf_bytes(&table), times_ms[k]);
            cr_expect_eq(counts.expiring, (size_t)(k == 1 || k == 2), "case %zu, time %zu", i, k);
            cr_expect_eq(counts.expired, (size_t)(k == 3), "case %zu, time %zu", i, k);
        }
        nk_buf_deinit(&table);
    }
}

/* Returns a copy of the user that `list` selects for a caller. Its name is empty if the caller is
 * rejected. */
static struct gateway_user select_user(const Norikv__Internal__V1__UserList *list,
                                       struct gateway_caller caller)
{
    struct nk_buf table = {0};
    gateway_users_build(list, false, &table);
    const struct gateway_user *user = gateway_users_find(nk_buf_bytes(&table), &caller);
    struct gateway_user copy = user != NULL ? *user : (struct gateway_user){0};
    nk_buf_deinit(&table);
    return copy;
}

static bool anonymous_may(const Norikv__Internal__V1__UserList *list,
                          enum gateway_permission permission)
{
    struct nk_buf table = {0};
    gateway_users_build(list, false, &table);
    bool may = gateway_user_has_permission(
        gateway_users_find(nk_buf_bytes(&table), &(struct gateway_caller){0}), permission,
        (struct nk_bytes){0});
    nk_buf_deinit(&table);
    return may;
}

/* The lists in the following tests are those that version 0.12.0 writes. */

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
