#include "services/program/program.h"

#include <stdio.h>
#include <unistd.h>

#include "common/accounts/accounts.h"
#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/limits.h"
#include "common/bridge/bridge.h"
#include "common/env_posix/env_posix.h"
#include "common/env_zmq/env_zmq.h"
#include "common/meta_lmdb/meta_lmdb.h"
#include "common/http/http.h"
#include "common/service/version.h"

/* Opens, runs and closes a role. Closing a component that was never opened does nothing, so a
 * failed startup uses the same cleanup path as a graceful shutdown. */

#define TEXT_BYTES_MAX        1024
#define ADDRESS_BYTES         (NK_ADDRESS_BYTES_MAX + 1)

/* The shutdown timeout. It is longer than the role's own timeout for draining requests. */
#define STOP_TIMEOUT_MS       10000
#define FINISH_TIMEOUT_MS     1000
#define WORKER_READ_MAX       4

/* The lowest acceptable limit on open files. A role opens 25 to 35 descriptors at startup. */
#define FILES_MIN             64

/* A client connection has a TCP socket and a socket pair. */
#define FILES_PER_CONNECTION  3

/* The clients of a gateway may use three fifths of its descriptors. The other roles serve only
 * monitoring systems, which get a small budget and at most a quarter of the descriptors. The rest
 * ensures that clients cannot prevent a process from opening files or connecting to peers. */
#define CLIENT_FILES_DIVISOR  5
#define MONITOR_FILES_DIVISOR (4 * FILES_PER_CONNECTION)
#define MONITORS_MAX          64
#define MONITOR_BYTES         ((size_t)(32 * NK_MIB))

/* Responds with 503 on the role's HTTP routes until the role is initialized. The port has to be
 * bound first, because the role advertises its address. */
struct gate {
    /* Immutable once `open` is set. */
    struct nk_http_handler inner;
    _Atomic bool open;
};

struct process {
    const struct program *program;
    struct program_base base;
    size_t connections_max;
    struct env_posix_worker *worker;
    struct env_posix_heap heap;
    struct env_posix_trimmer trimmer;
    struct nk_meta_lmdb *meta;
    struct env_posix_process usage;
    struct nk_process usage_source;
    struct nk_env env;
    struct nk_registry *metrics;
    struct nk_gauge memory_limit;
    struct nk_health *health;
    struct nk_audit *audit;
    struct nk_service_context context;
    struct program_credentials credentials;
    struct nk_tls *tls;
    struct env_zmq *zmq;
    struct env_posix_udp *udp;
    struct nk_seal *seal;
    char host_name[ENV_POSIX_HOST_NAME_BYTES];

    /* The bound gRPC address, or "" if the role has no frontend. */
    char rpc_bound[PROGRAM_ADDRESS_BYTES];

    /* The addresses that are advertised to clients and other processes. */
    char rpc_advertised[ADDRESS_BYTES];
    char http_advertised[ADDRESS_BYTES];
    void *frontend;

    /* `poll` is NULL unless the event loop runs the frontend. */
    struct nk_loop_frontend polled_frontend;
    struct gate gate;
    struct http_server *http;
    struct nk_bridge_switch servers;

    /* The body of /settings. */
    struct nk_buf settings_page;
    void *role;

    /* Whether the run file has been written. */
    bool run_file;

    /* Whether the last attempt to restore run/ failed. This suppresses repeated log messages. */
    bool run_dir_failed;

    /* Whether a worker job failed to finish during shutdown. */
    bool stuck;
};

static enum nk_err open_all(struct process *process, struct nk_text *reason);
static enum nk_err run_salvage(struct process *process, struct nk_text *reason);
static enum nk_err open_workers(struct process *process, struct nk_text *reason);
static enum nk_err open_meta(struct process *process, struct nk_text *reason);
static enum nk_err open_security(struct process *process, struct nk_text *reason);
static enum nk_err open_addresses(struct process *process, struct nk_text *reason);
static enum nk_err init_role(struct process *process, struct nk_text *reason);
static enum nk_err open_udp(struct process *process, struct nk_text *reason);
static enum nk_err open_bus(struct process *process, struct nk_text *reason);
static void open_observability(struct process *process);
static enum nk_err open_ports(struct process *process, struct nk_text *reason);
static enum nk_err write_run_file(struct process *process, struct nk_text *reason);
static void close_all(struct process *process);
static enum nk_err run_event_loop(struct process *process, struct nk_text *reason);
static void each_second(void *ctx);
static void leaving(void *ctx);
static void stopping(void *ctx);
static void each_iteration(void *ctx, uint64_t now_us);

