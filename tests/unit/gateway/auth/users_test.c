/* Tests the authorization of key ranges against the authorization of single keys, and the counting
 * of expiring tokens. */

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

Test(gateway_users, an_unknown_certificate_gets_no_keyspace_once_there_has_been_a_tenant)
{
    Norikv__Internal__V1__UserList list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    for (; list.has_had_tenants <= 1; list.has_had_tenants++) {
        struct nk_buf table = {0};
        gateway_users_build(&list, false, &table);
        const struct gateway_user *user = gateway_users_find(
            nk_buf_bytes(&table), &(struct gateway_caller){.certificate_name = "removed"});
        cr_expect(user->admin);
        cr_expect_str_eq(gateway_user_keyspace(user), list.has_had_tenants ? "" : "default");
        for (enum gateway_permission permission = GATEWAY_PERMISSION_KEYSPACE;
             permission <= GATEWAY_PERMISSION_LEASE; permission++) {
            cr_expect_eq(gateway_user_has_permission(user, permission, (struct nk_bytes){0}),
                         !list.has_had_tenants);
        }
        nk_buf_deinit(&table);
    }
}
