#include "services/shardhost/engine/raftlog/segment_index.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/base/units.h"
#include "common/base/warm.h"

static struct raftlog_segment *segment_of(const struct nk_list *link)
{
    return NK_CONTAINER_OF(link, struct raftlog_segment, link);
}

static struct raftlog_hold *hold_from_shard_link(struct nk_list *link)
{
    return NK_CONTAINER_OF(link, struct raftlog_hold, shard_link);
}

static struct raftlog_segment *newest_segment(const struct raftlog_segment_index *segment_index)
{
    NK_ASSERT(segment_index->segment_count > 0);
    return segment_of(segment_index->segments.prev);
}

/* Returns whether records may still be appended to the segment. */
static bool is_open(const struct raftlog_segment_index *segment_index,
                    const struct raftlog_segment *segment)
{
    return segment == newest_segment(segment_index) && !segment_index->newest_closed;
}

static struct nk_bytes key_of(const uint32_t *id)
{
    return nk_bytes_of(id, sizeof *id);
}

static struct raftlog_shard *shard_get(struct raftlog_segment_index *segment_index, uint32_t id)
{
    struct raftlog_shard **recent = &segment_index->recent[id % RAFTLOG_RECENT_SHARDS];
    if (*recent != NULL && (*recent)->id == id) {
        return *recent;
    }
    struct raftlog_shard *shard = nk_map_get(&segment_index->shards, key_of(&id));
    if (shard == NULL) {
        shard = nk_alloc_zero(1, sizeof *shard);
        shard->id = id;
        nk_list_init(&shard->holds);
        nk_list_init(&shard->state);
        nk_list_init(&shard->configurations);
        (void)nk_map_put(&segment_index->shards, key_of(&id), shard);
    }
    *recent = shard;
    return shard;
}

void raftlog_index_warm(const struct raftlog_segment_index *segment_index, uint32_t shard_id,
                        unsigned depth)
{
    struct raftlog_shard *const *recent = &segment_index->recent[shard_id % RAFTLOG_RECENT_SHARDS];
    if (depth == 0) {
        nk_warm(recent, sizeof *recent);
    } else if (depth == 1) {
        nk_warm(*recent, sizeof **recent);
    } else if (*recent != NULL && (*recent)->spans.count > 0) {
        const struct raftlog_shard *shard = *recent;
        nk_warm(shard->spans.items, sizeof *shard->spans.items);
        nk_warm(&shard->spans.items[shard->spans.count - 1], sizeof *shard->spans.items);
        nk_warm(shard->holds.prev, sizeof(struct raftlog_hold));
        nk_warm(shard->configurations.prev, sizeof(struct raftlog_configuration));
    }
}

static void link_state(struct raftlog_shard *shard, struct raftlog_segment *segment)
{
    nk_list_remove(&shard->state);
    nk_list_append(&segment->states, &shard->state);
    shard->state_sequence = segment->sequence;
}

static void hold_free(struct raftlog_hold *hold)
{
    hold->segment->hold_count--;
    nk_list_remove(&hold->segment_link);
    nk_list_remove(&hold->shard_link);
    nk_free(hold);
}

/* Frees a raftlog_hold after its entries have been released. The segment still cannot be dropped
 * until the shard's released index has been written in a new STATE record. */
static void hold_release(struct raftlog_hold *hold)
{
    struct raftlog_shard *shard = hold->shard;
    struct raftlog_segment *segment = hold->segment;
    hold_free(hold);
    if (!nk_list_empty(&shard->state) && segment->sequence < shard->state_sequence) {
        link_state(shard, segment);
    }
}

static struct raftlog_configuration *configuration_of(const struct nk_list *link)
{
    return NK_CONTAINER_OF(link, struct raftlog_configuration, link);
}

static void configuration_free(struct raftlog_configuration *configuration)
{
    nk_list_remove(&configuration->link);
    nk_free(configuration);
}

static void shard_free(struct raftlog_shard *shard)
{
    NK_LIST_FOR_EACH_SAFE (struct raftlog_configuration, configuration, &shard->configurations,
                           link) {
        configuration_free(configuration);
    }
    NK_LIST_FOR_EACH_SAFE (struct raftlog_hold, hold, &shard->holds, shard_link) {
        hold_free(hold);
    }
    nk_list_remove(&shard->state);
    raftlog_spans_deinit(&shard->spans);
    raftlog_terms_deinit(&shard->terms);
    nk_free(shard);
}

