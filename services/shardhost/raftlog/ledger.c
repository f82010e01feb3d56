#include "services/shardhost/raftlog/ledger.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/shardhost/raftlog/layout.h"

static struct raftlog_segment *segment_of(const struct nk_list *link)
{
    return NK_CONTAINER_OF(link, struct raftlog_segment, link);
}

static struct raftlog_hold *hold_of_shard(struct nk_list *link)
{
    return NK_CONTAINER_OF(link, struct raftlog_hold, of_shard);
}

static struct raftlog_segment *newest(const struct raftlog_ledger *ledger)
{
    NK_ASSERT(ledger->segment_count > 0);
    return segment_of(ledger->segments.prev);
}

static struct nk_bytes key_of(const uint32_t *id)
{
    return nk_bytes_of(id, sizeof *id);
}

static struct raftlog_shard *shard_get(struct raftlog_ledger *ledger, uint32_t id)
{
    struct raftlog_shard *shard = nk_map_get(&ledger->shards, key_of(&id));
    if (shard == NULL) {
        shard = nk_alloc_zero(1, sizeof *shard);
        shard->id = id;
        nk_list_init(&shard->holds);
        nk_list_init(&shard->state);
        nk_list_init(&shard->configurations);
        (void)nk_map_put(&ledger->shards, key_of(&id), shard);
    }
    return shard;
}

static void link_state(struct raftlog_shard *shard, struct raftlog_segment *segment)
{
    nk_list_remove(&shard->state);
    nk_list_append(&segment->states, &shard->state);
    shard->state_sequence = segment->sequence;
}

static void hold_free(struct raftlog_hold *hold)
{
    nk_list_remove(&hold->of_segment);
    nk_list_remove(&hold->of_shard);
    nk_free(hold);
}

/* The entries have been released: the STATE has to say so before the segment is dropped. */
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
    while (!nk_list_empty(&shard->configurations)) {
        configuration_free(configuration_of(shard->configurations.next));
    }
    while (!nk_list_empty(&shard->holds)) {
        hold_free(hold_of_shard(shard->holds.next));
    }
    nk_list_remove(&shard->state);
    raftlog_spans_deinit(&shard->spans);
    nk_free(shard);
}

void raftlog_ledger_init(struct raftlog_ledger *ledger)
{
    memset(ledger, 0, sizeof *ledger);
    nk_map_init(&ledger->shards);
    nk_list_init(&ledger->segments);
}

void raftlog_ledger_deinit(struct raftlog_ledger *ledger)
{
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&ledger->shards, &position); entry != NULL;
         entry = nk_map_next(&ledger->shards, &position)) {
        shard_free(entry->value);
    }
    nk_map_deinit(&ledger->shards);
    while (!nk_list_empty(&ledger->segments)) {
        raftlog_ledger_drop(ledger);
    }
}

void raftlog_ledger_grow(struct raftlog_ledger *ledger, uint64_t sequence, uint64_t previous_length)
{
    if (ledger->segment_count > 0) {
        NK_ASSERT(newest(ledger)->sequence + 1 == sequence);
        newest(ledger)->length = previous_length;
        ledger->closed_bytes += previous_length;
    }
    struct raftlog_segment *segment = nk_alloc_zero(1, sizeof *segment);
    segment->sequence = sequence;
    nk_list_init(&segment->holds);
    nk_list_init(&segment->states);
    nk_list_append(&ledger->segments, &segment->link);
    ledger->segment_count++;
    ledger->newest_closed = false;
}

/* Entries at `index` and above are void: they need no segment. */
static void void_from(struct raftlog_shard *shard, uint64_t index)
{
    for (struct nk_list *link = shard->holds.prev; link != &shard->holds;) {
        struct raftlog_hold *hold = hold_of_shard(link);
        link = link->prev;
        if (hold->index_max < index) {
            return;
        }
        hold->index_max = index - 1;
        if (hold->index_max <= shard->released.index) {
            hold_release(hold);
        } else if (hold->of_shard.prev != &shard->holds &&
                   hold_of_shard(hold->of_shard.prev)->index_max >= hold->index_max) {
            /* All entries in this segment are void; those that are left are in an older one. */
            hold_free(hold);
        }
    }
}

static void add_configuration(struct raftlog_shard *shard, uint64_t index, struct nk_bytes bytes,
                              bool of_base)
{
    struct raftlog_configuration *added = nk_alloc(sizeof *added + bytes.size);
    *added = (struct raftlog_configuration){.index = index, .of_base = of_base, .size = bytes.size};
    if (bytes.size > 0) {
        memcpy(added->bytes, bytes.data, bytes.size);
    }
    struct nk_list *next = &shard->configurations;
    while (next->prev != &shard->configurations && configuration_of(next->prev)->index > index) {
        next = next->prev;
    }
    nk_list_insert_before(next, &added->link);
}

