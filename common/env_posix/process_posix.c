/* Process-wide facilities: signals, resource limits, randomness and usage from /proc/self. */

#include "env_posix.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <ifaddrs.h>
#include <inttypes.h>
#include <limits.h>
#include <malloc.h>
#include <net/ethernet.h>
#include <net/if.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#include "common/base/assert.h"
#include "common/base/units.h"

#define MTU_REFRESH_US       (10 * NK_US_PER_SEC)

#define HEAP_STEP_BYTES      (8 * (int)NK_MIB)

/* The amount of free memory at the top of the heap beyond which malloc trims it. */
#define HEAP_SPARE_BYTES_MAX (16 * (int)NK_MIB)

/* Larger allocations use mmap. This is the highest threshold that glibc accepts. */
#define MMAP_THRESHOLD_BYTES (32 * (int)NK_MIB)

/* The initial mmap threshold of glibc. Setting it explicitly prevents glibc from raising it. */
#define LARGE_BLOCK_BYTES    (128 * (int)NK_KIB)

/* A smaller heap uses regular pages, because huge pages would increase the memory of an idle
 * process. */
#define HUGE_HEAP_BYTES_MIN  ((size_t)(32 * NK_MIB))

struct stat_line {
    uint64_t user_ticks;
    uint64_t system_ticks;

    /* The start time in clock ticks since boot. */
    uint64_t start_ticks;
    uint64_t virtual_bytes;
    uint64_t resident_pages;
};

static bool read_stat(struct stat_line *out_line);
static bool count_open_files(uint64_t *out_count);
static uint64_t boot_time_us(void);

uint64_t env_posix_random_seed(void)
{
    uint64_t seed = 0;
    while (seed == 0) {
        ssize_t got = getrandom(&seed, sizeof seed, 0);
        if (got != (ssize_t)sizeof seed) {
            /* getrandom() never returns a partial result for such a small request. */
            NK_ASSERT(got < 0);
            NK_ASSERT(errno == EINTR);
            seed = 0;
        }
    }
    return seed;
}

void env_posix_standard_fds(void)
{
    int fd;

    /* open() returns the lowest unused descriptor. */
    do {
        fd = open("/dev/null", O_RDWR);
    } while (fd >= 0 && fd <= STDERR_FILENO);
    if (fd >= 0) {
        (void)close(fd);
    }
}

static bool is_ignored(int signal_number)
{
    struct sigaction action;
    return sigaction(signal_number, NULL, &action) == 0 && action.sa_handler == SIG_IGN;
}

/* Ignored signals are left out of the mask. The kernel discards an ignored signal only if it is not
 * blocked, so blocking it would deliver it to the signalfd. */
enum nk_err env_posix_stop_fd(int *out_fd)
{
    static const int stop_signals[] = {SIGTERM, SIGINT, SIGHUP};
    static const int ignored_signals[] = {SIGPIPE, SIGXFSZ, SIGTTOU};
    sigset_t before;
    sigset_t set;
    if (sigprocmask(SIG_BLOCK, NULL, &before) != 0) {
        return NK_IO;
    }
    (void)sigemptyset(&set);
    for (size_t i = 0; i < NK_COUNT_OF(stop_signals); i++) {
        bool off = is_ignored(stop_signals[i]) ||
                   (stop_signals[i] == SIGHUP && sigismember(&before, SIGHUP));
        if (!off) {
            (void)sigaddset(&set, stop_signals[i]);
        }
    }
    for (size_t i = 0; i < NK_COUNT_OF(ignored_signals); i++) {
        if (signal(ignored_signals[i], SIG_IGN) == SIG_ERR) {
            return NK_IO;
        }
    }
    if (sigprocmask(SIG_BLOCK, &set, NULL) != 0) {
        return NK_IO;
    }
    int fd = signalfd(-1, &set, SFD_CLOEXEC | SFD_NONBLOCK);
    if (fd < 0) {
        return NK_IO;
    }
    *out_fd = fd;
    return NK_OK;
}

/* Kills this process on EOF. Nothing is written to the pipe, so read() blocks until the write end
 * is closed. */
static void *kill_self_on_eof(void *argument)
{
    int fd = (int)(intptr_t)argument;
    char byte;
    ssize_t got;
    do {
        got = read(fd, &byte, sizeof byte);
    } while (got > 0 || (got < 0 && errno == EINTR));
    (void)kill(getpid(), SIGKILL);
    return NULL;
}

void env_posix_exit_on_eof(int fd)
{
    pthread_t thread;
    int failed = pthread_create(&thread, NULL, kill_self_on_eof, (void *)(intptr_t)fd);
    NK_ASSERT(failed == 0);
    (void)pthread_detach(thread);
}

