#include "daemon/scripts.h"

#include <limits.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/queue.h"
#include "daemon/addresses.h"
#include "daemon/http.h"
#include "net/address.h"
#include "net/http/calls.h"
#include "net/script_sockets.h"
#include "node/options.h"
#include "os/blocked_calls.h"
#include "os/process/processes.h"
#include "os/script_files.h"
#include "os/script_timer.h"
#include "os/system_entropy.h"
#include "os/system_zones.h"
#include "os/worker.h"
#include "script/script.h"

#define FILES_DIR "files" /* holds the files of scripts, within the data directory */

enum { QUEUED_MAX = 1 << 16 }; /* exceeds the host's limit on pending requests */

/* Environment that lets child processes call this node: "$MOONKEEPER_PROGRAM" kv get x. */
struct child_env {
    char running_binary[sizeof "/proc/-2147483648/exe"];
    char program[sizeof "MOONKEEPER_PROGRAM=" + PATH_MAX];
    char endpoints[sizeof "MOONKEEPER_ENDPOINTS=" + ADDRESS_TEXT_MAX];
    const char *environment[3]; /* program, endpoints and NULL */
};

struct daemon_scripts {
    struct loop *loop;
    const struct clock_port *clock;
    struct node *node;
    struct child_env child_env;
    struct buffer no_route_message;
    struct script_timer *timer; /* preempts long-running scripts */
    struct script_host *host;
    const char *data_dir;
    struct blocked_calls *blocked_calls;
    struct processes *processes;
    struct http_calls *http;
    struct script_sockets *sockets;
    struct script_files *files;
    struct worker *_Atomic worker; /* the script thread; NULL while it is not running */
    atomic_bool loaded;            /* see daemon_scripts_loaded() */
    struct queue requests;         /* struct script_request, from the script thread to the loop */
    struct queue events;           /* struct script_event, for on_event */
    void (*on_event)(void *ctx, const char *name, raft_term term, struct bytes fields);
    void *ctx; /* for on_event */
};

/* Runs on the script thread. */
static void queue_event(void *ctx, const char *name, uint64_t term, struct bytes fields)
{
    struct daemon_scripts *s = ctx;
    struct script_event *event = script_event_new(name);
    event->term = term;
    event->fields = slice_copy(fields);
    if (!queue_push(&s->events, event)) {
        script_event_free(event);
    }
}

/* Runs on the script thread. */
static void on_request(void *ctx, struct script_request *request_take)
{
    struct daemon_scripts *s = ctx;
    if (!queue_push(&s->requests, request_take)) {
        script_host_reply(s->host, request_take->id, ERR_BUSY, NULL, (struct slice){0});
        script_request_free(request_take);
    }
}

/* Runs on the script thread when the queue becomes non-empty. */
static void wake_loop(void *ctx)
{
    struct daemon_scripts *s = ctx;
    loop_wake(s->loop);
}

/* Thread-safe. */
static void wake_host(void *ctx)
{
    struct daemon_scripts *s = ctx;
    struct worker *worker = atomic_load(&s->worker);
    if (worker != NULL) {
        worker_wake(worker);
    }
}

/* Runs on the script thread. */
static void on_apps_loaded(void *ctx)
{
    struct daemon_scripts *s = ctx;
    atomic_store(&s->loaded, true);
    loop_wake(s->loop);
}

static uint64_t run_host(void *ctx, uint64_t now_us)
{
    struct daemon_scripts *s = ctx;
    (void)now_us;
    return script_host_run(s->host);
}

/* Lists the apps of config, which may be NULL, and returns their count. */
static uint32_t list_apps(const struct config *config, struct script_app out[CONFIG_APPS_MAX])
{
    uint32_t count = config != NULL ? config->apps_count : 0;
    for (uint32_t i = 0; i < count; i++) {
        const struct config_app *app = &config->apps[i];
        out[i] = (struct script_app){
            .name = app->name,
            .path = app->script,
            .config = buffer_bytes(&app->config),
            .lua_path_extra = app->lua_path,
            .lint = true,
        };
    }
    return count;
}

/* Load errors are not fatal; the app is marked as failed, and the manager retries it. */
static void load_apps(struct daemon_scripts *s, const struct daemon_scripts_options *o)
{
    struct script_app apps[CONFIG_APPS_MAX];
    uint32_t count = list_apps(o->suspended ? NULL : o->config, apps);
    for (uint32_t i = 0; i < count; i++) {
        struct errmsg errmsg = {""};
        if (script_host_load(s->host, &apps[i], &errmsg) != ERR_OK) {
            script_host_load_failed(s->host, &apps[i], errmsg.text);
        }
    }
    const struct script_manager manager = {.apps = apps,
                                           .apps_count = count,
                                           .app_console = o->config->app_console,
                                           .deployed_apps = o->config->deployed_apps,
                                           .event_history = o->config->event_history,
                                           .suspended = o->suspended};
    script_host_start_manager(s->host, &manager);
}

