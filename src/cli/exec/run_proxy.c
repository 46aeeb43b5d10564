#include "cli/exec/run_proxy.h"

#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/queue.h>
#include <sys/socket.h>
#include <unistd.h>

#include "base/alloc.h"
#include "cli/client/retry.h"
#include "net/peer_user.h"
#include "net/socket.h"
#include "net/stream.h"
#include "raft/raft.h"
#include "wire/http2_preface.h"
#include "wire/http_framing.h"
#include "wire/run_header.h"
#include "wire/view.h"

enum {
    PAIRS_MAX = 512,
    BUFFERED_MAX = 256 * 1024, /* buffered bytes per direction before reading pauses */
    READ_BYTES = 32 * 1024,
    CONNECT_US = 1000000,
    PROBE_INTERVAL_US = 400000,   /* health check interval */
    PROBE_TIMEOUT_US = 1000000,   /* health check timeout */
    UNREADY_TIMEOUT_US = 1500000, /* time after which an unready node is avoided */
    TCP_TIMEOUT_S = 8,            /* TCP timeout for an unreachable host */
    TICK_MS = 200,
    RETRY_BYTES_MAX = 64 * 1024, /* maximum size of a retryable request */
};

#define UNKNOWN_USER ((uid_t)-1)

/* A member's HTTP endpoint. */
struct target {
    char address[ADDRESS_TEXT_MAX];
    char key[TLS_HASH_TEXT_MAX]; /* "" without TLS */
};

/* A connection to a node. */
struct upstream {
    struct stream stream;
    struct target to;
    struct address_list addresses;
    enum { CONNECTING, HANDSHAKE, OPEN } state;
    uint64_t deadline_us; /* connect deadline */
};

/* A client connection and its upstream connection. */
struct pair {
    LIST_ENTRY(pair) link;
    int client;
    uid_t user;         /* user ID of the client, or UNKNOWN_USER */
    uint64_t active_us; /* time of the client's last input, or 0 if it has sent nothing */
    struct upstream node;
    unsigned attempts;
    enum http_protocol protocol;
    struct buffer first; /* input received before the protocol is detected */
    struct http_framing framing;
    struct buffer up, down;
    struct buffer request; /* part of the latest request received so far */
    bool replied;          /* the response has started */
    unsigned repeats;
    bool rejected; /* the node returned 503 */
    bool ended;    /* upstream EOF; close after flushing down */
};

/* Health check state. Each node is probed on a dedicated connection, because a hung process still
 * accepts TCP connections. */
struct node {
    struct upstream upstream;
    uint64_t next_us;    /* next probe time */
    uint64_t probed_us;  /* time of the oldest unanswered probe, or 0 */
    uint64_t unready_us; /* time at which the node began reporting that it is not ready, or 0 */
    bool probe_sent;     /* a probe is pending on this connection */
};

struct run_proxy {
    struct buffer header; /* added to each request */
    struct tls *tls;
    int listener, wake_fd;
    pthread_t thread;
    bool has_thread;
    LIST_HEAD(, pair) pairs;
    unsigned count;
    struct node nodes[RAFT_MEMBERS_MAX];
    unsigned nodes_count;
    unsigned preferred; /* index of the node to try first */
    uint64_t now_us;    /* start of the last poll; earlier events have been handled */
    pthread_mutex_t lock;
    /* Protected by lock: */
    struct target targets[RAFT_MEMBERS_MAX];
    unsigned targets_count;
    bool has_targets; /* targets has changed */
    bool stopping;
};

/* ---- upstream connections -------------------------------------------------------------------- */

static void close_upstream(struct upstream *l)
{
    stream_close(&l->stream);
    l->stream = (struct stream){.fd = -1};
}

static bool connect_next(struct upstream *l)
{
    close_upstream(l);
    l->stream.fd = socket_connect_next(&l->addresses);
    l->state = CONNECTING;
    l->deadline_us = retry_now_us() + CONNECT_US;
    return l->stream.fd >= 0;
}

static bool dial(struct upstream *l, const struct target *to)
{
    struct address address;
    if (address_parse(to->address, 0, &address, NULL) != ERR_OK ||
        address_resolve(&address, &l->addresses, NULL) != ERR_OK) {
        l->addresses = (struct address_list){0};
    }
    l->to = *to;
    return connect_next(l);
}

static bool has_expected_key(const struct upstream *l)
{
    uint8_t hash[TLS_HASH_BYTES];
    char text[TLS_HASH_TEXT_MAX];
    return tls_stream_key(l->stream.tls, hash) && strcmp(tls_hash_text(hash, text), l->to.key) == 0;
}

