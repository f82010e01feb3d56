#include "services/shardhost/store/disk.h"

#include <inttypes.h>

#include "common/base/assert.h"
#include "common/base/text.h"
#include "common/base/units.h"
#include "services/shardhost/metrics/log_messages.h"

/* The disk is considered nearly full if the free space exceeds the reserve by less than this amount
 * or a quarter of the reserve, whichever is larger. */
#define NEARLY_FULL_BYTES   ((uint64_t)(64 * NK_MIB))

/* Free space is measured again after the log or the data has grown by the reserve divided by
 * this value. */
#define MEASURE_DIVISOR     16

/* An I/O call that takes this long is considered stalled. */
#define STALLED_US          (5 * NK_US_PER_SEC)
#define SHORTAGE_LOG_US     (10 * NK_US_PER_SEC)

/* A group commit that takes this long triggers leader transfers and suppresses elections. */
#define SLOW_COMMIT_US      NK_US_PER_SEC

/* The disk is DISK_CRITICAL when less than the reserve divided by this value is free. */
#define CRITICAL_DIVISOR    2

/* If a disk has had no space for puts and its data has not shrunk for this long, for example
 * because a quarantined replica pins the log, the shortage is lasting. */
#define RECLAIM_TIMEOUT_US  (30 * NK_US_PER_SEC)

/* A shortage of the margin is not attributed to live data before it has lasted this long, because
 * snapshots and the log occupy space briefly. The engine looks for dead records at the same
 * interval. */
#define MARGIN_DELAY_US     (5 * NK_US_PER_SEC)

/* The data has shrunk only if it has fallen by the reserve divided by this value. */
#define PROGRESS_DIVISOR    1024

/* Even if other files fill the disk beyond the high watermark, replicas may use the remaining space
 * divided by this value. A small cluster can therefore run on a large disk that is 90% full. */
#define SHARED_DISK_DIVISOR 10

/* The approximate number of group commits in the moving average. */
#define MEAN_SAMPLES        ((uint64_t)32)

static void apply_space_measurement(struct disk *disk);
static void set_reserve(struct disk *disk, uint64_t total_bytes);
static void update_full_state(struct disk *disk);
static void check_for_stall(const struct disk *disk, const char *files, const char *call,
                            uint64_t since_us, uint64_t now_us, uint64_t *stalled_us);

void disk_open(struct disk *disk, const struct nk_service_context *context, struct metrics *metrics,
               struct job_counter *jobs)
{
    disk->jobs = jobs;
    disk->context = context;
    disk->metrics = metrics;
    disk_stall_open(&context->env->fs, &context->env->clock, &disk->stall);
}

void disk_set_engine(struct disk *disk, struct lsm_engine *engine)
{
    disk->engine = engine;
}

void disk_close(struct disk *disk)
{
    disk_stall_close(&disk->stall);
}

static void measure_space_run(struct nk_job *job)
{
    struct disk *disk = NK_CONTAINER_OF(job, struct disk, space_job);
    disk->space_err =
        nk_fs_space(&disk->context->env->fs, &disk->space_free_bytes, &disk->space_total_bytes);
}

static void measure_space_done(struct nk_job *job)
{
    struct disk *disk = NK_CONTAINER_OF(job, struct disk, space_job);
    disk->space_job_running = false;
    job_counter_end(disk->jobs);
    apply_space_measurement(disk);
    if (disk->space_job_repeats) {
        disk_check_space(disk);
    }
}

void disk_check_space(struct disk *disk)
{
    disk->space_job_repeats = disk->space_job_running;
    if (disk->space_job_running) {
        return;
    }
    disk->space_job = (struct nk_job){.run = measure_space_run, .done = measure_space_done};
    /* On NK_BUSY, the next call retries. */
    if (nk_worker_submit(&disk->context->env->worker, NK_LANE_READ, &disk->space_job) == NK_OK) {
        disk->unmeasured_bytes = 0;
        disk->measured_data_bytes = disk->usage.data_bytes;
        disk->obsolete_peak_bytes = disk->usage.obsolete_bytes;
        disk->space_job_running = true;
        job_counter_begin(disk->jobs);
    }
}

