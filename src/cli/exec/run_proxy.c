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
    struct stream stream; /* The descriptor is -1 while there is no connection. */
    struct target to;
    struct address_list addresses; /* resolved addresses of `to` */
    enum { CONNECTING, HANDSHAKE, OPEN } state;
    uint64_t deadline_us; /* connect deadline */
};

/* A client connection and its upstream connection. */
struct pair {
    LIST_ENTRY(pair) link;
    int client;
    uid_t user;         /* user ID of the client, or UNKNOWN_USER */
    uint64_t active_us; /* time of the client's last input, or 0 if it has sent nothing */
    struct upstream upstream;
    unsigned attempts; /* position of the next node to try; see choose_node() */
    enum http_protocol protocol;
    struct buffer first; /* input received before the protocol is detected */
    struct http_framing framing;
    struct buffer to_node, to_client; /* data that has not been sent yet */
    struct buffer request;            /* copy of the latest request so far, for fail_over() */
    bool replied;                     /* the response has started */
    unsigned repeats;                 /* number of times that the latest request has failed over */
    bool rejected;                    /* the node returned 503 */
    bool ended;                       /* upstream EOF; close after flushing to_client */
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
    unsigned pairs_count;
    struct node nodes[RAFT_MEMBERS_MAX];
    unsigned nodes_count;
    unsigned preferred; /* index of the node to try first */
    uint64_t now_us;    /* start of the last poll; earlier events have been handled */
    pthread_mutex_t lock;
    /* Protected by lock: */
    struct target targets[RAFT_MEMBERS_MAX];
    unsigned targets_count;
    bool have_targets_changed;
    bool stopping;
};

/* ---- upstream connections -------------------------------------------------------------------- */

static void close_upstream(struct upstream *upstream)
{
    stream_close(&upstream->stream);
    upstream->stream = (struct stream){.fd = -1};
}

/* Drops the connection, and starts one to the target's next address. Returns false if none is
 * left. */
static bool connect_next(struct upstream *upstream)
{
    close_upstream(upstream);
    upstream->stream.fd = socket_connect_next(&upstream->addresses);
    upstream->state = CONNECTING;
    upstream->deadline_us = retry_now_us() + CONNECT_US;
    return upstream->stream.fd >= 0;
}

/* Resolves the target and starts connecting. Returns false if no connection could be started. */
static bool dial(struct upstream *upstream, const struct target *to)
{
    struct address address;
    if (address_parse(to->address, 0, &address, NULL) != ERR_OK ||
        address_resolve(&address, &upstream->addresses, NULL) != ERR_OK) {
        upstream->addresses = (struct address_list){0};
    }
    upstream->to = *to;
    return connect_next(upstream);
}

static bool has_expected_key(const struct upstream *upstream)
{
    uint8_t hash[TLS_HASH_BYTES];
    char text[TLS_HASH_TEXT_MAX];
    return tls_stream_key(upstream->stream.tls, hash) &&
           strcmp(tls_hash_text(hash, text), upstream->to.key) == 0;
}

/* Handles a poll event on a connection that is not open yet. Errors: BUSY while the TLS handshake
 * is in progress, DENIED if the node has the wrong key, or the failure of the connection. */
static enum err run_handshake(const struct run_proxy *proxy, struct upstream *upstream)
{
    if (upstream->state == CONNECTING) {
        if (socket_connect_result(upstream->stream.fd) != 0) {
            return ERR_UNREACHABLE;
        }
        socket_set_no_delay(upstream->stream.fd);
        socket_set_keepalive(upstream->stream.fd, TCP_TIMEOUT_S);
        socket_set_user_timeout(upstream->stream.fd, TCP_TIMEOUT_S * 1000);
        if (upstream->to.key[0] == 0) {
            return ERR_OK;
        }
        upstream->stream.tls = tls_stream_new(proxy->tls, upstream->stream.fd, TLS_ROLE_CLIENT);
        upstream->state = HANDSHAKE;
    }
    enum err e = tls_stream_handshake(upstream->stream.tls, NULL);
    if (e == ERR_OK && !has_expected_key(upstream)) {
        return ERR_DENIED;
    }
    return e;
}

