#pragma once

/* Implements the interfaces of common/env on Linux. All other libraries must access threads, clocks
 * and files through this library.
 *
 * On failure, functions that take a `reason` argument append a one-line error message to it. */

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

/* ---- Clock, randomness, signals and process limits ---- */

/* Returns a clock based on CLOCK_BOOTTIME and CLOCK_REALTIME. */
struct nk_clock env_posix_clock(void);

/* Returns a nonzero seed from the kernel's random number generator. */
uint64_t env_posix_random_seed(void);

/* Opens /dev/null in place of any standard descriptor that is closed. Call it first in main,
 * because otherwise a data file could get descriptor 2 and be overwritten with log lines. */
void env_posix_standard_fds(void);

/* Blocks SIGTERM, SIGINT and SIGHUP, and returns a descriptor that becomes readable when one of
 * them arrives. The caller closes the descriptor. Must be called before any thread is started.
 * Returns NK_IO on failure.
 *
 * A signal that was ignored at startup, as under nohup, remains ignored, and so does a SIGHUP that
 * was blocked. The function also ignores SIGPIPE, SIGXFSZ and SIGTTOU so that they cannot terminate
 * or stop the process. */
enum nk_err env_posix_stop_fd(int *out_fd);

/* Starts a thread that kills this process when the write end of the pipe `fd` is closed, for
 * example because the process at the other end has exited. */
void env_posix_exit_on_eof(int fd);

/* Returns the number of CPUs in the affinity mask, limited to the cgroup's CPU quota rounded up.
 * The result is at least 1. */
unsigned env_posix_cpu_count(void);

/* Returns the memory limit of this process's cgroup (v1 or v2), or UINT64_MAX if there is no limit.
 * If `inherited` is set, the limits of its ancestors count too. /proc and /sys are read under
 * `root`, which is "" except in tests. */
uint64_t env_posix_cgroup_memory_limit(const char *root, bool inherited);

/* Returns the cgroup's memory limit or seven eighths of the machine's memory, whichever is smaller.
 * Returns 0 if both are unknown. */
uint64_t env_posix_available_memory(void);

/* Returns whether the process's own cgroup has a limit below the machine's memory. The limit of an
 * ancestor, such as the cgroup of all Kubernetes pods, is shared with other programs. */
bool env_posix_has_memory_limit(void);

/* The state of env_posix_trim_heap, which must initially be zero. */
struct env_posix_trimmer {
    /* The lowest anonymous memory since the last trim. */
    uint64_t trimmed_bytes;

    /* The monotonic time at which the memory is measured again. */
    uint64_t due_us;
};

/* Returns free heap memory to the kernel if the process's anonymous memory exceeds `budget_bytes`.
 * Freed blocks stay resident, and new blocks often do not fit into them, so a process that keeps
 * its allocations within a budget can otherwise occupy far more than that budget.
 *
 * Trimming can take tens of milliseconds, so it is repeated only after further growth. Call this
 * function in every iteration of the event loop. It measures the memory only when the process could
 * have grown enough for a trim. */
void env_posix_trim_heap(struct env_posix_trimmer *trimmer, uint64_t budget_bytes, uint64_t now_us);

/* Raises the soft limit on open file descriptors to the hard limit, and returns the limit. */
uint64_t env_posix_raise_file_limit(void);

/* Returns the largest MTU of the active network interfaces other than loopback, but at least the
 * MTU of Ethernet. The value is read in the background, at most every ten seconds. Returns 0
 * before the first reading has finished, or if the interfaces cannot be listed. Only one thread may
 * call this function. */
size_t env_posix_packet_bytes_max(void);

/* The addresses that have been added to the main thread's heap since env_posix_tune_allocator. */
struct env_posix_heap {
    uintptr_t start;
    uintptr_t end;
};

/* Configures malloc to grow and trim the heap rarely and in large steps. On a busy machine, each
 * such system call can stall the event loop for 100 ms. Must be called before any thread is
 * started. */
void env_posix_tune_allocator(struct env_posix_heap *out_heap);

/* Configures malloc to return each large block to the kernel when the block is freed. By default,
 * glibc keeps such blocks in the heap of the thread that allocated them, so an idle process would
 * retain the peak of every thread. This function is an alternative to env_posix_tune_allocator. */
