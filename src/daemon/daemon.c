#include "daemon/daemon.h"

#include <malloc.h>
#include <sha2.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/exit_codes.h"
#include "base/min.h"
#include "daemon/addresses.h"
#include "daemon/control.h"
#include "daemon/diagnostics.h"
#include "daemon/http.h"
#include "daemon/keys.h"
#include "daemon/listeners.h"
#include "daemon/peers.h"
#include "daemon/provision.h"
#include "daemon/reload.h"
#include "daemon/scripts.h"
#include "lua/embed.h"
#include "machine/machine.h"
#include "net/http/server.h"
#include "net/peer/links.h"
#include "net/rpc/server.h"
#include "node/node.h"
#include "node/options.h"
#include "os/descriptors.h"
#include "os/disk_thread.h"
#include "os/loop.h"
#include "os/memory_limit.h"
#include "os/pause_detector.h"
#include "os/posix_fs.h"
#include "os/system_entropy.h"
#include "os/systemd_sandbox.h"
#include "wire/problem.h"

struct daemon {
    const struct config *config;
    int64_t started_ms; /* Unix time */
    const struct daemon_source *source;
    const struct daemon_bootstrap *bootstrap;
    const struct daemon_test *test;
    struct log *log;
    const struct guardian_host *guardian;
    struct addresses addresses;
    struct descriptors descriptors;

    struct clock_port clock;
    struct daemon_peers peers;
    struct transport_port transport; /* for the node; see daemon/peers.h */
    struct loop *loop;
    struct posix_fs *fs;
    struct disk_thread *disk;
    struct daemon_keys keys;
    struct node *node;
    struct links *links;
    struct budget *budget;
    struct admission *admission;
    struct daemon_access access;
    struct daemon_listeners listeners;
    struct daemon_http *http;
    struct daemon_scripts *scripts;
    struct daemon_reload *reload;
    struct daemon_control *control; /* NULL outside tests */

    struct pause_detector pauses;
    struct loop_timer *load_timer; /* bounds the wait for scripts to load */
    bool loaded;                   /* load completion was reported to the guardian */
    unsigned sigterm_count;
    int exit_status;
};

/* ---- the node's ports ----------------------------------------------------------------------- */

static void write_diagnostics(void *ctx, struct buffer *out)
{
    struct daemon *d = ctx;
    const struct daemon_metrics_sources sources = {
        .node = d->node,
        .scripts = d->scripts != NULL ? daemon_scripts_host(d->scripts) : NULL,
        .fs = d->fs,
        .log = d->log,
        .clients = d->listeners.port.server,
        .budget = d->budget,
        .started_ms = d->started_ms,
    };
    daemon_diagnostics_write(d->config, &sources, out);
}

static void request_round_end(void *ctx)
{
    struct daemon *d = ctx;
    loop_schedule(d->loop, LOOP_WORK);
}

static void flush(void *ctx)
{
    struct daemon *d = ctx;
    loop_flush(d->loop);
}

static void on_node_stopped(void *ctx, enum err err, const char *message)
{
    (void)err;
    (void)message; /* already logged by the node */
    struct daemon *d = ctx;
    d->exit_status = EXIT_STORAGE;
    loop_stop(d->loop);
}

static void on_shutdown_done(void *ctx)
{
    struct daemon *d = ctx;
    loop_stop(d->loop);
}

/* Shuts down a node that was removed from the cluster, and tells the guardian not to restart it. */
static void on_node_removed(void *ctx)
{
    struct daemon *d = ctx;
    provision_record_removal(posix_fs_port(d->fs));
    d->exit_status = EXIT_ERROR;
    atomic_store(&d->guardian->page->next, GUARDIAN_EXIT);
    node_shutdown(d->node, d->config->stop_ms * 1000, on_shutdown_done, d);
}

/* Logs granted votes, which are rare and help in tracing elections. */
static void log_votes(void *ctx, const struct raft_event *event, const struct raft_effects *effects)
{
    struct daemon *d = ctx;
    (void)event;
    for (uint32_t i = 0; i < effects->messages_count; i++) {
        const struct raft_message *m = &effects->messages[i];
        if (m->type == RAFT_MESSAGE_VOTE_REPLY && m->vote_reply.granted) {
            const struct membership_member *to = membership_find(node_members(d->node), m->to);
            log_info(d->log, m->vote_reply.prevote ? "granted its pre-vote" : "granted its vote",
                     log_text("to", to != NULL ? to->name : "?"), log_u64("term", m->term));
        }
    }
}

