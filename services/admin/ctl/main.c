/* norikvctl: what an operator asks and does from a terminal.  README.md has the commands. */

#include <stdio.h>
#include <string.h>

#include "common/base/units.h"

#include "services/admin/ctl/ctl.h"
#include "services/admin/ctl/options.h"

static const char help[] =
    "Usage: " CTL_PROGRAM " COMMAND ...\n"
    "\n"
    "  put KEY [VALUE]                      write a key; without VALUE: standard input\n"
    "  get KEY                              print its value\n"
    "  delete KEY                           remove it\n"
    "  status                               nodes, shards, health, keys, bytes\n"
    "  nodes                                where they are, how they are, what they lead\n"
    "  shards                               who leads them and has replicas; --by node\n"
    "  ok-to-stop NODE...                   check that every shard keeps a quorum without them\n"
    "  transfer SHARD NODE                  make the node lead the shard\n"
    "  transfer --from NODE                 other nodes lead all shards of the node\n"
    "  move SHARD FROM TO                   move a replica of the shard to another node\n"
    "  remove NODE                          a node that is gone for good leaves the cluster\n"
    "  snapshot SHARD                       a backup of one shard\n"
    "  backup create|list|show|verify|delete|schedule\n"
    "                                       backups of the cluster\n"
    "  restore BACKUP                       into an empty cluster; --prefix: some keys\n"
    "  operations [ID]                      backups and restores that run or have ended\n"
    "  user add|set|list|rotate|remove      who may do what\n"
    "  inspect sst|manifest|shard PATH...   what is in files of the store\n"
    "\n"
    "  help COMMAND, --version\n"
    "\n"
    "All but inspect ask the node at --addr HOST:PORT, else NORIKV_ADDR, "
    "else\n" CTL_ADDRESS_DEFAULT ".\n"
    "\n"
    "  --ca-file FILE       TLS, and the node's certificate is of this authority; "
    "NORIKVCTL_CA_FILE\n"
    "  --tls                TLS, and it is of an authority that the system knows\n"
    "  --cert-file FILE     a client certificate; NORIKVCTL_CERT_FILE\n"
    "  --key-file FILE      its key; NORIKVCTL_KEY_FILE\n"
    "  --token-file FILE    the token of a user; NORIKVCTL_TOKEN_FILE\n"
    "  --secret-file FILE   the cluster's secret, in place of an administrator's token\n"
    "\n"
    "Exit codes: 0 well; 1 the answer is no: no such key, another version, damage, not healthy;\n"
    "2 no answer.\n";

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

/* Fails if not all output could be written. */
static enum ctl_exit finish(enum ctl_exit code)
{
    bool written = fflush(stdout) == 0 && ferror(stdout) == 0;
    if (!written && code != CTL_FAILURE) { /* else the command has already told a failure */
        (void)fputs(CTL_PROGRAM ": standard output cannot be written\n", stderr);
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
    const char *what = command[0] == '\0'  ? "a command is missing"
                       : command[0] == '-' ? "options belong behind the command: "
                                           : "no such command: ";
    (void)fprintf(stderr, CTL_PROGRAM ": %s%s; see " CTL_PROGRAM " --help\n", what, command);
    return CTL_FAILURE;
}

enum ctl_exit ctl_fail(const char *command, const char *what)
{
    (void)fprintf(stderr, CTL_PROGRAM " %s: %s\n", command, what);
    return CTL_FAILURE;
}
