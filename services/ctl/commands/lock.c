/* Implements "norikvctl lock".
 *
 * The TTL of a write starts when the leader accepts it, which is after the request was sent. The
 * lock is therefore held for at least one TTL from the time of sending, however late the response
 * arrives, and all deadlines are measured from that time. */

#include <poll.h>
#include <stdio.h>
#include <unistd.h>

#include "common/base/backoff.h"
#include "common/base/units.h"
#include "common/env_posix/env_posix.h"

#include "services/ctl/client/clock.h"
#include "services/ctl/guard.h"
#include "services/ctl/kv.h"
#include "services/ctl/client/retry_window.h"

#define TTL_MS_DEFAULT    ((uint64_t)20000)
#define TTL_MS_MIN        ((uint64_t)1000)
#define TTL_MS_MAX        ((uint64_t)24 * 3600 * 1000)

/* The schedule after each write, as percentages of the TTL. The command starts only if the lock is
 * younger than START_PERCENT. The last 10% allow for clock drift and scheduling delays. */
#define RENEW_PERCENT     25
#define START_PERCENT     50
#define TERMINATE_PERCENT 75
#define KILL_PERCENT      90

/* The pause after a failed write. It doubles while the lock is being acquired. Renewals keep the
 * shortest pause, because they must succeed before the lock expires. */
#define PAUSE_MS_MIN      ((uint64_t)100)
#define PAUSE_MS_MAX      ((uint64_t)1000)

/* A waiter reports an outage that has lasted this long. */
#define REPORT_AFTER_US   (10 * NK_US_PER_SEC)

#define TEXT_BYTES_MAX    1024

/* These exit statuses are unlikely to be used by the command. */
#define EXIT_UNAVAILABLE  ((enum ctl_exit)123)
#define EXIT_HELD         ((enum ctl_exit)124)
#define EXIT_LOST         ((enum ctl_exit)125)

static const char help[] =
    "Usage: norikvctl lock [OPTION...] NAME -- COMMAND [ARGUMENT...]\n"
    "\n"
    "Run a command while holding a lock. The lock is the key NAME, which is created with a TTL,\n"
    "renewed while the command runs, and deleted when the command exits. The user needs read and\n"
    "write permission for the key.\n"
    "\n"
    "The waiters at each node acquire the lock in the order of their arrival. Waiting continues\n"
    "while the cluster is unavailable.\n"
    "\n"
    "If the lock cannot be renewed, the command's process group receives SIGTERM and then SIGKILL\n"
    "before the TTL runs out. All descendants are killed when the command or norikvctl\n"
    "exits. Signals such as SIGINT and SIGTERM are forwarded to the process group.\n"
    "\n"
    "The command receives a fencing token in the environment variable " GUARD_TOKEN_VARIABLE ".\n"
    "Tokens have a fixed width, and each holder's token is greater than those of all earlier\n"
    "holders when compared as a string.\n"
    "\n"
    "  --ttl TIME        how long the lock outlives a failed holder, from 1s to 1d; default 20s\n"
    "  --wait TIME       give up if the lock is not acquired within TIME; default: no limit\n"
    "  --no-wait         give up if the lock is held\n"
    "  --value VALUE     the value of the key, which other clients can read; default: HOST:PID\n"
    "  --key-base64      interpret NAME as base64\n" CTL_ADDRESS_HELP
    "  --timeout TIME    how long to retry each request; default 5s\n" CTL_CREDENTIALS_HELP "\n"
    "Exit status: the status of the command, or 128 plus the number of the signal that killed it;\n"
    "123 if the wait ended while the cluster was unavailable; 124 if it ended while the lock was\n"
    "held; 125 if the lock was lost; 126 if the command could not be executed; 127 if it was not\n"
    "found; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl lock locks/migration -- ./migrate.sh\n"
    "  norikvctl lock --no-wait --ttl 1m locks/report -- make report\n"
    "  norikvctl lock --value 10.0.0.5:8080 locks/leader -- ./server\n";

struct lock {
    struct ctl_kv command;
    uint64_t ttl_ms;

    /* The value of the key. It defaults to `holder`, which is "HOST:PID". */
    const char *value;
    char holder[ENV_POSIX_HOST_NAME_BYTES + 16];

    /* The version of the key, or 0.0 if the lock is not held, and the time at which the last
     * successful write was first sent. */
    Norikv__V1__Version version;
    uint64_t written_us;

