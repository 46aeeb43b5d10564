#include "cli/run_proxy.h"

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
#include "cli/retry.h"
#include "net/socket.h"
#include "net/stream.h"
#include "raft/raft.h"
#include "wire/http_framing.h"
#include "wire/run_header.h"
#include "wire/view.h"

enum {
    PAIRS_MAX = 512,
    WAITING_MAX = 256 * 1024, /* bytes of one direction; then its sender is not read */
    READ_BYTES = 32 * 1024,
    CONNECT_US = 1000000,
    ASK_US = 400000,    /* each node is asked so often whether it lives */
    HANGS_US = 1000000, /* one that lets us wait so long for an answer hangs */
    GONE_S = 8,         /* the same of its host, when there is no other node */
    TICK_MS = 200,
    REPEATED_MAX = 64 * 1024, /* bytes of a request that is asked once more */
};

/* Where a member listens for HTTP. */
struct target {
    char address[ADDRESS_TEXT_MAX];
    char key[TLS_HASH_TEXT_MAX]; /* "": it speaks no TLS */
};

/* A connection to a node. */
struct line {
    struct stream stream;
    struct target to;
    struct address_list addresses;
    enum { CONNECTING, GREETING, OPEN } state;
    uint64_t give_up_us; /* unless it is open then */
};

/* A connection of the program, and that to a node. */
struct pair {
    LIST_ENTRY(pair) link;
    int client;
    struct line node;
    unsigned attempts;
    struct http_framing framing;
    struct buffer up, down;
    struct buffer request; /* the last one, as far as it is there */
    bool answered;         /* the node has begun to answer it */
    unsigned repeats;
    bool refused; /* the node has said that it cannot answer now: another may */
    bool ended;   /* the node has said all: the rest of down goes out, and that is it */
};

/* A process that hangs still has its connections, and the kernel takes more of them. So each node is
 * asked whether it lives, on a line of its own. */
struct node {
    struct line line;
    uint64_t next_us;  /* ask it again */
    uint64_t asked_us; /* since then it has answered nothing; 0: it has */
    bool was_asked;    /* on this line */
};

struct run_proxy {
    struct buffer header; /* for each request */
    struct tls *tls;
    int listener, wake_fd;
    pthread_t thread;
    bool has_thread;
    LIST_HEAD(, pair) pairs;
    unsigned count;
    struct node nodes[RAFT_MEMBERS_MAX];
    unsigned nodes_count;
    unsigned present; /* which node is asked first */
    uint64_t now_us;  /* when we last began to wait: all that came before has been seen */
    pthread_mutex_t lock;
    /* Under the lock: */
    struct target targets[RAFT_MEMBERS_MAX];
    unsigned targets_count;
    bool has_targets; /* that are new */
    bool stops;
};

/* ---- to a node ------------------------------------------------------------------------------ */

static void hang_up(struct line *l)
{
    stream_close(&l->stream);
    l->stream = (struct stream){.fd = -1};
}

static bool connect_next(struct line *l)
{
    hang_up(l);
    l->stream.fd = socket_connect_next(&l->addresses);
    l->state = CONNECTING;
    l->give_up_us = retry_now_us() + CONNECT_US;
    return l->stream.fd >= 0;
}

static bool dial(struct line *l, const struct target *to)
{
    struct address address;
    if (address_parse(to->address, 0, &address, NULL) != ERR_OK ||
        address_resolve(&address, &l->addresses, NULL) != ERR_OK) {
        l->addresses = (struct address_list){0};
    }
    l->to = *to;
    return connect_next(l);
}

/* Only the node itself has this key. */
static bool is_expected(const struct line *l)
{
    uint8_t hash[TLS_HASH_BYTES];
    char text[TLS_HASH_TEXT_MAX];
    return tls_stream_key(l->stream.tls, hash) && strcmp(tls_hash_text(hash, text), l->to.key) == 0;
}

static enum err greet(const struct run_proxy *r, struct line *l)
{
    if (l->state == CONNECTING) {
        if (socket_connect_result(l->stream.fd) != 0) {
            return ERR_UNREACHABLE;
        }
        socket_set_no_delay(l->stream.fd);
        socket_probe_peer(l->stream.fd, GONE_S);
        socket_set_user_timeout(l->stream.fd, GONE_S * 1000);
        if (l->to.key[0] == 0) {
            return ERR_OK;
        }
        l->stream.tls = tls_stream_new(r->tls, l->stream.fd, TLS_CONNECTS);
        l->state = GREETING;
    }
    enum err e = tls_stream_greet(l->stream.tls, NULL);
    return e == ERR_OK && !is_expected(l) ? ERR_DENIED : e;
}

