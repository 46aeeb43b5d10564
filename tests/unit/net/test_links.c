/* Tests for peer links over real loopback sockets. All nodes in a test share one event loop. */
#include "check.h"

#include <netinet/in.h>
#include <sys/wait.h>

#include "net/peer/exit_notices.h"
#include "net/peer/frames.h"
#include "net/peer/links.h"

enum { NODES_MAX = 3 };

struct test_node {
    struct links *links;
    struct transport_port transport;
    struct test_log log;
    unsigned ups, downs, frames, certificates;
    unsigned small_at; /* Position of the last small frame, or 0. */
    uint64_t last_peer;
    uint64_t bytes;
    struct raft_incarnation last_sender;
    struct buffer last_frame;
    uint8_t revealed[16];
    uint64_t dead;
    enum err reject;      /* Result of check_peer. */
    enum err key_verdict; /* Result of check_key. */
    unsigned rejections;
    enum err rejected;        /* Last rejection that this node received. */
    bool should_remove_peers; /* Remove all peers during the next callback. */
};

static struct loop *loop;
static struct tls_key *key;
static struct tls *tls;                       /* TLS context of all nodes, or NULL. */
static struct test_node nodes[NODES_MAX + 1]; /* Indexed by node ID. */

/* Simulates a configuration change that removes all peers in the middle of a turn. */
static void maybe_remove_peers(struct test_node *n)
{
    if (n->should_remove_peers) {
        n->reject = ERR_NOT_FOUND;
        n->transport.set_peers(n->transport.ctx, NULL, 0);
    }
}

static bool on_frame(void *ctx, uint64_t peer, const struct raft_incarnation *sender,
                     struct slice frame)
{
    struct test_node *n = ctx;
    n->frames++;
    n->small_at = frame.size < 100 ? n->frames : n->small_at;
    n->bytes += frame.size;
    n->last_peer = peer;
    n->last_sender = *sender;
    buffer_clear(&n->last_frame);
    buffer_add_bytes(&n->last_frame, slice_bytes(frame));
    maybe_remove_peers(n);
    return true;
}

static void on_up(void *ctx, uint64_t peer)
{
    struct test_node *n = ctx;
    n->ups++;
    n->last_peer = peer;
    maybe_remove_peers(n);
}

static void on_down(void *ctx, uint64_t peer)
{
    struct test_node *n = ctx;
    n->downs++;
    n->last_peer = peer;
    maybe_remove_peers(n);
}

static enum err check_key(void *ctx, uint64_t member, const uint8_t hash[HANDSHAKE_KEY_BYTES])
{
    (void)member;
    const struct test_node *n = ctx;
    assert_memory_equal(hash, tls_key_hash(key), HANDSHAKE_KEY_BYTES);
    return n->reject == ERR_NO_CLUSTER ? ERR_DENIED : n->key_verdict;
}

static void refresh(void *ctx, struct handshake *self)
{
    const struct test_node *n = ctx;
    if (n->reject == ERR_NO_CLUSTER) {
        self->cluster_id = 0;
    }
}

static enum err check_peer(void *ctx, const struct handshake *peer, struct errmsg *errmsg)
{
    struct test_node *n = ctx;
    static const uint8_t none[HANDSHAKE_KEY_BYTES];
    assert_memory_equal(peer->key, tls != NULL ? tls_key_hash(key) : none, sizeof none);
    if (n->reject != ERR_OK) {
        return err_format(errmsg, n->reject, "%s has a different data directory", peer->node);
    }
    return ERR_OK;
}

static void on_rejected(void *ctx, enum err verdict)
{
    struct test_node *n = ctx;
    n->rejections++;
    n->rejected = verdict;
}

static void on_exit_proof(void *ctx, uint64_t dead, const uint8_t revealed[16])
{
    struct test_node *n = ctx;
    n->certificates++;
    n->dead = dead;
    memcpy(n->revealed, revealed, 16);
}

static struct links_options default_options(uint64_t id)
{
    struct links_options o = {
        .listen = loopback(0), .seed = id, .tls = tls, .secret = "the founders know it"};
    o.self.cluster_id = 99;
    strcpy(o.self.cluster, "test");
    o.self.node_id = id;
    snprintf(o.self.node, sizeof o.self.node, "n%u", (unsigned)id);
    memset(o.self.incarnation.hash, (int)id, sizeof o.self.incarnation.hash);
    o.backoff_max_ms = 50;
    return o;
}

static struct links_callbacks join_callbacks; /* Join callbacks for subsequently opened nodes. */

static void open_with(uint64_t id, const struct links_options *options)
{
    struct test_node *n = &nodes[id];
    const struct links_callbacks callbacks = {.ctx = n,
                                              .on_joiner = join_callbacks.on_joiner,
                                              .on_join = join_callbacks.on_join,
                                              .on_frame = on_frame,
                                              .on_up = on_up,
                                              .on_down = on_down,
                                              .check_key = check_key,
                                              .refresh = refresh,
                                              .check_peer = check_peer,
                                              .on_rejected = on_rejected,
                                              .on_exit_proof = on_exit_proof};
    test_log_init(&n->log);
    struct errmsg errmsg = {0};
    enum err e = links_open(loop, options, &callbacks, &n->log.log, &n->links, &errmsg);
    assert_string_equal(errmsg.text, "");
    assert_int_equal(e, ERR_OK);
    n->transport = links_transport(n->links);
}

static void open_node(uint64_t id)
{
    struct links_options o = default_options(id);
    open_with(id, &o);
}

static uint16_t port_of(uint64_t id)
{
    return links_address(nodes[id].links)->port;
}

static void dial(uint64_t from, uint64_t to, uint16_t port)
{
    char name[16], address[32];
    snprintf(name, sizeof name, "n%u", (unsigned)to);
    snprintf(address, sizeof address, "127.0.0.1:%u", port);
    struct transport_peer peer = {.id = to, .name = name, .address = address};
    nodes[from].transport.set_peers(nodes[from].transport.ctx, &peer, 1);
}

