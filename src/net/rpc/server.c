#include "net/rpc/server.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/peer_user.h"
#include "net/rpc/refusal.h"
#include "net/rpc/server_internal.h"
#include "net/socket.h"
#include "wire/reason.h"

enum {
    INTAKE_US = 1000, /* time budget per round for reading clients */
    TICK_US = 1000000,
    REQUEST_BYTES_PER_S_MIN = 16 << 10, /* input extends request_ms at this rate */
    SPARE_CALLS_MAX = 4096,
    CONNECTION_LIMIT_FACTOR = 16, /* hard limit per connection, as a multiple of output_bytes_max */
};

/* ---- calls ----------------------------------------------------------------------------------- */

static struct rpc_call *alloc_call(struct rpc_server *s)
{
    struct rpc_call *call = LIST_FIRST(&s->spare);
    if (call == NULL) {
        return NEW(struct rpc_call);
    }
    LIST_REMOVE(call, entry);
    s->spare_count--;
    *call = (struct rpc_call){0};
    return call;
}

void rpc_server_dispatch(struct rpc_connection *c, const struct rpc_message *m)
{
    struct rpc_server *s = c->server;
    struct rpc_call *call = alloc_call(s);
    call->connection = c;
    call->msgid = m->msgid;
    call->is_notification = m->type == RPC_NOTIFY;
    LIST_INSERT_HEAD(&c->calls, call, entry);
    c->in_flight++;
    s->in_flight++;
    s->requests_total++;
    s->callbacks.on_request(s->callbacks.ctx, call, m->method, m->params);
}

void rpc_call_set_waiting(struct rpc_call *call)
{
    ASSERT(!call->is_waiting);
    call->is_waiting = true;
    call->connection->waiting++;
}

/* Releases a call. May free its connection and, if it is closed, the server. */
static void end_call(struct rpc_call *call)
{
    struct rpc_connection *c = call->connection;
    struct rpc_server *s = c->server;
    ASSERT(c->in_flight > 0);
    LIST_REMOVE(call, entry);
    if (call->is_waiting) {
        c->waiting--;
    }
    c->in_flight--;
    s->in_flight--;
    call->connection = NULL; /* Makes a second reply fail an assertion. */
    if (s->spare_count < SPARE_CALLS_MAX && !s->closed) {
        LIST_INSERT_HEAD(&s->spare, call, entry);
        s->spare_count++;
    } else {
        free(call);
    }
    rpc_connection_resume(c);
    rpc_connection_close_if_done(c);
}

/* ---- users ----------------------------------------------------------------------------------- */

static enum rpc_class class_of(share_id user)
{
    if (user == SHARE_UNAUTHENTICATED) {
        return RPC_CLASS_UNAUTHENTICATED;
    }
    return user == SHARE_EXEMPT ? RPC_CLASS_EXEMPT : RPC_CLASS_USER;
}

/* Moves the connection's slot and charges to a user. If the user has too many connections, this one
 * becomes unauthenticated. */
static void set_user(struct rpc_connection *c, share_id user)
{
    struct rpc_server *s = c->server;
    share_release(&c->slot);
    c->user = user;
    if (user != SHARE_UNAUTHENTICATED && !share_acquire(&s->slots, user, 1, &c->slot)) {
        c->user = SHARE_UNAUTHENTICATED;
        c->has_identity = false;
        s->rejected_total++;
    }
    c->class = class_of(c->user);
    c->account = budget_account(s->options.budget, c->user);
    rpc_connection_update_applicant(c);
    rpc_server_charge(c);
}

void rpc_server_identify(struct rpc_connection *c)
{
    struct rpc_server *s = c->server;
    const struct authenticator *a = s->options.authenticator;
    /* The authenticator examines a connection through a call, so it gets a temporary one. */
    share_id user = a->identify_rpc(a->ctx, &(struct rpc_call){.connection = c});
    /* A client that loses its authentication in set_user() gets the full time to log in again. */
    if (c->class != RPC_CLASS_UNAUTHENTICATED) {
        c->login_deadline_us = clock_now_us(&s->clock) + AUTHENTICATION_TIMEOUT_US;
    }
    if (c->class == RPC_CLASS_USER && c->user == user) {
        return;
    }
    set_user(c, user);
}