/* Exits the process immediately if a call on a detached thread is still hung. Such a call still
 * references the role and its environment, so they cannot be closed safely. The exit status is
 * unaffected, because the role has already stopped. */
static void exit_if_calls_hang(const struct process *process, enum nk_err err)
{
    size_t count = env_posix_detached_drain(FINISH_TIMEOUT_MS);
    if (count == 0) {
        return;
    }
    nk_log_warn(&process->env.log, process->base.role,
                "exiting with blocking calls still in progress", NK_LOG_NUMBER("calls", count));
    if (process->run_file) {
        program_run_file_remove(&process->env.fs, process->base.role);
    }
    _exit(program_exit_code(err));
}

int program_main(const struct program *program, int argc, char **argv)
{
    struct process process = {
        .program = program,
        .base = {.name = program->name, .role = program->role->name},
    };
    bool done = false;
    enum nk_err err = program_settings(&process.base, argc, argv, &done);
    if (err != NK_OK || done) {
        program_close(&process.base);
        return program_exit_code(err);
    }
    nk_bridge_switch_init(&process.servers);
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    const char *stage = process.base.salvage ? "cannot salvage" : "cannot start";
    err = process.base.salvage ? run_salvage(&process, &reason) : open_all(&process, &reason);
    if (err == NK_OK && !process.base.salvage) {
        if (!process.base.config->server.supervised) {
            program_log_memory_budget(&process.base);
        }
        stage = "exiting after a fatal error";
        err = run_event_loop(&process, &reason);
    }
    if (err != NK_OK) {
        program_report_error(&process.base, stage, line, err);
    }
    if (process.stuck) {
        /* A worker is blocked on the disk. Closing would wait for it and might block on the disk
         * too. The exit status is unaffected, because a role reports that it has stopped only when
         * its remaining jobs can be abandoned. */
        nk_log_warn(&process.env.log, program->role->name,
                    "disk is slow or unresponsive; exiting without closing files",
                    NK_LOG_NUMBER("timeout_ms", FINISH_TIMEOUT_MS));
        _exit(program_exit_code(err));
    }
    exit_if_calls_hang(&process, err);
    close_all(&process);
    return program_exit_code(err);
}

/* ---- Opening ---- */

static enum nk_err open_all(struct process *process, struct nk_text *reason)
{
    const struct program *program = process->program;
    enum nk_err err = program_open(&process->base, reason);
    if (err == NK_OK) {
        err = open_workers(process, reason);
    }
    if (err == NK_OK) {
        err = open_meta(process, reason);
    }
    if (err == NK_OK) {
        err = program_check_listeners(process->base.config, &process->env.meta, reason);
    }
    if (err == NK_OK && program->open_env != NULL) {
        err = program->open_env(process->base.config, &process->env, reason);
    }
    if (err == NK_OK) {
        open_observability(process);
        err = open_security(process, reason);
    }
    if (err == NK_OK) {
        err = open_addresses(process, reason);
    }
    if (err == NK_OK) {
        err = init_role(process, reason);
    }
    if (err != NK_OK) {
        return err;
    }
    if (program->http_handler != NULL) {
        process->gate.inner = program->http_handler(process->frontend, process->role);
        atomic_store(&process->gate.open, true);
    }
    if (program->frontend != NULL) {
        int fd = program->frontend->serve(process->frontend, process->role);
        if (fd >= 0) {
            process->polled_frontend =
                (struct nk_loop_frontend){program->frontend->poll, process->frontend, fd};
        }
    }
    return write_run_file(process, reason);
}

/* Takes the role's locks, but opens no port. */
static enum nk_err run_salvage(struct process *process, struct nk_text *reason)
{
    if (process->program->salvage == NULL) {
        nk_text_add(reason, "only norikv-server and norikv-shardhost support --salvage");
        return NK_INVALID;
    }
    enum nk_err err = program_open(&process->base, reason);
    if (err == NK_OK) {
        err = open_workers(process, reason);
    }
    process->context =
        (struct nk_service_context){.env = &process->env, .config = process->base.config};
    if (err == NK_OK) {
        err = program_credentials_read(&process->credentials, false, &process->context, reason);
    }
    if (err == NK_OK) {
        err = open_meta(process, reason);
    }
    struct nk_buf report = {0};
    if (err == NK_OK) {
        err = process->program->salvage(&process->context, &report, reason);
    }
    if (report.size > 0) {
        (void)fwrite(report.data, 1, report.size, stdout);
        (void)fflush(stdout);
    }
    nk_buf_deinit(&report);
    return err;
}

