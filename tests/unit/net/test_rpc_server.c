/* Tests the RPC server over real sockets. Raw clients share the server's event loop; tests of the
 * blocking client run the server on a separate thread. */
#include "check.h"

#include <pthread.h>

#include "net/rpc/client.h"
#include "net/rpc/server.h"
#include "wire/reader.h"
#include "wire/rpc.h"
#include "wire/writer.h"

enum { CALLS_MAX = 5000 };

static struct loop *loop;
static struct rpc_server *server;
static struct test_log test_log;
static struct rpc_call *pending_calls[CALLS_MAX]; /* Calls left pending by the "keep" method. */
static unsigned pending_count, requests, disconnects;
static char last_method[RPC_METHOD_MAX + 1];

/* Test methods: "echo" returns its parameters, "fail" returns an error, and "big" returns 100 kB.
 * All other calls stay pending. */
static void on_request(void *ctx, struct rpc_call *call, struct bytes method, struct bytes params)
{
    (void)ctx;
    requests++;
    snprintf(last_method, sizeof last_method, "%.*s", (int)method.size, (const char *)method.data);
    if (bytes_equal(method, bytes_of_string("echo"))) {
        rpc_reply(call, params);
    } else if (bytes_equal(method, bytes_of_string("fail"))) {
        rpc_fail(call, ERR_NOT_LEADER, NULL, "127.0.0.1:7127", (struct bytes){0});
    } else if (bytes_equal(method, bytes_of_string("deep"))) {
        uint8_t arrays[READER_DEPTH_MAX + 1] = {0};
        memset(arrays, 0x91, READER_DEPTH_MAX); /* Each array has one element. */
        rpc_reply(call, bytes_of(arrays, sizeof arrays));
    } else if (bytes_equal(method, bytes_of_string("big"))) {
        static uint8_t zeroes[100000];
        struct buffer b = {0};
        write_bin(&b, bytes_of(zeroes, sizeof zeroes));
        rpc_reply(call, buffer_bytes(&b));
        buffer_close(&b);
    } else {
        assert_true(pending_count < CALLS_MAX);
        pending_calls[pending_count++] = call;
    }
}

static struct budget *budget; /* NULL unless a test needs one */

static void open_server_with(struct rpc_server_options options,
                             const struct rpc_server_callbacks *callbacks)
{
    struct errmsg errmsg = {0};
    options.listen = loopback(0);
    test_log_init(&test_log);
    enum err e = rpc_server_open(loop, &options, callbacks, &test_log.log, &server, &errmsg);
    assert_string_equal(errmsg.text, "");
    assert_int_equal(e, ERR_OK);
}

static void open_server(struct rpc_server_options options)
{
    open_server_with(options, &(struct rpc_server_callbacks){.on_request = on_request});
}

static void open_server_with_budget(size_t capacity_bytes)
{
    budget = budget_new(capacity_bytes / 2); /* Clients without a token get twice the setting. */
    open_server((struct rpc_server_options){.budget = budget});
}

static int set_up(void **state)
{
    (void)state;
    pending_count = requests = disconnects = 0;
    loop = loop_new();
    return 0;
}

static int tear_down(void **state)
{
    (void)state;
    rpc_server_close(server);
    server = NULL;
    while (pending_count > 0) { /* Replies after close are ignored. */
        rpc_reply(pending_calls[--pending_count], (struct bytes){0});
    }
    loop_free(loop);
    budget_free(budget);
    budget = NULL;
    return 0;
}

/* ---- Raw client ------------------------------------------------------------------------------ */

struct client {
    int fd;
    struct buffer in;
    struct rpc_scan scan;
    size_t used;
    struct rpc_message last;
};

/* Connects without waiting for the server to accept the connection. */
static struct client connect_client(void)
{
    return (struct client){.fd = connect_raw(rpc_server_address(server)->port)};
}

/* Connects and waits for the number of connections to grow. Use connect_client() if the server may
 * evict another client in the meantime. */
static struct client open_client(void)
{
    struct client c = connect_client();
    uint32_t before = rpc_server_connections(server);
    run_until(loop, rpc_server_connections(server) > before);
    return c;
}

static void close_client(struct client *c)
{
    close(c->fd);
    buffer_close(&c->in);
}

static void request(struct client *c, uint32_t msgid, const char *method)
{
    struct buffer b = {0};
    rpc_write_request(&b, msgid, bytes_of_string(method), (struct bytes){0});
    send_raw(c->fd, b.data, b.size);
    buffer_close(&b);
}

