/* The norikvctl program, which is the command-line client for users and operators. */

#include <stdio.h>
#include <string.h>

#include "common/base/units.h"

#include "services/ctl/ctl.h"
#include "services/ctl/options.h"
#include "services/ctl/output.h"

#define SUMMARY_COLUMN 39
#define TEXT_BYTES_MAX 1024

/* The command table, from which the help, the suggestions and the reference pages are derived. */
static const struct command {
    const char *name;
    const char *arguments;
    const char *summary;
    enum ctl_exit (*run)(int argc, char **argv);
} commands[] = {
    {"put", "KEY [VALUE]", "write a key", ctl_put},
    {"get", "KEY...", "print the values of keys", ctl_get},
    {"delete", "KEY...", "delete keys, or all keys with a prefix", ctl_delete},
    {"del", "KEY...", "alias for delete", ctl_delete},
    {"touch", "KEY", "change or remove the TTL of a key", ctl_touch},
    {"incr", "KEY [N]", "add to a counter", ctl_incr},
    {"txn", "", "execute a transaction that is given as JSON", ctl_txn},
    {"scan", "[PREFIX]", "list keys and their values", ctl_scan},
    {"count", "[PREFIX]", "count keys", ctl_count},
    {"export", "[PREFIX]", "write keys as JSON lines, or a keyspace as a snapshot", ctl_export},
    {"import", "[FILE]", "load keys from export, etcd or Consul", ctl_import},
    {"watch", "KEY", "print the changes of a key or a prefix", ctl_watch},
    {"lock", "NAME -- COMMAND", "run a command while holding a lock", ctl_lock},
    {"status", "", "show the cluster's health", ctl_status},
    {"nodes", "", "list the nodes", ctl_nodes},
    {"shards", "", "list the shards with their leaders and replicas", ctl_shards},
    {"top", "", "show the busiest and largest shards, and the hottest keys", ctl_top},
    {"ok-to-stop", "NODE...", "check whether nodes can stop without loss of quorum",
     ctl_ok_to_stop},
    {"transfer", "SHARD NODE", "transfer the leadership of shards", ctl_transfer},
    {"move", "SHARD FROM TO", "move a replica to another node", ctl_move},
    {"placement", "plan|pause|resume|set-replication-factor", "control the placement of replicas",
     ctl_placement},
    {"idempotency", "[--set-ttl TIME]", "show or change how long writes can be retried",
     ctl_idempotency},
    {"cluster-version", "hold|release", "keep an upgrade reversible, or finalize it",
     ctl_cluster_version},
    {"recover", "--lost NODES", "recover shards that have lost a majority of their replicas",
     ctl_recover},
    {"accept", "--shards LIST", "keep the contents of closed or diverged shards", ctl_accept},
    {"release-data", "NODE DATA", "delete obsolete data of a node", ctl_release_data},
    {"decommission", "NODE", "move all replicas off a node, and remove it", ctl_decommission},
    {"remove", "NODE", "permanently remove a node from the cluster", ctl_remove},
    {"flush", "SHARD...", "write the memtables of shards to disk", ctl_flush},
    {"compact", "SHARD...", "reclaim the space of deleted and expired keys", ctl_compact},
    {"compare", "--shards LIST", "check that replicas store the same data", ctl_compare},
    {"snapshot", "SHARD", "back up one shard", ctl_snapshot},
    {"backup", "create|list|show|verify|delete|resume-deletion|schedule", "manage backups",
     ctl_backup},
    {"restore", "BACKUP", "restore a backup, or a part of it", ctl_restore},
    {"operations", "[ID]", "list, wait for or cancel operations", ctl_operations},
    {"user", "add|set|list|rotate|remove", "manage users and permissions", ctl_user},
    {"keyspace", "list|create|set|get|scan|delete", "manage the keyspaces of the etcd API",
     ctl_keyspace},
    {"apply", "FILE", "create or change the keyspaces and users of a file", ctl_apply},
    {"bench", "WORKLOAD...", "measure throughput and latency", ctl_bench},
    {"debug-bundle", "", "collect diagnostics from all nodes", ctl_debug_bundle},
    {"inspect", "sst|manifest|shard|log PATH", "print the contents of storage files", ctl_inspect},
    {"version", "", "print the version of norikvctl", ctl_print_version},
};

