#include "net/script_sockets.h"

#include <errno.h>
#include <linux/sockios.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/queue.h>
#include <unistd.h>

#include <event2/event.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "base/text.h"
#include "net/resolver.h"
#include "net/socket.h"
#include "net/stream.h"
#include "os/blocked_calls.h"
#include "os/systemd_sandbox.h"
#include "os/thread.h"

enum {
    /* Each lookup occupies a thread, which cannot be interrupted. It is abandoned if its socket is
     * closed first. The limits on those keep a script that retries dead names from using up the
     * lookups of the others. */
    LOOKUPS_MAX = 512,
    ABANDONED_PER_APP_MAX = 64,
    ABANDONED_PER_NAME_MAX = 4,
    /* OpenSSL processes handshake messages for as long as they arrive, all in one call. */
    READ_BYTES_MAX = 256 << 10,
    KEEPALIVE_S = 60,
    /* If an address has not answered in this time, the next one is tried as well (RFC 8305 §5). */
    ATTEMPT_DELAY_US = 250000,
    /* While this many attempts are pending, no socket starts a second one. */
    ATTEMPTS_MAX = 256,
};

/* The script thread uses the stream only while it is open. In the other states, the stream belongs
 * to the socket thread, which therefore needs no lock during a handshake. */
enum state {
    STATE_NEW,        /* Waiting for the socket thread to start connecting. */
    STATE_CONNECTING, /* Includes the lookup. A socket that fails to connect stays in this state. */
    STATE_OPEN,
    STATE_TLS_WANTED, /* Waiting for the socket thread to start the handshake. */
    STATE_HANDSHAKE,  /* Returns to STATE_OPEN on success. */
};

/* The script thread creates a socket, and gives it up by queuing it in port_close(). The socket
 * thread frees it once it is neither in the queue nor in a lookup, in process_queue() or in the
 * lookup's callback. script_sockets_free() frees the sockets that remain when the thread has
 * stopped. */
struct app_socket {
    struct script_sockets *all;
    struct address address;
    bool is_datagram;
    struct stream stream;
    struct socket_tls tls_options; /* Owns its data. */

    /* Protected by the lock. */
    enum state state;
    bool is_closed;
    uint64_t call;                       /* The pending connect() or start_tls(), or 0. */
    uint64_t waiters[SOCKET_DIRECTIONS]; /* The pending wait(), or 0. */
    bool is_ready[SOCKET_DIRECTIONS];    /* An event has arrived that no waiter has consumed. */
    bool is_queued;
    TAILQ_ENTRY(app_socket) queue_link;

    /* Used only by the socket thread. */
    struct resolver *resolver;
    struct watched_call lookup;
    struct address_list candidates;
    struct event *attempts[ADDRESS_LIST_MAX]; /* By candidate. Each owns a connecting descriptor. */
    struct loop_timer *attempt_timer;         /* Starts the next attempt. May be NULL. */
    struct event *event;
    struct tls *own_tls; /* NULL unless the socket has custom TLS options. */
    LIST_ENTRY(app_socket) lookup_link;
};

struct script_sockets {
    struct script_sockets_options options;
    struct sockets_port port;
    struct loop *loop;
    pthread_t thread;

    pthread_mutex_t lock; /* Also protects the shared fields of all sockets. */

    /* Protected by the lock. */
    bool is_started, is_stopped;
    uint32_t count;                 /* Sockets that the script thread has not closed. */
    TAILQ_HEAD(, app_socket) queue; /* Sockets that have work for the socket thread. */

    /* Used only by the socket thread. */
    LIST_HEAD(, app_socket) lookups;
    uint32_t lookups_count;
    uint32_t attempts_count;
    struct tls *system_tls; /* Kept because loading the system's authorities is slow. */
};

/* ---- shared by both threads ------------------------------------------------------------------ */

/* The address of a Unix socket has a path in place of the host, and no port. */
static bool is_unix_socket(const struct app_socket *s)
{
    return s->address.port == 0;
}

/* Completes *call unless it is 0, and clears it. The caller holds the lock. */
static void complete(struct app_socket *s, uint64_t *call, enum err err, const char *message)
{
    const struct script_sockets_options *o = &s->all->options;
    if (*call != 0 && !s->all->is_stopped) {
        o->reply(o->ctx, *call, err, message, (struct slice){0});
    }
    *call = 0;
}

