/* The suspicion mechanism (SWIM, section 4.2). A member that fails a probe becomes a suspect and is
 * declared failed unless it refutes the suspicion before the timeout. */
#include "internal.h"

static void put_state(struct swim *swim, const struct swim_entry *entry, enum swim_state state)
{
    struct swim_member member = entry->member;
    member.state = state;
    (void)swim_members_put(swim, &member);
}

void swim_suspicion_start(struct swim *swim, struct swim_entry *entry)
{
    if (entry->member.state == SWIM_STATE_ALIVE) {
        put_state(swim, entry, SWIM_STATE_SUSPECT);
    }
}

/* Refutes a report about the current incarnation of this process. A report whose refutation count
 * is higher than the local count must have been forged. The local count is raised above it anyway,
 * because other members would otherwise ignore the refutation. */
void swim_suspicion_refute(struct swim *swim, const struct swim_member *report)
{
    struct swim_member self = swim->self->member;
    if (report->refutations < self.refutations ||
        (report->refutations == self.refutations && report->state == SWIM_STATE_ALIVE)) {
        return;
    }
    self.refutations = report->refutations + 1;

    /* If the counter has wrapped around, move to the next incarnation. */
    if (self.refutations == 0) {
        self.incarnation = ++swim->incarnation;
    }
    (void)swim_members_put(swim, &self);
}

void swim_suspicion_expire(struct swim *swim)
{
    swim->suspicion_due_us = UINT64_MAX;
    for (size_t i = swim->entry_count; i > 0; i--) {
        struct swim_entry *entry = swim->entries[i - 1];
        uint64_t age_us = swim->now_us - entry->since_us;
        if (entry->member.state == SWIM_STATE_SUSPECT) {
            uint64_t deadline_us = entry->since_us + swim_suspicion_timeout_us(swim, entry);
            if (swim->now_us >= deadline_us) {
                put_state(swim, entry, SWIM_STATE_FAILED);
            } else {
                swim->suspicion_due_us = nk_min_u64(swim->suspicion_due_us, deadline_us);
            }
        } else if (entry->member.state == SWIM_STATE_FAILED && age_us >= SWIM_FORGET_US) {
            swim_members_remove(swim, entry);
        }
    }
}

void swim_suspicion_extend(struct swim *swim, uint64_t span_us)
{
    for (size_t i = 0; i < swim->entry_count; i++) {
        if (swim->entries[i]->member.state == SWIM_STATE_SUSPECT) {
            swim->entries[i]->since_us += span_us;
        }
    }
}
