/* Each data shard has one client, which writes one new key at a time and sometimes scans all of its
 * keys. The usual workload cannot be used, because recoveries and restores discard writes and
 * therefore violate linearizability. Instead, each write has an expectation that these events
 * relax, and that the next scan makes definite again. */

#include <inttypes.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "proto/binary.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "tests/sim/cluster/swarm/swarm.h"

#define KEY_SIZE            32
#define BALLAST_VALUE_BYTES (8 * NK_KIB)

enum expectation {
    /* The shard may or may not contain the write. */
    WRITE_OPTIONAL,
    WRITE_REQUIRED,

    /* A recovery may have discarded the write, but a backup contains it. The shard must not serve
     * clients without the write unless the operator decides so. */
    WRITE_IN_BACKUP,

    /* A recovery has discarded the write, and the survivors know that it is missing. The shard must
     * be closed before it serves clients without the write. */
    WRITE_KNOWN_MISSING,

    /* The write has been discarded, and must not reappear. */
    WRITE_ABSENT,
};

struct write {
    enum expectation expectation;

    /* A write that was not acknowledged may take effect at any time. */
    bool acknowledged;

    /* For a required write, an entry at or after the one that stored the key. */
    struct position position;
};

enum request_kind {
    REQUEST_COUNTER,
    REQUEST_BALLAST,
    REQUEST_OVERWRITE,
    REQUEST_PUT,
    REQUEST_SCAN,
};

struct shard_writer {
    /* A hash tag that belongs to the shard, followed by "k". */
    char prefix[KEY_SIZE / 2];

    /* The pending request, or NULL. */
    struct call *call;
    enum request_kind kind;

    /* Set if the expectations have changed since the pending scan was sent. */
    bool scan_outdated;

    /* The first write that the current scan has not covered yet. */
    size_t scan_next;

    /* Set while the client must complete a scan of a healthy cluster. */
    bool verifying;
    bool has_counter;
    uint64_t ballast_written;
    uint64_t ballast_wanted;

    /* The number of values of the ballast that remain to be overwritten. */
    uint64_t overwrite_count;

    /* The version of the last acknowledged write, even if it was lost later. */
    struct position latest;
    struct write writes[SWARM_WRITES_MAX];
    size_t count;

    /* The number of writes that had completed when the current restore was requested. */
    size_t count_before_restore;

    /* The shard's last entry when a restore was last known to be replacing its contents. */
    struct position replaced_through;
};

void shard_writers_open(struct swarm *swarm)
{
    swarm->writers = nk_alloc_zero(swarm->total_shards, sizeof *swarm->writers);
    for (uint32_t shard = 0, tag = 0; shard < swarm->total_shards; tag++) {
        struct shard_writer *writer = &swarm->writers[shard];
        (void)snprintf(writer->prefix, sizeof writer->prefix, "{%u}k", tag);
        struct nk_bytes routing_key = nk_routing_key(writers_prefix(swarm, shard));
        shard += nk_shard_of_key(routing_key, swarm->total_shards) == shard;
    }
}

void shard_writers_close(struct swarm *swarm)
{
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        call_close(&swarm->writers[shard].call);
    }
    nk_free(swarm->writers);
}

/* ---- Keys ---- */

struct nk_bytes writers_prefix(const struct swarm *swarm, uint32_t shard)
{
    return nk_bytes_of_string(swarm->writers[shard].prefix);
}

struct nk_bytes writers_tag(const struct swarm *swarm, uint32_t shard)
{
    struct nk_bytes prefix = writers_prefix(swarm, shard);
    return nk_bytes_of(prefix.data, prefix.size - 1);
}

static struct nk_bytes format_key(const struct shard_writer *writer, size_t number,
                                  char out[KEY_SIZE])
{
    (void)snprintf(out, KEY_SIZE, "%s%04u", writer->prefix, (unsigned)number);
    return nk_bytes_of_string(out);
}

