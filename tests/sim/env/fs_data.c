#include "tests/sim/env/fs_data.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

static void reserve_capacity(struct sim_data *data, uint64_t size)
{
    NK_ASSERT(size <= SIZE_MAX / 4);
    if (size <= data->capacity) {
        return;
    }
    size_t wanted = nk_max_size((size_t)size, data->capacity + data->capacity / 2);
    size_t sectors = (wanted + SIM_SECTOR_BYTES - 1) / SIM_SECTOR_BYTES;
    size_t sectors_before = data->capacity / SIM_SECTOR_BYTES;
    data->bytes = nk_realloc(data->bytes, sectors * SIM_SECTOR_BYTES);
    memset(data->bytes + data->capacity, 0, sectors * SIM_SECTOR_BYTES - data->capacity);
    data->dirty_positions = nk_realloc(data->dirty_positions, sectors * sizeof(uint32_t));
    memset(data->dirty_positions + sectors_before, 0,
           (sectors - sectors_before) * sizeof(uint32_t));
    data->capacity = sectors * SIM_SECTOR_BYTES;
}

/* Saves a sector's durable contents. Must be called before the sector is modified. */
static void mark_dirty(struct sim_data *data, size_t number)
{
    NK_ASSERT(number < data->capacity / SIM_SECTOR_BYTES);
    if (data->dirty_positions[number] != 0) {
        data->dirty[data->dirty_positions[number] - 1].sync_failed = false;
        return;
    }
    data->dirty =
        nk_grow(data->dirty, data->dirty_count, &data->dirty_capacity, sizeof data->dirty[0]);
    struct sim_sector *sector = &data->dirty[data->dirty_count++];
    sector->number = number;
    sector->sync_failed = false;
    memcpy(sector->durable, data->bytes + number * SIM_SECTOR_BYTES, SIM_SECTOR_BYTES);
    data->dirty_positions[number] = (uint32_t)data->dirty_count;
}

/* Marks the dirty sectors as durable. Sectors whose sync has failed remain dirty if `keep_failed`
 * is set. */
static void mark_clean(struct sim_data *data, bool keep_failed)
{
    size_t remaining = 0;
    for (size_t i = 0; i < data->dirty_count; i++) {
        struct sim_sector *sector = &data->dirty[i];
        if (keep_failed && sector->sync_failed) {
            data->dirty[remaining++] = *sector;
            data->dirty_positions[data->dirty[remaining - 1].number] = (uint32_t)remaining;
        } else {
            data->dirty_positions[sector->number] = 0;
        }
    }
    data->dirty_count = remaining;
}

struct sim_survivors sim_survivors_draw(size_t count, struct nk_prng *prng)
{
    struct sim_survivors survivors = {0};
    switch (nk_prng_below(prng, 7)) {
    /* No change survives, because the survivors are the changes inside an empty range. */
    case 0:
        survivors.inside = true;
        break;

    /* Every change survives, because the survivors are the changes outside an empty range. */
    case 1:
        break;
    case 2:
        survivors.inside = true;
        survivors.limit = (size_t)nk_prng_between(prng, 0, count);
        break;
    case 3:
        survivors.first = (size_t)nk_prng_between(prng, 0, count);
        survivors.limit = (size_t)nk_prng_between(prng, survivors.first, count);
        break;
    default:
        survivors.independent = true;
        break;
    }
    return survivors;
}

bool sim_survives(const struct sim_survivors *survivors, size_t i, struct nk_prng *prng)
{
    if (survivors->independent) {
        return nk_prng_chance(prng, 500000);
    }
    return (i >= survivors->first && i < survivors->limit) == survivors->inside;
}

void sim_data_init(struct sim_data *data)
{
    memset(data, 0, sizeof *data);
}

void sim_data_deinit(struct sim_data *data)
{
    nk_free(data->bytes);
    nk_free(data->dirty);
    nk_free(data->dirty_positions);
    sim_data_init(data);
}