static enum err run_handshake(const struct run_proxy *r, struct upstream *l)
{
    if (l->state == CONNECTING) {
        if (socket_connect_result(l->stream.fd) != 0) {
            return ERR_UNREACHABLE;
        }
        socket_set_no_delay(l->stream.fd);
        socket_set_keepalive(l->stream.fd, TCP_TIMEOUT_S);
        socket_set_user_timeout(l->stream.fd, TCP_TIMEOUT_S * 1000);
        if (l->to.key[0] == 0) {
            return ERR_OK;
        }
        l->stream.tls = tls_stream_new(r->tls, l->stream.fd, TLS_ROLE_CLIENT);
        l->state = HANDSHAKE;
    }
    enum err e = tls_stream_handshake(l->stream.tls, NULL);
    return e == ERR_OK && !has_expected_key(l) ? ERR_DENIED : e;
}

/* Advances the connect and handshake. Returns ERR_BUSY while in progress. */
static enum err continue_connect(const struct run_proxy *r, struct upstream *l, bool ready)
{
    enum err e = ready ? run_handshake(r, l) : ERR_BUSY;
    if (e == ERR_OK) {
        l->state = OPEN;
    }
    e = e == ERR_BUSY && retry_now_us() >= l->deadline_us ? ERR_TIMEOUT : e;
    return e != ERR_OK && e != ERR_BUSY && connect_next(l) ? ERR_BUSY : e;
}

static short upstream_events(const struct upstream *l)
{
    return (short)((l->state != CONNECTING ? POLLIN : 0) |
                   (l->state == CONNECTING || stream_wants_write(&l->stream) ? POLLOUT : 0));
}

static bool is_eof_or_error(ssize_t got)
{
    return got == 0 || (got < 0 && errno != EAGAIN && errno != EINTR);
}

/* ---- node selection -------------------------------------------------------------------------- */

static bool targets_equal(const struct target *a, const struct target *b)
{
    return strcmp(a->address, b->address) == 0 && strcmp(a->key, b->key) == 0;
}

/* Returns the target's index, or nodes_count if not found. */
static unsigned find_node(const struct run_proxy *r, const struct target *t)
{
    unsigned i = 0;
    while (i < r->nodes_count && !targets_equal(&r->nodes[i].upstream.to, t)) {
        i++;
    }
    return i;
}

static void update_nodes(struct run_proxy *r)
{
    struct node nodes[RAFT_MEMBERS_MAX];
    pthread_mutex_lock(&r->lock);
    unsigned count = r->targets_count;
    bool ready = r->has_targets;
    r->has_targets = false;
    for (unsigned i = 0; i < count && ready; i++) {
        unsigned known = find_node(r, &r->targets[i]);
        nodes[i] = (struct node){.upstream = {.stream.fd = -1, .to = r->targets[i]}};
        if (known < r->nodes_count) {
            nodes[i] = r->nodes[known];
            r->nodes[known].upstream.stream = (struct stream){.fd = -1};
        }
    }
    pthread_mutex_unlock(&r->lock);
    if (ready) {
        for (unsigned i = 0; i < r->nodes_count; i++) {
            close_upstream(&r->nodes[i].upstream);
        }
        memcpy(r->nodes, nodes, count * sizeof *nodes);
        r->nodes_count = count;
    }
}

static bool starts_with(struct bytes data, const char *text)
{
    return data.size >= strlen(text) && memcmp(data.data, text, strlen(text)) == 0;
}

/* Detects the 503 response of a partitioned or starting node. */
static bool is_unavailable_response(struct bytes data)
{
    return starts_with(data, "HTTP/1.1 503");
}

static void record_readiness(const struct run_proxy *r, struct node *n, struct bytes reply)
{
    if (starts_with(reply, "HTTP/1.1 200")) {
        n->unready_us = 0;
    } else if (is_unavailable_response(reply) && n->unready_us == 0) {
        n->unready_us = r->now_us;
    }
}

