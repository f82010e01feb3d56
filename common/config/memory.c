/* Divides the memory limit among the caches, buffers and queues of a node or of a standalone
 * process. README.md ("The memory budget") lists what uses memory and explains the design.
 *
 * Each consumer with an adjustable limit is a pool. All pools grow from their minimum to their
 * default as a common level rises from 0 to LEVEL_MAX, and the budget uses the highest level that
 * fits. A pool whose key is set explicitly keeps its value at every level. The defaults of the
 * block cache and the write buffer are first raised in proportion to a large limit. */

#include "settings.h"

#include "common/base/limits.h"
#include "common/base/units.h"

#define LEVEL_MAX              ((uint64_t)10000)

/* This fraction of the limit is left for allocator fragmentation, table metadata, and the
 * kernel's socket buffers, inodes and dirty pages. */
#define HEADROOM_DIVISOR       5

/* A smaller write buffer still holds this many full memtables, so that one shard can accept writes
 * while its previous memtables are being flushed. */
#define WRITE_BUFFER_MEMTABLES 4

/* The block cache and the write buffer each grow to this fraction of the limit. The write buffer
 * stops growing because a restart replays its contents from the log. */
#define GROWTH_DIVISOR         8
#define WRITE_BUFFER_GROWN_MAX NK_GIB

/* The processes of a node share their libraries, whereas a standalone process pays for them
 * alone. */
#define STANDALONE_BYTES       (8 * NK_MIB)

enum process {
    GATEWAY = 1,
    SHARDHOST = 2,
    GOSSIP = 4,
    ADMIN = 8,
    NODE = GATEWAY | SHARDHOST | GOSSIP | ADMIN,
};

/* The memory that a process needs apart from its pools. */
static const struct {
    const char *role;
    enum process process;
    uint64_t bytes;
    uint64_t bytes_per_shard;
} base_usage[] = {
    {"gateway", GATEWAY, 20 * NK_MIB, 2 * NK_KIB},
    {"shardhost", SHARDHOST, 16 * NK_MIB, 16 * NK_KIB},
    {"gossip", GOSSIP, 6 * NK_MIB, 1 * NK_KIB},
    {"admin", ADMIN, 8 * NK_MIB, 1 * NK_KIB},
};

struct pool {
    size_t offset;
    size_t size;
    enum process process;
    uint64_t min;

    /* The memory that each unit of the value costs when the pool is full. For a size, this is the
     * number of copies of the data that can exist at the same time. */
    uint64_t cost_bytes;

    /* The percentage of LEVEL_MAX at which the pool reaches its default. The caches come first,
     * because they speed up every workload, whereas the queues fill only during an overload. */
    uint64_t full_percent;

    /* The default, or 0 if the pool has a configuration key that defines the default. */
    uint64_t max;
};

#define FIELD(member) offsetof(struct nk_config, member), sizeof(((struct nk_config *)NULL)->member)

static const struct pool pools[] = {
    {FIELD(lsm.write_buffer_total_bytes), SHARDHOST, 16 * NK_MIB, 1, 5, 0},
    {FIELD(lsm.block_cache_bytes), SHARDHOST, 8 * NK_MIB, 1, 6, 0},
    {FIELD(watch.history_bytes), SHARDHOST, 4 * NK_MIB, 1, 6, 0},
    {FIELD(raft.entry_cache_bytes), SHARDHOST, 2 * NK_MIB, 1, 6, 0},
    {FIELD(lsm.max_background_jobs), SHARDHOST, 2, 4 * NK_MIB, 20, 0},
    {FIELD(memory.pending_bytes), SHARDHOST, 12 * NK_MIB, 1, 15, NK_SHARDHOST_BYTES_MAX},
    {FIELD(memory.reply_bytes), SHARDHOST, 4 * NK_MIB, 1, 100, NK_SHARDHOST_REPLY_BYTES_MAX},
    {FIELD(memory.scan_bytes), SHARDHOST, 8 * NK_MIB, 1, 100, NK_SHARDHOST_SCAN_BYTES_MAX},
    {FIELD(memory.client_bytes), GATEWAY, 60 * NK_MIB, 1, 40, NK_GATEWAY_CLIENT_BYTES_MAX},
    {FIELD(memory.backup_bytes), ADMIN, 8 * NK_MIB, 1, 8, NK_ADMIN_BACKUP_BYTES_MAX},
};

/* The values between which a pool can be adjusted. They are equal for an explicit setting. */
struct range {
    uint64_t min;
    uint64_t max;
};

struct budget {
    /* The processes that share the limit, as a mask of enum process. */
    unsigned processes;
    uint32_t shard_count;

    /* Indexed like `pools`. */
    struct range ranges[NK_COUNT_OF(pools)];
};

static uint64_t get_value(const struct nk_config *config, const struct pool *pool)
{
    const void *field = (const char *)config + pool->offset;
    return pool->size == sizeof(uint32_t) ? *(const uint32_t *)field : *(const uint64_t *)field;
}

