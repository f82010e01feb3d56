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
    nk_list_append(fair_queue_items(&turns->waiting, nk_map_key_u64(&turn->tenant)), &turn->link);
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

bool turns_run_slice(struct turns *turns)
{
    turns->used_us = 0;
    uint64_t used_us = 0;
    struct nk_list *next;
    while ((next = fair_queue_first(&turns->waiting)) != NULL && used_us < TURNS_SLICE_US) {
        used_us += run_waiting_turn(turns, NK_CONTAINER_OF(next, struct turn, link));
    }
    return next != NULL;
}
