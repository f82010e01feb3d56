#include "turns.h"

void turns_init(struct turns *turns, struct nk_clock clock)
{
    *turns = (struct turns){.clock = clock};
    fair_queue_init(&turns->waiting, SHARED_QUEUE_HTTP_THREAD);
}

void turns_deinit(struct turns *turns)
{
    fair_queue_deinit(&turns->waiting);
}

/* Returns the duration of the turn, which is at least 1. */
static uint64_t run_turn(struct turns *turns, struct turn *turn)
{
    uint64_t start_us = nk_mono_us(&turns->clock);
    turn->run(turn);
    return nk_max_u64(nk_mono_us(&turns->clock) - start_us, 1);
}

bool turns_take(struct turns *turns, struct turn *turn, void (*run)(struct turn *turn))
{
    turn->run = run;
    if (turns->used_us < TURNS_SLICE_US && fair_queue_first(&turns->waiting) == NULL) {
        turns->used_us += run_turn(turns, turn);
        return true;
    }
    nk_user_id tenant = turn->tenant;
    struct nk_bytes key = nk_map_key_u64(&tenant);
    struct nk_list *items = fair_queue_items(&turns->waiting, key);
    if (turns->used_us < TURNS_SLICE_US && nk_list_empty(items) &&
        fair_queue_debt(&turns->waiting, key) < TURNS_SLICE_US) {
        uint64_t duration_us = run_turn(turns, turn);
        turns->used_us += duration_us;
        fair_queue_charge(&turns->waiting, key, duration_us);
        return true;
    }
    nk_list_append(items, &turn->link);
    return false;
}

static uint64_t run_waiting_turn(struct turns *turns, struct turn *turn)
{
    uint64_t duration_us = run_turn(turns, turn);
    nk_list_remove(&turn->link);
    fair_queue_charge(&turns->waiting, nk_map_key_u64(&turn->tenant), duration_us);
    return duration_us;
}

void turns_expedite(struct turns *turns, struct turn *turn)
{
    if (nk_list_linked(&turn->link)) {
        (void)run_waiting_turn(turns, turn);
    }
}

bool turns_run_slice(struct turns *turns, bool has_transferred)
{
    turns->used_us = 0;
    struct nk_list *next = fair_queue_first(&turns->waiting);
    if (next == NULL || (has_transferred && nk_mono_us(&turns->clock) < turns->yields_until_us)) {
        return next != NULL;
    }
    uint64_t used_us = 0;
    for (; next != NULL && used_us < TURNS_SLICE_US; next = fair_queue_first(&turns->waiting)) {
        used_us += run_waiting_turn(turns, NK_CONTAINER_OF(next, struct turn, link));
    }
    turns->yields_until_us =
        nk_mono_us(&turns->clock) + nk_subtract_or_zero(used_us, TURNS_SLICE_US);
    return next != NULL;
}