static void send_bytes(uint64_t from, uint64_t to, const void *data, size_t size)
{
    struct slice s = slice_copy(bytes_of(data, size));
    nodes[from].transport.send(nodes[from].transport.ctx, to, s);
    slice_close(&s);
}

static struct links_peer_stats stats_of(uint64_t node, uint64_t peer)
{
    struct links_peer_stats s = {0};
    assert_true(links_peer_stats(nodes[node].links, peer, &s));
    return s;
}

static int set_up(void **state)
{
    (void)state;
    memset(nodes, 0, sizeof nodes);
    loop = loop_new();
    return 0;
}

static int tear_down(void **state)
{
    (void)state;
    for (unsigned i = 1; i <= NODES_MAX; i++) {
        links_close(nodes[i].links);
        buffer_close(&nodes[i].last_frame);
    }
    loop_free(loop);
    return 0;
}

/* Opens n1 and n2 and connects them in both directions. */
static void link_two(void)
{
    open_node(1);
    open_node(2);
    dial(1, 2, port_of(2));
    dial(2, 1, port_of(1));
    run_until(loop, nodes[1].ups == 1 && nodes[2].ups == 1);
}

static void frames_carry_sender_incarnation_in_both_directions(void **state)
{
    (void)state;
    link_two();
    send_bytes(1, 2, "hello", 5);
    send_bytes(2, 1, "you", 3);
    run_until(loop, nodes[1].frames == 1 && nodes[2].frames == 1);
    assert_int_equal(nodes[2].last_peer, 1);
    assert_int_equal(nodes[2].last_sender.hash[31], 1);
    assert_true(bytes_equal(buffer_bytes(&nodes[2].last_frame), bytes_of_string("hello")));
    assert_true(bytes_equal(buffer_bytes(&nodes[1].last_frame), bytes_of_string("you")));
    assert_int_equal(stats_of(1, 2).sent_frames, 1);
    assert_int_equal(stats_of(1, 2).received_frames, 1);
    assert_int_equal(stats_of(1, 2).received_bytes, 3);
}

static void large_frame_arrives_intact(void **state)
{
    (void)state;
    link_two();
    enum { SIZE = 3 << 20 };
    uint8_t *data = malloc(SIZE);
    for (size_t i = 0; i < SIZE; i++) {
        data[i] = (uint8_t)(i * 131 >> 3);
    }
    send_bytes(1, 2, data, SIZE);
    run_until(loop, nodes[2].frames == 1);
    assert_true(bytes_equal(buffer_bytes(&nodes[2].last_frame), bytes_of(data, SIZE)));
    send_bytes(1, 2, "after", 5);
    run_until(loop, nodes[2].frames == 2);
    free(data);
}

static void batched_frames_arrive_in_order(void **state)
{
    (void)state;
    link_two();
    for (uint32_t i = 0; i < 5000; i++) {
        send_bytes(1, 2, &i, sizeof i);
    }
    run_until(loop, nodes[2].frames == 5000);
    uint32_t last;
    memcpy(&last, nodes[2].last_frame.data, sizeof last);
    assert_int_equal(last, 4999);
    assert_int_equal(stats_of(1, 2).dropped_frames, 0);
}

static void dialing_retries_until_peer_starts(void **state)
{
    (void)state;
    open_node(2);
    uint16_t port = port_of(2);
    links_close(nodes[2].links);
    nodes[2].links = NULL;
    open_node(1);
    dial(1, 2, port);
    run_for(loop, 60000);
    assert_int_equal(nodes[1].ups, 0);
    send_bytes(1, 2, "lost", 4);
    assert_int_equal(stats_of(1, 2).dropped_frames, 1);
    struct links_options o = default_options(2);
    o.listen = loopback(port);
    open_with(2, &o);
    run_until(loop, nodes[1].ups == 1);
    send_bytes(1, 2, "hello", 5);
    run_until(loop, nodes[2].frames == 1);
}

static void link_reconnects_after_peer_restart(void **state)
{
    (void)state;
    link_two();
    uint16_t port = port_of(2);
    links_close(nodes[2].links);
    nodes[2].links = NULL;
    run_until(loop, nodes[1].downs == 1);
    assert_false(stats_of(1, 2).up);
    struct links_options o = default_options(2);
    o.listen = loopback(port);
    memset(o.self.incarnation.hash, 77, sizeof o.self.incarnation.hash);
    open_with(2, &o);
    run_until(loop, nodes[1].ups == 2);
    dial(2, 1, port_of(1));
    run_until(loop, nodes[2].ups == 2);
    send_bytes(2, 1, "new", 3);
    run_until(loop, nodes[1].frames == 1);
    assert_int_equal(nodes[1].last_sender.hash[0], 77);
}

static void inbound_connection_triggers_immediate_dial(void **state)
{
    (void)state;
    open_node(2);
    uint16_t port = port_of(2);
    links_close(nodes[2].links);
    nodes[2].links = NULL;
    struct links_options o = default_options(1);
    o.backoff_min_ms = 60000; /* A regular retry would take a minute. */
    o.backoff_max_ms = 60000;
    open_with(1, &o);
    dial(1, 2, port);
    run_for(loop, 30000); /* Let the first attempt fail. */
    o = default_options(2);
    o.listen = loopback(port);
    open_with(2, &o);
    dial(2, 1, port_of(1));
    run_until(loop, nodes[1].ups == 1 && nodes[2].ups == 1);
}