void sim_data_write(struct sim_data *data, uint64_t offset, struct nk_bytes bytes)
{
    if (bytes.size == 0) {
        return;
    }
    uint64_t end = offset + bytes.size;
    NK_ASSERT(end > offset);
    reserve_capacity(data, end);
    for (size_t i = (size_t)offset / SIM_SECTOR_BYTES; i <= (end - 1) / SIM_SECTOR_BYTES; i++) {
        mark_dirty(data, i);
    }
    memcpy(data->bytes + offset, bytes.data, bytes.size);
    data->size = nk_max_size(data->size, (size_t)end);
}

void sim_data_resize(struct sim_data *data, uint64_t size)
{
    if (size < data->size) {
        size_t last = (data->size - 1) / SIM_SECTOR_BYTES;
        for (size_t i = (size_t)size / SIM_SECTOR_BYTES; i <= last; i++) {
            mark_dirty(data, i);
        }
        memset(data->bytes + size, 0, data->size - (size_t)size);
    } else {
        reserve_capacity(data, size);
    }
    data->size = (size_t)size;
}

void sim_data_sync(struct sim_data *data)
{
    mark_clean(data, true);
    data->durable_size = data->size;
}

void sim_data_write_partially(struct sim_data *data, uint64_t offset, struct nk_bytes bytes,
                              struct nk_prng *prng)
{
    struct sim_survivors survivors = sim_survivors_draw(bytes.size / SIM_SECTOR_BYTES + 1, prng);
    size_t done = 0;
    for (size_t i = 0; done < bytes.size; i++) {
        size_t sector_left = SIM_SECTOR_BYTES - (size_t)((offset + done) % SIM_SECTOR_BYTES);
        size_t chunk = nk_min_size(sector_left, bytes.size - done);
        if (sim_survives(&survivors, i, prng)) {
            sim_data_write(data, offset + done, nk_bytes_of(bytes.data + done, chunk));
        }
        done += chunk;
    }
}

void sim_data_sync_partially(struct sim_data *data, struct nk_prng *prng)
{
    struct sim_survivors survivors = sim_survivors_draw(data->dirty_count, prng);
    for (size_t i = 0; i < data->dirty_count; i++) {
        if (!sim_survives(&survivors, i, prng)) {
            data->dirty[i].sync_failed = true;
        }
    }
    mark_clean(data, true);
    if (nk_prng_chance(prng, 500000)) {
        data->durable_size = data->size;
    }
}

void sim_data_flip(struct sim_data *data, uint64_t offset, uint8_t mask)
{
    NK_ASSERT(offset < data->size);
    data->bytes[offset] ^= mask;
    uint32_t position = data->dirty_positions[offset / SIM_SECTOR_BYTES];
    if (position != 0) {
        data->dirty[position - 1].durable[offset % SIM_SECTOR_BYTES] ^= mask;
    }
}

/* Chooses the file's length after a crash. */
static size_t draw_size(const struct sim_data *data, struct nk_prng *prng)
{
    size_t first = nk_min_size(data->size, data->durable_size);
    size_t last = nk_max_size(data->size, data->durable_size);
    switch (nk_prng_below(prng, 4)) {
    case 0:
        return data->durable_size;
    case 1:
        return (size_t)nk_prng_between(prng, first, last);
    default:
        return data->size;
    }
}

void sim_data_crash(struct sim_data *data, struct nk_prng *prng)
{
    if (data->dirty_count == 0 && data->size == data->durable_size) {
        return;
    }
    struct sim_survivors survivors = sim_survivors_draw(data->dirty_count, prng);
    size_t size = draw_size(data, prng);
    for (size_t i = 0; i < data->dirty_count; i++) {
        const struct sim_sector *sector = &data->dirty[i];
        if (!sim_survives(&survivors, i, prng)) {
            memcpy(data->bytes + sector->number * SIM_SECTOR_BYTES, sector->durable,
                   SIM_SECTOR_BYTES);
        }
    }
    mark_clean(data, false);
    reserve_capacity(data, size);
    if (data->capacity > size) {
        memset(data->bytes + size, 0, data->capacity - size);
    }
    data->size = size;
    data->durable_size = size;
}
