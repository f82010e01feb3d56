/* Compares the range index and the range cover with a linear search over random ranges. */

#include <criterion/criterion.h>

#include "services/gateway/watch/range_cover.h"
#include "services/gateway/watch/range_index.h"

TestSuite(gateway_watch_ranges, .timeout = 60);

#define KEY_COUNT   2000
#define RANGE_COUNT 300

/* Two-byte keys in ascending order. */
static uint8_t keys[KEY_COUNT][2];

static struct nk_bytes key_at(uint64_t number)
{
    keys[number][0] = (uint8_t)(number >> 5);
    keys[number][1] = (uint8_t)(number & 31);
    return nk_bytes_of(keys[number], sizeof keys[number]);
}

/* Returns a range of at most `width_max` keys, which is occasionally unbounded on one side. */
static struct nk_key_range random_range(struct nk_prng *prng, uint64_t width_max)
{
    uint64_t first = nk_prng_below(prng, KEY_COUNT - 1);
    uint64_t limit = first + nk_prng_between(prng, 1, width_max);
    return (struct nk_key_range){
        .start = first < 10 ? nk_bytes_of(NULL, 0) : key_at(first),
        .end = limit >= KEY_COUNT - 10 ? nk_bytes_of(NULL, 0) : key_at(limit),
    };
}

Test(gateway_watch_ranges, the_index_finds_exactly_the_ranges_that_contain_a_key)
{
    static struct range_node nodes[RANGE_COUNT];
    bool inserted[RANGE_COUNT] = {0};
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct range_index index;
    range_index_init(&index, 2);
    for (size_t step = 0; step < 5000; step++) {
        uint64_t changed = nk_prng_below(&prng, RANGE_COUNT);
        if (inserted[changed]) {
            range_index_remove(&index, &nodes[changed]);
        } else {
            nodes[changed].range = random_range(&prng, step % 7 == 0 ? 500 : 20);
            range_index_insert(&index, &nodes[changed]);
        }
        inserted[changed] = !inserted[changed];

        struct nk_bytes key = key_at(nk_prng_below(&prng, KEY_COUNT));
        int found[RANGE_COUNT] = {0};
        for (struct range_node *node = range_index_first(&index, key); node != NULL;
             node = range_index_next(node, key)) {
            found[node - nodes]++;
        }
        size_t mismatches = 0;
        for (size_t i = 0; i < RANGE_COUNT; i++) {
            mismatches += found[i] != (inserted[i] && nk_key_range_contains(nodes[i].range, key));
        }
        cr_assert_eq(mismatches, 0, "step %zu", step);
    }
}

static bool covers(const struct range_cover *cover, struct nk_bytes key)
{
    bool found = false;
    for (size_t i = 0; i < cover->count; i++) {
        found |= nk_key_range_contains(cover->ranges[i], key);
    }
    return found;
}

Test(gateway_watch_ranges, the_cover_is_exact_until_it_is_full_and_then_a_superset)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 3);
    struct range_cover cover = {0};
    bool added[KEY_COUNT] = {0};
    bool was_full = false;
    for (size_t step = 0; step < RANGE_COUNT; step++) {
        struct nk_key_range range = random_range(&prng, 8);
        range_cover_add(&cover, range);
        size_t mismatches = 0;
        for (size_t i = 0; i < KEY_COUNT; i++) {
            added[i] |= nk_key_range_contains(range, key_at(i));
            bool covered = covers(&cover, key_at(i));
            mismatches += added[i] ? !covered : covered && !was_full;
        }
        for (size_t i = 1; i < cover.count; i++) {
            mismatches += nk_key_range_ends_after(cover.ranges[i - 1], cover.ranges[i].start);
        }
        cr_assert(mismatches == 0 && cover.count <= NK_WATCH_RANGES_MAX, "step %zu", step);
        was_full |= cover.count == NK_WATCH_RANGES_MAX;
    }
    cr_expect(was_full);
    range_cover_clear(&cover);
}