void raftlog_index_init(struct raftlog_segment_index *segment_index)
{
    memset(segment_index, 0, sizeof *segment_index);
    nk_map_init(&segment_index->shards);
    nk_list_init(&segment_index->segments);
}

void raftlog_index_deinit(struct raftlog_segment_index *segment_index)
{
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&segment_index->shards, &position); entry != NULL;
         entry = nk_map_next(&segment_index->shards, &position)) {
        shard_free(entry->value);
    }
    nk_map_deinit(&segment_index->shards);
    while (!nk_list_empty(&segment_index->segments)) {
        raftlog_index_drop(segment_index);
    }
}

void raftlog_index_add_segment(struct raftlog_segment_index *segment_index, uint64_t sequence,
                               uint64_t previous_length)
{
    if (segment_index->segment_count > 0) {
        NK_ASSERT(newest_segment(segment_index)->sequence + 1 == sequence);
        newest_segment(segment_index)->length = previous_length;
        segment_index->closed_bytes += previous_length;
    }
    struct raftlog_segment *segment = nk_alloc_zero(1, sizeof *segment);
    segment->sequence = sequence;
    nk_list_init(&segment->holds);
    nk_list_init(&segment->states);
    nk_list_append(&segment_index->segments, &segment->link);
    segment_index->segment_count++;
    segment_index->newest_closed = false;
}

/* Updates the holds after the entries at and after `index` have been overwritten. */
static void truncate_holds(struct raftlog_shard *shard, uint64_t index)
{
    for (struct nk_list *link = shard->holds.prev; link != &shard->holds;) {
        struct raftlog_hold *hold = hold_from_shard_link(link);
        link = link->prev;
        if (hold->index_max < index) {
            return;
        }
        hold->index_max = index - 1;
        if (hold->index_max <= shard->released.index) {
            hold_release(hold);
        } else if (hold->shard_link.prev != &shard->holds &&
                   hold_from_shard_link(hold->shard_link.prev)->index_max >= hold->index_max) {
            /* All of the shard's entries in this segment are overwritten, and the surviving entries
             * are in an older segment. */
            hold_free(hold);
        }
    }
}

static void add_configuration(struct raftlog_shard *shard, uint64_t index, struct nk_bytes bytes,
                              bool is_base)
{
    struct raftlog_configuration *added = nk_alloc(sizeof *added + bytes.size);
    *added = (struct raftlog_configuration){.index = index, .is_base = is_base, .size = bytes.size};
    if (bytes.size > 0) {
        memcpy(added->bytes, bytes.data, bytes.size);
    }
    struct nk_list *next = &shard->configurations;
    while (next->prev != &shard->configurations && configuration_of(next->prev)->index > index) {
        next = next->prev;
    }
    nk_list_insert_before(next, &added->link);
}

/* Discards the configurations of the overwritten entries at and after `index`. */
static void truncate_configurations(struct raftlog_shard *shard, uint64_t index)
{
    for (struct nk_list *link = shard->configurations.prev; link != &shard->configurations;) {
        struct raftlog_configuration *configuration = configuration_of(link);
        link = link->prev;
        if (configuration->index < index || configuration->index <= shard->logged_released.index) {
            return;
        }
        if (!configuration->is_base) {
            configuration_free(configuration);
        }
    }
}

/* Returns the oldest segment from which entries can be read for followers. */
static uint64_t oldest_readable(const struct raftlog_segment_index *segment_index)
{
    return nk_max_u64(segment_of(segment_index->segments.next)->sequence,
                      segment_index->gap_sequence + 1);
}

