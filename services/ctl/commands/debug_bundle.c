/* Implements "norikvctl debug-bundle".
 *
 * The bundle is built only from routes that cannot contain keys, values or credentials. Logs, users
 * and operations are excluded, because they can contain key prefixes.
 *
 * Gateways are first contacted at the addresses of --addr, because those are known to work from
 * this machine and to match the certificates. The remaining processes are found in
 * /meta/targets. */

#include <ctype.h>
#include <stdio.h>
#include <time.h>
#include <unistd.h>

#include <archive.h>
#include <archive_entry.h>

#include "common/base/assert.h"
#include "common/base/limits.h"
#include "common/base/units.h"
#include "common/config/config.h"
#include "common/env_posix/env_posix.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/client/http.h"
#include "services/ctl/json/json.h"
#include "services/ctl/view.h"

#define ROOT_DIRECTORY   "norikv-debug"
#define DIRECTORY_BYTES  128
#define TEXT_BYTES_MAX   1024
#define HTTP_OK          200
#define HTTP_UNAVAILABLE 503

static const char help[] =
    "Usage: norikvctl debug-bundle [OPTION...]\n"
    "\n"
    "Create a tar archive of diagnostic information that you can attach to a bug report. The\n"
    "archive contains the status of the cluster and each node's health, effective settings and\n"
    "metrics. It includes node IDs, addresses and file names, but no keys, values, users,\n"
    "secrets or logs. Anything that could not be collected is listed in the file errors.txt in\n"
    "the archive.\n"
    "\n"
    "The command must be able to connect to the HTTP port of each node, and it needs\n"
    "the credentials of an operator or administrator to read the settings. In a secured cluster\n"
    "whose processes are started separately rather than by norikv-server, the shardhost, gossip\n"
    "and admin processes report their settings only if auth.metrics_token_file is set.\n"
    "\n"
    "  --output FILE     name of the archive, or - for standard output; the default is\n"
    "                    norikv-debug-DATE-TIME.tar\n"
    "  --metrics-token-file FILE\n"
    "                    authenticate to the shardhost, gossip and admin processes with the\n"
    "                    token in FILE\n" CTL_ADDRESS_HELP
    "  --timeout TIME    timeout for each request; default 5s\n" CTL_JSON_HELP CTL_CREDENTIALS_HELP
    "\n"
    "Exit status: 0 if the archive is complete; 1 if it was written but is incomplete; 2 on any\n"
    "other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl debug-bundle --token-file admin.token\n"
    "  norikvctl debug-bundle --output - | gzip > bundle.tar.gz\n";

static const struct {
    const char *path;
    const char *file;

    /* Set for health endpoints, whose response is useful even if the status is 503. */
    bool is_probe;
} documents[] = {
    {"/health", "health.json", true},
    {"/readyz", "readyz.txt", true},
    {"/settings", "settings.yaml", false},
    {"/metrics", "metrics.txt", false},
};

struct bundle {
    struct client client;

    /* The credentials for roles other than the gateway. Those roles do not use TLS, so the user's
     * own credentials must never be sent to them. */
    struct credential_files role_files;
    uint64_t created_s;

    /* The writer appends to `archive`. It exists only during collect_cluster. */
    struct archive *writer;
    struct nk_buf archive;

    /* The directories of the processes that have responded, as NUL-terminated strings. */
    struct nk_buf collected;
    size_t process_count;

    /* The contents of errors.txt. */
    struct nk_buf errors;
    size_t error_count;
};

static la_ssize_t append_to_archive(struct archive *, void *archive, const void *data, size_t size)
{
    nk_buf_append(archive, nk_bytes_of(data, size));
    return (la_ssize_t)size;
}

static void open_writer(struct bundle *bundle)
{
    bundle->writer = archive_write_new();
    bool opened =
        bundle->writer != nullptr && archive_write_set_format_ustar(bundle->writer) == ARCHIVE_OK &&
        archive_write_open(bundle->writer, &bundle->archive, nullptr, append_to_archive, nullptr) ==
            ARCHIVE_OK;
    NK_ASSERT(opened);
}