/* The entries at `index` and above are void, and so are their configurations. */
static void void_configurations(struct raftlog_shard *shard, uint64_t index)
{
    for (struct nk_list *link = shard->configurations.prev; link != &shard->configurations;) {
        struct raftlog_configuration *configuration = configuration_of(link);
        link = link->prev;
        if (configuration->index < index || configuration->index <= shard->told.index) {
            return;
        }
        if (!configuration->of_base) {
            configuration_free(configuration);
        }
    }
}

static void note_entry(struct raftlog_ledger *ledger, struct raftlog_shard *shard,
                       const struct raftlog_record *record)
{
    uint64_t index = record->index;
    raftlog_spans_trim(&shard->spans, segment_of(ledger->segments.next)->sequence);
    raftlog_spans_add(&shard->spans, newest(ledger)->sequence,
                      (struct raftlog_position){index, record->term});
    void_from(shard, index);
    void_configurations(shard, index);
    if (record->entry_kind == RAFTLOG_CONFIGURATION_KIND && index > shard->told.index) {
        add_configuration(shard, index, record->payload, false);
    }
    if (index <= shard->released.index) {
        return;
    }
    struct raftlog_segment *segment = newest(ledger);
    struct raftlog_hold *hold =
        nk_list_empty(&shard->holds) ? NULL : hold_of_shard(shard->holds.prev);
    if (hold == NULL || hold->segment != segment) {
        hold = nk_alloc_zero(1, sizeof *hold);
        hold->segment = segment;
        hold->shard = shard;
        nk_list_init(&hold->of_segment);
        nk_list_init(&hold->of_shard);
        nk_list_append(&segment->holds, &hold->of_segment);
        nk_list_append(&shard->holds, &hold->of_shard);
    }
    hold->index_max = index;
    hold->term = nk_max_u64(hold->term, record->term);
}

/* The last one at or below `index`; NULL: none. */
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

/* The configurations that the STATE has take the place of those up to the released index and of the
 * last base.  It may borrow from these, so they go last. */
static void note_state(struct raftlog_shard *shard, const struct raftlog_record *record)
{
    const struct raftlog_state *state = &record->state;
    struct nk_list old;
    nk_list_init(&old);
    for (struct nk_list *link = shard->configurations.next; link != &shard->configurations;) {
        struct raftlog_configuration *configuration = configuration_of(link);
        link = link->next;
        if (configuration->index <= state->released.index || configuration->of_base) {
            nk_list_remove(&configuration->link);
            nk_list_append(&old, &configuration->link);
        }
    }
    shard->term = record->term;
    shard->vote = record->index;
    shard->replica = state->replica;
    shard->told = state->released;
    shard->told_never_written = state->never_written;
    shard->base = state->base;
    add_configuration(shard, state->released.index, state->configuration, false);
    if (state->base.index > 0) {
        add_configuration(shard, state->base.index, state->base_configuration, true);
        raftlog_spans_rebase(&shard->spans, state->base);
    }
    while (!nk_list_empty(&old)) {
        configuration_free(configuration_of(old.next));
    }
}

void raftlog_ledger_note(struct raftlog_ledger *ledger, const struct raftlog_record *record)
{
    if (record->kind == RAFTLOG_FORGET) {
        struct raftlog_shard *shard = nk_map_remove(&ledger->shards, key_of(&record->shard));
        if (shard != NULL) {
            shard_free(shard);
        }
        return;
    }
    struct raftlog_shard *shard = shard_get(ledger, record->shard);
    if (record->kind == RAFTLOG_ENTRY) {
        note_entry(ledger, shard, record);
        return;
    }
    NK_ASSERT(record->kind == RAFTLOG_STATE);
    note_state(shard, record);
    link_state(shard, newest(ledger));
}

static void release_entries(struct raftlog_ledger *ledger, uint32_t shard_id,
                            struct raftlog_position position, bool never_written)
{
    struct raftlog_shard *shard = nk_map_get(&ledger->shards, key_of(&shard_id));
    if (shard == NULL || position.index <= shard->released.index) {
        return;
    }
    shard->released = position;
    shard->released_never_written = never_written;
    while (!nk_list_empty(&shard->holds)) {
        struct raftlog_hold *hold = hold_of_shard(shard->holds.next);
        /* Later entries with a lower term conflict with the released one: they are void. */
        if (hold->index_max > position.index && hold->term >= position.term) {
            return;
        }
        hold_release(hold);
    }
}