/* Advances the connect and handshake, and moves on to the target's next address after a failure or
 * a timeout. has_events says whether poll() has reported the socket. Returns ERR_BUSY while in
 * progress. */
static enum err continue_connect(const struct run_proxy *proxy, struct upstream *upstream,
                                 bool has_events)
{
    enum err e = has_events ? run_handshake(proxy, upstream) : ERR_BUSY;
    if (e == ERR_OK) {
        upstream->state = OPEN;
        return ERR_OK;
    }
    if (e == ERR_BUSY) {
        if (retry_now_us() < upstream->deadline_us) {
            return ERR_BUSY;
        }
        e = ERR_TIMEOUT;
    }
    return connect_next(upstream) ? ERR_BUSY : e;
}

static short upstream_events(const struct upstream *upstream)
{
    if (upstream->state == CONNECTING) {
        return POLLOUT;
    }
    return stream_wants_write(&upstream->stream) ? POLLIN | POLLOUT : POLLIN;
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
static unsigned find_node(const struct run_proxy *proxy, const struct target *t)
{
    unsigned i = 0;
    while (i < proxy->nodes_count && !targets_equal(&proxy->nodes[i].upstream.to, t)) {
        i++;
    }
    return i;
}

/* Adopts a new list of targets. A node that remains keeps its connection and its health. */
static void update_nodes(struct run_proxy *proxy)
{
    struct node nodes[RAFT_MEMBERS_MAX];
    pthread_mutex_lock(&proxy->lock);
    if (!proxy->have_targets_changed) {
        pthread_mutex_unlock(&proxy->lock);
        return;
    }
    proxy->have_targets_changed = false;
    const unsigned count = proxy->targets_count;
    for (unsigned i = 0; i < count; i++) {
        unsigned known = find_node(proxy, &proxy->targets[i]);
        nodes[i] = (struct node){.upstream = {.stream.fd = -1, .to = proxy->targets[i]}};
        if (known < proxy->nodes_count) {
            nodes[i] = proxy->nodes[known];
            /* The stream has moved to the new entry, and must not be closed below. */
            proxy->nodes[known].upstream.stream = (struct stream){.fd = -1};
        }
    }
    pthread_mutex_unlock(&proxy->lock);
    for (unsigned i = 0; i < proxy->nodes_count; i++) {
        close_upstream(&proxy->nodes[i].upstream);
    }
    memcpy(proxy->nodes, nodes, count * sizeof *nodes);
    proxy->nodes_count = count;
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

static void record_readiness(const struct run_proxy *proxy, struct node *n, struct bytes reply)
{
    if (starts_with(reply, "HTTP/1.1 200")) {
        n->unready_us = 0;
    } else if (is_unavailable_response(reply) && n->unready_us == 0) {
        n->unready_us = proxy->now_us;
    }
}

static void read_probe_reply(const struct run_proxy *proxy, struct node *n)
{
    uint8_t reply[READ_BYTES];
    ssize_t got = stream_read_some(&n->upstream.stream, reply, sizeof reply);
    if (got > 0) {
        record_readiness(proxy, n, bytes_of(reply, (size_t)got));
        n->probed_us = 0;
        n->probe_sent = false;
    } else if (is_eof_or_error(got)) {
        close_upstream(&n->upstream);
    }
}

/* Advances the health check of a node: connects if necessary, reads a reply, and sends a probe if
 * one is due. A probe counts as unanswered from the time at which it is due, so a node that cannot
 * be reached becomes hung too. */
static void probe_node(const struct run_proxy *proxy, struct node *n, bool has_events)
{
    static const char request[] = "GET /readyz HTTP/1.1\r\nHost: node\r\n\r\n";
    struct upstream *upstream = &n->upstream;
    bool is_due = proxy->now_us >= n->next_us;
    if (is_due) {
        n->next_us = proxy->now_us + PROBE_INTERVAL_US;
        if (n->probed_us == 0) {
            n->probed_us = proxy->now_us;
        }
    }
    if (upstream->stream.fd < 0) {
        n->probe_sent = false;
        if (!is_due || !dial(upstream, &upstream->to)) {
            return;
        }
    }
    if (upstream->state != OPEN) {
        enum err e = continue_connect(proxy, upstream, has_events);
        if (e != ERR_OK && e != ERR_BUSY) {
            close_upstream(upstream);
        }
    } else if (has_events) {
        read_probe_reply(proxy, n);
    }
    const bool is_open = upstream->stream.fd >= 0 && upstream->state == OPEN;
    const bool has_unsent_probe = n->probed_us != 0 && !n->probe_sent;
    if (is_open && has_unsent_probe) {
        n->probe_sent = stream_write_some(&upstream->stream, request, sizeof request - 1) > 0;
    }
}

static bool is_hung(const struct run_proxy *proxy, const struct node *n)
{
    return n->probed_us != 0 && proxy->now_us > n->probed_us + PROBE_TIMEOUT_US;
}

/* In order of preference. */
enum node_health { NODE_READY, NODE_UNREADY, NODE_HUNG };

static enum node_health health_of(const struct run_proxy *proxy, const struct node *n)
{
    if (is_hung(proxy, n)) {
        return NODE_HUNG;
    }
    bool is_unready = n->unready_us != 0 && proxy->now_us > n->unready_us + UNREADY_TIMEOUT_US;
    return is_unready ? NODE_UNREADY : NODE_READY;
}

/* Returns the node for the given attempt, or NULL if all nodes have been tried. Healthy nodes are
 * tried first. */
static const struct node *choose_node(const struct run_proxy *proxy, unsigned attempt)
{
    for (enum node_health health = NODE_READY; health <= NODE_HUNG; health++) {
        for (unsigned i = 0; i < proxy->nodes_count; i++) {
            const struct node *n = &proxy->nodes[(proxy->preferred + i) % proxy->nodes_count];
            if (health_of(proxy, n) != health) {
                continue;
            }
            if (attempt == 0) {
                return n;
            }
            attempt--;
        }
    }
    return NULL;
}

/* ---- pairs ---------------------------------------------------------------------------------- */

static void close_pair(struct run_proxy *proxy, struct pair *p)
{
    close(p->client);
    close_upstream(&p->upstream);
    buffer_close(&p->first);
    buffer_close(&p->to_node);
    buffer_close(&p->to_client);
    buffer_close(&p->request);
    LIST_REMOVE(p, link);
    proxy->pairs_count--;
    free(p);
}

/* Starts connecting to the next node. Returns false if all were tried. */
static bool dial_next(struct run_proxy *proxy, struct pair *p)
{
    const struct node *n;
    do {
        n = choose_node(proxy, p->attempts++);
    } while (n != NULL && !dial(&p->upstream, &n->upstream.to));
    return n != NULL;
}

/* Returns false if no node is reachable. */
static bool continue_dial(struct run_proxy *proxy, struct pair *p, bool has_events)
{
    enum err e = continue_connect(proxy, &p->upstream, has_events);
    if (e == ERR_OK) {
        /* Prefer this node for other connections too. */
        proxy->preferred = find_node(proxy, &p->upstream.to);
        p->attempts = 0;
    }
    if (e == ERR_OK || e == ERR_BUSY) {
        return true;
    }
    return dial_next(proxy, p);
}

/* Returns true if the request is safe to resend, even if a hung node executes the original much
 * later. The etcd API uses POST for reads too, so its calls are recognized by the end of the path
 * in the request line. */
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
static bool fail_over(struct run_proxy *proxy, struct pair *p)
{
    if (p->protocol == HTTP_PROTOCOL_2 || p->replied) {
        return false;
    }
    const bool may_repeat = p->request.size == 0 || is_idempotent(buffer_bytes(&p->request));
    const bool is_copy_complete = p->request.size <= RETRY_BYTES_MAX; /* See queue_upstream(). */
    if (!may_repeat || !is_copy_complete || p->repeats == proxy->nodes_count) {
        return false;
    }
    p->repeats++;
    buffer_clear(&p->to_node);
    buffer_add_bytes(&p->to_node, buffer_bytes(&p->request));
    p->ended = false;
    p->attempts = 0;
    return dial_next(proxy, p);
}

/* Returns true if the pair's node is failing and there is a better one. */
static bool should_fail_over(const struct run_proxy *proxy, const struct pair *p)
{
    unsigned i = find_node(proxy, &p->upstream.to);
    const struct node *best = choose_node(proxy, 0);
    if (i == proxy->nodes_count || is_hung(proxy, best)) {
        return false;
    }
    /* Errors inside HTTP/2 are not visible here, so an HTTP/2 connection is closed if its node is
     * not ready and another node is. */
    enum node_health health = health_of(proxy, &proxy->nodes[i]);
    return health == NODE_HUNG ||
           (health == NODE_UNREADY && p->protocol == HTTP_PROTOCOL_2 && best->unready_us == 0);
}

/* ---- forwarding ------------------------------------------------------------------------------ */

/* Queues HTTP/1 data for the node, and copies it for fail_over() until the request is too large. */
static void queue_upstream(struct pair *p, struct bytes data)
{
    buffer_add_bytes(&p->to_node, data);
    if (p->request.size <= RETRY_BYTES_MAX) {
        buffer_add_bytes(&p->request, data);
    }
}

/* Resets the state of the previous request. No request is in flight, so it is safe to leave a node
 * that has returned 503. Returns false if no node is available. */
static bool begin_request(struct run_proxy *proxy, struct pair *p)
{
    if (p->rejected) {
        p->rejected = false;
        const bool is_first_choice =
            proxy->nodes_count > 0 &&
            targets_equal(&choose_node(proxy, 0)->upstream.to, &p->upstream.to);
        p->attempts = is_first_choice ? 1 : 0; /* Skip the node that has rejected the request. */
        if (!dial_next(proxy, p)) {
            return false;
        }
    }
    buffer_clear(&p->request);
    p->replied = false;
    p->repeats = 0;
    return true;
}

/* Queues client data, inserting the run header after each request line. Returns false on invalid
 * HTTP or if no node is available. */
static bool add_requests(struct run_proxy *proxy, struct pair *p, struct bytes in)
{
    /* The parser gets one byte at a time, so that its state reveals where each request and each
     * request line ends. */
    for (size_t i = 0; i < in.size; i++) {
        const struct bytes byte = bytes_of(in.data + i, 1);
        bool in_first_line = p->framing.state == FRAMING_REQUEST_LINE;
        if (in_first_line && p->framing.request_bytes == 0 && !begin_request(proxy, p)) {
            return false;
        }
        size_t line_bytes, request_bytes; /* position of an error, which is not reported */
        if (http_framing_feed(&p->framing, byte, &line_bytes, &request_bytes) != NULL) {
            return false;
        }
        queue_upstream(p, byte);
        if (in_first_line && p->framing.state == FRAMING_HEADER) {
            queue_upstream(p, buffer_bytes(&proxy->header));
        }
    }
    return true;
}

/* Queues client data. HTTP/2 is forwarded unchanged, after one line that identifies the run. */
static bool add_input(struct run_proxy *proxy, struct pair *p, struct bytes in)
{
    if (p->protocol == HTTP_PROTOCOL_UNKNOWN) {
        buffer_add_bytes(&p->first, in);
        in = buffer_bytes(&p->first);
        p->protocol = http2_preface_detect(in).protocol;
        if (p->protocol == HTTP_PROTOCOL_2) {
            buffer_add_bytes(&p->to_node, buffer_bytes(&proxy->header));
        }
    }
    if (p->protocol == HTTP_PROTOCOL_2) {
        buffer_add_bytes(&p->to_node, in);
    }
    if (p->protocol == HTTP_PROTOCOL_1) {
        return add_requests(proxy, p, in);
    }
    return true;
}

/* Returns false if the client has closed the connection, or if its input cannot be forwarded. */
static bool read_client(struct run_proxy *proxy, struct pair *p)
{
    uint8_t data[READ_BYTES];
    ssize_t got = read(p->client, data, sizeof data);
    p->active_us = proxy->now_us;
    if (got <= 0) {
        return !is_eof_or_error(got);
    }
    return add_input(proxy, p, bytes_of(data, (size_t)got));
}

static void read_node(struct pair *p)
{
    do {
        uint8_t data[READ_BYTES];
        ssize_t got = stream_read_some(&p->upstream.stream, data, sizeof data);
        if (got > 0) {
            p->replied = true;
            if (is_unavailable_response(bytes_of(data, (size_t)got))) {
                p->rejected = true;
            }
            buffer_add(&p->to_client, data, (size_t)got);
        }
        p->ended = is_eof_or_error(got);
    } while (!p->ended && stream_has_more(&p->upstream.stream));
}

/* Returns false if the connection has failed, as does write_client(). */
static bool write_node(struct pair *p)
{
    ssize_t sent = stream_write_some(&p->upstream.stream, p->to_node.data, p->to_node.size);
    if (sent > 0) {
        buffer_consume(&p->to_node, (size_t)sent);
    }
    return sent >= 0 || errno == EAGAIN || errno == EINTR;
}

static bool write_client(struct pair *p)
{
    ssize_t sent = send(p->client, p->to_client.data, p->to_client.size, MSG_NOSIGNAL);
    if (sent > 0) {
        buffer_consume(&p->to_client, (size_t)sent);
    }
    return sent >= 0 || errno == EAGAIN || errno == EINTR;
}

/* ---- the thread ----------------------------------------------------------------------------- */

/* The poll set has the proxy's own descriptors, then one for each node, then two for each pair. */
enum { LISTENER_FD, WAKE_FD, OWN_FDS };
enum { CLIENT_FD, NODE_FD, FDS_PER_PAIR };

static void prepare_pair_poll(const struct pair *p, struct pollfd fds[FDS_PER_PAIR])
{
    bool is_open = p->upstream.state == OPEN && !p->ended;
    int client = 0, node = upstream_events(&p->upstream);
    if (p->to_client.size > 0) {
        client |= POLLOUT;
    }
    if (is_open && p->to_node.size > 0) {
        node |= POLLOUT;
    }
    /* Each side is read only while there is room to buffer its data for the other side. */
    if (is_open && p->to_node.size < BUFFERED_MAX) {
        client |= POLLIN;
    }
    if (is_open && p->to_client.size >= BUFFERED_MAX) {
        node &= ~POLLIN;
    }
    fds[CLIENT_FD] = (struct pollfd){.fd = p->client, .events = (short)client};
    fds[NODE_FD] =
        (struct pollfd){.fd = p->ended ? -1 : p->upstream.stream.fd, .events = (short)node};
}

/* Moves data in both directions of a connected pair. Returns false if it should be closed. */
static bool forward_data(struct run_proxy *proxy, struct pair *p,
                         const struct pollfd fds[FDS_PER_PAIR])
{
    const short readable = POLLIN | POLLHUP | POLLERR;
    if ((fds[NODE_FD].revents & readable) != 0) {
        read_node(p);
    }
    if (p->ended && !p->replied) {
        return fail_over(proxy, p);
    }
    if ((fds[CLIENT_FD].revents & readable) != 0 && !p->ended && !read_client(proxy, p)) {
        return false;
    }
    /* The state is tested again, because read_client() may have started a new connection. */
    bool may_write = p->upstream.state == OPEN && !p->ended;
    bool must_write = may_write && (p->to_node.size > 0 || stream_wants_write(&p->upstream.stream));
    if (must_write && !write_node(p)) {
        return false;
    }
    if (p->to_client.size > 0 && !write_client(p)) {
        return false;
    }
    return !p->ended || p->to_client.size > 0;
}

/* Handles poll events for a pair. Returns false if the pair should be closed. */
static bool handle_pair(struct run_proxy *proxy, struct pair *p,
                        const struct pollfd fds[FDS_PER_PAIR])
{
    if (!p->ended && find_node(proxy, &p->upstream.to) == proxy->nodes_count) {
        return fail_over(proxy, p); /* a removed member must not receive further bearer tokens */
    }
    if (!p->ended && p->to_client.size == 0 && should_fail_over(proxy, p)) {
        return fail_over(proxy, p);
    }
    if (p->upstream.state != OPEN && !continue_dial(proxy, p, fds[NODE_FD].revents != 0)) {
        return false;
    }
    if (p->upstream.state != OPEN) {
        /* The client is not read while connecting, so only its departure matters. */
        return (fds[CLIENT_FD].revents & (POLLHUP | POLLERR)) == 0;
    }
    return forward_data(proxy, p, fds);
}

static unsigned count_pairs_of(const struct run_proxy *proxy, uid_t user)
{
    unsigned count = 0;
    const struct pair *p;
    LIST_FOREACH (p, &proxy->pairs, link) {
        if (p->user == user) {
            count++;
        }
    }
    return count;
}

/* Chooses the connection to close to make room for a new one.
 *
 * Any local user can connect, and the proxy cannot tell whether a client has a valid token. It
 * therefore finds the user with the most connections, and takes that user's longest idle
 * connection. */
static struct pair *find_pair_to_evict(const struct run_proxy *proxy)
{
    struct pair *p, *found = NULL;
    unsigned count = 0, found_count = 0;
    uid_t counted_user = UNKNOWN_USER;
    LIST_FOREACH (p, &proxy->pairs, link) { /* newest first */
        /* Counting scans the whole list, so consecutive pairs of one user share the result. */
        if (count == 0 || p->user != counted_user) {
            counted_user = p->user;
            count = count_pairs_of(proxy, p->user);
        }
        if (found == NULL || count > found_count ||
            (count == found_count && p->active_us <= found->active_us)) {
            found = p;
            found_count = count;
        }
    }
    return found;
}

static void accept_one(struct run_proxy *proxy)
{
    int fd = accept4(proxy->listener, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC);
    if (fd < 0) {
        return;
    }
    struct pair *p = NEW(struct pair);
    p->client = fd;
    p->upstream.stream.fd = -1;
    if (!peer_user(fd, &p->user)) {
        p->user = UNKNOWN_USER;
    }
    socket_set_no_delay(fd);
    if (proxy->pairs_count == PAIRS_MAX) {
        close_pair(proxy, find_pair_to_evict(proxy));
    }
    LIST_INSERT_HEAD(&proxy->pairs, p, link);
    proxy->pairs_count++;
    if (!dial_next(proxy, p)) {
        close_pair(proxy, p);
    }
}

static bool is_stopped(struct run_proxy *proxy)
{
    pthread_mutex_lock(&proxy->lock);
    bool stopping = proxy->stopping;
    pthread_mutex_unlock(&proxy->lock);
    return stopping;
}

/* Fills fds in the order that handle_events() expects. */
static nfds_t prepare_poll(struct run_proxy *proxy, struct pollfd *fds)
{
    const struct pair *p;
    fds[LISTENER_FD] = (struct pollfd){.fd = proxy->listener, .events = POLLIN};
    fds[WAKE_FD] = (struct pollfd){.fd = proxy->wake_fd, .events = POLLIN};
    nfds_t count = OWN_FDS;
    for (unsigned i = 0; i < proxy->nodes_count; i++) {
        const struct upstream *upstream = &proxy->nodes[i].upstream;
        fds[count++] =
            (struct pollfd){.fd = upstream->stream.fd, .events = upstream_events(upstream)};
    }
    LIST_FOREACH (p, &proxy->pairs, link) {
        prepare_pair_poll(p, fds + count);
        count += FDS_PER_PAIR;
    }
    return count;
}

static void handle_events(struct run_proxy *proxy, const struct pollfd *fds)
{
    const struct pollfd *at = fds + OWN_FDS;
    for (unsigned i = 0; i < proxy->nodes_count; i++) {
        probe_node(proxy, &proxy->nodes[i], (at++)->revents != 0);
    }
    for (struct pair *p = LIST_FIRST(&proxy->pairs), *next; p != NULL;
         p = next, at += FDS_PER_PAIR) {
        next = LIST_NEXT(p, link);
        if (!handle_pair(proxy, p, at)) {
            close_pair(proxy, p);
        }
    }
    /* The nodes and the pairs must match the layout of fds above, so new ones are added last. */
    update_nodes(proxy);
    if (fds[LISTENER_FD].revents != 0) {
        accept_one(proxy);
    }
}

static void *proxy_thread(void *ctx)
{
    struct run_proxy *proxy = ctx;
    struct pollfd *fds =
        alloc_zeroed(OWN_FDS + RAFT_MEMBERS_MAX + FDS_PER_PAIR * PAIRS_MAX, sizeof *fds);
    while (!is_stopped(proxy)) {
        proxy->now_us = retry_now_us();
        poll(fds, prepare_poll(proxy, fds), TICK_MS);
        handle_events(proxy, fds);
    }
    free(fds);
    return NULL;
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

enum err run_proxy_start(struct address *address, const char *run, struct run_proxy **out,
                         struct errmsg *errmsg)
{
    struct run_proxy *proxy = NEW(struct run_proxy);
    *out = proxy;
    LIST_INIT(&proxy->pairs);
    proxy->listener = -1;
    pthread_mutex_init(&proxy->lock, NULL);
    proxy->wake_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    buffer_add_format(&proxy->header, RUN_HEADER ": %s\r\n", run);
    enum err e = tls_new(NULL, &proxy->tls, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = address_listen(address, &proxy->listener, address, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    int failed = pthread_create(&proxy->thread, NULL, proxy_thread, proxy);
    proxy->has_thread = failed == 0;
    if (failed != 0) {
        return err_format(errmsg, ERR_IO, "cannot start a thread: %s", strerror(failed));
    }
    return ERR_OK;
}

bool run_proxy_set_members(struct run_proxy *proxy, struct bytes members)
{
    struct target targets[RAFT_MEMBERS_MAX];
    unsigned count = 0;
    for (uint32_t i = 0; i < view_count(members) && count < RAFT_MEMBERS_MAX; i++) {
        struct target *t = &targets[count];
        view_text(view_at(members, i), "http", t->address, sizeof t->address);
        view_text(view_at(members, i), "key", t->key, sizeof t->key);
        if (t->address[0] != 0) {
            count++;
        }
    }
    pthread_mutex_lock(&proxy->lock);
    memcpy(proxy->targets, targets, count * sizeof *targets);
    proxy->targets_count = count;
    proxy->have_targets_changed = true;
    pthread_mutex_unlock(&proxy->lock);
    return count > 0;
}

static void join_thread(struct run_proxy *proxy)
{
    uint64_t one = 1;
    pthread_mutex_lock(&proxy->lock);
    proxy->stopping = true;
    pthread_mutex_unlock(&proxy->lock);
    ssize_t written = write(proxy->wake_fd, &one, sizeof one);
    (void)written; /* Without the wakeup, the thread stops after TICK_MS. */
    pthread_join(proxy->thread, NULL);
}

void run_proxy_stop(struct run_proxy *proxy)
{
    if (proxy == NULL) {
        return;
    }
    if (proxy->has_thread) {
        join_thread(proxy);
    }
    for (struct pair *p = LIST_FIRST(&proxy->pairs), *next; p != NULL; p = next) {
        next = LIST_NEXT(p, link);
        close_pair(proxy, p);
    }
    for (unsigned i = 0; i < proxy->nodes_count; i++) {
        close_upstream(&proxy->nodes[i].upstream);
    }
    if (proxy->listener >= 0) {
        close(proxy->listener);
    }
    close(proxy->wake_fd);
    tls_free(proxy->tls);
    buffer_close(&proxy->header);
    pthread_mutex_destroy(&proxy->lock);
    free(proxy);
}