size_t writers_number_of(const struct swarm *swarm, uint32_t shard, struct nk_bytes key)
{
    size_t skipped = writers_prefix(swarm, shard).size;
    size_t number = 0;
    for (size_t i = skipped; i < key.size; i++) {
        number = number * 10 + (size_t)(key.data[i] - '0');
    }
    NK_ASSERT(number < SWARM_WRITES_MAX);
    return key.size > skipped ? number : SIZE_MAX;
}

/* ---- Expectations ---- */

bool writers_is_being_restored(const struct swarm *swarm, uint32_t shard)
{
    return swarm->job.op == GATEWAY_OP_RESTORE && (swarm->job.shards >> shard & 1) != 0;
}

static bool is_being_replaced(const struct swarm *swarm, uint32_t shard)
{
    return writers_is_being_restored(swarm, shard) && swarm->job.mode == RESTORE_REPLACE;
}

/* A recovery may discard an entry only if no survivor had applied it. */
bool writers_may_be_rolled_back(const struct swarm *swarm, uint32_t shard, struct position position)
{
    const struct shard_restart *restart = &swarm->shards[shard].restart;
    return position.term < restart->term && position.index > restart->applied;
}

/* Records that the shard has contained a write since `position`. */
static void require_write(struct swarm *swarm, uint32_t shard, struct write *write,
                          struct position position)
{
    if (!writers_may_be_rolled_back(swarm, shard, position) && !is_being_replaced(swarm, shard)) {
        write->expectation = WRITE_REQUIRED;
        write->position = position;
    }
}

static void relax_expectations(struct shard_writer *writer, enum expectation expectation)
{
    writer->scan_outdated = true;
    for (size_t i = 0; i < writer->count; i++) {
        if (writer->writes[i].expectation == expectation) {
            writer->writes[i].expectation = WRITE_OPTIONAL;
        }
    }
}

void writers_shard_restarted(struct swarm *swarm, uint32_t shard)
{
    struct shard_writer *writer = &swarm->writers[shard];
    relax_expectations(writer, WRITE_ABSENT);

    /* The operator is still repeating a request that can reopen the shard with an older backup. */
    bool is_overridden = writers_is_being_restored(swarm, shard) && swarm->job.overrides_backups;
    for (size_t i = 0; i < writer->count; i++) {
        struct write *write = &writer->writes[i];
        if (write->expectation == WRITE_REQUIRED &&
            writers_may_be_rolled_back(swarm, shard, write->position)) {
            bool in_backup = !is_overridden && catalog_has_write(swarm, shard, i, write->position,
                                                                 swarm->disaster.loss_us);
            bool known = disaster_is_known_missing(swarm, shard, write->position);
            write->expectation = in_backup ? WRITE_IN_BACKUP
                                 : known   ? WRITE_KNOWN_MISSING
                                           : WRITE_OPTIONAL;
            swarm->coverage->counts[EVENT_WRITE_KNOWN_MISSING] += known;
            swarm->coverage->counts[EVENT_WRITE_ONLY_IN_BACKUP] += in_backup;
        }
    }
}

void writers_shard_closed(struct swarm *swarm, uint32_t shard)
{
    relax_expectations(&swarm->writers[shard], WRITE_KNOWN_MISSING);
}

void writers_restore_requested(struct swarm *swarm, uint32_t shard)
{
    struct shard_writer *writer = &swarm->writers[shard];
    writer->count_before_restore = writer->count - (writer->call != NULL && writer->count > 0);
    relax_expectations(writer, WRITE_ABSENT);
    if (swarm->job.mode == RESTORE_REPLACE) {
        relax_expectations(writer, WRITE_REQUIRED);
    }
}

void writers_restore_succeeded(struct swarm *swarm, uint32_t shard)
{
    struct shard_writer *writer = &swarm->writers[shard];
    const struct archived_shard *archived = &swarm->job.backup->shards[shard];
    writer->scan_outdated = true;
    for (size_t i = 0; i < writer->count; i++) {
        struct write *write = &writer->writes[i];
        if (archived->writes[i] && write->expectation != WRITE_REQUIRED) {
            write->expectation = WRITE_REQUIRED;
            write->position = replicas_last_position(swarm, shard);
        } else if (swarm->job.mode == RESTORE_REPLACE && i < writer->count_before_restore &&
                   write->acknowledged && write->expectation == WRITE_OPTIONAL) {
            write->expectation = WRITE_ABSENT;
        }
    }
}