/* Reads the next message. Returns false if none is available. */
static bool try_receive(struct client *c)
{
    is_closed(c->fd, &c->in);
    size_t size;
    if (c->in.size == c->used ||
        rpc_scan(&c->scan, bytes_of(c->in.data + c->used, c->in.size - c->used), 1 << 24, 32,
                 &size) != ERR_OK) {
        return false;
    }
    assert_int_equal(rpc_decode(bytes_of(c->in.data + c->used, size), &c->last), ERR_OK);
    c->used += size;
    return true;
}

static void request_receives_reply(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    struct buffer b = {0};
    rpc_write_request(&b, 7, bytes_of_string("echo"), bytes_of("\x92\x01\xa1x", 4));
    send_raw(c.fd, b.data, b.size);
    run_until(loop, try_receive(&c));
    assert_int_equal(c.last.type, RPC_RESPONSE);
    assert_int_equal(c.last.msgid, 7);
    assert_true(rpc_is_nil(c.last.error));
    assert_true(bytes_equal(c.last.result, bytes_of("\x92\x01\xa1x", 4)));
    buffer_close(&b);
    close_client(&c);
    run_until(loop, rpc_server_connections(server) == 0);
}

static void error_includes_code_message_and_leader(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "fail");
    run_until(loop, try_receive(&c));
    struct rpc_error e;
    assert_int_equal(rpc_error_decode(c.last.error, &e), ERR_OK);
    assert_true(bytes_equal(e.code, bytes_of_string("not_leader")));
    assert_true(bytes_equal(e.message, bytes_of_string("this node is not the leader")));
    assert_true(bytes_equal(e.leader, bytes_of_string("127.0.0.1:7127")));
    close_client(&c);
}

static void replies_can_be_deferred_and_reordered(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    for (uint32_t i = 0; i < 3; i++) {
        request(&c, i, "keep");
    }
    run_until(loop, pending_count == 3);
    assert_int_equal(rpc_server_in_flight(server), 3);
    assert_false(try_receive(&c));
    static const uint8_t values[] = {10, 11, 12};
    static const unsigned order[] = {2, 0, 1};
    for (unsigned i = 0; i < 3; i++) {
        rpc_reply(pending_calls[order[i]], bytes_of(&values[order[i]], 1));
    }
    pending_count = 0;
    for (unsigned i = 0; i < 3; i++) {
        run_until(loop, try_receive(&c));
        assert_int_equal(c.last.msgid, order[i]);
        assert_int_equal(c.last.result.data[0], values[order[i]]);
    }
    assert_int_equal(rpc_server_in_flight(server), 0);
    close_client(&c);
}

static void call_outlives_its_connection(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "keep");
    request(&c, 2, "keep");
    run_until(loop, pending_count == 2);
    const struct linger reset = {.l_onoff = 1}; /* Send RST; FIN would only half-close. */
    setsockopt(c.fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
    close_client(&c);
    run_until(loop, !rpc_call_connected(pending_calls[0]));
    assert_int_equal(rpc_server_connections(server), 0);
    rpc_reply(pending_calls[0], (struct bytes){0});
    rpc_fail(pending_calls[1], ERR_TIMEOUT, "late", NULL, (struct bytes){0});
    pending_count = 0;
    assert_int_equal(rpc_server_in_flight(server), 0);
}

static void on_disconnect(void *ctx, struct rpc_call *call)
{
    (void)ctx;
    disconnects++;
    rpc_fail(call, ERR_CANCELED, NULL, NULL, (struct bytes){0});
}

static void watch_sends_notifications_and_reports_disconnect(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "watch");
    request(&c, 2, "watch");
    run_until(loop, pending_count == 2);
    assert_non_null(strstr(rpc_call_client(pending_calls[0]), "127.0.0.1:"));
    rpc_call_on_disconnect(pending_calls[0], on_disconnect, NULL);
    rpc_call_on_disconnect(pending_calls[1], on_disconnect, NULL);
    assert_true(
        rpc_call_notify(pending_calls[0], bytes_of_string("changed"), bytes_of("\x91\x05", 2)));
    run_until(loop, try_receive(&c));
    assert_int_equal(c.last.type, RPC_NOTIFY);
    assert_true(bytes_equal(c.last.method, bytes_of_string("changed")));
    close_client(&c);
    run_until(loop, disconnects == 2);
    pending_count = 0;
    assert_int_equal(rpc_server_in_flight(server), 0);
}

static void notification_receives_no_reply(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    struct buffer b = {0};
    rpc_write_notify(&b, bytes_of_string("echo"), (struct bytes){0});
    rpc_write_notify(&b, bytes_of_string("fail"), (struct bytes){0});
    rpc_write_request(&b, 3, bytes_of_string("echo"), (struct bytes){0});
    send_raw(c.fd, b.data, b.size);
    run_until(loop, try_receive(&c));
    assert_int_equal(requests, 3);
    assert_int_equal(c.last.msgid, 3); /* Notifications receive no reply. */
    assert_false(try_receive(&c));
    buffer_close(&b);
    close_client(&c);
}

