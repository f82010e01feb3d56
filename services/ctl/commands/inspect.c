/* Implements "norikvctl inspect", which prints storage files as text. The output is documented in
 * services/shardhost/engine/lsm/inspect/README.md and
 * services/shardhost/engine/raftlog/README.md. */

#include <stdio.h>
#include <string.h>

#include "common/base/limits.h"
#include "common/env_posix/env_posix.h"
#include "services/shardhost/engine/checkpoint_reader/checkpoint_reader.h"
#include "services/shardhost/engine/lsm/inspect/inspect.h"
#include "services/shardhost/engine/raftlog/raftlog.h"

#include "services/ctl/ctl.h"

static const char help[] =
    "Usage: norikvctl inspect sst [--entries] [--values] [--full-keys] FILE...\n"
    "       norikvctl inspect manifest [--full-keys] FILE...\n"
    "       norikvctl inspect shard [--check] [--full-keys] DIRECTORY...\n"
    "       norikvctl inspect log FILE...\n"
    "\n"
    "Print the contents of a table file, a manifest, a shard directory (data_dir/lsm/shard-N)\n"
    "or a Raft log segment (in data_dir/raft). The command does not modify any files, so it is\n"
    "safe to use while the node is running. If it finds corruption, it reports the file and\n"
    "offset and continues.\n"
    "\n"
    "  --entries    print every record\n"
    "  --values     print every record with its value\n"
    "  --full-keys  do not truncate long keys\n"
    "  --check      verify every block of every table, and the consistency of keyspaces\n"
    "\n"
    "Exit status: 0 if no corruption was found; 1 if data is corrupt; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl inspect shard --check /var/lib/norikv/lsm/shard-7\n";

enum subject {
    SUBJECT_TABLE,
    SUBJECT_MANIFEST,
    SUBJECT_SHARD,
    SUBJECT_LOG,
    SUBJECT_COUNT,
};

static const char *const subject_names[] = {"sst", "manifest", "shard", "log"};

struct inspection {
    enum subject subject;
    struct lsm_inspect inspect;

    /* For each subject, an option that was given and applies only to that subject, or NULL. */
    const char *only_for[SUBJECT_COUNT];
};

static enum ctl_exit inspect_usage_error(const char *message, const char *word)
{
    (void)fprintf(stderr, CTL_PROGRAM " inspect: %s%s; see " CTL_PROGRAM " inspect --help\n",
                  message, word);
    return CTL_FAILURE;
}

static bool parse_inspect_option(struct inspection *inspection, const char *word)
{
    struct lsm_inspect *inspect = &inspection->inspect;
    if (strcmp(word, "--full-keys") == 0) {
        inspect->full_keys = true;
    } else if (strcmp(word, "--entries") == 0) {
        inspect->entries = true;
        inspection->only_for[SUBJECT_TABLE] = word;
    } else if (strcmp(word, "--values") == 0) {
        inspect->entries = true;
        inspect->values = true;
        inspection->only_for[SUBJECT_TABLE] = word;
    } else if (strcmp(word, "--check") == 0) {
        inspect->check = true;
        inspection->only_for[SUBJECT_SHARD] = word;
    } else {
        return false;
    }
    return true;
}

static void write_to_stdout(void *, struct nk_bytes text)
{
    (void)fwrite(text.data, 1, text.size, stdout);
}

static const char *describe_inspect_error(enum nk_err err, enum subject subject)
{
    switch (err) {
    case NK_NOT_FOUND:
        return subject == SUBJECT_SHARD ? "no database found" : "no such file";
    case NK_FORMAT_TOO_NEW:
        return "written by a newer version";
    case NK_NO_SPACE:
        return "not enough memory to inspect the file";
    case NK_TOO_LARGE:
        return "too large to be a NoriKV file";
    default:
        return "read error";
    }
}

/* Keyspaces are checked only in intact tables. A violation is described in `reason`. */
static enum nk_err inspect_shard(const struct lsm_inspect *inspect, struct nk_text *reason,
                                 uint64_t *out_corruption_count)
{
    enum nk_err err = lsm_inspect_shard(inspect, out_corruption_count);
    if (err == NK_OK && inspect->check && *out_corruption_count == 0) {
        err = checkpoint_reader_check_keyspaces(inspect->fs, ".", reason);
        *out_corruption_count = err == NK_CORRUPT && reason->size > 0;
    }
    return err;
}

/* Inspects `name` within a file system that is rooted at its directory, so that no other files are
 * reachable. */