void disk_measure_space(struct disk *disk)
{
    measure_space_run(&disk->space_job);
    apply_space_measurement(disk);
}

/* Returns whether `bytes` of pinned or reserved space leave no space for puts. A flush also needs
 * space, because it writes its table before it frees the log. */
static bool lacks_space(const struct disk *disk, uint64_t bytes)
{
    return disk->headroom_bytes < (int64_t)nk_min_u64(bytes, INT64_MAX) ||
           disk->free_bytes < disk->usage.flush_bytes + disk->reserve_bytes / 4;
}

bool disk_needs_pinned_space(const struct disk *disk)
{
    /* Files that have become obsolete since the measurement are not part of the headroom yet. */
    uint64_t bytes = disk->pinned_bytes + disk->usage.reserved_bytes;
    return disk->full || (disk->total_bytes > 0 && lacks_space(disk, bytes));
}

/* Updates `low_data_bytes`, and returns whether the data has fallen below it. Renewals keep adding
 * records that compactions remove again, which must not count as progress. A larger increase stems
 * from puts that a quorum has accepted, and the progress is then measured from the new size. */
static bool track_data_size(const struct disk *disk, struct disk_shortage *shortage)
{
    uint64_t bytes = disk->usage.data_bytes;
    bool has_shrunk = bytes + disk->reserve_bytes / PROGRESS_DIVISOR < shortage->low_data_bytes;
    if (has_shrunk || shortage->deadline_us == 0 ||
        bytes > shortage->low_data_bytes + disk->reserve_bytes / MEASURE_DIVISOR) {
        shortage->low_data_bytes = bytes;
    }
    return has_shrunk;
}

/* Updates a shortage that exists at `now_us`. `missing_bytes` is the part of it that only dead
 * records can cover. While that part is not 0, a lasting shortage remains so, because the writes
 * that the disk still receives would otherwise make the estimate, and with it the node's health,
 * alternate. */
static void track_shortage(const struct disk *disk, struct disk_shortage *shortage, uint64_t now_us,
                           uint64_t missing_bytes)
{
    bool is_repairing =
        disk->usage.repair_bytes > 0 && disk->usage.fetched_bytes > disk->fetched_bytes;
    bool has_progressed =
        (track_data_size(disk, shortage) || is_repairing) && !shortage->is_lasting;
    if (shortage->deadline_us == 0) {
        shortage->since_us = now_us;
    }
    if (shortage->deadline_us == 0 || has_progressed) {
        shortage->deadline_us = now_us + RECLAIM_TIMEOUT_US;
    }
    uint64_t bytes = nk_subtract_or_zero(missing_bytes, disk->usage.uninspected_bytes);
    shortage->is_lasting = now_us >= shortage->deadline_us ||
                           (missing_bytes > 0 &&
                            (shortage->is_lasting || !lsm_engine_can_reclaim(disk->engine, bytes)));
}

static void track_shortages(struct disk *disk)
{
    const struct disk_usage *usage = &disk->usage;
    uint64_t now_us = nk_mono_us(&disk->context->env->clock);
    if (lacks_space(disk, usage->pinned_bytes + usage->repair_bytes)) {
        track_shortage(disk, &disk->reserve_shortage, now_us,
                       disk->headroom_bytes < 0 ? (uint64_t)-disk->headroom_bytes : 0);
    } else {
        disk->reserve_shortage = (struct disk_shortage){0};
    }

    /* Copies are ignored, because they may replace tables. */
    struct disk_shortage *margin = &disk->margin_shortage;
    if (usage->missing_margin_bytes > 0) {
        bool is_recent = margin->deadline_us == 0 || now_us < margin->since_us + MARGIN_DELAY_US;
        track_shortage(disk, margin, now_us,
                       is_recent
                           ? 0
                           : nk_subtract_or_zero(usage->missing_margin_bytes,
                                                 usage->reserved_bytes + usage->fetched_bytes));
    }
    disk->fetched_bytes = usage->fetched_bytes;
}