void env_posix_unmap_large_blocks(void);

/* Configures malloc to use one heap for all threads, so that memory which one thread has freed is
 * available to the others. With a heap for each thread, a budget that moves from one thread to
 * another would be resident twice. Must be called before any thread is started. */
void env_posix_use_one_heap(void);

/* Asks the kernel to back the main thread's heap with transparent huge pages once the heap is
 * large. An event loop that serves many shards touches memory at random, and huge pages avoid most
 * of the resulting TLB misses.
 *
 * The request does not cover memory that is added to the heap later, so call this function often
 * from the main thread. It makes a system call only if the heap has grown. */
void env_posix_use_huge_pages(struct env_posix_heap *heap);

#define ENV_POSIX_HOST_NAME_BYTES 65

/* Returns the host name, or "" if the machine has no name. */
void env_posix_host_name(char out_name[static ENV_POSIX_HOST_NAME_BYTES]);

/* Reads resource usage from /proc/self. The start time is computed only once, because monitoring
 * systems would mistake a change caused by a wall clock adjustment for a restart. */
struct env_posix_process {
    /* The start time since the Unix epoch, or 0 if it is unknown. */
    uint64_t start_time_us;
};

void env_posix_process_init(struct env_posix_process *process);
struct nk_process env_posix_process(struct env_posix_process *process);

/* ---- Files ---- */

/* Opens a file or a named pipe for reading. The caller closes the descriptor. Returns NK_INVALID
 * and appends to `reason` on failure. */
enum nk_err env_posix_open_input(const char *path, int *out_fd, struct nk_text *reason);

/* Appends the contents of the file at `path` to *out. Returns NK_INVALID if the file cannot be read
 * or is larger than `bytes_max`, in which case *out may contain partial data. */
enum nk_err env_posix_read_file(const char *path, size_t bytes_max, struct nk_buf *out,
                                struct nk_text *reason);

/* Like env_posix_read_file, but reads standard input to its end. */
enum nk_err env_posix_read_stdin(size_t bytes_max, struct nk_buf *out, struct nk_text *reason);

/* Measures the space that is available at `path`. Returns NK_IO and appends to `reason` on
 * failure. */
enum nk_err env_posix_free_bytes(const char *path, uint64_t *out_bytes, struct nk_text *reason);

struct env_posix_fs;

/* Opens a file system rooted at the directory `root`, creating the directory and its parents if
 * necessary. */
enum nk_err env_posix_fs_open(const char *root, struct env_posix_fs **out_fs,
                              struct nk_text *reason);

/* Opens an existing directory as a read-only file system. An attempt to modify it fails an
 * assertion. Returns NK_NOT_FOUND if the directory does not exist, or NK_IO. */
enum nk_err env_posix_fs_open_read_only(const char *root, struct env_posix_fs **out_fs,
                                        struct nk_text *reason);

/* Closes the file system. All of its files must already be closed. */
void env_posix_fs_close(struct env_posix_fs **fs);
struct nk_fs env_posix_fs(struct env_posix_fs *fs);

/* Appends the operation, file name and error of the last call that failed with NK_IO, NK_NO_SPACE
 * or NK_BUSY, if there was one. May be called on any thread. */
void env_posix_fs_last_fault(struct env_posix_fs *fs, struct nk_text *out_text);

/* Returns the descriptor of the root directory, which remains owned by `fs`. */
int env_posix_fs_root(const struct env_posix_fs *fs);

struct env_posix_lock;

/* Locks the file `name`, such as "run/shardhost.lock", creating the file and its directory if
 * necessary. The lock is held until env_posix_unlock is called or the process exits. Returns
 * NK_CONFLICT, and names the holder in `reason`, if another process holds the lock. */
enum nk_err env_posix_lock(struct env_posix_fs *fs, const char *name,
                           struct env_posix_lock **out_lock, struct nk_text *reason);

/* Locks the existing directory `name`, or the root if `name` is empty. Unlike a lock file, this
 * lock cannot be deleted by a cleanup job, and it applies to every path that leads to the
 * directory. */
enum nk_err env_posix_lock_directory(struct env_posix_fs *fs, const char *name,
                                     struct env_posix_lock **out_lock, struct nk_text *reason);
