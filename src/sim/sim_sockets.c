#include "sim/sim_sockets.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "base/min.h"
#include "script/script.h"
#include "sim/process/internal.h"
#include "wire/writer.h"

enum { DEPARTURE_US_MIN = 20, DEPARTURE_US_MAX = 200 };
enum { ADDRESS_MAX = SOCKET_HOST_MAX + 16, UDP_BYTES_MAX = 65507 };
enum { SHORT_READ_ODDS = 4 };

/* Received data: a datagram, or the bytes of one send by a server. */
struct segment {
    struct buffer data;
    STAILQ_ENTRY(segment) link;
};

/* A socket outlives port_close(). It is freed when its last departure has left the process, or by
 * sim_sockets_free(). */
struct sim_socket {
    struct sim_sockets *all;
    uint64_t number;           /* identifies the connection to the server, also across restarts */
    char address[ADDRESS_MAX]; /* of the server */
    bool is_datagram;
    bool is_closed; /* the script has closed the socket */
    bool has_ended; /* the server has finished sending */
    uint64_t timeout_us;
    uint64_t setup_call; /* pending connect() or start_tls(), or 0 */
    uint64_t wait_call;  /* pending wait(), or 0 */
    uint64_t action; /* the last action (script_actions.h) that has left and has no reply, or 0 */
    char *error;     /* reported after the unread data; may be NULL */
    STAILQ_HEAD(, segment) unread;
    size_t unread_bytes;
    LIST_ENTRY(sim_socket) link;
};

/* Something that the script has done and that has not left the process yet. */
struct departure {
    struct sim_socket *socket;
    const char *event; /* see sim_sockets_serve() */
    struct slice data;
    uint64_t action; /* 0 unless it is a send or the connect of a stream */
    bool is_last;    /* the socket is freed afterward */
    STAILQ_ENTRY(departure) link;
};

struct sim_sockets {
    struct sim_process *process;
    uint64_t incarnation;
    struct script_host *host;
    struct rng rng;
    struct sockets_port port;
    uint32_t sockets_created;
    LIST_HEAD(, sim_socket) sockets;
    STAILQ_HEAD(, departure) departures;
};

/* Replies to *call if it is pending, and clears it. */
static void complete_call(struct sim_socket *s, uint64_t *call, enum err err, const char *message)
{
    /* The scripts close their sockets while their host is being destroyed. */
    if (*call != 0 && !s->all->process->terminating) {
        script_host_reply(s->all->host, *call, err, message, (struct slice){0});
    }
    *call = 0;
}

static void finish_action(struct sim_socket *s, enum err err)
{
    script_actions_on_reply(s->all->process->options.actions, s->action, err);
    s->action = 0;
}

static void drop_segment(struct sim_socket *s)
{
    struct segment *first = STAILQ_FIRST(&s->unread);
    STAILQ_REMOVE_HEAD(&s->unread, link);
    buffer_close(&first->data);
    free(first);
}

static void free_socket(struct sim_socket *s)
{
    while (!STAILQ_EMPTY(&s->unread)) {
        drop_segment(s);
    }
    LIST_REMOVE(s, link);
    free(s->error);
    free(s);
}

/* ---- from the scripts to the servers --------------------------------------------------------- */

static void notify_server(const struct sim_socket *s, const char *event, struct bytes data,
                          struct call_fault fault)
{
    struct sim_process *p = s->all->process;
    const struct mock_handler *handler = &p->socket_handler;
    if (handler->submit == NULL) {
        return;
    }
    struct buffer input = {0};
    write_map(&input, 5);
    write_text_field(&input, "event", event);
    write_text(&input, "data");
    write_bin(&input, data);
    write_bool_field(&input, "is_datagram", s->is_datagram);
    write_text_field(&input, "fault", call_fault_name(fault.kind));
    write_u64_field(&input, "delay_ms", fault.delay_us / 1000);
    world_mix_bytes(p->world, buffer_bytes(&input));
    handler->submit(handler->ctx, &(struct mock_call){.handler_id = handler->id,
                                                      .number = s->number,
                                                      .host = p->options.host,
                                                      .input = buffer_bytes(&input)});
    buffer_close(&input);
}