static void apply_space_measurement(struct disk *disk)
{
    if (disk->space_err != NK_OK) {
        return;
    }
    const struct disk_usage *usage = &disk->usage;
    disk->free_bytes = disk->space_free_bytes;
    disk->total_bytes = disk->space_total_bytes;
    set_reserve(disk, disk->space_total_bytes);
    disk->other_bytes =
        nk_subtract_or_zero(nk_subtract_or_zero(disk->total_bytes, disk->free_bytes),
                            usage->data_bytes + usage->fetched_bytes + usage->obsolete_bytes);

    /* Files that were deleted during the measurement may be missing from the free space, although
     * they are no longer in the usage. That uncertainty must not change the state. */
    uint64_t obsolete_bytes =
        disk->reserve_shortage.is_lasting ? usage->obsolete_bytes : disk->obsolete_peak_bytes;
    disk->headroom_bytes = (int64_t)(nk_min_u64(disk->free_bytes, INT64_MAX / 2) + obsolete_bytes) -
                           (int64_t)disk->reserve_bytes;
    disk->pinned_bytes = usage->pinned_bytes;

    /* Pinned files do not concern the engine, because more compactions would only add to them. */
    uint64_t spare_bytes =
        disk->headroom_bytes < 0 || usage->copy_is_blocked
            ? 0
            : nk_subtract_or_zero((uint64_t)disk->headroom_bytes,
                                  usage->reserved_bytes + usage->tenant_margin_bytes);
    lsm_engine_set_space(disk->engine, disk->free_bytes, spare_bytes);
    track_shortages(disk);
    update_full_state(disk);
    disk->nearly_full =
        disk_state(disk) != DISK_AVAILABLE ||
        disk->headroom_bytes < (int64_t)nk_max_u64(disk->reserve_bytes / 4, NEARLY_FULL_BYTES);
    nk_gauge_set(&disk->metrics->disk_free_bytes, (int64_t)disk->free_bytes);
    nk_gauge_set(&disk->metrics->disk_pinned_bytes, (int64_t)usage->pinned_bytes);
}

void disk_log_written(struct disk *disk, uint64_t bytes)
{
    /* The small log entry of a touch can add a large value to the data. */
    disk->unmeasured_bytes += bytes;
    uint64_t added_bytes = nk_subtract_or_zero(disk->usage.data_bytes, disk->measured_data_bytes);
    if (nk_max_u64(disk->unmeasured_bytes, added_bytes) >= disk->reserve_bytes / MEASURE_DIVISOR) {
        disk_check_space(disk);
    }
}

static void set_reserve(struct disk *disk, uint64_t total_bytes)
{
    uint64_t wanted = disk->context->config->disk.reserve_bytes;
    uint64_t reserve = nk_config_reserve_bytes(disk->context->config, total_bytes);
    if (reserve != disk->reserve_bytes && reserve < wanted) {
        nk_log_warn(&disk->context->env->log, "shardhost",
                    "disk.reserve_bytes is more than half of the disk; reserving a quarter instead",
                    NK_LOG_NUMBER("disk_bytes", total_bytes),
                    NK_LOG_NUMBER("disk.reserve_bytes", wanted),
                    NK_LOG_NUMBER("reserve_bytes", reserve));
    }
    disk->reserve_bytes = reserve;
}

enum disk_state disk_state(const struct disk *disk)
{
    if (disk->log_full) {
        return DISK_EXHAUSTED;
    }
    bool critical =
        disk->free_bytes < disk->reserve_bytes / CRITICAL_DIVISOR + disk->usage.repair_bytes;
    bool restricted = disk->full || disk_is_reclaiming(disk);
    return !restricted ? DISK_AVAILABLE : critical ? DISK_CRITICAL : DISK_FULL;
}

