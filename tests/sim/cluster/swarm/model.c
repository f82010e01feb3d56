#include "tests/sim/cluster/swarm/model.h"

#include <inttypes.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "proto/binary.h"

/* All wall clocks are correct, but a node estimates the clocks of its peers from delayed messages.
 * This is the largest error of the cluster time that the delays can cause. */
#define CLUSTER_TIME_ERROR_MS  1000

/* How long a node uses a reading of a peer's clock if it receives no newer one. */
#define CLOCK_READING_VALID_US (30 * NK_US_PER_SEC)

/* The rounding errors that restarts and restores may add to log time. */
#define ROUNDING_MS            20

void models_open(struct swarm *swarm)
{
    swarm->models = nk_alloc_zero(swarm->total_shards, sizeof *swarm->models);
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        struct shard_model *model = &swarm->models[shard];
        struct nk_bytes tag = writers_tag(swarm, shard);
        model->swarm = swarm;
        model->shard = shard;
        (void)snprintf(model->prefix, sizeof model->prefix, "%.*sm", (int)tag.size,
                       (const char *)tag.data);
        for (struct key_history *key = model->keys; key < model->keys + SWARM_MUTABLE_KEYS; key++) {
            key->states = nk_grow(NULL, 0, &key->capacity, sizeof *key->states);
            key->states[key->count++] = (struct key_state){.value = MODEL_MISSING,
                                                           .cause = SIZE_MAX,
                                                           .superseded_anchor = SIZE_MAX,
                                                           .superseded_us = UINT64_MAX};
        }
    }
}

void models_close(struct swarm *swarm)
{
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        for (size_t key = 0; key < SWARM_MUTABLE_KEYS; key++) {
            nk_free(swarm->models[shard].keys[key].states);
        }
    }
    nk_free(swarm->models);
}

static struct sim_world *world_of(const struct shard_model *model)
{
    return model->swarm->scenario.world;
}

static uint64_t wall_ms_at(const struct shard_model *model, uint64_t time_us)
{
    return (uint64_t)world_of(model)->nodes[0].wall_start_ms + time_us / NK_US_PER_MS;
}

/* ---- Keys and values ---- */

struct nk_bytes model_format_key(const struct shard_model *model, size_t key,
                                 char out[MODEL_KEY_SIZE])
{
    (void)snprintf(out, MODEL_KEY_SIZE, "%s%c", model->prefix, (char)('a' + key));
    return nk_bytes_of_string(out);
}

struct nk_bytes model_format_value(size_t value, char out[MODEL_KEY_SIZE])
{
    (void)snprintf(out, MODEL_KEY_SIZE, "%04u", (unsigned)value);
    return nk_bytes_of_string(out);
}

bool model_decode(const struct shard_model *model, const Norikv__V1__KeyValue *item, bool missing,
                  struct key_reading *out_reading)
{
    struct nk_bytes key = nk_bytes_of_binary(item->key);
    struct nk_bytes value = nk_bytes_of_binary(item->value);
    struct key_reading reading = {
        .key = key.size > 0 ? (size_t)(key.data[key.size - 1] - 'a') : SIZE_MAX,
        .value = missing ? MODEL_MISSING : 0,
        .version = position_of_version(item->version),
        .ttl_ms = item->ttl_ms,
    };
    for (size_t i = 0; !missing && i < value.size; i++) {
        reading.value = reading.value * 10 + (size_t)(value.data[i] - '0');
    }
    char text[MODEL_KEY_SIZE];
    bool valid = reading.key < SWARM_MUTABLE_KEYS &&
                 nk_bytes_compare(key, model_format_key(model, reading.key, text)) == 0;
    if (valid && !missing) {
        valid = reading.value < model->count && !model->mutations[reading.value].deletes &&
                model->mutations[reading.value].key == reading.key &&
                nk_bytes_compare(value, model_format_value(reading.value, text)) == 0;
    }
    if (!valid) {
        sim_fail(world_of(model), SIM_CHECK_HISTORY, "no client has written \"%.*s\" to %.*s",
                 (int)value.size, (const char *)value.data, (int)key.size, (const char *)key.data);
        return false;
    }
    *out_reading = reading;
    return true;
}

/* Returns the time before which a value with a TTL must not expire. */
static uint64_t earliest_expiration_ms(const struct mutation *put)
{
    return put->sent_us / NK_US_PER_MS + put->ttl_ms - ROUNDING_MS;
}