/* Errors: BUSY, it is not open yet. */
static enum err go_on_connecting(const struct run_proxy *r, struct line *l, bool has_news)
{
    enum err e = has_news ? greet(r, l) : ERR_BUSY;
    if (e == ERR_OK) {
        l->state = OPEN;
    }
    e = e == ERR_BUSY && retry_now_us() >= l->give_up_us ? ERR_TIMEOUT : e;
    return e != ERR_OK && e != ERR_BUSY && connect_next(l) ? ERR_BUSY : e;
}

static short line_events(const struct line *l)
{
    return (short)((l->state != CONNECTING ? POLLIN : 0) |
                   (l->state == CONNECTING || stream_wants_room(&l->stream) ? POLLOUT : 0));
}

static bool is_over(ssize_t got)
{
    return got == 0 || (got < 0 && errno != EAGAIN && errno != EINTR);
}

/* ---- which node ----------------------------------------------------------------------------- */

static bool is_same(const struct target *a, const struct target *b)
{
    return strcmp(a->address, b->address) == 0 && strcmp(a->key, b->key) == 0;
}

/* Which of them it is; nodes_count: none. */
static unsigned find_node(const struct run_proxy *r, const struct target *t)
{
    unsigned i = 0;
    while (i < r->nodes_count && !is_same(&r->nodes[i].line.to, t)) {
        i++;
    }
    return i;
}

static void take_members(struct run_proxy *r)
{
    struct node nodes[RAFT_MEMBERS_MAX];
    pthread_mutex_lock(&r->lock);
    unsigned count = r->targets_count;
    bool has_news = r->has_targets;
    r->has_targets = false;
    for (unsigned i = 0; i < count && has_news; i++) {
        unsigned known = find_node(r, &r->targets[i]);
        nodes[i] = (struct node){.line = {.stream.fd = -1, .to = r->targets[i]}};
        if (known < r->nodes_count) {
            nodes[i] = r->nodes[known];
            r->nodes[known].line.stream = (struct stream){.fd = -1};
        }
    }
    pthread_mutex_unlock(&r->lock);
    if (has_news) {
        for (unsigned i = 0; i < r->nodes_count; i++) {
            hang_up(&r->nodes[i].line);
        }
        memcpy(r->nodes, nodes, count * sizeof *nodes);
        r->nodes_count = count;
    }
}

static void ask_whether_it_lives(const struct run_proxy *r, struct node *n, bool has_news)
{
    static const char request[] = "GET /livez HTTP/1.1\r\nHost: node\r\n\r\n";
    struct line *l = &n->line;
    bool is_due = r->now_us >= n->next_us;
    if (is_due) {
        n->next_us = r->now_us + ASK_US;
        n->asked_us = n->asked_us != 0 ? n->asked_us : r->now_us;
    }
    if (l->stream.fd < 0) {
        n->was_asked = false;
        if (!is_due || !dial(l, &l->to)) {
            return;
        }
    }
    if (l->state != OPEN) {
        enum err e = go_on_connecting(r, l, has_news);
        if (e != ERR_OK && e != ERR_BUSY) {
            hang_up(l);
        }
    } else if (has_news) {
        uint8_t answer[READ_BYTES];
        ssize_t got = stream_read_some(&l->stream, answer, sizeof answer);
        if (got > 0) {
            n->asked_us = 0;
            n->was_asked = false;
        } else if (is_over(got)) {
            hang_up(l);
        }
    }
    if (l->stream.fd >= 0 && l->state == OPEN && !n->was_asked && n->asked_us != 0) {
        n->was_asked = stream_write_some(&l->stream, request, sizeof request - 1) > 0;
    }
}

static bool hangs(const struct run_proxy *r, const struct node *n)
{
    return n->asked_us != 0 && r->now_us > n->asked_us + HANGS_US;
}