void writers_abandon_backups(struct swarm *swarm, uint32_t shard)
{
    relax_expectations(&swarm->writers[shard], WRITE_IN_BACKUP);
}

size_t writers_drop_unrecoverable(struct swarm *swarm, uint32_t shard)
{
    struct shard_writer *writer = &swarm->writers[shard];
    size_t count = 0;
    for (size_t i = 0; i < writer->count; i++) {
        struct write *write = &writer->writes[i];
        if (write->expectation == WRITE_IN_BACKUP &&
            !catalog_has_write(swarm, shard, i, write->position, UINT64_MAX)) {
            write->expectation = WRITE_OPTIONAL;
            count++;
        }
    }
    return count;
}

/* ---- Writes ---- */

static void send_put(struct swarm *swarm, struct shard_writer *writer, enum request_kind kind)
{
    char key[KEY_SIZE];
    uint64_t ballast[BALLAST_VALUE_BYTES / sizeof(uint64_t)];
    Norikv__V1__PutRequest request = NORIKV__V1__PUT_REQUEST__INIT;
    if (kind == REQUEST_COUNTER) {
        request.key = nk_binary_of(nk_bytes_of_string(writer->prefix));
        request.value = nk_binary_of(nk_bytes_of_string(DIVERGENCE_COUNTER));
    } else if (kind == REQUEST_BALLAST || kind == REQUEST_OVERWRITE) {
        uint64_t number = writer->ballast_written / BALLAST_VALUE_BYTES;
        number = kind == REQUEST_OVERWRITE ? nk_prng_below(swarm->scenario.prng, number) : number;
        for (size_t i = 0; i < NK_COUNT_OF(ballast); i++) {
            ballast[i] = nk_prng_next(swarm->scenario.prng);
        }
        (void)snprintf(key, sizeof key, "%.*sb%08u", (int)strlen(writer->prefix) - 1,
                       writer->prefix, (unsigned)number);
        request.key = nk_binary_of(nk_bytes_of_string(key));
        request.value = nk_binary_of(nk_bytes_of(ballast, sizeof ballast));
    } else {
        request.key = nk_binary_of(format_key(writer, writer->count++, key));
        request.value = request.key;
    }
    writer->kind = kind;
    writer->call =
        call_submit(machines_draw_running(&swarm->scenario), GATEWAY_OP_PUT, &request.base);
}

static void record_put(struct swarm *swarm, uint32_t shard, const Norikv__V1__PutResponse *response)
{
    struct shard_writer *writer = &swarm->writers[shard];
    struct position version = {response->version->term, response->version->index};
    if (!position_precedes(writer->latest, version)) {
        sim_fail(swarm->scenario.world, SIM_CHECK_VERSION,
                 "shard %u acknowledged version %" PRIu64 ".%" PRIu64 " after %" PRIu64 ".%" PRIu64,
                 shard, version.term, version.index, writer->latest.term, writer->latest.index);
    }
    writer->latest = version;
    if (writer->kind == REQUEST_COUNTER) {
        writer->has_counter = true;
    } else if (writer->kind == REQUEST_BALLAST) {
        writer->ballast_written += BALLAST_VALUE_BYTES;
    } else if (writer->kind == REQUEST_OVERWRITE) {
        writer->overwrite_count -= writer->overwrite_count > 0;
    } else {
        writer->writes[writer->count - 1].acknowledged = true;

        /* The response may arrive after a restore that has already replaced the write. */
        if (position_precedes(writer->replaced_through, version)) {
            require_write(swarm, shard, &writer->writes[writer->count - 1], version);
        }
    }
}

struct position writers_last_acknowledged(const struct swarm *swarm, uint32_t shard)
{
    return swarm->writers[shard].latest;
}