/* Only a lack of memory can make libarchive fail here, because the paths are short and ASCII. */
static void add_file(struct bundle *bundle, const char *directory, const char *name,
                     struct nk_bytes contents)
{
    char path[NK_PATH_BYTES_MAX];
    (void)snprintf(path, sizeof path, "%s/%s", directory, name);
    struct archive_entry *entry = archive_entry_new();
    NK_ASSERT(entry != nullptr);
    archive_entry_set_pathname(entry, path);
    archive_entry_set_mode(entry, AE_IFREG | 0600);
    archive_entry_set_size(entry, (la_int64_t)contents.size);
    archive_entry_set_mtime(entry, (time_t)bundle->created_s, 0);
    bool written = archive_write_header(bundle->writer, entry) == ARCHIVE_OK &&
                   archive_write_data(bundle->writer, contents.data, contents.size) ==
                       (la_ssize_t)contents.size;
    NK_ASSERT(written);
    archive_entry_free(entry);
}

static void record_error(struct bundle *bundle, const char *subject, const char *message)
{
    nk_buf_printf(&bundle->errors, "%s: %s\n", subject, message);
    bundle->error_count++;
}

/* Records a message together with its cause, which may be empty. */
static void record_http_error(struct bundle *bundle, const char *subject, const char *message,
                              const char *cause)
{
    char line[2 * TEXT_BYTES_MAX];
    (void)snprintf(line, sizeof line, "%s%s%s", message, cause[0] != '\0' ? ": " : "", cause);
    record_error(bundle, subject, line);
}

/* Builds the name of a process's directory in the bundle. The node ID and role are received from
 * the network, so characters that are unusual in a file name are replaced. */
static void format_directory(const char *node_id, const char *role, char out[DIRECTORY_BYTES])
{
    (void)snprintf(out, DIRECTORY_BYTES, ROOT_DIRECTORY "/%.64s-%.16s", node_id, role);
    for (char *at = out + sizeof ROOT_DIRECTORY; *at != '\0'; at++) {
        *at = isalnum((unsigned char)*at) || strchr("._-", *at) != NULL ? *at : '_';
    }
}

static bool is_collected(const struct bundle *bundle, const char *node_id, const char *role)
{
    char directory[DIRECTORY_BYTES];
    format_directory(node_id, role, directory);
    for (size_t at = 0; at < bundle->collected.size;) {
        const char *other = (const char *)bundle->collected.data + at;
        if (strcmp(other, directory) == 0) {
            return true;
        }
        at += strlen(other) + 1;
    }
    return false;
}

/* Adds the documents of one process, unless they have been added already. */
static void collect_process(struct bundle *bundle, const char *node_id, const char *role,
                            const struct nk_config_address *address)
{
    if (is_collected(bundle, node_id, role)) {
        return;
    }
    char directory[DIRECTORY_BYTES];
    format_directory(node_id, role, directory);
    const struct credential_files *files =
        strcmp(role, "gateway") == 0 ? &bundle->client.files : &bundle->role_files;
    unsigned status = HTTP_OK;

    /* Skip the remaining documents after a timeout, so that a hung process delays the command only
     * once. */
    for (size_t i = 0; i < NK_COUNT_OF(documents) && status != 0; i++) {
        char line[TEXT_BYTES_MAX];
        struct nk_text reason;
        nk_text_init(&reason, line, sizeof line);
        nk_text_printf(&reason, "GET %s from %s port %u: ", documents[i].path, address->host,
                       address->port);
        struct nk_buf body = {0};
        status =
            http_get(address, documents[i].path, files, bundle->client.timeout_ms, &body, &reason);
        if (status == HTTP_OK || (status == HTTP_UNAVAILABLE && documents[i].is_probe)) {
            add_file(bundle, directory, documents[i].file, nk_buf_bytes(&body));
        } else {
            if (status != 0) {
                nk_text_printf(&reason, "HTTP status %u", status);
            }
            record_error(bundle, directory + sizeof ROOT_DIRECTORY, line);
        }
        if (i == 0 && status != 0) {
            nk_buf_append(&bundle->collected, nk_bytes_of(directory, strlen(directory) + 1));
            bundle->process_count++;
        }
        nk_buf_deinit(&body);
    }
}