static void probe_node(const struct run_proxy *r, struct node *n, bool ready)
{
    static const char request[] = "GET /readyz HTTP/1.1\r\nHost: node\r\n\r\n";
    struct upstream *l = &n->upstream;
    bool is_due = r->now_us >= n->next_us;
    if (is_due) {
        n->next_us = r->now_us + PROBE_INTERVAL_US;
        n->probed_us = n->probed_us != 0 ? n->probed_us : r->now_us;
    }
    if (l->stream.fd < 0) {
        n->probe_sent = false;
        if (!is_due || !dial(l, &l->to)) {
            return;
        }
    }
    if (l->state != OPEN) {
        enum err e = continue_connect(r, l, ready);
        if (e != ERR_OK && e != ERR_BUSY) {
            close_upstream(l);
        }
    } else if (ready) {
        uint8_t reply[READ_BYTES];
        ssize_t got = stream_read_some(&l->stream, reply, sizeof reply);
        if (got > 0) {
            record_readiness(r, n, bytes_of(reply, (size_t)got));
            n->probed_us = 0;
            n->probe_sent = false;
        } else if (is_eof_or_error(got)) {
            close_upstream(l);
        }
    }
    if (l->stream.fd >= 0 && l->state == OPEN && !n->probe_sent && n->probed_us != 0) {
        n->probe_sent = stream_write_some(&l->stream, request, sizeof request - 1) > 0;
    }
}

static bool is_hung(const struct run_proxy *r, const struct node *n)
{
    return n->probed_us != 0 && r->now_us > n->probed_us + PROBE_TIMEOUT_US;
}

enum node_health { NODE_READY, NODE_UNREADY, NODE_HUNG };

static enum node_health health_of(const struct run_proxy *r, const struct node *n)
{
    bool is_unready = n->unready_us != 0 && r->now_us > n->unready_us + UNREADY_TIMEOUT_US;
    return is_hung(r, n) ? NODE_HUNG : is_unready ? NODE_UNREADY : NODE_READY;
}

/* Returns the node for the given attempt, or NULL if all nodes have been tried. Healthy nodes are
 * tried first. */
static const struct node *choose_node(const struct run_proxy *r, unsigned attempt)
{
    for (enum node_health health = NODE_READY; health <= NODE_HUNG; health++) {
        for (unsigned i = 0; i < r->nodes_count; i++) {
            const struct node *n = &r->nodes[(r->preferred + i) % r->nodes_count];
            if (health_of(r, n) == health && attempt-- == 0) {
                return n;
            }
        }
    }
    return NULL;
}

/* ---- pairs ---------------------------------------------------------------------------------- */

static void close_pair(struct run_proxy *r, struct pair *p)
{
    close(p->client);
    close_upstream(&p->node);
    buffer_close(&p->first);
    buffer_close(&p->up);
    buffer_close(&p->down);
    buffer_close(&p->request);
    LIST_REMOVE(p, link);
    r->count--;
    free(p);
}

/* Starts connecting to the next node. Returns false if all were tried. */
static bool dial_next(struct run_proxy *r, struct pair *p)
{
    const struct node *n;
    do {
        n = choose_node(r, p->attempts++);
    } while (n != NULL && !dial(&p->node, &n->upstream.to));
    return n != NULL;
}

/* Returns false if no node is reachable. */
static bool continue_dial(struct run_proxy *r, struct pair *p, bool ready)
{
    enum err e = continue_connect(r, &p->node, ready);
    if (e == ERR_OK) {
        r->preferred = find_node(r, &p->node.to); /* Prefer this node for other connections too. */
        p->attempts = 0;
    }
    return e == ERR_OK || e == ERR_BUSY || dial_next(r, p);
}

/* Returns true if the request is safe to resend, even if a hung node executes the original much
 * later. */
static bool is_idempotent(struct bytes request)
{
    static const char *const calls[] = {"/range ",        "/keepalive ", "/timetolive ",
                                        "/leases ",       "/list ",      "/status ",
                                        "/authenticate ", "/watch ",     "/version "};
    const uint8_t *end = memchr(request.data, '\r', request.size);
    size_t size = end != NULL ? (size_t)(end - request.data) : 0;
    for (size_t i = 0; i < sizeof calls / sizeof calls[0]; i++) {
        if (memmem(request.data, size, calls[i], strlen(calls[i])) != NULL) {
            return true;
        }
    }
    return size > 4 && memcmp(request.data, "GET ", 4) == 0;
}

/* Resends the latest request to another node if no response has started. Returns false if the
 * client must retry. */
static bool fail_over(struct run_proxy *r, struct pair *p)
{
    bool may_repeat = p->request.size == 0 || is_idempotent(buffer_bytes(&p->request));
    if (p->protocol == HTTP_PROTOCOL_2 || p->replied || !may_repeat ||
        p->request.size > RETRY_BYTES_MAX || p->repeats++ == r->nodes_count) {
        return false;
    }
    buffer_clear(&p->up);
    buffer_add_bytes(&p->up, buffer_bytes(&p->request));
    p->ended = false;
    p->attempts = 0;
    return dial_next(r, p);
}