static void track_entry(struct raftlog_segment_index *segment_index, struct raftlog_shard *shard,
                        const struct raftlog_record *record)
{
    uint64_t index = record->index;
    raftlog_terms_add(&shard->terms, (struct raftlog_position){index, record->term});
    raftlog_spans_trim(&shard->spans, oldest_readable(segment_index));
    raftlog_spans_add(&shard->spans, newest_segment(segment_index)->sequence,
                      (struct raftlog_position){index, record->term});
    truncate_holds(shard, index);
    truncate_configurations(shard, index);
    if (record->entry_kind == RAFTLOG_CONFIGURATION_KIND && index > shard->logged_released.index) {
        add_configuration(shard, index, record->payload, false);
    }
    if (index <= shard->released.index) {
        return;
    }
    struct raftlog_segment *segment = newest_segment(segment_index);
    bool empty = nk_list_empty(&shard->holds);
    struct raftlog_hold *hold = empty ? NULL : hold_from_shard_link(shard->holds.prev);
    if (empty || hold->segment != segment) {
        hold = nk_alloc_zero(1, sizeof *hold);
        hold->segment = segment;
        hold->shard = shard;
        nk_list_init(&hold->segment_link);
        nk_list_init(&hold->shard_link);
        nk_list_append(&segment->holds, &hold->segment_link);
        segment->hold_count++;
        nk_list_append(&shard->holds, &hold->shard_link);
    }
    hold->index_max = index;
    hold->term = nk_max_u64(hold->term, record->term);
}

/* Returns the latest configuration at or before `index`, or NULL. */
static const struct raftlog_configuration *configuration_at(const struct raftlog_shard *shard,
                                                            uint64_t index)
{
    const struct nk_list *link = shard->configurations.prev;
    while (link != &shard->configurations && configuration_of(link)->index > index) {
        link = link->prev;
    }
    return link != &shard->configurations ? configuration_of(link) : NULL;
}

static struct nk_bytes configuration_bytes(const struct raftlog_shard *shard, uint64_t index)
{
    const struct raftlog_configuration *found = configuration_at(shard, index);
    return found != NULL ? nk_bytes_of(found->bytes, found->size) : nk_bytes_of(NULL, 0);
}

static uint64_t hash_record(const struct raftlog_record *record)
{
    struct nk_buf encoded = {0};
    raftlog_record_encode(record, &encoded);
    uint64_t hash = nk_xxh64(nk_buf_bytes(&encoded), 0);
    nk_buf_deinit(&encoded);
    return hash;
}

/* Updates the shard's state from a STATE record. The record's configurations replace the stored
 * configurations up to the released index, and the configuration of the previous snapshot. The old
 * configurations are freed last, because the record may point into them. */
static void track_state(struct raftlog_shard *shard, const struct raftlog_record *record)
{
    const struct raftlog_state *state = &record->state;
    struct nk_list old;
    nk_list_init(&old);
    NK_LIST_FOR_EACH_SAFE (struct raftlog_configuration, configuration, &shard->configurations,
                           link) {
        if (configuration->index <= state->released.index || configuration->is_base) {
            nk_list_remove(&configuration->link);
            nk_list_append(&old, &configuration->link);
        }
    }
    shard->term = record->term;
    shard->vote = record->index;
    shard->replica = state->replica;
    shard->logged_released = state->released;
    shard->logged_never_written = state->never_written;
    shard->base = state->base;
    shard->state_hash = hash_record(record);
    raftlog_terms_trim(&shard->terms, state->released.index);
    add_configuration(shard, state->released.index, state->configuration, false);
    if (state->base.index > 0) {
        add_configuration(shard, state->base.index, state->base_configuration, true);
        raftlog_spans_rebase(&shard->spans, state->base);
    }
    while (!nk_list_empty(&old)) {
        configuration_free(configuration_of(old.next));
    }
}

void raftlog_index_add_record(struct raftlog_segment_index *segment_index,
                              const struct raftlog_record *record)
{
    segment_index->ends_with_checkpoint = raftlog_is_checkpoint(record);
    if (segment_index->ends_with_checkpoint) {
        segment_index->checkpoint_outdated = false;
        return;
    }
    if (record->kind == RAFTLOG_COMMIT) {
        /* The record holds no segment. Its entry is in the same or an earlier segment, so the
         * tables contain that entry by the time the record is dropped. */
        return;
    }
    if (record->kind == RAFTLOG_FORGET) {
        struct raftlog_shard *shard = nk_map_remove(&segment_index->shards, key_of(&record->shard));
        if (shard != NULL) {
            segment_index->recent[shard->id % RAFTLOG_RECENT_SHARDS] = NULL;
            shard_free(shard);
        }
        return;
    }
    struct raftlog_shard *shard = shard_get(segment_index, record->shard);
    if (record->kind == RAFTLOG_ENTRY) {
        track_entry(segment_index, shard, record);
        return;
    }
    NK_ASSERT(record->kind == RAFTLOG_STATE);
    track_state(shard, record);
    link_state(shard, newest_segment(segment_index));
}

