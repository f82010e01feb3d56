#include "services/admin/state/admin_state.h"

#include "common/registry/recovery.h"

static void stamp_admin_state(void *value, uint64_t writer)
{
    Norikv__Internal__V1__AdminState *state = value;
    state->writer = writer;
    state->serial++;
}

static bool is_valid_admin_state(const void *value)
{
    const Norikv__Internal__V1__AdminState *state = value;
    for (size_t i = 0; i < state->n_jobs; i++) {
        if (state->jobs[i]->operation == NULL) {
            return false;
        }
    }
    return true;
}

const struct system_record_type admin_state_type = {
    .key = NK_ADMIN_STATE_KEY,
    .descriptor = &norikv__internal__v1__admin_state__descriptor,
    .stamp = stamp_admin_state,
    .is_valid = is_valid_admin_state,
};

Norikv__Internal__V1__JobRecord **admin_state_find_job(const struct admin *admin, uint64_t id)
{
    Norikv__Internal__V1__AdminState *state = admin_state(admin);
    for (size_t i = 0; i < state->n_jobs; i++) {
        if (state->jobs[i]->operation->id == id) {
            return &state->jobs[i];
        }
    }
    return NULL;
}