bool model_may_have_expired(const struct shard_model *model, size_t value)
{
    const struct mutation *put = &model->mutations[value];
    return put->ttl_ms != 0 &&
           world_of(model)->now_us / NK_US_PER_MS >= earliest_expiration_ms(put);
}

/* ---- States ---- */

static bool is_possible(const struct key_state *state)
{
    return state->superseded_anchor == SIZE_MAX;
}

static bool expires_soon(const struct shard_model *model, const struct key_state *state)
{
    return state->value != MODEL_MISSING &&
           model->mutations[state->value].ttl_ms % MODEL_DISTANT_MS != 0;
}

static bool may_execute(const struct mutation *mutation)
{
    return mutation->open_attempts > 0 && !mutation->recorded;
}

static bool is_being_replaced(const struct shard_model *model)
{
    return model->restore.source != NULL && model->restore.replaces;
}

static bool matches(const struct shard_model *model, const struct key_state *state,
                    struct key_reading reading)
{
    if (reading.value == MODEL_MISSING) {
        return state->value == MODEL_MISSING || model_may_have_expired(model, state->value);
    }
    struct position bound =
        reading.version.term < state->version.term ? state->earlier_term_bound : state->version;
    return state->value == reading.value &&
           (state->exact ? position_equals(state->version, reading.version)
                         : position_precedes(bound, reading.version));
}

/* Adds a possible state, unless an equivalent one exists. */
static void add_state(struct shard_model *model, size_t key, struct key_state state)
{
    struct key_history *history = &model->keys[key];
    for (size_t i = 0; i < history->count; i++) {
        const struct key_state *other = &history->states[i];
        if (is_possible(other) && other->value == state.value && other->cause == state.cause &&
            !other->exact && !state.exact) {
            return;
        }
    }
    state.earlier_term_bound = state.version;
    state.superseded_anchor = SIZE_MAX;
    state.superseded_us = UINT64_MAX;
    history->states = nk_grow(history->states, history->count, &history->capacity, sizeof state);
    history->states[history->count++] = state;
}

/* Adds a state that an entry after the latest acknowledged one may produce. */
static void add_future_state(struct shard_model *model, size_t key, size_t value, size_t cause)
{
    add_state(model, key,
              (struct key_state){.value = value, .cause = cause, .version = model->latest});
}

/* Adds the states that the open attempts and the restore may produce from now on. A restore writes
 * a key only if it is missing. */
static void add_future_states(struct shard_model *model, size_t key)
{
    for (size_t i = 0; i < model->count; i++) {
        const struct mutation *mutation = &model->mutations[i];
        if (mutation->key == key && may_execute(mutation)) {
            add_future_state(model, key, mutation->deletes ? MODEL_MISSING : i, i);
        }
    }
    if (is_being_replaced(model)) {
        add_future_state(model, key, MODEL_MISSING, SIZE_MAX);
    }
    const struct archived_shard *source = model->restore.source;
    if (source == NULL || source->values[key] == MODEL_MISSING) {
        return;
    }
    bool may_be_missing = false;
    for (size_t i = 0; i < model->keys[key].count; i++) {
        const struct key_state *state = &model->keys[key].states[i];
        may_be_missing |=
            is_possible(state) && (state->value == MODEL_MISSING || expires_soon(model, state));
    }
    if (may_be_missing) {
        add_future_state(model, key, source->values[key], SIZE_MAX);
    }
}

static void add_all_future_states(struct shard_model *model)
{
    for (size_t key = 0; key < SWARM_MUTABLE_KEYS; key++) {
        add_future_states(model, key);
    }
}

static void supersede(const struct shard_model *model, struct key_state *state, size_t anchor)
{
    if (is_possible(state)) {
        state->superseded_anchor = anchor;
        state->superseded_us = world_of(model)->now_us;
    }
}

/* Records that the key had exactly this value before the mutation `anchor` was committed, or
 * because of it. */
static void set_state(struct shard_model *model, struct key_reading reading, size_t anchor)
{
    struct key_history *history = &model->keys[reading.key];
    for (size_t i = 0; i < history->count; i++) {
        supersede(model, &history->states[i], anchor);
    }
    add_state(
        model, reading.key,
        (struct key_state){
            .value = reading.value, .cause = SIZE_MAX, .version = reading.version, .exact = true});
    add_future_states(model, reading.key);
}