static bool should_fail_over(const struct run_proxy *r, const struct pair *p)
{
    unsigned i = find_node(r, &p->node.to);
    const struct node *best = choose_node(r, 0);
    if (i == r->nodes_count || is_hung(r, best)) {
        return false;
    }
    /* Errors inside HTTP/2 are not visible here, so an HTTP/2 connection is closed if its node is
     * not ready and another node is. */
    enum node_health health = health_of(r, &r->nodes[i]);
    return health == NODE_HUNG ||
           (health == NODE_UNREADY && p->protocol == HTTP_PROTOCOL_2 && best->unready_us == 0);
}

/* ---- forwarding ------------------------------------------------------------------------------ */

static void queue_upstream(struct pair *p, struct bytes data)
{
    buffer_add_bytes(&p->up, data);
    if (p->request.size <= RETRY_BYTES_MAX) {
        buffer_add_bytes(&p->request, data);
    }
}

/* Queues client data, inserting the run header after each request line. Returns false on invalid
 * HTTP or if no node is available. */
static bool add_requests(struct run_proxy *r, struct pair *p, struct bytes in)
{
    for (size_t i = 0; i < in.size; i++) {
        size_t line_bytes, request;
        bool in_first_line = p->framing.state == FRAMING_REQUEST_LINE;
        bool begins = in_first_line && p->framing.request_bytes == 0;
        if (begins && p->rejected) { /* No request is in flight, so it is safe to switch nodes. */
            p->rejected = false;
            p->attempts =
                r->nodes_count > 0 && targets_equal(&choose_node(r, 0)->upstream.to, &p->node.to);
            if (!dial_next(r, p)) {
                return false;
            }
        }
        if (begins) {
            buffer_clear(&p->request);
            p->replied = false;
            p->repeats = 0;
        }
        if (http_framing_feed(&p->framing, bytes_of(in.data + i, 1), &line_bytes, &request) !=
            NULL) {
            return false;
        }
        queue_upstream(p, bytes_of(in.data + i, 1));
        if (in_first_line && p->framing.state == FRAMING_HEADER) {
            queue_upstream(p, buffer_bytes(&r->header));
        }
    }
    return true;
}

/* Queues client data. HTTP/2 is forwarded unchanged, after one line that identifies the run. */
static bool add_input(struct run_proxy *r, struct pair *p, struct bytes in)
{
    if (p->protocol == HTTP_PROTOCOL_UNKNOWN) {
        buffer_add_bytes(&p->first, in);
        in = buffer_bytes(&p->first);
        p->protocol = http2_preface_detect(in).protocol;
        if (p->protocol == HTTP_PROTOCOL_2) {
            buffer_add_bytes(&p->up, buffer_bytes(&r->header));
        }
    }
    if (p->protocol == HTTP_PROTOCOL_2) {
        buffer_add_bytes(&p->up, in);
    }
    return p->protocol != HTTP_PROTOCOL_1 || add_requests(r, p, in);
}

static bool read_client(struct run_proxy *r, struct pair *p)
{
    uint8_t data[READ_BYTES];
    ssize_t got = read(p->client, data, sizeof data);
    p->active_us = r->now_us;
    return !is_eof_or_error(got) && (got < 0 || add_input(r, p, bytes_of(data, (size_t)got)));
}

static void read_node(struct pair *p)
{
    do {
        uint8_t data[READ_BYTES];
        ssize_t got = stream_read_some(&p->node.stream, data, sizeof data);
        if (got > 0) {
            p->replied = true;
            p->rejected |= is_unavailable_response(bytes_of(data, (size_t)got));
            buffer_add(&p->down, data, (size_t)got);
        }
        p->ended = is_eof_or_error(got);
    } while (!p->ended && stream_has_more(&p->node.stream));
}

static bool write_node(struct pair *p)
{
    ssize_t sent = stream_write_some(&p->node.stream, p->up.data, p->up.size);
    if (sent > 0) {
        buffer_consume(&p->up, (size_t)sent);
    }
    return sent >= 0 || errno == EAGAIN || errno == EINTR;
}

static bool write_client(struct pair *p)
{
    ssize_t sent = send(p->client, p->down.data, p->down.size, MSG_NOSIGNAL);
    if (sent > 0) {
        buffer_consume(&p->down, (size_t)sent);
    }
    return sent >= 0 || errno == EAGAIN || errno == EINTR;
}

