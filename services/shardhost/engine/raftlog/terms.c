#include "services/shardhost/engine/raftlog/terms.h"

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/base/units.h"

void raftlog_terms_deinit(struct raftlog_terms *terms)
{
    nk_free(terms->runs);
    *terms = (struct raftlog_terms){0};
}

void raftlog_terms_add(struct raftlog_terms *terms, struct raftlog_position entry)
{
    struct raftlog_position previous = terms->last;
    terms->last = entry;
    if (terms->count > 0 && entry.index - 1 == previous.index && entry.term == previous.term) {
        return;
    }
    if (entry.index - 1 > previous.index) {
        terms->count = 0;
    }
    while (terms->count > 0 && terms->runs[terms->count - 1].index >= entry.index) {
        terms->count--;
    }
    if (terms->count == 0 || terms->runs[terms->count - 1].term != entry.term) {
        terms->runs = nk_grow(terms->runs, terms->count, &terms->capacity, sizeof *terms->runs);
        terms->runs[terms->count++] = entry;
    }
}

static uint64_t last_index_of_run(const struct raftlog_terms *terms, size_t i)
{
    return i + 1 < terms->count ? terms->runs[i + 1].index - 1 : terms->last.index;
}

void raftlog_terms_trim(struct raftlog_terms *terms, uint64_t index)
{
    size_t dropped = 0;
    while (dropped + 1 < terms->count && last_index_of_run(terms, dropped) <= index) {
        dropped++;
    }
    if (dropped > 0) {
        terms->count -= dropped;
        memmove(terms->runs, terms->runs + dropped, terms->count * sizeof *terms->runs);
    }
}

uint64_t raftlog_terms_hash(const struct raftlog_terms *terms, struct raftlog_position released,
                            uint64_t hash)
{
    for (size_t i = 0; i < terms->count; i++) {
        uint64_t last = last_index_of_run(terms, i);
        if (last > released.index && terms->runs[i].term >= released.term) {
            uint8_t run[24];
            nk_put_u64(run, terms->runs[i].term);
            nk_put_u64(run + 8, nk_max_u64(terms->runs[i].index, released.index + 1));
            nk_put_u64(run + 16, last);
            hash = nk_xxh64(nk_bytes_of(run, sizeof run), hash);
        }
    }
    return hash;
}
