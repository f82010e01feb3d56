/* Implements "norikvctl import". */

#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/env_posix/env_posix.h"

#include "services/ctl/client/batcher.h"
#include "services/ctl/commands/import_keyspace.h"
#include "services/ctl/confirm.h"
#include "services/ctl/etcd/etcd.h"
#include "services/ctl/import_input.h"
#include "services/ctl/import_losses.h"
#include "services/ctl/client/interrupt.h"
#include "services/ctl/kv.h"
#include "services/ctl/progress.h"

#define ARENA_CHUNK_BYTES ((size_t)(16 * NK_KIB))
#define TEXT_BYTES_MAX    1024

/* The number of invalid lines after which --dry-run stops. */
#define INVALID_LINES_MAX 100

static const char help[] =
    "Usage: norikvctl import [OPTION...] [FILE]\n"
    "\n"
    "Write the keys in FILE, or on standard input if FILE is omitted or is -. Existing keys are\n"
    "overwritten. If a key occurs more than once, its last value is kept.\n"
    "\n"
    "The input is the output of norikvctl export, of etcdctl get -w json, or of consul kv export.\n"
    "The format is detected automatically. In the format of export, each line is a JSON object\n"
    "with the fields key or key_base64, value or value_base64, and optionally ttl_ms.\n"
    "\n"
    "For etcd and Consul, the command reports everything that it cannot carry over. It skips keys\n"
    "that exceed the size limits. By default, it also skips keys that have an etcd lease or\n"
    "belong to a Consul lock, because they would never expire.\n"
    "\n"
    "An import is not atomic. It retries transient failures, and stops at the first invalid line\n"
    "or failed write. It then reports which lines were not imported. An import can be repeated.\n"
    "\n"
    "With --keyspace, FILE is a snapshot of etcd 3.4 to 3.7 or the output of export --keyspace,\n"
    "and is imported for the etcd API. The keys keep their revisions and versions, and the leases\n"
    "their IDs and TTLs. Such an import is atomic, and skips no keys. The revision of the\n"
    "keyspace then jumps ahead, so that its clients read their keys again.\n"
    "\n"
    "The command first checks the file, the quota and the free space. It fails if etcd has raised\n"
    "the alarm CORRUPT, or if etcd required authentication and anonymous clients could access the\n"
    "keyspace.\n"
    "\n"
    "  --keyspace NAME   create this keyspace from the input\n"
    "  --prefix PREFIX   with --keyspace, import only the keys that start with PREFIX, and their\n"
    "                    leases; the keys keep the prefix, and at least one must match\n"
    "  --min-revision N  with --keyspace, fail if the snapshot is older than revision N; required\n"
    "                    if etcd has several members, because a snapshot is the state of one\n"
    "                    member, which may lag\n"
    "  --allow-db-file   with --keyspace, accept the file member/snap/db of a stopped member,\n"
    "                    although it has no checksum and can lack the latest writes\n"
    "  --replace         with --keyspace, replace an existing keyspace, after a "
    "confirmation\n" CTL_YES_HELP
    "  --dry-run         check the input and print the report, but write nothing\n"
    "  --lease-ttl TIME  import the keys of leases and locks, with this TTL\n" CTL_BULK_HELP "\n"
    "Exit status: 0 if every key was imported, except for those of leases and locks; 1 if the\n"
    "keyspace already exists; 2 otherwise.\n"
    "\n"
    "Examples:\n"
    "  norikvctl import --dry-run users.jsonl\n"
    "  norikvctl export users/ | norikvctl --addr other:7447 import\n"
    "  norikvctl import <(etcdctl get --prefix app/ -w json)\n"
    "  norikvctl import --keyspace kube-a --min-revision 48213 snapshot.db\n"
    "  norikvctl import --keyspace kube-b --prefix /kube-b/ --min-revision 48213 shared.db\n"
    "  norikvctl import <(consul kv export app/)\n";

/* Ascending ranges of line numbers, such as "3, 7-12". For etcd and Consul, the entries are
 * numbered instead of the lines. */
struct line_set {
    /* The text of all ranges except the last, which is `first` to `last`. `first` is 0 while the
     * set is empty. */
    struct nk_buf text;
    uint64_t first;
    uint64_t last;
};

