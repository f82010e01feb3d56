/* Implements "norikvctl scan", "norikvctl count" and "norikvctl export". */

#include <stdio.h>

#include "common/base/units.h"

#include "services/ctl/commands/export_keyspace.h"
#include "services/ctl/scanner.h"

#define RANGE_HELP                                                                                 \
    "  --prefix PREFIX   the same as the argument PREFIX\n"                                        \
    "  --start KEY       skip the keys that sort before KEY\n"                                     \
    "  --end KEY         skip KEY and the keys that sort after it\n"                               \
    "  --no-snapshot     read each page at its own time, even within one hash tag\n"               \
    "  --key-base64      interpret PREFIX and KEY as base64\n" KV_CONSISTENCY_HELP CTL_BULK_HELP

#define SNAPSHOT_HELP                                                                              \
    "If the range lies within one hash tag, all keys are read from one snapshot. The command\n"    \
    "fails with SNAPSHOT_LOST if the node loses the snapshot, for example because it restarts "    \
    "or\n"                                                                                         \
    "the output is blocked for 30 seconds. Other ranges may or may not reflect concurrent "        \
    "writes.\n"

#define RANGE_OPTIONS(scan)                                                                        \
    {"--prefix", CTL_OPTION_TEXT, &(scan)->prefix}, {"--start", CTL_OPTION_TEXT, &(scan)->start},  \
        {"--end", CTL_OPTION_TEXT, &(scan)->end},                                                  \
        {"--no-snapshot", CTL_OPTION_FLAG, &(scan)->no_snapshot},                                  \
        {"--consistency", CTL_OPTION_TEXT, &(scan)->consistency}, KV_OPTIONS(&(scan)->kv)

static const char scan_help[] =
    "Usage: norikvctl scan [OPTION...] [PREFIX]\n"
    "\n"
    "Print the keys that start with PREFIX, or all keys, in bytewise order. Each line contains a\n"
    "key, a tab and the value. Backslashes, control characters and binary data are printed as\n"
    "\\xNN. With --json, each line is an object that also contains the version and the TTL.\n"
    "\n" SNAPSHOT_HELP "\n"
    "  --keys-only       omit the values\n"
    "  --limit N         print at most N keys\n"
    "  --reverse         print the keys in descending order\n" RANGE_HELP "\n"
    "Exit status: 0 on success, even if no key matches; 2 on any error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl scan users/\n"
    "  norikvctl scan --keys-only --reverse --limit 10 events/\n";

static const char count_help[] =
    "Usage: norikvctl count [OPTION...] [PREFIX]\n"
    "\n"
    "Print the number of keys that start with PREFIX, or of all keys. The command scans the keys,\n"
    "so its duration is proportional to their number.\n"
    "\n" SNAPSHOT_HELP "\n" RANGE_HELP "\n"
    "Exit status: 0 on success; 2 on any error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl count users/\n";

static const char export_help[] =
    "Usage: norikvctl export [OPTION...] [PREFIX]\n"
    "       norikvctl export [OPTION...] --keyspace NAME\n"
    "\n"
    "Write the keys that start with PREFIX, or all keys, to standard output in the format that\n"
    "import reads. Each line is a JSON object with the fields key and value. Bytes that are not\n"
    "valid UTF-8 are written as key_base64 or value_base64. A key that expires also has the field\n"
    "ttl_ms, which is its remaining lifetime. An export contains every key that exists throughout\n"
    "the export.\n"
    "\n" SNAPSHOT_HELP "\n"
    "With --keyspace, write the current keys and leases of a keyspace in the format of etcdctl\n"
    "snapshot save, which import --keyspace and etcdutl snapshot restore read. The keys are from\n"
    "one revision, and the command can also fail with SNAPSHOT_LOST. It requires an "
    "administrator.\n"
    "\n"
    "  --keyspace NAME   export this keyspace instead of native keys\n" RANGE_HELP "\n"
    "Exit status: 0 on success; 2 on any error, in which case the output is incomplete.\n"
    "\n"
    "Examples:\n"
    "  norikvctl export users/ > users.jsonl\n"
    "  norikvctl export | gzip > all.jsonl.gz\n"
    "  norikvctl export --keyspace kube-a > kube-a.db\n";

struct scan_command {
    struct ctl_kv kv;

    /* The values of the options. A string is NULL if its option was not given. */
    const char *prefix;
    const char *start;
    const char *end;
    const char *consistency;
    uint32_t limit;
    bool keys_only;
    bool reverse;
    bool no_snapshot;

    Norikv__V1__KeyRange range;
    Norikv__V1__ScanRequest request;
};