void daemon_scripts_reload(struct daemon_scripts *s, const struct config *config, bool force,
                           void (*done)(void *ctx, enum err err, const char *message,
                                        struct bytes results),
                           void *ctx)
{
    struct script_app apps[CONFIG_APPS_MAX];
    script_host_reload(s->host, &(struct script_reload){.apps = apps,
                                                        .apps_count = list_apps(config, apps),
                                                        .suspend = config == NULL,
                                                        .force = force,
                                                        .done = done,
                                                        .ctx = ctx});
}

/* ---- services: processes, network and files -------------------------------------------------- */

/* Runs on an I/O worker thread. */
static void on_service_reply(void *ctx, uint64_t call, enum err err, const char *message,
                             struct slice result_take)
{
    struct daemon_scripts *s = ctx;
    script_host_reply(s->host, call, err, message, result_take);
}

static enum err open_processes(struct daemon_scripts *s, const struct daemon_scripts_options *o,
                               struct errmsg *errmsg)
{
    const struct processes_options options = {
        .log = o->log,
        .page = o->page,
        .blocked_calls = s->blocked_calls,
        .reply = on_service_reply,
        .ctx = s,
    };
    return processes_open(&options, &s->processes, errmsg);
}

static void open_network(struct daemon_scripts *s, const struct daemon_scripts_options *o)
{
    s->http =
        http_calls_new(&(struct http_calls_options){.agent = "moonkeeper/" MK_VERSION,
                                                    .override = o->http_override,
                                                    .blocked_calls = s->blocked_calls,
                                                    .proxies = {.http = o->config->http_proxy,
                                                                .https = o->config->https_proxy,
                                                                .no_proxy = o->config->no_proxy},
                                                    .reply = on_service_reply,
                                                    .ctx = s});
    s->sockets =
        script_sockets_new(&(struct script_sockets_options){.sockets_max = o->sockets_max,
                                                            .blocked_calls = s->blocked_calls,
                                                            .reply = on_service_reply,
                                                            .ctx = s});
}

/* Finds the path from which this binary was started. After an upgrade, the file at that path is the
 * new release. Returns false if the node's account cannot execute it. */
static bool find_installed_binary(char out[PATH_MAX])
{
    static const char deleted[] = " (deleted)"; /* The kernel appends this for a replaced file. */
    const ssize_t size = readlink("/proc/self/exe", out, PATH_MAX - 1);
    if (size <= 0) {
        return false;
    }
    out[size] = 0;
    char *suffix = strrchr(out, ' ');
    if (suffix != NULL && strcmp(suffix, deleted) == 0) {
        *suffix = 0;
    }
    return access(out, X_OK) == 0;
}

static void build_child_env(struct child_env *env, const struct config *config)
{
    char path[ADDRESS_TEXT_MAX];
    struct address local; /* requires no token */
    bool has_local = daemon_local_address(config->data_dir, &local, NULL) == ERR_OK;
    /* The path in /proc is only a fallback. It disappears with the node, and the kernel denies it
     * to a program that has another account or fewer capabilities. */
    char installed[PATH_MAX];
    snprintf(env->running_binary, sizeof env->running_binary, "/proc/%d/exe", (int)getpid());
    snprintf(env->program, sizeof env->program, "MOONKEEPER_PROGRAM=%s",
             find_installed_binary(installed) ? installed : env->running_binary);
    snprintf(env->endpoints, sizeof env->endpoints, "MOONKEEPER_ENDPOINTS=%s",
             has_local ? address_text(&local, path) : config->client);
    env->environment[0] = env->program;
    env->environment[1] = env->endpoints;
}

static void open_files(struct daemon_scripts *s)
{
    struct buffer dir = {0};
    buffer_add_format(&dir, "%s/" FILES_DIR, s->data_dir);
    s->files = script_files_new(&(struct script_files_options){.dir = buffer_text(&dir),
                                                               .blocked_calls = s->blocked_calls,
                                                               .reply = on_service_reply,
                                                               .ctx = s});
    buffer_close(&dir);
}

static bool has_saved_file(const char *data_dir, const char *prefix, const char *name)
{
    struct buffer path = {0};
    buffer_add_format(&path, "%s/" FILES_DIR "/" SCRIPT_SAVED_APPS_DIR "%s%s", data_dir, prefix,
                      name);
    bool exists = access(buffer_text(&path), R_OK) == 0;
    buffer_close(&path);
    return exists;
}