/* Completes the pending wait(), if there is one, which consumes the readiness. The caller holds the
 * lock. */
static void wake_waiter(struct app_socket *s, enum socket_direction direction)
{
    s->is_ready[direction] = false;
    complete(s, &s->waiters[direction], ERR_OK, NULL);
}

static enum err describe_error(const struct app_socket *s, const char *operation, int errnum,
                               struct errmsg *errmsg)
{
    char text[ADDRESS_TEXT_MAX];
    enum err e = ERR_UNREACHABLE;
    if (errnum == EMFILE || errnum == ENFILE) {
        e = ERR_BUSY;
    } else if (errnum == EMSGSIZE) {
        e = ERR_TOO_LARGE;
    }
    bool is_tls_error = errnum == EPROTO && s->stream.tls != NULL;
    err_format(errmsg, e, "cannot %s %s: %s", operation, address_text(&s->address, text),
               is_tls_error ? tls_stream_error(s->stream.tls) : strerror(errnum));
    if (errnum != EPERM) { /* EPERM comes from a firewall, not from the sandbox. */
        systemd_sandbox_add_hint(errmsg);
    }
    return e;
}

/* ---- on the socket thread -------------------------------------------------------------------- */

/* Returns the descriptor of a pending attempt, and removes that attempt. */
static int take_attempt(struct app_socket *s, uint32_t candidate)
{
    const int fd = event_get_fd(s->attempts[candidate]);
    event_free(s->attempts[candidate]);
    s->attempts[candidate] = NULL;
    s->all->attempts_count--;
    return fd;
}

static void close_attempts(struct app_socket *s)
{
    for (uint32_t i = 0; i < s->candidates.tried; i++) {
        if (s->attempts[i] != NULL) {
            close(take_attempt(s, i));
        }
    }
    loop_timer_free(s->attempt_timer);
    s->attempt_timer = NULL;
}

static void close_stream(struct app_socket *s)
{
    close_attempts(s);
    if (s->event != NULL) {
        event_free(s->event);
        s->event = NULL;
    }
    stream_close(&s->stream);
}

static void free_socket(struct app_socket *s)
{
    close_stream(s);
    tls_free(s->own_tls);
    free((void *)(uintptr_t)s->tls_options.server_name);
    free((void *)(uintptr_t)s->tls_options.ca_pem.data);
    free((void *)(uintptr_t)s->tls_options.cert_pem.data);
    free((void *)(uintptr_t)s->tls_options.key_pem.data);
    free(s);
}

/* Ends a connection attempt or a handshake. On success, the stream passes to the script thread. */
static void finish_call(struct app_socket *s, enum err err, const char *message)
{
    if (err != ERR_OK) {
        close_stream(s);
    }
    pthread_mutex_lock(&s->all->lock);
    if (err == ERR_OK) {
        s->state = STATE_OPEN;
    }
    complete(s, &s->call, err, message);
    pthread_mutex_unlock(&s->all->lock);
}

static enum state get_state(struct app_socket *s)
{
    pthread_mutex_lock(&s->all->lock);
    enum state state = s->state;
    pthread_mutex_unlock(&s->all->lock);
    return state;
}

static void set_state(struct app_socket *s, enum state state)
{
    pthread_mutex_lock(&s->all->lock);
    s->state = state;
    pthread_mutex_unlock(&s->all->lock);
}

static void continue_handshake(struct app_socket *s)
{
    char text[ADDRESS_TEXT_MAX];
    struct errmsg cause = {""}, errmsg = {""};
    enum err e = tls_stream_handshake(s->stream.tls, &cause);
    if (e == ERR_BUSY) {
        return;
    }
    if (e != ERR_OK) {
        const char *address = address_text(&s->address, text);
        const char *rejection = tls_stream_verification_error(s->stream.tls);
        if (rejection != NULL) {
            err_format(&errmsg, e, "cannot verify the certificate of %s: %s", address, rejection);
        } else {
            err_format(&errmsg, e, "cannot start TLS with %s: %s", address, cause.text);
        }
    }
    finish_call(s, e, errmsg.text);
}

/* Selects the TLS context of a socket. Sockets with default options share system_tls. Any other
 * socket gets its own context, which takes the authorities of system_tls if it needs them. */
