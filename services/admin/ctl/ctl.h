#pragma once

/* The commands of norikvctl.  Each gets the words behind its name and returns the exit code. */

#define CTL_PROGRAM "norikvctl"

enum ctl_exit {
    CTL_OK = 0,
    CTL_BAD = 1,     /* the answer is no: no such key, another version, damage, not healthy */
    CTL_FAILURE = 2, /* there is no answer: wrong usage, no connection, no such file */
};

/* Writes "norikvctl COMMAND: what" on standard error; returns CTL_FAILURE. */
enum ctl_exit ctl_fail(const char *command, const char *what);

enum ctl_exit ctl_put(int argc, char **argv);
enum ctl_exit ctl_get(int argc, char **argv);
enum ctl_exit ctl_delete(int argc, char **argv);
enum ctl_exit ctl_status(int argc, char **argv);
enum ctl_exit ctl_nodes(int argc, char **argv);
enum ctl_exit ctl_shards(int argc, char **argv);
enum ctl_exit ctl_transfer(int argc, char **argv);
enum ctl_exit ctl_move(int argc, char **argv);
enum ctl_exit ctl_ok_to_stop(int argc, char **argv);
enum ctl_exit ctl_remove(int argc, char **argv);

enum ctl_exit ctl_snapshot(int argc, char **argv);
enum ctl_exit ctl_backup(int argc, char **argv);
enum ctl_exit ctl_backup_schedule(int argc, char **argv);
enum ctl_exit ctl_restore(int argc, char **argv);
enum ctl_exit ctl_operations(int argc, char **argv);

enum ctl_exit ctl_user(int argc, char **argv);

enum ctl_exit ctl_inspect(int argc, char **argv);