void env_posix_unlock(struct env_posix_lock **lock);

/* ---- Addresses ---- */

/* The maximum number of addresses bound for one host name. Additional addresses are ignored. */
#define ENV_POSIX_LISTEN_MAX 8

struct env_posix_listener {
    /* The non-blocking sockets. */
    int fds[ENV_POSIX_LISTEN_MAX];
    size_t count;

    /* The host as it was configured, followed by the port that was bound. */
    char address[272];
};

/* Listens on "host:port". Port 0 selects a free port. Both 0.0.0.0 and [::] mean all IPv4 and IPv6
 * interfaces, and a host name means all of its addresses. Returns NK_INVALID if the address is
 * malformed or cannot be resolved, NK_CONFLICT if it is in use, or NK_IO. */
enum nk_err env_posix_listen(const char *address, struct env_posix_listener *out_listener,
                             struct nk_text *reason);

/* Binds like env_posix_listen but does not listen. This tests whether an address is available. */
enum nk_err env_posix_bind(const char *address, struct env_posix_listener *out_listener,
                           struct nk_text *reason);

/* Binds UDP sockets, following the rules of env_posix_listen. */
enum nk_err env_posix_bind_udp(const char *address, struct env_posix_listener *out_listener,
                               struct nk_text *reason);

/* Closes the listener's sockets. */
void env_posix_unbind(struct env_posix_listener *listener);

struct env_posix_hosts {
    char names[ENV_POSIX_LISTEN_MAX][INET6_ADDRSTRLEN + 2];
    size_t count;
};

/* Returns the IP addresses on which env_posix_listen would listen, for libraries that bind their
 * own sockets. IPv6 addresses are in brackets, and "*" means all interfaces. Returns the same
 * errors as env_posix_listen. */
enum nk_err env_posix_hosts(const char *address, struct env_posix_hosts *out_hosts,
                            struct nk_text *reason);

/* Returns whether all of the addresses are loopback addresses. */
bool env_posix_hosts_are_loopback(const struct env_posix_hosts *hosts);

/* ---- Datagrams ---- */

struct env_posix_udp;

/* Opens UDP sockets on "host:port", following the rules of env_posix_listen. */
enum nk_err env_posix_udp_open(const char *address, struct env_posix_udp **out_udp,
                               struct nk_text *reason);
void env_posix_udp_close(struct env_posix_udp **udp);
struct nk_udp env_posix_udp(struct env_posix_udp *udp);

/* Returns a descriptor that is readable when a datagram is waiting. */
int env_posix_udp_fd(const struct env_posix_udp *udp);

/* ---- Workers ---- */

struct env_posix_worker;

struct env_posix_worker_options {
    /* Both thread counts must be positive. The scan lane has as many threads as the read lane. */
    unsigned read_threads;

    /* The nice value of background and scan threads is 10 higher than that of the process. */
    unsigned background_threads;
};

/* Starts one thread for the log lane and the requested number of threads for the other lanes. */
enum nk_err env_posix_worker_open(const struct env_posix_worker_options *options,
                                  struct env_posix_worker **out_worker, struct nk_text *reason);

/* Waits for all submitted jobs, calls their done() callbacks and stops the threads. */
void env_posix_worker_close(struct env_posix_worker **worker);

struct nk_worker env_posix_worker(struct env_posix_worker *worker);
struct nk_loop_source env_posix_loop_source(struct env_posix_worker *worker);

/* ---- Log ---- */

struct env_posix_log;

struct env_posix_log_options {
    /* The output descriptor, usually stderr. It must remain open until the log is closed. */
    int fd;

    /* Selects JSON instead of human-readable text. */
    bool json;
    enum nk_log_level level_min;
};

/* Opens a log that writes each event as one line of at most 4096 bytes, truncating long strings. If
 * the process reading the log stalls, the first write blocks for up to ENV_POSIX_LOG_WAIT_MS, and
 * subsequent events are dropped. The next line that is written reports the number of dropped events
 * in the "dropped" field. */
void env_posix_log_open(const struct env_posix_log_options *options,
                        struct env_posix_log **out_log);
void env_posix_log_close(struct env_posix_log **log);
struct nk_log env_posix_log(struct env_posix_log *log);

#define ENV_POSIX_LOG_WAIT_MS 10
