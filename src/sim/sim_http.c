#include "sim/sim_http.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "base/min.h"
#include "script/script.h"
#include "sim/http_servers.h"
#include "sim/process/internal.h"
#include "wire/http_reply.h"

/* Latency of a failed connection attempt. */
enum { REFUSAL_US_MIN = 100, REFUSAL_US_MAX = 3000 };
/* Combined with the host index, distinguishes an arrival from other events in the trace hash. */
enum { TRACE_ARRIVAL = 0x700 };

/* A request on its way to the server. Its exchange owns it until it is sent. After that, it is
 * freed by on_arrival(), and may outlive the exchange and the sending process. */
struct sim_http_flight {
    struct sim_process *process; /* valid for the whole simulation */
    uint64_t key;                /* identifies the exchange, which may have finished */
    uint64_t action;             /* see script_actions.h */
    struct http_incoming request;
    char *method, *url;
    struct slice fields, body;
    enum http_outcome outcome;
    uint64_t round_trip_us; /* time from sending until the response, without injected faults */
    uint64_t reply_us;      /* true time of the response; valid once sent */
    LIST_ENTRY(sim_http_flight) link;
};

/* The client's next step in an exchange. The steps after STEP_SEND end the exchange. */
enum step { STEP_NONE, STEP_SEND, STEP_REFUSE, STEP_REPLY, STEP_DISCONNECT, STEP_TIMEOUT };

/* A script's call, from the request until its reply or cancellation. */
struct exchange {
    struct sim_http *http;
    uint64_t number; /* unique within the incarnation */
    uint64_t call;
    uint64_t action;                /* see script_actions.h */
    struct sim_http_flight *flight; /* NULL once sent */
    uint64_t received;              /* number in http_servers, assigned on arrival */
    size_t reply_bytes_max;
    uint64_t called_us, deadline_us; /* true time */
    /* First step deferred while the process is paused. */
    enum step deferred;
    LIST_ENTRY(exchange) link;
};

struct sim_http {
    struct sim_process *process;
    uint64_t incarnation;
    struct script_host *host;
    struct rng rng;
    struct http_port port;
    uint64_t last_number;
    LIST_HEAD(, exchange) exchanges;
};

/* ---- lookup and replies ---------------------------------------------------------------------- */

static struct world *get_world(const struct sim_http *http)
{
    return http->process->world;
}

/* Returns a timer key that identifies the exchange across incarnations. */
static uint64_t timer_key(const struct exchange *exchange)
{
    return exchange->http->incarnation << 32 | (exchange->number & UINT32_MAX);
}

/* Returns NULL if the exchange has finished or its process has exited. */
static struct exchange *find_exchange(struct sim_process *p, uint64_t key)
{
    struct sim_http *http = sim_scripts_http(p->scripts);
    struct exchange *exchange;
    if (http == NULL || http->incarnation != key >> 32) {
        return NULL;
    }
    LIST_FOREACH (exchange, &http->exchanges, link) {
        if ((exchange->number & UINT32_MAX) == (key & UINT32_MAX)) {
            return exchange;
        }
    }
    return NULL;
}

static void flight_free(struct sim_http_flight *f)
{
    LIST_REMOVE(f, link);
    free(f->method);
    free(f->url);
    slice_close(&f->fields);
    slice_close(&f->body);
    free(f);
}

static void exchange_free(struct exchange *exchange)
{
    if (exchange->flight != NULL) {
        flight_free(exchange->flight);
    }
    LIST_REMOVE(exchange, link);
    free(exchange);
}

/* Replies to the script and frees the exchange. `reply` may be NULL. */
static void finish_exchange(struct exchange *exchange, enum err err, const char *message,
                            struct buffer *reply)
{
    script_actions_on_reply(exchange->http->process->options.actions, exchange->action, err);
    script_host_reply(exchange->http->host, exchange->call, err, message,
                      reply != NULL ? slice_copy(buffer_bytes(reply)) : (struct slice){0});
    exchange_free(exchange);
}