    /* The time at which a put with an unknown outcome was first sent, or 0 if there is no such
     * put. It is retried with the same idempotency key until its outcome is known or its window
     * ends. */
    uint64_t pending_us;
    struct ctl_retry_window window;

    /* The last error. */
    char error[TEXT_BYTES_MAX];
    struct nk_text reason;
};

static uint64_t percent_of_ttl_us(const struct lock *lock, uint64_t percent)
{
    return lock->ttl_ms * NK_US_PER_MS * percent / 100;
}

/* Returns the time at which `percent` of the TTL has elapsed since the last successful write. */
static uint64_t scheduled_us(const struct lock *lock, uint64_t percent)
{
    return lock->written_us + percent_of_ttl_us(lock, percent);
}

static struct guard_deadlines deadlines_of(const struct lock *lock)
{
    return (struct guard_deadlines){.terminate_us = scheduled_us(lock, TERMINATE_PERCENT),
                                    .kill_us = scheduled_us(lock, KILL_PERCENT)};
}

/* Creates the key. Returns CLIENT_CONDITION if the key exists. */
static enum client_result create_lock(struct lock *lock, uint64_t timeout_ms)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Kv/Put",
        .response = &norikv__v1__put_response__descriptor,
        .writes = true,
    };
    struct ctl_kv *command = &lock->command;
    struct client client = ctl_client(&command->common, &command->arena);

    /* A new write is safe even if the previous write was applied, because both are conditional. */
    if (lock->pending_us == 0 || ctl_now_us() >= lock->window.end_us) {
        ctl_new_idempotency_key(command->idempotency_key);
        lock->pending_us = ctl_now_us();
        lock->window = (struct ctl_retry_window){.duration_ms = lock->ttl_ms + client.timeout_ms};
    }
    Norikv__V1__PutRequest request = NORIKV__V1__PUT_REQUEST__INIT;
    request.key = (ProtobufCBinaryData){command->key.size, command->key.data};
    request.value = (ProtobufCBinaryData){strlen(lock->value), (uint8_t *)(uintptr_t)lock->value};
    request.ttl_ms = lock->ttl_ms;
    request.idempotency_key = command->idempotency_key;
    request.if_match = &lock->version;

    nk_arena_reset(&command->arena);
    client.timeout_ms = nk_min_u64(client.timeout_ms, timeout_ms);
    ProtobufCMessage *message = NULL;
    enum client_result result =
        ctl_retry_window_call(&client, &lock->window, &method, &request.base,
                              &request.retry_until_ms, &message, &lock->reason);
    const Norikv__V1__PutResponse *response = (const Norikv__V1__PutResponse *)message;
    if (result == CLIENT_OK && response->version != NULL) {
        lock->version.term = response->version->term;
        lock->version.index = response->version->index;
        lock->written_us = lock->pending_us;
        lock->pending_us = 0;
    } else if (result == CLIENT_OK) {
        nk_text_add(&lock->reason, "the response has no version");
        result = CLIENT_REJECTED;
    } else if (result == CLIENT_CONDITION) {
        lock->pending_us = 0;
    }
    return result;
}

/* Restarts the TTL. Returns CLIENT_CONDITION, and resets the version, if the key has another
 * version. The request needs no idempotency key, because a repeated or delayed touch can only
 * extend this holder's lock. */
static enum client_result touch_lock(struct lock *lock, uint64_t timeout_ms)
{
    struct ctl_kv *command = &lock->command;
    Norikv__V1__TouchRequest request = NORIKV__V1__TOUCH_REQUEST__INIT;
    request.key = (ProtobufCBinaryData){command->key.size, command->key.data};
    request.ttl_ms = lock->ttl_ms;
    request.if_match = &lock->version;
    nk_arena_reset(&command->arena);
    struct client client = ctl_client(&command->common, &command->arena);
    client.timeout_ms = nk_min_u64(client.timeout_ms, timeout_ms);
    uint64_t sent_us = ctl_now_us();
    ProtobufCMessage *response = NULL;
    enum client_result result =
        client_call(&client, &ctl_kv_touch_method, &request.base, &response, &lock->reason);
    if (result == CLIENT_OK) {
        lock->written_us = sent_us;
    } else if (result == CLIENT_CONDITION) {
        norikv__v1__version__init(&lock->version);
    }
    return result;
}

/* Deletes the key, and retries until the timeout or the lease ends. Returns CLIENT_CONDITION if
 * the key no longer belongs to this holder. */