bool daemon_scripts_has_saved_app(const char *data_dir, const char *name)
{
    return has_saved_file(data_dir, "", name) ||
           has_saved_file(data_dir, SCRIPT_FILES_COPY_PREFIX, name);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

static void add_builtin_path(void *ctx, const struct daemon_http_path *path)
{
    struct buffer *message = ctx;
    buffer_add_format(message, "%s%s", message->size == 0 ? "no such path; built-in paths: " : ", ",
                      path->path);
}

/* The services of s must be open, and its environment and messages must have been built. */
static struct script_host *create_host(struct daemon_scripts *s,
                                       const struct daemon_scripts_options *o)
{
    const struct config *config = o->config;
    const struct script_options options = {
        .clock = o->clock,
        .entropy = system_entropy(),
        .zones = system_zones(),
        .preempt = script_timer_port(s->timer),
        .processes = processes_port(s->processes),
        .http = http_calls_port(s->http),
        .sockets = script_sockets_port(s->sockets),
        .files = script_files_port(s->files),
        .log = o->log,
        .no_route_message = buffer_text(&s->no_route_message),
        .node = {.id = config->id,
                 .addr = config->address,
                 .version = MK_VERSION,
                 .cluster = config->cluster,
                 .election_ms = config_election_ms(config),
                 .stall_tolerance_ms = config->stall_tolerance_ms,
                 .is_root = geteuid() == 0},
        .environment = s->child_env.environment,
        .running_binary = s->child_env.running_binary,
        .limits = config_script_limits(config),
        .request = on_request,
        .wake = wake_host,
        .loaded = on_apps_loaded,
        .observer = {.ctx = s, .event = o->on_event != NULL ? queue_event : NULL},
        .ctx = s,
    };
    return script_host_new(&options);
}

enum err daemon_scripts_open(const struct daemon_scripts_options *o, struct daemon_scripts **out,
                             struct errmsg *errmsg)
{
    *out = NULL;
    const struct config *config = o->config;
    struct daemon_scripts *s = NEW(struct daemon_scripts);
    s->loop = o->loop;
    s->clock = o->clock;
    s->data_dir = config->data_dir;
    queue_init(&s->requests, QUEUED_MAX, wake_loop, s);
    queue_init(&s->events, QUEUED_MAX, wake_loop, s);
    s->on_event = o->on_event;
    s->ctx = o->ctx;
    s->blocked_calls = blocked_calls_new(o->clock);
    enum err e = script_timer_new(&s->timer, errmsg);
    if (e == ERR_OK) {
        e = open_processes(s, o, errmsg);
    }
    if (e != ERR_OK) {
        daemon_scripts_close(s);
        return e;
    }
    open_network(s, o);
    open_files(s);
    build_child_env(&s->child_env, config);
    daemon_http_list(add_builtin_path, &s->no_route_message);
    s->host = create_host(s, o);
    load_apps(s, o);
    *out = s;
    return ERR_OK;
}

struct script_host *daemon_scripts_host(struct daemon_scripts *s)
{
    return s->host;
}

enum err daemon_scripts_start(struct daemon_scripts *s, struct node *node, struct errmsg *errmsg)
{
    s->node = node;
    const struct worker_job job = {.ctx = s, .run = run_host};
    struct worker *worker = NULL;
    processes_track_cleanups(s->processes, node_id(node));
    /* This must wait until the node holds the lock on the data directory. Otherwise it could affect
     * the processes of another node that uses the directory. */
    enum err e = processes_lock_dir(s->processes, s->data_dir, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = worker_start(&job, s->clock, "scripts", &worker, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    atomic_store(&s->worker, worker);
    worker_wake(worker); /* Handle work queued before the thread started. */
    return ERR_OK;
}

bool daemon_scripts_loaded(const struct daemon_scripts *s)
{
    return atomic_load(&s->loaded);
}

void daemon_scripts_drain(struct daemon_scripts *s)
{
    struct script_request *next;
    while ((next = queue_pop(&s->requests)) != NULL) {
        node_script_request(s->node, next);
    }
    struct script_event *event;
    while ((event = queue_pop(&s->events)) != NULL) {
        s->on_event(s->ctx, event->name, event->term, slice_bytes(event->fields));
        script_event_free(event);
    }
}

void daemon_scripts_check_health(struct daemon_scripts *s, struct problems *out)
{
    if (s != NULL) {
        blocked_calls_check_health(s->blocked_calls, out);
    }
}

void daemon_scripts_stop(struct daemon_scripts *s)
{
    if (s != NULL) {
        /* The services stop before the worker does, because their replies wake it. */
        processes_stop(s->processes);
        http_calls_stop(s->http);
        script_sockets_stop(s->sockets);
        script_files_stop(s->files);
        worker_stop(atomic_exchange(&s->worker, NULL));
    }
}

void daemon_scripts_close(struct daemon_scripts *s)
{
    if (s == NULL) {
        return;
    }
    script_host_kill(s->host);
    struct script_request *left;
    while ((left = queue_pop(&s->requests)) != NULL) {
        script_request_free(left);
    }
    processes_close(s->processes);
    http_calls_free(s->http);
    script_sockets_free(s->sockets);
    script_files_free(s->files);
    blocked_calls_free(s->blocked_calls);
    script_timer_free(s->timer);
    struct script_event *event;
    while ((event = queue_pop(&s->events)) != NULL) {
        script_event_free(event);
    }
    queue_close(&s->events);
    queue_close(&s->requests);
    buffer_close(&s->no_route_message);
    free(s);
}