uint64_t disk_data_max_bytes(const struct disk *disk)
{
    return disk->total_bytes == 0
               ? INT64_MAX
               : nk_min_u64(nk_subtract_or_zero(disk->total_bytes - disk->other_bytes,
                                                disk->reserve_bytes),
                            INT64_MAX);
}

uint64_t disk_margin_bytes(const struct disk *disk)
{
    return disk->reserve_bytes / 4;
}

uint64_t disk_data_limit_bytes(const struct disk *disk)
{
    if (disk->total_bytes == 0) {
        return UINT64_MAX;
    }
    uint64_t usable_bytes = disk->total_bytes - disk->other_bytes;
    uint32_t free_percent = 100 - disk->context->config->disk.high_watermark_percent;
    uint64_t below_watermark =
        nk_subtract_or_zero(usable_bytes, disk->total_bytes / 100 * free_percent);

    /* On a small disk, the reserve can be larger than the space above the watermark. */
    uint64_t below_reserve =
        nk_subtract_or_zero(disk_data_max_bytes(disk), disk_margin_bytes(disk));
    return nk_min_u64(nk_max_u64(below_watermark, below_reserve / SHARED_DISK_DIVISOR),
                      below_reserve);
}

enum disk_state disk_reported_state(const struct disk *disk, uint64_t now_us)
{
    return disk_log_is_slow(disk, now_us) ? DISK_UNRESPONSIVE : disk_state(disk);
}

void disk_record_commit(struct disk *disk, uint64_t now_us, uint64_t took_us)
{
    nk_histogram_observe(&disk->metrics->sync, took_us);
    disk->commit_mean_us =
        disk->commit_mean_us == 0
            ? took_us
            : ((MEAN_SAMPLES - 1) * disk->commit_mean_us + took_us) / MEAN_SAMPLES;
    uint64_t slow_us = disk->context->config->raft.lease_ms * NK_US_PER_MS / CONDITION_LEASE_SHARE;
    condition_observe_delay(&disk->slow_log, now_us, took_us, slow_us);
}

uint64_t disk_commit_us(const struct disk *disk, uint64_t now_us)
{
    uint64_t running_us = disk->commit_since_us != 0 && now_us > disk->commit_since_us
                              ? now_us - disk->commit_since_us
                              : 0;
    return nk_max_u64(disk->commit_mean_us, running_us);
}

bool disk_log_is_slow(const struct disk *disk, uint64_t now_us)
{
    return disk->commit_since_us != 0 && now_us >= disk->commit_since_us + SLOW_COMMIT_US;
}

uint64_t disk_next_check_us(const struct disk *disk, uint64_t now_us)
{
    return disk->commit_since_us == 0 || disk_log_is_slow(disk, now_us)
               ? UINT64_MAX
               : disk->commit_since_us + SLOW_COMMIT_US;
}

bool disk_log_is_responsive(const struct disk *disk, uint64_t now_us)
{
    return disk->commit_since_us == 0 || now_us < disk->commit_since_us + DISK_RESPONSIVE_US;
}

void disk_set_log_full(struct disk *disk, bool full)
{
    disk->log_full = full;
    update_full_state(disk);
}

void disk_count_full_tree(struct disk *disk, bool full)
{
    disk->trees_full = full ? disk->trees_full + 1 : disk->trees_full - 1;
    update_full_state(disk);
}

void disk_set_usage(struct disk *disk, const struct disk_usage *usage)
{
    NK_ASSERT(usage->flush_bytes <= usage->data_bytes);
    uint64_t released_bytes = nk_subtract_or_zero(disk->usage.pinned_bytes, usage->pinned_bytes);
    disk->pinned_bytes = nk_subtract_or_zero(disk->pinned_bytes, released_bytes);
    disk->usage = *usage;
    if (usage->missing_margin_bytes == 0) {
        disk->margin_shortage = (struct disk_shortage){0};
    }
    disk->obsolete_peak_bytes =
        nk_max_u64(disk->space_job_running ? disk->obsolete_peak_bytes : 0, usage->obsolete_bytes);
}