static struct departure *take_departure(struct sim_sockets *all)
{
    struct departure *d = STAILQ_FIRST(&all->departures);
    if (d != NULL) {
        STAILQ_REMOVE_HEAD(&all->departures, link);
    }
    return d;
}

static void free_departure(struct departure *d)
{
    slice_close(&d->data);
    free(d);
}

/* Returns false if the fault discards the request or delays its arrival. */
static bool arrives_at_once(struct call_fault fault)
{
    return fault.kind != CALL_FAULT_LOSE_REQUEST && fault.kind != CALL_FAULT_REFUSE &&
           fault.kind != CALL_FAULT_LATE;
}

/* Passes a departure to the server, which applies its fault, and frees the departure. */
static void depart(struct departure *d)
{
    struct sim_socket *s = d->socket;
    struct script_actions *actions = s->all->process->options.actions;
    /* Not every send gets a reply, so the next action or the close also ends the previous one. */
    if (d->action != 0 || d->is_last) {
        bool was_lost = script_actions_fault(actions, s->action).kind != CALL_FAULT_NONE;
        finish_action(s, was_lost ? ERR_TIMEOUT : ERR_OK);
        s->action = d->action;
    }
    const struct call_fault fault = script_actions_fault(actions, d->action);
    notify_server(s, d->event, slice_bytes(d->data), fault);
    if (arrives_at_once(fault)) {
        script_actions_on_effect(actions, d->action);
    }
    if (d->is_last) {
        free_socket(s);
    }
    free_departure(d);
}

static void depart_all(struct sim_sockets *all)
{
    struct departure *d;
    while ((d = take_departure(all)) != NULL) {
        depart(d);
    }
}

static void on_departure_due(void *ctx, uint64_t incarnation)
{
    struct sim_process *p = ctx;
    if (sim_process_is_current(p, incarnation) && !p->paused) {
        depart_all(sim_scripts_sockets(p->scripts));
    }
}

void sim_sockets_resume(struct sim_sockets *all)
{
    depart_all(all);
}

static struct departure *add_departure(struct sim_socket *s, const char *event, struct bytes data)
{
    struct sim_sockets *all = s->all;
    struct departure *d = NEW(struct departure);
    *d = (struct departure){.socket = s, .event = event, .data = slice_copy(data)};
    /* One timer sends the whole queue, so only the first departure starts it. */
    if (STAILQ_EMPTY(&all->departures) && !all->process->terminating) {
        world_after(all->process->world, rng_range(&all->rng, DEPARTURE_US_MIN, DEPARTURE_US_MAX),
                    on_departure_due, all->process, all->incarnation);
    }
    STAILQ_INSERT_TAIL(&all->departures, d, link);
    return d;
}

static uint64_t begin_action(const struct sim_socket *s, const char *call, struct bytes data)
{
    struct sim_process *p = s->all->process;
    const struct script_socket_call what = {.call = call,
                                            .address = s->address,
                                            .data = data,
                                            .is_datagram = s->is_datagram,
                                            .timeout_us = s->timeout_us};
    return script_actions_begin_socket(
        p->options.actions,
        (struct script_action_origin){.scripts = s->all->host, .host = p->options.host}, &what);
}

/* ---- from the servers to the scripts --------------------------------------------------------- */

/* Returns NULL if the script has closed the socket or its process has exited. */
static struct sim_socket *find_socket(struct sim_process *p, uint64_t number)
{
    struct sim_sockets *all = sim_scripts_sockets(p->scripts);
    if (all == NULL) {
        return NULL;
    }
    struct sim_socket *s;
    LIST_FOREACH (s, &all->sockets, link) {
        if (s->number == number) {
            return s->is_closed ? NULL : s;
        }
    }
    return NULL;
}

static void add_segment(struct sim_socket *s, struct bytes data)
{
    struct segment *segment = NEW(struct segment);
    buffer_add_bytes(&segment->data, data);
    STAILQ_INSERT_TAIL(&s->unread, segment, link);
    s->unread_bytes += data.size;
}