/* Records that the shard has executed a mutation, and therefore has its idempotency record. */
static void record_execution(struct shard_model *model, struct mutation *mutation,
                             struct position version, size_t anchor)
{
    mutation->version = version;
    mutation->active_us = world_of(model)->now_us;
    if (!model->disturbed && !is_being_replaced(model) &&
        !writers_may_be_rolled_back(model->swarm, model->shard, version)) {
        mutation->recorded = true;
        mutation->recorded_anchor = anchor;
    }
}

/* ---- Mutations ---- */

size_t model_add(struct shard_model *model, struct mutation mutation)
{
    NK_ASSERT(model->count < SWARM_WRITES_MAX);
    mutation.sent_us = world_of(model)->now_us;
    mutation.repeatable = is_being_replaced(model);
    model->mutations[model->count] = mutation;
    return model->count++;
}

void model_attempt_sent(struct shard_model *model, size_t number)
{
    struct mutation *mutation = &model->mutations[number];
    mutation->attempted_us = world_of(model)->now_us;
    mutation->open_attempts++;
    add_future_states(model, mutation->key);
}

/* Returns how far the cluster time of a node may lag at `time_us`, because the node has been paused
 * since it last read the clocks of its peers. */
static uint64_t paused_lag_ms(const struct sim_world *world, uint64_t time_us)
{
    uint64_t lag_us = 0;
    for (size_t i = 0; i < world->node_count; i++) {
        const struct sim_node *node = &world->nodes[i];
        if (time_us < node->pause_end_us + CLOCK_READING_VALID_US) {
            lag_us = nk_max_u64(lag_us, node->earlier_pauses_us + node->pause_end_us -
                                            node->pause_start_us);
        }
    }
    return lag_us / NK_US_PER_MS;
}

static bool has_window_ended(const struct shard_model *model, const struct mutation *mutation,
                             uint64_t time_us)
{
    return mutation->retry_until_ms != 0 &&
           wall_ms_at(model, time_us) > mutation->retry_until_ms + CLUSTER_TIME_ERROR_MS +
                                            paused_lag_ms(world_of(model), time_us);
}

void model_attempt_failed(struct shard_model *model, size_t number, enum nk_err err)
{
    struct sim_world *world = world_of(model);
    struct mutation *mutation = &model->mutations[number];
    if (err == NK_RETRY_WINDOW) {
        swarm_count(model->swarm, EVENT_RETRY_REJECTED);
        if (mutation->retry_until_ms == 0 ||
            wall_ms_at(model, world->now_us) + CLUSTER_TIME_ERROR_MS < mutation->retry_until_ms) {
            sim_fail(world, SIM_CHECK_IDEMPOTENCY,
                     "shard %u rejected mutation %zu within its retry window", model->shard,
                     number);
        }
    }

    /* These errors guarantee that the attempt is not applied later. */
    if (err == NK_RETRY_WINDOW || err == NK_NOT_LEADER || err == NK_UNAVAILABLE ||
        err == NK_RESTORING || err == NK_AWAITING_RESTORE || err == NK_BUSY || err == NK_NO_SPACE) {
        mutation->open_attempts--;
    }
    mutation->active_us = mutation->recorded ? mutation->active_us : world->now_us;
}

/* Checks that the key may have been in the state that the response of a delete implies. */
static void check_deletion(struct shard_model *model, size_t number, bool found)
{
    size_t key = model->mutations[number].key;
    bool explained = false;
    for (size_t i = 0; i < model->keys[key].count; i++) {
        const struct key_state *state = &model->keys[key].states[i];
        explained |= is_possible(state) && state->cause != number &&
                     (found ? state->value != MODEL_MISSING
                            : matches(model, state, (struct key_reading){.value = MODEL_MISSING}));
    }
    if (!explained) {
        sim_fail(world_of(model), SIM_CHECK_HISTORY,
                 "shard %u wrongly reported to delete %zu that key %zu %s", model->shard, number,
                 key, found ? "existed" : "was missing");
    }
}

/* Ends the attempts and the failed restore that cannot be committed after an acknowledged mutation,
 * because they could be proposed only before it was sent. */