/* A lost record may have overwritten any earlier entry, so the terms of those entries must not be
 * sent to followers. */
void raftlog_index_add_gap(struct raftlog_segment_index *segment_index)
{
    segment_index->gap_sequence = newest_segment(segment_index)->sequence;
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&segment_index->shards, &position); entry != NULL;
         entry = nk_map_next(&segment_index->shards, &position)) {
        raftlog_spans_deinit(&((struct raftlog_shard *)entry->value)->spans);
    }
}

void raftlog_index_digest(const struct raftlog_segment_index *segment_index,
                          uint8_t out[RAFTLOG_CHECKPOINT_BYTES])
{
    memset(out, 0, RAFTLOG_CHECKPOINT_BYTES);
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&segment_index->shards, &position); entry != NULL;
         entry = nk_map_next(&segment_index->shards, &position)) {
        const struct raftlog_shard *shard = entry->value;
        uint8_t *digest = out + (size_t)8 * (shard->id % RAFTLOG_BUCKETS);
        uint64_t hash =
            raftlog_terms_hash(&shard->terms, shard->logged_released, shard->state_hash);
        nk_put_u64(digest, nk_get_u64(digest) + hash);
    }
}

static void release_entries(struct raftlog_segment_index *segment_index, uint32_t shard_id,
                            struct raftlog_position position, bool never_written)
{
    struct raftlog_shard *shard = nk_map_get(&segment_index->shards, key_of(&shard_id));
    if (shard == NULL || position.index <= shard->released.index) {
        return;
    }
    shard->released = position;
    shard->released_never_written = never_written;
    segment_index->checkpoint_outdated |= position.index > shard->logged_released.index;
    NK_LIST_FOR_EACH_SAFE (struct raftlog_hold, hold, &shard->holds, shard_link) {
        /* Later entries with a lower term conflict with the released entry, so they are obsolete
         * too. */
        if (hold->index_max > position.index && hold->term >= position.term) {
            return;
        }
        hold_release(hold);
    }
}

void raftlog_index_release(struct raftlog_segment_index *segment_index, uint32_t shard_id,
                           struct raftlog_position position)
{
    release_entries(segment_index, shard_id, position, false);
}

void raftlog_index_release_never_written(struct raftlog_segment_index *segment_index,
                                         uint32_t shard_id, struct raftlog_position position)
{
    release_entries(segment_index, shard_id, position, true);
}

static void complete_state(const struct raftlog_shard *shard, struct raftlog_state *state)
{
    bool advanced = shard->released.index >= shard->logged_released.index;
    state->released = advanced ? shard->released : shard->logged_released;
    state->never_written = advanced ? shard->released_never_written : shard->logged_never_written;
    if (state->replica == 0) {
        state->replica = shard->replica;
        state->configuration = configuration_bytes(shard, state->released.index);
    }
    if (state->base.index == 0 && shard->base.index > state->released.index) {
        state->base = shard->base;
        state->base_configuration = configuration_bytes(shard, shard->base.index);
    } else if (state->base.index <= state->released.index) {
        /* The snapshot only replaces corrupt tables and does not supersede any unreleased
         * entries. */
        state->base = (struct raftlog_position){0, 0};
        state->base_configuration = nk_bytes_of(NULL, 0);
    }
}

void raftlog_index_complete_state(const struct raftlog_segment_index *segment_index,
                                  struct raftlog_record *state)
{
    const struct raftlog_shard *shard = nk_map_get(&segment_index->shards, key_of(&state->shard));
    if (shard != NULL) {
        complete_state(shard, &state->state);
    }
}

struct nk_bytes raftlog_index_configuration(const struct raftlog_segment_index *segment_index,
                                            uint32_t shard_id, uint64_t index)
{
    const struct raftlog_shard *shard = nk_map_get(&segment_index->shards, key_of(&shard_id));
    return shard != NULL ? configuration_bytes(shard, index) : nk_bytes_of(NULL, 0);
}