static void fail_socket(struct sim_socket *s, struct bytes message)
{
    struct buffer text = {0};
    buffer_add_bytes(&text, message);
    free(s->error);
    s->error = alloc_string(buffer_text(&text));
    buffer_close(&text);
    complete_call(s, &s->setup_call, ERR_UNREACHABLE, s->error);
}

enum err sim_sockets_deliver(struct sim_process *p, uint64_t connection,
                             enum sim_socket_input input, struct bytes data)
{
    struct sim_socket *s = find_socket(p, connection);
    if (s == NULL) {
        return ERR_NOT_FOUND;
    }
    if (input == SIM_SOCKET_DATA && s->unread_bytes >= SOCKET_CHUNK_BYTES) {
        return ERR_BUSY;
    }
    world_mix(p->world, connection, input);
    switch (input) {
    case SIM_SOCKET_ACCEPT:
        complete_call(s, &s->setup_call, ERR_OK, NULL);
        break;
    case SIM_SOCKET_DATA:
        add_segment(s, data);
        break;
    case SIM_SOCKET_END:
        s->has_ended = true;
        break;
    case SIM_SOCKET_FAIL:
        fail_socket(s, data);
        break;
    }
    finish_action(s, input == SIM_SOCKET_FAIL ? ERR_UNREACHABLE : ERR_OK);
    complete_call(s, &s->wait_call, ERR_OK, NULL);
    return ERR_OK;
}

void sim_sockets_serve(struct sim_process *p, const struct mock_handler *handler)
{
    p->socket_handler = *handler;
}

/* ---- port operations ------------------------------------------------------------------------- */

static void format_address(const struct socket_spec *spec, char out[ADDRESS_MAX])
{
    const bool is_path = spec->port == 0;
    if (is_path) {
        snprintf(out, ADDRESS_MAX, "unix:%s", spec->host);
    } else if (strchr(spec->host, ':') != NULL) {
        snprintf(out, ADDRESS_MAX, "[%s]:%u", spec->host, spec->port);
    } else {
        snprintf(out, ADDRESS_MAX, "%s:%u", spec->host, spec->port);
    }
}

static void *port_connect(void *ctx, uint64_t call, const struct socket_spec *spec)
{
    struct sim_sockets *all = ctx;
    struct sim_socket *s = NEW(struct sim_socket);
    all->sockets_created++;
    *s = (struct sim_socket){.all = all,
                             .number = all->incarnation << 32 | all->sockets_created,
                             .is_datagram = spec->is_datagram,
                             .timeout_us = spec->timeout_us,
                             .setup_call = call};
    STAILQ_INIT(&s->unread);
    LIST_INSERT_HEAD(&all->sockets, s, link);
    format_address(spec, s->address);
    if (all->process->socket_handler.submit == NULL) {
        struct errmsg errmsg;
        err_format(&errmsg, ERR_UNREACHABLE,
                   "cannot connect to %s: the scenario has no such server (c:%s_server)",
                   s->address, s->is_datagram ? "udp" : "tcp");
        complete_call(s, &s->setup_call, ERR_UNREACHABLE, errmsg.text);
        return s;
    }
    struct departure *d = add_departure(s, "connect", bytes_of_string(s->address));
    if (!s->is_datagram) { /* Connecting a datagram socket sends nothing. */
        d->action = begin_action(s, "connect", (struct bytes){0});
    }
    return s;
}

static void port_start_tls(void *socket, uint64_t call, const struct socket_tls *tls)
{
    struct sim_socket *s = socket;
    s->setup_call = call;
    if (s->error != NULL || s->has_ended) {
        complete_call(s, &s->setup_call, ERR_UNREACHABLE,
                      "the connection was closed before the TLS handshake");
    } else {
        add_departure(s, "tls", bytes_of_string(tls->server_name));
    }
}

static enum err port_send(void *socket, struct bytes data, size_t *sent, struct errmsg *errmsg)
{
    struct sim_socket *s = socket;
    if (s->error != NULL) {
        return err_format(errmsg, ERR_UNREACHABLE, "%s", s->error);
    }
    if (s->is_datagram && data.size > UDP_BYTES_MAX) {
        return err_format(errmsg, ERR_TOO_LARGE, "cannot send to %s: message too long", s->address);
    }
    struct departure *d = add_departure(s, "data", data);
    d->action = begin_action(s, "send", data);
    *sent = data.size;
    return ERR_OK;
}