/* Those that answer come first. NULL: there are not so many. */
static const struct node *choose_node(const struct run_proxy *r, unsigned attempt)
{
    for (int hanging = 0; hanging < 2; hanging++) {
        for (unsigned i = 0; i < r->nodes_count; i++) {
            const struct node *n = &r->nodes[(r->present + i) % r->nodes_count];
            if (hangs(r, n) == hanging && attempt-- == 0) {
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
    hang_up(&p->node);
    buffer_close(&p->up);
    buffer_close(&p->down);
    buffer_close(&p->request);
    LIST_REMOVE(p, link);
    r->count--;
    free(p);
}

/* Begin with the next node. False: there is none that was not tried. */
static bool dial_next(struct run_proxy *r, struct pair *p)
{
    const struct node *n;
    do {
        n = choose_node(r, p->attempts++);
    } while (n != NULL && !dial(&p->node, &n->line.to));
    return n != NULL;
}

/* False: there is nobody to talk to. */
static bool go_on_dialling(struct run_proxy *r, struct pair *p, bool has_news)
{
    enum err e = go_on_connecting(r, &p->node, has_news);
    if (e == ERR_OK) {
        r->present = find_node(r, &p->node.to); /* the others begin with this one, too */
        p->attempts = 0;
    }
    return e == ERR_OK || e == ERR_BUSY || dial_next(r, p);
}

/* Does it no harm to ask this twice? The node may do it much later, when it goes on. */
static bool may_be_repeated(struct bytes request)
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

/* Its node is gone, or hangs. Another answers what was asked last, if nothing of an answer was
 * there. False: the program has to ask again. */
static bool recover(struct run_proxy *r, struct pair *p)
{
    bool may_repeat = p->request.size == 0 || may_be_repeated(buffer_bytes(&p->request));
    if (p->answered || !may_repeat || p->request.size > REPEATED_MAX ||
        p->repeats++ == r->nodes_count) {
        return false;
    }
    buffer_clear(&p->up);
    buffer_add_bytes(&p->up, buffer_bytes(&p->request));
    p->ended = false;
    p->attempts = 0;
    return dial_next(r, p);
}

static bool is_better_elsewhere(const struct run_proxy *r, const struct pair *p)
{
    unsigned i = find_node(r, &p->node.to);
    return i < r->nodes_count && hangs(r, &r->nodes[i]) && !hangs(r, choose_node(r, 0));
}

/* ---- bytes ---------------------------------------------------------------------------------- */

static void add_up(struct pair *p, struct bytes data)
{
    buffer_add_bytes(&p->up, data);
    if (p->request.size <= REPEATED_MAX) {
        buffer_add_bytes(&p->request, data);
    }
}

/* Our header comes right behind the request line. False: this is no HTTP, or nobody takes it. */
static bool add_requests(struct run_proxy *r, struct pair *p, struct bytes in)
{
    for (size_t i = 0; i < in.size; i++) {
        size_t line, request;
        bool in_first_line = p->framing.state == FRAMING_REQUEST_LINE;
        bool begins = in_first_line && p->framing.request_bytes == 0;
        if (begins && p->refused) { /* nothing is under way: the other side may change */
            p->refused = false;
            p->attempts = 1;
            if (!dial_next(r, p)) {
                return false;
            }
        }
        if (begins) {
            buffer_clear(&p->request);
            p->answered = false;
            p->repeats = 0;
        }
        if (http_framing_take(&p->framing, bytes_of(in.data + i, 1), &line, &request) != NULL) {
            return false;
        }
        add_up(p, bytes_of(in.data + i, 1));
        if (in_first_line && p->framing.state == FRAMING_HEADER) {
            add_up(p, buffer_bytes(&r->header));
        }
    }
    return true;
}

static bool read_client(struct run_proxy *r, struct pair *p)
{
    uint8_t data[READ_BYTES];
    ssize_t got = read(p->client, data, sizeof data);
    return !is_over(got) && (got < 0 || add_requests(r, p, bytes_of(data, (size_t)got)));
}

/* A node that is cut off, or has just started, answers so. */
static bool says_unavailable(const uint8_t *data, size_t size)
{
    static const char line[] = "HTTP/1.1 503";
    return size >= sizeof line - 1 && memcmp(data, line, sizeof line - 1) == 0;
}

static void read_node(struct pair *p)
{
    do {
        uint8_t data[READ_BYTES];
        ssize_t got = stream_read_some(&p->node.stream, data, sizeof data);
        if (got > 0) {
            p->answered = true;
            p->refused |= says_unavailable(data, (size_t)got);
            buffer_add(&p->down, data, (size_t)got);
        }
        p->ended = is_over(got);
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

enum { OF_CLIENT, OF_NODE, OF_PAIR }; /* descriptors */

static void await(const struct pair *p, struct pollfd fds[OF_PAIR])
{
    bool is_open = p->node.state == OPEN && !p->ended;
    int client =
        (is_open && p->up.size < WAITING_MAX ? POLLIN : 0) | (p->down.size > 0 ? POLLOUT : 0);
    int node = line_events(&p->node) | (is_open && p->up.size > 0 ? POLLOUT : 0);
    if (is_open && p->down.size >= WAITING_MAX) {
        node &= ~POLLIN;
    }
    fds[OF_CLIENT] = (struct pollfd){.fd = p->client, .events = (short)client};
    fds[OF_NODE] = (struct pollfd){.fd = p->ended ? -1 : p->node.stream.fd, .events = (short)node};
}

/* False: the pair is over. */
static bool go_on(struct run_proxy *r, struct pair *p, const struct pollfd fds[OF_PAIR])
{
    const short readable = POLLIN | POLLHUP | POLLERR;
    if (!p->ended && find_node(r, &p->node.to) == r->nodes_count) {
        return recover(r, p); /* a removed member must not receive further bearer tokens */
    }
    if (!p->ended && p->down.size == 0 && is_better_elsewhere(r, p)) {
        return recover(r, p);
    }
    if (p->node.state != OPEN && !go_on_dialling(r, p, fds[OF_NODE].revents != 0)) {
        return false;
    }
    if (p->node.state != OPEN) {
        return (fds[OF_CLIENT].revents & (POLLHUP | POLLERR)) == 0;
    }
    if ((fds[OF_NODE].revents & readable) != 0) {
        read_node(p);
    }
    if (p->ended && !p->answered) {
        return recover(r, p);
    }
    if ((fds[OF_CLIENT].revents & readable) != 0 && !p->ended && !read_client(r, p)) {
        return false;
    }
    bool may_write = p->node.state == OPEN && !p->ended; /* it may have been dialled anew */
    if (may_write && (p->up.size > 0 || stream_wants_room(&p->node.stream)) && !write_node(p)) {
        return false;
    }
    return (p->down.size == 0 || write_client(p)) && (!p->ended || p->down.size > 0);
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
    socket_set_no_delay(fd);
    LIST_INSERT_HEAD(&r->pairs, p, link);
    r->count++;
    if (!dial_next(r, p)) {
        close_pair(r, p);
    }
}

static bool is_stopped(struct run_proxy *r)
{
    pthread_mutex_lock(&r->lock);
    bool stops = r->stops;
    pthread_mutex_unlock(&r->lock);
    return stops;
}

/* In the order of go_on_with_all(). */
static nfds_t await_all(struct run_proxy *r, struct pollfd *fds)
{
    const struct pair *p;
    nfds_t count = 0;
    fds[count++] = (struct pollfd){.fd = r->count < PAIRS_MAX ? r->listener : -1, .events = POLLIN};
    fds[count++] = (struct pollfd){.fd = r->wake_fd, .events = POLLIN};
    for (unsigned i = 0; i < r->nodes_count; i++) {
        const struct line *l = &r->nodes[i].line;
        fds[count++] = (struct pollfd){.fd = l->stream.fd, .events = line_events(l)};
    }
    LIST_FOREACH (p, &r->pairs, link) {
        await(p, fds + count);
        count += OF_PAIR;
    }
    return count;
}

static void go_on_with_all(struct run_proxy *r, const struct pollfd *fds)
{
    const struct pollfd *at = fds + 2;
    for (unsigned i = 0; i < r->nodes_count; i++) {
        ask_whether_it_lives(r, &r->nodes[i], (at++)->revents != 0);
    }
    for (struct pair *p = LIST_FIRST(&r->pairs), *next; p != NULL; p = next, at += OF_PAIR) {
        next = LIST_NEXT(p, link);
        if (!go_on(r, p, at)) {
            close_pair(r, p);
        }
    }
    take_members(r);
    if (fds[0].revents != 0) {
        accept_one(r);
    }
}

static void *forward_all(void *ctx)
{
    struct run_proxy *r = ctx;
    struct pollfd *fds = alloc_zeroed(2 + RAFT_MEMBERS_MAX + OF_PAIR * PAIRS_MAX, sizeof *fds);
    while (!is_stopped(r)) {
        r->now_us = retry_now_us();
        poll(fds, await_all(r, fds), TICK_MS);
        go_on_with_all(r, fds);
    }
    free(fds);
    return NULL;
}

/* ---- life ----------------------------------------------------------------------------------- */

enum err run_proxy_start(struct address *address, const char *run, struct run_proxy **out,
                         struct why *why)
{
    struct run_proxy *r = NEW(struct run_proxy);
    *out = r;
    LIST_INIT(&r->pairs);
    r->listener = -1;
    pthread_mutex_init(&r->lock, NULL);
    r->wake_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    buffer_add_format(&r->header, RUN_HEADER ": %s\r\n", run);
    enum err e = tls_new(NULL, &r->tls, why);
    e = e != ERR_OK ? e : address_listen(address, &r->listener, address, why);
    if (e == ERR_OK) {
        int failed = pthread_create(&r->thread, NULL, forward_all, r);
        r->has_thread = failed == 0;
        e = failed == 0 ? ERR_OK
                        : err_why(why, ERR_IO, "cannot start a thread: %s", strerror(failed));
    }
    return e;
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
    r->stops = true;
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
        hang_up(&r->nodes[i].line);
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