/* Initializes the role. After an I/O error, adds the failed operation and file name to the role's
 * error message. */
static enum nk_err init_role(struct process *process, struct nk_text *reason)
{
    enum nk_err err = process->program->role->init(&process->context, &process->role, reason);
    if (err == NK_IO || nk_err_is_shortage(err)) {
        char line[TEXT_BYTES_MAX];
        struct nk_text fault;
        nk_text_init(&fault, line, sizeof line);
        env_posix_fs_last_fault(process->base.fs, &fault);
        nk_text_printf(reason, "%s%s", fault.size > 0 ? ": " : "", line);
    }
    return err;
}

static enum nk_err open_workers(struct process *process, struct nk_text *reason)
{
    const struct nk_config *config = process->base.config;
    uint64_t file_max = env_posix_raise_file_limit();
    if (file_max < FILES_MIN) {
        nk_text_printf(
            reason, "the open file limit (ulimit -n) is %" PRIu64 "; it must be at least %" PRIu64,
            file_max, (uint64_t)FILES_MIN);
        return NK_INVALID;
    }
    process->connections_max = process->program->frontend != NULL
                                   ? file_max / CLIENT_FILES_DIVISOR
                                   : nk_min_u64(file_max / MONITOR_FILES_DIVISOR, MONITORS_MAX);
    process->env.open_files_max = file_max - process->connections_max * FILES_PER_CONNECTION;
    process->env.packet_bytes_max = env_posix_packet_bytes_max;
    process->env.log = process->base.log;
    process->env.clock = env_posix_clock();
    process->env.detached = env_posix_detached();
    process->env.random_seed = env_posix_random_seed();
    process->env.fs = env_posix_fs(process->base.fs);
    unsigned core_count = env_posix_cpu_count();
    uint32_t jobs = config->lsm.max_background_jobs;
    struct env_posix_worker_options workers = {
        .read_threads = 1,
        .background_threads = (unsigned)nk_max_u64(process->program->background_threads, 1),
    };
    if (process->program->scales_workers) {
        env_posix_tune_allocator(&process->heap);
        workers.read_threads = core_count < WORKER_READ_MAX ? core_count : WORKER_READ_MAX;
        workers.background_threads =
            jobs > 0 ? jobs : nk_config_default_background_jobs(core_count);
    }
    enum nk_err err = env_posix_worker_open(&workers, &process->worker, reason);
    if (err == NK_OK) {
        process->env.worker = env_posix_worker(process->worker);
    }
    return err;
}

/* Moves a corrupt metadata file aside, provided that the cluster can rebuild its contents or
 * replace this store, or that the store is being salvaged. Returns whether the file was renamed. */
static bool quarantine_meta(const struct process *process, const char *reason)
{
    char file[64];
    char renamed[64];
    const char *role = process->base.role;
    struct nk_fs fs = env_posix_fs(process->base.fs);
    (void)snprintf(file, sizeof file, "meta/%s/data.mdb", role);
    (void)snprintf(renamed, sizeof renamed, "meta/%s/corrupt.mdb", role);
    const struct program *program = process->program;
    if ((program->meta_is_replaceable != NULL && !process->base.salvage &&
         !program->meta_is_replaceable(&fs)) ||
        nk_fs_rename(&fs, file, renamed) != NK_OK) {
        return false;
    }
    nk_log_error(&process->env.log, role,
                 "renamed corrupt metadata file; starting with empty metadata",
                 NK_LOG_TEXT("reason", reason), NK_LOG_TEXT("file", renamed));
    return true;
}

/* Opens the metadata store. Its directory was created when the data directory was locked. */
static enum nk_err open_meta(struct process *process, struct nk_text *reason)
{
    char path[NK_PATH_BYTES_MAX];
    int size = snprintf(path, sizeof path, "%s/meta/%s", process->base.config->data_dir,
                        process->base.role);
    if (size < 0 || (size_t)size >= sizeof path) {
        nk_text_add(reason, "data_dir is too long");
        return NK_INVALID;
    }
    char line[TEXT_BYTES_MAX];
    struct nk_text first;
    nk_text_init(&first, line, sizeof line);
    enum nk_err err = nk_meta_lmdb_open(path, &process->meta, &first);
    if (err == NK_CORRUPT && quarantine_meta(process, line)) {
        err = nk_meta_lmdb_open(path, &process->meta, reason);
    } else if (err == NK_CORRUPT) {
        nk_text_printf(reason, "%s; the file was not modified%s", line,
                       process->program->salvage != NULL ? "; " NK_SALVAGE_ADVICE : "");

        /* Report a configuration error, because a restart would fail in the same way. */
        err = NK_INVALID;
    } else {
        nk_text_add(reason, line);
    }
    if (err == NK_OK) {
        process->env.meta = nk_meta_lmdb_interface(process->meta);
    }
    return err;
}