struct import {
    const char *name;
    bool dry_run;
    struct ctl_import_input input;
    struct ctl_import_losses losses;

    /* The size of the input, or 0 if it is not a regular file. */
    uint64_t input_bytes;
    struct ctl_progress progress;

    /* NULL in a dry run. */
    struct ctl_batcher *batcher;
    uint64_t imported_count;
    uint64_t invalid_count;

    /* The first line that was not passed to the batcher, or 0 if the whole input was. */
    uint64_t stop_line;

    /* The lines that were certainly not written, and those whose outcome is unknown. Only the
     * writes that are in flight at the first failure can fail, which bounds both sets. */
    struct line_set failed;
    struct line_set unknown;

    /* The line of the latest outcome. */
    uint64_t previous_line;
};

/* ---- Reporting ---- */

/* Appends the last range to the text. */
static void end_line_range(struct line_set *set)
{
    if (set->first == 0) {
        return;
    }
    nk_buf_printf(&set->text, "%s%" PRIu64, set->text.size > 0 ? ", " : "", set->first);
    if (set->last > set->first) {
        nk_buf_printf(&set->text, "-%" PRIu64, set->last);
    }
    set->first = 0;
}

/* Adds `line`. The lines between `previous_line` and `line` are blank or were skipped, so a range
 * may span them. */
static void add_line(struct line_set *set, uint64_t line, uint64_t previous_line)
{
    if (set->first == 0 || set->last != previous_line) {
        end_line_range(set);
        set->first = line;
    }
    set->last = line;
}

static void report_line(struct import *import, uint64_t line, const char *message)
{
    ctl_progress_clear(&import->progress);
    struct nk_buf text = {0};
    nk_buf_printf(&text, "%s %" PRIu64 ": %s",
                  import->input.format == CTL_IMPORT_LINES ? "line" : "entry", line, message);
    (void)ctl_fail(import->name, (const char *)text.data);
    nk_buf_deinit(&text);
}

static void count_imported_line(struct import *import)
{
    uint64_t total = import->input_bytes;
    uint64_t consumed = nk_min_u64(import->input.lines.consumed_bytes, total);
    ctl_progress_update(&import->progress, ++import->imported_count,
                        total > 0 ? (int)(100 * consumed / total) : -1);
}

static void record_outcome(void *ctx, const struct ctl_op_outcome *outcome)
{
    struct import *import = ctx;
    if (outcome->result == CLIENT_OK) {
        count_imported_line(import);
    } else {
        if (import->failed.first == 0 && import->unknown.first == 0) {
            report_line(import, outcome->tag, outcome->message);
        }
        add_line(outcome->result == CLIENT_UNKNOWN ? &import->unknown : &import->failed,
                 outcome->tag, import->previous_line);
    }
    import->previous_line = outcome->tag;
}

static void print_line_set(const struct import *import, const char *label, struct line_set *set)
{
    if (set->text.size > 0) {
        (void)fprintf(stderr, CTL_PROGRAM " %s: %s %s: %.*s\n", import->name,
                      import->input.format == CTL_IMPORT_LINES ? "lines" : "entries", label,
                      (int)set->text.size, (const char *)set->text.data);
    }
}

/* Prints the lines that were not imported, and returns false if there are any. */
static bool report_missing_lines(struct import *import)
{
    struct line_set *failed = &import->failed;
    if (import->stop_line != 0) {
        add_line(failed, import->stop_line, import->previous_line);
        failed->last = failed->first;
    }
    end_line_range(failed);
    nk_buf_append_string(&failed->text, import->stop_line != 0 ? " to the end" : "");
    end_line_range(&import->unknown);
    print_line_set(import, "not imported", failed);
    print_line_set(import, "that may or may not have been imported", &import->unknown);
    return failed->text.size == 0 && import->unknown.text.size == 0;
}