/* The names that other tools or the API use for a command. */
static const struct {
    const char *name;
    const char *suggestion;
} synonyms[] = {
    {"list", "scan"},
    {"ls", "scan"},
    {"keys", "scan"},
    {"range", "scan"},
    {"batch", "import, or get with several keys"},
    {"load", "import"},
    {"dump", "export"},
    {"increment", "incr"},
    {"decr", "incr KEY -1"},
    {"decrement", "incr KEY -1"},
    {"transaction", "txn"},
    {"set", "put"},
    {"mget", "get"},
    {"rm", "delete"},
    {"lease", "put --ttl"},
    {"expire", "touch --ttl"},
    {"persist", "touch --no-ttl"},
    {"elect", "lock"},
    {"rebalance", "placement"},
    {"benchmark", "bench"},
    {"member", "nodes"},
    {"endpoint", "status"},
    {"role", "user"},
    {"auth", "user"},
};

static const char help_after_commands[] =
    "  help COMMAND                         show the help for a command\n"
    "\n"
    "The following options may precede or follow the command:\n"
    "\n"
    "  --addr LIST          comma-separated gRPC addresses of nodes, each as HOST:PORT\n"
    "                       (NORIKV_ADDR); default " CTL_ADDRESS_DEFAULT "\n"
    "  --cluster ID         fail unless the nodes belong to the cluster with this ID, which the\n"
    "                       status command shows\n"
    "  --timeout TIME       time limit, such as 500ms, 30s or 5m; the default depends on the\n"
    "                       command\n"
    "  --json               print the result as JSON\n"
    "  --ca-file FILE       use TLS with this CA certificate (NORIKVCTL_CA_FILE)\n"
    "  --tls                use TLS with the system's CA certificates\n"
    "  --cert-file FILE     authenticate with this client certificate (NORIKVCTL_CERT_FILE)\n"
    "  --key-file FILE      private key of the client certificate (NORIKVCTL_KEY_FILE)\n"
    "  --server-name NAME   use TLS, and expect NAME instead of the host of --addr in the\n"
    "                       certificate of the gRPC port (NORIKVCTL_SERVER_NAME)\n"
    "  --token-file FILE    authenticate with this token (NORIKVCTL_TOKEN_FILE)\n"
    "  --secret-file FILE   authenticate as an administrator with the cluster secret\n"
    "  --help               show the help\n"
    "\n"
    "Any node can serve any command. If a node is unreachable, unavailable or silent for two\n"
    "seconds, the next address is tried until the timeout expires. These retries never\n"
    "cause a write to be applied twice. With several addresses, an attempt that can be retried is\n"
    "limited to half of the remaining time, so a slow write may need a longer --timeout.\n"
    "\n"
    "A command that asks for confirmation requires --yes if standard input is not a terminal.\n"
    "\n"
    "A command that norikvctl recommends includes --cluster, the addresses and the credentials.\n"
    "It therefore acts on the cluster for which it was printed, or fails.\n"
    "\n"
    "Exit status: 0 on success; 1 if the key does not exist, its version does not match, data\n"
    "is corrupt or the cluster is unhealthy; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl put greeting hello\n"
    "  norikvctl --addr db1:7447,db2:7447,db3:7447 status\n";

static enum ctl_exit print_help(void)
{
    (void)fputs("Usage: norikvctl [OPTION...] COMMAND [ARGUMENT...]\n\n", stdout);
    for (size_t i = 0; i < NK_COUNT_OF(commands); i++) {
        int column = printf("  %s %s", commands[i].name, commands[i].arguments);
        if (column + 2 > SUMMARY_COLUMN) {
            (void)putchar('\n');
            column = 0;
        }
        (void)printf("%*s%s\n", SUMMARY_COLUMN - column, "", commands[i].summary);
    }
    (void)fputs(help_after_commands, stdout);
    return CTL_OK;
}

static enum ctl_exit run_command(const char *name, int argc, char **argv)
{
    struct ctl_suggestion suggestion = {.input = name};
    for (size_t i = 0; i < NK_COUNT_OF(commands); i++) {
        if (strcmp(name, commands[i].name) == 0) {
            return commands[i].run(argc, argv);
        }
        ctl_suggestion_consider(&suggestion, commands[i].name);
    }
    ctl_suggestion_consider(&suggestion, "help");
    for (size_t i = 0; i < NK_COUNT_OF(synonyms); i++) {
        if (strcmp(name, synonyms[i].name) == 0) {
            suggestion.best = synonyms[i].suggestion;
        }
    }
    if (suggestion.best != NULL) {
        (void)fprintf(stderr, CTL_PROGRAM ": unknown command: %s; did you mean %s?\n", name,
                      suggestion.best);
    } else {
        (void)fprintf(stderr, CTL_PROGRAM ": unknown command: %s; see " CTL_PROGRAM " --help\n",
                      name);
    }
    return CTL_FAILURE;
}

