#include "services/shardhost/engine/lsm/version.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

void lsm_version_new(struct lsm_version **out_version)
{
    struct lsm_version *version = nk_alloc_zero(1, sizeof *version);
    version->references = 1;
    *out_version = version;
}

struct lsm_version *lsm_version_ref(struct lsm_version *version)
{
    version->references++;
    return version;
}

void lsm_version_release(struct lsm_version **version)
{
    if (*version == NULL) {
        return;
    }
    NK_ASSERT((*version)->references > 0);
    (*version)->references--;
    if ((*version)->references == 0) {
        for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
            struct lsm_level *level = &(*version)->levels[i];
            for (size_t t = 0; t < level->count; t++) {
                lsm_table_release(&level->tables[t]);
            }
            nk_free(level->tables);
        }
        nk_free(*version);
    }
    *version = NULL;
}

/* Returns whether `a` must precede `b` in the given level. Each flush covers higher log indexes
 * than the previous one, so the index determines the age of a level-0 table. */
static bool belongs_before(uint32_t level, const struct lsm_table *a, const struct lsm_table *b)
{
    const struct lsm_table_meta *left = lsm_table_meta(a);
    const struct lsm_table_meta *right = lsm_table_meta(b);
    return level == 0 ? left->index_max > right->index_max
                      : nk_bytes_compare(left->largest, right->smallest) < 0;
}

static bool list_contains(const struct lsm_level_table *items, size_t count, uint32_t level,
                          const struct lsm_table *table)
{
    for (size_t i = 0; i < count; i++) {
        if (items[i].table == table && items[i].level == level) {
            return true;
        }
    }
    return false;
}

static void insert_table(struct lsm_level *level, uint32_t number, struct lsm_table *table)
{
    size_t at = level->count;
    while (at > 0 && belongs_before(number, table, level->tables[at - 1])) {
        level->tables[at] = level->tables[at - 1];
        at--;
    }
    level->tables[at] = lsm_table_ref(table);
    level->count++;
}

static void apply_to_level(const struct lsm_level *from, const struct lsm_change *change,
                           uint32_t number, struct lsm_level *to)
{
    size_t capacity = from->count;
    for (size_t i = 0; i < change->added_count; i++) {
        capacity += change->added[i].level == number;
    }
    if (capacity == 0) {
        return;
    }
    to->tables = nk_alloc(capacity * sizeof(struct lsm_table *));
    for (size_t i = 0; i < from->count; i++) {
        if (!list_contains(change->removed, change->removed_count, number, from->tables[i])) {
            to->tables[to->count++] = lsm_table_ref(from->tables[i]);
        }
    }
    for (size_t i = 0; i < change->added_count; i++) {
        if (change->added[i].level == number) {
            insert_table(to, number, change->added[i].table);
        }
    }
}

void lsm_version_apply(const struct lsm_version *base, const struct lsm_change *change,
                       struct lsm_version **out_version)
{
    struct lsm_version *version = NULL;
    lsm_version_new(&version);
    for (uint32_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        apply_to_level(&base->levels[i], change, i, &version->levels[i]);
    }
    NK_ASSERT(lsm_version_table_count(version) + change->removed_count ==
              lsm_version_table_count(base) + change->added_count);
    *out_version = version;
}

size_t lsm_version_table_count(const struct lsm_version *version)
{
    size_t count = 0;
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        count += version->levels[i].count;
    }
    return count;
}

uint64_t lsm_version_bytes(const struct lsm_version *version)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        for (size_t t = 0; t < version->levels[i].count; t++) {
            bytes += lsm_table_meta(version->levels[i].tables[t])->size_bytes;
        }
    }
    return bytes;
}

bool lsm_version_valid(const struct lsm_version *version)
{
    for (uint32_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &version->levels[i];
        for (size_t t = 1; t < level->count; t++) {
            if (!belongs_before(i, level->tables[t - 1], level->tables[t])) {
                return false;
            }
        }
    }
    return true;
}

bool lsm_version_has_obsolete_tables(const struct lsm_version *version)
{
    for (size_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        const struct lsm_level *level = &version->levels[i];
        for (size_t t = 0; t < level->count; t++) {
            if (lsm_table_is_obsolete(level->tables[t])) {
                return true;
            }
        }
    }
    return false;
}