static enum client_result release_lock(struct lock *lock)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Kv/Delete",
        .response = &norikv__v1__delete_response__descriptor,
        .writes = true,
    };
    struct ctl_kv *command = &lock->command;
    ctl_new_idempotency_key(command->idempotency_key);
    Norikv__V1__DeleteRequest request = NORIKV__V1__DELETE_REQUEST__INIT;
    request.key = (ProtobufCBinaryData){command->key.size, command->key.data};
    request.idempotency_key = command->idempotency_key;
    request.if_match = &lock->version;
    struct client client = ctl_client(&command->common, &command->arena);
    client.timeout_ms =
        nk_min_u64(client.timeout_ms, ctl_remaining_ms(scheduled_us(lock, KILL_PERCENT)));
    ProtobufCMessage *response = NULL;
    struct ctl_retry_window window = {.duration_ms = client.timeout_ms};
    return ctl_retry_window_call(&client, &window, &method, &request.base, &request.retry_until_ms,
                                 &response, &lock->reason);
}

/* ---- Acquiring ---- */

/* Prints the last error once `*report_us` has passed, so that a wrong address or a full disk does
 * not go unnoticed, and then sets that time to UINT64_MAX. */
static void report_outage(const struct lock *lock, uint64_t *report_us)
{
    if (ctl_now_us() >= *report_us) {
        (void)fprintf(stderr, CTL_PROGRAM " lock: %s; retrying\n", lock->error);
        *report_us = UINT64_MAX;
    }
}

/* Writes the key until the outcome is known or `deadline_us` passes, but at least once. A write
 * in progress is abandoned at `limit_us`. A lock whose response arrived late is renewed, so that
 * the command starts with enough time. */
static enum client_result try_to_acquire(struct lock *lock, uint64_t deadline_us, uint64_t limit_us)
{
    uint64_t report_us = ctl_now_us() + REPORT_AFTER_US;
    for (uint64_t attempt = 0;; attempt++) {
        uint64_t timeout_ms = ctl_remaining_ms(limit_us);
        enum client_result result =
            lock->version.index == 0 ? create_lock(lock, timeout_ms) : touch_lock(lock, timeout_ms);
        bool is_fresh = result == CLIENT_OK && ctl_now_us() < scheduled_us(lock, START_PERCENT);
        if (is_fresh || result == CLIENT_CONDITION || result == CLIENT_REJECTED) {
            return result;
        }
        if (result == CLIENT_OK) {
            nk_text_add(&lock->reason, "a write took more than half of the TTL; increase --ttl");
        }
        uint64_t pause_ms =
            result == CLIENT_OK ? 0 : nk_backoff(PAUSE_MS_MIN, PAUSE_MS_MAX, attempt);
        (void)poll(NULL, 0, (int)nk_min_u64(pause_ms, ctl_remaining_ms(deadline_us)));
        if (ctl_now_us() >= deadline_us) {
            return CLIENT_UNAVAILABLE;
        }
        report_outage(lock, &report_us);
    }
}

/* Waits in the gateway's queue, and writes the key on each turn. If `deadline_us` passes, returns
 * CLIENT_CONDITION if the latest event showed that the lock is held, and otherwise
 * CLIENT_UNAVAILABLE. */