/* Crashes or hangs on a poisoned command, and lets all other entries be applied. See
 * daemon_test.poison. */
static bool check_poison(void *ctx, struct raft_pos pos, const struct entry *entry)
{
    (void)pos;
    const struct daemon *d = ctx;
    const char *text = d->test->poison;
    static const char hang_prefix[] = "hang:";
    bool hangs = strncmp(text, hang_prefix, strlen(hang_prefix)) == 0;
    if (hangs) {
        text += strlen(hang_prefix);
    }
    if (entry->kind != ENTRY_COMMAND ||
        memmem(entry->payload.data, entry->payload.size, text, strlen(text)) == NULL) {
        return true;
    }
    if (!hangs) {
        abort();
    }
    for (;;) { /* Imitates a state machine that never returns. */
    }
}

static void on_applied(void *ctx, struct raft_pos pos, const struct entry *entry, enum err outcome,
                       bool duplicate)
{
    (void)outcome, (void)duplicate;
    struct daemon *d = ctx;
    daemon_control_applied(d->control, pos, entry);
}

static void on_event(void *ctx, const char *name, raft_term term, struct bytes fields)
{
    struct daemon *d = ctx;
    daemon_control_event(d->control, name, term, fields);
}

/* ---- the loop ------------------------------------------------------------------------------- */

static void notify_loaded(struct daemon *d)
{
    d->loaded = true;
    atomic_store(&d->guardian->page->loaded, true);
    guardian_wake(d->guardian->wake_fd);
}

/* Reports startup as complete so that a slow script cannot make the service manager kill a voter.
 * The problem remains visible in /readyz and `moonkeeper status`. */
static void on_load_timeout(void *ctx)
{
    struct daemon *d = ctx;
    if (!d->loaded) {
        log_warn(d->log, "main chunk of an app has not finished or yielded; continuing startup");
        notify_loaded(d);
    }
}

static void on_wake(void *ctx)
{
    struct daemon *d = ctx;
    disk_thread_drain(d->disk);
    daemon_scripts_drain(d->scripts);
    if (!d->loaded && daemon_scripts_loaded(d->scripts)) {
        notify_loaded(d);
    }
}

static void on_deadline(void *ctx)
{
    struct daemon *d = ctx;
    node_tick(d->node);
}

static void on_round_end(void *ctx)
{
    struct daemon *d = ctx;
    /* The guardian's watchdog considers the node hung if this count stops. It advances even on an
     * idle node, because the timer of the pause detector causes rounds. */
    atomic_fetch_add_explicit(&d->guardian->page->rounds, 1, memory_order_relaxed);
    node_round_end(d->node);
    daemon_reload_suspend(d->reload, node_quarantine(d->node) != NULL);
    loop_set_deadline(d->loop, node_deadline(d->node));
}

static void on_terminate(void *ctx)
{
    struct daemon *d = ctx;
    d->sigterm_count++;
    if (d->sigterm_count == 1) {
        node_shutdown(d->node, d->config->stop_ms * 1000, on_shutdown_done, d);
    } else {
        log_warn(d->log, "second SIGTERM received; stopping immediately");
        loop_stop(d->loop);
    }
}

static void on_hangup(void *ctx)
{
    struct daemon *d = ctx;
    daemon_reload_start(d->reload, NULL, false);
}

static void wake_loop(void *ctx)
{
    struct daemon *d = ctx;
    loop_wake(d->loop);
}

/* ---- health ---------------------------------------------------------------------------------- */

static void check_connections(size_t count, const char *setting, size_t limit, struct problems *out)
{
    enum { WARNING_PERCENT = 80 };
    if (count * 100 >= limit * WARNING_PERCENT) {
        struct problem *problem =
            problems_add(out, PROBLEM_CONNECTIONS_LOW, setting,
                         "%zu of %zu connections are in use (%s)", count, limit, setting);
        if (count >= limit) {
            problem->severity = SEVERITY_ERROR;
        }
    }
}

static void check_https_files(const struct daemon *d, struct problems *out)
{
    const char *error = tls_server_reload(d->keys.http);
    if (error != NULL) {
        problems_add(out, PROBLEM_TLS_FILES_INVALID, "", "HTTPS still uses its earlier files: %s",
                     error);
    }
    if (tls_server_is_expiring(d->keys.http)) {
        const bool has_expired = tls_server_has_expired(d->keys.http);
        struct problem *problem =
            problems_add(out, PROBLEM_CREDENTIAL_EXPIRING, "", "the HTTPS certificate %s %s",
                         d->config->tls_certificate, has_expired ? "has expired" : "expires soon");
        if (has_expired) {
            problem->severity = SEVERITY_ERROR;
        }
    }
}