static void close_earlier_requests(struct shard_model *model, size_t number)
{
    for (size_t i = 0; i < number; i++) {
        struct mutation *earlier = &model->mutations[i];
        if (has_window_ended(model, earlier, model->mutations[number].sent_us)) {
            earlier->active_us =
                may_execute(earlier) ? world_of(model)->now_us : earlier->active_us;
            earlier->open_attempts = 0;
        }
    }
    if (model->restore.failed_anchor <= number) {
        model->restore.source = NULL;
    }
}

void model_attempt_succeeded(struct shard_model *model, size_t number, bool is_late,
                             struct position version, bool changed)
{
    struct sim_world *world = world_of(model);
    struct mutation *mutation = &model->mutations[number];
    mutation->open_attempts--;
    if (has_window_ended(model, mutation, mutation->attempted_us)) {
        sim_fail(world, SIM_CHECK_IDEMPOTENCY,
                 "shard %u accepted mutation %zu after its retry window", model->shard, number);
    }
    if (mutation->recorded && !model->disturbed) {
        swarm_count(model->swarm,
                    mutation->repeatable ? EVENT_RETRY_AFTER_LOSS : EVENT_RETRY_RECOGNIZED);
        if (!position_equals(version, mutation->version)) {
            sim_fail(world, SIM_CHECK_IDEMPOTENCY,
                     "shard %u applied mutation %zu at %" PRIu64 ".%" PRIu64
                     " and again at %" PRIu64 ".%" PRIu64,
                     model->shard, number, mutation->version.term, mutation->version.index,
                     version.term, version.index);
        }
        return;
    }
    if (is_late) {
        /* The response may repeat an earlier one, so the key may have changed since. */
        if (!mutation->recorded) {
            record_execution(model, mutation, version, model->count);
        }
        return;
    }
    if (!position_precedes(model->latest, version)) {
        sim_fail(world, SIM_CHECK_VERSION,
                 "shard %u acknowledged version %" PRIu64 ".%" PRIu64 " after %" PRIu64 ".%" PRIu64,
                 model->shard, version.term, version.index, model->latest.term,
                 model->latest.index);
    }
    model->latest = version;
    mutation->acknowledged = version;
    mutation->changed = changed;
    if (model->disturbed || writers_may_be_rolled_back(model->swarm, model->shard, version)) {
        record_execution(model, mutation, version, number);
        return;
    }
    if (mutation->deletes) {
        check_deletion(model, number, changed);
    }
    close_earlier_requests(model, number);
    record_execution(model, mutation, version, number);
    set_state(model,
              (struct key_reading){.key = mutation->key,
                                   .value = mutation->deletes ? MODEL_MISSING : number,
                                   .version = version},
              number);
}

/* ---- Reads ---- */

static void check_ttl(const struct shard_model *model, struct key_reading reading)
{
    const struct mutation *put = &model->mutations[reading.value];
    uint64_t expiration_ms = world_of(model)->now_us / NK_US_PER_MS + reading.ttl_ms;
    if (reading.ttl_ms > put->ttl_ms ||
        (put->ttl_ms != 0 &&
         (reading.ttl_ms == 0 || expiration_ms < earliest_expiration_ms(put)))) {
        sim_fail(world_of(model), SIM_CHECK_EXPIRE,
                 "shard %u returned value %zu with %" PRIu64 " of %" PRIu64
                 " ms remaining, %" PRIu64 " ms after the put",
                 model->shard, reading.value, reading.ttl_ms, put->ttl_ms,
                 (world_of(model)->now_us - put->sent_us) / NK_US_PER_MS);
    }
}

static void fail_read(const struct shard_model *model, struct key_reading reading)
{
    char buffer[256];
    struct nk_text expected;
    nk_text_init(&expected, buffer, sizeof buffer);
    const struct key_history *history = &model->keys[reading.key];
    for (size_t i = 0; i < history->count; i++) {
        const struct key_state *state = &history->states[i];
        if (is_possible(state) && state->value == MODEL_MISSING) {
            nk_text_add(&expected, " (missing)");
        } else if (is_possible(state)) {
            nk_text_printf(&expected, " (%zu %s %" PRIu64 ".%" PRIu64 ")", state->value,
                           state->exact ? "at" : "after", state->version.term,
                           state->version.index);
        }
    }
    if (reading.value == MODEL_MISSING) {
        sim_fail(world_of(model), SIM_CHECK_HISTORY, "shard %u lacks key %zu; expected one of%s",
                 model->shard, reading.key, buffer);
    } else {
        sim_fail(world_of(model), SIM_CHECK_HISTORY,
                 "shard %u returned key %zu with value %zu at %" PRIu64 ".%" PRIu64
                 "; expected one of%s",
                 model->shard, reading.key, reading.value, reading.version.term,
                 reading.version.index, buffer);
    }
}