static void fragmented_requests_are_reassembled(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    struct buffer b = {0};
    for (uint32_t i = 0; i < 3; i++) {
        rpc_write_request(&b, i, bytes_of_string("echo"), bytes_of("\x92\xa3xyz\x01", 6));
    }
    for (size_t i = 0; i < b.size; i++) {
        send_raw(c.fd, b.data + i, 1);
        loop_round(loop, 1000);
    }
    for (uint32_t i = 0; i < 3; i++) {
        run_until(loop, try_receive(&c));
        assert_int_equal(c.last.msgid, i);
    }
    buffer_close(&b);
    close_client(&c);
}

static void pipelined_requests_are_served_in_order(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    enum { COUNT = 50000 };
    struct buffer b = {0};
    for (uint32_t i = 0; i < COUNT; i++) {
        rpc_write_request(&b, i, bytes_of_string("echo"), bytes_of("\x91\xa4text", 6));
    }
    size_t sent = 0;
    uint32_t next = 0;
    uint64_t end_us = now_us() + TIMEOUT_US;
    while (next < COUNT && now_us() < end_us) {
        ssize_t n = send(c.fd, b.data + sent, b.size - sent, MSG_NOSIGNAL);
        sent += n > 0 ? (size_t)n : 0;
        loop_round(loop, 1000);
        while (try_receive(&c)) {
            assert_int_equal(c.last.msgid, next);
            next++;
        }
        buffer_consume(&c.in, c.used);
        c.used = 0;
    }
    assert_int_equal(next, COUNT);
    buffer_close(&b);
    close_client(&c);
}

/* ---- Limits ---------------------------------------------------------------------------------- */

static void in_flight_limit_pauses_reading(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.in_flight_max = 10});
    struct client c = open_client();
    for (uint32_t i = 0; i < 25; i++) {
        request(&c, i, "keep");
    }
    run_until(loop, pending_count == 10);
    run_for(loop, 10000);
    assert_int_equal(pending_count, 10);
    unsigned replied = 0;
    while (replied < 25) {
        run_until(loop, pending_count > replied);
        assert_true(pending_count - replied <= 10);
        rpc_reply(pending_calls[replied++], (struct bytes){0});
    }
    pending_count = 0;
    assert_int_equal(requests, 25);
    close_client(&c);
}

static void disconnect_is_detected_while_reading_is_paused(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.in_flight_max = 1});
    struct client c = open_client();
    request(&c, 1, "keep");
    request(&c, 2, "keep");
    run_until(loop, pending_count == 1);
    close_client(&c);
    run_until(loop, rpc_call_is_closing(pending_calls[0]));
    rpc_reply(pending_calls[--pending_count], (struct bytes){0});
}

static void stalled_client_is_paused_then_dropped(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.output_bytes_max = 1 << 20, .stall_timeout_ms = 10});
    struct client c = open_client();
    int small = 4096;
    setsockopt(c.fd, SOL_SOCKET, SO_RCVBUF, &small, sizeof small);
    for (uint32_t i = 0; i < 200; i++) {
        request(&c, i, "big");
    }
    run_for(loop, 50000);
    assert_true(requests < 200); /* The server stopped reading before it queued all 20 MB. */
    run_until(loop, rpc_server_connections(server) == 0);
    close_client(&c);
}

static void slow_client_receives_all_replies(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.output_bytes_max = 1 << 18});
    struct client c = open_client();
    for (uint32_t i = 0; i < 100; i++) {
        request(&c, i, "big");
    }
    size_t bytes = 0;
    uint64_t end_us = now_us() + TIMEOUT_US;
    while (bytes < 100 * 100000 && now_us() < end_us) {
        uint8_t data[50000];
        ssize_t n = recv(c.fd, data, sizeof data, 0);
        bytes += n > 0 ? (size_t)n : 0;
        loop_round(loop, 100);
    }
    assert_int_equal(requests, 100);
    assert_true(bytes >= 100 * 100000);
    close_client(&c);
}

static unsigned drained;

static void on_drain(void *ctx)
{
    (void)ctx;
    drained++;
}

/* Opens a client that has pending calls and does not read. */
static struct client open_stalled_client(uint32_t replies)
{
    struct client c = open_client();
    unsigned before = requests;
    for (uint32_t i = 0; i < replies; i++) {
        request(&c, i, "keep");
    }
    run_until(loop, requests == before + replies);
    return c;
}

