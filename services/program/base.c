/* Startup and shutdown steps that all programs share. */

#include "services/program/program.h"

#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/base/buf.h"
#include "common/meta_lmdb/meta_lmdb.h"
#include "common/registry/registry_file.h"
#include "common/service/schema.h"
#include "common/service/version.h"

static enum nk_err check_data_format(struct env_posix_fs *fs, struct nk_text *reason);
static void open_log(struct program_base *base);
static void warn_about_obsolete_settings(const struct program_base *base);
static void warn_about_file_modes(const struct program_base *base);

enum nk_err program_open(struct program_base *base, struct nk_text *reason)
{
    enum nk_err err = env_posix_stop_fd(&base->stop_fd);
    if (err != NK_OK) {
        nk_text_add(reason, "failed to set up signal handling");
        return err;
    }
    if (base->config->server.supervised) {
        env_posix_exit_on_eof(STDIN_FILENO);
    }
    open_log(base);

    /* A child process of norikv-server skips the warnings, because the server has already logged
     * them. */
    if (!base->config->server.supervised) {
        program_warn_about_variables(base);
        warn_about_obsolete_settings(base);
    }
    err = env_posix_fs_open(base->config->data_dir, &base->fs, reason);
    if (err == NK_OK) {
        err = check_data_format(base->fs, reason);
    }
    if (err == NK_OK && !base->config->server.supervised) {
        program_restrict_data_dir(base);
        warn_about_file_modes(base);
    }
    if (err == NK_OK) {
        err = program_lock(base->fs, base->role, &base->lock, reason);
    }
    if (err == NK_OK) {
        struct nk_fs fs = env_posix_fs(base->fs);
        base->spare_refill.is_needed =
            !program_prepare_space(&fs, base->role, env_posix_random_seed());
    }
    return err;
}

void program_close(struct program_base *base)
{
    program_unlock(&base->lock);
    env_posix_fs_close(&base->fs);
    env_posix_log_close(&base->writer);
    if (base->stop_fd >= 0) {
        (void)close(base->stop_fd);
        base->stop_fd = -1;
    }
    nk_settings_free(&base->settings);
}

void program_report_error(const struct program_base *base, const char *what, const char *reason,
                          enum nk_err err)
{
    if (base->writer != NULL) {
        nk_log_error(&base->log, base->role, what, NK_LOG_TEXT("reason", reason),
                     NK_LOG_TEXT("err", nk_err_name(err)));
    } else {
        (void)fprintf(stderr, "%s: %s: %s\n", base->name, what, reason);
    }
}

/* Returns false if the file cannot be read, because its role reports that error when it starts. */
static bool has_unsupported_metadata(const struct nk_fs *fs, const char *role)
{
    char name[64];
    (void)snprintf(name, sizeof name, "meta/%s/data.mdb", role);
    struct nk_file *file = NULL;
    struct nk_buf contents = {0};
    uint64_t size = 0;
    size_t got = 0;
    bool unsupported =
        nk_fs_open(fs, name, NK_FS_READ, &file) == NK_OK && nk_fs_size(fs, file, &size) == NK_OK &&
        size > 0 && size <= NK_META_LMDB_BYTES_MAX &&
        nk_fs_pread(fs, file, 0, nk_buf_extend(&contents, size), size, &got) == NK_OK &&
        nk_meta_lmdb_is_unsupported(nk_bytes_of(contents.data, got));
    nk_fs_close(fs, &file);
    nk_buf_deinit(&contents);
    return unsupported;
}

/* Returns NK_VERSION_UNKNOWN if the file cannot be read, because the shardhost then fetches a new
 * copy and checks the version of that copy. */
static uint32_t read_cluster_version(const struct nk_fs *fs)
{
    struct nk_cluster_registry registry = {0};
    uint32_t version = nk_registry_file_read(fs, &registry) == NK_OK ? registry.cluster_version
                                                                     : NK_VERSION_UNKNOWN;
    nk_cluster_registry_deinit(&registry);
    return version;
}

/* Rejects a data directory that is too old for this program. One intact file is enough to recognize
 * it, so that corrupt or missing metadata does not lead to a reset of the store. The check precedes
 * the locks, because taking them creates files. */
static enum nk_err check_data_format(struct env_posix_fs *fs, struct nk_text *reason)
{
    static const char *const roles[] = {"shardhost", "gossip", "admin", "gateway"};
    struct nk_fs files = env_posix_fs(fs);
    uint32_t version = read_cluster_version(&files);
    bool is_unsupported =
        version != NK_VERSION_UNKNOWN && !nk_schema_has(version, NK_SCHEMA_METADATA_CHECKSUMS);
    for (size_t i = 0; i < NK_COUNT_OF(roles) && !is_unsupported; i++) {
        is_unsupported = has_unsupported_metadata(&files, roles[i]);
    }
    if (!is_unsupported) {
        return NK_OK;
    }
    nk_text_add(reason, "data_dir was written by a version before 0.10.0 and was not "
                        "modified; back it up with that version and restore the backup "
                        "into a new cluster; see \"Migrate from 0.9.0\" in the manual "
                        "(docs/how-to/migrate.md)");
    return NK_INVALID;
}

