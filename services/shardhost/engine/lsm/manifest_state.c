#include "services/shardhost/engine/lsm/manifest_state.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "services/shardhost/engine/lsm/names.h"

#define KEYS_CHUNK_BYTES 4096

void lsm_manifest_state_init(struct lsm_manifest_state *state)
{
    memset(state, 0, sizeof *state);
    state->number_next = 1;
    nk_arena_init(&state->keys, KEYS_CHUNK_BYTES, 0);
    nk_map_init(&state->indexes);
}

void lsm_manifest_state_deinit(struct lsm_manifest_state *state)
{
    nk_free(state->tables);
    nk_arena_deinit(&state->keys);
    nk_map_deinit(&state->indexes);
    memset(state, 0, sizeof *state);
}

/* ---- Writing ---- */

static void put_bytes(struct nk_buf *out, struct nk_bytes bytes)
{
    nk_buf_append_varint(out, bytes.size);
    nk_buf_append(out, bytes);
}

void lsm_manifest_state_put_position(struct nk_buf *out, const struct lsm_position *position)
{
    NK_ASSERT(position->state_size <= LSM_STATE_BYTES_MAX);
    nk_buf_append_varint(out, LSM_EDIT_POSITION);
    nk_buf_append_varint(out, position->applied.term);
    nk_buf_append_varint(out, position->applied.index);
    nk_buf_append_varint(out, position->time_ms);
    put_bytes(out, nk_bytes_of(position->state, position->state_size));
}

void lsm_manifest_state_put_number_next(struct nk_buf *out, uint64_t number_next)
{
    nk_buf_append_varint(out, LSM_EDIT_NUMBER_NEXT);
    nk_buf_append_varint(out, number_next);
}

void lsm_manifest_state_put_add(struct nk_buf *out, uint32_t level,
                                const struct lsm_table_meta *meta)
{
    NK_ASSERT(level < LSM_LEVEL_COUNT);
    uint64_t kind = meta->shadowed_bytes > 0    ? LSM_EDIT_ADD_SHADOWED
                    : meta->ephemeral.count > 0 ? LSM_EDIT_ADD_EPHEMERAL
                                                : LSM_EDIT_ADD;
    nk_buf_append_varint(out, kind);
    nk_buf_append_varint(out, level);
    nk_buf_append_varint(out, meta->number);
    nk_buf_append_varint(out, meta->size_bytes);
    nk_buf_append_varint(out, meta->digest);
    nk_buf_append_varint(out, meta->record_count);
    nk_buf_append_varint(out, meta->tombstone_count);
    nk_buf_append_varint(out, meta->index_min);
    nk_buf_append_varint(out, meta->index_max);
    nk_buf_append_varint(out, meta->expire_count);
    nk_buf_append_varint(out, meta->expire_min_ms);
    nk_buf_append_varint(out, meta->expire_max_ms);
    put_bytes(out, meta->smallest);
    put_bytes(out, meta->largest);
    if (kind >= LSM_EDIT_ADD_EPHEMERAL) {
        nk_buf_append_varint(out, meta->ephemeral.count);
        nk_buf_append_varint(out, meta->ephemeral.bytes);
        nk_buf_append_varint(out, meta->ephemeral.short_count);
        nk_buf_append_varint(out, meta->ephemeral.short_expire_ms);
    }
    if (kind == LSM_EDIT_ADD_SHADOWED) {
        nk_buf_append_varint(out, meta->shadowed_bytes);
    }
}

void lsm_manifest_state_put_remove(struct nk_buf *out, uint32_t level, uint64_t number)
{
    nk_buf_append_varint(out, LSM_EDIT_REMOVE);
    nk_buf_append_varint(out, level);
    nk_buf_append_varint(out, number);
}

void lsm_manifest_state_put_all(struct nk_buf *out, const struct lsm_position *position,
                                uint64_t number_next, const struct lsm_version *version)
{
    lsm_manifest_state_put_position(out, position);
    lsm_manifest_state_put_number_next(out, number_next);
    for (uint32_t i = 0; i < LSM_LEVEL_COUNT; i++) {
        for (size_t t = 0; t < version->levels[i].count; t++) {
            lsm_manifest_state_put_add(out, i, lsm_table_meta(version->levels[i].tables[t]));
        }
    }
}