void raftlog_ledger_release(struct raftlog_ledger *ledger, uint32_t shard_id,
                            struct raftlog_position position)
{
    release_entries(ledger, shard_id, position, false);
}

void raftlog_ledger_release_never_written(struct raftlog_ledger *ledger, uint32_t shard_id,
                                          struct raftlog_position position)
{
    release_entries(ledger, shard_id, position, true);
}

static void complete(const struct raftlog_shard *shard, struct raftlog_state *state)
{
    bool advanced = shard->released.index >= shard->told.index;
    state->released = advanced ? shard->released : shard->told;
    state->never_written = advanced ? shard->released_never_written : shard->told_never_written;
    if (state->replica == 0) {
        state->replica = shard->replica;
        state->configuration = configuration_bytes(shard, state->released.index);
    }
    if (state->base.index == 0 && shard->base.index > state->released.index) {
        state->base = shard->base;
        state->base_configuration = configuration_bytes(shard, shard->base.index);
    } else if (state->base.index <= state->released.index) {
        /* It replaces damaged tables and voids nothing in the log. */
        state->base = (struct raftlog_position){0, 0};
        state->base_configuration = nk_bytes_of(NULL, 0);
    }
}

void raftlog_ledger_complete(const struct raftlog_ledger *ledger, struct raftlog_record *state)
{
    const struct raftlog_shard *shard = nk_map_get(&ledger->shards, key_of(&state->shard));
    if (shard != NULL) {
        complete(shard, &state->state);
    }
}

struct nk_bytes raftlog_ledger_configuration(const struct raftlog_ledger *ledger, uint32_t shard_id,
                                             uint64_t index)
{
    const struct raftlog_shard *shard = nk_map_get(&ledger->shards, key_of(&shard_id));
    return shard != NULL ? configuration_bytes(shard, index) : nk_bytes_of(NULL, 0);
}

bool raftlog_ledger_knows(const struct raftlog_ledger *ledger, uint32_t shard)
{
    return nk_map_get(&ledger->shards, key_of(&shard)) != NULL;
}

struct raftlog_segment *raftlog_ledger_unheld(const struct raftlog_ledger *ledger)
{
    if (nk_list_empty(&ledger->segments)) {
        return NULL;
    }
    struct raftlog_segment *oldest = segment_of(ledger->segments.next);
    if (ledger->segment_count < 2 && !(ledger->newest_closed && !nk_list_empty(&oldest->states))) {
        return NULL;
    }
    size_t count;
    bool kept =
        ledger->retained_max > 0 && raftlog_ledger_retained(ledger, &count) <= ledger->retained_max;
    return nk_list_empty(&oldest->holds) && !kept ? oldest : NULL;
}

uint64_t raftlog_ledger_retained(const struct raftlog_ledger *ledger, size_t *out_count)
{
    uint64_t bytes = 0;
    *out_count = 0;
    for (const struct nk_list *link = ledger->segments.next; link != ledger->segments.prev;
         link = link->next) {
        const struct raftlog_segment *segment = segment_of(link);
        if (!nk_list_empty(&segment->holds)) {
            break;
        }
        bytes += segment->length;
        ++*out_count;
    }
    return bytes;
}

uint64_t raftlog_ledger_oldest(const struct raftlog_ledger *ledger)
{
    return nk_list_empty(&ledger->segments) ? 0 : segment_of(ledger->segments.next)->sequence;
}

uint64_t raftlog_ledger_last_needless(const struct raftlog_ledger *ledger)
{
    uint64_t last = 0;
    for (const struct nk_list *link = ledger->segments.next; link != ledger->segments.prev;
         link = link->next) {
        const struct raftlog_segment *segment = segment_of(link);
        if (!nk_list_empty(&segment->holds) || !nk_list_empty(&segment->states)) {
            break;
        }
        last = segment->sequence;
    }
    return last;
}

uint64_t raftlog_ledger_length(const struct raftlog_ledger *ledger, uint64_t sequence)
{
    for (const struct nk_list *link = ledger->segments.next; link != &ledger->segments;
         link = link->next) {
        if (segment_of(link)->sequence == sequence) {
            return segment_of(link)->length;
        }
    }
    return 0;
}

