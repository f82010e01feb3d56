#pragma once

/* The commands of norikvctl. Each receives the arguments after its name and returns the exit
 * status. */

#define CTL_PROGRAM "norikvctl"

enum ctl_exit {
    CTL_OK = 0,
    /* A negative result, such as a missing key, a version mismatch, corruption or an unhealthy
     * cluster. */
    CTL_BAD = 1,
    /* Any other error, such as invalid usage or a connection failure. */
    CTL_FAILURE = 2,
};

/* Prints "norikvctl COMMAND: MESSAGE" to standard error and returns CTL_FAILURE. Control
 * characters are escaped, because a message can quote the input. */
enum ctl_exit ctl_fail(const char *command, const char *message);

/* Reports that standard output failed with the errno value `error`, and returns CTL_FAILURE. */
enum ctl_exit ctl_fail_output(const char *command, int error);

/* Returns whether `word` is one of `subcommands`, which ends with NULL. */
bool ctl_is_subcommand(const char *word, const char *const *subcommands);

/* Reports a missing or unknown subcommand, with a suggestion if possible, and returns
 * CTL_FAILURE. */
enum ctl_exit ctl_fail_subcommand(const char *command, const char *word,
                                  const char *const *subcommands);

/* Parses the common options that precede a command or subcommand, and advances the arguments past
 * them. Prints an error and returns false if an option is invalid. */
bool ctl_skip_leading_options(const char *command, int *argc, char ***argv);

enum ctl_exit ctl_put(int argc, char **argv);
enum ctl_exit ctl_get(int argc, char **argv);
enum ctl_exit ctl_delete(int argc, char **argv);
enum ctl_exit ctl_touch(int argc, char **argv);
enum ctl_exit ctl_incr(int argc, char **argv);
enum ctl_exit ctl_txn(int argc, char **argv);
enum ctl_exit ctl_scan(int argc, char **argv);
enum ctl_exit ctl_count(int argc, char **argv);
enum ctl_exit ctl_export(int argc, char **argv);
enum ctl_exit ctl_import(int argc, char **argv);
enum ctl_exit ctl_watch(int argc, char **argv);
enum ctl_exit ctl_lock(int argc, char **argv);
enum ctl_exit ctl_status(int argc, char **argv);
enum ctl_exit ctl_nodes(int argc, char **argv);
enum ctl_exit ctl_shards(int argc, char **argv);
enum ctl_exit ctl_top(int argc, char **argv);
enum ctl_exit ctl_transfer(int argc, char **argv);
enum ctl_exit ctl_move(int argc, char **argv);
enum ctl_exit ctl_ok_to_stop(int argc, char **argv);
enum ctl_exit ctl_remove(int argc, char **argv);
enum ctl_exit ctl_decommission(int argc, char **argv);
enum ctl_exit ctl_placement(int argc, char **argv);
enum ctl_exit ctl_idempotency(int argc, char **argv);
enum ctl_exit ctl_cluster_version(int argc, char **argv);
enum ctl_exit ctl_recover(int argc, char **argv);

enum ctl_exit ctl_snapshot(int argc, char **argv);
enum ctl_exit ctl_backup(int argc, char **argv);
enum ctl_exit ctl_backup_schedule(int argc, char **argv);
enum ctl_exit ctl_restore(int argc, char **argv);
enum ctl_exit ctl_accept(int argc, char **argv);
enum ctl_exit ctl_release_data(int argc, char **argv);
enum ctl_exit ctl_operations(int argc, char **argv);

enum ctl_exit ctl_flush(int argc, char **argv);
enum ctl_exit ctl_compact(int argc, char **argv);
enum ctl_exit ctl_compare(int argc, char **argv);

enum ctl_exit ctl_user(int argc, char **argv);
enum ctl_exit ctl_keyspace(int argc, char **argv);
enum ctl_exit ctl_apply(int argc, char **argv);

enum ctl_exit ctl_bench(int argc, char **argv);
enum ctl_exit ctl_debug_bundle(int argc, char **argv);
enum ctl_exit ctl_inspect(int argc, char **argv);
enum ctl_exit ctl_print_version(int argc, char **argv);