/* Adds the problems that the node cannot see by itself. The listeners are opened after the node, so
 * they may not exist yet. */
static void check_health(void *ctx, struct problems *out)
{
    const struct daemon *d = ctx;
    daemon_scripts_check_health(d->scripts, out);
    if (d->keys.defects.cause.text[0] != 0) {
        problems_add(out, PROBLEM_TLS_DEGRADED, "", "%s", d->keys.defects.cause.text);
    }
    if (d->keys.http != NULL) {
        check_https_files(d, out);
    }
    if (d->listeners.port.server != NULL) {
        check_connections(rpc_server_connections(d->listeners.port.server), "limits.clients",
                          d->descriptors.clients, out);
    }
    if (d->http != NULL) {
        check_connections(daemon_http_connections(d->http), "limits.http_clients",
                          d->descriptors.http, out);
    }
}

/* ---- startup and shutdown -------------------------------------------------------------------- */

/* Other hosts cannot reach a loopback HTTP address, so it is advertised only if the peer address is
 * on loopback too, as in a cluster on one host. */
static bool should_advertise_http(const struct addresses *a)
{
    return a->has_http && (!address_is_loopback(&a->http) || address_is_loopback(&a->peer));
}

static struct node_observer make_observer(struct daemon *d)
{
    struct node_observer observer = {.ctx = d, .stepped = log_votes, .event = on_event};
    if (d->test->control) {
        /* This is a hot path, so observe it only in tests. */
        observer.applied = on_applied;
    }
    if (d->test->poison != NULL) {
        observer.applying = check_poison;
    }
    return observer;
}

static struct node_ports make_ports(struct daemon *d)
{
    return (struct node_ports){
        .clock = &d->clock,
        .entropy = system_entropy(),
        .fs = posix_fs_port(d->fs),
        .disk = disk_thread_port(d->disk),
        .transport = &d->transport,
        .log = d->log,
        .page = d->guardian->page,
        .ctx = d,
        .want_round_end = request_round_end,
        .flush = flush,
        .stopped = on_node_stopped,
        .removed = on_node_removed,
        .write_diagnostics = write_diagnostics,
    };
}

static enum err open_node(struct daemon *d, struct errmsg *errmsg)
{
    const struct config *c = d->config;
    char client[ADDRESS_TEXT_MAX], http[ADDRESS_TEXT_MAX];
    struct node_options options = config_options(c);
    options.name = c->id;
    options.cluster = c->cluster;
    options.client_address = address_text(&d->addresses.advertised_client, client);
    options.http_address = should_advertise_http(&d->addresses)
                               ? address_text(&d->addresses.advertised_http, http)
                               : NULL;
    options.peer_address = config_is_wildcard_address(c->address) ? NULL : c->address;
    options.check_address = addresses_check_peer;
    options.key = d->addresses.peer_has_tls ? tls_key_hash(d->keys.key) : NULL;
    options.observer = make_observer(d);
    struct bytes kv = embed_find("moonkeeper/machines/kv.sm.lua");
    ASSERT(kv.data != NULL);
    options.kv_source = (const char *)kv.data;
    options.kv_source_size = kv.size;
    options.memory_bytes = memory_limit_bytes();
    config_membership(c, &options.members);
    options.bootstrap_until_ms = d->bootstrap->until_ms;
    options.check_host = check_health;
    options.check_host_ctx = d;
    d->transport = daemon_peers_transport(&d->peers);
    const struct node_ports ports = make_ports(d);
    return node_open(&options, &ports, &d->node, errmsg);
}

static enum err open_keys(struct daemon *d, struct errmsg *errmsg)
{
    const struct daemon_keys_options options = {.config = d->config,
                                                .addresses = &d->addresses,
                                                .fs = posix_fs_port(d->fs),
                                                .log = d->log,
                                                .is_starting = true};
    enum err e = daemon_keys_open(&options, &d->keys, errmsg);
    if (d->keys.defects.lacks_memory_count) {
        admission_assume_tls_memory(d->admission);
    }
    return e;
}

