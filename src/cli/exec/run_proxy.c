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
#include "cli/exec/probe.h"
#include "cli/exec/upstream.h"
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
    TICK_MS = 200,
    RETRY_BYTES_MAX = 64 * 1024, /* maximum size of a retryable request */
};

#define UNKNOWN_USER ((uid_t)-1)

/* A client connection and its upstream connection. */
struct pair {
    LIST_ENTRY(pair) link;
    int client;
    uid_t user;         /* user ID of the client, or UNKNOWN_USER */
    uint64_t active_us; /* time of the client's last input, or 0 if it has sent nothing */
    struct upstream upstream;
    unsigned next_choice; /* position of the next node to try; see choose_node() */
    enum http_protocol protocol;
    struct buffer undetected; /* input received before the protocol is detected */
    struct http_framing framing;
    struct buffer to_node, to_client; /* data that has not been sent yet */
    struct buffer request;            /* copy of the latest request so far, for fail_over() */
    bool replied;                     /* the response has started */
    unsigned failovers;               /* number of times that the latest request has failed over */
    bool rejected;                    /* the node returned 503 */
    bool has_node_closed;             /* the pair closes once to_client is sent */
};

struct run_proxy {
    struct buffer header; /* added to each request */
    struct tls *tls;
    int listener, wake_fd;
    pthread_t thread;
    bool has_thread;
    LIST_HEAD(, pair) pairs;
    unsigned pairs_count;
    struct probe nodes[RAFT_MEMBERS_MAX];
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
    struct probe nodes[RAFT_MEMBERS_MAX];
    pthread_mutex_lock(&proxy->lock);
    if (!proxy->have_targets_changed) {
        pthread_mutex_unlock(&proxy->lock);
        return;
    }
    proxy->have_targets_changed = false;
    const unsigned count = proxy->targets_count;
    for (unsigned i = 0; i < count; i++) {
        unsigned known = find_node(proxy, &proxy->targets[i]);
        nodes[i] = (struct probe){.upstream = {.stream.fd = -1, .to = proxy->targets[i]}};
        if (known < proxy->nodes_count) {
            nodes[i] = proxy->nodes[known];
            /* The stream has moved to the new entry, and must not be closed below. */
            proxy->nodes[known].upstream.stream = (struct stream){.fd = -1};
        }
    }
    pthread_mutex_unlock(&proxy->lock);
    for (unsigned i = 0; i < proxy->nodes_count; i++) {
        upstream_close(&proxy->nodes[i].upstream);
    }
    memcpy(proxy->nodes, nodes, count * sizeof *nodes);
    proxy->nodes_count = count;
}

/* Returns the node at this position in the order of preference, or NULL if there are too few.
 * Nodes are ordered by health, and then in rotation from proxy->preferred. */
static const struct probe *choose_node(const struct run_proxy *proxy, unsigned position)
{
    for (enum node_health health = NODE_READY; health <= NODE_HUNG; health++) {
        for (unsigned i = 0; i < proxy->nodes_count; i++) {
            const struct probe *n = &proxy->nodes[(proxy->preferred + i) % proxy->nodes_count];
            if (probe_health(n, proxy->now_us) != health) {
                continue;
            }
            if (position == 0) {
                return n;
            }
            position--;
        }
    }
    return NULL;
}

/* ---- pairs ---------------------------------------------------------------------------------- */

static void close_pair(struct run_proxy *proxy, struct pair *p)
{
    close(p->client);
    upstream_close(&p->upstream);
    buffer_close(&p->undetected);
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
    const struct probe *n;
    do {
        n = choose_node(proxy, p->next_choice++);
    } while (n != NULL && !upstream_dial(&p->upstream, &n->upstream.to));
    return n != NULL;
}

/* Returns false if no node is reachable. */
static bool continue_dial(struct run_proxy *proxy, struct pair *p, bool has_events)
{
    enum err e = upstream_continue_connect(proxy->tls, &p->upstream, has_events);
    if (e == ERR_OK) {
        /* Prefer this node for other connections too. */
        proxy->preferred = find_node(proxy, &p->upstream.to);
        p->next_choice = 0;
    }
    if (e == ERR_OK || e == ERR_BUSY) {
        return true;
    }
    return dial_next(proxy, p);
}

/* Removes a prefix from the text. Returns false if it does not have that prefix. */
static bool skip_prefix(struct bytes *text, const char *prefix)
{
    const size_t size = strlen(prefix);
    if (text->size < size || memcmp(text->data, prefix, size) != 0) {
        return false;
    }
    *text = bytes_of(text->data + size, text->size - size);
    return true;
}

/* Returns true if the request is safe to resend, even if a hung node executes the original much
 * later. The etcd API uses POST for reads too, so those are recognized by their whole path. */
static bool is_idempotent(struct bytes request)
{
    static const char *const etcd_calls[] = {
        "kv/range ",          "lease/keepalive ", "lease/timetolive ",    "kv/lease/timetolive ",
        "lease/leases ",      "kv/lease/leases ", "cluster/member/list ", "maintenance/status ",
        "auth/authenticate ", "watch ",
    };
    if (skip_prefix(&request, "GET ")) {
        return true;
    }
    if (!skip_prefix(&request, "POST /v3/") && !skip_prefix(&request, "POST /v3beta/") &&
        !skip_prefix(&request, "POST /v3alpha/")) {
        return false;
    }
    for (size_t i = 0; i < sizeof etcd_calls / sizeof etcd_calls[0]; i++) {
        if (skip_prefix(&request, etcd_calls[i])) {
            return true;
        }
    }
    return false;
}