bool raftlog_index_has_shard(const struct raftlog_segment_index *segment_index, uint32_t shard)
{
    return nk_map_get(&segment_index->shards, key_of(&shard)) != NULL;
}

struct raftlog_segment *raftlog_index_droppable(const struct raftlog_segment_index *segment_index)
{
    if (nk_list_empty(&segment_index->segments)) {
        return NULL;
    }
    struct raftlog_segment *oldest = segment_of(segment_index->segments.next);
    if (segment_index->segment_count < 2 &&
        !(segment_index->newest_closed && !nk_list_empty(&oldest->states))) {
        return NULL;
    }
    size_t count;
    bool retained = segment_index->retained_max > 0 &&
                    raftlog_index_retained(segment_index, &count) <= segment_index->retained_max;
    return nk_list_empty(&oldest->holds) && !retained ? oldest : NULL;
}

uint64_t raftlog_index_retained(const struct raftlog_segment_index *segment_index,
                                size_t *out_count)
{
    uint64_t bytes = 0;
    *out_count = 0;
    NK_LIST_FOR_EACH (const struct raftlog_segment, segment, &segment_index->segments, link) {
        if (segment == newest_segment(segment_index) || !nk_list_empty(&segment->holds)) {
            break;
        }
        bytes += segment->length;
        ++*out_count;
    }
    return bytes;
}

uint64_t raftlog_index_oldest(const struct raftlog_segment_index *segment_index)
{
    return nk_list_empty(&segment_index->segments)
               ? 0
               : segment_of(segment_index->segments.next)->sequence;
}

uint64_t raftlog_index_last_unneeded(const struct raftlog_segment_index *segment_index)
{
    uint64_t last = 0;
    NK_LIST_FOR_EACH (const struct raftlog_segment, segment, &segment_index->segments, link) {
        if (segment == newest_segment(segment_index) || !nk_list_empty(&segment->holds) ||
            !nk_list_empty(&segment->states)) {
            break;
        }
        last = segment->sequence;
    }
    return last;
}

uint64_t raftlog_index_length(const struct raftlog_segment_index *segment_index, uint64_t sequence)
{
    NK_LIST_FOR_EACH (const struct raftlog_segment, segment, &segment_index->segments, link) {
        if (segment->sequence == sequence) {
            return segment->length;
        }
    }
    return 0;
}

const struct raftlog_spans *raftlog_index_spans(const struct raftlog_segment_index *segment_index,
                                                uint32_t shard_id)
{
    struct raftlog_shard *shard = nk_map_get(&segment_index->shards, key_of(&shard_id));
    if (shard == NULL) {
        return NULL;
    }
    raftlog_spans_trim(&shard->spans, oldest_readable(segment_index));
    return &shard->spans;
}

/* Returns an up-to-date STATE record for the shard. */
static struct raftlog_record state_record(const struct raftlog_shard *shard)
{
    struct raftlog_record record = {
        .kind = RAFTLOG_STATE, .shard = shard->id, .term = shard->term, .index = shard->vote};
    complete_state(shard, &record.state);
    return record;
}

bool raftlog_index_next_unlogged_release(const struct raftlog_segment_index *segment_index,
                                         size_t *position, struct raftlog_record *out_record)
{
    for (struct nk_map_entry *entry = nk_map_next(&segment_index->shards, position); entry != NULL;
         entry = nk_map_next(&segment_index->shards, position)) {
        const struct raftlog_shard *shard = entry->value;
        if (!nk_list_empty(&shard->state) && shard->released.index > shard->logged_released.index) {
            *out_record = state_record(shard);
            return true;
        }
    }
    return false;
}

bool raftlog_index_worth_dropping(const struct raftlog_segment_index *segment_index,
                                  uint64_t segment_bytes)
{
    if (raftlog_index_droppable(segment_index) == NULL) {
        return false;
    }
    uint64_t freed = 0;
    uint64_t written = 0;
    size_t count;
    uint64_t retained = raftlog_index_retained(segment_index, &count);
    NK_LIST_FOR_EACH (const struct raftlog_segment, segment, &segment_index->segments, link) {
        if (is_open(segment_index, segment)) {
            break;
        }
        if (!nk_list_empty(&segment->holds) ||
            (segment_index->retained_max > 0 && retained <= segment_index->retained_max)) {
            break;
        }
        retained -= segment->length;
        freed += segment_bytes;
        NK_LIST_FOR_EACH (const struct raftlog_shard, shard, &segment->states, state) {
            struct raftlog_record copy = state_record(shard);
            written += raftlog_record_size(&copy);
        }
    }
    return freed > 0 && 2 * written <= freed;
}