static enum client_result wait_in_queue(struct lock *lock, uint64_t deadline_us)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Kv/WaitForLock",
        .response = &norikv__v1__wait_for_lock_response__descriptor,
    };
    struct ctl_kv *command = &lock->command;
    Norikv__V1__WaitForLockRequest request = NORIKV__V1__WAIT_FOR_LOCK_REQUEST__INIT;
    request.key = (ProtobufCBinaryData){command->key.size, command->key.data};
    request.heartbeat_interval_ms = CLIENT_HEARTBEAT_MS;
    struct client client = ctl_client(&command->common, &command->arena);
    client.connect_ms = UINT64_MAX;
    struct client_stream *stream = client_stream_open(&client, &method, &request.base);
    enum client_result result = CLIENT_UNAVAILABLE;
    bool announces_wait = isatty(STDERR_FILENO) != 0;
    uint64_t report_us = ctl_now_us() + REPORT_AFTER_US;
    while (result == CLIENT_UNAVAILABLE || result == CLIENT_CONDITION) {
        nk_arena_reset(&command->arena);
        ProtobufCMessage *message = NULL;
        enum client_stream_result event =
            client_stream_receive(stream, deadline_us, &message, &lock->reason);
        if (event == CLIENT_STREAM_DEADLINE) {
            break;
        }
        if (event != CLIENT_STREAM_MESSAGE) {
            result = event == CLIENT_STREAM_FAILED ? CLIENT_REJECTED : CLIENT_UNAVAILABLE;
            if (result == CLIENT_UNAVAILABLE) {
                report_outage(lock, &report_us);
            }
            continue;
        }
        Norikv__V1__WaitForLockResponse__State state =
            ((const Norikv__V1__WaitForLockResponse *)message)->state;
        if (state == NORIKV__V1__WAIT_FOR_LOCK_RESPONSE__STATE__UNKNOWN) {
            result = CLIENT_UNAVAILABLE;
            continue;
        }
        client_stream_reset_backoff(stream);
        nk_text_init(&lock->reason, lock->error, sizeof lock->error);
        result = state == NORIKV__V1__WAIT_FOR_LOCK_RESPONSE__STATE__TURN
                     ? try_to_acquire(lock, deadline_us, UINT64_MAX)
                     : CLIENT_CONDITION;
        if (result == CLIENT_UNAVAILABLE) {
            /* The deadline has passed. The heartbeats that arrived during the turn have the state
             * QUEUED, although nobody holds the lock. */
            break;
        }
        report_us = ctl_now_us() + REPORT_AFTER_US;
        if (result == CLIENT_CONDITION && announces_wait) {
            (void)fputs(CTL_PROGRAM " lock: waiting for the lock, because its key exists\n",
                        stderr);
            announces_wait = false;
        }
    }
    client_stream_close(&stream);
    return result;
}

static enum ctl_exit acquire_lock(struct lock *lock, uint64_t deadline_us)
{
    /* A short wait must not fail on a free lock only because the first node is slow or silent, so
     * the write is tried directly until the timeout of one request has passed. */
    uint64_t timeout_ms =
        nk_min_u64(ctl_client(&lock->command.common, NULL).timeout_ms, UINT32_MAX);
    uint64_t grace_us = ctl_now_us() + timeout_ms * NK_US_PER_MS;
    bool waits = ctl_now_us() < deadline_us;
    enum client_result result = waits ? wait_in_queue(lock, deadline_us) : CLIENT_UNAVAILABLE;
    if (result == CLIENT_UNAVAILABLE && (!waits || ctl_now_us() < grace_us)) {
        result = try_to_acquire(lock, grace_us, grace_us);
    }
    if (result == CLIENT_CONDITION) {
        (void)ctl_fail("lock", "the lock is held by another process, or an ordinary key has the "
                               "same name");
        return EXIT_HELD;
    }
    if (result == CLIENT_UNAVAILABLE) {
        (void)fprintf(stderr, CTL_PROGRAM " lock: the cluster is unavailable: %s\n",
                      lock->reason.size > 0 ? lock->error
                                            : "the node could not read the lock in time");
        return EXIT_UNAVAILABLE;
    }
    return result == CLIENT_OK ? CTL_OK : ctl_fail("lock", lock->error);
}

/* ---- Holding ---- */

/* Renews the lock once, and returns the time of the next renewal, or UINT64_MAX if the lock is
 * lost. The guard then terminates the command. */
static uint64_t renew_lock(struct lock *lock, struct guard *guard)
{
    struct guard_deadlines deadlines = deadlines_of(lock);
    if (ctl_now_us() >= deadlines.terminate_us) {
        return UINT64_MAX;
    }
    enum client_result result = touch_lock(lock, ctl_remaining_ms(deadlines.terminate_us));
    if (result == CLIENT_OK) {
        deadlines = deadlines_of(lock);
        guard_set_deadlines(guard, &deadlines);
        return scheduled_us(lock, RENEW_PERCENT);
    }
    if (result != CLIENT_CONDITION) {
        return ctl_now_us() + PAUSE_MS_MIN * NK_US_PER_MS;
    }
    nk_text_init(&lock->reason, lock->error, sizeof lock->error);
    nk_text_add(&lock->reason, "another client deleted or overwrote the key");
    deadlines.terminate_us = ctl_now_us();
    deadlines.kill_us = nk_min_u64(deadlines.kill_us,
                                   deadlines.terminate_us +
                                       percent_of_ttl_us(lock, KILL_PERCENT - TERMINATE_PERCENT));
    guard_set_deadlines(guard, &deadlines);
    return UINT64_MAX;
}

