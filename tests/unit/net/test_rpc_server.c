/* The RPC server over real sockets; clients by hand on the same loop, and the blocking client
 * against a server on a thread of its own. */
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
static struct rpc_call *kept[CALLS_MAX]; /* calls that "keep" leaves open */
static unsigned kept_count, requests, disconnects;
static char last_method[RPC_METHOD_MAX + 1];

/* "echo" answers its parameters, "fail" fails, "big" answers 100 kB, all others stay open. */
static void on_request(void *ctx, struct rpc_call *call, struct bytes method, struct bytes params)
{
    (void)ctx;
    requests++;
    snprintf(last_method, sizeof last_method, "%.*s", (int)method.size, (const char *)method.data);
    if (bytes_equal(method, bytes_of_string("echo"))) {
        rpc_reply(call, params);
    } else if (bytes_equal(method, bytes_of_string("fail"))) {
        rpc_fail(call, ERR_NOT_LEADER, NULL, "127.0.0.1:7127", (struct bytes){0});
    } else if (bytes_equal(method, bytes_of_string("big"))) {
        static uint8_t zeroes[100000];
        struct buffer b = {0};
        write_bin(&b, bytes_of(zeroes, sizeof zeroes));
        rpc_reply(call, buffer_bytes(&b));
        buffer_close(&b);
    } else {
        assert_true(kept_count < CALLS_MAX);
        kept[kept_count++] = call;
    }
}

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

static int begin(void **state)
{
    (void)state;
    kept_count = requests = disconnects = 0;
    loop = loop_new();
    return 0;
}

static int end(void **state)
{
    (void)state;
    rpc_server_close(server);
    server = NULL;
    while (kept_count > 0) { /* answers after the end, to no effect */
        rpc_reply(kept[--kept_count], (struct bytes){0});
    }
    loop_free(loop);
    return 0;
}

/* ---- a client by hand ---- */

struct client {
    int fd;
    struct buffer in;
    struct rpc_scan scan;
    size_t used;
    struct rpc_message last;
};

static struct client open_client(void)
{
    struct client c = {.fd = connect_raw(rpc_server_address(server)->port)};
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

/* The next message, if it is there. */
static bool received(struct client *c)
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

static void a_request_is_replied(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    struct buffer b = {0};
    rpc_write_request(&b, 7, bytes_of_string("echo"), bytes_of("\x92\x01\xa1x", 4));
    send_raw(c.fd, b.data, b.size);
    run_until(loop, received(&c));
    assert_int_equal(c.last.type, RPC_RESPONSE);
    assert_int_equal(c.last.msgid, 7);
    assert_true(rpc_is_nil(c.last.error));
    assert_true(bytes_equal(c.last.result, bytes_of("\x92\x01\xa1x", 4)));
    buffer_close(&b);
    close_client(&c);
    run_until(loop, rpc_server_connections(server) == 0);
}

static void a_failure_names_code_sentence_and_leader(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "fail");
    run_until(loop, received(&c));
    struct rpc_error e;
    assert_int_equal(rpc_error_decode(c.last.error, &e), ERR_OK);
    assert_true(bytes_equal(e.code, bytes_of_string("not_leader")));
    assert_true(bytes_equal(e.message, bytes_of_string("this node is not the leader")));
    assert_true(bytes_equal(e.leader, bytes_of_string("127.0.0.1:7127")));
    close_client(&c);
}

static void calls_are_replied_later_and_in_any_order(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    for (uint32_t i = 0; i < 3; i++) {
        request(&c, i, "keep");
    }
    run_until(loop, kept_count == 3);
    assert_int_equal(rpc_server_in_flight(server), 3);
    assert_false(received(&c));
    static const uint8_t values[] = {10, 11, 12};
    static const unsigned order[] = {2, 0, 1};
    for (unsigned i = 0; i < 3; i++) {
        rpc_reply(kept[order[i]], bytes_of(&values[order[i]], 1));
    }
    kept_count = 0;
    for (unsigned i = 0; i < 3; i++) {
        run_until(loop, received(&c));
        assert_int_equal(c.last.msgid, order[i]);
        assert_int_equal(c.last.result.data[0], values[order[i]]);
    }
    assert_int_equal(rpc_server_in_flight(server), 0);
    close_client(&c);
}

static void a_call_outlives_its_connection(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "keep");
    request(&c, 2, "keep");
    run_until(loop, kept_count == 2);
    const struct linger reset = {.l_onoff = 1}; /* a mere end would leave it half open */
    setsockopt(c.fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
    close_client(&c);
    run_until(loop, !rpc_call_connected(kept[0]));
    assert_int_equal(rpc_server_connections(server), 0);
    rpc_reply(kept[0], (struct bytes){0});
    rpc_fail(kept[1], ERR_TIMEOUT, "late", NULL, (struct bytes){0});
    kept_count = 0;
    assert_int_equal(rpc_server_in_flight(server), 0);
}