bool rpc_call_admit(struct rpc_call *call)
{
    struct rpc_connection *c = call->connection;
    if (c->server->options.authenticator != NULL) {
        rpc_server_identify(c);
    }
    return c->class != RPC_CLASS_UNAUTHENTICATED;
}

/* Treats the connections of removed users as unauthenticated. */
static void revalidate_users(struct rpc_server *s)
{
    const struct authenticator *a = s->options.authenticator;
    if (a == NULL || a->version(a->ctx) == s->users_version) {
        return;
    }
    s->users_version = a->version(a->ctx);
    struct rpc_connection *c;
    TAILQ_FOREACH (c, &s->connections, entry) {
        if (!rpc_connection_is_closed(c) && c->class != RPC_CLASS_UNAUTHENTICATED) {
            rpc_server_identify(c);
        }
    }
}

/* ---- memory ---------------------------------------------------------------------------------- */

/* A buffer is charged by capacity, because a client can leave the last bytes of a large reply
 * unread. An empty output buffer is not charged, because tick() frees it. */
void rpc_server_charge(struct rpc_connection *c)
{
    size_t bytes = 0;
    if (!rpc_connection_is_closed(c)) {
        bytes = c->in.capacity + (c->out.size > 0 ? c->out.capacity : 0);
    }
    bool has_grown = bytes > c->buffers.bytes;
    budget_charge_set(&c->buffers, c->account, bytes);
    applicant_report(&c->applicant, bytes, false);
    if (has_grown && bytes > BUDGET_SMALL_BYTES && budget_is_exceeded(c->account)) {
        /* The caller may still be using the connection, so evictions are left to flush(). */
        c->server->is_over_budget = true;
        loop_schedule(c->server->loop, LOOP_FLUSH);
    }
}

/* Returns the connection that has been silent longest among the connections that the budget
 * requires to be closed, or NULL. */
static struct rpc_connection *find_connection_to_evict(struct rpc_server *s, uint64_t now_us)
{
    struct rpc_connection *c, *found = NULL;
    TAILQ_FOREACH (c, &s->connections, entry) {
        if (c->buffers.bytes > BUDGET_SMALL_BYTES &&
            (found == NULL || c->active_us < found->active_us) &&
            budget_requires_eviction(c->account, now_us - c->active_us)) {
            found = c;
        }
    }
    return found;
}

static void enforce_budget(struct rpc_server *s)
{
    uint64_t now_us = clock_now_us(&s->clock);
    struct rpc_connection *c;
    while ((c = find_connection_to_evict(s, now_us)) != NULL) {
        budget_report_eviction(s->options.budget, c->user,
                               rpc_call_client(&(struct rpc_call){.connection = c}));
        rpc_connection_close(c);
    }
    s->is_over_budget = false;
}

struct budget_account *rpc_call_account(const struct rpc_call *call)
{
    return call->connection->account;
}

/* ---- the client's identity ------------------------------------------------------------------- */

bool rpc_call_is_from_owner(struct rpc_call *call)
{
    struct rpc_connection *c = call->connection;
    if (!c->owner_checked) {
        c->is_owner = !rpc_connection_is_closed(c) && peer_is_owner(c->stream.fd);
        c->owner_checked = true;
    }
    return c->is_owner;
}

bool rpc_call_uid(const struct rpc_call *call, uid_t *out)
{
    return !rpc_connection_is_closed(call->connection) &&
           peer_user(call->connection->stream.fd, out);
}

bool rpc_call_verify_login(struct rpc_call *call, const struct login_proof *proof)
{
    struct rpc_connection *c = call->connection;
    if (c->stream.tls == NULL || c->login_checked) {
        return false;
    }
    c->login_checked = true;
    return login_verify(c->stream.tls, proof);
}

bool rpc_call_key(const struct rpc_call *call, uint8_t out[TLS_HASH_BYTES])
{
    const struct tls_stream *s = call->connection->stream.tls;
    return s != NULL && tls_stream_key(s, out);
}

const uint8_t *rpc_call_identity(const struct rpc_call *call)
{
    return call->connection->has_identity ? call->connection->identity : NULL;
}

void rpc_call_set_identity(struct rpc_call *call, const uint8_t identity[RPC_IDENTITY_BYTES])
{
    memcpy(call->connection->identity, identity, RPC_IDENTITY_BYTES);
    call->connection->has_identity = true;
}