static enum ctl_exit run_under_lock(struct lock *lock, struct guard *guard)
{
    char token[GUARD_TOKEN_SIZE];
    (void)snprintf(token, sizeof token, "%020" PRIu64 ".%020" PRIu64, lock->version.term,
                   lock->version.index);
    const struct guard_deadlines deadlines = deadlines_of(lock);
    guard_start(guard, token, &deadlines);
    uint64_t renewal_us = scheduled_us(lock, RENEW_PERCENT);
    int status = 0;
    enum guard_result result;
    while ((result = guard_wait(guard, renewal_us, &status)) == GUARD_RUNNING) {
        renewal_us = renew_lock(lock, guard);
    }
    if (result == GUARD_DIED) {
        return ctl_fail("lock", "the guard process died, so the command was killed");
    }
    if (result == GUARD_EXPIRED) {
        (void)fprintf(stderr, CTL_PROGRAM " lock: lost the lock and terminated the command: %s\n",
                      lock->reason.size > 0 ? lock->error : "the renewal was too late");
        return EXIT_LOST;
    }
    enum client_result released = lock->version.index != 0 ? release_lock(lock) : CLIENT_CONDITION;

    /* Once the TTL may have run out, a mismatch does not indicate a loss, because the key may have
     * expired after the command exited. */
    if (released == CLIENT_CONDITION && ctl_now_us() < scheduled_us(lock, KILL_PERCENT)) {
        (void)fprintf(stderr,
                      CTL_PROGRAM " lock: lost the lock: another client deleted or overwrote the "
                                  "key; the command exited with status %d\n",
                      status);
        return EXIT_LOST;
    }
    if (released != CLIENT_OK) {
        (void)fprintf(stderr,
                      CTL_PROGRAM
                      " lock: failed to release the lock, which expires after its TTL: %s\n",
                      lock->error);
    }
    return (enum ctl_exit)status;
}

static enum ctl_exit lock_and_run(struct lock *lock, uint64_t deadline_us, char *const *command)
{
    char host[ENV_POSIX_HOST_NAME_BYTES];
    env_posix_host_name(host);
    (void)snprintf(lock->holder, sizeof lock->holder, "%s:%d", host, (int)getpid());
    lock->value = lock->value != NULL ? lock->value : lock->holder;
    nk_text_init(&lock->reason, lock->error, sizeof lock->error);
    struct guard *guard = guard_open(command, &lock->reason);
    if (guard == NULL) {
        return ctl_fail("lock", lock->error);
    }
    enum ctl_exit code = acquire_lock(lock, deadline_us);
    if (code == CTL_OK) {
        code = run_under_lock(lock, guard);
    }
    guard_close(&guard);
    return code;
}

enum ctl_exit ctl_lock(int argc, char **argv)
{
    struct lock lock = {.ttl_ms = TTL_MS_DEFAULT, .version = NORIKV__V1__VERSION__INIT};
    uint64_t wait_ms = 0;
    bool no_wait = false;
    const struct ctl_option options[] = {
        {"--ttl", CTL_OPTION_DURATION, &lock.ttl_ms},
        {"--wait", CTL_OPTION_DURATION, &wait_ms},
        {"--no-wait", CTL_OPTION_FLAG, &no_wait},
        {"--value", CTL_OPTION_TEXT, &lock.value},
        KV_OPTIONS(&lock.command),
    };
    int separator = 0;
    while (separator < argc && strcmp(argv[separator], "--") != 0) {
        separator++;
    }

    /* Extra arguments are accepted here so that a forgotten "--" gets a specific message. */
    enum ctl_exit code;
    if (!ctl_kv_begin(&lock.command, "lock", help, options, NK_COUNT_OF(options), separator, argv,
                      separator, &code)) {
        ctl_kv_end(&lock.command);
        return code;
    }
    if (separator + 1 >= argc || lock.command.value != NULL) {
        code = ctl_fail("lock", "expected NAME -- COMMAND; see --help");
    } else if (lock.ttl_ms < TTL_MS_MIN || lock.ttl_ms > TTL_MS_MAX) {
        code = ctl_fail("lock", "--ttl must be between 1s and 1d");
    } else if (no_wait && wait_ms != 0) {
        code = ctl_fail("lock", "--wait and --no-wait cannot be combined");
    } else {
        bool is_bounded = no_wait || (wait_ms != 0 && wait_ms < INT64_MAX / NK_US_PER_MS);
        code = lock_and_run(&lock, is_bounded ? ctl_now_us() + wait_ms * NK_US_PER_MS : UINT64_MAX,
                            argv + separator + 1);
    }
    ctl_kv_end(&lock.command);
    return code;
}