static enum nk_err open_security(struct process *process, struct nk_text *reason)
{
    bool has_clients = process->program->frontend != NULL;
    enum nk_err err =
        program_credentials_read(&process->credentials, has_clients, &process->context, reason);
    if (err != NK_OK || !has_clients || process->base.config->tls.cert_file[0] == '\0') {
        return err;
    }
    const struct nk_tls_options options = {
        .config = process->base.config,
        .read_file = env_posix_read_file,
        .clock = process->env.clock,
        .log = process->env.log,
        .metrics = process->metrics,
    };
    return nk_tls_open(&options, &process->tls, reason);
}

static bool is_exposed(const char *address)
{
    char line[1];
    struct nk_text ignored;
    nk_text_init(&ignored, line, sizeof line);
    struct env_posix_hosts hosts;
    return env_posix_hosts(address, &hosts, &ignored) != NK_OK ||
           !env_posix_hosts_are_loopback(&hosts);
}

/* Warns about listeners that are exposed without security. Under norikv-server, only the gateway
 * logs these warnings, so that each warning appears once per node. */
static void report_insecure_listeners(struct process *process)
{
    const struct nk_config *config = process->base.config;
    bool has_clients = process->program->frontend != NULL;
    bool rpc_exposed = !process->context.loopback_only;
    if (has_clients || !config->server.supervised) {
        nk_audit_set_insecure(process->audit, NK_PROTECTION_BUS,
                              rpc_exposed && process->context.secret == NULL);
        if (config->server.rpc_confined || config->server.http_confined) {
            nk_log_info(
                &process->base.log, process->base.role,
                "authentication is not required, so addresses that are not set default to loopback",
                NK_LOG_TEXT("rpc_addr", config->rpc_addr),
                NK_LOG_TEXT("http_addr", config->http_addr));
        }
    }
    if (has_clients) {
        process->context.exposed = rpc_exposed || is_exposed(config->http_addr);
        nk_audit_set_insecure(process->audit, NK_PROTECTION_TLS,
                              process->context.exposed && process->tls == NULL);
    }
}

/* Binds all addresses. An address that is already in use is not reported as a configuration error,
 * because it may have become available by the time the process is restarted. */
static enum nk_err open_addresses(struct process *process, struct nk_text *reason)
{
    env_posix_host_name(process->host_name);
    enum nk_err err = open_bus(process, reason);
    const struct nk_config *config = process->base.config;
    bool queries_seeds = !config->server.supervised && config->cluster.seed_nodes.count > 0;
    if (err == NK_OK && (process->program->receives_datagrams || queries_seeds)) {
        err = open_udp(process, reason);
    }
    if (err == NK_OK) {
        err = open_ports(process, reason);
    }
    if (err == NK_OK) {
        process->context.loopback_only = !is_exposed(config->rpc_addr);
        report_insecure_listeners(process);
    }
    return err == NK_CONFLICT ? NK_UNAVAILABLE : err;
}

static void audit_rejected_packet(void *audit, const struct nk_endpoint *from, const char *reason)
{
    nk_audit(audit, &(struct nk_audit_event){.check = NK_AUDIT_GOSSIP,
                                             .address = *from,
                                             .action = "gossip packet",
                                             .reason = reason});
}

/* Replaces the port of a valid host:port address with 0. */
static void with_any_port(const char *address, char out_address[static ADDRESS_BYTES])
{
    int host_size = (int)(strrchr(address, ':') - address);
    (void)snprintf(out_address, ADDRESS_BYTES, "%.*s:0", host_size, address);
}

/* Opens the UDP socket. Gossip uses the same port number as gRPC, so that one seed list works for
 * both clients and nodes. Other standalone roles use an ephemeral port to locate a gossip process
 * through the seeds. */
static enum nk_err open_udp(struct process *process, struct nk_text *reason)
{
    char address[ADDRESS_BYTES];
    const char *bound = process->base.config->rpc_addr;
    with_any_port(bound, address);
    enum nk_err err = env_posix_udp_open(process->program->receives_datagrams ? bound : address,
                                         &process->udp, reason);
    if (err != NK_OK) {
        nk_text_add(reason, " (rpc_addr, UDP)");
        return err;
    }
    process->env.udp = env_posix_udp(process->udp);
    if (process->context.secret != NULL) {
        const struct nk_seal_options options = {process->context.secret, process->env.udp,
                                                audit_rejected_packet, process->audit};
        nk_seal_open(&options, &process->seal);
        process->env.udp = nk_seal_udp(process->seal);
    }
    return NK_OK;
}