static void print_summary(const struct import *import, bool json)
{
    if (json) {
        struct nk_buf memory;
        struct nk_json object;
        ctl_json_begin(&object, &memory);
        ctl_json_number(&object, import->dry_run ? "valid" : "imported", import->imported_count);
        if (import->input.format != CTL_IMPORT_LINES) {
            ctl_import_losses_write(&import->losses, &object);
        }
        ctl_json_end(&object);
    } else {
        (void)printf("%s %" PRIu64 " %s\n", import->dry_run ? "would import" : "imported",
                     import->imported_count, import->imported_count == 1 ? "key" : "keys");
    }
}

/* ---- Reading the input ---- */

/* Returns false if the import must stop at this entry. */
static bool import_entry(struct import *import, struct ctl_import_entry *entry)
{
    if (import->input.format != CTL_IMPORT_LINES &&
        !ctl_import_losses_check(&import->losses, import->input.format, entry)) {
        return true;
    }
    if (import->dry_run) {
        count_imported_line(import);
        return true;
    }
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = nk_binary_of(entry->key);
    put.value = nk_binary_of(entry->value);
    put.ttl_ms = entry->ttl_ms;
    Norikv__V1__Op op = NORIKV__V1__OP__INIT;
    op.op_case = NORIKV__V1__OP__OP_PUT;
    op.put = &put;
    return ctl_batcher_add(import->batcher, &op, import->input.number);
}

static bool wait_for_batches(void *batcher)
{
    ctl_batcher_wait(batcher);
    return !ctl_is_interrupted();
}

/* Imports lines until the end of the input, or sets `stop_line`. */
static void import_lines(struct import *import)
{
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, 0);
    struct ctl_import_input *input = &import->input;
    input->lines.on_idle = import->dry_run ? NULL : wait_for_batches;
    input->lines.ctx = import->batcher;
    while (import->stop_line == 0) {
        char memory[TEXT_BYTES_MAX];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        struct ctl_import_entry entry;
        enum ctl_import_result result = ctl_is_interrupted()
                                            ? CTL_IMPORT_FAILED
                                            : ctl_import_input_next(input, &arena, &entry, &reason);

        /* Ctrl-C also terminates the writer of a pipe, so the input may have ended prematurely. */
        if (result == CTL_IMPORT_END && !ctl_is_interrupted()) {
            break;
        }
        if (result == CTL_IMPORT_END || result == CTL_IMPORT_FAILED) {
            import->stop_line = input->number + 1;
            report_line(import, import->stop_line, ctl_is_interrupted() ? "interrupted" : memory);
        } else if (result == CTL_IMPORT_INVALID) {
            report_line(import, input->number, memory);
            if (++import->invalid_count >= INVALID_LINES_MAX || !import->dry_run) {
                import->stop_line = input->number;
            }
        } else if (!import_entry(import, &entry)) {
            import->stop_line = input->number;
        }
        nk_arena_reset(&arena);
    }
    nk_arena_deinit(&arena);
}

static enum ctl_exit import_file(struct ctl_kv *command, int fd,
                                 const struct ctl_import_options *options)
{
    if (options->keyspace != NULL) {
        return ctl_import_keyspace(&command->common, options, fd);
    }
    if (bolt_has_magic(fd)) {
        return ctl_fail(command->name,
                        "the file is an etcd snapshot; import it with --keyspace NAME");
    }
    bool dry_run = options->dry_run;
    struct import import = {
        .name = command->name, .dry_run = dry_run, .losses.lease_ttl_ms = options->lease_ttl_ms};
    ctl_import_input_init(&import.input, fd, CTL_IMPORT_LINE_BYTES_MAX);
    ctl_progress_init(&import.progress, dry_run ? "Checked" : "Imported", false);
    struct stat status;
    if (fstat(fd, &status) == 0 && S_ISREG(status.st_mode)) {
        import.input_bytes = (uint64_t)status.st_size;
    }
    if (isatty(fd)) {
        (void)fputs("Enter one JSON object per line, then press Ctrl-D:\n", stderr);
    }
    if (!dry_run) {
        ctl_handle_interrupts();
        struct client client = ctl_bulk_client(&command->common, NULL);
        import.batcher = ctl_batcher_open(&client, record_outcome, &import);
        ctl_batcher_stop_on_interrupt(import.batcher);
    }
    import_lines(&import);
    if (!dry_run) {
        ctl_batcher_close(&import.batcher);
    }
    ctl_progress_clear(&import.progress);

    ctl_import_losses_report(&import.losses, command->name);
    bool complete = dry_run ? import.invalid_count == 0 && import.stop_line == 0
                            : report_missing_lines(&import);

    /* An empty export is valid, but a failed command in a pipeline produces the same input. */
    if (complete && import.input.format == CTL_IMPORT_LINES && import.imported_count == 0) {
        (void)fprintf(stderr,
                      CTL_PROGRAM " %s: warning: the input is empty; check that the export "
                                  "succeeded\n",
                      command->name);
    }
    if (complete || !dry_run) {
        print_summary(&import, command->common.json);
    } else if (import.invalid_count == INVALID_LINES_MAX) {
        (void)ctl_fail(command->name, "too many invalid lines; the rest was not checked");
    }
    nk_buf_deinit(&import.failed.text);
    nk_buf_deinit(&import.unknown.text);
    complete = complete && !ctl_import_losses_are_errors(&import.losses);
    ctl_import_losses_deinit(&import.losses);
    ctl_import_input_deinit(&import.input);
    return complete ? CTL_OK : CTL_FAILURE;
}

