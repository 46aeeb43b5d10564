#include "net/http/calls.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "base/queue.h"
#include "net/http/client.h"
#include "os/thread.h"

/* Limits on concurrent requests, their total memory, and queued commands. */
enum {
    CALLS_MAX = 2 * HTTP_REQUESTS_PER_APP_MAX,
    CALLS_BYTES_MAX = 512 << 20,
    COMMANDS_MAX = 4096
};

/* A request or cancellation from the script thread. */
struct command {
    uint64_t call;
    bool cancels;
    struct http_spec spec; /* owns its method and paths, and points into the fields below */
    struct url url;
    struct http_field *fields;
    struct slice body;
    struct slice pems[HTTP_PATHS];
};

struct call {
    struct http_calls *all;
    uint64_t number;
    size_t reserved_bytes; /* request body size plus response limit */
    struct http_exchange *exchange;
    LIST_ENTRY(call) link;
};

struct http_calls {
    struct http_calls_options options;
    struct http_port port;
    struct address override;
    char *agent;
    struct loop *loop;
    struct http_client *client;
    struct queue commands;
    pthread_t thread;
    pthread_mutex_t lock; /* protects started and stopped */
    bool started, stopped;

    /* Used only by the HTTP thread while it runs. */
    LIST_HEAD(, call) calls;
    uint32_t count;
    size_t reserved_bytes; /* sum over all calls */
};

/* ---- commands -------------------------------------------------------------------------------- */

static void command_free(struct command *command)
{
    for (size_t i = 0; i < command->spec.fields_count; i++) {
        free((void *)(uintptr_t)command->fields[i].name);
        free((void *)(uintptr_t)command->fields[i].value);
    }
    for (int i = 0; i < HTTP_PATHS; i++) {
        free((void *)(uintptr_t)command->spec.paths[i]);
        slice_close(&command->pems[i]);
    }
    free((void *)(uintptr_t)command->spec.method);
    free(command->fields);
    slice_close(&command->body);
    free(command);
}

/* Returns a request with copies of everything that spec points to. */
static struct command *command_new(uint64_t call, const struct http_spec *spec)
{
    struct command *command = NEW(struct command);
    command->call = call;
    command->spec = *spec;
    command->spec.method = alloc_string(spec->method);
    command->url = *spec->url;
    command->spec.url = &command->url;
    /* The extra element avoids an allocation of size zero, which may return NULL. */
    command->fields = alloc_zeroed(spec->fields_count + 1, sizeof *command->fields);
    for (size_t i = 0; i < spec->fields_count; i++) {
        command->fields[i].name = alloc_string(spec->fields[i].name);
        command->fields[i].value = alloc_string(spec->fields[i].value);
    }
    command->spec.fields = command->fields;
    for (int i = 0; i < HTTP_PATHS; i++) {
        command->spec.paths[i] = spec->paths[i] != NULL ? alloc_string(spec->paths[i]) : NULL;
        command->pems[i] = slice_copy(spec->pems[i]);
        command->spec.pems[i] = slice_bytes(command->pems[i]);
    }
    command->body = slice_copy(spec->body);
    command->spec.body = slice_bytes(command->body);
    return command;
}

/* ---- on the thread --------------------------------------------------------------------------- */

static void call_free(struct call *c)
{
    LIST_REMOVE(c, link);
    c->all->count--;
    c->all->reserved_bytes -= c->reserved_bytes;
    free(c);
}

static void on_done(void *ctx, enum err err, const char *message, struct bytes reply)
{
    struct call *c = ctx;
    const struct http_calls_options *options = &c->all->options;
    options->reply(options->ctx, c->number, err, message, slice_copy(reply));
    call_free(c);
}

static void reject(struct http_calls *all, uint64_t call)
{
    all->options.reply(all->options.ctx, call, ERR_BUSY, "too many concurrent HTTP requests",
                       (struct slice){0});
}

static void start_call(struct http_calls *all, const struct command *command)
{
    size_t reserved_bytes = command->body.size + command->spec.reply_bytes_max;
    if (all->count == CALLS_MAX || reserved_bytes > CALLS_BYTES_MAX - all->reserved_bytes) {
        reject(all, command->call);
        return;
    }
    struct call *c = NEW(struct call);
    c->all = all;
    c->number = command->call;
    LIST_INSERT_HEAD(&all->calls, c, link);
    all->count++;
    c->reserved_bytes = reserved_bytes;
    all->reserved_bytes += reserved_bytes;
    c->exchange = http_client_send(all->client, &command->spec, on_done, c);
}