static void on_disconnect(void *ctx, struct rpc_call *call)
{
    (void)ctx;
    disconnects++;
    rpc_fail(call, ERR_CANCELED, NULL, NULL, (struct bytes){0});
}

static void a_watch_is_told_news_and_hears_of_its_end(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "watch");
    request(&c, 2, "watch");
    run_until(loop, kept_count == 2);
    assert_non_null(strstr(rpc_call_client(kept[0]), "127.0.0.1:"));
    rpc_call_on_disconnect(kept[0], on_disconnect, NULL);
    rpc_call_on_disconnect(kept[1], on_disconnect, NULL);
    assert_true(rpc_call_notify(kept[0], bytes_of_string("changed"), bytes_of("\x91\x05", 2)));
    run_until(loop, received(&c));
    assert_int_equal(c.last.type, RPC_NOTIFY);
    assert_true(bytes_equal(c.last.method, bytes_of_string("changed")));
    close_client(&c);
    run_until(loop, disconnects == 2);
    kept_count = 0;
    assert_int_equal(rpc_server_in_flight(server), 0);
}

static void a_notification_is_a_call_without_reply(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    struct buffer b = {0};
    rpc_write_notify(&b, bytes_of_string("echo"), (struct bytes){0});
    rpc_write_notify(&b, bytes_of_string("fail"), (struct bytes){0});
    rpc_write_request(&b, 3, bytes_of_string("echo"), (struct bytes){0});
    send_raw(c.fd, b.data, b.size);
    run_until(loop, received(&c));
    assert_int_equal(requests, 3);
    assert_int_equal(c.last.msgid, 3); /* the first that is answered */
    assert_false(received(&c));
    buffer_close(&b);
    close_client(&c);
}

static void requests_arrive_whole_however_they_are_cut(void **state)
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
        run_until(loop, received(&c));
        assert_int_equal(c.last.msgid, i);
    }
    buffer_close(&b);
    close_client(&c);
}

static void a_flood_of_requests_is_replied_in_order(void **state)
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
        while (received(&c)) {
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

/* ---- limits ---- */

static void too_many_open_calls_stop_the_reading_until_some_are_replied(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.in_flight_max = 10});
    struct client c = open_client();
    for (uint32_t i = 0; i < 25; i++) {
        request(&c, i, "keep");
    }
    run_until(loop, kept_count == 10);
    run_for(loop, 10000);
    assert_int_equal(kept_count, 10);
    unsigned replied = 0;
    while (replied < 25) {
        run_until(loop, kept_count > replied);
        assert_true(kept_count - replied <= 10);
        rpc_reply(kept[replied++], (struct bytes){0});
    }
    kept_count = 0;
    assert_int_equal(requests, 25);
    close_client(&c);
}

static void a_client_that_takes_no_replies_is_not_read_and_then_dropped(void **state)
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
    assert_true(requests < 200); /* 20 MB were asked for; it stopped reading on the way */
    run_until(loop, rpc_server_connections(server) == 0);
    close_client(&c);
}

static void a_slow_client_gets_everything(void **state)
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

/* One that reads nothing for now, with calls open. */
static struct client open_deaf_client(uint32_t replies)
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

static void a_call_takes_no_reply_before_the_others_are_read(void **state)
{
    (void)state;
    enum { CALLS = 50 };
    const struct rpc_server_callbacks callbacks = {.on_request = on_request, .on_drain = on_drain};
    open_server_with((struct rpc_server_options){0}, &callbacks);
    drained = 0;
    struct client c = open_deaf_client(CALLS);
    unsigned replied = 0;
    while (replied < CALLS && rpc_call_can_reply(kept[replied])) {
        reply_big(kept[replied++]);
        run_for(loop, 1000);
    }
    /* What the sockets of the system hold, 1 MiB, and one. */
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
        while (replied < CALLS && rpc_call_can_reply(kept[replied])) {
            reply_big(kept[replied++]);
        }
    }
    assert_true(size > 10 * 900000);
    kept_count = 0;
    close_client(&c);
}

