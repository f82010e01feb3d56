#pragma once

/* What the five programs of a node have in common: settings, exit codes, signals, log, the lock on
 * the data, the files in data_dir/run; and the main() of the four roles.
 *
 * Exit codes: 0 after an ordered stop; 78 (EX_CONFIG of sysexits.h) when settings, data and machine
 * do not fit together, so that another start would end the same way; 1 for everything else. */

#include "common/env/http.h"
#include "common/env_posix/env_posix.h"
#include "common/secret/secret.h"
#include "common/service/service.h"
#include "common/tls/tls.h"

/* ---- A program from its start to its end ---- */

/* Zeroed at first.  program_open goes down the fields, program_close up. */
struct program_base {
    const char *name; /* "norikv-gateway" */
    const char *role; /* "gateway" */
    struct nk_settings *settings;
    const struct nk_config *config; /* in them */
    const char *config_file;        /* which was read; NULL: none */
    int stop_fd;                    /* env_posix_stop_fd */
    struct env_posix_log *writer;
    struct nk_log log; /* into it */
    struct env_posix_fs *fs;
    struct program_lock *lock;
};

/* Loads the settings from the flags, the environment and a file: the one that --config or a word
 * without a flag names, or norikv.yaml of the working directory if there are no arguments.
 *
 * --help, --version, --print-config and --ready are answered instead: then *out_done is true.
 * NK_UNAVAILABLE: --ready, and it is not.  NK_INVALID: one line was written to standard error.  The
 * caller ends with program_close in every case. */
NK_MUST_CHECK enum nk_err program_settings(struct program_base *base, int argc, char **argv,
                                           bool *out_done);

/* Signals, log, data_dir and its lock.  Before any thread starts. */
NK_MUST_CHECK enum nk_err program_open(struct program_base *base, struct nk_text *reason);

void program_close(struct program_base *base);

/* Tells the operator in one line why the program ends: in the log, or on standard error if there is
 * no log yet. */
void program_explain(const struct program_base *base, const char *what, const char *reason,
                     enum nk_err err);

int program_exit_code(enum nk_err err);

/* ---- The lock on the data ---- */

struct program_lock;

/* Takes for this process what `role` writes below data_dir (services/program/data_lock.c).
 * NK_CONFLICT: another process has it, `reason` says which. */
NK_MUST_CHECK enum nk_err program_lock(struct env_posix_fs *fs, const char *role,
                                       struct program_lock **out_lock, struct nk_text *reason);
void program_unlock(struct program_lock **lock);

/* ---- Secret and tokens ---- */

struct program_credentials {
    struct nk_secret secret;
    char admin_token[NK_TOKEN_SIZE];
    char metrics_token[NK_TOKEN_SIZE];
};

/* Reads the files that context->config names, and points the context to what they have.  Only a
 * process that `has_users` reads the administrator's token.  NK_INVALID. */
NK_MUST_CHECK enum nk_err program_credentials_read(struct program_credentials *credentials,
                                                   bool has_users,
                                                   struct nk_service_context *context,
                                                   struct nk_text *reason);

/* ---- data_dir/run/<role>.json: a running process and its addresses ---- */

#define PROGRAM_ADDRESS_BYTES ((size_t)272) /* host, brackets, port */

struct program_run_file {
    uint64_t pid;
    char rpc_addr[PROGRAM_ADDRESS_BYTES]; /* "": it serves no gRPC */
    char http_addr[PROGRAM_ADDRESS_BYTES];
    bool tls; /* at both */
};

/* Writes the file in one step, so that a reader sees the former one or the new one.  The directory
 * run exists.  `bus_addr`: "" for none. */
NK_MUST_CHECK enum nk_err program_run_file_write(const struct nk_fs *fs, const char *role,
                                                 const char *node_id,
                                                 const struct program_run_file *file,
                                                 const char *bus_addr);