/* ---- The bus ----
 *
 * A process reuses its previous bus port if it is free, so that peers can reconnect without waiting
 * for gossip. */

static uint16_t last_bus_port(const struct process *process)
{
    const struct nk_meta *meta = &process->env.meta;
    struct nk_buf value = {0};
    uint16_t port = 0;
    if (process->program->has_bus &&
        meta->ops->get(meta->ctx, nk_bytes_of_string("bus-port"), &value) == NK_OK &&
        value.size == 2) {
        port = nk_get_u16(value.data);
    }
    nk_buf_deinit(&value);
    return port;
}

static enum nk_err open_zmq(struct process *process, struct env_zmq_options *options,
                            struct nk_text *reason)
{
    uint16_t last = last_bus_port(process);
    if (options->node_port == 0 && last != 0) {
        char line[TEXT_BYTES_MAX];
        struct nk_text ignored;
        nk_text_init(&ignored, line, sizeof line);
        options->node_port = last;
        if (env_zmq_open(options, &process->zmq, &ignored) == NK_OK) {
            return NK_OK;
        }

        /* The previous port is in use, so pick any free port. */
        options->node_port = 0;
    }
    return env_zmq_open(options, &process->zmq, reason);
}

static void save_bus_port(struct process *process)
{
    const struct nk_meta *meta = &process->env.meta;
    uint16_t port = process->env.net.ops->bus_port(process->env.net.ctx);
    if (port != 0 && port != last_bus_port(process)) {
        uint8_t value[2];
        nk_put_u16(value, port);
        /* A failure is harmless because peers also learn the port through gossip. */
        (void)meta->ops->put(meta->ctx, nk_bytes_of_string("bus-port"),
                             nk_bytes_of(value, sizeof value));
    }
}

static enum nk_err open_bus(struct process *process, struct nk_text *reason)
{
    const struct nk_config *config = process->base.config;
    char bus[ADDRESS_BYTES];
    char publish[ADDRESS_BYTES];
    struct nk_text bus_text;
    struct nk_text publish_text;
    nk_text_init(&bus_text, bus, sizeof bus);
    nk_text_init(&publish_text, publish, sizeof publish);
    nk_service_bus_address(process->base.role, &bus_text);
    nk_service_bus_address(process->base.role, &publish_text);
    nk_text_add(&publish_text, ".out");
    struct env_posix_hosts hosts = {.count = 0};
    if (process->program->has_bus) {
        enum nk_err err = env_posix_hosts(config->rpc_addr, &hosts, reason);
        if (err != NK_OK) {
            return err;
        }
    }
    struct env_zmq_options options = {
        .bus_bind = process->program->has_bus ? bus : NULL,
        .publish_bind = process->program->publishes ? publish : NULL,
        .ipc_directory_fd = env_posix_fs_root(process->base.fs),
        .node_host_count = hosts.count,
        .node_port =
            (uint16_t)(config->bus.port > 0 ? config->bus.port + process->program->bus_port_offset
                                            : 0),
        .secret = process->context.secret,
        .audit = process->audit,
    };
    for (size_t i = 0; i < hosts.count; i++) {
        options.node_hosts[i] = hosts.names[i];
    }
    enum nk_err err = open_zmq(process, &options, reason);
    if (err != NK_OK) {
        return err;
    }
    process->env.net = env_zmq_net(process->zmq);
    save_bus_port(process);
    env_zmq_register(process->zmq, process->metrics);
    return NK_OK;
}

/* The memory for the clients of a gateway includes the three margins of the budget. */
static struct nk_budget *new_budget(const struct process *process)
{
    size_t margin_bytes =
        process->base.config->memory.client_bytes / (NK_BUDGET_MARGIN_DIVISOR + 3);
    size_t bytes = process->program->frontend != NULL ? margin_bytes * NK_BUDGET_MARGIN_DIVISOR
                                                      : MONITOR_BYTES;
    return nk_budget_new(bytes, process->connections_max, process->audit);
}