/* Reads up to two numbers from a file, and returns how many were read. */
static int read_numbers(const char *path, uint64_t *out_first, uint64_t *out_second)
{
    FILE *file = fopen(path, "re");
    if (file == NULL) {
        return 0;
    }
    /* The kernel writes these numbers, so they fit in 64 bits. */
    /* NOLINTNEXTLINE(cert-err34-c) */
    int count = fscanf(file, "%" SCNu64 " %" SCNu64, out_first, out_second);
    (void)fclose(file);
    return count;
}

/* Returns the cgroup's CPU quota, rounded up to whole CPUs, or UINT_MAX if there is no quota. A
 * container sees its own cgroup as the root. */
static unsigned cgroup_cpu_quota(void)
{
    uint64_t allowed_us = 0;
    uint64_t period_us = 0;
    uint64_t unused = 0;
    bool limited =
        read_numbers("/sys/fs/cgroup/cpu.max", &allowed_us, &period_us) == 2 ||
        (read_numbers("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", &allowed_us, &unused) == 1 &&
         read_numbers("/sys/fs/cgroup/cpu/cpu.cfs_period_us", &period_us, &unused) == 1);

    /* In cgroup v1, a quota of -1 means unlimited. */
    if (!limited || period_us == 0 || allowed_us > INT_MAX) {
        return UINT_MAX;
    }
    return (unsigned)((allowed_us + period_us - 1) / period_us);
}

unsigned env_posix_cpu_count(void)
{
    cpu_set_t set;
    int count = sched_getaffinity(0, sizeof set, &set) == 0 ? CPU_COUNT(&set) : 0;

    /* The machine has more CPUs than a cpu_set_t can represent. */
    if (count <= 0) {
        count = (int)sysconf(_SC_NPROCESSORS_ONLN);
    }
    unsigned allowed = cgroup_cpu_quota();
    if (count <= 0 || allowed == 0) {
        return 1;
    }
    return (unsigned)count < allowed ? (unsigned)count : allowed;
}

uint64_t env_posix_raise_file_limit(void)
{
    struct rlimit files;
    int failed = getrlimit(RLIMIT_NOFILE, &files);

    /* getrlimit() fails only if its arguments are invalid. */
    NK_ASSERT(failed == 0);
    struct rlimit raised = {files.rlim_max, files.rlim_max};
    return setrlimit(RLIMIT_NOFILE, &raised) == 0 ? raised.rlim_cur : files.rlim_cur;
}

static size_t read_largest_mtu(void)
{
    struct ifaddrs *interfaces;
    if (getifaddrs(&interfaces) != 0) {
        return 0;
    }
    int fd = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    size_t bytes = fd >= 0 ? ETHERMTU : 0;
    for (const struct ifaddrs *at = interfaces; at != NULL && bytes != 0; at = at->ifa_next) {
        if ((at->ifa_flags & (IFF_UP | IFF_LOOPBACK)) == IFF_UP) {
            struct ifreq request = {0};
            (void)snprintf(request.ifr_name, sizeof request.ifr_name, "%s", at->ifa_name);
            bool known = ioctl(fd, SIOCGIFMTU, &request) == 0;
            bytes = known ? nk_max_size(bytes, (size_t)request.ifr_mtu) : 0;
        }
    }
    if (fd >= 0) {
        (void)close(fd);
    }
    freeifaddrs(interfaces);
    return bytes;
}

static _Atomic size_t largest_mtu;

static void refresh_largest_mtu(struct nk_detached_call *)
{
    atomic_store(&largest_mtu, read_largest_mtu());
}

/* The interfaces are read on another thread, because getifaddrs() waits for a kernel lock that is
 * held while any interface on the machine is reconfigured, for example when a container starts. */
size_t env_posix_packet_bytes_max(void)
{
    static struct nk_detached_call call = {.run = refresh_largest_mtu};
    static bool started;
    static uint64_t due_us;
    struct nk_clock clock = env_posix_clock();
    uint64_t now_us = nk_mono_us(&clock);
    if (now_us >= due_us && (!started || nk_detached_finished(&call))) {
        struct nk_detached detached = env_posix_detached();
        atomic_store(&call.finished, 0);
        started = nk_detached_start(&detached, &call) == NK_OK;
        due_us = now_us + MTU_REFRESH_US;
    }
    return atomic_load(&largest_mtu);
}