/* Parses the command line and builds the request. The results are those of ctl_kv_parse. */
static bool begin_scan_command(struct scan_command *scan, const char *name, const char *help,
                               const struct ctl_option *options, size_t option_count, int argc,
                               char **argv, enum ctl_exit *out_exit)
{
    if (!ctl_kv_parse(&scan->kv, name, help, options, option_count, argc, argv, 1, out_exit)) {
        return false;
    }
    if (scan->kv.argument_count > 0 && scan->prefix != NULL) {
        (void)ctl_fail(name, "specify the prefix either as an argument or with --prefix");
        return false;
    }
    scan->range = (Norikv__V1__KeyRange)NORIKV__V1__KEY_RANGE__INIT;
    scan->request = (Norikv__V1__ScanRequest)NORIKV__V1__SCAN_REQUEST__INIT;
    scan->request.range = &scan->range;
    scan->request.keys_only = scan->keys_only;
    scan->request.reverse = scan->reverse;
    scan->request.prefer_snapshot = !scan->no_snapshot;
    if (scan->consistency != NULL) {
        scan->request.consistency = (char *)(uintptr_t)scan->consistency;
    }
    const char *prefix = scan->kv.argument_count > 0 ? argv[0] : scan->prefix;
    return ctl_kv_decode_key(&scan->kv, prefix, &scan->range.prefix) &&
           ctl_kv_decode_key(&scan->kv, scan->start, &scan->range.start) &&
           ctl_kv_decode_key(&scan->kv, scan->end, &scan->range.end);
}

static enum ctl_exit print_range(const struct scan_command *scan, bool is_export)
{
    const struct ctl_listing listing = {.limit = scan->limit, .is_export = is_export};
    uint64_t count;
    return ctl_list_keys(&scan->kv, &scan->request, &listing, &count) ? CTL_OK : CTL_FAILURE;
}

enum ctl_exit ctl_scan(int argc, char **argv)
{
    struct scan_command scan = {0};
    const struct ctl_option options[] = {
        {"--keys-only", CTL_OPTION_FLAG, &scan.keys_only},
        {"--limit", CTL_OPTION_COUNT, &scan.limit},
        {"--reverse", CTL_OPTION_FLAG, &scan.reverse},
        RANGE_OPTIONS(&scan),
    };
    enum ctl_exit code;
    if (begin_scan_command(&scan, "scan", scan_help, options, NK_COUNT_OF(options), argc, argv,
                           &code)) {
        code = print_range(&scan, false);
    }
    ctl_kv_end(&scan.kv);
    return code;
}

static enum ctl_exit export_keyspace(const struct scan_command *scan, const char *keyspace)
{
    if (scan->kv.argument_count > 0 || scan->prefix != NULL || scan->start != NULL ||
        scan->end != NULL) {
        return ctl_fail("export",
                        "--keyspace exports all keys; select a prefix when you import them");
    }
    if (scan->consistency != NULL || scan->no_snapshot || scan->kv.common.json) {
        return ctl_fail(
            "export", "--keyspace cannot be combined with --consistency, --no-snapshot or --json");
    }
    return ctl_export_keyspace(&scan->kv.common, keyspace);
}

enum ctl_exit ctl_export(int argc, char **argv)
{
    struct scan_command scan = {0};
    const char *keyspace = NULL;
    const struct ctl_option options[] = {{"--keyspace", CTL_OPTION_TEXT, &keyspace},
                                         RANGE_OPTIONS(&scan)};
    enum ctl_exit code;
    if (begin_scan_command(&scan, "export", export_help, options, NK_COUNT_OF(options), argc, argv,
                           &code)) {
        code = keyspace != NULL ? export_keyspace(&scan, keyspace) : print_range(&scan, true);
    }
    ctl_kv_end(&scan.kv);
    return code;
}

static enum ctl_exit print_count(const struct scan_command *scan)
{
    uint64_t count;
    if (!ctl_count_keys(&scan->kv, &scan->request, &count)) {
        return CTL_FAILURE;
    }
    if (scan->kv.common.json) {
        struct nk_buf memory;
        struct nk_json json;
        ctl_json_begin(&json, &memory);
        ctl_json_number(&json, "count", count);
        ctl_json_end(&json);
    } else {
        (void)printf("%" PRIu64 "\n", count);
    }
    return CTL_OK;
}

enum ctl_exit ctl_count(int argc, char **argv)
{
    struct scan_command scan = {0};
    const struct ctl_option options[] = {RANGE_OPTIONS(&scan)};
    enum ctl_exit code;
    if (begin_scan_command(&scan, "count", count_help, options, NK_COUNT_OF(options), argc, argv,
                           &code)) {
        code = print_count(&scan);
    }
    ctl_kv_end(&scan.kv);
    return code;
}