static void open_log(struct program_base *base)
{
    static const enum nk_log_level levels[] = {
        [NK_CONFIG_LOG_DEBUG] = NK_LOG_DEBUG,
        [NK_CONFIG_LOG_INFO] = NK_LOG_INFO,
        [NK_CONFIG_LOG_WARN] = NK_LOG_WARN,
        [NK_CONFIG_LOG_ERROR] = NK_LOG_ERROR,
    };
    struct env_posix_log_options options = {
        .fd = STDERR_FILENO,
        .json = base->config->log.format == NK_CONFIG_LOG_JSON,
        .level_min = levels[base->config->log.level],
    };
    env_posix_log_open(&options, &base->writer);
    base->log = env_posix_log(base->writer);
}

/* Warns about settings that are accepted for compatibility but have no effect. */
static void warn_about_obsolete_settings(const struct program_base *base)
{
    const struct nk_config *config = base->config;
    if (config->telemetry.otlp.enabled) {
        nk_log_warn(&base->log, base->role,
                    "telemetry.otlp.enabled has no effect; scrape /metrics instead",
                    NK_LOG_TEXT("http_addr", config->http_addr));
    }
    if (config->telemetry.prometheus.port != 0) {
        nk_log_warn(&base->log, base->role,
                    "telemetry.prometheus.port has no effect; /metrics is served at http_addr",
                    NK_LOG_TEXT("http_addr", config->http_addr));
    }
}

/* Returns whether a directory looks like a Kubernetes volume with fsGroup. A pod cannot change the
 * mode of such a volume, and other users cannot reach it through the kubelet's directories. */
static bool is_fs_group_volume(const struct stat *status)
{
    return S_ISDIR(status->st_mode) && (status->st_mode & S_ISGID) != 0 && status->st_uid == 0 &&
           geteuid() != 0;
}

/* Warns about private files that all users can access. A missing file is reported when it is
 * opened. */
static void warn_about_file_modes(const struct program_base *base)
{
    const struct nk_config *config = base->config;
    const struct {
        const char *setting;
        const char *path;
    } files[] = {
        {"data_dir", config->data_dir},
        {"cluster.secret_file", config->cluster.secret_file},
        {"tls.key_file", config->tls.key_file},
        {"auth.admin_token_file", config->auth.admin_token_file},
        {"auth.metrics_token_file", config->auth.metrics_token_file},
        {"backup.key_file", config->backup.key_file},
        {"backup.s3.credentials_file", config->backup.s3.credentials_file},
    };
    for (size_t i = 0; i < NK_COUNT_OF(files); i++) {
        struct stat status;
        if (stat(files[i].path, &status) != 0 || (status.st_mode & S_IRWXO) == 0 ||
            is_fs_group_volume(&status)) {
            continue;
        }
        char mode[8];
        (void)snprintf(mode, sizeof mode, "%04o", status.st_mode & 07777);
        nk_log_warn(&base->log, base->role,
                    "path is accessible to all users; restrict it with chmod o-rwx",
                    NK_LOG_TEXT("setting", files[i].setting), NK_LOG_TEXT("path", files[i].path),
                    NK_LOG_TEXT("mode", mode));
    }
}

void program_log_memory_budget(const struct program_base *base)
{
    const struct nk_config *config = base->config;
    struct nk_log_field limit = NK_LOG_NUMBER("limit_bytes", config->memory.limit_bytes);
    bool is_node = strcmp(base->role, "server") == 0;
    nk_log_info(&base->log, base->role, "memory budget", limit,
                NK_LOG_NUMBER("needed_bytes", config->memory.needed_bytes));
    if (is_node || strcmp(base->role, "shardhost") == 0) {
        nk_log_info(&base->log, base->role, "shardhost memory limits",
                    NK_LOG_NUMBER("write_buffer_total_bytes", config->lsm.write_buffer_total_bytes),
                    NK_LOG_NUMBER("block_cache_bytes", config->lsm.block_cache_bytes),
                    NK_LOG_NUMBER("entry_cache_bytes", config->raft.entry_cache_bytes),
                    NK_LOG_NUMBER("history_bytes", config->watch.history_bytes),
                    NK_LOG_NUMBER("pending_bytes", config->memory.pending_bytes),
                    NK_LOG_NUMBER("reply_bytes", config->memory.reply_bytes),
                    NK_LOG_NUMBER("scan_bytes", config->memory.scan_bytes));
    }
    if (is_node || strcmp(base->role, "gateway") == 0) {
        nk_log_info(&base->log, base->role, "gateway memory limits",
                    NK_LOG_NUMBER("client_bytes", config->memory.client_bytes));
    }
    if (config->memory.needed_bytes > config->memory.limit_bytes) {
        nk_log_warn(&base->log, base->role,
                    "explicit settings exceed the memory limit; reduce them or raise the limit",
                    limit, NK_LOG_NUMBER("needed_bytes", config->memory.needed_bytes));
    }
    if (config->memory.available_bytes != 0 &&
        config->memory.needed_bytes > config->memory.available_bytes &&
        config->memory.limit_bytes > config->memory.available_bytes) {
        nk_log_warn(&base->log, base->role,
                    "memory.limit_bytes exceeds the memory of the cgroup or the machine", limit,
                    NK_LOG_NUMBER("available_bytes", config->memory.available_bytes));
    }
}