static enum err open_links(struct daemon *d, struct errmsg *errmsg)
{
    struct links_options options = {
        .listen = d->addresses.peer,
        .tls = d->addresses.peer_has_tls ? d->keys.own : NULL,
        .secret = d->bootstrap->secret,
        .secret_until_ms = d->bootstrap->until_ms,
        .dial = &d->test->dial,
        .connections_max = d->descriptors.accepted,
        .seed = entropy_u64(system_entropy()),
        .admission = d->admission,
    };
    struct handshake *self = &options.self;
    self->node_id = node_id(d->node);
    /* config_check() has validated the lengths. */
    snprintf(self->cluster, sizeof self->cluster, "%s", d->config->cluster);
    snprintf(self->node, sizeof self->node, "%s", d->config->id);
    /* Peers learn only the hash of the incarnation's secret. The guardian reveals the secret itself
     * as the proof that this process has exited. */
    SHA2_CTX sha;
    SHA256Init(&sha);
    SHA256Update(&sha, d->guardian->page->incarnation, sizeof d->guardian->page->incarnation);
    SHA256Final(self->incarnation.hash, &sha);

    d->peers.node = d->node;
    const struct links_callbacks callbacks = daemon_peers_callbacks(&d->peers);
    enum err e = links_open(d->loop, &options, &callbacks, d->log, &d->links, errmsg);
    if (e == ERR_OK) {
        d->peers.links_transport = links_transport(d->links);
    }
    return e;
}

/* Returns the client message size limit, which fits the largest command plus its envelope. */
static uint32_t message_bytes_max(const struct daemon *d)
{
    enum { MESSAGE_BYTES_MIN = 4 << 20, ENVELOPE_BYTES = 64 << 10 };
    uint64_t message = d->config->limits.proposal_bytes + ENVELOPE_BYTES;
    return (uint32_t)max_u64(message, MESSAGE_BYTES_MIN);
}

static void on_eviction(void *ctx, share_id user, const char *client)
{
    const struct daemon *d = ctx;
    node_record_eviction(d->node, user, client);
}

static void on_unauthenticated_eviction(void *ctx, const char *client)
{
    on_eviction(ctx, SHARE_UNAUTHENTICATED, client);
}

static void create_budgets(struct daemon *d)
{
    enum { MESSAGES_MIN = 8 }; /* A request is held in several forms on its way to the log. */
    uint64_t bytes =
        max_u64(d->config->limits.client_bytes, (uint64_t)MESSAGES_MIN * message_bytes_max(d));
    d->budget = budget_new(bytes);
    budget_on_eviction(d->budget, on_eviction, d);
    /* Connections that have not authenticated have a separate, smaller budget. */
    const struct admission_options admission = {
        .capacity_bytes = bytes / 4, .on_eviction = on_unauthenticated_eviction, .ctx = d};
    d->admission = admission_new(d->loop, &admission);
}

static enum err open_rpc(struct daemon *d, struct errmsg *errmsg)
{
    const struct rpc_server_options port = {
        .listen = d->addresses.client,
        .tls = d->addresses.client_has_tls ? d->keys.own : NULL,
        .frame_bytes_max = message_bytes_max(d),
        .connections_max = d->descriptors.clients,
        .limit_name = d->descriptors.clients < d->config->limits.clients ? "the open file limit"
                                                                         : "limits.clients",
        .authenticator = daemon_access_authenticator(&d->access),
        .budget = d->budget,
        .admission = d->admission,
    };
    const struct daemon_listeners_options options = {.loop = d->loop,
                                                     .log = d->log,
                                                     .access = &d->access,
                                                     .data_dir = d->config->data_dir,
                                                     .port = port};
    return daemon_listeners_open(&options, &d->listeners, errmsg);
}

static enum err open_control(struct daemon *d, struct errmsg *errmsg)
{
    if (!d->test->control) {
        return ERR_OK;
    }
    const struct daemon_control_options options = {
        .loop = d->loop,
        .clock = &d->clock,
        .data_dir = d->config->data_dir,
        .node = d->node,
        .host = daemon_scripts_host(d->scripts),
        .log = d->log,
    };
    return daemon_control_open(&options, &d->control, errmsg);
}

static enum err open_http(struct daemon *d, struct errmsg *errmsg)
{
    if (!d->addresses.has_http) {
        return ERR_OK;
    }
    const struct daemon_http_options options = {
        .loop = d->loop,
        .listen = &d->addresses.http,
        .advertised = &d->addresses.advertised_http,
        .tls = d->keys.http,
        .body_bytes_max = message_bytes_max(d),
        .public_bytes_max = (uint32_t)d->config->limits.public_body_bytes,
        .connections_max = d->descriptors.http,
        .clients = d->listeners.port.server,
        .budget = d->budget,
        .admission = d->admission,
        .started_ms = d->started_ms,
        .names = d->config->http_names,
        .access = &d->access,
        .node = d->node,
        .fs = d->fs,
        .log = d->log,
    };
    return daemon_http_open(&options, &d->http, errmsg);
}