static void set_value(struct nk_config *config, const struct pool *pool, uint64_t value)
{
    void *field = (char *)config + pool->offset;
    if (pool->size == sizeof(uint32_t)) {
        *(uint32_t *)field = (uint32_t)value;
    } else {
        *(uint64_t *)field = value;
    }
}

void config_memory_defaults(struct nk_config *config)
{
    for (size_t i = 0; i < NK_COUNT_OF(pools); i++) {
        if (pools[i].max != 0) {
            set_value(config, &pools[i], pools[i].max);
        }
    }
}

/* Returns the origin of the field at `offset`, or NULL if the field has no configuration key. */
static struct config_origin *origin_at(struct nk_settings *settings, size_t offset)
{
    for (size_t i = 0; i < config_key_count(); i++) {
        if (config_key_at(i)->offset == offset) {
            return &settings->origins[i];
        }
    }
    return NULL;
}

static bool is_explicit(struct nk_settings *settings, size_t offset)
{
    const struct config_origin *origin = origin_at(settings, offset);
    return origin != NULL && origin->source != CONFIG_FROM_DEFAULT;
}

static void mark_reduced(struct nk_settings *settings, size_t offset)
{
    struct config_origin *origin = origin_at(settings, offset);
    if (origin != NULL) {
        *origin = (struct config_origin){.name = "reduced to fit memory.limit_bytes"};
    }
}

/* Raises the default of the size at `offset` to `bytes`, rounded down to whole MiB. */
static void raise_default(struct nk_settings *settings, size_t offset, uint64_t bytes)
{
    uint64_t *value = (uint64_t *)(void *)((char *)&settings->values + offset);
    bytes = bytes / NK_MIB * NK_MIB;
    if (!is_explicit(settings, offset) && bytes > *value) {
        *value = bytes;
        *origin_at(settings, offset) =
            (struct config_origin){.name = "raised by memory.limit_bytes"};
    }
}

static void raise_defaults(struct nk_settings *settings)
{
    /* Ordinary reads fill the cache, so it must not grow with a limit that exceeds the memory. */
    uint64_t bytes = settings->values.memory.limit_bytes;
    if (settings->values.memory.available_bytes != 0) {
        bytes = nk_min_u64(bytes, settings->values.memory.available_bytes);
    }
    bytes /= GROWTH_DIVISOR;
    raise_default(settings, offsetof(struct nk_config, lsm.block_cache_bytes), bytes);
    raise_default(settings, offsetof(struct nk_config, lsm.write_buffer_total_bytes),
                  nk_min_u64(bytes, WRITE_BUFFER_GROWN_MAX));
}

/* Returns the range of a pool if the explicit settings are ignored. Only the number of background
 * jobs can be 0, which stands for a value that depends on the CPUs. */
static struct range default_range(const struct nk_config *config, const struct pool *pool,
                                  uint32_t cpu_count)
{
    uint64_t value = get_value(config, pool);
    uint64_t max = value != 0 ? value : nk_config_default_background_jobs(cpu_count);
    return (struct range){nk_min_u64(pool->min, max), max};
}

/* Returns the process of a role, or NODE if `role` is not one of the four roles. */
static enum process process_of(const char *role)
{
    for (size_t i = 0; role != NULL && i < NK_COUNT_OF(base_usage); i++) {
        if (strcmp(role, base_usage[i].role) == 0) {
            return base_usage[i].process;
        }
    }
    return NODE;
}

static void init_budget(struct budget *budget, const struct nk_config *config,
                        const struct nk_config_input *input)
{
    *budget = (struct budget){
        .processes = config->server.supervised ? NODE : process_of(input->role),
        .shard_count = config->cluster.total_shards,
    };
    for (size_t i = 0; i < NK_COUNT_OF(pools); i++) {
        budget->ranges[i] = default_range(config, &pools[i], input->cpu_count);
    }
}

static void fix_explicit_pools(struct budget *budget, struct nk_settings *settings)
{
    const struct nk_config *config = &settings->values;
    for (size_t i = 0; i < NK_COUNT_OF(pools); i++) {
        struct range *range = &budget->ranges[i];
        if (is_explicit(settings, pools[i].offset) && get_value(config, &pools[i]) != 0) {
            range->min = range->max;
        } else if (pools[i].offset == offsetof(struct nk_config, lsm.write_buffer_total_bytes) &&
                   is_explicit(settings, offsetof(struct nk_config, lsm.memtable_bytes))) {
            range->min = nk_max_u64(range->min, config->lsm.memtable_bytes);
        }
    }
}

/* Returns the value of pool `i` at `level`. A size that lies within its range is rounded down to
 * whole MiB. */
static uint64_t value_at(const struct budget *budget, size_t i, uint64_t level)
{
    struct range range = budget->ranges[i];
    uint64_t full_level = LEVEL_MAX / 100 * pools[i].full_percent;
    if (level >= full_level) {
        return range.max;
    }
    uint64_t growth = (range.max - range.min) * level / full_level;
    return range.min + (range.min >= NK_MIB ? growth / NK_MIB * NK_MIB : growth);
}