static bool can_fail_over(const struct run_proxy *proxy, const struct pair *p)
{
    if (p->protocol == HTTP_PROTOCOL_2 || p->replied) {
        return false;
    }
    const bool may_resend = p->request.size == 0 || is_idempotent(buffer_bytes(&p->request));
    const bool is_copy_complete = p->request.size <= RETRY_BYTES_MAX; /* See queue_upstream(). */
    return may_resend && is_copy_complete && p->failovers != proxy->nodes_count;
}

/* Resends the latest request to another node. Returns false if the client must retry. */
static bool fail_over(struct run_proxy *proxy, struct pair *p)
{
    if (!can_fail_over(proxy, p)) {
        return false;
    }
    p->failovers++;
    buffer_clear(&p->to_node);
    buffer_add_bytes(&p->to_node, buffer_bytes(&p->request));
    p->has_node_closed = false;
    p->next_choice = 0;
    return dial_next(proxy, p);
}

/* Returns true if the pair's node is failing and there is a better one. */
static bool should_fail_over(const struct run_proxy *proxy, const struct pair *p)
{
    unsigned i = find_node(proxy, &p->upstream.to);
    const struct probe *best = choose_node(proxy, 0);
    if (i == proxy->nodes_count || probe_health(best, proxy->now_us) == NODE_HUNG) {
        return false;
    }
    /* Errors inside HTTP/2 are not visible here, so an HTTP/2 connection is closed if its node is
     * not ready and another node is. */
    enum node_health health = probe_health(&proxy->nodes[i], proxy->now_us);
    return health == NODE_HUNG || (health == NODE_UNREADY && p->protocol == HTTP_PROTOCOL_2 &&
                                   best->unready_since_us == 0);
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

/* Reconnects, skipping the current node if it is the first choice.
 * Returns false if no node is available. */
static bool leave_node(struct run_proxy *proxy, struct pair *p)
{
    const bool is_first_choice =
        proxy->nodes_count > 0 &&
        targets_equal(&choose_node(proxy, 0)->upstream.to, &p->upstream.to);
    p->next_choice = is_first_choice ? 1 : 0;
    return dial_next(proxy, p);
}

/* Resets the state of the previous request. No request is in flight, so it is safe to leave a node
 * that has returned 503. Returns false if no node is available. */
static bool begin_request(struct run_proxy *proxy, struct pair *p)
{
    if (p->rejected) {
        p->rejected = false;
        if (!leave_node(proxy, p)) {
            return false;
        }
    }
    buffer_clear(&p->request);
    p->replied = false;
    p->failovers = 0;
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
        buffer_add_bytes(&p->undetected, in);
        in = buffer_bytes(&p->undetected);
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
        p->has_node_closed = is_eof_or_error(got);
    } while (!p->has_node_closed && stream_has_more(&p->upstream.stream));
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
    bool is_open = p->upstream.state == UPSTREAM_OPEN && !p->has_node_closed;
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
    fds[NODE_FD] = (struct pollfd){.fd = p->has_node_closed ? -1 : p->upstream.stream.fd,
                                   .events = (short)node};
}

/* Moves data in both directions of a connected pair. Returns false if it should be closed. */
static bool forward_data(struct run_proxy *proxy, struct pair *p,
                         const struct pollfd fds[FDS_PER_PAIR])
{
    const short readable = POLLIN | POLLHUP | POLLERR;
    if ((fds[NODE_FD].revents & readable) != 0) {
        read_node(p);
    }
    if (p->has_node_closed && !p->replied) {
        return fail_over(proxy, p);
    }
    if ((fds[CLIENT_FD].revents & readable) != 0 && !p->has_node_closed && !read_client(proxy, p)) {
        return false;
    }
    /* The state is tested again, because read_client() may have started a new connection. */
    bool may_write = p->upstream.state == UPSTREAM_OPEN && !p->has_node_closed;
    bool must_write = may_write && (p->to_node.size > 0 || stream_wants_write(&p->upstream.stream));
    if (must_write && !write_node(p)) {
        return false;
    }
    if (p->to_client.size > 0 && !write_client(p)) {
        return false;
    }
    return !p->has_node_closed || p->to_client.size > 0;
}

/* Handles poll events for a pair. Returns false if the pair should be closed. */
static bool handle_pair(struct run_proxy *proxy, struct pair *p,
                        const struct pollfd fds[FDS_PER_PAIR])
{
    if (!p->has_node_closed && find_node(proxy, &p->upstream.to) == proxy->nodes_count) {
        return fail_over(proxy, p); /* a removed member must not receive further bearer tokens */
    }
    if (!p->has_node_closed && p->to_client.size == 0 && should_fail_over(proxy, p)) {
        return fail_over(proxy, p);
    }
    if (p->upstream.state != UPSTREAM_OPEN && !continue_dial(proxy, p, fds[NODE_FD].revents != 0)) {
        return false;
    }
    if (p->upstream.state != UPSTREAM_OPEN) {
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
        probe_step(&proxy->nodes[i], proxy->tls, proxy->now_us, (at++)->revents != 0);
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
        upstream_close(&proxy->nodes[i].upstream);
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