/* ---- the thread ----------------------------------------------------------------------------- */

enum { CLIENT_FD, NODE_FD, FDS_PER_PAIR }; /* descriptors */

static void prepare_pair_poll(const struct pair *p, struct pollfd fds[FDS_PER_PAIR])
{
    bool is_open = p->node.state == OPEN && !p->ended;
    int client =
        (is_open && p->up.size < BUFFERED_MAX ? POLLIN : 0) | (p->down.size > 0 ? POLLOUT : 0);
    int node = upstream_events(&p->node) | (is_open && p->up.size > 0 ? POLLOUT : 0);
    if (is_open && p->down.size >= BUFFERED_MAX) {
        node &= ~POLLIN;
    }
    fds[CLIENT_FD] = (struct pollfd){.fd = p->client, .events = (short)client};
    fds[NODE_FD] = (struct pollfd){.fd = p->ended ? -1 : p->node.stream.fd, .events = (short)node};
}

/* Handles poll events for a pair. Returns false if the pair should be closed. */
static bool handle_pair(struct run_proxy *r, struct pair *p, const struct pollfd fds[FDS_PER_PAIR])
{
    const short readable = POLLIN | POLLHUP | POLLERR;
    if (!p->ended && find_node(r, &p->node.to) == r->nodes_count) {
        return fail_over(r, p); /* a removed member must not receive further bearer tokens */
    }
    if (!p->ended && p->down.size == 0 && should_fail_over(r, p)) {
        return fail_over(r, p);
    }
    if (p->node.state != OPEN && !continue_dial(r, p, fds[NODE_FD].revents != 0)) {
        return false;
    }
    if (p->node.state != OPEN) {
        return (fds[CLIENT_FD].revents & (POLLHUP | POLLERR)) == 0;
    }
    if ((fds[NODE_FD].revents & readable) != 0) {
        read_node(p);
    }
    if (p->ended && !p->replied) {
        return fail_over(r, p);
    }
    if ((fds[CLIENT_FD].revents & readable) != 0 && !p->ended && !read_client(r, p)) {
        return false;
    }
    bool may_write = p->node.state == OPEN && !p->ended; /* read_client() may have reconnected. */
    if (may_write && (p->up.size > 0 || stream_wants_write(&p->node.stream)) && !write_node(p)) {
        return false;
    }
    return (p->down.size == 0 || write_client(p)) && (!p->ended || p->down.size > 0);
}

static unsigned count_pairs_of(const struct run_proxy *r, uid_t user)
{
    unsigned count = 0;
    const struct pair *p;
    LIST_FOREACH (p, &r->pairs, link) {
        count += p->user == user;
    }
    return count;
}

/* Chooses the connection to close to make room for a new one.
 *
 * Any local user can connect, and the proxy cannot tell whether a client has a valid token. It
 * therefore takes a connection from the user who has the most, and prefers the one that has been
 * idle the longest. */
static struct pair *find_pair_to_evict(const struct run_proxy *r)
{
    struct pair *p, *found = NULL;
    unsigned count = 0, found_count = 0;
    uid_t counted_user = UNKNOWN_USER;
    LIST_FOREACH (p, &r->pairs, link) { /* newest first */
        if (count == 0 || p->user != counted_user) {
            counted_user = p->user;
            count = count_pairs_of(r, p->user);
        }
        if (found == NULL || count > found_count ||
            (count == found_count && p->active_us <= found->active_us)) {
            found = p;
            found_count = count;
        }
    }
    return found;
}

static void accept_one(struct run_proxy *r)
{
    int fd = accept4(r->listener, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC);
    if (fd < 0) {
        return;
    }
    struct pair *p = NEW(struct pair);
    p->client = fd;
    p->node.stream.fd = -1;
    if (!peer_user(fd, &p->user)) {
        p->user = UNKNOWN_USER;
    }
    socket_set_no_delay(fd);
    if (r->count == PAIRS_MAX) {
        close_pair(r, find_pair_to_evict(r));
    }
    LIST_INSERT_HEAD(&r->pairs, p, link);
    r->count++;
    if (!dial_next(r, p)) {
        close_pair(r, p);
    }
}

static bool is_stopped(struct run_proxy *r)
{
    pthread_mutex_lock(&r->lock);
    bool stopping = r->stopping;
    pthread_mutex_unlock(&r->lock);
    return stopping;
}