static void cluster_mismatch_is_rejected_and_reported(void **state)
{
    (void)state;
    open_node(1);
    struct links_options o = default_options(2);
    o.self.cluster_id = 100;
    strcpy(o.self.cluster, "staging");
    open_with(2, &o);
    dial(2, 1, port_of(1));
    run_until(loop, nodes[2].log.lines > 0 && nodes[1].log.lines > 0);
    assert_non_null(strstr(nodes[2].log.last, "wrong_cluster"));
    assert_non_null(strstr(nodes[2].log.last, "peer is in another cluster"));
    assert_non_null(strstr(nodes[1].log.last, "wrong_cluster"));
    assert_non_null(strstr(nodes[1].log.last, "staging"));
    assert_non_null(strstr(nodes[1].log.last, "\\\"test\\\""));
    assert_int_equal(stats_of(2, 1).rejected, ERR_WRONG_CLUSTER);
    assert_int_equal(nodes[2].ups, 0);
    unsigned lines = nodes[2].log.lines; /* Retries are not logged. */
    run_for(loop, 150000);
    assert_int_equal(nodes[2].log.lines, lines);
    assert_int_equal(nodes[1].log.lines, 1);
}

static void unknown_peer_receives_no_name_or_id(void **state)
{
    (void)state;
    open_node(1);
    struct links_options known = default_options(1), guess = default_options(2);
    struct buffer hello = {0}, in = {0};
    guess.self.cluster_id = 1;
    strcpy(guess.self.cluster, "guess");
    handshake_encode(&guess.self, &hello);
    int fd = connect_raw(port_of(1));
    const uint8_t size[4] = {0, 0, (uint8_t)(hello.size >> 8), (uint8_t)hello.size};
    run_until(loop, send(fd, size, sizeof size, MSG_NOSIGNAL) == sizeof size);
    send_raw(fd, hello.data, hello.size);
    run_until(loop, is_closed(fd, &in));
    struct handshake_reply reply;
    assert_true(in.size > 4);
    assert_int_equal(handshake_reply_decode(bytes_of(in.data + 4, in.size - 4), &reply), ERR_OK);
    assert_int_equal(reply.verdict, ERR_WRONG_CLUSTER);
    const struct handshake nothing = {0};
    assert_memory_equal(&reply.self, &nothing, sizeof nothing);
    assert_null(strstr(reply.message, known.self.cluster));
    assert_null(strstr(reply.message, known.self.node));
    close(fd);
    buffer_close(&hello);
    buffer_close(&in);
}

static void rejection_is_logged_by_peer_and_is_recoverable(void **state)
{
    (void)state;
    open_node(1);
    nodes[1].reject = ERR_WRONG_NODE;
    open_node(2);
    dial(2, 1, port_of(1));
    run_until(loop, nodes[2].log.lines > 0);
    assert_non_null(strstr(nodes[2].log.last, "n2 has a different data directory"));
    assert_int_equal(stats_of(2, 1).rejected, ERR_WRONG_NODE);
    assert_int_equal(nodes[2].rejections, 1);
    assert_int_equal(nodes[2].rejected, ERR_WRONG_NODE);
    nodes[1].reject = ERR_OK;
    run_until(loop, nodes[2].ups == 1);
    assert_int_equal(stats_of(2, 1).rejected, ERR_OK);
}

static void dialer_verifies_peer_identity(void **state)
{
    (void)state;
    open_node(1);
    open_node(3);
    nodes[1].reject = ERR_OK;
    dial(1, 2, port_of(3)); /* n3 listens at n2's address. */
    run_until(loop, nodes[1].log.lines > 0);
    assert_non_null(strstr(nodes[1].log.last, "wrong_node"));
    assert_non_null(strstr(nodes[1].log.last, "found n3 at"));
    assert_int_equal(nodes[1].rejections, 0); /* Rejecting a peer does not call on_rejected. */
    assert_int_equal(nodes[1].ups, 0);
}

static void duplicate_node_name_is_rejected(void **state)
{
    (void)state;
    open_node(1);
    struct links_options o = default_options(1);
    open_with(2, &o);
    dial(2, 3, port_of(1));
    run_until(loop, nodes[2].log.lines > 0);
    assert_non_null(strstr(nodes[2].log.last, "both ends are n1"));
}

static void address_change_replaces_link(void **state)
{
    (void)state;
    link_two();
    struct links_options o = default_options(2);
    open_with(3, &o); /* n2 on another port */
    dial(1, 2, port_of(3));
    assert_int_equal(nodes[1].downs, 0); /* set_peers() never calls back synchronously. */
    run_until(loop, nodes[1].downs == 1 && nodes[1].ups == 2);
    send_bytes(1, 2, "x", 1);
    run_until(loop, nodes[3].frames == 1);
    assert_int_equal(nodes[2].frames, 0);
}

static void clone_is_ignored_and_does_not_displace_member(void **state)
{
    (void)state;
    link_two();
    struct links_options o = default_options(2);
    memset(o.self.incarnation.hash, 77, sizeof o.self.incarnation.hash);
    open_with(3, &o);
    dial(3, 1, port_of(1));
    run_until(loop, nodes[3].ups == 1);
    send_bytes(3, 1, "clone", 5);
    run_until(loop, nodes[3].rejected == ERR_CONFLICT);
    assert_non_null(nodes[1].transport.duplicate(nodes[1].transport.ctx, 2));
    send_bytes(2, 1, "member", 6);
    run_until(loop, nodes[1].frames > 0);
    assert_int_equal(nodes[1].bytes, 6);
    assert_int_equal(nodes[2].downs, 0);
}

static void frames_are_held_until_the_registered_address_reaches_their_sender(void **state)
{
    (void)state;
    open_node(1);
    open_node(2);
    open_node(3);
    dial(1, 2, port_of(3));
    dial(2, 1, port_of(1));
    run_until(loop, nodes[2].ups == 1);
    send_bytes(2, 1, "held", 4);
    dial(3, 1, port_of(1)); /* This handshake takes longer than delivering the frame would. */
    run_until(loop, nodes[3].ups == 1);
    assert_int_equal(nodes[1].frames, 0);
    dial(1, 2, port_of(2));
    run_until(loop, nodes[1].frames == 1);
}

static void removed_peer_is_disconnected(void **state)
{
    (void)state;
    link_two();
    nodes[1].transport.set_peers(nodes[1].transport.ctx, NULL, 0);
    struct links_peer_stats s;
    assert_false(links_peer_stats(nodes[1].links, 2, &s));
    send_bytes(1, 2, "x", 1); /* The peer no longer exists. */
    run_for(loop, 30000);
    assert_int_equal(nodes[2].frames, 0);
    assert_int_equal(nodes[1].downs, 0); /* Explicit removal does not call on_down. */
}