void disk_set_commit_start(struct disk *disk, uint64_t since_us)
{
    disk->commit_since_us = since_us;
}

const char *disk_full_message(struct disk *disk)
{
    struct nk_text text;
    nk_text_init(&text, disk->full_message, sizeof disk->full_message);
    nk_text_printf(&text, "DISK_FULL: %" PRIu64 " bytes are free, the reserve is %" PRIu64,
                   disk->free_bytes, disk->reserve_bytes);
    if (disk->reserve_shortage.is_lasting && disk->free_bytes >= disk->reserve_bytes) {
        nk_text_printf(&text, ", flushes need %" PRIu64, disk->usage.flush_bytes);
    }
    return disk->full_message;
}

static const char *full_disk_cause(const struct disk *disk)
{
    if (disk->reserve_shortage.is_lasting) {
        return disk->free_bytes < disk->reserve_bytes ? "disk.reserve_bytes" : "pending flushes";
    }
    return disk->log_full ? "group commit" : "flush or compaction";
}

static void update_full_state(struct disk *disk)
{
    bool full = disk->reserve_shortage.is_lasting || disk->log_full || disk->trees_full > 0;
    if (full == disk->full) {
        return;
    }
    disk->full = full;
    nk_log_warn(&disk->context->env->log, "shardhost",
                full ? "disk full; rejecting puts" : "disk space recovered; accepting puts",
                NK_LOG_TEXT("cause", full ? full_disk_cause(disk) : ""),
                NK_LOG_NUMBER("free_bytes", disk->free_bytes),
                NK_LOG_NUMBER("reserve_bytes", disk->reserve_bytes));
}

void disk_report_shortage(struct disk *disk, const char *operation)
{
    const struct nk_env *env = disk->context->env;
    uint64_t now_us = nk_mono_us(&env->clock);
    if (disk->shortage_logged_us == 0 || now_us >= disk->shortage_logged_us + SHORTAGE_LOG_US) {
        disk->shortage_logged_us = now_us;
        nk_log_warn(&env->log, "shardhost",
                    "out of file descriptors or kernel memory; postponing work",
                    NK_LOG_TEXT("operation", operation),
                    NK_LOG_NUMBER("open_files_max", env->open_files_max));
    }
}

/* Individual calls are timed rather than whole jobs, because a large compaction can legitimately
 * take a long time. */
void disk_check_calls(struct disk *disk, uint64_t now_us)
{
    const char *call;
    uint64_t since_us = disk_stall_oldest_us(disk->stall, &call);
    check_for_stall(disk, "tables", call, since_us, now_us, &disk->trees_stalled_us);
    check_for_stall(disk, "log", "group commit", disk->commit_since_us, now_us,
                    &disk->log_stalled_us);
    nk_gauge_set(&disk->metrics->disk_stalled, disk_stalled(disk));
    condition_observe(&disk->unwritable_log, now_us,
                      disk_log_is_slow(disk, now_us) || disk->log_full);
    condition_observe(&disk->fullness, now_us, disk->full);
}

static void check_for_stall(const struct disk *disk, const char *files, const char *call,
                            uint64_t since_us, uint64_t now_us, uint64_t *stalled_us)
{
    const struct nk_log *log = &disk->context->env->log;
    uint64_t previous_us = *stalled_us;
    *stalled_us = since_us != 0 && now_us >= since_us + STALLED_US ? since_us : 0;
    if (previous_us == 0 && *stalled_us != 0) {
        nk_log_error(log, "shardhost", SHARDHOST_LOG_DISK_STALLED, NK_LOG_TEXT("files", files),
                     NK_LOG_TEXT("call", call),
                     NK_LOG_NUMBER("running_ms", (now_us - since_us) / NK_US_PER_MS));
    } else if (previous_us != 0 && *stalled_us == 0) {
        nk_log_warn(log, "shardhost", "disk stall cleared", NK_LOG_TEXT("files", files),
                    NK_LOG_NUMBER("duration_ms", (now_us - previous_us) / NK_US_PER_MS));
    }
}