static void deliver_response(struct exchange *exchange)
{
    struct http_servers *servers = exchange->http->process->options.http_servers;
    struct buffer out = {0};
    struct http_reply response;
    http_servers_write_response(servers, exchange->received, &out);
    if (read_http_reply(buffer_bytes(&out), &response) == ERR_OK &&
        response.body.size > exchange->reply_bytes_max) {
        finish_exchange(exchange, ERR_TOO_LARGE, "response exceeds max_bytes", NULL);
    } else {
        http_servers_mark_delivered(servers, exchange->received);
        script_actions_set_status(exchange->http->process->options.actions, exchange->action,
                                  http_servers_received(servers, exchange->received)->status);
        finish_exchange(exchange, ERR_OK, NULL, &out);
    }
    buffer_close(&out);
}

/* ---- request lifecycle ----------------------------------------------------------------------- */

static void schedule(struct exchange *exchange, uint64_t time_us, world_fn fn)
{
    world_at(get_world(exchange->http), time_us, fn, exchange->http->process, timer_key(exchange));
}

static void on_refusal(void *ctx, uint64_t key);
static void on_reply(void *ctx, uint64_t key);
static void on_disconnect(void *ctx, uint64_t key);

/* Delivers or drops a sent request, even if the sender has exited. */
static void on_arrival(void *ctx, uint64_t arg)
{
    struct sim_http_flight *f = ctx;
    struct sim_process *p = f->process;
    struct exchange *exchange = find_exchange(p, f->key);
    (void)arg;
    if (f->outcome != HTTP_LOST) {
        uint64_t now_us = world_now_us(p->world);
        uint64_t number =
            http_servers_receive(p->options.http_servers, &f->request, f->outcome, now_us);
        world_mix(p->world, TRACE_ARRIVAL | p->options.host, number);
        if (exchange != NULL) {
            exchange->received = number;
        }
        script_actions_on_effect(p->options.actions, f->action);
    }
    /* If the client hears nothing, the exchange will time out. */
    const bool is_silent =
        script_actions_fault(p->options.actions, f->action).kind == CALL_FAULT_LOSE_REPLY ||
        f->outcome == HTTP_NO_RESPONSE;
    if (exchange != NULL && !is_silent) {
        const bool has_response = f->outcome == HTTP_REPLIED || f->outcome == HTTP_ERROR;
        schedule(exchange, f->reply_us, has_response ? on_reply : on_disconnect);
    }
    flight_free(f);
}

static void refuse(struct exchange *exchange)
{
    finish_exchange(exchange, ERR_UNREACHABLE,
                    "cannot connect: connection refused by the scenario's server", NULL);
}

static void send_request(struct exchange *exchange)
{
    struct sim_http_flight *f = exchange->flight;
    const struct call_fault fault =
        script_actions_fault(f->process->options.actions, exchange->action);
    const uint64_t now_us = world_now_us(get_world(exchange->http));
    if (fault.kind == CALL_FAULT_LOSE_REQUEST) {
        return; /* The exchange will time out. */
    }
    if (f->outcome == HTTP_CONNECT_FAILED) {
        refuse(exchange);
        return;
    }
    if (fault.kind == CALL_FAULT_REFUSE) {
        schedule(exchange, now_us + fault.delay_us, on_refusal);
        return;
    }
    if (fault.kind == CALL_FAULT_ERROR) {
        f->outcome = HTTP_ERROR;
        f->request.error_status = fault.status;
    }
    /* The delay of a fault counts from the call, as the timeout does. A delay below the timeout
     * therefore stays below it, however long connecting took. */
    const uint64_t delayed_us = exchange->called_us + fault.delay_us;
    uint64_t arrival_us = now_us + f->round_trip_us / 2;
    if (fault.kind == CALL_FAULT_LATE) {
        arrival_us = max_u64(arrival_us, delayed_us);
    }
    f->reply_us = max_u64(now_us + f->round_trip_us, delayed_us);
    exchange->flight = NULL;
    world_at(get_world(exchange->http), arrival_us, on_arrival, f, 0);
}