static void peers_can_change_in_frame_callback(void **state)
{
    (void)state;
    link_two();
    nodes[2].should_remove_peers = true;
    for (int i = 0; i < 10; i++) {
        send_bytes(1, 2, "configuration", 13); /* These frames arrive in one read. */
    }
    run_until(loop, nodes[2].frames > 0 && nodes[1].downs > 0);
    run_for(loop, 30000);
    assert_int_equal(nodes[2].frames, 1); /* Later frames from the removed peer are dropped. */
    struct links_peer_stats s;
    assert_false(links_peer_stats(nodes[2].links, 1, &s));
}

static void peers_can_change_in_link_callbacks(void **state)
{
    (void)state;
    open_node(1);
    open_node(2);
    nodes[1].should_remove_peers = true;
    dial(1, 2, port_of(2));
    run_until(loop, nodes[1].ups == 1);
    run_for(loop, 30000);
    struct links_peer_stats s;
    assert_false(links_peer_stats(nodes[1].links, 2, &s));
    nodes[1].should_remove_peers = false;
    nodes[1].reject = ERR_OK;
    dial(1, 2, port_of(2));
    run_until(loop, nodes[1].ups == 2);
    nodes[1].should_remove_peers = true;
    links_close(nodes[2].links);
    nodes[2].links = NULL;
    run_until(loop, nodes[1].downs == 1);
    run_for(loop, 30000);
    assert_false(links_peer_stats(nodes[1].links, 2, &s));
}

/* ---- Unauthenticated connections ------------------------------------------------------------- */

static void garbage_closes_connection_and_is_logged_once(void **state)
{
    (void)state;
    link_two();
    static const struct {
        const char *data;
        size_t size;
    } garbage[] = {
        {"GET / HTTP/1.1\r\n\r\n", 18},
        {"\x16\x03\x01\x02\x00\x01\x00", 7},
        {"\xff\xff\xff\xff", 4},
        {"\0\0\0\0", 4},
        {"\0\0\0\3abc", 7},
        {"\0\0\0\1\xc1", 5},
    };
    for (unsigned i = 0; i < sizeof garbage / sizeof garbage[0]; i++) {
        int fd = connect_raw(port_of(1));
        run_until(loop, send(fd, garbage[i].data, garbage[i].size, MSG_NOSIGNAL) > 0);
        run_until(loop, is_closed(fd, NULL));
        close(fd);
    }
    assert_int_equal(nodes[1].log.lines, 1);
    send_bytes(2, 1, "still here", 10);
    run_until(loop, nodes[1].frames == 1);
}

static void handshake_times_out(void **state)
{
    (void)state;
    struct links_options o = default_options(1);
    o.handshake_timeout_ms = 30;
    open_with(1, &o);
    int fd = connect_raw(port_of(1));
    run_until(loop, is_closed(fd, NULL));
    close(fd);
}

/* Idle unauthenticated connections must not lock out real peers. */
static void oldest_unauthenticated_connection_is_evicted(void **state)
{
    (void)state;
    struct links_options o = default_options(1);
    o.connections_max = 2;
    open_with(1, &o);
    int first = connect_raw(port_of(1)), second = connect_raw(port_of(1));
    run_for(loop, 10000);
    int third = connect_raw(port_of(1));
    run_until(loop, is_closed(first, NULL));
    assert_false(is_closed(second, NULL));
    assert_false(is_closed(third, NULL));
    close(first);
    close(second);
    close(third);
}

/* Performs a handshake as node `id` on a raw socket. */
static int handshake_raw(uint64_t to, uint64_t id, struct buffer *reply)
{
    struct links_options o = default_options(id);
    struct buffer hello = {0};
    handshake_encode(&o.self, &hello);
    uint8_t head[4] = {0, 0, (uint8_t)(hello.size >> 8), (uint8_t)hello.size};
    int fd = connect_raw(port_of(to));
    run_until(loop, send(fd, head, 4, MSG_NOSIGNAL) == 4);
    send_raw(fd, hello.data, hello.size);
    buffer_close(&hello);
    run_until(loop, !is_closed(fd, reply) && reply->size > 4);
    struct handshake_reply a;
    assert_int_equal(handshake_reply_decode(bytes_of(reply->data + 4, reply->size - 4), &a),
                     ERR_OK);
    assert_int_equal(a.verdict, ERR_OK);
    buffer_clear(reply);
    return fd;
}

static void oversized_frame_closes_connection_before_allocation(void **state)
{
    (void)state;
    open_node(1);
    struct buffer in = {0};
    int fd = handshake_raw(1, 2, &in);
    send_raw(fd, "\x01\x00\x00\x01", 4); /* 16 MiB + 1. */
    run_until(loop, is_closed(fd, &in));
    assert_non_null(strstr(nodes[1].log.last, "too_large"));
    close(fd);
    buffer_close(&in);
}

static void ping_receives_reply(void **state)
{
    (void)state;
    open_node(1);
    struct buffer in = {0};
    int fd = handshake_raw(1, 2, &in);
    send_raw(fd, "\0\0\0\0\0\0\0\0", 8);
    run_until(loop, !is_closed(fd, &in) && in.size == 8);
    assert_memory_equal(in.data, "\0\0\0\0\0\0\0\0", 8);
    close(fd);
    buffer_close(&in);
}

static void new_connection_replaces_old_connection(void **state)
{
    (void)state;
    open_node(1);
    struct buffer in = {0};
    int old = handshake_raw(1, 2, &in);
    int other = handshake_raw(1, 3, &in);
    int new = handshake_raw(1, 2, &in);
    run_until(loop, is_closed(old, NULL));
    assert_false(is_closed(other, NULL));
    assert_false(is_closed(new, NULL));
    close(old);
    close(other);
    close(new);
    buffer_close(&in);
}