static void too_much_for_all_together_stops_only_who_does_not_read(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.output_bytes_total = 3 << 20});
    struct client deaf[8];
    for (int i = 0; i < 8; i++) {
        deaf[i] = open_deaf_client(20);
    }
    /* In turn, each as long as it takes some: together they are given little more than the sum. */
    unsigned given = 0;
    for (unsigned round = 0; round < 20; round++) {
        for (unsigned i = 0; i < 8; i++) {
            struct rpc_call *call = kept[i * 20 + round];
            if (call != NULL && rpc_call_can_reply(call)) {
                reply_big(call);
                kept[i * 20 + round] = NULL;
                given++;
                run_for(loop, 500);
            }
        }
    }
    assert_true(given < 8 * 12);
    unsigned rejected = 0;
    for (unsigned i = 0; i < 8; i++) {
        struct rpc_call *call = kept[i * 20 + 19];
        rejected += call != NULL && !rpc_call_can_reply(call);
    }
    assert_true(rejected >= 4);
    struct client good = open_client();
    for (uint32_t i = 0; i < 30; i++) {
        good.used = 0;
        buffer_clear(&good.in);
        good.scan = (struct rpc_scan){0};
        request(&good, i, "big");
        run_until(loop, received(&good));
        assert_int_equal(good.last.msgid, i);
    }
    close_client(&good);
    unsigned left = 0;
    for (unsigned i = 0; i < kept_count; i++) {
        if (kept[i] != NULL) {
            kept[left++] = kept[i];
        }
    }
    kept_count = left;
    for (int i = 0; i < 8; i++) {
        close_client(&deaf[i]);
    }
    run_until(loop, rpc_server_connections(server) == 0);
}

/* Each has room for one answer, for it holds none yet. */
static void who_reads_nothing_goes_before_all_together_take_too_much(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.output_bytes_total = 3 << 20});
    enum { DEAF = 40 };
    struct client deaf[DEAF];
    uint32_t replied = 0;
    struct buffer reply = {0};
    static uint8_t zeroes[6 << 20];
    write_bin(&reply, bytes_of(zeroes, sizeof zeroes));
    for (unsigned i = 0; i < DEAF; i++) {
        deaf[i] = open_deaf_client(1);
    }
    for (unsigned i = 0; i < DEAF; i++) {
        if (rpc_call_can_reply(kept[i])) {
            rpc_reply(kept[i], buffer_bytes(&reply));
            replied++;
        } else {
            rpc_fail(kept[i], ERR_BUSY, NULL, NULL, (struct bytes){0});
        }
    }
    kept_count = 0;
    buffer_close(&reply);
    assert_int_equal(replied, 2);
    run_until(loop, rpc_server_connections(server) == DEAF - replied);
    struct client good = open_client();
    request(&good, 1, "big");
    run_until(loop, received(&good));
    assert_true(rpc_is_nil(good.last.error));
    close_client(&good);
    for (unsigned i = 0; i < DEAF; i++) {
        close_client(&deaf[i]);
    }
    run_until(loop, rpc_server_connections(server) == 0);
}

static void results_that_could_not_wait_are_left_out_when_far_too_many(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.output_bytes_max = 1 << 16});
    struct client c = open_deaf_client(100);
    for (unsigned i = 0; i < 100; i++) {
        reply_big(kept[i]);
    }
    kept_count = 0;
    unsigned whole = 0, left_out = 0;
    for (unsigned i = 0; i < 100; i++) {
        run_until(loop, received(&c));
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

/* Sends the beginning of a request, whose answer says why it is refused. */
static void expect_rejection(const void *begin, size_t size, const char *code, const char *reason)
{
    struct client c = open_client();
    struct rpc_error e;
    send_raw(c.fd, begin, size);
    run_until(loop, received(&c));
    assert_int_equal(rpc_error_decode(c.last.error, &e), ERR_OK);
    assert_true(bytes_equal(e.code, bytes_of_string(code)));
    assert_non_null(memmem(e.message.data, e.message.size, reason, strlen(reason)));
    send_raw(c.fd, "whatever comes is passed over", 29);
    run_until(loop, is_closed(c.fd, NULL));
    assert_int_equal(requests, 0);
    close_client(&c);
}

static void a_request_that_cannot_be_taken_is_told_errmsg(void **state)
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

static void a_message_as_large_as_allowed_passes(void **state)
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
    run_until(loop, kept_count == 1);
    free(data);
    buffer_close(&params);
    buffer_close(&b);
    close_client(&c);
}