/* Collects the documents from the gateway at one of the addresses given in --addr. */
static void collect_given_node(struct bundle *bundle, struct client_node *node)
{
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    struct client_nodes one_node = {.items = node, .count = 1, .is_subset = true};
    struct client client = bundle->client;
    client.nodes = &one_node;
    client.connect_ms = 0;
    struct ctl_view view;
    struct nk_config_address address;
    if (!ctl_view_fetch(&client, NULL, &view, &reason)) {
        record_error(bundle, node->address, line);
    } else if (view.health->node_id[0] != '\0' && ctl_view_http_address(&client, &address)) {
        collect_process(bundle, view.health->node_id, "gateway", &address);
    } else {
        record_http_error(bundle, node->address, "the node's HTTP port is unreachable",
                          view.http_error);
    }
    ctl_view_deinit(&view);
}

static void collect_target(void *ctx, const struct ctl_target *target)
{
    struct nk_config_address address;
    if (nk_config_address_parse(target->address, &address) == NK_OK) {
        collect_process(ctx, target->node_id, target->role, &address);
    } else {
        record_error(ctx, target->node_id, "/meta/targets lists an invalid address");
    }
}

/* Adds a document that describes the whole cluster, and returns its contents in `body`. */
static void collect_cluster_document(struct bundle *bundle, const char *path, const char *file,
                                     struct nk_buf *body)
{
    char cause[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, cause, sizeof cause);
    struct nk_config_address address;
    unsigned status = 0;
    if (ctl_view_http_address(&bundle->client, &address)) {
        status = http_get(&address, path, &bundle->client.files, bundle->client.timeout_ms, body,
                          &reason);
    }
    if (status == HTTP_OK) {
        add_file(bundle, ROOT_DIRECTORY, file, nk_buf_bytes(body));
        return;
    }
    if (status != 0) {
        nk_text_printf(&reason, "HTTP status %u", status);
    }
    nk_buf_clear(body);
    record_http_error(bundle, client_current_node(&bundle->client)->address,
                      strcmp(path, "/meta/targets") == 0
                          ? "cannot fetch /meta/targets, so only the nodes of --addr were contacted"
                          : "cannot fetch /meta/cluster",
                      cause);
}

static void collect_cluster(struct bundle *bundle, const struct ctl_common *common,
                            const struct ctl_view *view)
{
    open_writer(bundle);
    struct nk_buf body = {0};
    ctl_status_json(common, view, &body);
    add_file(bundle, ROOT_DIRECTORY, "status.json", nk_buf_bytes(&body));
    for (size_t i = 0; i < bundle->client.nodes->count; i++) {
        collect_given_node(bundle, &bundle->client.nodes->items[i]);
    }
    nk_buf_clear(&body);
    collect_cluster_document(bundle, "/meta/cluster", "cluster.json", &body);
    nk_buf_clear(&body);
    collect_cluster_document(bundle, "/meta/targets", "targets.json", &body);
    ctl_targets_visit(nk_buf_bytes(&body), collect_target, bundle);
    nk_buf_deinit(&body);

    /* Report the nodes from which nothing was collected. A node that has been down for a long time
     * is not listed in /meta/targets. */
    for (size_t i = 0; i < view->cluster.n_nodes; i++) {
        const char *node_id = view->cluster.nodes[i]->id;
        if (!is_collected(bundle, node_id, "gateway") &&
            !is_collected(bundle, node_id, "shardhost")) {
            record_error(bundle, node_id, "the node is unreachable");
        }
    }
    add_file(bundle, ROOT_DIRECTORY, "errors.txt", nk_buf_bytes(&bundle->errors));
    int status = archive_write_free(bundle->writer);
    NK_ASSERT(status == ARCHIVE_OK);
}

/* Creates a file that must not exist yet. Returns false and appends to `reason` on failure. */
static bool write_new_file(const char *path, struct nk_bytes contents, struct nk_text *reason)
{
    const char *slash = strrchr(path, '/');
    const char *name = slash != NULL ? slash + 1 : path;
    if (strlen(path) >= NK_PATH_BYTES_MAX || name[strspn(name, ".")] == '\0') {
        nk_text_printf(reason, "not a file path: %s", path);
        return false;
    }
    char directory[NK_PATH_BYTES_MAX];
    (void)snprintf(directory, sizeof directory, "%.*s", (int)(name - path), path);
    struct env_posix_fs *root = NULL;
    if (env_posix_fs_open(slash != NULL ? directory : ".", &root, reason) != NK_OK) {
        return false;
    }
    struct nk_fs fs = env_posix_fs(root);
    struct nk_file *file = NULL;
    enum nk_err err = nk_fs_open(&fs, name, NK_FS_CREATE, &file);
    if (err == NK_OK) {
        err = nk_fs_pwrite(&fs, file, 0, contents);
        nk_fs_close(&fs, &file);
    }
    if (err == NK_CONFLICT) {
        nk_text_printf(reason, "%s already exists", path);
    } else if (err != NK_OK) {
        nk_text_printf(reason, "cannot write %s: ", path);
        env_posix_fs_last_fault(root, reason);
    }
    env_posix_fs_close(&root);
    return err == NK_OK;
}