static void reply_big(struct rpc_call *call)
{
    static uint8_t zeroes[900000];
    struct buffer b = {0};
    write_bin(&b, bytes_of(zeroes, sizeof zeroes));
    rpc_reply(call, buffer_bytes(&b));
    buffer_close(&b);
}

static void full_output_queue_defers_replies(void **state)
{
    (void)state;
    enum { CALLS = 50 };
    const struct rpc_server_callbacks callbacks = {.on_request = on_request, .on_drain = on_drain};
    open_server_with((struct rpc_server_options){0}, &callbacks);
    drained = 0;
    struct client c = open_stalled_client(CALLS);
    unsigned replied = 0;
    while (replied < CALLS && rpc_call_can_reply(pending_calls[replied])) {
        reply_big(pending_calls[replied++]);
        run_for(loop, 1000);
    }
    /* The bound is the kernel socket buffers, plus 1 MiB, plus one reply. */
    assert_in_range(replied, 2, 12);
    run_for(loop, 20000);
    assert_int_equal(drained, 0);
    size_t size = 0;
    while (replied < CALLS) {
        unsigned before = drained;
        uint8_t data[65536];
        while (drained == before) {
            ssize_t n = recv(c.fd, data, sizeof data, MSG_DONTWAIT);
            size += n > 0 ? (size_t)n : 0;
            loop_round(loop, 100);
        }
        while (replied < CALLS && rpc_call_can_reply(pending_calls[replied])) {
            reply_big(pending_calls[replied++]);
        }
    }
    assert_true(size > 10 * 900000);
    pending_count = 0;
    close_client(&c);
}

static void global_output_limit_blocks_only_stalled_clients(void **state)
{
    (void)state;
    open_server_with_budget(12 << 20);
    struct client stalled[8];
    for (int i = 0; i < 8; i++) {
        stalled[i] = open_stalled_client(20);
    }
    /* Reply round-robin until every client is blocked. The total must stay close to the global
     * limit. */
    unsigned given = 0;
    for (unsigned round = 0; round < 20; round++) {
        for (unsigned i = 0; i < 8; i++) {
            struct rpc_call *call = pending_calls[i * 20 + round];
            if (call != NULL && rpc_call_can_reply(call)) {
                reply_big(call);
                pending_calls[i * 20 + round] = NULL;
                given++;
                run_for(loop, 500);
            }
        }
    }
    assert_true(given < 8 * 12);
    unsigned rejected = 0;
    for (unsigned i = 0; i < 8; i++) {
        struct rpc_call *call = pending_calls[i * 20 + 19];
        rejected += call != NULL && !rpc_call_can_reply(call);
    }
    assert_true(rejected >= 4);
    struct client good = connect_client();
    for (uint32_t i = 0; i < 30; i++) {
        good.used = 0;
        buffer_clear(&good.in);
        good.scan = (struct rpc_scan){0};
        request(&good, i, "big");
        run_until(loop, try_receive(&good));
        assert_int_equal(good.last.msgid, i);
    }
    close_client(&good);
    unsigned left = 0;
    for (unsigned i = 0; i < pending_count; i++) {
        if (pending_calls[i] != NULL) {
            pending_calls[left++] = pending_calls[i];
        }
    }
    pending_count = left;
    for (int i = 0; i < 8; i++) {
        close_client(&stalled[i]);
    }
    run_until(loop, rpc_server_connections(server) == 0);
}

/* A client with an empty output queue can always accept one reply. */
static void stalled_clients_are_dropped_to_bound_total_output(void **state)
{
    (void)state;
    open_server_with_budget(24 << 20);
    enum { STALLED = 40 };
    struct client stalled[STALLED];
    uint32_t replied = 0;
    struct buffer reply = {0};
    static uint8_t zeroes[6 << 20];
    write_bin(&reply, bytes_of(zeroes, sizeof zeroes));
    for (unsigned i = 0; i < STALLED; i++) {
        stalled[i] = open_stalled_client(1);
    }
    for (unsigned i = 0; i < STALLED; i++) {
        if (reply.size <= budget_room(rpc_call_account(pending_calls[i]))) {
            rpc_reply(pending_calls[i], buffer_bytes(&reply));
            replied++;
        } else {
            rpc_fail(pending_calls[i], ERR_BUSY, NULL, NULL, (struct bytes){0});
        }
    }
    pending_count = 0;
    buffer_close(&reply);
    assert_int_equal(replied, 2);
    /* Closing one connection brings the account below its soft limit. */
    run_until(loop, rpc_server_connections(server) == STALLED - 1);
    struct client good = connect_client();
    request(&good, 1, "big");
    run_until(loop, try_receive(&good));
    assert_true(rpc_is_nil(good.last.error));
    close_client(&good);
    for (unsigned i = 0; i < STALLED; i++) {
        close_client(&stalled[i]);
    }
    run_until(loop, rpc_server_connections(server) == 0);
}