static void garbage_is_closed_and_logged_once(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client good = open_client();
    static const struct {
        const char *data;
        size_t size;
    } garbage[] = {
        {"GET / HTTP/1.1\r\n\r\n", 18}, {"\x16\x03\x01\x02\x00\x01\x00", 7}, {"\xc1", 1},
        {"\x94\x01\x01\xc0\xc0", 5},  /* a response to nothing */
        {"\x94\x00\x01\x05\x90", 5},  /* a method that is a number */
        {"\x94\x00\x01\xa1m\x80", 6}, /* parameters that are a map */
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
    run_until(loop, received(&good));
    close_client(&good);
}

static void who_speaks_http_is_told_of_the_port(void **state)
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

static void who_says_no_more_still_gets_all_replies(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "keep");
    request(&c, 2, "echo");
    shutdown(c.fd, SHUT_WR);
    run_until(loop, received(&c));
    assert_int_equal(c.last.msgid, 2);
    run_until(loop, kept_count == 1);
    run_for(loop, 5000);
    assert_int_equal(rpc_server_connections(server), 1);
    rpc_reply(kept[--kept_count], (struct bytes){0});
    run_until(loop, received(&c));
    assert_int_equal(c.last.msgid, 1);
    run_until(loop, is_closed(c.fd, NULL));
    assert_int_equal(rpc_server_connections(server), 0);
    close_client(&c);
}

static void who_says_no_more_and_asked_nothing_is_closed(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    shutdown(c.fd, SHUT_WR);
    run_until(loop, is_closed(c.fd, NULL));
    assert_int_equal(rpc_server_connections(server), 0);
    close_client(&c);
    c = open_client(); /* half a request is no question */
    send_raw(c.fd, "\x94\x00", 2);
    shutdown(c.fd, SHUT_WR);
    run_until(loop, is_closed(c.fd, NULL));
    close_client(&c);
}

static void garbage_after_good_requests_does_not_take_their_replies_back(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "keep");
    request(&c, 2, "keep");
    run_until(loop, kept_count == 2);
    send_raw(c.fd, "garbage", 7);
    run_until(loop, is_closed(c.fd, NULL));
    assert_false(rpc_call_connected(kept[0]));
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
    run_until(loop, received(&c));
    close_client(&b);
    close_client(&c);
}

static void idle_clients_are_closed_but_not_those_that_wait(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.idle_timeout_ms = 10});
    struct client idle = open_client(), waiting = open_client();
    request(&waiting, 1, "keep");
    run_until(loop, is_closed(idle.fd, NULL));
    assert_int_equal(rpc_server_connections(server), 1);
    rpc_reply(kept[0], (struct bytes){0});
    kept_count = 0;
    run_until(loop, received(&waiting));
    close_client(&idle);
    close_client(&waiting);
}

static void half_a_request_is_not_waited_for_for_ever(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.stall_timeout_ms = 10});
    struct client c = open_client();
    send_raw(c.fd, "\x94\x00\x01", 3);
    run_until(loop, is_closed(c.fd, NULL));
    close_client(&c);
}

static void a_request_that_comes_in_drops_is_not_waited_for_for_ever(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.request_ms = 10});
    struct client c = open_client();
    send_raw(c.fd,
             "\x94\x00\x01\xa4"
             "echo\x91\xc6\x00\x01\x00\x00",
             14);
    while (!is_closed(c.fd, NULL)) { /* it is never silent */
        send(c.fd, "x", 1, MSG_NOSIGNAL);
        run_for(loop, 10000);
    }
    close_client(&c);
}

/* What all have sent of requests that are not whole is bounded; who goes on is served. */
static void half_requests_share_a_budget(void **state)
{
    (void)state;
    enum { CLIENTS = 10, SIZE = 60000, REST = 5536 };
    static uint8_t text[SIZE];
    open_server((struct rpc_server_options){.frame_bytes_max = 70000, .input_bytes_total = 1});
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
    run_until(loop, rpc_server_connections(server) <= 5); /* of four messages, and what is left */
    assert_true(is_closed(c[0].fd, NULL));
    send_raw(c[CLIENTS - 1].fd, text, REST);
    run_until(loop, received(&c[CLIENTS - 1]));
    for (int i = 0; i < CLIENTS; i++) {
        close_client(&c[i]);
    }
}

static void one_busy_client_does_not_keep_the_others_waiting(void **state)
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
    while (!received(&other)) {
        loop_round(loop, 10000);
        rounds++;
    }
    assert_true(rounds <= 3);
    buffer_close(&b);
    close_client(&busy);
    close_client(&other);
}