/* Creates the metrics registry, the audit log, the health state and the role's context. */
static void open_observability(struct process *process)
{
    const struct nk_config *config = process->base.config;
    const char *role = process->base.role;
    nk_registry_open(&process->metrics);
    env_posix_process_init(&process->usage);
    process->usage_source = env_posix_process(&process->usage);
    nk_registry_add_build_info(process->metrics, nk_version_text(), role);
    nk_registry_add_process(process->metrics, &process->usage_source);
    nk_gauge_set(&process->memory_limit, (int64_t)config->memory.limit_bytes);
    nk_registry_gauge(process->metrics, "norikv_memory_limit_bytes",
                      "Effective value of memory.limit_bytes. Under norikv-server, the processes "
                      "of a node share this limit.",
                      &process->memory_limit);
    nk_audit_open(&process->env.log, process->metrics, &process->audit);
    nk_health_open(&process->env.clock, role, config->node_id, config->cluster.total_shards,
                   &process->health);
    process->context = (struct nk_service_context){
        .env = &process->env,
        .config = config,
        .metrics = process->metrics,
        .health = process->health,
        .incarnation = program_incarnation(&process->env.fs, role, nk_wall_ms(&process->env.clock),
                                           process->env.random_seed),
        .rpc_address = "",
        .http_address = "",
        .audit = process->audit,
        .budget = new_budget(process),
    };
}

/* Returns whether the role is initialized, and responds with 503 if it is not. */
static bool gate_is_open(struct gate *gate, struct nk_http_exchange *exchange)
{
    bool open = atomic_load(&gate->open);
    if (!open) {
        exchange->ops->respond_error(exchange, 503, "UNAVAILABLE", "this process is starting", NULL,
                                     0);
    }
    return open;
}

static bool gate_begin(void *ctx, struct nk_http_exchange *exchange, size_t *out_body_max)
{
    struct gate *gate = ctx;
    return !gate_is_open(gate, exchange) ||
           gate->inner.begin(gate->inner.ctx, exchange, out_body_max);
}

static bool gate_identify(void *ctx, struct nk_http_exchange *exchange)
{
    struct gate *gate = ctx;
    return gate_is_open(gate, exchange) && gate->inner.identify(gate->inner.ctx, exchange);
}

static bool gate_authorize(void *ctx, struct nk_http_exchange *exchange)
{
    struct gate *gate = ctx;
    return gate->inner.authorize(gate->inner.ctx, exchange);
}

static bool gate_is_revoked(void *ctx, struct nk_http_exchange *exchange)
{
    struct gate *gate = ctx;
    return atomic_load(&gate->open) && gate->inner.is_revoked != NULL &&
           gate->inner.is_revoked(gate->inner.ctx, exchange);
}

static void gate_wait(void *ctx, struct nk_http_exchange *exchange)
{
    struct gate *gate = ctx;
    gate->inner.wait(gate->inner.ctx, exchange);
}

static void gate_request(void *ctx, struct nk_http_exchange *exchange)
{
    struct gate *gate = ctx;
    gate->inner.request(gate->inner.ctx, exchange);
}

static const char *advertised_address(const struct process *process, const char *bound,
                                      char *out_address)
{
    struct nk_text address;
    nk_text_init(&address, out_address, ADDRESS_BYTES);
    nk_config_advertise(process->context.config->advertise_host, bound, process->host_name,
                        &address);
    return out_address;
}

/* Listens on http_addr. If the default port is in use, this may fall back to a free port, because
 * the test helpers of the client SDKs start several nodes on one machine without setting
 * http_addr. */
static enum nk_err listen_http(const struct process *process,
                               struct env_posix_listener *out_listener, struct nk_text *reason)
{
    const struct nk_config *config = process->base.config;
    char line[TEXT_BYTES_MAX];
    struct nk_text listen_error;
    nk_text_init(&listen_error, line, sizeof line);
    enum nk_err err = env_posix_listen(config->http_addr, out_listener, &listen_error);
    if (err == NK_CONFLICT && config->server.any_http_port) {
        nk_log_warn(&process->base.log, process->base.role,
                    "default HTTP port is in use and http_addr is not set; using a free port",
                    NK_LOG_TEXT("reason", line));
        char address[ADDRESS_BYTES];
        with_any_port(config->http_addr, address);
        return env_posix_listen(address, out_listener, reason);
    }
    nk_text_add(reason, line);
    return err;
}

/* Returns whether the port at `address` must validate Host to prevent DNS rebinding. TLS already
 * prevents the attack, because the certificate does not match the attacker's host name. A port on
 * other interfaces is exempt, because the names under which clients reach it are unknown. */
static bool must_validate_host(const struct process *process, const char *address)
{
    const struct nk_config *config = process->base.config;
    bool serves_anonymous_clients = process->context.metrics_token == NULL ||
                                    (process->program->frontend != NULL && !config->auth.required);
    return serves_anonymous_clients && process->tls == NULL && !is_exposed(address);
}

