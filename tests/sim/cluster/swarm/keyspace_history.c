#include "tests/sim/cluster/swarm/keyspace.h"

#include "common/base/alloc.h"

/* Consecutive responses are never this far apart, unless the floor has been raised. */
#define FLOOR_GAP_MIN 1000

static struct sim_world *world_of(const struct keyspace *keyspace)
{
    return keyspace->swarm->scenario.world;
}

struct keyspace_moment keyspace_now(const struct keyspace *keyspace)
{
    struct keyspace_moment now = keyspace->seen;
    now.time_us = world_of(keyspace)->now_us;
    return now;
}

void keyspace_observe(struct keyspace *keyspace, struct keyspace_moment sent, int64_t revision)
{
    if (revision < sent.revision) {
        sim_fail(world_of(keyspace), SIM_CHECK_REVISION,
                 "a request found revision %" PRId64 " after revision %" PRId64 " had been seen",
                 revision, sent.revision);
    }
    if (revision > keyspace->seen.revision + FLOOR_GAP_MIN) {
        swarm_count(keyspace->swarm, EVENT_KEYSPACE_FLOOR_RAISED);
    }
    if (revision > keyspace->seen.revision) {
        keyspace->seen.revision = revision;
    }
}

void keyspace_add_change(struct keyspace *keyspace, const Mvccpb__KeyValue *kv, bool is_deletion,
                         struct keyspace_changes *changes)
{
    size_t key =
        kv->key.len == (kv->key.len > 0 && kv->key.data[0] == 'c' ? NK_KEYSPACE_KEY_BYTES_MAX : 1)
            ? (size_t)(kv->key.data[0] - 'a')
            : SIZE_MAX;
    if (key >= KEYSPACE_KEYS || changes->values[key] != 0 || (!is_deletion && kv->value.len < 4)) {
        sim_fail(world_of(keyspace), SIM_CHECK_KEYSPACE, "a key is unknown, repeated or malformed");
    } else {
        changes->values[key] = is_deletion ? KEYSPACE_DELETED : nk_get_u32(kv->value.data);
    }
}

static struct keyspace_changes *find_changes(const struct keyspace *keyspace, int64_t revision)
{
    return nk_map_get(&keyspace->history, nk_bytes_of(&revision, sizeof revision));
}

bool keyspace_knows(const struct keyspace *keyspace, int64_t revision)
{
    return find_changes(keyspace, revision) != NULL;
}

void keyspace_learn(struct keyspace *keyspace, int64_t revision,
                    const struct keyspace_changes *changes)
{
    struct keyspace_changes *known = find_changes(keyspace, revision);
    if (known == NULL) {
        known = memcpy(nk_alloc(sizeof *known), changes, sizeof *known);
        (void)nk_map_put(&keyspace->history, nk_bytes_of(&revision, sizeof revision), known);
    } else if (memcmp(known->values, changes->values, sizeof known->values) != 0) {
        sim_fail(world_of(keyspace), SIM_CHECK_REVISION,
                 "revision %" PRId64 " denotes two different changes", revision);
    }
}

/* Checks that the key was last put in revision `put` with the number `value`. Both are 0 if the
 * read has found no key. */
static void check_key(struct keyspace *keyspace, int64_t revision, size_t key, int64_t put,
                      uint32_t value)
{
    int64_t last = revision;
    const struct keyspace_changes *changes;
    while ((changes = find_changes(keyspace, last)) != NULL && changes->values[key] == 0) {
        last--;
    }
    bool matches;
    if (changes != NULL || last == 1) {
        bool is_live = changes != NULL && changes->values[key] != KEYSPACE_DELETED;
        matches = is_live ? put == last && value == changes->values[key] : put == 0;
        keyspace->swarm->coverage->counts[EVENT_KEYSPACE_READ_VERIFIED]++;
    } else {
        /* The revision `last` is unknown, so the key may have any earlier state. */
        changes = find_changes(keyspace, put);
        matches = put <= last && (changes == NULL || changes->values[key] == value);
    }
    if (!matches) {
        sim_fail(world_of(keyspace), SIM_CHECK_KEYSPACE,
                 "a read of revision %" PRId64 " has key %zu from revision %" PRId64
                 ", which contradicts the history",
                 revision, key, put);
    }
}

void keyspace_check_range(struct keyspace *keyspace, int64_t revision,
                          const Etcdserverpb__RangeResponse *range)
{
    struct keyspace_changes found = {0};
    int64_t puts[KEYSPACE_KEYS] = {0};
    for (size_t i = 0; i < range->n_kvs && !world_of(keyspace)->failed; i++) {
        keyspace_add_change(keyspace, range->kvs[i], false, &found);
        if (!world_of(keyspace)->failed) {
            puts[range->kvs[i]->key.data[0] - 'a'] = range->kvs[i]->mod_revision;
        }
    }
    if (range->more || range->count != (int64_t)range->n_kvs) {
        sim_fail(world_of(keyspace), SIM_CHECK_KEYSPACE, "a range is incomplete");
    }
    for (size_t key = 0; key < KEYSPACE_KEYS; key++) {
        check_key(keyspace, revision, key, puts[key], found.values[key]);
        if (key > KEYSPACE_GROUP && found.values[key] != found.values[KEYSPACE_GROUP]) {
            sim_fail(world_of(keyspace), SIM_CHECK_KEYSPACE,
                     "a read of revision %" PRId64 " has a part of a deletion", revision);
        }
    }
}