static void idle_connection_is_closed(void **state)
{
    (void)state;
    struct links_options o = default_options(1);
    o.dead_after_ms = 40;
    open_with(1, &o);
    struct buffer in = {0};
    int fd = handshake_raw(1, 2, &in);
    run_until(loop, is_closed(fd, NULL));
    close(fd);
    buffer_close(&in);
}

/* Fake peer that completes the handshake and then stops reading and writing. */
struct dummy {
    int listening, fd;
    uint16_t port;
};

static struct dummy open_dummy(uint64_t from, uint64_t id)
{
    struct dummy d = {.fd = -1};
    struct address a = loopback(0), bound;
    assert_int_equal(address_listen(&a, &d.listening, &bound, NULL), ERR_OK);
    d.port = bound.port;
    dial(from, id, d.port);
    run_until(loop, (d.fd = accept4(d.listening, NULL, NULL, SOCK_NONBLOCK)) >= 0);
    struct buffer in = {0};
    run_until(loop, !is_closed(d.fd, &in) && in.size > 4);
    buffer_clear(&in);
    struct handshake_reply reply = {.verdict = ERR_OK, .self = default_options(id).self};
    handshake_reply_encode(&reply, &in);
    uint8_t head[4] = {0, 0, (uint8_t)(in.size >> 8), (uint8_t)in.size};
    send_raw(d.fd, head, 4);
    send_raw(d.fd, in.data, in.size);
    buffer_close(&in);
    run_until(loop, nodes[from].ups > 0);
    return d;
}

static void close_dummy(struct dummy *d)
{
    close(d->fd);
    close(d->listening);
}

static void ping_timeout_closes_link(void **state)
{
    (void)state;
    struct links_options o = default_options(1);
    o.ping_after_ms = 5;
    o.dead_after_ms = 40;
    open_with(1, &o);
    struct dummy d = open_dummy(1, 2);
    run_until(loop, nodes[1].downs == 1);
    close_dummy(&d);
}

static void responsive_peer_stays_connected_and_reports_rtt(void **state)
{
    (void)state;
    struct links_options o = default_options(1);
    o.ping_after_ms = 2;
    o.dead_after_ms = 1000; /* Longer than a loaded host suspends this process. */
    open_with(1, &o);
    open_node(2);
    dial(1, 2, port_of(2));
    run_until(loop, nodes[1].ups == 1);
    run_for(loop, 1300000);
    assert_int_equal(nodes[1].downs, 0);
    /* Load can delay any single ping. */
    run_until(loop, stats_of(1, 2).round_trip_us > 0 && stats_of(1, 2).round_trip_us < 20000);
}

struct slow_reader {
    int fd;
    struct frame_reader reader;
    uint64_t frames, bytes;
};

static bool on_slow_frame(void *ctx, struct slice frame)
{
    struct slow_reader *r = ctx;
    r->frames += frame.size > 0;
    r->bytes += frame.size;
    if (frame.size == 0) {
        send_raw(r->fd, "\0\0\0\0", 4);
    }
    return true;
}

/* Reads the available frames, answers pings, and returns the total number of other frames. */
static uint64_t read_frames(struct slow_reader *r)
{
    static uint8_t scratch[FRAME_SCRATCH_BYTES];
    assert_int_equal(frame_reader_read(&r->reader, r->fd, scratch, 1 << 20, on_slow_frame, r),
                     ERR_OK);
    return r->frames;
}

static void slow_peer_queue_reserves_space_for_small_frames(void **state)
{
    (void)state;
    struct links_options o = default_options(1);
    o.queue_bytes_max = 1 << 20;
    open_with(1, &o);
    struct dummy d = open_dummy(1, 2);
    static uint8_t large[256 * 1024];
    for (int i = 0; i < 100; i++) {
        send_bytes(1, 2, large, sizeof large);
        loop_round(loop, 0);
    }
    struct links_peer_stats s = stats_of(1, 2);
    assert_true(s.up);
    assert_true(s.dropped_frames > 0);
    assert_true(s.queued_bytes <= o.queue_bytes_max);
    for (uint64_t dropped = s.dropped_frames; stats_of(1, 2).dropped_frames == dropped;) {
        send_bytes(1, 2, large, 5000); /* Fill the queue completely. */
    }
    uint64_t dropped = stats_of(1, 2).dropped_frames;
    for (int i = 0; i < 1000; i++) {
        send_bytes(1, 2, "heartbeat", 9);
    }
    assert_int_equal(stats_of(1, 2).dropped_frames, dropped);
    /* Queued frames arrive when the peer resumes reading. */
    struct slow_reader r = {.fd = d.fd};
    run_until(loop, read_frames(&r) == stats_of(1, 2).sent_frames);
    assert_int_equal(r.bytes, stats_of(1, 2).sent_bytes);
    frame_reader_close(&r.reader);
    close_dummy(&d);
}

static void low_priority_frames_yield_and_are_bounded(void **state)
{
    (void)state;
    link_two();
    static uint8_t large[256 * 1024];
    struct slice frame = slice_copy(bytes_of(large, sizeof large));
    unsigned taken = 0;
    while (nodes[1].transport.send_low_priority(nodes[1].transport.ctx, 2, frame)) {
        taken++;
    }
    slice_close(&frame);
    assert_in_range(taken, 14, 16); /* 4 MiB */
    assert_int_equal(stats_of(1, 2).dropped_frames, 1);
    loop_round(loop, 0);
    send_bytes(1, 2, "heartbeat", 9);
    run_until(loop, nodes[2].small_at > 0);
    assert_true(nodes[2].small_at < taken / 2); /* Delayed only by frames already in flight. */
    run_until(loop, nodes[2].frames == taken + 1);
}

/* On an overloaded host a round takes milliseconds, so small frames must not be sent one per
 * round. */
