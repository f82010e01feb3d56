/* The norikvctl program, which is the command-line client for users and operators. */

#include <stdio.h>
#include <string.h>

#include "common/base/units.h"

#include "services/admin/ctl/ctl.h"
#include "services/admin/ctl/options.h"

static const char help[] =
    "Usage: norikvctl COMMAND [OPTION...] [ARGUMENT...]\n"
    "\n"
    "  put KEY [VALUE]                      write a key\n"
    "  get KEY                              print the value of a key\n"
    "  delete KEY                           delete a key\n"
    "  status                               show the cluster's health\n"
    "  nodes                                list the nodes\n"
    "  shards                               list the shards with their leaders and replicas\n"
    "  ok-to-stop NODE...                   check whether nodes can stop without loss of quorum\n"
    "  transfer SHARD NODE                  make a node the leader of a shard\n"
    "  transfer --from NODE                 move all leaders away from a node\n"
    "  move SHARD FROM TO                   move a replica to another node\n"
    "  remove NODE                          permanently remove a node from the cluster\n"
    "  snapshot SHARD                       back up one shard\n"
    "  backup create|list|show|verify|delete|schedule\n"
    "                                       manage backups\n"
    "  restore BACKUP                       restore a backup or a range of its keys\n"
    "  operations [ID]                      list, wait for or cancel operations\n"
    "  user add|set|list|rotate|remove      manage users and permissions\n"
    "  inspect sst|manifest|shard|log PATH  print the contents of storage files\n"
    "  help COMMAND                         show the help for a command\n"
    "  --version                            print the version\n"
    "\n"
    "All commands except inspect connect to the node at --addr HOST:PORT, which defaults to\n"
    "NORIKV_ADDR or " CTL_ADDRESS_DEFAULT ".\n"
    "\n"
    "  --ca-file FILE       use TLS with this CA certificate (NORIKVCTL_CA_FILE)\n"
    "  --tls                use TLS with the system's CA certificates\n"
    "  --cert-file FILE     authenticate with this client certificate (NORIKVCTL_CERT_FILE)\n"
    "  --key-file FILE      private key of the client certificate (NORIKVCTL_KEY_FILE)\n"
    "  --token-file FILE    authenticate with this token (NORIKVCTL_TOKEN_FILE)\n"
    "  --secret-file FILE   authenticate as an administrator with the cluster secret\n"
    "\n"
    "Exit status: 0 on success; 1 if the key is missing, the version differs, data is corrupt\n"
    "or the cluster is unhealthy; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl put greeting hello\n"
    "  norikvctl status --addr db1:7447\n";

static const struct {
    const char *name;
    enum ctl_exit (*run)(int argc, char **argv);
} commands[] = {
    {"put", ctl_put},           {"get", ctl_get},
    {"delete", ctl_delete},     {"status", ctl_status},
    {"nodes", ctl_nodes},       {"shards", ctl_shards},
    {"transfer", ctl_transfer}, {"move", ctl_move},
    {"remove", ctl_remove},     {"inspect", ctl_inspect},
    {"snapshot", ctl_snapshot}, {"backup", ctl_backup},
    {"restore", ctl_restore},   {"operations", ctl_operations},
    {"user", ctl_user},         {"ok-to-stop", ctl_ok_to_stop},
};

/* Flushes standard output, and turns a write error into CTL_FAILURE. */
static enum ctl_exit finish(enum ctl_exit code)
{
    bool written = fflush(stdout) == 0 && ferror(stdout) == 0;

    /* After CTL_FAILURE, the command has already printed an error. */
    if (!written && code != CTL_FAILURE) {
        (void)fputs(CTL_PROGRAM ": failed to write to standard output\n", stderr);
    }
    return written ? code : CTL_FAILURE;
}

int main(int argc, char **argv)
{
    const char *command = argc > 1 ? argv[1] : "";
    static char help_option[] = "--help";
    char *help_arguments[] = {help_option};
    bool asks_help = strcmp(command, "help") == 0;
    if (strcmp(command, "--help") == 0 || (asks_help && argc == 2)) {
        (void)fputs(help, stdout);
        return finish(CTL_OK);
    }
    if (strcmp(command, "--version") == 0) {
        (void)puts(CTL_PROGRAM " " NK_BUILD_VERSION);
        return finish(CTL_OK);
    }
    if (asks_help) {
        command = argv[2];
    }
    for (size_t i = 0; i < NK_COUNT_OF(commands); i++) {
        if (strcmp(command, commands[i].name) == 0) {
            return finish(asks_help ? commands[i].run(1, help_arguments)
                                    : commands[i].run(argc - 2, argv + 2));
        }
    }
    const char *what = command[0] == '\0'  ? "missing command"
                       : command[0] == '-' ? "options must follow the command: "
                                           : "unknown command: ";
    (void)fprintf(stderr, CTL_PROGRAM ": %s%s; see " CTL_PROGRAM " --help\n", what, command);
    return CTL_FAILURE;
}

enum ctl_exit ctl_fail(const char *command, const char *what)
{
    (void)fprintf(stderr, CTL_PROGRAM " %s: %s\n", command, what);
    return CTL_FAILURE;
}
