#include "tests/hostile/search.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/units.h"

constexpr size_t FLOWS_MAX = 4;

/* The probabilities that a choice is random in a new part and in a varied part. */
constexpr uint32_t NEW_PER_MILLION = 350000;
constexpr uint32_t VARIED_PER_MILLION = 100000;
constexpr uint32_t NEW_DATASET_PER_MILLION = 800000;

static struct nk_bytes take_part(struct nk_bytes *text)
{
    struct nk_bytes part = take_item(text, '|');
    if (text->size > 0) {
        part.size -= part.size > 0;
        *text = nk_bytes_of(text->data + 1, text->size - 1);
    }
    return part;
}

static size_t count_flows(struct nk_bytes text)
{
    size_t count = 0;
    for ((void)take_part(&text); text.size > 0; (void)take_part(&text)) {
        count++;
    }
    return count;
}

static void append_dataset(struct search *search, struct nk_bytes part, uint32_t random_per_million,
                           struct nk_buf *out)
{
    nk_buf_append_string(out, "data");
    tenant_choose_dataset(search->tenant,
                          &(struct choices){part, random_per_million, &search->prng, out});
}

/* An empty part selects a random method. The returned shape has no method if that is unknown. */
static struct flow_shape append_flow(struct search *search, struct nk_bytes part,
                                     uint32_t random_per_million, struct nk_arena *arena,
                                     struct nk_buf *out)
{
    struct methods *methods = &search->tenant->methods;
    struct nk_bytes rest = part;
    struct method *method = part.size > 0 ? methods_find(methods, take_item(&rest, ' '))
                                          : methods_pick(methods, &search->prng);
    if (method == nullptr) {
        return (struct flow_shape){};
    }
    nk_buf_printf(out, " | %s", method->path + 1);
    return flow_shape_choose(
        method, &(struct choices){part, random_per_million, &search->prng, out}, arena);
}

size_t search_parse_plan(struct search *search, const char *text, struct nk_arena *arena,
                         struct flow_shape **out_shapes)
{
    struct nk_bytes rest = nk_bytes_of_string(text);
    size_t count = count_flows(rest);
    *out_shapes = nk_arena_alloc(arena, (count + 1) * sizeof **out_shapes);

    /* Parsing must not change the plans that follow. */
    struct nk_prng prng = search->prng;
    struct nk_buf recorded = {};
    append_dataset(search, take_part(&rest), 0, &recorded);
    for (size_t i = 0; i < count; i++) {
        (*out_shapes)[i] = append_flow(search, take_part(&rest), 0, arena, &recorded);
    }
    search->prng = prng;

    /* The recorded text lacks every word that is not a possible choice. */
    bool is_valid = recorded.size == strlen(text);
    nk_buf_deinit(&recorded);
    return is_valid ? count : 0;
}

/* Returns a ranked plan, and prefers those with long delays. */
static struct nk_bytes pick_ranked_plan(struct search *search)
{
    size_t limit = 1 + nk_prng_below(&search->prng, search->ranked_count);
    return nk_bytes_of_string(search->ranking[nk_prng_below(&search->prng, limit)].text);
}

static struct nk_bytes pick_ranked_flow(struct search *search)
{
    struct nk_bytes plan = pick_ranked_plan(search);
    for (size_t skipped = 1 + nk_prng_below(&search->prng, count_flows(plan)); skipped > 0;
         skipped--) {
        (void)take_part(&plan);
    }
    return take_part(&plan);
}

static void invent_plan(struct search *search, struct nk_arena *arena, struct nk_buf *out)
{
    append_dataset(search, (struct nk_bytes){}, NEW_DATASET_PER_MILLION, out);
    uint64_t count = nk_prng_between(&search->prng, 2, FLOWS_MAX);

    /* Watches, locks and deletions cost little unless something is written. */
    if (nk_prng_below(&search->prng, 2) == 0) {
        const char *put =
            search->tenant->api == API_ETCD ? "etcdserverpb.KV/Put" : "norikv.v1.Kv/Put";
        (void)append_flow(search, nk_bytes_of_string(put), NEW_PER_MILLION, arena, out);
        count--;
    }
    for (; count > 0; count--) {
        (void)append_flow(search, (struct nk_bytes){}, NEW_PER_MILLION, arena, out);
    }
}

/* Varies the choices of a ranked plan. May also remove a flow, and add a new or a ranked flow. */
static void vary_plan(struct search *search, struct nk_arena *arena, struct nk_buf *out)
{
    struct nk_bytes plan = pick_ranked_plan(search);
    size_t count = count_flows(plan);
    size_t removed = count > 1 ? nk_prng_below(&search->prng, 4 * count) : count;
    append_dataset(search, take_part(&plan), 2 * VARIED_PER_MILLION, out);
    for (size_t i = 0; i < count; i++) {
        struct nk_bytes part = take_part(&plan);
        if (i != removed) {
            (void)append_flow(search, part, VARIED_PER_MILLION, arena, out);
        }
    }
    uint64_t addition = nk_prng_below(&search->prng, 4);
    if ((count < FLOWS_MAX || removed < count) && addition == 0) {
        (void)append_flow(search, (struct nk_bytes){}, NEW_PER_MILLION, arena, out);
    } else if ((count < FLOWS_MAX || removed < count) && addition == 1) {
        (void)append_flow(search, pick_ranked_flow(search), 0, arena, out);
    }
}

char *search_next_plan(struct search *search)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 0);
    struct nk_buf text = {};
    uint64_t tenths = nk_prng_below(&search->prng, 10);

    /* The first plans are ranked however harmless they are, so they are varied less often. */
    if (tenths < 4 ||
        nk_prng_below(&search->prng, NK_COUNT_OF(search->ranking) - 1) >= search->ranked_count) {
        invent_plan(search, &arena, &text);
    } else if (tenths < 9) {
        vary_plan(search, &arena, &text);
    } else {
        nk_buf_append(&text, pick_ranked_plan(search));
    }
    nk_buf_append_u8(&text, 0);
    nk_arena_deinit(&arena);
    return (char *)text.data;
}

static int compare_delays(const void *first, const void *second)
{
    return nk_compare_u64(&((const struct ranked_plan *)second)->delay_ms,
                          &((const struct ranked_plan *)first)->delay_ms);
}

void search_record(struct search *search, const char *text, uint64_t delay_ms)
{
    /* Another tenant may have caused a delay, so the measurements of a plan are averaged. Each
     * delay also decays, so that one outlier does not occupy the ranking for the whole run. */
    bool is_ranked = false;
    for (size_t i = 0; i < search->ranked_count; i++) {
        struct ranked_plan *plan = &search->ranking[i];
        if (strcmp(plan->text, text) == 0) {
            plan->delay_ms = (plan->delay_ms + delay_ms) / 2;
            is_ranked = true;
        }
        plan->delay_ms -= plan->delay_ms / 100;
    }
    if (!is_ranked) {
        search->ranking[search->ranked_count++] = (struct ranked_plan){nk_strdup(text), delay_ms};
    }
    qsort(search->ranking, search->ranked_count, sizeof *search->ranking, compare_delays);
    if (search->ranked_count == NK_COUNT_OF(search->ranking)) {
        nk_free(search->ranking[--search->ranked_count].text);
    }
}