static enum err prepare_tls(struct app_socket *s, struct tls **out, struct errmsg *errmsg)
{
    const struct socket_tls *o = &s->tls_options;
    struct script_sockets *all = s->all;
    bool trusts_system = o->ca_pem.size == 0 && !o->skips_verification;
    if (trusts_system && all->system_tls == NULL) {
        enum err e = tls_new_web_client(&(struct socket_tls){0}, NULL, &all->system_tls, errmsg);
        if (e != ERR_OK) {
            return e;
        }
    }
    bool has_default_options = trusts_system && o->cert_pem.size == 0;
    if (has_default_options) {
        *out = all->system_tls;
        return ERR_OK;
    }
    enum err e = tls_new_web_client(o, trusts_system ? all->system_tls : NULL, &s->own_tls, errmsg);
    *out = s->own_tls;
    return e;
}

static void begin_handshake(struct app_socket *s)
{
    struct tls *context;
    struct errmsg errmsg = {""};
    set_state(s, STATE_HANDSHAKE);
    enum err e = prepare_tls(s, &context, &errmsg);
    if (e == ERR_OK) {
        s->stream.tls = tls_stream_new(context, s->stream.fd, TLS_ROLE_CLIENT);
        tls_stream_limit_input(s->stream.tls, READ_BYTES_MAX);
        e = tls_stream_expect_name(s->stream.tls, s->tls_options.server_name, &errmsg);
    }
    if (e == ERR_OK) {
        continue_handshake(s);
    } else {
        finish_call(s, e, errmsg.text);
    }
}

static void on_event(evutil_socket_t fd, short what, void *ctx);

static void fail_connection(struct app_socket *s, int errnum)
{
    struct errmsg errmsg;
    finish_call(s, describe_error(s, "connect to", errnum, &errmsg), errmsg.text);
}

/* Makes a connected descriptor the socket's stream, and completes the call. */
static void open_stream_take(struct app_socket *s, int fd)
{
    close_attempts(s);
    s->stream.fd = fd;
    /* The event is edge-triggered and permanent, so that the script thread can wait for a socket
     * without first waking this thread to register it. */
    s->event = event_new(loop_base(s->all->loop), fd, EV_READ | EV_WRITE | EV_ET | EV_PERSIST,
                         on_event, s);
    ASSERT(s->event != NULL);
    if (event_add(s->event, NULL) != 0) {
        finish_call(s, ERR_BUSY, "cannot monitor another socket");
        return;
    }
    if (!s->is_datagram) {
        socket_set_keepalive(fd, KEEPALIVE_S);
        socket_set_notsent_lowat(fd, SOCKET_CLIENT_UNSENT_BYTES);
        /* If the node is killed, its leases are released at once. The kernel must not keep
         * retransmitting its data after that. */
        socket_set_reset_on_close(fd, true);
    }
    finish_call(s, ERR_OK, NULL);
}

static void connect_next(struct app_socket *s, int errnum);

static void on_attempt_result(evutil_socket_t fd, short what, void *ctx)
{
    (void)what;
    struct app_socket *s = ctx;
    uint32_t candidate = 0;
    while (s->attempts[candidate] == NULL || event_get_fd(s->attempts[candidate]) != fd) {
        candidate++;
    }
    take_attempt(s, candidate);
    const int errnum = socket_connect_result(fd);
    if (errnum == 0) {
        open_stream_take(s, fd);
    } else {
        close(fd);
        connect_next(s, errnum);
    }
}

/* Begins to connect to the next candidate. Returns 0 or an error number. */
static int start_attempt(struct app_socket *s)
{
    const uint32_t candidate = s->candidates.tried++;
    const struct socket_address *to = &s->candidates.at[candidate];
    const int fd = s->is_datagram ? socket_connect_datagram(to) : socket_connect(to);
    if (fd < 0) {
        return errno;
    }
    s->attempts[candidate] = event_new(loop_base(s->all->loop), fd, EV_WRITE, on_attempt_result, s);
    ASSERT(s->attempts[candidate] != NULL);
    s->all->attempts_count++;
    if (event_add(s->attempts[candidate], NULL) != 0) {
        close(take_attempt(s, candidate));
        return ENFILE;
    }
    return 0;
}

static bool has_attempt(const struct app_socket *s)
{
    for (uint32_t i = 0; i < s->candidates.tried; i++) {
        if (s->attempts[i] != NULL) {
            return true;
        }
    }
    return false;
}