/* A stream does not preserve the boundaries of sends, and a script must not rely on them. One in
 * SHORT_READ_ODDS reads from a stream therefore returns only a part of the available data. */
static size_t pick_receive_size(struct sim_socket *s, size_t available)
{
    const size_t size = min_u64(available, SOCKET_CHUNK_BYTES);
    const bool can_split = !s->is_datagram && size > 1;
    if (can_split && rng_range(&s->all->rng, 0, SHORT_READ_ODDS) == 0) {
        return rng_range(&s->all->rng, 1, size);
    }
    return size;
}

static enum err port_receive(void *socket, uint8_t out[SOCKET_CHUNK_BYTES], size_t *size,
                             struct errmsg *errmsg)
{
    struct sim_socket *s = socket;
    struct segment *first = STAILQ_FIRST(&s->unread);
    *size = 0;
    if (first == NULL && s->error != NULL) {
        return err_format(errmsg, ERR_UNREACHABLE, "%s", s->error);
    }
    if (first == NULL) {
        return s->has_ended ? ERR_OK : ERR_BUSY;
    }
    *size = pick_receive_size(s, first->data.size);
    if (*size > 0) {
        memcpy(out, first->data.data, *size);
        buffer_consume(&first->data, *size);
        s->unread_bytes -= *size;
    }
    if (first->data.size == 0) {
        drop_segment(s);
    }
    return ERR_OK;
}

/* Sending is never BUSY, so the direction is always SOCKET_RECEIVE. */
static void port_wait(void *socket, uint64_t call, enum socket_direction direction)
{
    (void)direction;
    ((struct sim_socket *)socket)->wait_call = call;
}

static void port_shutdown(void *socket)
{
    add_departure(socket, "shutdown", (struct bytes){0});
}

static bool port_is_drained(void *socket)
{
    (void)socket;
    return true;
}

/* Even a reset does not recall earlier data, which a real kernel has usually transmitted. */
static void port_close(void *socket, bool resets)
{
    struct sim_socket *s = socket;
    s->is_closed = true;
    complete_call(s, &s->setup_call, ERR_UNREACHABLE, "the socket was closed");
    complete_call(s, &s->wait_call, ERR_OK, NULL);
    struct departure *d = add_departure(s, resets ? "reset" : "close", (struct bytes){0});
    d->is_last = true;
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct sim_sockets *sim_sockets_new(struct sim_process *p, uint64_t seed)
{
    struct sim_sockets *all = NEW(struct sim_sockets);
    all->process = p;
    all->incarnation = p->incarnations;
    rng_seed(&all->rng, seed);
    LIST_INIT(&all->sockets);
    STAILQ_INIT(&all->departures);
    all->port = (struct sockets_port){.ctx = all,
                                      .per_app_max = SOCKETS_PER_APP_MAX,
                                      .connect = port_connect,
                                      .start_tls = port_start_tls,
                                      .send = port_send,
                                      .receive = port_receive,
                                      .wait = port_wait,
                                      .shutdown = port_shutdown,
                                      .is_drained = port_is_drained,
                                      .close = port_close};
    return all;
}

void sim_sockets_set_host(struct sim_sockets *all, struct script_host *host)
{
    all->host = host;
}

const struct sockets_port *sim_sockets_port(const struct sim_sockets *all)
{
    return &all->port;
}

void sim_sockets_free(struct sim_sockets *all, bool is_graceful)
{
    if (is_graceful) {
        depart_all(all);
    }
    struct departure *d;
    while ((d = take_departure(all)) != NULL) {
        free_departure(d);
    }
    for (struct sim_socket *s = LIST_FIRST(&all->sockets), *next; s != NULL; s = next) {
        next = LIST_NEXT(s, link);
        notify_server(s, "reset", (struct bytes){0}, (struct call_fault){0});
        free_socket(s);
    }
    free(all);
}
