#pragma once

/* The code that the five server programs share: loading settings, signals, logging, data directory
 * locks, the files in data_dir/run, and the main function of the four roles.
 *
 * The exit status is 0 after a graceful shutdown, 78 (EX_CONFIG) for a configuration error that a
 * restart would not fix, and 1 for any other failure. */

#include "common/env/http.h"
#include "common/env_posix/env_posix.h"
#include "common/secret/secret.h"
#include "common/service/service.h"
#include "common/tls/tls.h"

/* ---- Startup and shutdown ---- */

/* The state of program_refill_spare_space. */
struct program_spare_refill {
    /* Set if spare files may be missing. */
    bool is_needed;
    bool is_running;

    /* The remaining fields belong to the job while it is running. */
    struct nk_job job;
    const struct nk_env *env;
    bool has_succeeded;
};

/* The state of a program, initially zeroed. The fields are opened in order and closed in
 * reverse. */
struct program_base {
    /* The program name and role, such as "norikv-gateway" and "gateway". */
    const char *name;
    const char *role;
    struct nk_settings *settings;

    /* Points into `settings`. */
    const struct nk_config *config;

    /* The effective arguments, without the program name. See program_settings. */
    const char *const *arguments;
    size_t argument_count;

    /* Whether the arguments include --salvage. */
    bool salvage;

    /* Becomes readable when a shutdown signal arrives. */
    int stop_fd;
    struct env_posix_log *writer;
    struct nk_log log;
    struct env_posix_fs *fs;
    struct program_lock *lock;
    struct program_spare_refill spare_refill;
};

/* Loads the settings from the flags, the environment and the configuration file. The file is named
 * by --config or a positional argument. Without any arguments, ./norikv.yaml is read if it exists.
 * Otherwise, an unconfigured norikv-server uses the arguments of a development node.
 *
 * Handles --help, --version, --print-config and --ready, and then sets *out_done. Returns
 * NK_UNAVAILABLE if --ready finds a process that is not ready, or NK_INVALID after printing an
 * error to stderr. The caller must always call program_close. */
enum nk_err program_settings(struct program_base *base, int argc, char **argv, bool *out_done);

/* Warns about NORIKV_* environment variables that resemble the name of a setting. The warnings go
 * to the log if it is open, and to stderr otherwise. */
void program_warn_about_variables(const struct program_base *base);

/* Sets up signals and logging, and opens and locks data_dir. Must be called before any thread is
 * started. */
enum nk_err program_open(struct program_base *base, struct nk_text *reason);

void program_close(struct program_base *base);

/* Logs how the memory limit was divided, and warns if the process may exceed it. The log must be
 * open. */
void program_log_memory_budget(const struct program_base *base);

/* Reports a fatal error to the log, or to stderr if the log is not open yet. */
void program_report_error(const struct program_base *base, const char *what, const char *reason,
                          enum nk_err err);

int program_exit_code(enum nk_err err);

/* Makes the data in the open data directory inaccessible to the group and to other users. Logs a
 * warning for each file whose mode cannot be changed. */
void program_restrict_data_dir(const struct program_base *base);

/* Returns NK_INVALID, with details in `reason`, if an address has defaulted to loopback although
 * the process has remote seeds or was reachable from other machines at its last start. Otherwise
 * records the addresses in the role's metadata. Must be called before the role uses the
 * metadata. */
enum nk_err program_check_listeners(const struct nk_config *config, const struct nk_meta *meta,
                                    struct nk_text *reason);

/* ---- Data directory locks ---- */

struct program_lock;

/* Locks the directories that `role` writes. Returns NK_CONFLICT, with details in `reason`, if
 * another process holds a lock. */
enum nk_err program_lock(struct env_posix_fs *fs, const char *role, struct program_lock **out_lock,
                         struct nk_text *reason);
void program_unlock(struct program_lock **lock);

/* ---- Secret and tokens ---- */

struct program_credentials {
    struct nk_secret secret;
    char admin_token[NK_TOKEN_SIZE];
    char metrics_token[NK_TOKEN_SIZE];
};

/* Reads the secret and token files named in context->config, and points the context to the results.
 * The admin token is read only if `has_users` is set. Returns NK_INVALID if a file is unreadable or
 * malformed. */
enum nk_err program_credentials_read(struct program_credentials *credentials, bool has_users,
                                     struct nk_service_context *context, struct nk_text *reason);

/* ---- Run files ----
 *
 * data_dir/run/<role>.json identifies a process and its addresses. It can outlive a process that
 * was killed or did not exit cleanly. */

/* The buffer size for a host name, brackets and a port. */
#define PROGRAM_ADDRESS_BYTES ((size_t)272)

struct program_run_file {
    uint64_t pid;

    /* Empty if the process does not serve gRPC. */
    char rpc_addr[PROGRAM_ADDRESS_BYTES];
    char http_addr[PROGRAM_ADDRESS_BYTES];

    /* Whether both addresses use TLS. */
    bool tls;
};

/* Atomically replaces the run file. The run directory must exist. `bus_addr` may be empty. */
enum nk_err program_run_file_write(const struct nk_fs *fs, const char *role, const char *node_id,
                                   const struct program_run_file *file, const char *bus_addr);

/* Returns whether the run file has been deleted. Recreates the run directory if necessary. */
bool program_run_file_missing(const struct nk_fs *fs, const char *role);