static void on_attempt_delay(void *ctx)
{
    struct app_socket *s = ctx;
    if (s->all->attempts_count < ATTEMPTS_MAX) {
        connect_next(s, 0);
    } else {
        loop_timer_set(s->attempt_timer, ATTEMPT_DELAY_US);
    }
}

/* Starts another attempt. Earlier ones continue, and the first to succeed is used. The call fails
 * when all candidates have. errnum is the error of an attempt that has just failed, or 0. */
static void connect_next(struct app_socket *s, int errnum)
{
    while (address_list_remaining(&s->candidates) > 0) {
        errnum = start_attempt(s);
        if (errnum == 0) {
            break;
        }
    }
    if (!has_attempt(s)) {
        fail_connection(s, errnum);
    } else if (address_list_remaining(&s->candidates) > 0) {
        if (s->attempt_timer == NULL) {
            s->attempt_timer = loop_timer_new(s->all->loop, on_attempt_delay, s);
        }
        loop_timer_set(s->attempt_timer, ATTEMPT_DELAY_US);
    }
}

/* Wakes the waiter, or else keeps the event for the next one. The caller holds the lock. */
static void mark_ready(struct app_socket *s, enum socket_direction direction)
{
    if (s->waiters[direction] != 0) {
        wake_waiter(s, direction);
    } else {
        s->is_ready[direction] = true;
    }
}

static void on_event(evutil_socket_t fd, short what, void *ctx)
{
    (void)fd;
    struct app_socket *s = ctx;
    pthread_mutex_lock(&s->all->lock);
    enum state state = s->state;
    if ((what & EV_READ) != 0) {
        mark_ready(s, SOCKET_RECEIVE);
    }
    if ((what & EV_WRITE) != 0) {
        mark_ready(s, SOCKET_SEND);
    }
    pthread_mutex_unlock(&s->all->lock);
    if (state == STATE_HANDSHAKE) {
        continue_handshake(s);
    }
}

/* Returns true if the socket is closed and will not be taken from the queue again. */
static bool is_abandoned(struct app_socket *s)
{
    pthread_mutex_lock(&s->all->lock);
    bool result = s->is_closed && !s->is_queued;
    pthread_mutex_unlock(&s->all->lock);
    return result;
}

static void end_lookup(struct app_socket *s, bool is_answered)
{
    blocked_calls_end(s->all->options.blocked_calls, &s->lookup, is_answered);
    s->resolver = NULL;
    LIST_REMOVE(s, lookup_link);
    s->all->lookups_count--;
}

static void on_resolved(void *ctx, const struct address_list *found, const struct errmsg *errmsg)
{
    struct app_socket *s = ctx;
    end_lookup(s, found != NULL);
    if (is_abandoned(s)) {
        free_socket(s);
    } else if (found == NULL) {
        finish_call(s, ERR_UNREACHABLE, errmsg->text);
    } else {
        s->candidates = *found;
        connect_next(s, 0);
    }
}

static void on_path_connected(void *ctx, int fd_take, int errnum)
{
    struct app_socket *s = ctx;
    end_lookup(s, true);
    s->stream.fd = fd_take;
    if (is_abandoned(s)) {
        free_socket(s);
    } else if (fd_take < 0) {
        fail_connection(s, errnum);
    } else {
        open_stream_take(s, fd_take);
    }
}

static bool may_look_up(const struct app_socket *s)
{
    uint32_t name_count = 0, app_count = 0;
    struct app_socket *other;
    LIST_FOREACH (other, &s->all->lookups, lookup_link) {
        if (is_abandoned(other)) {
            if (strcmp(other->address.host, s->address.host) == 0) {
                name_count++;
            }
            if (strcmp(other->lookup.label.app, s->lookup.label.app) == 0) {
                app_count++;
            }
        }
    }
    return s->all->lookups_count < LOOKUPS_MAX && name_count < ABANDONED_PER_NAME_MAX &&
           app_count < ABANDONED_PER_APP_MAX;
}

/* Resolves the host name on another thread. Connecting to a Unix socket also counts as a lookup,
 * because a hung mount can block it. */