static void small_low_priority_frames_are_batched(void **state)
{
    (void)state;
    link_two();
    struct slice frame = slice_copy(bytes_of("a call of a script, or its answer", 33));
    for (int i = 0; i < 1000; i++) {
        assert_true(nodes[1].transport.send_low_priority(nodes[1].transport.ctx, 2, frame));
    }
    slice_close(&frame);
    unsigned rounds = 0;
    run_until(loop, (rounds++, nodes[2].frames == 1000));
    assert_in_range(rounds, 2, 100);
}

static void frame_in_wrong_direction_closes_link(void **state)
{
    (void)state;
    open_node(1);
    struct dummy d = open_dummy(1, 2);
    send_raw(d.fd, "\0\0\0\1x", 5);
    run_until(loop, nodes[1].downs == 1);
    close_dummy(&d);
}

/* ---- Joining nodes --------------------------------------------------------------------------- */

static bool on_joiner(void *ctx, const struct handshake *joiner, struct buffer *bootstrap)
{
    (void)ctx;
    buffer_add_format(bootstrap, "%s is one of us", joiner->node);
    return joiner->node_id == 2;
}

static enum err on_join(void *ctx, struct bytes bootstrap, struct errmsg *errmsg)
{
    struct test_node *n = ctx;
    bool known = bytes_is(bootstrap, "n2 is one of us");
    n->reject = known ? ERR_OK : n->reject;
    return known ? ERR_OK : err_format(errmsg, ERR_INVALID, "it says something else");
}

static void joiner_receives_bootstrap_data(void **state)
{
    (void)state;
    join_callbacks = (struct links_callbacks){.on_joiner = on_joiner, .on_join = on_join};
    open_node(1);
    for (uint64_t id = 2; id <= 3; id++) {
        open_node(id);
        nodes[id].reject = ERR_NO_CLUSTER;
    }
    dial(1, 2, port_of(2));
    run_until(loop, nodes[1].ups == 1);
    send_bytes(1, 2, "x", 1);
    run_until(loop, nodes[2].frames == 1);
    dial(1, 3, port_of(3)); /* Unknown node. */
    run_until(loop, stats_of(1, 3).rejected == ERR_NO_CLUSTER);
    join_callbacks = (struct links_callbacks){.ctx = NULL};
}

/* ---- Exit notices from the guardian ---------------------------------------------------------- */

static void guardian_dial(struct exit_notices *d, uint64_t to)
{
    char address[32];
    snprintf(address, sizeof address, "127.0.0.1:%u", port_of(to));
    struct transport_peer peer = {.id = to, .name = "n", .address = address};
    exit_notices_set_peers(d, &peer, 1);
}

static struct exit_notices *new_guardian(uint64_t peer)
{
    struct exit_notices *d = exit_notices_new(&(struct exit_notices_options){.dial = NULL}, NULL);
    guardian_dial(d, peer);
    return d;
}

/* Runs one iteration of the guardian's poll loop. */
static void guardian_round(struct exit_notices *d)
{
    struct pollfd fds[RAFT_MEMBERS_MAX];
    uint32_t count = exit_notices_prepare(d, fds, RAFT_MEMBERS_MAX);
    poll(fds, count, 0);
    exit_notices_step(d, fds, count, now_us());
}

static const struct exit_proof dead = {.id = 2, .secret = "0123456789abcde"};

static void exit_proof_reaches_peers(void **state)
{
    (void)state;
    open_node(1);
    struct exit_notices *d = new_guardian(1);
    guardian_round(d);
    for (unsigned exit_proofs = 1; exit_proofs <= 2; exit_proofs++) {
        exit_notices_send(d, &dead, now_us(), TIMEOUT_US);
        run_until(loop, (guardian_round(d), nodes[1].certificates == exit_proofs));
        assert_int_equal(exit_notices_pending(d), 0);
    }
    assert_int_equal(nodes[1].dead, 2);
    assert_memory_equal(nodes[1].revealed, dead.secret, 16);
    assert_int_equal(nodes[1].frames, 0);
    run_for(loop, 50000); /* Check that no duplicates arrive. */
    assert_int_equal(nodes[1].certificates, 2);
    exit_notices_free(d);
}

static void reconnecting_peer_receives_exit_proof(void **state)
{
    (void)state;
    open_node(1);
    uint16_t port = port_of(1);
    struct exit_notices *d = new_guardian(1);
    guardian_round(d);
    links_close(nodes[1].links);
    nodes[1].links = NULL;
    exit_notices_send(d, &dead, now_us(), TIMEOUT_US);
    for (int i = 0; i < 100; i++) {
        guardian_round(d);
    }
    assert_int_equal(exit_notices_pending(d), 1);
    struct links_options o = default_options(1);
    o.listen = loopback(port);
    open_with(1, &o);
    run_until(loop, (guardian_round(d), nodes[1].certificates == 1));
    exit_notices_free(d);
}

static uint16_t looked_up_port;

static enum err resolve_to_loopback(const struct address *a, struct address_list *out,
                                    struct errmsg *errmsg)
{
    (void)a;
    /* Only the second address accepts connections. */
    struct address closed = loopback(1), self = loopback(looked_up_port);
    enum err e = address_resolve(&closed, out, errmsg);
    return e != ERR_OK ? e : address_resolve_numeric(&self, &out->at[out->count++]);
}

static enum err block_in_resolver(const struct address *a, struct address_list *out,
                                  struct errmsg *errmsg)
{
    (void)a, (void)out, (void)errmsg;
    pause();
    return ERR_TIMEOUT;
}

static void guardian_resolves_host_names(void **state)
{
    (void)state;
    open_node(1);
    looked_up_port = port_of(1);
    struct exit_notices_options o = {.lookup = resolve_to_loopback};
    struct exit_notices *d = exit_notices_new(&o, NULL);
    struct transport_peer peer = {.id = 1, .name = "n", .address = "node1.example:1"};
    exit_notices_set_peers(d, &peer, 1);
    exit_notices_send(d, &dead, now_us(), TIMEOUT_US);
    run_until(loop, (guardian_round(d), nodes[1].certificates == 1));
    exit_notices_free(d);
    assert_true(wait(NULL) > 0);
}