void model_read(struct shard_model *model, struct key_reading reading)
{
    const struct key_history *history = &model->keys[reading.key];
    size_t possible = 0;
    size_t matching = 0;
    const struct key_state *match = NULL;
    for (size_t i = 0; i < history->count; i++) {
        const struct key_state *state = &history->states[i];
        possible += is_possible(state);
        if (is_possible(state) && matches(model, state, reading)) {
            matching++;
            match = state;
        }
    }
    if (match == NULL) {
        fail_read(model, reading);
        return;
    }
    model->swarm->coverage->counts[possible == 1 ? EVENT_READ_EXACT : EVENT_READ_AMBIGUOUS]++;
    if (reading.value != MODEL_MISSING) {
        check_ttl(model, reading);
    } else if (matching == 1 && match->value != MODEL_MISSING) {
        model->swarm->coverage->counts[EVENT_KEY_EXPIRED]++;
    }
    if (reading.value != MODEL_MISSING && matching == 1 && match->cause != SIZE_MAX &&
        !model->mutations[match->cause].recorded) {
        record_execution(model, &model->mutations[match->cause], reading.version, model->count);
    }
    if (possible > 1 || !match->exact || match->value != reading.value) {
        set_state(model, reading, model->count);
    }
}

/* ---- Recoveries ---- */

void models_shard_restarted(struct swarm *swarm, uint32_t shard)
{
    struct shard_model *model = &swarm->models[shard];

    /* Everything that has an anchor below this number has survived. */
    size_t surviving = model->count;
    for (; surviving > 0; surviving--) {
        struct position version = model->mutations[surviving - 1].acknowledged;
        if (version.term != 0 && !writers_may_be_rolled_back(swarm, shard, version)) {
            break;
        }
    }
    struct position last_surviving =
        surviving > 0 ? model->mutations[surviving - 1].acknowledged : (struct position){0};
    for (size_t i = 0; i < model->count; i++) {
        struct mutation *mutation = &model->mutations[i];
        mutation->recorded &= mutation->recorded_anchor < surviving;
        mutation->repeatable |= !mutation->recorded;
    }
    for (size_t key = 0; key < SWARM_MUTABLE_KEYS; key++) {
        for (size_t i = 0; i < model->keys[key].count; i++) {
            struct key_state *state = &model->keys[key].states[i];
            if (state->superseded_anchor >= surviving) {
                state->superseded_anchor = SIZE_MAX;
                state->superseded_us = UINT64_MAX;
            }
            if (position_precedes(last_surviving, state->earlier_term_bound)) {
                state->earlier_term_bound = last_surviving;
            }
        }
    }
    model->disturbed = true;
    add_all_future_states(model);
}

/* ---- Backups ---- */

bool models_read_record(struct swarm *swarm, uint32_t shard, const struct checkpoint_record *record,
                        struct archived_shard *archived)
{
    const struct shard_model *model = &swarm->models[shard];
    size_t size = strlen(model->prefix);
    if (record->key.size < size || memcmp(record->key.data, model->prefix, size) != 0) {
        return false;
    }
    Norikv__V1__KeyValue item = NORIKV__V1__KEY_VALUE__INIT;
    item.key = nk_binary_of(record->key);
    item.value = nk_binary_of(record->value);
    struct key_reading reading;
    if (model_decode(model, &item, false, &reading)) {
        archived->values[reading.key] = reading.value;
    }
    return true;
}