static void begin_lookup(struct app_socket *s)
{
    struct script_sockets *all = s->all;
    blocked_calls_begin(all->options.blocked_calls, &s->lookup);
    if (is_unix_socket(s)) {
        s->resolver =
            resolver_connect(all->loop, &s->address, s->is_datagram, on_path_connected, s);
    } else {
        s->resolver = resolver_start(all->loop, &s->address, on_resolved, s);
    }
    LIST_INSERT_HEAD(&all->lookups, s, lookup_link);
    all->lookups_count++;
}

static void begin_connect(struct app_socket *s)
{
    set_state(s, STATE_CONNECTING);
    const bool is_path = is_unix_socket(s);
    if (!is_path && address_resolve_numeric(&s->address, &s->candidates.at[0]) == ERR_OK) {
        s->candidates.count = 1;
        connect_next(s, 0);
    } else if (may_look_up(s)) {
        begin_lookup(s);
    } else if (is_path) {
        finish_call(s, ERR_BUSY,
                    "earlier attempts to connect have not finished; check the socket's mount");
    } else {
        finish_call(s, ERR_BUSY,
                    "earlier host name lookups have not finished; check the DNS server");
    }
}

/* Returns NULL if the queue is empty. */
static struct app_socket *dequeue(struct script_sockets *all, bool *is_closed)
{
    pthread_mutex_lock(&all->lock);
    struct app_socket *s = TAILQ_FIRST(&all->queue);
    if (s != NULL) {
        TAILQ_REMOVE(&all->queue, s, queue_link);
        s->is_queued = false;
        *is_closed = s->is_closed;
    }
    pthread_mutex_unlock(&all->lock);
    return s;
}

static void process_queue(void *ctx)
{
    /* Only one socket is handled per round, so that a script that connects in a loop does not delay
     * the events of the others. */
    struct script_sockets *all = ctx;
    bool is_closed = false;
    struct app_socket *s = dequeue(all, &is_closed);
    if (s == NULL) {
        return;
    }
    loop_wake(all->loop); /* The next round continues with the rest of the queue. */
    if (is_closed) {
        /* A lookup keeps its socket until it ends, so that LOOKUPS_MAX counts its thread. */
        if (s->resolver == NULL) {
            free_socket(s);
        }
    } else if (get_state(s) == STATE_NEW) {
        begin_connect(s);
    } else {
        /* Only port_start_tls() queues a socket that is neither new nor closed. */
        begin_handshake(s);
    }
}

static void *thread_main(void *ctx)
{
    struct script_sockets *all = ctx;
    loop_run(all->loop);
    return NULL;
}

/* ---- on the script thread -------------------------------------------------------------------- */

/* Starts the socket thread on first use. Returns false if it has never been started. The caller
 * holds the lock. */
static bool start_thread(struct script_sockets *all)
{
    if (!all->is_started && !all->is_stopped) {
        all->is_started = thread_start(thread_main, all, &all->thread) == 0;
        if (all->is_started) {
            pthread_setname_np(all->thread, "sockets");
        }
    }
    return all->is_started;
}

/* The caller holds the lock. */
static void enqueue(struct app_socket *s)
{
    if (!s->is_queued) {
        s->is_queued = true;
        TAILQ_INSERT_TAIL(&s->all->queue, s, queue_link);
        loop_wake(s->all->loop);
    }
}

static void *port_connect(void *ctx, uint64_t call, const struct socket_spec *spec)
{
    struct script_sockets *all = ctx;
    struct app_socket *s = NEW(struct app_socket);
    *s = (struct app_socket){.all = all,
                             .address.port = spec->port,
                             .is_datagram = spec->is_datagram,
                             .stream.fd = -1,
                             .lookup.label = spec->lookup_label,
                             .call = call};
    text_copy(s->address.host, sizeof s->address.host, spec->host);
    struct errmsg errmsg = {""};
    enum err e = is_unix_socket(s) ? address_from_path(spec->host, &s->address, &errmsg) : ERR_OK;

    pthread_mutex_lock(&all->lock);
    all->count++; /* A socket that fails to connect also counts until it is closed. */
    if (all->count > all->options.sockets_max) {
        e = err_format(&errmsg, ERR_BUSY, "the apps of this node already have %u open sockets",
                       all->options.sockets_max);
    } else if (!start_thread(all)) {
        e = err_format(&errmsg, ERR_BUSY, "cannot start the thread for sockets");
    }
    if (e == ERR_OK) {
        enqueue(s);
    } else {
        complete(s, &s->call, e, errmsg.text);
    }
    pthread_mutex_unlock(&all->lock);
    return s;
}