static void results_are_omitted_when_output_overflows(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.output_bytes_max = 1 << 16});
    struct client c = open_stalled_client(100);
    for (unsigned i = 0; i < 100; i++) {
        reply_big(pending_calls[i]);
    }
    pending_count = 0;
    unsigned whole = 0, left_out = 0;
    for (unsigned i = 0; i < 100; i++) {
        run_until(loop, try_receive(&c));
        bool error = !rpc_is_nil(c.last.error);
        struct rpc_error e;
        if (error) {
            assert_int_equal(rpc_error_decode(c.last.error, &e), ERR_OK);
            assert_true(bytes_equal(e.code, bytes_of_string("outcome_unknown")));
        }
        whole += !error;
        left_out += error;
    }
    assert_int_equal(whole + left_out, 100);
    assert_in_range(whole, 1, 3);
    close_client(&c);
}

/* Sends the start of a request and asserts the error code and message of the reply. */
static void expect_rejection(const void *prefix, size_t size, const char *code, const char *reason)
{
    struct client c = open_client();
    struct rpc_error e;
    send_raw(c.fd, prefix, size);
    run_until(loop, try_receive(&c));
    assert_int_equal(rpc_error_decode(c.last.error, &e), ERR_OK);
    assert_true(bytes_equal(e.code, bytes_of_string(code)));
    assert_non_null(memmem(e.message.data, e.message.size, reason, strlen(reason)));
    send_raw(c.fd, "whatever comes is passed over", 29);
    run_until(loop, is_closed(c.fd, NULL));
    assert_int_equal(requests, 0);
    close_client(&c);
}

static void unacceptable_request_receives_error(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.frame_bytes_max = 1000});
    expect_rejection("\x94\x00\x01\xa4"
                     "echo"
                     "\x91\xc6\x00\x00\x04\x00",
                     14, "too_large", "1000 bytes");
    char deep[8 + 40] = "\x94\x00\x01\xa4"
                        "echo";
    memset(deep + 8, '\x91', 40);
    expect_rejection(deep, sizeof deep, "invalid", "32 levels");
}

static void maximum_size_message_is_accepted(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    enum { SIZE = (4 << 20) - 100 };
    struct buffer params = {0}, b = {0};
    write_array(&params, 1);
    uint8_t *data = calloc(1, SIZE);
    write_bin(&params, bytes_of(data, SIZE));
    rpc_write_request(&b, 1, bytes_of_string("keep"), buffer_bytes(&params));
    size_t sent = 0;
    while (sent < b.size) {
        ssize_t n = send(c.fd, b.data + sent, b.size - sent, MSG_NOSIGNAL);
        sent += n > 0 ? (size_t)n : 0;
        loop_round(loop, 100);
    }
    run_until(loop, pending_count == 1);
    free(data);
    buffer_close(&params);
    buffer_close(&b);
    close_client(&c);
}

static void garbage_closes_connection_and_is_logged_once(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client good = open_client();
    static const struct {
        const char *data;
        size_t size;
    } garbage[] = {
        {"GET / HTTP/1.1\r\n\r\n", 18}, {"\x16\x03\x01\x02\x00\x01\x00", 7}, {"\xc1", 1},
        {"\x94\x01\x01\xc0\xc0", 5},  /* Unsolicited response. */
        {"\x94\x00\x01\x05\x90", 5},  /* Numeric method. */
        {"\x94\x00\x01\xa1m\x80", 6}, /* Parameters in a map. */
        {"\x94\x94\x94\x94", 4},
    };
    for (unsigned i = 0; i < sizeof garbage / sizeof garbage[0]; i++) {
        struct client c = open_client();
        send_raw(c.fd, garbage[i].data, garbage[i].size);
        if (i < 6) {
            run_until(loop, is_closed(c.fd, NULL));
        }
        if (i == 0) {
            assert_non_null(strstr(test_log.last, "HTTP"));
        }
        close_client(&c);
        run_until(loop, rpc_server_connections(server) == 1);
    }
    assert_int_equal(test_log.lines, 1);
    request(&good, 1, "echo");
    run_until(loop, try_receive(&good));
    close_client(&good);
}

static void http_client_gets_wrong_port_error(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    send_raw(c.fd, "GET /status HTTP/1.1\r\n\r\n", 24);
    run_until(loop, is_closed(c.fd, &c.in));
    assert_non_null(strstr(buffer_text(&c.in), "HTTP/1.1 400 "));
    assert_non_null(strstr(buffer_text(&c.in), "this is the client port"));
    close_client(&c);
}