/* Regression test: a blocking DNS lookup kept the guardian from enforcing child deadlines and
 * sending exit notices. */
static void guardian_does_not_block_on_dns(void **state)
{
    (void)state;
    open_node(1);
    struct exit_notices_options o = {.lookup = block_in_resolver};
    struct exit_notices *d = exit_notices_new(&o, NULL);
    char address[32];
    snprintf(address, sizeof address, "127.0.0.1:%u", port_of(1));
    struct transport_peer peers[] = {{.id = 3, .name = "n3", .address = "node3.example:1"},
                                     {.id = 1, .name = "n", .address = address}};
    exit_notices_set_peers(d, peers, 2);
    guardian_round(d);
    exit_notices_send(d, &dead, now_us(), TIMEOUT_US);
    run_until(loop, (guardian_round(d), nodes[1].certificates == 1));
    exit_notices_free(d);
}

static void expired_exit_proof_is_not_sent(void **state)
{
    (void)state;
    open_node(1);
    uint16_t port = port_of(1);
    struct exit_notices *d = new_guardian(1);
    links_close(nodes[1].links);
    nodes[1].links = NULL;
    guardian_round(d);
    exit_notices_send(d, &dead, now_us() - 2000, 1000);
    struct links_options o = default_options(1);
    o.listen = loopback(port);
    open_with(1, &o);
    run_until(loop, (guardian_round(d), exit_notices_pending(d) == 0));
    run_for(loop, 20000);
    assert_int_equal(nodes[1].certificates, 0);
    exit_notices_free(d);
}

/* ---- TLS ------------------------------------------------------------------------------------- */

static int enable_tls(void **state)
{
    (void)state;
    struct buffer pem = {0};
    assert_int_equal(tls_key_generate(&pem, NULL), ERR_OK);
    assert_int_equal(tls_key_open(buffer_bytes(&pem), "", &key, NULL), ERR_OK);
    assert_int_equal(tls_new(key, &tls, NULL), ERR_OK);
    buffer_close(&pem);
    return 0;
}

static int disable_tls(void **state)
{
    (void)state;
    tls_free(tls);
    tls_key_free(key);
    return 0;
}

static void plaintext_peer_is_rejected_and_notified(void **state)
{
    (void)state;
    open_node(1);
    struct links_options plain = default_options(2);
    plain.tls = NULL;
    open_with(2, &plain);
    dial(2, 1, port_of(1));
    run_until(loop, nodes[2].log.lines > 0);
    assert_non_null(strstr(nodes[2].log.last, "the peer port requires TLS"));
    dial(1, 2, port_of(2));
    nodes[1].log.lines = 0;
    run_until(loop, nodes[1].log.lines > 0);
    assert_non_null(strstr(nodes[1].log.last, "peer does not use TLS"));
    assert_int_equal(nodes[1].ups + nodes[2].ups, 0);
}

static void bootstrap_requires_secret(void **state)
{
    (void)state;
    join_callbacks = (struct links_callbacks){.on_joiner = on_joiner, .on_join = on_join};
    open_node(1);
    struct links_options other = default_options(2);
    other.secret = "somebody else's guess";
    open_with(2, &other);
    nodes[2].reject = ERR_NO_CLUSTER;
    dial(1, 2, port_of(2));
    run_until(loop, stats_of(1, 2).rejected == ERR_DENIED);
    assert_non_null(strstr(nodes[1].log.last, "need the same secret"));
    join_callbacks = (struct links_callbacks){.ctx = NULL};
}

static void secret_does_not_replace_a_member_key(void **state)
{
    (void)state;
    open_node(1);
    open_node(2);
    nodes[1].key_verdict = ERR_DENIED;
    dial(1, 2, port_of(2));
    dial(2, 1, port_of(1));
    run_until(loop, stats_of(1, 2).rejected == ERR_DENIED && stats_of(2, 1).rejected == ERR_DENIED);
    assert_int_equal(nodes[1].ups + nodes[2].ups, 0);
}

static void inbound_connection_ends_backoff_after_unknown_key(void **state)
{
    (void)state;
    struct links_options o = default_options(1);
    o.backoff_max_ms = 600000; /* A regular retry would take several minutes. */
    open_with(1, &o);
    open_node(2);
    nodes[2].key_verdict = ERR_DENIED; /* Node 2 has not yet learned that node 1 joined. */
    dial(1, 2, port_of(2));
    run_until(loop, stats_of(1, 2).rejected == ERR_DENIED);
    nodes[2].key_verdict = ERR_OK;
    dial(2, 1, port_of(1));
    run_until(loop, nodes[1].ups == 1 && nodes[2].ups == 1);
}

static void only_a_member_can_report_a_removal(void **state)
{
    (void)state;
    open_node(1);
    open_node(2);
    nodes[1].key_verdict = ERR_DENIED;
    nodes[2].key_verdict = ERR_NOT_FOUND;
    dial(1, 2, port_of(2));
    run_until(loop, stats_of(1, 2).rejected == ERR_DENIED);
    assert_int_equal(nodes[1].rejections, 0);
    nodes[1].key_verdict = ERR_OK;
    run_until(loop, nodes[1].rejected == ERR_NOT_FOUND);
}

static void flood_displaces_its_own_connections(void **state)
{
    (void)state;
    struct links_options o = default_options(1);
    o.connections_max = 2;
    open_with(1, &o);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK + 1)}};
    int member = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
    assert_int_equal(bind(member, (struct sockaddr *)&address, sizeof address), 0);
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    address.sin_port = htons(port_of(1));
    run_until(loop, connect(member, (struct sockaddr *)&address, sizeof address) == 0 ||
                        errno == EISCONN);
    int first = connect_raw(port_of(1)), second = connect_raw(port_of(1));
    run_until(loop, is_closed(first, NULL));
    assert_false(is_closed(member, NULL));
    close(member);
    close(first);
    close(second);
}