void rpc_call_set_login_postponed(struct rpc_call *call, bool is_postponed)
{
    call->connection->is_login_postponed = is_postponed;
}

bool rpc_call_is_login_postponed(const struct rpc_call *call)
{
    return call->connection->is_login_postponed;
}

const char *rpc_call_client(const struct rpc_call *call)
{
    struct rpc_connection *c = call->connection;
    if (c->client == NULL) {
        char text[ADDRESS_TEXT_MAX];
        c->client = alloc_string(socket_address_text(&c->from, text));
    }
    return c->client;
}

/* ---- replies --------------------------------------------------------------------------------- */

bool rpc_call_can_reply(struct rpc_call *call)
{
    struct rpc_connection *c = call->connection;
    if (rpc_connection_is_closed(c) || rpc_connection_has_capacity(c)) {
        return true;
    }
    c->needs_drain = true;
    return false;
}

static bool expects_reply(const struct rpc_call *call)
{
    ASSERT(call->connection != NULL);
    return !rpc_connection_is_closed(call->connection) && !call->is_notification;
}

/* Returns true if a result must be dropped. Backpressure alone does not bound the output, because a
 * command that has been committed produces its result whether or not the client reads. */
static bool exceeds_output_limit(const struct rpc_call *call, size_t size)
{
    const struct rpc_connection *c = call->connection;
    if (size <= BUDGET_SMALL_BYTES) {
        return false;
    }
    size_t unsent_max = (size_t)CONNECTION_LIMIT_FACTOR * c->server->options.output_bytes_max;
    return budget_is_exceeded(c->account) || rpc_connection_unsent(c) > unsent_max;
}

void rpc_reply(struct rpc_call *call, struct bytes result)
{
    if (expects_reply(call) && exceeds_output_limit(call, result.size)) {
        rpc_fail(
            call, ERR_OUTCOME_UNKNOWN,
            "the request succeeded, but its result was dropped because too many replies are unread",
            NULL, (struct bytes){0});
        return;
    }
    if (expects_reply(call)) {
        rpc_write_result(&call->connection->out, call->msgid, result);
        rpc_connection_mark_dirty(call->connection);
    }
    end_call(call);
}

void rpc_fail(struct rpc_call *call, enum err e, const char *message, const char *leader,
              struct bytes data)
{
    if (expects_reply(call)) {
        char code[REASON_CODE_BYTES];
        struct rpc_error error = {
            .code = bytes_of_string(reason_code_of(e, data, code)),
            .message = bytes_of_string(message == NULL ? err_message(e) : message),
            .leader = leader == NULL ? (struct bytes){0} : bytes_of_string(leader),
            .data = data,
        };
        rpc_write_error(&call->connection->out, call->msgid, &error);
        rpc_connection_mark_dirty(call->connection);
    }
    end_call(call);
}

bool rpc_call_is_notification(const struct rpc_call *call)
{
    return call->is_notification;
}

bool rpc_call_connected(const struct rpc_call *call)
{
    return !rpc_connection_is_closed(call->connection);
}

bool rpc_call_is_closing(const struct rpc_call *call)
{
    return call->connection->state != RPC_CONNECTION_OPEN;
}

void rpc_call_on_disconnect(struct rpc_call *call, void (*cb)(void *ctx, struct rpc_call *call),
                            void *ctx)
{
    call->on_disconnect = cb;
    call->ctx = ctx;
}

bool rpc_call_notify(struct rpc_call *call, struct bytes method, struct bytes params)
{
    struct rpc_connection *c = call->connection;
    if (rpc_connection_is_closed(c) ||
        rpc_connection_unsent(c) >= c->server->options.output_bytes_max) {
        return false;
    }
    rpc_write_notify(&c->out, method, params);
    rpc_connection_mark_dirty(c);
    return true;
}

/* ---- rounds ---------------------------------------------------------------------------------- */

/* Reads from the connections of one class for at most one time slice. */
static void intake_queue(struct rpc_server *s, struct rpc_queue *ready)
{
    s->intake_end_us = clock_now_us(&s->clock) + INTAKE_US;
    struct rpc_connection *c;
    while ((c = TAILQ_FIRST(ready)) != NULL) {
        TAILQ_REMOVE(ready, c, ready_entry);
        c->ready = NULL;
        rpc_connection_intake(c);
        if (clock_now_us(&s->clock) >= s->intake_end_us) {
            break;
        }
    }
    if (!TAILQ_EMPTY(ready)) { /* The remaining connections keep their queue order. */
        loop_skip_wait(s->loop);
    }
}