static void print_summary(const struct bundle *bundle, const char *path, bool as_json)
{
    if (as_json) {
        struct nk_buf memory;
        struct nk_json json;
        ctl_json_begin(&json, &memory);
        ctl_json_text(&json, "file", path);
        ctl_json_number(&json, "processes", bundle->process_count);
        ctl_json_number(&json, "errors", bundle->error_count);
        ctl_json_end(&json);
    } else {
        (void)printf("wrote %s\n", path);
    }
}

static enum ctl_exit create_bundle(struct ctl_admin *command, const char *path,
                                   const char *metrics_token_file)
{
    struct nk_clock clock = env_posix_clock();
    struct bundle bundle = {
        .client = ctl_client(&command->common, NULL),
        .role_files = {.token = metrics_token_file},
        .created_s = nk_wall_ms(&clock) / NK_MS_PER_SEC,
    };
    char default_path[64];
    if (path == NULL) {
        struct tm time;
        (void)gmtime_r(&(time_t){(time_t)bundle.created_s}, &time);
        (void)strftime(default_path, sizeof default_path, ROOT_DIRECTORY "-%Y%m%d-%H%M%S.tar",
                       &time);
        path = default_path;
    }
    if (nk_config_path_is_unexpanded(nk_bytes_of_string(path))) {
        return ctl_fail(command->name, "the path of --output " NK_CONFIG_UNEXPANDED_PATH_TEXT);
    }
    if (metrics_token_file != NULL &&
        nk_config_path_is_unexpanded(nk_bytes_of_string(metrics_token_file))) {
        return ctl_fail(command->name,
                        "the path of --metrics-token-file " NK_CONFIG_UNEXPANDED_PATH_TEXT);
    }
    bool to_stdout = strcmp(path, "-") == 0;
    if (to_stdout && isatty(STDOUT_FILENO)) {
        return ctl_fail(command->name,
                        "cannot write the archive to a terminal; redirect the output");
    }
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    struct ctl_view view;
    bool written = ctl_view_fetch(&bundle.client, NULL, &view, &reason);
    if (written) {
        nk_text_init(&reason, line, sizeof line);
        collect_cluster(&bundle, &command->common, &view);
        if (to_stdout) {
            (void)fwrite(bundle.archive.data, 1, bundle.archive.size, stdout);
        } else {
            written = write_new_file(path, nk_buf_bytes(&bundle.archive), &reason);
        }
    }
    if (written && !to_stdout) {
        print_summary(&bundle, path, command->common.json);
    }
    if (written && bundle.error_count > 0) {
        (void)fprintf(stderr, "warning: the bundle is incomplete:\n%.*s", (int)bundle.errors.size,
                      (const char *)bundle.errors.data);
    }
    ctl_view_deinit(&view);
    nk_buf_deinit(&bundle.archive);
    nk_buf_deinit(&bundle.collected);
    nk_buf_deinit(&bundle.errors);
    return !written ? ctl_fail(command->name, line) : bundle.error_count > 0 ? CTL_BAD : CTL_OK;
}

enum ctl_exit ctl_debug_bundle(int argc, char **argv)
{
    struct ctl_admin command = {.name = "debug-bundle"};
    const char *path = NULL;
    const char *metrics_token_file = NULL;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--output", CTL_OPTION_TEXT, &path},
        {"--metrics-token-file", CTL_OPTION_TEXT, &metrics_token_file},
    };
    if (ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 0)) {
        command.exit = create_bundle(&command, path, metrics_token_file);
    }
    return ctl_admin_end(&command);
}