void writers_add_ballast(struct swarm *swarm, uint32_t shard, uint64_t bytes)
{
    swarm->writers[shard].ballast_wanted += bytes;
}

void writers_overwrite_ballast(struct swarm *swarm)
{
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        struct shard_writer *writer = &swarm->writers[shard];
        writer->overwrite_count += 2 * writer->ballast_written / BALLAST_VALUE_BYTES;
    }
}

void writers_stop_overwriting(struct swarm *swarm)
{
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        swarm->writers[shard].overwrite_count = 0;
    }
}

bool writers_have_overwritten(struct swarm *swarm)
{
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        if (swarm->writers[shard].overwrite_count > 0) {
            return false;
        }
    }
    return true;
}

/* ---- Scans ---- */

static void send_scan(struct swarm *swarm, struct shard_writer *writer)
{
    char start[KEY_SIZE];
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    range.prefix = nk_binary_of(nk_bytes_of_string(writer->prefix));
    if (writer->scan_next > 0) {
        range.start = nk_binary_of(format_key(writer, writer->scan_next, start));
    }
    Norikv__V1__ScanRequest request = NORIKV__V1__SCAN_REQUEST__INIT;
    request.range = &range;
    writer->kind = REQUEST_SCAN;
    writer->scan_outdated = false;
    writer->call =
        call_submit(machines_draw_running(&swarm->scenario), GATEWAY_OP_SCAN, &request.base);
}

static void check_missing_write(struct swarm *swarm, uint32_t shard, size_t number)
{
    struct write *write = &swarm->writers[shard].writes[number];
    const struct shard_restart *restart = &swarm->shards[shard].restart;
    if (write->expectation == WRITE_REQUIRED || write->expectation == WRITE_IN_BACKUP ||
        write->expectation == WRITE_KNOWN_MISSING) {
        sim_fail(swarm->scenario.world, SIM_CHECK_DURABILITY,
                 "shard %u is serving without write %zu at %" PRIu64 ".%" PRIu64
                 "%s (restart term %" PRIu64 ", applied index %" PRIu64 ")",
                 shard, number, write->position.term, write->position.index,
                 write->expectation == WRITE_IN_BACKUP       ? ", which a backup contains"
                 : write->expectation == WRITE_KNOWN_MISSING ? ", which is known to be missing"
                                                             : "",
                 restart->term, restart->applied);
    } else if (write->expectation == WRITE_OPTIONAL && write->acknowledged &&
               !writers_is_being_restored(swarm, shard)) {
        write->expectation = WRITE_ABSENT;
        swarm->coverage->counts[EVENT_WRITE_LOST]++;
    }
}

static void check_present_write(struct swarm *swarm, uint32_t shard, size_t number,
                                const Norikv__V1__KeyValue *item)
{
    struct shard_writer *writer = &swarm->writers[shard];
    struct write *write = &writer->writes[number];
    if (number >= writer->count || write->expectation == WRITE_ABSENT ||
        nk_bytes_compare(nk_bytes_of_binary(item->key), nk_bytes_of_binary(item->value)) != 0) {
        sim_fail(swarm->scenario.world, SIM_CHECK_DURABILITY,
                 "shard %u returned write %zu with a wrong value, or after it was discarded", shard,
                 number);
    }
    require_write(swarm, shard, write,
                  (struct position){item->version->term, item->version->index});
    swarm->coverage->counts[EVENT_WRITE_VERIFIED] += writer->verifying;
}

static void check_page(struct swarm *swarm, uint32_t shard, const Norikv__V1__ScanResponse *page)
{
    struct shard_writer *writer = &swarm->writers[shard];
    for (size_t i = 0; i < page->n_items; i++) {
        const Norikv__V1__KeyValue *item = page->items[i];
        size_t number = writers_number_of(swarm, shard, nk_bytes_of_binary(item->key));
        if (number != SIZE_MAX) {
            while (writer->scan_next < number) {
                check_missing_write(swarm, shard, writer->scan_next++);
            }
            check_present_write(swarm, shard, writer->scan_next++, item);
        } else if (writer->verifying) {
            divergence_check_counter(swarm, shard, nk_bytes_of_binary(item->value));
        }
    }
    if (page->next_page_token.len == 0) {
        while (writer->scan_next < writer->count) {
            check_missing_write(swarm, shard, writer->scan_next++);
        }
        writer->scan_next = 0;
        writer->verifying = false;
    }
}