/* Opens the gRPC and HTTP ports. */
static enum nk_err open_ports(struct process *process, struct nk_text *reason)
{
    const struct nk_config *config = process->base.config;
    const struct program *program = process->program;
    struct env_posix_listener listener;
    if (program->frontend != NULL) {
        enum nk_err err = env_posix_listen(config->rpc_addr, &listener, reason);
        if (err == NK_OK) {
            (void)snprintf(process->rpc_bound, sizeof process->rpc_bound, "%s", listener.address);
            err = program->frontend->open(&process->context, process->tls, &process->servers,
                                          &listener, &process->frontend, reason);
        }
        if (err != NK_OK) {
            return err;
        }
        process->context.rpc_address =
            advertised_address(process, process->rpc_bound, process->rpc_advertised);
    }
    struct nk_http_handler handler = {.begin = gate_begin,
                                      .request = gate_request,
                                      .ctx = &process->gate,
                                      .identify = gate_identify,
                                      .authorize =
                                          program->frontend != NULL ? gate_authorize : NULL,
                                      .is_revoked = gate_is_revoked,
                                      .wait = gate_wait};
    enum nk_err err = listen_http(process, &listener, reason);
    if (err != NK_OK) {
        return err;
    }
    bool has_own_page = config->telemetry.prometheus.enabled &&
                        !(program->serves_node_metrics && config->server.supervised);

    /* Only the gateway authenticates users. In a secured cluster, the other roles can protect
     * /settings only with the metrics token, so they disable that route if no token is
     * configured. */
    if (program->frontend != NULL || process->context.secret == NULL ||
        process->context.metrics_token != NULL) {
        nk_settings_print_redacted(process->base.settings, &process->settings_page);
    }
    struct http_server_options options = {
        .listen_fds = listener.fds,
        .listen_fd_count = listener.count,
        .address = listener.address,
        .health = process->health,
        .metrics = has_own_page ? process->metrics : NULL,
        .settings = nk_buf_bytes(&process->settings_page),
        .handler = program->http_handler != NULL ? &handler : NULL,
        .clock = process->env.clock,
        .idle_timeout_s =
            (unsigned)((config->limits.http_idle_timeout_ms + NK_MS_PER_SEC - 1) / NK_MS_PER_SEC),
        .budget = process->context.budget,
        .tls = process->tls,
        .metrics_token = process->context.metrics_token,
        .audit = process->audit,
        .allowed_hosts = must_validate_host(process, config->http_addr) ? config : NULL,
    };
    if (program->frontend != NULL) {
        options.rpc_port.servers = &process->servers;
        options.rpc_port.has_route = program->frontend->has_http_route;
        options.rpc_port.allowed_hosts =
            must_validate_host(process, config->rpc_addr) ? config : NULL;
    }
    err = http_server_open(&options, &process->http, reason);
    if (err != NK_OK) {
        return err;
    }
    process->context.http_address =
        advertised_address(process, http_server_address(process->http), process->http_advertised);
    return NK_OK;
}

/* ---- The run file ---- */

static enum nk_err write_run_file(struct process *process, struct nk_text *reason)
{
    const struct nk_net *net = &process->env.net;
    struct program_run_file file = {.pid = (uint64_t)getpid(), .tls = process->tls != NULL};
    (void)snprintf(file.rpc_addr, sizeof file.rpc_addr, "%s", process->rpc_bound);
    (void)snprintf(file.http_addr, sizeof file.http_addr, "%s", http_server_address(process->http));
    enum nk_err err =
        program_run_file_write(&process->env.fs, process->base.role, process->base.config->node_id,
                               &file, net->ops->bus_address(net->ctx));
    if (err != NK_OK) {
        env_posix_fs_last_fault(process->base.fs, reason);
        return err;
    }
    process->run_file = true;
    return NK_OK;
}

/* Recreates the run file, the bus sockets and the spare files if they have been deleted, for
 * example by a temporary file cleaner. Processes that start later need them. */
static void restore_run_dir(struct process *process)
{
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    bool rebound = false;
    bool lost = program_run_file_missing(&process->env.fs, process->base.role);
    enum nk_err err = env_zmq_rebind_deleted(process->zmq, &rebound, &reason);
    if (err == NK_OK && lost) {
        err = write_run_file(process, &reason);
    }
    if (err != NK_OK && !process->run_dir_failed) {
        nk_log_error(&process->env.log, process->base.role,
                     "failed to recreate deleted files in data_dir/run",
                     NK_LOG_TEXT("reason", line), NK_LOG_TEXT("err", nk_err_name(err)));
    } else if (err == NK_OK && (lost || rebound)) {
        nk_log_warn(&process->env.log, process->base.role,
                    "recreated deleted files in data_dir/run",
                    NK_LOG_TEXT("data_dir", process->base.config->data_dir));
    }
    process->run_dir_failed = err != NK_OK;
    process->base.spare_refill.is_needed |= lost;
    program_refill_spare_space(&process->base.spare_refill, &process->env);
}