static void half_closed_client_receives_all_replies(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "keep");
    request(&c, 2, "echo");
    shutdown(c.fd, SHUT_WR);
    run_until(loop, try_receive(&c));
    assert_int_equal(c.last.msgid, 2);
    run_until(loop, pending_count == 1);
    run_for(loop, 5000);
    assert_int_equal(rpc_server_connections(server), 1);
    rpc_reply(pending_calls[--pending_count], (struct bytes){0});
    run_until(loop, try_receive(&c));
    assert_int_equal(c.last.msgid, 1);
    run_until(loop, is_closed(c.fd, NULL));
    assert_int_equal(rpc_server_connections(server), 0);
    close_client(&c);
}

static void half_closed_client_without_calls_is_closed(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    shutdown(c.fd, SHUT_WR);
    run_until(loop, is_closed(c.fd, NULL));
    assert_int_equal(rpc_server_connections(server), 0);
    close_client(&c);
    c = open_client(); /* A partial request is not a pending call. */
    send_raw(c.fd, "\x94\x00", 2);
    shutdown(c.fd, SHUT_WR);
    run_until(loop, is_closed(c.fd, NULL));
    close_client(&c);
}

static void replies_are_delivered_despite_later_garbage(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "keep");
    request(&c, 2, "keep");
    run_until(loop, pending_count == 2);
    send_raw(c.fd, "garbage", 7);
    run_until(loop, is_closed(c.fd, NULL));
    assert_false(rpc_call_connected(pending_calls[0]));
    close_client(&c);
}

static void clients_beyond_the_limit_are_closed(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.connections_max = 2});
    struct client a = open_client(), b = open_client();
    int third = connect_raw(rpc_server_address(server)->port);
    run_until(loop, is_closed(third, NULL));
    close(third);
    close_client(&a);
    run_until(loop, rpc_server_connections(server) == 1);
    struct client c = open_client();
    request(&c, 1, "echo");
    run_until(loop, try_receive(&c));
    close_client(&b);
    close_client(&c);
}

static void idle_timeout_exempts_clients_with_pending_calls(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.idle_timeout_ms = 10});
    struct client idle = open_client(), waiting = open_client();
    request(&waiting, 1, "keep");
    run_until(loop, is_closed(idle.fd, NULL));
    assert_int_equal(rpc_server_connections(server), 1);
    rpc_reply(pending_calls[0], (struct bytes){0});
    pending_count = 0;
    run_until(loop, try_receive(&waiting));
    close_client(&idle);
    close_client(&waiting);
}

static void stalled_request_times_out(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.stall_timeout_ms = 10});
    struct client c = open_client();
    send_raw(c.fd, "\x94\x00\x01", 3);
    run_until(loop, is_closed(c.fd, NULL));
    close_client(&c);
}

static void trickled_request_times_out(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.request_ms = 10});
    struct client c = open_client();
    send_raw(c.fd,
             "\x94\x00\x01\xa4"
             "echo\x91\xc6\x00\x01\x00\x00",
             14);
    while (!is_closed(c.fd, NULL)) { /* Keep the connection active. */
        send(c.fd, "x", 1, MSG_NOSIGNAL);
        run_for(loop, 10000);
    }
    close_client(&c);
}

/* Memory for partial requests is bounded across clients. A client that completes its request is
 * still served. */
static void partial_requests_share_a_budget(void **state)
{
    (void)state;
    enum { CLIENTS = 10, SIZE = 60000, REST = 5536 };
    static uint8_t text[SIZE];
    open_server_with_budget(8 * 70000);
    struct client c[CLIENTS];
    for (int i = 0; i < CLIENTS; i++) {
        c[i] = open_client();
        send_raw(c[i].fd,
                 "\x94\x00\x01\xa4"
                 "echo\x91\xc6\x00\x01\x00\x00",
                 14);
        send_raw(c[i].fd, text, sizeof text);
        run_for(loop, 10000);
    }
    /* The hard limit covers five messages at most. */
    run_until(loop, rpc_server_connections(server) <= 5);
    assert_true(is_closed(c[0].fd, NULL));
    send_raw(c[CLIENTS - 1].fd, text, REST);
    run_until(loop, try_receive(&c[CLIENTS - 1]));
    for (int i = 0; i < CLIENTS; i++) {
        close_client(&c[i]);
    }
}