/* Flushes standard output, and turns a write error into CTL_FAILURE. */
static enum ctl_exit flush_output(enum ctl_exit code)
{
    bool written = fflush(stdout) == 0 && ferror(stdout) == 0;

    /* After CTL_FAILURE, the command has already printed an error. */
    if (!written && code != CTL_FAILURE) {
        (void)fputs(CTL_PROGRAM ": failed to write to standard output\n", stderr);
    }
    return written ? code : CTL_FAILURE;
}

static enum ctl_exit dispatch_command(int argc, char **argv)
{
    if (!ctl_skip_leading_options("", &argc, &argv)) {
        return CTL_FAILURE;
    }
    struct ctl_common common;
    ctl_common_init(&common);
    bool wants_help = common.help;
    while (argc > 0 && (strcmp(argv[0], "help") == 0 || strcmp(argv[0], "--help") == 0)) {
        wants_help = true;
        argc--;
        argv++;
    }
    if (argc == 0) {
        return wants_help ? print_help()
                          : ctl_fail("", "missing command; see " CTL_PROGRAM " --help");
    }
    if (wants_help) {
        /* "backup schedule" is the only subcommand that has its own help text. */
        static char help_option[] = "--help";
        bool is_schedule = argc > 1 && strcmp(argv[1], "schedule") == 0;
        char *arguments[] = {argv[1], help_option};
        return run_command(argv[0], is_schedule ? 2 : 1, is_schedule ? arguments : arguments + 1);
    }
    return run_command(strcmp(argv[0], "--version") == 0 ? "version" : argv[0], argc - 1, argv + 1);
}

int main(int argc, char **argv)
{
    return flush_output(dispatch_command(argc > 0 ? argc - 1 : 0, argv + 1));
}

enum ctl_exit ctl_fail(const char *command, const char *message)
{
    struct nk_buf line = {0};
    nk_buf_printf(&line, CTL_PROGRAM "%s%s: ", command[0] != '\0' ? " " : "", command);
    ctl_append_printable_lines(&line, nk_bytes_of_string(message));
    nk_buf_append_u8(&line, '\n');
    (void)fwrite(line.data, 1, line.size, stderr);
    nk_buf_deinit(&line);
    return CTL_FAILURE;
}

enum ctl_exit ctl_fail_output(const char *command, int error)
{
    char message[TEXT_BYTES_MAX];
    (void)snprintf(message, sizeof message, "failed to write to standard output: %s",
                   strerror(error));
    return ctl_fail(command, message);
}

bool ctl_is_subcommand(const char *word, const char *const *subcommands)
{
    while (*subcommands != NULL && strcmp(*subcommands, word) != 0) {
        subcommands++;
    }
    return *subcommands != NULL;
}

enum ctl_exit ctl_fail_subcommand(const char *command, const char *word,
                                  const char *const *subcommands)
{
    char line[TEXT_BYTES_MAX];
    struct nk_text message;
    nk_text_init(&message, line, sizeof line);
    struct ctl_suggestion suggestion = {.input = word};
    for (size_t i = 0; subcommands[i] != NULL; i++) {
        ctl_suggestion_consider(&suggestion, subcommands[i]);
    }
    if (word[0] != '\0') {
        nk_text_printf(&message, "unknown subcommand: %s; ", word);
    }
    if (suggestion.best != NULL) {
        nk_text_printf(&message, "did you mean %s?", suggestion.best);
    }
    for (size_t i = 0; suggestion.best == NULL && subcommands[i] != NULL; i++) {
        nk_text_printf(&message, "%s%s",
                       i == 0                       ? "expected "
                       : subcommands[i + 1] == NULL ? " or "
                                                    : ", ",
                       subcommands[i]);
    }
    return ctl_fail(command, line);
}

bool ctl_skip_leading_options(const char *command, int *argc, char ***argv)
{
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    int count = 0;
    if (!ctl_common_parse_leading(*argc, *argv, &count, &reason)) {
        (void)ctl_fail(command, line);
        return false;
    }
    *argc -= count;
    *argv += count;
    return true;
}