static void run_step(struct exchange *exchange, enum step step)
{
    switch (step) {
    case STEP_SEND:
        send_request(exchange);
        return;
    case STEP_REFUSE:
        refuse(exchange);
        return;
    case STEP_REPLY:
        deliver_response(exchange);
        return;
    case STEP_DISCONNECT:
        finish_exchange(exchange, ERR_UNREACHABLE,
                        "connection closed before the response was complete", NULL);
        return;
    case STEP_TIMEOUT:
        finish_exchange(exchange, ERR_TIMEOUT, "the server did not respond in time", NULL);
        return;
    case STEP_NONE:
        return;
    }
}

static void run_or_defer_step(struct sim_process *p, uint64_t key, enum step step)
{
    struct exchange *exchange = find_exchange(p, key);
    if (exchange == NULL) {
        return;
    }
    if (!p->paused) {
        run_step(exchange, step);
    } else if (exchange->deferred == STEP_NONE) {
        exchange->deferred = step;
    }
}

static void on_send(void *ctx, uint64_t key)
{
    run_or_defer_step(ctx, key, STEP_SEND);
}

static void on_refusal(void *ctx, uint64_t key)
{
    run_or_defer_step(ctx, key, STEP_REFUSE);
}

static void on_reply(void *ctx, uint64_t key)
{
    struct sim_process *p = ctx;
    const struct exchange *exchange = find_exchange(p, key);
    if (exchange == NULL) {
        return;
    }
    /* If the server's handler is still running, this function is called again when it has
     * returned. */
    const struct http_waiter waiter = {.resume = on_reply, .ctx = p, .key = key};
    const bool must_wait = http_servers_await(p->options.http_servers, exchange->received, waiter);
    if (!must_wait) {
        run_or_defer_step(p, key, STEP_REPLY);
    }
}

static void on_disconnect(void *ctx, uint64_t key)
{
    run_or_defer_step(ctx, key, STEP_DISCONNECT);
}

static void on_timeout(void *ctx, uint64_t key)
{
    run_or_defer_step(ctx, key, STEP_TIMEOUT);
}

void sim_http_resume(struct sim_http *http)
{
    for (struct exchange *exchange = LIST_FIRST(&http->exchanges), *next; exchange != NULL;
         exchange = next) {
        next = LIST_NEXT(exchange, link);
        enum step step = exchange->deferred;
        exchange->deferred = STEP_NONE;
        /* Only the first step was kept, so a timeout that fired during the pause is lost. The
         * other steps end the exchange anyway, but sending would leave it without a timer. */
        if (step == STEP_SEND && world_now_us(get_world(http)) >= exchange->deadline_us) {
            step = STEP_TIMEOUT;
        }
        run_step(exchange, step);
    }
}

/* ---- port operations ------------------------------------------------------------------------- */

static struct slice encode_fields(const struct http_spec *spec)
{
    struct buffer out = {0};
    write_array(&out, (uint32_t)(2 * spec->fields_count));
    for (size_t i = 0; i < spec->fields_count; i++) {
        write_text(&out, spec->fields[i].name);
        write_text(&out, spec->fields[i].value);
    }
    struct slice encoded = slice_copy(buffer_bytes(&out));
    buffer_close(&out);
    return encoded;
}

static struct sim_http_flight *flight_new(struct exchange *exchange, const char *url,
                                          const struct http_spec *spec)
{
    struct sim_http_flight *f = NEW(struct sim_http_flight);
    f->process = exchange->http->process;
    LIST_INSERT_HEAD(&f->process->flights, f, link);
    f->key = timer_key(exchange);
    f->action = exchange->action;
    f->method = alloc_string(spec->method);
    f->url = alloc_string(url);
    f->fields = encode_fields(spec);
    f->body = slice_copy(spec->body);
    f->request = (struct http_incoming){.host = f->process->options.host,
                                        .method = f->method,
                                        .url = f->url,
                                        .fields = slice_bytes(f->fields),
                                        .body = slice_bytes(f->body)};
    return f;
}