static void busy_client_does_not_starve_others(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client busy = open_client(), other = open_client();
    struct buffer b = {0};
    for (uint32_t i = 0; i < 20000; i++) {
        rpc_write_request(&b, i, bytes_of_string("echo"), (struct bytes){0});
    }
    size_t sent = 0;
    for (ssize_t n; (n = send(busy.fd, b.data + sent, b.size - sent, MSG_NOSIGNAL)) > 0;) {
        sent += (size_t)n;
    }
    request(&other, 1, "echo");
    unsigned rounds = 0;
    while (!try_receive(&other)) {
        loop_round(loop, 10000);
        rounds++;
    }
    assert_true(rounds <= 3);
    buffer_close(&b);
    close_client(&busy);
    close_client(&other);
}

static void busy_clients_are_served_in_time_slices(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    enum { CLIENTS = 20, REQUESTS = 2000 };
    struct client busy_clients[CLIENTS];
    struct buffer b = {0};
    for (uint32_t i = 0; i < REQUESTS; i++) {
        rpc_write_request(&b, i, bytes_of_string("echo"), (struct bytes){0});
    }
    for (unsigned i = 0; i < CLIENTS; i++) {
        busy_clients[i] = open_client();
    }
    for (unsigned i = 0; i < CLIENTS; i++) {
        send_raw(busy_clients[i].fd, b.data, b.size);
    }
    /* All clients are readable. A round must serve only some of them, so that peer traffic is not
     * starved. */
    loop_round(loop, 1000000);
    assert_true(requests > 0);
    assert_true(requests < CLIENTS * REQUESTS);
    run_until(loop, requests == CLIENTS * REQUESTS);
    for (unsigned i = 0; i < CLIENTS; i++) {
        close_client(&busy_clients[i]);
    }
    buffer_close(&b);
}

static void server_replies_after_it_stops_accepting(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    uint16_t port = rpc_server_address(server)->port;
    request(&c, 1, "keep");
    run_until(loop, pending_count == 1);
    rpc_server_stop_accepting(server);
    request(&c, 2, "keep");
    int late = connect_raw(port);
    run_until(loop, is_closed(late, NULL));
    close(late);
    assert_int_equal(pending_count, 1);
    rpc_reply(pending_calls[0], (struct bytes){0});
    pending_count = 0;
    run_until(loop, try_receive(&c));
    close_client(&c);
}

static void queued_replies_are_flushed_on_close(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "keep");
    run_until(loop, pending_count == 1);
    rpc_fail(pending_calls[0], ERR_SHUTDOWN, NULL, NULL, (struct bytes){0});
    pending_count = 0;
    rpc_server_close(server);
    server = NULL;
    run_until(loop, try_receive(&c));
    assert_false(rpc_is_nil(c.last.error));
    close_client(&c);
}

/* ---- Blocking client ------------------------------------------------------------------------- */

static void *run_server(void *arg)
{
    loop_run(arg);
    return NULL;
}

static struct rpc_client *start_threaded(pthread_t *thread)
{
    open_server((struct rpc_server_options){0});
    pthread_create(thread, NULL, run_server, loop);
    struct rpc_client *c = NULL;
    struct errmsg errmsg = {0};
    enum err e = rpc_client_open(rpc_server_address(server), (struct rpc_client_keys){0},
                                 TIMEOUT_US, &c, &errmsg);
    assert_string_equal(errmsg.text, "");
    assert_int_equal(e, ERR_OK);
    return c;
}

static void stop_threaded(pthread_t thread, struct rpc_client *c)
{
    rpc_client_close(c);
    loop_stop(loop);
    pthread_join(thread, NULL);
}

static void client_gets_results_and_errors(void **state)
{
    (void)state;
    pthread_t thread;
    struct rpc_client *c = start_threaded(&thread);
    struct rpc_outcome out;
    struct errmsg errmsg = {0};
    assert_int_equal(rpc_client_call(c, "echo", bytes_of("\x91\x05", 2), TIMEOUT_US, &out, &errmsg),
                     ERR_OK);
    assert_true(bytes_equal(out.result, bytes_of("\x91\x05", 2)));
    assert_int_equal(rpc_client_call(c, "fail", (struct bytes){0}, TIMEOUT_US, &out, &errmsg),
                     ERR_NOT_LEADER);
    assert_string_equal(errmsg.text, "this node is not the leader");
    assert_true(bytes_equal(out.error.leader, bytes_of_string("127.0.0.1:7127")));
    assert_int_equal(rpc_client_call(c, "big", (struct bytes){0}, TIMEOUT_US, &out, &errmsg),
                     ERR_OK);
    assert_true(out.result.size > 100000);
    stop_threaded(thread, c);
}

static void client_reports_unknown_outcome_of_unreadable_response(void **state)
{
    (void)state;
    pthread_t thread;
    struct rpc_client *c = start_threaded(&thread);
    struct rpc_outcome out;
    const enum err e = rpc_client_call(c, "deep", (struct bytes){0}, TIMEOUT_US, &out, NULL);
    stop_threaded(thread, c);
    assert_int_equal(e, ERR_OUTCOME_UNKNOWN);
}