/* Reads a run file. Returns NK_INVALID if it is missing or malformed. */
enum nk_err program_run_file_read(const struct nk_fs *fs, const char *role,
                                  struct program_run_file *out_file);

/* Removes the run file. A crashed process leaves its file behind, so readers must check the PID. */
void program_run_file_remove(const struct nk_fs *fs, const char *role);

/* ---- Spare space ---- */

/* Deletes as many spare files as the process needs in order to start on a full disk, or replaces
 * the deleted files if there is space. Returns whether all spare files are known to exist. The
 * caller must hold the lock of `role`. Errors are ignored, because the writes that follow report
 * them. */
bool program_prepare_space(const struct nk_fs *fs, const char *role, uint64_t seed);

/* Replaces the deleted spare files on a worker thread, if `refill->is_needed` is set and the disk
 * has space. Must be called periodically on the event loop thread. */
void program_refill_spare_space(struct program_spare_refill *refill, const struct nk_env *env);

/* Deletes one spare file. Returns false if there is none. */
bool program_release_spare_space(const struct nk_fs *fs);

/* ---- Readiness ---- */

/* Returns whether GET /readyz at `http_address` (host:port) responds with status 200. `timeout_ms`
 * applies separately to connecting and to each read, and does not cover name resolution. */
bool program_probe_ready(const char *http_address, bool tls, int timeout_ms);

/* Returns whether the process of `role` that uses `data_dir` is ready. For the role "server",
 * checks all four roles. Prints each role that is not ready to stderr. */
bool program_ready(const char *role, const char *data_dir);

/* ---- Incarnations ---- */

/* Returns a nonzero incarnation number that is greater than that of every earlier process of `role`
 * in this data directory, and saves it in run/<role>.incarnation. If that file is lost, the
 * ordering relies on the wall clock. The run directory must exist. */
uint64_t program_incarnation(const struct nk_fs *fs, const char *role, uint64_t wall_ms,
                             uint64_t random);

/* ---- The main function of a role ---- */

struct nk_bridge_switch;

/* The client-facing frontend of a role, such as the gateway's gRPC server. All functions are called
 * on the main thread. */
struct program_frontend_ops {
    /* Takes ownership of the listener's sockets, but does not accept connections yet. `tls` may be
     * NULL, and `servers` joins the frontend with the HTTP server. On failure, appends a message
     * to `reason`. */
    enum nk_err (*open)(const struct nk_service_context *context, struct nk_tls *tls,
                        struct nk_bridge_switch *servers, const struct env_posix_listener *listener,
                        void **out_frontend, struct nk_text *reason);

    /* Starts serving. `role` must remain valid until close. Returns -1 if the frontend runs on its
     * own threads. Otherwise the event loop watches the returned descriptor and calls `poll`. */
    int (*serve)(void *frontend, void *role);

    /* See struct nk_loop_frontend. */
    bool (*poll)(void *frontend, bool is_readable);

    /* Stops accepting requests. The role completes the requests in progress. */
    void (*stop)(void *frontend);
    /* Closes the remaining connections and frees the frontend. The role must have completed all
     * requests. Does nothing if *frontend is NULL. */
    void (*close)(void **frontend);

    /* Returns whether the frontend's port also serves an HTTP route. Thread-safe. */
    bool (*has_http_route)(const char *path);
};

struct program {
    const char *name;
    const struct nk_role_ops *role;

    /* Whether the role accepts requests on the bus, from local processes and from other nodes. Its
     * port is bus.port + bus_port_offset. */
    bool has_bus;
    uint16_t bus_port_offset;

    /* Whether the role accepts subscribers on a second address. */
    bool publishes;

    /* Whether the role receives UDP datagrams on the port of rpc_addr. */
    bool receives_datagrams;

    /* Returns whether corrupt metadata can be discarded because the cluster can rebuild it. If this
     * is NULL, the metadata can always be discarded. */
    bool (*meta_is_replaceable)(const struct nk_fs *fs);

    /* Implements --salvage, or is NULL if the role has no data. It runs instead of the role, with a
     * context that has only the environment, the settings and the secret. It appends a report for
     * stdout to `out`. */
    enum nk_err (*salvage)(const struct nk_service_context *context, struct nk_buf *out,
                           struct nk_text *reason);

    /* Whether the worker pools are sized by the CPU count. Otherwise the role gets one read thread
     * and `background_threads` background threads (at least one). */
    bool scales_workers;
    unsigned background_threads;
    const struct program_frontend_ops *frontend;

    /* Optional hooks that add role-specific parts to the environment before the role's init, and
     * release them on exit. close_env is also called if startup fails. */
    enum nk_err (*open_env)(const struct nk_config *config, struct nk_env *env,
                            struct nk_text *reason);
    void (*close_env)(void);

    /* Returns the handler for the role's additional HTTP routes, which must be valid from init to
     * deinit. This field and the `frontend` argument may be NULL. */
    struct nk_http_handler (*http_handler)(void *frontend, void *role);

    /* Whether the handler serves /metrics for the whole node when norikv-server runs this
     * process. */
    bool serves_node_metrics;

    /* An optional hook that runs after the event loop has exited, before the HTTP server, the
     * frontend and the role are closed. It must complete all pending requests and reject later
     * ones. */
    void (*abort_requests)(void *frontend, void *role);
};

/* Loads the settings, opens the data directory, the ports and the role, and runs the event loop
 * until a shutdown signal arrives. Then closes everything and returns the exit status. */
int program_main(const struct program *program, int argc, char **argv);