/* Picks the outcome and the latency of the request, and schedules its sending for the time at which
 * the attempt to connect ends. */
static void schedule_send(struct exchange *exchange, const struct http_server_rule *rule)
{
    struct sim_http *http = exchange->http;
    struct sim_http_flight *f = exchange->flight;
    f->outcome = http_servers_pick_outcome(rule, http->process->options.host, &http->rng);
    uint64_t connect_us;
    if (f->outcome == HTTP_CONNECT_FAILED) {
        connect_us = rng_range(&http->rng, REFUSAL_US_MIN, REFUSAL_US_MAX);
    } else {
        const uint64_t latency_us = sim_span_sample(rule->latency, &http->rng);
        connect_us = rng_range(&http->rng, 0, latency_us / 2 + 1);
        f->round_trip_us = latency_us - connect_us;
    }
    schedule(exchange, world_now_us(get_world(http)) + connect_us, on_send);
}

static void port_request(void *ctx, uint64_t call, const struct http_spec *spec)
{
    struct sim_http *http = ctx;
    struct sim_process *p = http->process;
    uint64_t now_us = world_now_us(p->world);
    char url[URL_TEXT_MAX];
    const struct http_server_rule *rule =
        http_servers_find(p->options.http_servers, url_text(spec->url, url));
    if (rule == NULL) {
        struct errmsg errmsg;
        err_format(&errmsg, ERR_UNREACHABLE,
                   "cannot connect to %.100s: the scenario has no such server (c:http_server(url, "
                   "{ ... }))",
                   url);
        script_host_reply(http->host, call, ERR_UNREACHABLE, errmsg.text, (struct slice){0});
        return;
    }
    char line[URL_TEXT_MAX + 32];
    snprintf(line, sizeof line, "http %s %s", spec->method, url);
    p->watch->script_log(p->watch->ctx, p->options.host, line);
    struct exchange *exchange = NEW(struct exchange);
    exchange->http = http;
    exchange->number = ++http->last_number;
    exchange->call = call;
    exchange->action = script_actions_begin_http(
        p->options.actions,
        (struct script_action_origin){.scripts = http->host, .host = p->options.host}, spec,
        rule->url);
    exchange->reply_bytes_max = spec->is_probe ? SIZE_MAX : spec->reply_bytes_max;
    LIST_INSERT_HEAD(&http->exchanges, exchange, link);
    exchange->flight = flight_new(exchange, url, spec);
    schedule_send(exchange, rule);
    exchange->called_us = now_us;
    exchange->deadline_us = now_us + spec->timeout_us;
    schedule(exchange, exchange->deadline_us, on_timeout);
}

static void port_cancel(void *ctx, uint64_t call)
{
    struct sim_http *http = ctx;
    struct exchange *exchange;
    LIST_FOREACH (exchange, &http->exchanges, link) {
        if (exchange->call == call) {
            exchange_free(exchange);
            return;
        }
    }
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct sim_http *sim_http_new(struct sim_process *p, uint64_t seed)
{
    struct sim_http *http = NEW(struct sim_http);
    http->process = p;
    http->incarnation = p->incarnations;
    rng_seed(&http->rng, seed);
    LIST_INIT(&http->exchanges);
    http->port = (struct http_port){.ctx = http, .request = port_request, .cancel = port_cancel};
    return http;
}

void sim_http_set_host(struct sim_http *http, struct script_host *host)
{
    http->host = host;
}

const struct http_port *sim_http_port(const struct sim_http *http)
{
    return &http->port;
}

void sim_http_free(struct sim_http *http)
{
    for (struct exchange *exchange = LIST_FIRST(&http->exchanges), *next; exchange != NULL;
         exchange = next) {
        next = LIST_NEXT(exchange, link);
        exchange_free(exchange);
    }
    free(http);
}

void sim_http_drop_in_flight(struct sim_process *p)
{
    for (struct sim_http_flight *f = LIST_FIRST(&p->flights), *next; f != NULL; f = next) {
        next = LIST_NEXT(f, link);
        flight_free(f);
    }
}