static struct bytes copy_pem(struct bytes pem)
{
    if (pem.size == 0) {
        return (struct bytes){0};
    }
    return bytes_of(memcpy(alloc_zeroed(pem.size, 1), pem.data, pem.size), pem.size);
}

static void port_start_tls(void *socket, uint64_t call, const struct socket_tls *tls)
{
    struct app_socket *s = socket;
    ASSERT(s->stream.tls == NULL);
    s->tls_options = (struct socket_tls){.server_name = alloc_string(tls->server_name),
                                         .ca_pem = copy_pem(tls->ca_pem),
                                         .cert_pem = copy_pem(tls->cert_pem),
                                         .key_pem = copy_pem(tls->key_pem),
                                         .skips_verification = tls->skips_verification};
    pthread_mutex_lock(&s->all->lock);
    ASSERT(s->state == STATE_OPEN);
    s->state = STATE_TLS_WANTED;
    s->call = call;
    enqueue(s);
    pthread_mutex_unlock(&s->all->lock);
}

static const char *port_peer_certificate(void *socket, struct buffer *der)
{
    struct app_socket *s = socket;
    bool is_secure = get_state(s) == STATE_OPEN && s->stream.tls != NULL;
    return is_secure ? tls_stream_peer_certificate(s->stream.tls, der) : NULL;
}

/* Forgets earlier events. This must precede the system call: an event that arrives after the call
 * has failed with EAGAIN is the only notice that the socket has become ready. */
static void begin_transfer(struct app_socket *s, enum socket_direction direction)
{
    pthread_mutex_lock(&s->all->lock);
    ASSERT(s->state == STATE_OPEN);
    s->is_ready[direction] = false;
    pthread_mutex_unlock(&s->all->lock);
}

/* Converts the result of a read or write, and its errno, to the result of the port function. */
static enum err end_transfer(const struct app_socket *s, const char *operation, ssize_t result,
                             size_t *size, struct errmsg *errmsg)
{
    if (result < 0) {
        return errno == EAGAIN ? ERR_BUSY : describe_error(s, operation, errno, errmsg);
    }
    *size = (size_t)result;
    return ERR_OK;
}

static enum err port_send(void *socket, struct bytes data, size_t *sent, struct errmsg *errmsg)
{
    struct app_socket *s = socket;
    begin_transfer(s, SOCKET_SEND);
    return end_transfer(s, "send to", stream_write_some(&s->stream, data.data, data.size), sent,
                        errmsg);
}

static ssize_t read_datagram(const struct app_socket *s, uint8_t out[SOCKET_CHUNK_BYTES])
{
    ssize_t size = recv(s->stream.fd, out, SOCKET_CHUNK_BYTES, MSG_TRUNC);
    if (size > SOCKET_CHUNK_BYTES) { /* Only a Unix socket carries such a datagram. */
        errno = EMSGSIZE;
        return -1;
    }
    return size;
}

static ssize_t read_stream(struct app_socket *s, uint8_t out[SOCKET_CHUNK_BYTES])
{
    struct tls_stream *tls = s->stream.tls;
    if (tls != NULL) {
        tls_stream_limit_input(tls, READ_BYTES_MAX);
    }
    ssize_t size = stream_read_some(&s->stream, out, SOCKET_CHUNK_BYTES);
    /* Anyone on the path can end the TCP stream, so only close_notify proves that it is
     * complete. */
    if (size == 0 && tls != NULL && tls_stream_has_failed(tls)) {
        errno = EPROTO;
        return -1;
    }
    return size;
}

static enum err port_receive(void *socket, uint8_t out[SOCKET_CHUNK_BYTES], size_t *size,
                             struct errmsg *errmsg)
{
    struct app_socket *s = socket;
    begin_transfer(s, SOCKET_RECEIVE);
    ssize_t result = s->is_datagram ? read_datagram(s, out) : read_stream(s, out);
    return end_transfer(s, "receive from", result, size, errmsg);
}

static void port_wait(void *socket, uint64_t call, enum socket_direction direction)
{
    struct app_socket *s = socket;
    pthread_mutex_lock(&s->all->lock);
    s->waiters[direction] = call;
    if (s->is_ready[direction]) {
        wake_waiter(s, direction);
    }
    pthread_mutex_unlock(&s->all->lock);
}