/* ---- Steps ---- */

static bool repair_has_used_margin(const struct sim_world *world)
{
    bool used = false;
    for (size_t i = 0; i < world->node_count; i++) {
        used |= world->nodes[i].used_disk_margin;
    }
    return used;
}

static void handle_response(struct swarm *swarm, uint32_t shard)
{
    struct shard_writer *writer = &swarm->writers[shard];
    struct nk_bytes bytes = call_response(writer->call);
    if (call_error(writer->call) == NK_NO_SPACE && !repair_has_used_margin(swarm->scenario.world)) {
        sim_fail(swarm->scenario.world, SIM_CHECK_SPACE,
                 "shard %u rejected a write, although the disks had space for all writes: %.*s",
                 shard, (int)bytes.size, (const char *)bytes.data);
    }
    if (call_result(writer->call) != CALL_SUCCEEDED) {
        return;
    }
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    if (writer->kind != REQUEST_SCAN) {
        record_put(swarm, shard,
                   call_unpack(writer->call, &norikv__v1__put_response__descriptor, &arena));
    } else if (!writer->scan_outdated) {
        check_page(swarm, shard,
                   call_unpack(writer->call, &norikv__v1__scan_response__descriptor, &arena));
    }
    nk_arena_deinit(&arena);
}

void writers_step(struct swarm *swarm)
{
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        struct shard_writer *writer = &swarm->writers[shard];
        if (is_being_replaced(swarm, shard)) {
            writer->replaced_through = replicas_last_position(swarm, shard);
        }
        bool failed = false;
        if (writer->call != NULL) {
            /* Slow requests are canceled, so that an isolated gateway does not stall the client. */
            if (call_result(writer->call) == CALL_PENDING && !swarm_chance(swarm, 3)) {
                continue;
            }
            handle_response(swarm, shard);
            failed = call_result(writer->call) != CALL_SUCCEEDED;
            call_close(&writer->call);
        }
        if (failed) {
            continue;
        }
        if (writer->verifying || swarm_chance(swarm, 1)) {
            send_scan(swarm, writer);
        } else if (!writer->has_counter) {
            send_put(swarm, writer, REQUEST_COUNTER);
        } else if (writer->ballast_written < writer->ballast_wanted) {
            send_put(swarm, writer, REQUEST_BALLAST);
        } else if (writer->count < SWARM_WRITES_MAX && swarm_chance(swarm, 6)) {
            send_put(swarm, writer, REQUEST_PUT);
        } else if (writer->overwrite_count > 0) {
            send_put(swarm, writer, REQUEST_OVERWRITE);
        }
    }
}

bool writers_are_idle(struct swarm *swarm)
{
    bool idle = true;
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        const struct shard_writer *writer = &swarm->writers[shard];
        idle &= writer->has_counter && writer->ballast_written >= writer->ballast_wanted;
    }
    return idle;
}

static bool have_verified(struct swarm *swarm)
{
    bool verified = true;
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        verified &= !swarm->writers[shard].verifying;
    }
    return verified;
}

void writers_verify(struct swarm *swarm)
{
    struct sim_world *world = swarm->scenario.world;
    for (uint32_t shard = 0; shard < swarm->total_shards; shard++) {
        struct shard_writer *writer = &swarm->writers[shard];
        writer->verifying = true;
        writer->scan_outdated = true;
        writer->scan_next = 0;
    }
    if (!swarm_await(swarm, world->options.recovery_ms, have_verified)) {
        sim_fail(world, SIM_CHECK_AVAILABILITY, "a healthy cluster does not serve scans");
    }
}