static void read_ready_clients(void *ctx)
{
    struct rpc_server *s = ctx;
    for (int i = 0; i < RPC_QUEUES; i++) {
        if (!TAILQ_EMPTY(&s->ready[i])) {
            intake_queue(s, &s->ready[i]);
        }
    }
}

static void flush(void *ctx)
{
    struct rpc_server *s = ctx;
    struct rpc_connection *c;
    while ((c = TAILQ_FIRST(&s->dirty)) != NULL) {
        TAILQ_REMOVE(&s->dirty, c, dirty_entry);
        c->dirty = false;
        rpc_connection_flush(c);
    }
    if (s->is_over_budget) {
        enforce_budget(s);
    }
}

/* ---- timeouts -------------------------------------------------------------------------------- */

/* Returns true if the client takes too long to complete a request or the handshake, or to close the
 * connection after its input was rejected. */
static bool is_request_overdue(const struct rpc_connection *c, uint64_t now_us)
{
    uint64_t allowed_us = (uint64_t)c->server->options.request_ms * 1000 +
                          (uint64_t)c->in.size * 1000000 / REQUEST_BYTES_PER_S_MIN;
    bool has_begun = c->in.size > 0 || c->discarding || rpc_connection_in_handshake(c);
    return has_begun && !c->paused && now_us - c->begun_us > allowed_us;
}

/* A pending call extends the deadline. A node that joins does not log in, because members_join
 * carries its own token, and it has to stay connected until that call completes. */
static bool missed_login_deadline(const struct rpc_connection *c, uint64_t now_us)
{
    return c->class == RPC_CLASS_UNAUTHENTICATED && c->in_flight == 0 &&
           now_us >= c->login_deadline_us;
}

/* Returns true if the connection has exceeded its stall or idle timeout. */
static bool is_stale(const struct rpc_connection *c, uint64_t silent_us)
{
    const struct rpc_server_options *o = &c->server->options;
    bool stalled = rpc_connection_unsent(c) > 0 || (c->in.size > 0 && !c->paused);
    if (stalled) {
        return silent_us >= (uint64_t)o->stall_timeout_ms * 1000;
    }
    return o->idle_timeout_ms > 0 && c->in_flight == 0 &&
           silent_us >= (uint64_t)o->idle_timeout_ms * 1000;
}

/* Does the periodic work for an open connection, and may free it. */
static void check_connection(struct rpc_connection *c, uint64_t now_us)
{
    if (c->out.size == 0) {
        buffer_close(&c->out);
    }
    /* A handshake that waits for a step is delayed by the node, not by the client. */
    if (applicant_is_waiting(&c->applicant) && rpc_connection_in_handshake(c)) {
        c->login_deadline_us = now_us + AUTHENTICATION_TIMEOUT_US;
    }
    if (is_stale(c, now_us - c->active_us) || is_request_overdue(c, now_us) ||
        missed_login_deadline(c, now_us)) {
        rpc_connection_close(c);
    } else if (c->paused && socket_peer_closed(c->stream.fd)) {
        /* The server does not read from a paused connection, so EOF is detected here. */
        rpc_connection_report_eof(c);
    }
}