void env_posix_tune_allocator(struct env_posix_heap *out_heap)
{
    out_heap->start = out_heap->end = (uintptr_t)sbrk(0);
    (void)mallopt(M_TOP_PAD, HEAP_STEP_BYTES);
    (void)mallopt(M_TRIM_THRESHOLD, HEAP_SPARE_BYTES_MAX);
    (void)mallopt(M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
}

void env_posix_unmap_large_blocks(void)
{
    (void)mallopt(M_MMAP_THRESHOLD, LARGE_BLOCK_BYTES);
}

void env_posix_use_one_heap(void)
{
    (void)mallopt(M_ARENA_MAX, 1);
}

void env_posix_use_huge_pages(struct env_posix_heap *heap)
{
    /* With an argument of 0, sbrk() returns a cached value. */
    uintptr_t end = (uintptr_t)sbrk(0);
    if (end > heap->end && end - heap->start >= HUGE_HEAP_BYTES_MIN) {
        uintptr_t page_bytes = (uintptr_t)sysconf(_SC_PAGESIZE);
        uintptr_t start = (heap->start + page_bytes - 1) / page_bytes * page_bytes;

        /* The call fails harmlessly if the kernel does not support huge pages. */
        (void)madvise((void *)start, end - start, MADV_HUGEPAGE);
    }
    heap->end = end;
}

void env_posix_host_name(char out_name[static ENV_POSIX_HOST_NAME_BYTES])
{
    if (gethostname(out_name, ENV_POSIX_HOST_NAME_BYTES) != 0) {
        out_name[0] = '\0';
    }
    out_name[ENV_POSIX_HOST_NAME_BYTES - 1] = '\0';
}

void env_posix_process_init(struct env_posix_process *process)
{
    struct stat_line line;
    process->start_time_us = 0;
    if (read_stat(&line)) {
        process->start_time_us =
            boot_time_us() + line.start_ticks * NK_US_PER_SEC / (uint64_t)sysconf(_SC_CLK_TCK);
    }
}

static bool read_usage(void *ctx, struct nk_process_usage *out_usage)
{
    const struct env_posix_process *process = ctx;
    struct stat_line line;
    struct rlimit files;
    uint64_t open_files;
    if (!read_stat(&line) || !count_open_files(&open_files) ||
        getrlimit(RLIMIT_NOFILE, &files) != 0) {
        return false;
    }
    uint64_t ticks_per_s = (uint64_t)sysconf(_SC_CLK_TCK);
    out_usage->cpu_us = (line.user_ticks + line.system_ticks) * NK_US_PER_SEC / ticks_per_s;
    out_usage->resident_bytes = line.resident_pages * (uint64_t)sysconf(_SC_PAGESIZE);
    out_usage->virtual_bytes = line.virtual_bytes;
    out_usage->start_time_us = process->start_time_us;
    out_usage->open_files = open_files;
    out_usage->open_files_max = files.rlim_cur;
    return true;
}

struct nk_process env_posix_process(struct env_posix_process *process)
{
    return (struct nk_process){read_usage, process};
}

/* Reads fields 14, 15 and 22 to 24 of /proc/self/stat. The second field is the program name in
 * parentheses and may itself contain parentheses, so parsing starts after the last ')'. */
static bool read_stat(struct stat_line *out_line)
{
    char text[1024];
    int fd = open("/proc/self/stat", O_RDONLY | O_CLOEXEC);
    if (fd < 0) {
        return false;
    }
    ssize_t size = read(fd, text, sizeof text - 1);
    (void)close(fd);
    if (size <= 0) {
        return false;
    }
    text[size] = '\0';
    const char *rest = strrchr(text, ')');
    return rest != NULL &&
           /* The kernel writes these numbers, so they fit in 64 bits. */
           /* NOLINTNEXTLINE(cert-err34-c) */
           sscanf(rest + 1,
                  " %*c %*d %*d %*d %*d %*d %*u %*u %*u %*u %*u %" SCNu64 " %" SCNu64
                  " %*d %*d %*d %*d %*d %*d %" SCNu64 " %" SCNu64 " %" SCNu64,
                  &out_line->user_ticks, &out_line->system_ticks, &out_line->start_ticks,
                  &out_line->virtual_bytes, &out_line->resident_pages) == 5;
}

static bool count_open_files(uint64_t *out_count)
{
    DIR *entries = opendir("/proc/self/fd");
    if (entries == NULL) {
        return false;
    }
    uint64_t count = 0;
    for (const struct dirent *entry = readdir(entries); entry != NULL; entry = readdir(entries)) {
        if (entry->d_name[0] != '.') {
            count++;
        }
    }
    (void)closedir(entries);
    NK_ASSERT(count > 0);

    /* Exclude the descriptor that was used to read the directory. */
    *out_count = count - 1;
    return true;
}

/* Returns the time of boot in microseconds since the Unix epoch. */
static uint64_t boot_time_us(void)
{
    struct timespec wall;
    struct timespec since_boot;
    int failed = clock_gettime(CLOCK_REALTIME, &wall);
    NK_ASSERT(failed == 0);
    failed = clock_gettime(CLOCK_BOOTTIME, &since_boot);
    NK_ASSERT(failed == 0);
    return (uint64_t)(wall.tv_sec - since_boot.tv_sec) * NK_US_PER_SEC +
           (uint64_t)((wall.tv_nsec - since_boot.tv_nsec) / 1000);
}