/* Retries transient startup failures: a port still in use, networking not yet configured at boot,
 * or a directory locked by a killed process that is still blocked on disk I/O. */
static enum err open_with_retries(struct daemon *d,
                                  enum err (*open)(struct daemon *d, struct errmsg *errmsg),
                                  struct errmsg *errmsg)
{
    enum { TIMEOUT_US = 5000000, RETRY_US = 10000, WARN_AFTER_US = 200000 };
    uint64_t began_us = clock_now_us(&d->clock);
    bool warned = false;
    for (;;) {
        enum err e = open(d, errmsg);
        uint64_t waited_us = clock_now_us(&d->clock) - began_us;
        bool is_transient = e == ERR_LOCKED || e == ERR_UNREACHABLE || err_is_transient(e);
        if (!is_transient || waited_us >= TIMEOUT_US) {
            return e;
        }
        if (!warned && waited_us >= WARN_AFTER_US) {
            warned = true;
            log_warn(d->log, "cannot start yet; retrying", log_text("reason", errmsg->text));
        }
        usleep(RETRY_US);
    }
}

/* Limits connections so that clients cannot exhaust the descriptors needed for the log. */
static void allocate_descriptors(struct daemon *d)
{
    const struct config_limits *wanted = &d->config->limits;
    d->descriptors =
        descriptors_allocate((uint32_t)wanted->clients, (uint32_t)wanted->http_clients);
    if (d->descriptors.clients < wanted->clients ||
        (d->config->http != NULL && d->descriptors.http < wanted->http_clients)) {
        log_warn(d->log, "open file limit (ulimit -n) is too low; reducing the client limits",
                 log_u64("open_files", d->descriptors.limit),
                 log_u64("clients", d->descriptors.clients),
                 log_u64("http_clients", d->descriptors.http));
    }
}

static enum err open_scripts(struct daemon *d, struct errmsg *errmsg)
{
    const struct daemon_scripts_options options = {.config = d->config,
                                                   .page = d->guardian->page,
                                                   .sockets_max = d->descriptors.sockets,
                                                   .suspended = node_quarantine(d->node) != NULL,
                                                   .clock = &d->clock,
                                                   .loop = d->loop,
                                                   .log = d->log,
                                                   .on_event = d->test->control ? on_event : NULL,
                                                   .ctx = d,
                                                   .http_override =
                                                       d->test->has_http ? &d->test->http : NULL};
    return daemon_scripts_open(&options, &d->scripts, errmsg);
}