/* True if the directory run was deleted, or only this file.  Makes the directory again. */
bool program_run_file_lost(const struct nk_fs *fs, const char *role);

/* NK_INVALID: the file is missing or not whole. */
NK_MUST_CHECK enum nk_err program_run_file_read(const struct nk_fs *fs, const char *role,
                                                struct program_run_file *out_file);

/* Removes the file.  One that stays behind has the pid of a process that has ended; readers check
 * that. */
void program_run_file_remove(const struct nk_fs *fs, const char *role);

/* ---- Is it ready? ---- */

/* GET /readyz at `http_address` (host:port).  True: 200.  Waits for `timeout_ms` at most in each of
 * connecting, writing and reading, and however long it takes to resolve a host that is a name. */
bool program_answers_ready(const char *http_address, bool tls, int timeout_ms);

/* Asks the process of `role` that runs on this data directory, for "server" all four of the node.
 * One that is not ready is named on standard error. */
bool program_ready(const char *role, const char *data_dir);

/* ---- data_dir/run/<role>.incarnation ---- */

/* The number of this process among those of `role` on this data directory: greater than the one of
 * every process before it, and kept for the next.  If the file is lost, the wall clock makes it
 * greater.  Never 0.  The directory run exists. */
uint64_t program_incarnation(const struct nk_fs *fs, const char *role, uint64_t wall_ms,
                             uint64_t random);

/* ---- The main() of a role ---- */

/* The port for clients, where a role has one (gRPC of the gateway).  Main thread only. */
struct program_front_ops {
    /* Binds, without serving.  `*out_address` is host:port as bound, borrowed until close.
     * NK_INVALID, NK_CONFLICT, NK_IO: `reason` says what is wrong.  `tls` may be NULL. */
    enum nk_err (*open)(const struct nk_service_context *context, struct nk_tls *tls,
                        void **out_front, const char **out_address, struct nk_text *reason);
    void (*serve)(void *front, void *role); /* begins; the role is borrowed until close */
    void (*stop)(void *front);              /* takes nothing new; the role finishes what it has */
    /* Ends what is left and releases; the role has given everything back.  NULL is a no-op. */
    void (*close)(void **front);
};

struct program {
    const char *name; /* "norikv-gateway" */
    const struct nk_role_ops *role;
    bool has_bus;           /* offers a bus address */
    bool publishes;         /* offers a second one, for subscribers */
    bool takes_datagrams;   /* at the number of rpc_addr */
    bool meets_nodes;       /* other nodes reach its bus, */
    uint16_t bus_port_step; /* at bus.port plus this */
    bool remembers;         /* needs nk_meta: data_dir/meta/<role> */
    /* Whether other nodes can replace damaged metadata; NULL: the role does not depend on it. */
    bool (*meta_is_replaceable)(const struct nk_config *config, const struct nk_fs *fs);
    bool works;                            /* has jobs for more than one worker thread */
    unsigned background_threads;           /* else so many; 0: one */
    const struct program_front_ops *front; /* NULL: none */

    /* Add to the environment what only this role has, before its init, and release that at the end,
     * also after a failure; NULL: nothing. */
    enum nk_err (*open_env)(const struct nk_config *config, struct nk_env *env,
                            struct nk_text *reason);
    void (*close_env)(void);

    /* The role's further HTTP routes; NULL: none.  Valid from init to deinit.  `front` is NULL if
     * there is none. */
    struct nk_http_handler (*http_handler)(void *front, void *role);

    /* Where norikv-server runs this process, http_handler has /metrics, for the whole node. */
    bool metrics_of_node;

    /* Called after the loop's end, before HTTP, front and role are closed: front and role answer
     * what they were given and refuse what comes later.  NULL: they are given nothing. */
    void (*end)(void *front, void *role);
};

/* Reads the settings, opens data, addresses and role, runs the loop until a stop signal, and closes
 * everything in the opposite order.  Returns the exit code of the process. */
int program_main(const struct program *program, int argc, char **argv);