/* ---- Running and closing ---- */

static void publish_expirations(struct process *process)
{
    if (process->tls != NULL) {
        struct nk_tls_expirations expirations = nk_tls_expirations(process->tls);
        nk_health_set_expirations(process->health, expirations.certificate_s,
                                  expirations.client_ca_s);
    }
}

static void each_second(void *ctx)
{
    struct process *process = ctx;
    restore_run_dir(process);
    nk_audit_tick(process->audit, nk_mono_us(&process->env.clock));
    if (process->tls != NULL) {
        nk_tls_refresh(process->tls);
    }
    publish_expirations(process);
}

static enum nk_err run_event_loop(struct process *process, struct nk_text *reason)
{
    publish_expirations(process);
    struct nk_run_options options = {
        .ops = process->program->role,
        .role = process->role,
        .zmq = process->zmq,
        .jobs = env_posix_loop_source(process->worker),
        .frontend = process->polled_frontend,
        .clock = process->env.clock,
        .log = process->env.log,
        .health = process->health,
        .stop_fd = process->base.stop_fd,
        .udp_fd = process->program->receives_datagrams ? env_posix_udp_fd(process->udp) : -1,
        .stop_delay_ms =
            process->program->frontend != NULL ? process->base.config->server.stop_delay_ms : 0,
        .stop_timeout_ms = STOP_TIMEOUT_MS,
        .finish_timeout_ms = FINISH_TIMEOUT_MS,
        .leaving = leaving,
        .stopping = stopping,
        .each_iteration = each_iteration,
        .each_second = each_second,
        .ctx = process,
    };
    nk_log_info(&process->env.log, process->base.role, "serving",
                NK_LOG_TEXT("node_id", process->context.config->node_id),
                NK_LOG_TEXT("rpc_addr", process->rpc_bound),
                NK_LOG_TEXT("http_addr", http_server_address(process->http)),
                NK_LOG_TEXT("version", nk_version_text()));
    enum nk_err err = nk_run(&options, &process->stuck, reason);
    if (err == NK_OK) {
        nk_log_info(&process->env.log, process->base.role, "stopped",
                    NK_LOG_TEXT("node_id", process->context.config->node_id));
    }
    return err;
}

/* A load balancer redirects only new connections. Clients must therefore reconnect during the
 * shutdown delay, or their next request would fail when the process exits. */
static void leaving(void *ctx)
{
    struct process *process = ctx;
    http_server_drain(process->http);
}

static void stopping(void *ctx)
{
    struct process *process = ctx;
    if (process->program->frontend != NULL) {
        process->program->frontend->stop(process->frontend);
    }
    http_server_stop(process->http);
}

static void each_iteration(void *ctx, uint64_t now_us)
{
    struct process *process = ctx;
    if (process->program->scales_workers) {
        env_posix_use_huge_pages(&process->heap);
    }
    if (process->base.config->memory.process_bytes != 0) {
        env_posix_trim_heap(&process->trimmer, process->base.config->memory.process_bytes, now_us);
    }
}

static void close_all(struct process *process)
{
    const struct program *program = process->program;
    if (process->role != NULL && program->abort_requests != NULL) {
        program->abort_requests(process->frontend, process->role);
    }
    http_server_close(&process->http);
    nk_buf_deinit(&process->settings_page);
    if (program->frontend != NULL) {
        program->frontend->close(&process->frontend);
    }
    nk_bridge_switch_deinit(&process->servers);
    if (process->run_file) {
        program_run_file_remove(&process->env.fs, program->role->name);
    }
    if (process->role != NULL) {
        program->role->deinit(&process->role);
    }
    nk_seal_close(&process->seal);
    env_posix_udp_close(&process->udp);
    env_zmq_close(&process->zmq);
    nk_tls_close(&process->tls);
    nk_audit_close(&process->audit);
    nk_health_close(&process->health);
    nk_registry_close(&process->metrics);
    env_posix_worker_close(&process->worker);
    if (program->close_env != NULL) {
        program->close_env();
    }
    nk_meta_lmdb_close(&process->meta);
    nk_budget_free(&process->context.budget);
    program_close(&process->base);
}