void models_check_backup(struct swarm *swarm, uint32_t shard, struct archived_shard *archived,
                         uint64_t began_ms)
{
    const struct shard_model *model = &swarm->models[shard];

    /* The lost nodes may have made the backup from their own copy of the shard. */
    if (writers_may_be_rolled_back(swarm, shard, archived->position)) {
        began_ms = nk_min_u64(began_ms, wall_ms_at(model, swarm->disaster.loss_us));
    }
    for (size_t key = 0; key < SWARM_MUTABLE_KEYS; key++) {
        struct key_reading reading = {.key = key, .value = archived->values[key]};
        bool explained = false;
        for (size_t i = 0; i < model->keys[key].count; i++) {
            const struct key_state *state = &model->keys[key].states[i];
            explained |=
                (is_possible(state) || wall_ms_at(model, state->superseded_us) >= began_ms) &&
                (state->value == reading.value ||
                 (reading.value == MODEL_MISSING && matches(model, state, reading)));
        }
        if (!explained) {
            sim_fail(swarm->scenario.world, SIM_CHECK_BACKUP,
                     "a backup of shard %u has key %zu in a state that preceded the backup", shard,
                     key);
        }
    }

    /* The backup contains the records that preceded an acknowledged mutation that it contains. */
    size_t contained = model->count;
    for (; contained > 0; contained--) {
        struct position version = model->mutations[contained - 1].acknowledged;
        if (version.term != 0 && !position_precedes(archived->position, version) &&
            !writers_may_be_rolled_back(swarm, shard, version)) {
            break;
        }
    }
    for (size_t i = 0; i < contained; i++) {
        const struct mutation *mutation = &model->mutations[i];
        if (mutation->idempotent && mutation->recorded && mutation->recorded_anchor < contained) {
            archived->records[i] = mutation->version;
        }
    }
}

/* ---- Restores ---- */

void models_restore_requested(struct swarm *swarm, uint32_t shard)
{
    struct shard_model *model = &swarm->models[shard];
    const struct archived_shard *source = &swarm->job.backup->shards[shard];
    model->restore = (struct modeled_restore){
        .source = source,
        .replaces = swarm->job.mode == RESTORE_REPLACE,
        .requested_us = swarm->scenario.world->now_us,
        .failed_anchor = SIZE_MAX,
    };
    for (size_t i = 0; model->restore.replaces && i < model->count; i++) {
        model->mutations[i].recorded = false;
        model->mutations[i].repeatable = true;
    }
    for (size_t key = 0; swarm->job.mode == RESTORE_RANGE && key < SWARM_MUTABLE_KEYS; key++) {
        if (source->values[key] != MODEL_MISSING) {
            model->mutations[source->values[key]].importable = true;
        }
    }
    add_all_future_states(model);
}

/* Returns whether a mutation or an expiration may have changed the key after its import. */
static bool was_mutated_during_restore(const struct shard_model *model, size_t key)
{
    bool mutated = false;
    for (size_t i = 0; i < model->count; i++) {
        const struct mutation *mutation = &model->mutations[i];
        mutated |= mutation->key == key &&
                   (may_execute(mutation) || mutation->active_us >= model->restore.requested_us);
    }
    for (size_t i = 0; !model->restore.replaces && i < model->keys[key].count; i++) {
        const struct key_state *state = &model->keys[key].states[i];
        mutated |=
            expires_soon(model, state) && state->superseded_us >= model->restore.requested_us;
    }
    return mutated;
}

void models_restore_succeeded(struct swarm *swarm, uint32_t shard)
{
    struct shard_model *model = &swarm->models[shard];
    const struct modeled_restore *restore = &model->restore;
    for (size_t i = 0; restore->replaces && i < model->count; i++) {
        if (restore->source->records[i].term != 0) {
            model->mutations[i].recorded = true;
            model->mutations[i].recorded_anchor = model->count;
            model->mutations[i].version = restore->source->records[i];
        }
    }
    for (size_t key = 0; key < SWARM_MUTABLE_KEYS; key++) {
        size_t restored = restore->source->values[key];
        bool mutated = was_mutated_during_restore(model, key);
        for (size_t i = 0; !mutated && i < model->keys[key].count; i++) {
            struct key_state *state = &model->keys[key].states[i];
            if (state->value != restored && (restore->replaces || state->value == MODEL_MISSING)) {
                supersede(model, state, model->count);
            }
        }
    }
    model->restore.source = NULL;
    model->disturbed = true;
}

void models_step(struct swarm *swarm)
{
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        struct shard_model *model = &swarm->models[shard];
        if (model->restore.failed_anchor == SIZE_MAX && !writers_is_being_restored(swarm, shard)) {
            model->restore.failed_anchor = model->count;
        }
    }
}