static void port_shutdown(void *socket)
{
    struct app_socket *s = socket;
    stream_shutdown(&s->stream);
}

static bool is_open_tcp(struct app_socket *s)
{
    return get_state(s) == STATE_OPEN && !s->is_datagram && !is_unix_socket(s);
}

static bool port_is_drained(void *socket)
{
    struct app_socket *s = socket;
    if (!is_open_tcp(s)) {
        return true;
    }
    /* Closing a socket that has unread input, such as a TLS session ticket, resets the connection.
     * With MSG_TRUNC, the kernel discards the data instead of copying it. */
    (void)recv(s->stream.fd, NULL, READ_BYTES_MAX, MSG_TRUNC);
    /* After a reset, the count of unacknowledged bytes never falls. */
    struct tcp_info info;
    socklen_t size = sizeof info;
    if (getsockopt(s->stream.fd, IPPROTO_TCP, TCP_INFO, &info, &size) != 0 ||
        info.tcpi_state == TCP_CLOSE) {
        return true;
    }
    int unacknowledged = 0;
    ioctl(s->stream.fd, SIOCOUTQ, &unacknowledged);
    return unacknowledged == 0;
}

static void port_close(void *socket, bool resets)
{
    struct app_socket *s = socket;
    struct script_sockets *all = s->all;
    pthread_mutex_lock(&all->lock);
    if (s->state == STATE_OPEN && !s->is_datagram) {
        /* The socket thread closes the descriptor later, when a lease may already have been
         * released, so a reset must happen here. Buffered ciphertext also requires one, because it
         * is the remainder of a send that the caller has given up. */
        if (resets || stream_wants_write(&s->stream)) {
            socket_reset(s->stream.fd);
        } else {
            socket_set_reset_on_close(s->stream.fd, false);
        }
    }
    complete(s, &s->call, ERR_UNREACHABLE, "the socket was closed");
    wake_waiter(s, SOCKET_RECEIVE);
    wake_waiter(s, SOCKET_SEND);
    s->is_closed = true;
    all->count--;
    enqueue(s);
    pthread_mutex_unlock(&all->lock);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct script_sockets *script_sockets_new(const struct script_sockets_options *options)
{
    struct script_sockets *all = NEW(struct script_sockets);
    all->options = *options;
    all->port = (struct sockets_port){
        .ctx = all,
        .per_app_max = (uint32_t)min_u64(options->sockets_max / 4, SOCKETS_PER_APP_MAX),
        .connect = port_connect,
        .start_tls = port_start_tls,
        .peer_certificate = port_peer_certificate,
        .send = port_send,
        .receive = port_receive,
        .wait = port_wait,
        .shutdown = port_shutdown,
        .is_drained = port_is_drained,
        .close = port_close,
    };
    /* The loop needs descriptors, which may be exhausted by the time of the first call. */
    all->loop = loop_new();
    loop_on_wake(all->loop, process_queue, all);
    pthread_mutex_init(&all->lock, NULL);
    TAILQ_INIT(&all->queue);
    LIST_INIT(&all->lookups);
    return all;
}

void script_sockets_stop(struct script_sockets *all)
{
    if (all == NULL) {
        return;
    }
    pthread_mutex_lock(&all->lock);
    bool is_running = all->is_started && !all->is_stopped;
    all->is_stopped = true;
    pthread_mutex_unlock(&all->lock);
    if (is_running) {
        loop_stop(all->loop);
        pthread_join(all->thread, NULL);
    }
}

void script_sockets_free(struct script_sockets *all)
{
    if (all == NULL) {
        return;
    }
    script_sockets_stop(all);
    ASSERT(all->count == 0);
    struct app_socket *s;
    /* A socket in a lookup may be in the queue as well, so all are freed by way of the queue. */
    while ((s = LIST_FIRST(&all->lookups)) != NULL) {
        resolver_cancel(s->resolver);
        end_lookup(s, false);
        enqueue(s);
    }
    bool is_closed;
    while ((s = dequeue(all, &is_closed)) != NULL) {
        free_socket(s);
    }
    tls_free(all->system_tls);
    loop_free(all->loop);
    pthread_mutex_destroy(&all->lock);
    free(all);
}

const struct sockets_port *script_sockets_port(const struct script_sockets *all)
{
    return &all->port;
}