/* Fills fds in the order that handle_events() expects. */
static nfds_t prepare_poll(struct run_proxy *r, struct pollfd *fds)
{
    const struct pair *p;
    nfds_t count = 0;
    fds[count++] = (struct pollfd){.fd = r->listener, .events = POLLIN};
    fds[count++] = (struct pollfd){.fd = r->wake_fd, .events = POLLIN};
    for (unsigned i = 0; i < r->nodes_count; i++) {
        const struct upstream *l = &r->nodes[i].upstream;
        fds[count++] = (struct pollfd){.fd = l->stream.fd, .events = upstream_events(l)};
    }
    LIST_FOREACH (p, &r->pairs, link) {
        prepare_pair_poll(p, fds + count);
        count += FDS_PER_PAIR;
    }
    return count;
}

static void handle_events(struct run_proxy *r, const struct pollfd *fds)
{
    const struct pollfd *at = fds + 2;
    for (unsigned i = 0; i < r->nodes_count; i++) {
        probe_node(r, &r->nodes[i], (at++)->revents != 0);
    }
    for (struct pair *p = LIST_FIRST(&r->pairs), *next; p != NULL; p = next, at += FDS_PER_PAIR) {
        next = LIST_NEXT(p, link);
        if (!handle_pair(r, p, at)) {
            close_pair(r, p);
        }
    }
    update_nodes(r);
    if (fds[0].revents != 0) {
        accept_one(r);
    }
}

static void *proxy_thread(void *ctx)
{
    struct run_proxy *r = ctx;
    struct pollfd *fds = alloc_zeroed(2 + RAFT_MEMBERS_MAX + FDS_PER_PAIR * PAIRS_MAX, sizeof *fds);
    while (!is_stopped(r)) {
        r->now_us = retry_now_us();
        poll(fds, prepare_poll(r, fds), TICK_MS);
        handle_events(r, fds);
    }
    free(fds);
    return NULL;
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

enum err run_proxy_start(struct address *address, const char *run, struct run_proxy **out,
                         struct errmsg *errmsg)
{
    struct run_proxy *r = NEW(struct run_proxy);
    *out = r;
    LIST_INIT(&r->pairs);
    r->listener = -1;
    pthread_mutex_init(&r->lock, NULL);
    r->wake_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    buffer_add_format(&r->header, RUN_HEADER ": %s\r\n", run);
    enum err e = tls_new(NULL, &r->tls, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = address_listen(address, &r->listener, address, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    int failed = pthread_create(&r->thread, NULL, proxy_thread, r);
    r->has_thread = failed == 0;
    if (failed != 0) {
        return err_format(errmsg, ERR_IO, "cannot start a thread: %s", strerror(failed));
    }
    return ERR_OK;
}

bool run_proxy_set_members(struct run_proxy *r, struct bytes members)
{
    struct target targets[RAFT_MEMBERS_MAX];
    unsigned count = 0;
    for (uint32_t i = 0; i < view_count(members) && count < RAFT_MEMBERS_MAX; i++) {
        struct target *t = &targets[count];
        view_text(view_at(members, i), "http", t->address, sizeof t->address);
        view_text(view_at(members, i), "key", t->key, sizeof t->key);
        count += t->address[0] != 0;
    }
    pthread_mutex_lock(&r->lock);
    memcpy(r->targets, targets, count * sizeof *targets);
    r->targets_count = count;
    r->has_targets = true;
    pthread_mutex_unlock(&r->lock);
    return count > 0;
}

static void join_thread(struct run_proxy *r)
{
    uint64_t one = 1;
    pthread_mutex_lock(&r->lock);
    r->stopping = true;
    pthread_mutex_unlock(&r->lock);
    ssize_t written = write(r->wake_fd, &one, sizeof one);
    (void)written;
    pthread_join(r->thread, NULL);
}

void run_proxy_stop(struct run_proxy *r)
{
    if (r == NULL) {
        return;
    }
    if (r->has_thread) {
        join_thread(r);
    }
    for (struct pair *p = LIST_FIRST(&r->pairs), *next; p != NULL; p = next) {
        next = LIST_NEXT(p, link);
        close_pair(r, p);
    }
    for (unsigned i = 0; i < r->nodes_count; i++) {
        close_upstream(&r->nodes[i].upstream);
    }
    if (r->listener >= 0) {
        close(r->listener);
    }
    close(r->wake_fd);
    tls_free(r->tls);
    buffer_close(&r->header);
    pthread_mutex_destroy(&r->lock);
    free(r);
}