static void client_call_times_out(void **state)
{
    (void)state;
    pthread_t thread;
    struct rpc_client *c = start_threaded(&thread);
    struct rpc_outcome out;
    struct errmsg errmsg = {0};
    uint64_t start_us = now_us();
    assert_int_equal(rpc_client_call(c, "keep", (struct bytes){0}, 20000, &out, &errmsg),
                     ERR_TIMEOUT);
    assert_true(now_us() - start_us >= 20000);
    /* A late reply to the timed-out call must not be matched to the next call. */
    assert_int_equal(rpc_client_call(c, "echo", bytes_of("\x91\x01", 2), TIMEOUT_US, &out, &errmsg),
                     ERR_OK);
    stop_threaded(thread, c);
}

static void client_pipelines_requests(void **state)
{
    (void)state;
    pthread_t thread;
    struct rpc_client *c = start_threaded(&thread);
    uint32_t first = rpc_client_queue(c, "echo", (struct bytes){0});
    for (unsigned i = 1; i < 1000; i++) {
        rpc_client_queue(c, "echo", (struct bytes){0});
    }
    assert_int_equal(rpc_client_flush(c, TIMEOUT_US, NULL), ERR_OK);
    for (unsigned i = 0; i < 1000; i++) {
        struct rpc_message m;
        assert_int_equal(rpc_client_receive(c, TIMEOUT_US, &m, NULL), ERR_OK);
        assert_int_equal(m.msgid, first + i);
    }
    stop_threaded(thread, c);
}

static void client_distinguishes_refused_and_lost_connections(void **state)
{
    (void)state;
    pthread_t thread;
    struct rpc_client *c = start_threaded(&thread);
    struct address gone = *rpc_server_address(server);
    loop_stop(loop);
    pthread_join(thread, NULL);
    rpc_server_close(server);
    server = NULL;
    struct rpc_outcome out;
    struct errmsg errmsg = {0};
    enum err e = rpc_client_call(c, "echo", (struct bytes){0}, TIMEOUT_US, &out, &errmsg);
    assert_true(e == ERR_OUTCOME_UNKNOWN || e == ERR_UNREACHABLE);
    rpc_client_close(c);
    assert_int_equal(rpc_client_open(&gone, (struct rpc_client_keys){0}, TIMEOUT_US, &c, &errmsg),
                     ERR_UNREACHABLE);
    assert_non_null(strstr(errmsg.text, "cannot reach 127.0.0.1:"));
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
    const struct CMUnitTest tests[] = {
        TEST(request_receives_reply),
        TEST(error_includes_code_message_and_leader),
        TEST(replies_can_be_deferred_and_reordered),
        TEST(call_outlives_its_connection),
        TEST(watch_sends_notifications_and_reports_disconnect),
        TEST(notification_receives_no_reply),
        TEST(fragmented_requests_are_reassembled),
        TEST(pipelined_requests_are_served_in_order),
        TEST(in_flight_limit_pauses_reading),
        TEST(disconnect_is_detected_while_reading_is_paused),
        TEST(stalled_client_is_paused_then_dropped),
        TEST(slow_client_receives_all_replies),
        TEST(full_output_queue_defers_replies),
        TEST(global_output_limit_blocks_only_stalled_clients),
        TEST(stalled_clients_are_dropped_to_bound_total_output),
        TEST(results_are_omitted_when_output_overflows),
        TEST(unacceptable_request_receives_error),
        TEST(maximum_size_message_is_accepted),
        TEST(garbage_closes_connection_and_is_logged_once),
        TEST(http_client_gets_wrong_port_error),
        TEST(half_closed_client_receives_all_replies),
        TEST(half_closed_client_without_calls_is_closed),
        TEST(replies_are_delivered_despite_later_garbage),
        TEST(clients_beyond_the_limit_are_closed),
        TEST(idle_timeout_exempts_clients_with_pending_calls),
        TEST(stalled_request_times_out),
        TEST(trickled_request_times_out),
        TEST(partial_requests_share_a_budget),
        TEST(busy_client_does_not_starve_others),
        TEST(busy_clients_are_served_in_time_slices),
        TEST(server_replies_after_it_stops_accepting),
        TEST(queued_replies_are_flushed_on_close),
        TEST(client_gets_results_and_errors),
        TEST(client_reports_unknown_outcome_of_unreadable_response),
        TEST(client_call_times_out),
        TEST(client_pipelines_requests),
        TEST(client_distinguishes_refused_and_lost_connections),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