/* ---- Reading ---- */

static bool read_position(struct nk_reader *reader, struct lsm_position *position)
{
    memset(position, 0, sizeof *position);
    position->applied.term = nk_read_varint(reader);
    position->applied.index = nk_read_varint(reader);
    position->time_ms = nk_read_varint(reader);
    struct nk_bytes state = nk_read_bytes(reader, nk_read_varint(reader));
    if (reader->failed || state.size > LSM_STATE_BYTES_MAX) {
        return false;
    }
    position->state_size = state.size;
    if (state.size > 0) {
        memcpy(position->state, state.data, state.size);
    }
    return true;
}

static void read_meta(struct nk_reader *reader, uint64_t kind, struct lsm_table_meta *meta)
{
    meta->number = nk_read_varint(reader);
    meta->size_bytes = nk_read_varint(reader);
    uint64_t digest = nk_read_varint(reader);
    meta->digest = (uint32_t)digest;
    reader->failed |= digest > UINT32_MAX;
    meta->record_count = nk_read_varint(reader);
    meta->tombstone_count = nk_read_varint(reader);
    meta->index_min = nk_read_varint(reader);
    meta->index_max = nk_read_varint(reader);
    meta->expire_count = nk_read_varint(reader);
    meta->expire_min_ms = nk_read_varint(reader);
    meta->expire_max_ms = nk_read_varint(reader);
    meta->smallest = nk_read_bytes(reader, nk_read_varint(reader));
    meta->largest = nk_read_bytes(reader, nk_read_varint(reader));
    meta->ephemeral = (struct lsm_ephemeral){0};
    if (kind >= LSM_EDIT_ADD_EPHEMERAL) {
        meta->ephemeral.count = nk_read_varint(reader);
        meta->ephemeral.bytes = nk_read_varint(reader);
        meta->ephemeral.short_count = nk_read_varint(reader);
        meta->ephemeral.short_expire_ms = nk_read_varint(reader);
    }
    meta->shadowed_bytes = kind == LSM_EDIT_ADD_SHADOWED ? nk_read_varint(reader) : 0;
}

enum nk_err lsm_edit_next(struct nk_reader *payload, struct lsm_edit *out_edit)
{
    if (nk_reader_remaining(payload) == 0) {
        return NK_NOT_FOUND;
    }
    uint64_t kind = nk_read_varint(payload);
    switch (kind) {
    case LSM_EDIT_POSITION:
        if (!read_position(payload, &out_edit->position)) {
            return NK_CORRUPT;
        }
        break;
    case LSM_EDIT_NUMBER_NEXT:
        out_edit->number_next = nk_read_varint(payload);
        break;
    case LSM_EDIT_ADD:
    case LSM_EDIT_ADD_EPHEMERAL:
    case LSM_EDIT_ADD_SHADOWED:
        out_edit->level = nk_read_varint(payload);
        read_meta(payload, kind, &out_edit->meta);
        kind = LSM_EDIT_ADD;
        break;
    case LSM_EDIT_REMOVE:
        out_edit->level = nk_read_varint(payload);
        out_edit->meta.number = nk_read_varint(payload);
        break;
    default:
        return NK_CORRUPT;
    }
    out_edit->kind = (enum lsm_edit_kind)kind;
    return payload->failed ? NK_CORRUPT : NK_OK;
}

/* ---- Applying edits ----
 *
 * These functions return false if an edit is inconsistent with the state. */

static bool apply_position(struct lsm_manifest_state *state, const struct lsm_position *position)
{
    if (position->applied.index < state->position.applied.index ||
        position->time_ms < state->position.time_ms) {
        return false;
    }
    state->position = *position;
    return true;
}

static bool apply_number_next(struct lsm_manifest_state *state, uint64_t number_next)
{
    if (number_next < state->number_next || number_next > LSM_TABLE_NUMBER_LIMIT) {
        return false;
    }
    state->number_next = number_next;
    return true;
}