const struct raftlog_spans *raftlog_ledger_spans(const struct raftlog_ledger *ledger,
                                                 uint32_t shard_id)
{
    struct raftlog_shard *shard = nk_map_get(&ledger->shards, key_of(&shard_id));
    if (shard == NULL) {
        return NULL;
    }
    raftlog_spans_trim(&shard->spans, segment_of(ledger->segments.next)->sequence);
    return &shard->spans;
}

/* The newest STATE as it has to be now. */
static struct raftlog_record state_record(const struct raftlog_shard *shard)
{
    struct raftlog_record record = {
        .kind = RAFTLOG_STATE, .shard = shard->id, .term = shard->term, .index = shard->vote};
    complete(shard, &record.state);
    return record;
}

static const struct raftlog_shard *shard_of_state(const struct nk_list *link)
{
    return NK_CONTAINER_OF(link, struct raftlog_shard, state);
}

bool raftlog_ledger_worth_dropping(const struct raftlog_ledger *ledger, uint64_t segment_bytes)
{
    if (raftlog_ledger_unheld(ledger) == NULL) {
        return false;
    }
    uint64_t freed = 0;
    uint64_t written = 0;
    size_t count;
    uint64_t retained = raftlog_ledger_retained(ledger, &count);
    const struct nk_list *end = ledger->newest_closed ? &ledger->segments : ledger->segments.prev;
    for (const struct nk_list *link = ledger->segments.next; link != end; link = link->next) {
        const struct raftlog_segment *segment = segment_of(link);
        if (!nk_list_empty(&segment->holds) ||
            (ledger->retained_max > 0 && retained <= ledger->retained_max)) {
            break;
        }
        retained -= segment->length;
        freed += segment_bytes;
        for (struct nk_list *state = segment->states.next; state != &segment->states;
             state = state->next) {
            struct raftlog_record copy = state_record(shard_of_state(state));
            written += raftlog_record_size(&copy);
        }
    }
    return freed > 0 && 2 * written <= freed;
}

bool raftlog_ledger_state_in(const struct raftlog_segment *segment,
                             struct raftlog_record *out_record)
{
    if (nk_list_empty(&segment->states)) {
        return false;
    }
    *out_record = state_record(shard_of_state(segment->states.next));
    return true;
}

struct raftlog_segment *raftlog_ledger_outdated(const struct raftlog_ledger *ledger, uint64_t limit)
{
    for (const struct nk_list *link = ledger->segments.next; link != ledger->segments.prev;
         link = link->next) {
        struct raftlog_segment *segment = segment_of(link);
        if (!nk_list_empty(&segment->holds) || segment->sequence >= limit) {
            return NULL;
        }
        if (!nk_list_empty(&segment->states)) {
            return segment;
        }
    }
    return NULL;
}

void raftlog_ledger_drop(struct raftlog_ledger *ledger)
{
    struct raftlog_segment *segment = segment_of(ledger->segments.next);
    NK_ASSERT(nk_list_empty(&segment->holds));
    NK_ASSERT(nk_list_empty(&segment->states));
    nk_list_remove(&segment->link);
    ledger->segment_count--;
    ledger->closed_bytes -= segment->length;
    nk_free(segment);
}

const struct raftlog_hold *raftlog_ledger_oldest_hold(const struct raftlog_ledger *ledger,
                                                      bool (*skip)(void *ctx, uint32_t shard),
                                                      void *ctx)
{
    const struct nk_list *end = ledger->newest_closed ? &ledger->segments : ledger->segments.prev;
    for (const struct nk_list *link = ledger->segments.next; link != end; link = link->next) {
        const struct raftlog_segment *segment = segment_of(link);
        for (struct nk_list *of = segment->holds.next; of != &segment->holds; of = of->next) {
            const struct raftlog_hold *hold = NK_CONTAINER_OF(of, struct raftlog_hold, of_segment);
            if (skip == NULL || !skip(ctx, hold->shard->id)) {
                return hold;
            }
        }
    }
    return NULL;
}

bool raftlog_ledger_check(const struct raftlog_ledger *ledger)
{
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&ledger->shards, &position); entry != NULL;
         entry = nk_map_next(&ledger->shards, &position)) {
        const struct raftlog_shard *shard = entry->value;
        uint64_t index = shard->released.index;
        uint64_t sequence = 0;
        for (struct nk_list *link = shard->holds.next; link != &shard->holds; link = link->next) {
            const struct raftlog_hold *hold = hold_of_shard(link);
            NK_ASSERT(hold->index_max > index);
            NK_ASSERT(hold->segment->sequence > sequence);
            index = hold->index_max;
            sequence = hold->segment->sequence;
        }
    }
    return true;
}
