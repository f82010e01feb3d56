/* Loads each source in order of increasing precedence. Values are validated only at the end, so a
 * flag can override an invalid value in the file. */

#include "common/config/config.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#include "settings.h"
#include "value.h"

#define ARENA_CHUNK_BYTES ((size_t)4096)

void nk_config_defaults(struct nk_config *out_config)
{
    memset(out_config, 0, sizeof *out_config);
    for (size_t i = 0; i < config_key_count(); i++) {
        config_value_default(config_key_at(i), out_config);
    }
    config_memory_defaults(out_config);
    out_config->limits.time_slice_us = 5 * NK_US_PER_MS;
    out_config->limits.step_keys = 2048;
}

/* Raises the default size of a log segment to half of the write buffer. Memtables are half full on
 * average, so they span a log of twice their size. If that exceeded the log's limit of four
 * segments, the log would force flushes before the write buffer is full. */
static void fit_log_to_write_buffer(struct nk_settings *settings)
{
    struct nk_config *config = &settings->values;
    for (size_t i = 0; i < config_key_count(); i++) {
        const struct config_key *key = config_key_at(i);
        uint64_t bytes = nk_min_u64(config->lsm.write_buffer_total_bytes / 2, key->max);
        if (key->offset == offsetof(struct nk_config, raft.segment_bytes) &&
            settings->origins[i].source == CONFIG_FROM_DEFAULT &&
            bytes > config->raft.segment_bytes) {
            config->raft.segment_bytes = bytes / NK_MIB * NK_MIB;
            settings->origins[i].name = "raised to fit lsm.write_buffer_total_bytes";
        }
    }
}

enum nk_err nk_settings_load(const struct nk_config_input *input, struct nk_settings **out_settings,
                             struct nk_config_error *out_error)
{
    struct nk_settings *settings = nk_alloc_zero(1, sizeof *settings);
    nk_arena_init(&settings->arena, ARENA_CHUNK_BYTES, 0);
    nk_config_defaults(&settings->values);
    struct nk_config_error error = {""};
    enum nk_err err = config_read_file(settings, input, &error);
    if (err == NK_OK) {
        err = config_read_environment(settings, input, &error);
    }
    if (err == NK_OK) {
        err = config_read_flags(settings, input, &error);
    }
    if (err == NK_OK) {
        err = config_check(settings, &error);
    }
    if (err == NK_OK) {
        err = config_apply_memory_limit(settings, input, &error);
    }
    if (err != NK_OK) {
        NK_ASSERT(error.text[0] != '\0');
        *out_error = error;
        nk_settings_free(&settings);
        return err;
    }
    fit_log_to_write_buffer(settings);
    *out_settings = settings;
    return NK_OK;
}

void nk_settings_free(struct nk_settings **settings)
{
    if (settings == NULL || *settings == NULL) {
        return;
    }
    nk_arena_deinit(&(*settings)->arena);
    nk_free(*settings);
    *settings = NULL;
}

const struct nk_config *nk_settings_values(const struct nk_settings *settings)
{
    return &settings->values;
}

/* If the configured reserve exceeds half of the disk, it is reduced, because a new node on a small
 * disk would otherwise reject even its first puts. A minimum reserve is also enforced, because a
 * full store still needs space to log deletes and run compactions. */
uint64_t nk_config_reserve_bytes(const struct nk_config *config, uint64_t disk_bytes)
{
    uint64_t configured = config->disk.reserve_bytes;
    uint64_t minimum = nk_min_u64(64 * NK_MIB, disk_bytes / 8);
    return configured > disk_bytes / 2 ? disk_bytes / 4 : nk_max_u64(configured, minimum);
}