/* Copies a key, because the state outlives the payload. */
static struct nk_bytes copy_key(struct lsm_manifest_state *state, struct nk_bytes key)
{
    uint8_t *copy = nk_arena_alloc(&state->keys, key.size);
    memcpy(copy, key.data, key.size);
    return nk_bytes_of(copy, key.size);
}

bool lsm_manifest_state_has(const struct lsm_manifest_state *state, uint64_t number)
{
    return nk_map_get(&state->indexes, nk_map_key_u64(&number)) != NULL;
}

static void set_table_index(struct lsm_manifest_state *state, uint64_t number, size_t index)
{
    size_t *stored = nk_map_get(&state->indexes, nk_map_key_u64(&number));
    if (stored == NULL) {
        stored = nk_arena_alloc(&state->keys, sizeof *stored);
        (void)nk_map_put(&state->indexes, nk_map_key_u64(&number), stored);
    }
    *stored = index;
}

static bool key_is_valid(struct nk_bytes key)
{
    return key.size > 0 && key.size <= LSM_KEY_BYTES_MAX;
}

/* Checks the invariants that hold for every table that the builder writes. */
static bool meta_is_valid(const struct lsm_table_meta *meta)
{
    return meta->size_bytes > 0 && meta->size_bytes <= LSM_TABLE_BYTES_MAX &&
           meta->record_count > 0 && meta->tombstone_count <= meta->record_count &&
           meta->index_min <= meta->index_max && meta->ephemeral.count <= meta->record_count &&
           meta->ephemeral.bytes <= meta->size_bytes &&
           meta->ephemeral.short_count <= meta->expire_count &&
           meta->expire_count <= meta->record_count - meta->tombstone_count &&
           meta->expire_min_ms <= meta->expire_max_ms && key_is_valid(meta->smallest) &&
           key_is_valid(meta->largest) && nk_bytes_compare(meta->smallest, meta->largest) <= 0;
}

static bool apply_add(struct lsm_manifest_state *state, uint64_t level,
                      const struct lsm_table_meta *meta)
{
    if (level >= LSM_LEVEL_COUNT || meta->number >= state->number_next || !meta_is_valid(meta) ||
        lsm_manifest_state_has(state, meta->number)) {
        return false;
    }
    state->tables =
        nk_grow(state->tables, state->table_count, &state->table_capacity, sizeof *state->tables);
    struct lsm_manifest_state_table *table = &state->tables[state->table_count++];
    *table = (struct lsm_manifest_state_table){.level = (uint32_t)level, .meta = *meta};
    table->meta.smallest = copy_key(state, meta->smallest);
    table->meta.largest = copy_key(state, meta->largest);
    set_table_index(state, meta->number, state->table_count - 1);
    return true;
}

static bool apply_remove(struct lsm_manifest_state *state, uint64_t level, uint64_t number)
{
    const size_t *index = nk_map_get(&state->indexes, nk_map_key_u64(&number));
    if (index == NULL || state->tables[*index].level != level) {
        return false;
    }
    const struct lsm_manifest_state_table *last = &state->tables[--state->table_count];
    set_table_index(state, last->meta.number, *index);
    state->tables[*index] = *last;
    (void)nk_map_remove(&state->indexes, nk_map_key_u64(&number));
    return true;
}

static bool apply_edit(struct lsm_manifest_state *state, const struct lsm_edit *edit)
{
    switch (edit->kind) {
    case LSM_EDIT_POSITION:
        return apply_position(state, &edit->position);
    case LSM_EDIT_NUMBER_NEXT:
        return apply_number_next(state, edit->number_next);
    case LSM_EDIT_ADD:
        return apply_add(state, edit->level, &edit->meta);
    case LSM_EDIT_REMOVE:
        return apply_remove(state, edit->level, edit->meta.number);
    }
    return false;
}

enum nk_err lsm_manifest_state_apply(struct lsm_manifest_state *state, struct nk_bytes payload)
{
    struct nk_reader reader = nk_reader_of(payload);
    struct lsm_edit edit = {.level = 0};
    enum nk_err err;
    while ((err = lsm_edit_next(&reader, &edit)) == NK_OK) {
        if (!apply_edit(state, &edit)) {
            return NK_CORRUPT;
        }
    }
    return err == NK_NOT_FOUND ? NK_OK : err;
}