static enum ctl_exit import_path(struct ctl_kv *command, const char *path,
                                 const struct ctl_import_options *options)
{
    if (strcmp(path, "-") == 0) {
        return import_file(command, STDIN_FILENO, options);
    }
    char memory[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    int fd;
    if (env_posix_open_input(path, &fd, &reason) != NK_OK) {
        return ctl_fail(command->name, memory);
    }
    enum ctl_exit code = import_file(command, fd, options);
    (void)close(fd);
    return code;
}

enum ctl_exit ctl_import(int argc, char **argv)
{
    struct ctl_kv command = {0};
    struct ctl_import_options given = {0};
    const char *min_revision = NULL;
    struct ctl_texts prefixes = {0};
    const struct ctl_option options[] = {
        {"--keyspace", CTL_OPTION_TEXT, &given.keyspace},
        {"--prefix", CTL_OPTION_TEXTS, &prefixes},
        {"--min-revision", CTL_OPTION_TEXT, &min_revision},
        {"--allow-db-file", CTL_OPTION_FLAG, &given.allow_db_file},
        {"--replace", CTL_OPTION_FLAG, &given.replace},
        {"--yes", CTL_OPTION_FLAG, &given.yes},
        {"--dry-run", CTL_OPTION_FLAG, &given.dry_run},
        {"--lease-ttl", CTL_OPTION_DURATION, &given.lease_ttl_ms},
        CTL_COMMON_OPTIONS(&command.common),
    };
    enum ctl_exit code;
    if (ctl_kv_parse(&command, "import", help, options, NK_COUNT_OF(options), argc, argv, 1,
                     &code)) {
        given.prefix = prefixes.items[0];
        if (given.replace && given.keyspace == NULL) {
            code = ctl_fail(command.name, "--replace requires --keyspace");
        } else if (given.prefix != NULL && given.keyspace == NULL) {
            code = ctl_fail(command.name, "--prefix requires --keyspace");
        } else if (given.prefix != NULL && (given.prefix[0] == '\0' || prefixes.count > 1)) {
            code = ctl_fail(command.name, "--prefix may be given once, and must not be empty");
        } else if ((min_revision != NULL || given.allow_db_file) && given.keyspace == NULL) {
            code = ctl_fail(command.name, "--min-revision and --allow-db-file require --keyspace");
        } else if (min_revision != NULL &&
                   (!nk_text_parse_u64(nk_bytes_of_string(min_revision), &given.min_revision) ||
                    given.min_revision == 0)) {
            code = ctl_fail(command.name, "--min-revision requires a positive integer");
        } else if (given.lease_ttl_ms != 0 && given.keyspace != NULL) {
            code = ctl_fail(command.name, "--lease-ttl cannot be combined with --keyspace");
        } else {
            code = import_path(&command, command.argument_count > 0 ? argv[0] : "-", &given);
        }
    }
    ctl_kv_end(&command);
    return code;
}