bool raftlog_index_next_state(const struct raftlog_segment *segment,
                              struct raftlog_record *out_record)
{
    if (nk_list_empty(&segment->states)) {
        return false;
    }
    *out_record = state_record(NK_LIST_FIRST(struct raftlog_shard, &segment->states, state));
    return true;
}

struct raftlog_segment *raftlog_index_outdated(const struct raftlog_segment_index *segment_index,
                                               uint64_t limit)
{
    NK_LIST_FOR_EACH (struct raftlog_segment, segment, &segment_index->segments, link) {
        if (segment == newest_segment(segment_index) || !nk_list_empty(&segment->holds) ||
            segment->sequence >= limit) {
            return NULL;
        }
        if (!nk_list_empty(&segment->states)) {
            return segment;
        }
    }
    return NULL;
}

void raftlog_index_drop(struct raftlog_segment_index *segment_index)
{
    /* The analyzer does not see that a segment is unlinked before it is freed. */
    /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc) */
    struct raftlog_segment *segment = segment_of(segment_index->segments.next);
    NK_ASSERT(nk_list_empty(&segment->holds));
    NK_ASSERT(nk_list_empty(&segment->states));
    nk_list_remove(&segment->link);
    segment_index->segment_count--;
    segment_index->checkpoint_outdated = true;
    segment_index->closed_bytes -= segment->length;
    nk_free(segment);
}

const struct raftlog_hold *
raftlog_index_oldest_hold(const struct raftlog_segment_index *segment_index,
                          bool (*skip)(void *ctx, uint32_t shard), void *ctx)
{
    NK_LIST_FOR_EACH (const struct raftlog_segment, segment, &segment_index->segments, link) {
        if (is_open(segment_index, segment)) {
            break;
        }
        NK_LIST_FOR_EACH (const struct raftlog_hold, hold, &segment->holds, segment_link) {
            if (skip == NULL || !skip(ctx, hold->shard->id)) {
                return hold;
            }
        }
    }
    return NULL;
}

uint64_t raftlog_index_closed_bytes_from(const struct raftlog_segment_index *segment_index,
                                         uint64_t sequence)
{
    uint64_t bytes = 0;
    NK_LIST_FOR_EACH (const struct raftlog_segment, segment, &segment_index->segments, link) {
        bytes += segment->sequence >= sequence ? segment->length : 0;
    }
    return bytes;
}

uint64_t raftlog_index_projected_bytes(const struct raftlog_segment_index *segment_index,
                                       uint64_t newest_bytes, uint64_t round_bytes)
{
    uint64_t peak_bytes = 0;
    uint64_t bytes_to_end = segment_index->closed_bytes + newest_bytes;
    NK_LIST_FOR_EACH (const struct raftlog_segment, segment, &segment_index->segments, link) {
        if (segment->hold_count > 0) {
            uint64_t growth_bytes = round_bytes * segment->hold_count / segment_index->shards.count;
            peak_bytes = nk_max_u64(peak_bytes, bytes_to_end + growth_bytes);
        }
        bytes_to_end -= segment->length;
    }
    return peak_bytes;
}

bool raftlog_index_check(const struct raftlog_segment_index *segment_index)
{
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&segment_index->shards, &position); entry != NULL;
         entry = nk_map_next(&segment_index->shards, &position)) {
        const struct raftlog_shard *shard = entry->value;
        uint64_t index = shard->released.index;
        uint64_t sequence = 0;
        NK_LIST_FOR_EACH (const struct raftlog_hold, hold, &shard->holds, shard_link) {
            NK_ASSERT(hold->index_max > index);
            NK_ASSERT(hold->segment->sequence > sequence);
            index = hold->index_max;
            sequence = hold->segment->sequence;
        }
    }
    return true;
}
