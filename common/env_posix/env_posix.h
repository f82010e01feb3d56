#pragma once

/* The contracts of common/env on a real Linux system.  The only home of threads, clocks and files.
 *
 * Reasons: where a call takes `reason`, it has one line for the operator after a failure. */

#include <netinet/in.h>

#include "common/base/buf.h"
#include "common/base/text.h"
#include "common/env/clock.h"
#include "common/env/detached.h"
#include "common/env/fs.h"
#include "common/env/log.h"
#include "common/env/loop.h"
#include "common/env/process.h"
#include "common/env/udp.h"
#include "common/env/worker.h"

/* ---- Detached calls ---- */

struct nk_detached env_posix_detached(void);

/* Waits up to `timeout_ms` for all detached calls of this process to finish, and returns the number
 * that are still running. */
size_t env_posix_detached_drain(uint64_t timeout_ms);

/* ---- Clock, seed, signals, this process ---- */

struct nk_clock env_posix_clock(void); /* CLOCK_BOOTTIME and CLOCK_REALTIME */

/* From the kernel's random source; never 0. */
uint64_t env_posix_random_seed(void);

/* Opens /dev/null for each of the standard descriptors that is closed.  To be called first in main:
 * otherwise a data file gets the number 2, and log lines are written into it. */
void env_posix_standard_fds(void);

/* The returned descriptor becomes readable when SIGTERM, SIGINT or SIGHUP arrives; the caller
 * closes it.  The signals are blocked, so main calls this before any thread starts.
 *
 * A signal that was ignored when the process started stays ignored (nohup), and so does a SIGHUP
 * that was blocked.  SIGPIPE, SIGXFSZ and SIGTTOU are ignored from now on: the call that causes
 * them fails or goes on, instead of ending or stopping the process.  NK_IO. */
NK_MUST_CHECK enum nk_err env_posix_stop_fd(int *out_fd);

/* Kills this process when the other end of the pipe `fd` is closed, for which the process that
 * holds it only has to end.  Starts a thread. */
void env_posix_end_with(int fd);

/* Processors that this process may use: those of its affinity mask (taskset, cpusets), and no more
 * than the quota of its container, rounded up.  > 0 */
unsigned env_posix_core_count(void);

/* Lets this process open as many files as it may (the soft limit becomes the hard one), and says
 * how many that is.  Connections count too. */
uint64_t env_posix_raise_file_limit(void);

/* Lets the allocator ask the kernel for memory, and give it back, seldom and in large pieces.  On a
 * busy machine such a call may take a tenth of a second, and the loop stands still meanwhile.
 * Before any thread starts. */
void env_posix_keep_heap(void);

/* What this machine calls itself; "" if it has no name. */
#define ENV_POSIX_HOST_NAME_BYTES 65
void env_posix_host_name(char out_name[static ENV_POSIX_HOST_NAME_BYTES]);

/* Reads /proc/self.  The start time is worked out once: it must not move when the wall clock does,
 * since a change of it tells a monitor that the process was restarted. */
struct env_posix_process {
    uint64_t start_time_us; /* 0: unknown */
};

void env_posix_process_init(struct env_posix_process *process);
struct nk_process env_posix_process(struct env_posix_process *process);

/* ---- Files ---- */

/* Appends the whole file at `path`, which is any path of the system.  NK_INVALID: it cannot be
 * read, or has more than `bytes_max`; then *out has an arbitrary part of it. */
NK_MUST_CHECK enum nk_err env_posix_read_file(const char *path, size_t bytes_max,
                                              struct nk_buf *out, struct nk_text *reason);

/* Whether two paths are on one file system.  For a path that does not exist its parent counts. */
bool env_posix_same_disk(const char *a, const char *b);

struct env_posix_fs;

/* Opens the directory `root`, made if it is missing (with its parents), as the root of a file
 * system. */
NK_MUST_CHECK enum nk_err env_posix_fs_open(const char *root, struct env_posix_fs **out_fs,
                                            struct nk_text *reason);

/* The same for a directory that is there, whose files are only looked at: calls that would change
 * something are forbidden (asserted).  NK_NOT_FOUND, NK_IO. */
NK_MUST_CHECK enum nk_err env_posix_fs_open_to_read(const char *root, struct env_posix_fs **out_fs,
                                                    struct nk_text *reason);
void env_posix_fs_close(struct env_posix_fs **fs); /* all its files are closed (asserted) */
struct nk_fs env_posix_fs(struct env_posix_fs *fs);

/* The last call that failed with NK_IO, NK_NO_SPACE or NK_BUSY: which, on what, why; "" if none
 * did.  Any thread. */
void env_posix_fs_last_fault(struct env_posix_fs *fs, struct nk_text *out_text);

struct env_posix_lock;

/* Takes the lock file `name` ("run/shardhost.lock"; its directory is made if missing) for this
 * process until unlock or the end of the process, however it ends.  NK_CONFLICT: another process
 * holds it, `reason` says which. */
NK_MUST_CHECK enum nk_err env_posix_lock(struct env_posix_fs *fs, const char *name,
                                         struct env_posix_lock **out_lock, struct nk_text *reason);