static void a_crowd_of_busy_clients_is_served_a_slice_at_a_time(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    enum { CLIENTS = 20, REQUESTS = 2000 };
    struct client crowd[CLIENTS];
    struct buffer b = {0};
    for (uint32_t i = 0; i < REQUESTS; i++) {
        rpc_write_request(&b, i, bytes_of_string("echo"), (struct bytes){0});
    }
    for (unsigned i = 0; i < CLIENTS; i++) {
        crowd[i] = open_client();
    }
    for (unsigned i = 0; i < CLIENTS; i++) {
        send_raw(crowd[i].fd, b.data, b.size);
    }
    /* All of them are ready. One round does not take them all: a peer may have something to say. */
    loop_round(loop, 1000000);
    assert_true(requests > 0);
    assert_true(requests < CLIENTS * REQUESTS);
    run_until(loop, requests == CLIENTS * REQUESTS);
    for (unsigned i = 0; i < CLIENTS; i++) {
        close_client(&crowd[i]);
    }
    buffer_close(&b);
}

static void a_server_that_stops_accepting_still_replies(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    uint16_t port = rpc_server_address(server)->port;
    request(&c, 1, "keep");
    run_until(loop, kept_count == 1);
    rpc_server_stop_accepting(server);
    request(&c, 2, "keep");
    int late = connect_raw(port);
    run_until(loop, is_closed(late, NULL));
    close(late);
    assert_int_equal(kept_count, 1);
    rpc_reply(kept[0], (struct bytes){0});
    kept_count = 0;
    run_until(loop, received(&c));
    close_client(&c);
}

static void replies_that_are_ready_leave_before_the_server_closes(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){0});
    struct client c = open_client();
    request(&c, 1, "keep");
    run_until(loop, kept_count == 1);
    rpc_fail(kept[0], ERR_SHUTDOWN, NULL, NULL, (struct bytes){0});
    kept_count = 0;
    rpc_server_close(server);
    server = NULL;
    run_until(loop, received(&c));
    assert_false(rpc_is_nil(c.last.error));
    close_client(&c);
}

/* ---- the blocking client ---- */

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

static void the_client_gets_results_and_errors(void **state)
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

static void the_client_gives_up_in_time(void **state)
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
    /* A late answer to that is not taken for the answer to this. */
    assert_int_equal(rpc_client_call(c, "echo", bytes_of("\x91\x01", 2), TIMEOUT_US, &out, &errmsg),
                     ERR_OK);
    stop_threaded(thread, c);
}

static void the_client_pipelines(void **state)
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

static void the_client_tells_a_rejected_connection_from_a_lost_one(void **state)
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
#define TEST(name) cmocka_unit_test_setup_teardown(name, begin, end)
    const struct CMUnitTest tests[] = {
        TEST(a_request_is_replied),
        TEST(a_failure_names_code_sentence_and_leader),
        TEST(calls_are_replied_later_and_in_any_order),
        TEST(a_call_outlives_its_connection),
        TEST(a_watch_is_told_news_and_hears_of_its_end),
        TEST(a_notification_is_a_call_without_reply),
        TEST(requests_arrive_whole_however_they_are_cut),
        TEST(a_flood_of_requests_is_replied_in_order),
        TEST(too_many_open_calls_stop_the_reading_until_some_are_replied),
        TEST(a_client_that_takes_no_replies_is_not_read_and_then_dropped),
        TEST(a_slow_client_gets_everything),
        TEST(a_call_takes_no_reply_before_the_others_are_read),
        TEST(too_much_for_all_together_stops_only_who_does_not_read),
        TEST(who_reads_nothing_goes_before_all_together_take_too_much),
        TEST(results_that_could_not_wait_are_left_out_when_far_too_many),
        TEST(a_request_that_cannot_be_taken_is_told_errmsg),
        TEST(a_message_as_large_as_allowed_passes),
        TEST(garbage_is_closed_and_logged_once),
        TEST(who_speaks_http_is_told_of_the_port),
        TEST(who_says_no_more_still_gets_all_replies),
        TEST(who_says_no_more_and_asked_nothing_is_closed),
        TEST(garbage_after_good_requests_does_not_take_their_replies_back),
        TEST(clients_beyond_the_limit_are_closed),
        TEST(idle_clients_are_closed_but_not_those_that_wait),
        TEST(half_a_request_is_not_waited_for_for_ever),
        TEST(a_request_that_comes_in_drops_is_not_waited_for_for_ever),
        TEST(half_requests_share_a_budget),
        TEST(one_busy_client_does_not_keep_the_others_waiting),
        TEST(a_crowd_of_busy_clients_is_served_a_slice_at_a_time),
        TEST(a_server_that_stops_accepting_still_replies),
        TEST(replies_that_are_ready_leave_before_the_server_closes),
        TEST(the_client_gets_results_and_errors),
        TEST(the_client_gives_up_in_time),
        TEST(the_client_pipelines),
        TEST(the_client_tells_a_rejected_connection_from_a_lost_one),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