static void cancel(struct http_calls *all, uint64_t number)
{
    struct call *c;
    LIST_FOREACH (c, &all->calls, link) {
        if (c->number == number) {
            http_client_cancel(c->exchange);
            call_free(c);
            return;
        }
    }
}

static void process_commands(void *ctx)
{
    struct http_calls *all = ctx;
    struct command *command;
    while ((command = queue_pop(&all->commands)) != NULL) {
        if (command->cancels) {
            cancel(all, command->call);
        } else {
            start_call(all, command);
        }
        command_free(command);
    }
    http_client_flush(all->client);
}

static void *thread_main(void *ctx)
{
    struct http_calls *all = ctx;
    loop_run(all->loop);
    return NULL;
}

/* ---- on the scripts' thread ------------------------------------------------------------------ */

static void wake_loop(void *ctx)
{
    struct http_calls *all = ctx;
    loop_wake(all->loop);
}

/* Sets all->started on success. The caller holds the lock. */
static void start_thread(struct http_calls *all)
{
    all->started = thread_start(thread_main, all, &all->thread) == 0;
    if (all->started) {
        pthread_setname_np(all->thread, "http");
    }
}

/* Queues a command, or frees it. Returns false if the client is overloaded. After a stop, a command
 * is dropped like the pending ones, because the node is exiting. */
static bool submit_command_take(struct http_calls *all, struct command *command)
{
    pthread_mutex_lock(&all->lock);
    const bool is_stopped = all->stopped;
    if (!is_stopped && !all->started) {
        start_thread(all);
    }
    const bool is_queued = !is_stopped && all->started && queue_push(&all->commands, command);
    pthread_mutex_unlock(&all->lock);
    if (!is_queued) {
        command_free(command);
    }
    return is_queued || is_stopped;
}

static void port_request(void *ctx, uint64_t call, const struct http_spec *spec)
{
    struct http_calls *all = ctx;
    if (!submit_command_take(all, command_new(call, spec))) {
        reject(all, call);
    }
}

/* If the queue is full, the cancellation is lost and the request runs until its timeout. */
static void port_cancel(void *ctx, uint64_t call)
{
    struct http_calls *all = ctx;
    struct command *command = NEW(struct command);
    command->call = call;
    command->cancels = true;
    (void)submit_command_take(all, command);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct http_calls *http_calls_new(const struct http_calls_options *options)
{
    struct http_calls *all = NEW(struct http_calls);
    all->options = *options;
    all->agent = alloc_string(options->agent);
    if (options->override != NULL) {
        all->override = *options->override;
        all->options.override = &all->override;
        all->options.proxies.no_proxy = "*"; /* The override must be reached directly. */
    }
    all->port = (struct http_port){.ctx = all, .request = port_request, .cancel = port_cancel};
    /* The loop needs descriptors, which may be exhausted by the time of the first request. */
    all->loop = loop_new();
    all->client =
        http_client_new(&(struct http_client_options){.loop = all->loop,
                                                      .agent = all->agent,
                                                      .blocked_calls = options->blocked_calls,
                                                      .connect_to = all->options.override,
                                                      .proxies = all->options.proxies});
    loop_on_wake(all->loop, process_commands, all);
    pthread_mutex_init(&all->lock, NULL);
    queue_init(&all->commands, COMMANDS_MAX, wake_loop, all);
    LIST_INIT(&all->calls);
    return all;
}

void http_calls_stop(struct http_calls *all)
{
    if (all == NULL) {
        return;
    }
    pthread_mutex_lock(&all->lock);
    bool stopped = all->stopped;
    all->stopped = true;
    pthread_mutex_unlock(&all->lock);
    if (stopped) {
        return;
    }
    if (all->started) {
        loop_stop(all->loop);
        pthread_join(all->thread, NULL);
        for (struct call *c = LIST_FIRST(&all->calls), *next; c != NULL; c = next) {
            next = LIST_NEXT(c, link);
            call_free(c);
        }
    }
    http_client_free(all->client);
    struct command *command;
    while ((command = queue_pop(&all->commands)) != NULL) {
        command_free(command);
    }
}

void http_calls_free(struct http_calls *all)
{
    if (all == NULL) {
        return;
    }
    http_calls_stop(all);
    loop_free(all->loop);
    queue_close(&all->commands);
    pthread_mutex_destroy(&all->lock);
    free(all->agent);
    free(all);
}

const struct http_port *http_calls_port(const struct http_calls *all)
{
    return &all->port;
}