/* The same for the directory `name` itself, which exists ("": the root).  The lock holds whatever
 * path leads there, and no clean-up can remove it. */
NK_MUST_CHECK enum nk_err env_posix_lock_directory(struct env_posix_fs *fs, const char *name,
                                                   struct env_posix_lock **out_lock,
                                                   struct nk_text *reason);
void env_posix_unlock(struct env_posix_lock **lock);

/* Whether no process has a lock of fcntl() on the file `name`, as LMDB has on its lock.mdb; also
 * NK_OK if there is no such file.  NK_CONFLICT: `reason` names the process. */
NK_MUST_CHECK enum nk_err env_posix_check_unlocked(struct env_posix_fs *fs, const char *name,
                                                   struct nk_text *reason);

/* ---- Addresses ---- */

#define ENV_POSIX_LISTEN_MAX 8 /* addresses of one name; further ones are left out */

struct env_posix_listener {
    int fds[ENV_POSIX_LISTEN_MAX]; /* do not block */
    size_t count;                  /* > 0 while bound */
    char address[272];             /* the host as given, the port as bound */
};

/* Listens at "host:port", port 0: any free one.  0.0.0.0 and [::] stand for all addresses of the
 * machine, of IPv4 and IPv6; a name for all that it has.  NK_INVALID: not an address, or an unknown
 * name; NK_CONFLICT: another process listens there; NK_IO. */
NK_MUST_CHECK enum nk_err env_posix_listen(const char *address,
                                           struct env_posix_listener *out_listener,
                                           struct nk_text *reason);

/* The same without taking connections, to see whether it would work. */
NK_MUST_CHECK enum nk_err env_posix_bind(const char *address,
                                         struct env_posix_listener *out_listener,
                                         struct nk_text *reason);

/* The same for datagrams. */
NK_MUST_CHECK enum nk_err env_posix_bind_udp(const char *address,
                                             struct env_posix_listener *out_listener,
                                             struct nk_text *reason);
void env_posix_unbind(struct env_posix_listener *listener); /* closes what is in `fds` */

struct env_posix_acceptor;

/* Takes all sockets of `listener` but the first, which a server library polls itself, and starts a
 * thread that accepts connections at them and hands these to `take`, which closes them.  If there
 * is one socket only, *out_acceptor is NULL and no thread starts. */
void env_posix_accept_start(const struct env_posix_listener *listener,
                            void (*take)(void *ctx, int fd), void *ctx,
                            struct env_posix_acceptor **out_acceptor);
void env_posix_accept_stop(struct env_posix_acceptor **acceptor); /* waits for the thread; closes */

struct env_posix_hosts {
    char names[ENV_POSIX_LISTEN_MAX][INET6_ADDRSTRLEN + 2];
    size_t count;
};

/* The IP addresses at which env_posix_listen listens for the host of `address`, those of IPv6 in
 * brackets; "*": all of the machine.  For libraries that bind by themselves.  Errors as there. */
NK_MUST_CHECK enum nk_err env_posix_hosts(const char *address, struct env_posix_hosts *out_hosts,
                                          struct nk_text *reason);

/* Only processes of this machine reach them. */
bool env_posix_hosts_are_loopback(const struct env_posix_hosts *hosts);

/* ---- Datagrams ---- */

struct env_posix_udp;

/* Takes datagrams at "host:port", as of env_posix_bind. */
NK_MUST_CHECK enum nk_err env_posix_udp_open(const char *address, struct env_posix_udp **out_udp,
                                             struct nk_text *reason);
void env_posix_udp_close(struct env_posix_udp **udp);
struct nk_udp env_posix_udp(struct env_posix_udp *udp);

/* Readable: a datagram has come. */
int env_posix_udp_fd(const struct env_posix_udp *udp);

/* ---- Workers ---- */

struct env_posix_worker;

struct env_posix_worker_options {
    unsigned read_threads;       /* > 0 */
    unsigned background_threads; /* > 0; nice by 10 */
};

/* Starts the threads: one for the log lane, the others as asked. */
NK_MUST_CHECK enum nk_err env_posix_worker_open(const struct env_posix_worker_options *options,
                                                struct env_posix_worker **out_worker,
                                                struct nk_text *reason);

/* Finishes as nk_loop_source.finish() does, then stops the threads. */
void env_posix_worker_close(struct env_posix_worker **worker);

struct nk_worker env_posix_worker(struct env_posix_worker *worker);
struct nk_loop_source env_posix_loop_source(struct env_posix_worker *worker);

/* ---- Log ---- */

struct env_posix_log;

struct env_posix_log_options {
    int fd;    /* borrowed until close; stderr in production */
    bool json; /* false: text for people */
    enum nk_log_level level_min;
};

/* One event, one line, one write of at most 4096 bytes; longer texts are cut.  A reader that stands
 * still costs a caller at most ENV_POSIX_LOG_WAIT_MS once; then events are dropped, and counted in
 * the first line that gets through again ("dropped"). */
void env_posix_log_open(const struct env_posix_log_options *options,
                        struct env_posix_log **out_log);
void env_posix_log_close(struct env_posix_log **log);
struct nk_log env_posix_log(struct env_posix_log *log);

#define ENV_POSIX_LOG_WAIT_MS 10