static enum nk_err run_inspection(struct inspection *inspection, struct env_posix_fs *root,
                                  const char *name, struct nk_text *reason,
                                  uint64_t *out_corruption_count)
{
    struct nk_fs fs = env_posix_fs(root);
    inspection->inspect.fs = &fs;
    switch (inspection->subject) {
    case SUBJECT_TABLE:
        return lsm_inspect_table(&inspection->inspect, name, out_corruption_count);
    case SUBJECT_MANIFEST:
        return lsm_inspect_manifest(&inspection->inspect, name, out_corruption_count);
    case SUBJECT_LOG: {
        const struct raftlog_inspect inspect = {
            .fs = &fs, .prefix = inspection->inspect.prefix, .write = write_to_stdout};
        return raftlog_inspect(&inspect, name, out_corruption_count);
    }
    default:
        return inspect_shard(&inspection->inspect, reason, out_corruption_count);
    }
}

/* Splits a path into a directory, which is empty or ends with a slash, and a file name. For a
 * shard, the entire path is the directory. */
static bool split_path(enum subject subject, const char *path,
                       char directory[NK_PATH_BYTES_MAX + 2], const char **out_name)
{
    size_t size = strlen(path);
    if (size == 0 || size > NK_PATH_BYTES_MAX) {
        return false;
    }
    const char *slash = strrchr(path, '/');
    const char *name = slash == NULL ? path : slash + 1;
    if (subject == SUBJECT_SHARD) {
        (void)snprintf(directory, NK_PATH_BYTES_MAX + 2, "%s%s", path, *name == '\0' ? "" : "/");
        *out_name = "";
        return true;
    }
    (void)snprintf(directory, NK_PATH_BYTES_MAX + 2, "%.*s", (int)(name - path), path);
    *out_name = name;
    return *name != '\0' && strcmp(name, ".") != 0 && strcmp(name, "..") != 0;
}

static enum ctl_exit inspect_path(struct inspection *inspection, const char *path)
{
    char directory[NK_PATH_BYTES_MAX + 2];
    const char *name = NULL;
    if (!split_path(inspection->subject, path, directory, &name)) {
        return inspect_usage_error("not a file path: ", path);
    }
    char line[2 * NK_PATH_BYTES_MAX];
    struct nk_text reason;
    struct env_posix_fs *root = NULL;
    uint64_t corruption_count = 0;
    nk_text_init(&reason, line, sizeof line);
    inspection->inspect.prefix = directory;
    enum nk_err err =
        env_posix_fs_open_read_only(directory[0] == '\0' ? "." : directory, &root, &reason);
    if (err == NK_OK) {
        err = run_inspection(inspection, root, name, &reason, &corruption_count);
        if (err == NK_IO) {
            env_posix_fs_last_fault(root, &reason);
        }
    }
    env_posix_fs_close(&root);
    if (err != NK_OK) {
        (void)fprintf(stderr, CTL_PROGRAM ": %s: %s\n", path,
                      reason.size > 0 ? line : describe_inspect_error(err, inspection->subject));

        /* Corruption takes precedence if only part of a shard could be read. */
        return corruption_count == 0 ? CTL_FAILURE : CTL_BAD;
    }
    return corruption_count == 0 ? CTL_OK : CTL_BAD;
}

static enum ctl_exit inspect_paths(struct inspection *inspection, int argc, char **argv)
{
    enum ctl_exit worst = CTL_OK;
    int paths = 0;
    bool options = true;
    for (int i = 0; i < argc; i++) {
        if (options && argv[i][0] == '-') {
            options = strcmp(argv[i], "--") != 0;
            continue;
        }
        enum ctl_exit code = inspect_path(inspection, argv[i]);
        worst = code > worst ? code : worst;
        paths++;
    }
    return paths > 0 ? worst : inspect_usage_error("missing path", "");
}

enum ctl_exit ctl_inspect(int argc, char **argv)
{
    struct inspection inspection = {.inspect = {.write = write_to_stdout}};
    bool options = true;
    for (int i = 0; options && i < argc; i++) {
        if (strcmp(argv[i], "--help") == 0) {
            (void)fputs(help, stdout);
            return CTL_OK;
        }
        options = strcmp(argv[i], "--") != 0;
        if (options && i > 0 && argv[i][0] == '-' && !parse_inspect_option(&inspection, argv[i])) {
            return inspect_usage_error("unknown option: ", argv[i]);
        }
    }
    while (inspection.subject < SUBJECT_COUNT &&
           (argc == 0 || strcmp(argv[0], subject_names[inspection.subject]) != 0)) {
        inspection.subject++;
    }
    if (inspection.subject == SUBJECT_COUNT) {
        return inspect_usage_error(argc == 0 ? "expected sst, manifest, shard or log"
                                             : "unknown subcommand: ",
                                   argc == 0 ? "" : argv[0]);
    }
    for (enum subject other = 0; other < SUBJECT_COUNT; other++) {
        if (other != inspection.subject && inspection.only_for[other] != NULL) {
            return inspect_usage_error("option does not apply to this subcommand: ",
                                       inspection.only_for[other]);
        }
    }
    if (inspection.subject == SUBJECT_LOG && inspection.inspect.full_keys) {
        return inspect_usage_error("option does not apply to this subcommand: ", "--full-keys");
    }
    return inspect_paths(&inspection, argc - 1, argv + 1);
}