/* Returns the memory that `processes` use at `level` when their pools are full. */
static uint64_t used_bytes(const struct budget *budget, unsigned processes, uint64_t level)
{
    uint64_t bytes = budget->processes == NODE ? 0 : STANDALONE_BYTES;
    for (size_t i = 0; i < NK_COUNT_OF(base_usage); i++) {
        if ((processes & base_usage[i].process) != 0) {
            bytes += base_usage[i].bytes + base_usage[i].bytes_per_shard * budget->shard_count;
        }
    }
    for (size_t i = 0; i < NK_COUNT_OF(pools); i++) {
        if ((processes & pools[i].process) != 0) {
            bytes += value_at(budget, i, level) * pools[i].cost_bytes;
        }
    }
    return bytes;
}

/* Returns the limit that is needed at `level`, rounded up to whole MiB. */
static uint64_t needed_bytes(const struct budget *budget, uint64_t level)
{
    uint64_t bytes = used_bytes(budget, budget->processes, level);
    bytes += bytes / (HEADROOM_DIVISOR - 1);
    return (bytes + NK_MIB - 1) / NK_MIB * NK_MIB;
}

/* Returns the highest level that fits into the limit, or 0 if no level fits. */
static uint64_t find_level(const struct budget *budget, uint64_t limit_bytes)
{
    uint64_t low = 0;
    uint64_t high = LEVEL_MAX;
    while (low < high) {
        uint64_t middle = (low + high + 1) / 2;
        if (needed_bytes(budget, middle) <= limit_bytes) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    return low;
}

static void reduce_pools(struct nk_settings *settings, const struct budget *budget, uint64_t level)
{
    struct nk_config *config = &settings->values;
    uint64_t write_buffer_bytes = config->lsm.write_buffer_total_bytes;
    for (size_t i = 0; i < NK_COUNT_OF(pools); i++) {
        uint64_t value = value_at(budget, i, level);
        if ((budget->processes & pools[i].process) != 0 && value < budget->ranges[i].max) {
            set_value(config, &pools[i], value);
            mark_reduced(settings, pools[i].offset);
        }
    }
    size_t memtable_offset = offsetof(struct nk_config, lsm.memtable_bytes);
    uint64_t memtable_bytes = config->lsm.write_buffer_total_bytes / WRITE_BUFFER_MEMTABLES;
    if (config->lsm.write_buffer_total_bytes < write_buffer_bytes &&
        memtable_bytes < config->lsm.memtable_bytes && !is_explicit(settings, memtable_offset)) {
        config->lsm.memtable_bytes = memtable_bytes;
        mark_reduced(settings, memtable_offset);
    }
}

static enum nk_err report_small_limit(const struct nk_config *config, const struct budget *budget,
                                      const struct config_origin *origin,
                                      struct nk_config_error *error)
{
    struct nk_text line;
    nk_text_init(&line, error->text, sizeof error->text);
    if (origin->source != CONFIG_FROM_DEFAULT) {
        config_origin_text(origin, &line);
        nk_text_add(&line, ": memory.limit_bytes");
    } else {
        nk_text_add(&line, "the memory limit of the cgroup or the machine");
    }
    uint64_t limit_bytes = config->memory.limit_bytes;
    nk_text_printf(&line,
                   " is too small: %" PRIu64 " %s are available, but %s with %u shards needs at "
                   "least %" PRIu64 " MiB; raise the memory limit",
                   limit_bytes < NK_MIB ? limit_bytes : limit_bytes / NK_MIB,
                   limit_bytes < NK_MIB ? "bytes" : "MiB",
                   budget->processes == NODE ? "a node" : "this process",
                   config->cluster.total_shards, needed_bytes(budget, 0) / NK_MIB);
    return NK_INVALID;
}

enum nk_err config_apply_memory_limit(struct nk_settings *settings,
                                      const struct nk_config_input *input,
                                      struct nk_config_error *error)
{
    struct nk_config *config = &settings->values;
    struct config_origin *origin =
        origin_at(settings, offsetof(struct nk_config, memory.limit_bytes));
    config->memory.available_bytes = input->memory_bytes / NK_MIB * NK_MIB;

    /* Without a limit of its own, the node may share the machine with other programs. */
    bool is_dedicated = config->memory.limit_bytes != 0 || input->has_cgroup_limit;
    if (config->memory.limit_bytes == 0) {
        if (input->memory_bytes == 0) {
            return NK_OK;
        }
        config->memory.limit_bytes = config->memory.available_bytes;
        *origin = (struct config_origin){.name = "from the cgroup or the machine"};
    }
    if (is_dedicated) {
        raise_defaults(settings);
    }
    struct budget budget;
    init_budget(&budget, config, input);
    if (needed_bytes(&budget, 0) > config->memory.limit_bytes) {
        return report_small_limit(config, &budget, origin, error);
    }
    fix_explicit_pools(&budget, settings);
    uint64_t level = find_level(&budget, config->memory.limit_bytes);
    reduce_pools(settings, &budget, level);
    config->memory.needed_bytes = needed_bytes(&budget, level);
    config->memory.process_bytes = used_bytes(&budget, process_of(input->role), level);
    return NK_OK;
}