/* Opens everything that accepts connections. */
static enum err open_servers(struct daemon *d, struct errmsg *errmsg)
{
    d->access = (struct daemon_access){.node = d->node,
                                       .requires_tokens =
                                           addresses_require_tokens(d->config, &d->addresses),
                                       .has_open_metrics = d->config->open_metrics};
    enum err e = open_with_retries(d, open_links, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = open_with_retries(d, open_rpc, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = open_control(d, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    return open_with_retries(d, open_http, errmsg);
}

/* Opens the components in the order of their dependencies. close_all() must follow even after a
 * failure. */
static enum err open_all(struct daemon *d, struct errmsg *errmsg)
{
    allocate_descriptors(d);
    enum err e = addresses_from_config(d->config, &d->addresses, errmsg);
    d->clock = loop_clock();
    d->loop = loop_new();
    create_budgets(d); /* close_all() needs the budget even if the addresses are invalid. */
    if (e != ERR_OK) {
        return e;
    }
    e = machines_self_test(errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = posix_fs_open(d->config->data_dir, &d->fs, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    if (disk_thread_start(wake_loop, d, &d->disk) != ERR_OK) {
        return err_format(errmsg, ERR_IO, "cannot start the disk thread");
    }
    e = open_with_retries(d, open_keys, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = open_with_retries(d, open_node, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = open_scripts(d, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    return open_servers(d, errmsg);
}

static void connect_scripts(struct daemon *d)
{
    struct script_host *host = daemon_scripts_host(d->scripts);
    node_set_script_host(d->node, host);
    daemon_http_set_scripts(d->http, host);
}

static void start_all(struct daemon *d)
{
    d->reload = daemon_reload_new(&(struct daemon_reload_options){.loop = d->loop,
                                                                  .config = d->config,
                                                                  .source = d->source,
                                                                  .scripts = d->scripts,
                                                                  .log = d->log});
    daemon_listeners_set_reload(&d->listeners, d->reload);
    daemon_reload_suspend(d->reload, node_quarantine(d->node) != NULL);
    loop_on_signal(d->loop, SIGTERM, on_terminate, d);
    loop_on_signal(d->loop, SIGHUP, on_hangup, d);
    loop_on_wake(d->loop, on_wake, d);
    loop_on_deadline(d->loop, on_deadline, d);
    loop_at_round_end(d->loop, LOOP_WORK, on_round_end, d);
    connect_scripts(d);
    node_start(d->node);
    loop_skip_wait(d->loop); /* The first deadline is set at the end of a round. */
}

/* Tells the guardian that the listeners are open, and starts waiting for the scripts to load. */
static void announce_ready(struct daemon *d)
{
    char peer[ADDRESS_TEXT_MAX], client[ADDRESS_TEXT_MAX], http[ADDRESS_TEXT_MAX];
    enum { LOAD_TIMEOUT_US = 5000000 };
    atomic_store(&d->guardian->page->ready, true);
    pause_detector_init(&d->pauses, d->loop, d->log);
    d->load_timer = loop_timer_new(d->loop, on_load_timeout, d);
    loop_timer_set(d->load_timer, LOAD_TIMEOUT_US);
    loop_wake(d->loop); /* there may be no script to wait for */
    guardian_wake(d->guardian->wake_fd);
    log_info(d->log, "ready", log_text("peer", address_text(links_address(d->links), peer)),
             log_text("client", address_text(rpc_server_address(d->listeners.port.server), client)),
             log_text("http",
                      d->http != NULL ? address_text(daemon_http_address(d->http), http) : "off"),
             log_text("data_dir", d->config->data_dir));
}

/* Stops threads first. Final disk completions need the node and its links, and the node needs the
 * servers to reply to pending requests. */
static void close_all(struct daemon *d)
{
    /* A count of 0 disables the guardian's watchdog, which must not restart a node that is slow to
     * exit after a disk failure. */
    atomic_store(&d->guardian->page->rounds, 0);
    daemon_scripts_stop(d->scripts);
    disk_thread_stop(d->disk);
    daemon_reload_free(d->reload);
    daemon_control_close(d->control);
    d->control = NULL;                         /* The node's observer still passes it on. */
    budget_on_eviction(d->budget, NULL, NULL); /* The listeners outlive the node. */
    node_free(d->node);
    daemon_http_close(d->http);
    daemon_listeners_close(&d->listeners);
    links_close(d->links);
    admission_free(d->admission);
    daemon_keys_close(&d->keys);
    daemon_scripts_close(d->scripts);
    posix_fs_close(d->fs);
    pause_detector_close(&d->pauses);
    loop_timer_free(d->load_timer);
    loop_free(d->loop);
    budget_free(d->budget);
}

int daemon_run(const struct config *config, const struct daemon_source *source,
               const struct daemon_bootstrap *bootstrap, const struct daemon_test *test,
               struct log *log, const struct guardian_host *host)
{
    /* Only one thread allocates heavily, so per-thread arenas would waste memory. */
    mallopt(M_ARENA_MAX, 1);
    signal(SIGPIPE, SIG_IGN);
    const struct clock_port clock = loop_clock();
    struct daemon d = {.config = config,
                       .started_ms = clock_wall_ms(&clock),
                       .source = source,
                       .bootstrap = bootstrap,
                       .test = test,
                       .log = log,
                       .guardian = host,
                       .peers = {.guardian_wake_fd = host->wake_fd}};
    struct errmsg errmsg = {""};
    enum err e = open_all(&d, &errmsg);
    if (e == ERR_OK) {
        start_all(&d);
        e = daemon_scripts_start(d.scripts, d.node, &errmsg);
    }
    if (e != ERR_OK) {
        systemd_sandbox_add_hint(&errmsg);
        log_error(log, "cannot start",
                  log_text("err", errmsg.text[0] != 0 ? errmsg.text : err_message(e)));
        d.exit_status = EXIT_ERROR;
    } else {
        announce_ready(&d);
        loop_run(d.loop);
        if (d.exit_status == EXIT_OK) {
            /* This runs the loop again, which a node that has failed must not do. */
            daemon_http_end_waits(d.http);
        }
        log_info(log, "stopped");
    }
    close_all(&d);
    return d.exit_status;
}