static void input_before_authentication_is_limited(void **state)
{
    (void)state;
    /* A full TLS record that starts a 64 KiB ClientHello, and one more byte. */
    static const uint8_t record[5 + 16384 + 1] = {0x16, 3, 1, 0x40, 0, 1, 1, 0, 0};
    open_node(1);
    int fd = connect_raw(port_of(1));
    send_raw(fd, record, sizeof record);
    run_until(loop, nodes[1].log.lines > 0);
    assert_non_null(strstr(nodes[1].log.last, "too much data before authentication"));
    close(fd);
}

static void push_copy(struct frame_queue *q, struct bytes data)
{
    struct slice frame = slice_copy(data);
    frame_queue_push(q, frame);
    slice_close(&frame);
}

/* Uses a client that sends bootstrap data without authenticating the recipient. */
static void enrolling_joiner_requires_secret(void **state)
{
    (void)state;
    join_callbacks = (struct links_callbacks){.on_join = on_join};
    open_node(2);
    nodes[2].reject = ERR_NO_CLUSTER;
    struct links_options o = default_options(1);
    struct frame_queue q = {0};
    struct buffer hello = {0};
    struct stream s = {.fd = connect_raw(port_of(2))};
    s.tls = tls_stream_new(tls, s.fd, TLS_ROLE_CLIENT);
    run_until(loop, tls_stream_handshake(s.tls, NULL) == ERR_OK);
    handshake_encode(&o.self, &hello);
    push_copy(&q, buffer_bytes(&hello));
    push_copy(&q, bytes_of_string("n2 is one of us"));
    nodes[2].log.log.level = LOG_LEVEL_ERROR; /* The refusal is an audit record. */
    assert_int_equal(frame_queue_send(&q, &s), ERR_OK);
    run_until(loop, nodes[2].log.lines > 0);
    assert_non_null(strstr(nodes[2].log.last, "cannot authenticate peer"));
    assert_int_equal(nodes[2].reject, ERR_NO_CLUSTER);
    buffer_close(&hello);
    frame_queue_close(&q);
    stream_close(&s);
    join_callbacks = (struct links_callbacks){.ctx = NULL};
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
    const struct CMUnitTest tests[] = {
        TEST(frames_carry_sender_incarnation_in_both_directions),
        TEST(large_frame_arrives_intact),
        TEST(batched_frames_arrive_in_order),
        TEST(dialing_retries_until_peer_starts),
        TEST(link_reconnects_after_peer_restart),
        TEST(inbound_connection_triggers_immediate_dial),
        TEST(cluster_mismatch_is_rejected_and_reported),
        TEST(unknown_peer_receives_no_name_or_id),
        TEST(rejection_is_logged_by_peer_and_is_recoverable),
        TEST(dialer_verifies_peer_identity),
        TEST(duplicate_node_name_is_rejected),
        TEST(address_change_replaces_link),
        TEST(clone_is_ignored_and_does_not_displace_member),
        TEST(frames_are_held_until_the_registered_address_reaches_their_sender),
        TEST(removed_peer_is_disconnected),
        TEST(peers_can_change_in_frame_callback),
        TEST(peers_can_change_in_link_callbacks),
        TEST(garbage_closes_connection_and_is_logged_once),
        TEST(handshake_times_out),
        TEST(oldest_unauthenticated_connection_is_evicted),
        TEST(oversized_frame_closes_connection_before_allocation),
        TEST(ping_receives_reply),
        TEST(new_connection_replaces_old_connection),
        TEST(idle_connection_is_closed),
        TEST(ping_timeout_closes_link),
        TEST(responsive_peer_stays_connected_and_reports_rtt),
        TEST(slow_peer_queue_reserves_space_for_small_frames),
        TEST(low_priority_frames_yield_and_are_bounded),
        TEST(small_low_priority_frames_are_batched),
        TEST(frame_in_wrong_direction_closes_link),
        TEST(exit_proof_reaches_peers),
        TEST(reconnecting_peer_receives_exit_proof),
        TEST(guardian_resolves_host_names),
        TEST(guardian_does_not_block_on_dns),
        TEST(expired_exit_proof_is_not_sent),
        TEST(joiner_receives_bootstrap_data),
    };
    /* Tests that do not use a raw socket peer. */
    const struct CMUnitTest with_tls[] = {
        TEST(frames_carry_sender_incarnation_in_both_directions),
        TEST(large_frame_arrives_intact),
        TEST(batched_frames_arrive_in_order),
        TEST(dialing_retries_until_peer_starts),
        TEST(link_reconnects_after_peer_restart),
        TEST(inbound_connection_triggers_immediate_dial),
        TEST(cluster_mismatch_is_rejected_and_reported),
        TEST(rejection_is_logged_by_peer_and_is_recoverable),
        TEST(clone_is_ignored_and_does_not_displace_member),
        TEST(frames_are_held_until_the_registered_address_reaches_their_sender),
        TEST(removed_peer_is_disconnected),
        TEST(peers_can_change_in_frame_callback),
        TEST(peers_can_change_in_link_callbacks),
        TEST(garbage_closes_connection_and_is_logged_once),
        TEST(handshake_times_out),
        TEST(oldest_unauthenticated_connection_is_evicted),
        TEST(responsive_peer_stays_connected_and_reports_rtt),
        TEST(exit_proof_reaches_peers),
        TEST(joiner_receives_bootstrap_data),
        TEST(plaintext_peer_is_rejected_and_notified),
        TEST(bootstrap_requires_secret),
        TEST(secret_does_not_replace_a_member_key),
        TEST(inbound_connection_ends_backoff_after_unknown_key),
        TEST(only_a_member_can_report_a_removal),
        TEST(flood_displaces_its_own_connections),
        TEST(input_before_authentication_is_limited),
        TEST(enrolling_joiner_requires_secret),
    };
    int failed = cmocka_run_group_tests(tests, NULL, NULL);
    return failed + cmocka_run_group_tests(with_tls, enable_tls, disable_tls);
}
