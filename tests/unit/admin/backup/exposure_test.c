#include "services/admin/backup/exposure.h"

#include <criterion/criterion.h>

#include "common/base/prng.h"
#include "proto/binary.h"

TestSuite(admin_exposure, .timeout = 60);

#define PREFIXES_MAX 3

/* The keys of a search, which are long enough to follow two random prefixes. */
#define KEY_BYTES    5

/* Random prefixes use the last three bytes, so that there is a key in every gap between them. */
static const uint8_t alphabet[] = {0x00, 0xfd, 0xfe, 0xff};

struct permissions {
    Norikv__V1__User user;
    ProtobufCBinaryData read[PREFIXES_MAX];
    uint8_t bytes[PREFIXES_MAX][2];
};

static struct nk_bytes random_prefix(struct nk_prng *prng, uint8_t bytes[2])
{
    bytes[0] = alphabet[1 + nk_prng_next(prng) % 3];
    bytes[1] = alphabet[1 + nk_prng_next(prng) % 3];
    return nk_bytes_of(bytes, nk_prng_next(prng) % 3);
}

static void randomize_permissions(struct nk_prng *prng, struct permissions *out)
{
    norikv__v1__user__init(&out->user);
    out->user.admin = nk_prng_next(prng) % 8 == 0;
    out->user.read = out->read;
    out->user.n_read = nk_prng_next(prng) % (PREFIXES_MAX + 1);
    for (size_t i = 0; i < PREFIXES_MAX; i++) {
        out->read[i] = nk_binary_of(random_prefix(prng, out->bytes[i]));
    }
}

static bool may_read(const Norikv__V1__User *user, struct nk_bytes key)
{
    bool result = user->admin;
    for (size_t i = 0; i < user->n_read; i++) {
        result |= nk_bytes_starts_with(key, nk_bytes_of_binary(user->read[i]));
    }
    return result;
}

static bool is_exposed(const Norikv__V1__User *source, const Norikv__V1__User *target,
                       const struct restored_keys *keys, struct nk_bytes key)
{
    if (!nk_key_range_contains(keys->range, key) || may_read(source, key)) {
        return false;
    }
    struct nk_bytes head = keys->new_prefix.size > 0 ? keys->new_prefix : keys->prefix;
    size_t tail_size = key.size - keys->prefix.size;
    uint8_t copy[2 + KEY_BYTES];
    memcpy(copy, head.data, head.size);
    memcpy(copy + head.size, key.data + keys->prefix.size, tail_size);
    return may_read(target, nk_bytes_of(copy, head.size + tail_size));
}

static bool search_for_exposed_key(const Norikv__V1__User *source, const Norikv__V1__User *target,
                                   const struct restored_keys *keys)
{
    uint8_t key[KEY_BYTES];
    for (size_t size = 0; size <= KEY_BYTES; size++) {
        for (size_t digits = 0; digits < (size_t)1 << 2 * size; digits++) {
            for (size_t i = 0; i < size; i++) {
                key[i] = alphabet[digits >> 2 * i & 3];
            }
            if (is_exposed(source, target, keys, nk_bytes_of(key, size))) {
                return true;
            }
        }
    }
    return false;
}

Test(admin_exposure, agrees_with_a_search_of_all_keys)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    size_t exposed_count = 0;
    for (size_t i = 0; i < 5000; i++) {
        struct permissions source;
        struct permissions target;
        randomize_permissions(&prng, &source);
        randomize_permissions(&prng, &target);
        uint8_t bytes[4][2];
        struct restored_keys keys;
        keys.prefix = random_prefix(&prng, bytes[0]);
        keys.new_prefix = random_prefix(&prng, bytes[1]);
        keys.range.start = random_prefix(&prng, bytes[2]);
        keys.range.end = random_prefix(&prng, bytes[3]);
        struct nk_key_bound bound;
        keys.range =
            nk_key_range_intersect(keys.range, nk_key_range_of_prefix(keys.prefix, &bound));
        bool expected = search_for_exposed_key(&source.user, &target.user, &keys);
        cr_assert_eq(exposure_is_possible(&source.user, &target.user, &keys), expected, "%zu", i);
        exposed_count += expected;
    }
    cr_expect_gt(exposed_count, 100);
}

Test(admin_exposure, ignores_prefixes_whose_originals_would_be_too_long)
{
    static const uint8_t bytes[NK_KEY_BYTES_MAX];
    ProtobufCBinaryData read = nk_binary_of(nk_bytes_of(bytes, sizeof bytes));
    Norikv__V1__User source = NORIKV__V1__USER__INIT;
    Norikv__V1__User target = NORIKV__V1__USER__INIT;
    target.read = &read;
    target.n_read = 1;
    struct nk_key_bound bound;
    struct restored_keys keys = {.new_prefix = nk_bytes_of(bytes, 1)};
    for (size_t size = 1; size <= 2; size++) {
        keys.prefix = nk_bytes_of(bytes, size);
        keys.range = nk_key_range_of_prefix(keys.prefix, &bound);
        cr_expect_eq(exposure_is_possible(&source, &target, &keys), size == 1);
    }
}