static void tick(void *ctx)
{
    struct rpc_server *s = ctx;
    revalidate_users(s);
    uint64_t now_us = clock_now_us(&s->clock);
    struct rpc_connection *next;
    for (struct rpc_connection *c = TAILQ_FIRST(&s->connections); c != NULL; c = next) {
        next = TAILQ_NEXT(c, entry);
        if (!rpc_connection_is_closed(c)) {
            check_connection(c, now_us);
        }
    }
    enforce_budget(s);
    loop_timer_set(s->tick, TICK_US);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

/* At the connection limit, a new client displaces an unauthenticated one, if there is any. */
static void on_accept(void *ctx, int fd, const struct socket_address *from)
{
    struct rpc_server *s = ctx;
    if (s->connections_count >= s->options.connections_max &&
        !admission_queue_evict(s->applicants)) {
        s->rejected_total++;
        if (log_limit_allows(&s->warnings, clock_now_us(&s->clock))) {
            log_warn(s->log, "client rejected: too many connections",
                     log_u64("connections", s->connections_count),
                     log_u64("suppressed", s->warnings.last_suppressed));
        }
        char message[128];
        snprintf(message, sizeof message, "too many connections: all %u that %s allows are in use",
                 s->options.connections_max, s->options.limit_name);
        rpc_refusal_send_take(fd, s->options.tls != NULL, message);
        return;
    }
    rpc_connection_new(s, fd, from);
}

static void set_default(uint32_t *option, uint32_t value)
{
    if (*option == 0) {
        *option = value;
    }
}

enum err rpc_server_open(struct loop *loop, const struct rpc_server_options *options,
                         const struct rpc_server_callbacks *callbacks, const struct log *log,
                         struct rpc_server **out, struct errmsg *errmsg)
{
    struct rpc_server *s = NEW(struct rpc_server);
    s->loop = loop;
    s->clock = loop_clock();
    s->options = *options;
    set_default(&s->options.frame_bytes_max, 4u << 20);
    set_default(&s->options.in_flight_max, 4096);
    set_default(&s->options.output_bytes_max, 1u << 20);
    set_default(&s->options.connections_max, 1024);
    set_default(&s->options.request_ms, 30000);
    set_default(&s->options.stall_timeout_ms, 30000);
    if (s->options.limit_name == NULL) {
        s->options.limit_name = "this socket";
    }
    s->slots.capacity = s->options.connections_max;
    s->callbacks = *callbacks;
    s->log = log;
    TAILQ_INIT(&s->connections);
    for (int i = 0; i < RPC_QUEUES; i++) {
        TAILQ_INIT(&s->ready[i]);
    }
    TAILQ_INIT(&s->dirty);
    LIST_INIT(&s->spare);
    enum err e = listener_open(loop, &options->listen, on_accept, s, log, &s->listener, errmsg);
    if (e != ERR_OK) {
        free(s);
        return e;
    }
    s->address = *listener_address(s->listener);
    s->applicants =
        admission_queue_new(loop, options->admission, &rpc_connection_admission_callbacks);
    s->tick = loop_timer_new(loop, tick, s);
    loop_timer_set(s->tick, TICK_US);
    loop_at_round_end(loop, LOOP_INTAKE, read_ready_clients, s);
    loop_at_round_end(loop, LOOP_FLUSH, flush, s);
    *out = s;
    return ERR_OK;
}

void rpc_server_stop_accepting(struct rpc_server *s)
{
    s->draining = true;
    listener_close(s->listener);
    s->listener = NULL;
}

void rpc_server_free_if_unused(struct rpc_server *s)
{
    if (!s->closed || !TAILQ_EMPTY(&s->connections)) {
        return;
    }
    struct rpc_call *call;
    while ((call = LIST_FIRST(&s->spare)) != NULL) {
        LIST_REMOVE(call, entry);
        free(call);
    }
    free(s);
}

void rpc_server_close(struct rpc_server *s)
{
    if (s == NULL) {
        return;
    }
    s->callbacks.on_drain = NULL; /* The callback's owner may already be freed. */
    rpc_server_stop_accepting(s);
    flush(s);
    loop_at_round_end_remove(s->loop, LOOP_INTAKE, read_ready_clients, s);
    loop_at_round_end_remove(s->loop, LOOP_FLUSH, flush, s);
    loop_timer_free(s->tick);
    struct rpc_connection *next;
    for (struct rpc_connection *c = TAILQ_FIRST(&s->connections); c != NULL; c = next) {
        next = TAILQ_NEXT(c, entry);
        rpc_connection_close(c);
    }
    admission_queue_free(s->applicants);
    /* If this were set earlier, freeing the last connection would also free the server. */
    s->closed = true;
    rpc_server_free_if_unused(s);
}

const struct address *rpc_server_address(const struct rpc_server *s)
{
    return &s->address;
}

uint32_t rpc_server_connections(const struct rpc_server *s)
{
    return s->connections_count;
}

uint64_t rpc_server_rejected_total(const struct rpc_server *s)
{
    return s->rejected_total;
}

uint64_t rpc_server_requests_total(const struct rpc_server *s)
{
    return s->requests_total;
}

uint32_t rpc_server_in_flight(const struct rpc_server *s)
{
    return s->in_flight;
}
