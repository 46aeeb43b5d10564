/* Tests the HTTP server with raw socket clients. */
#include "check.h"

#include <signal.h>
#include <sys/eventfd.h>

#include <event2/event.h>

#include "net/http/server.h"
#include "wire/reader.h"
#include "wire/rpc.h"

static struct loop *loop;
static struct http_server *server;
static struct http_call *pending_call;
static unsigned disconnects;
static char seen[512];

static void on_request(void *ctx, struct http_call *call, const struct http_request *r)
{
    (void)ctx;
    char lag[8] = "none";
    http_query(r, "lag", lag, sizeof lag);
    const char *agent = http_header(call, "user-agent");
    snprintf(seen, sizeof seen, "%d %s ?%s lag=%s agent=%s body=%.*s", (int)r->method, r->path,
             r->query, lag, agent == NULL ? "" : agent, (int)r->body.size,
             (const char *)r->body.data);
    if (strcmp(r->path, "/later") == 0) {
        pending_call = call;
    } else if (strcmp(r->path, "/fail") == 0) {
        http_fail(call, 503, ERR_NOT_LEADER, "no \"leader\"\n");
    } else {
        http_set_header(call, "X-Node", "n1");
        http_reply(call, 200, "text/plain", bytes_of_string("fine"));
    }
}

static int set_up(void **state)
{
    (void)state;
    pending_call = NULL;
    disconnects = 0;
    loop = loop_new();
    const struct http_server_options options = {.listen = loopback(0), .body_bytes_max = 10000};
    const struct http_server_callbacks callbacks = {.on_request = on_request};
    assert_int_equal(http_server_open(loop, &options, &callbacks, NULL, &server, NULL), ERR_OK);
    return 0;
}

static int tear_down(void **state)
{
    (void)state;
    http_server_close(server);
    loop_free(loop);
    return 0;
}

/* Sends a request and waits until the expected text arrives or the connection closes. */
static void exchange(const char *request, const char *expected, struct buffer *in)
{
    int fd = connect_raw(http_server_address(server)->port);
    size_t size = strlen(request);
    run_until(loop, send(fd, request, size, MSG_NOSIGNAL) == (ssize_t)size);
    run_until(loop, is_closed(fd, in) || strstr(buffer_text(in), expected) != NULL);
    if (strstr(buffer_text(in), expected) == NULL) {
        fail_msg("expected \"%s\" in: %s", expected, buffer_text(in));
    }
    close(fd);
}

static void request_receives_response(void **state)
{
    (void)state;
    struct buffer in = {0};
    exchange("GET /a%20b/c?lag=5&x=1 HTTP/1.1\r\nHost: x\r\nUser-Agent: me\r\n\r\n", "fine", &in);
    assert_string_equal(seen, "0 /a b/c ?lag=5&x=1 lag=5 agent=me body=");
    assert_non_null(strstr(buffer_text(&in), "HTTP/1.1 200 OK\r\n"));
    assert_non_null(strstr(buffer_text(&in), "X-Node: n1\r\n"));
    assert_non_null(strstr(buffer_text(&in), "Content-Length: 4\r\n"));
    buffer_close(&in);
}

static void request_body_is_delivered(void **state)
{
    (void)state;
    struct buffer in = {0};
    exchange("PUT /kv/x HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello", "fine", &in);
    assert_string_equal(seen, "3 /kv/x ? lag=none agent= body=hello");
    buffer_close(&in);
}

static void head_response_has_no_body(void **state)
{
    (void)state;
    struct buffer in = {0};
    exchange("HEAD / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n", "Content-Length: 4", &in);
    assert_null(strstr(buffer_text(&in), "fine"));
    buffer_close(&in);
}

static void status_without_body_ends_after_the_headers(void **state)
{
    (void)state;
    static const char requests[] = "GET /later HTTP/1.1\r\nHost: x\r\n\r\n"
                                   "GET / HTTP/1.1\r\nHost: x\r\n\r\n";
    static const int statuses[] = {103, 204, 304};
    for (size_t i = 0; i < sizeof statuses / sizeof *statuses; i++) {
        pending_call = NULL;
        int fd = connect_raw(http_server_address(server)->port);
        run_until(loop, send(fd, requests, sizeof requests - 1, MSG_NOSIGNAL) > 0);
        run_until(loop, pending_call != NULL);
        http_reply(pending_call, statuses[i], "text/plain", bytes_of_string("forged"));
        struct buffer in = {0};
        run_until(loop, !is_closed(fd, &in) && strstr(buffer_text(&in), "fine") != NULL);
        const char *end = strstr(buffer_text(&in), "\r\n\r\n");
        assert_ptr_equal(end, strstr(buffer_text(&in), "\r\n\r\nHTTP/1.1 200 OK"));
        assert_true(strstr(buffer_text(&in), "Content-Length") > end);
        close(fd);
        buffer_close(&in);
    }
}

static void error_response_is_json(void **state)
{
    (void)state;
    struct buffer in = {0};
    exchange("GET /fail HTTP/1.1\r\nHost: x\r\n\r\n",
             "{\"error\":{\"code\":\"not_leader\",\"message\":\"no \\\"leader\\\"\\n\"}}", &in);
    assert_non_null(strstr(buffer_text(&in), "HTTP/1.1 503"));
    buffer_close(&in);
}

static void response_can_be_deferred(void **state)
{
    (void)state;
    int fd = connect_raw(http_server_address(server)->port);
    static const char request[] = "GET /later HTTP/1.1\r\nHost: x\r\n\r\n";
    run_until(loop, send(fd, request, sizeof request - 1, MSG_NOSIGNAL) > 0);
    run_until(loop, pending_call != NULL);
    http_reply(pending_call, 200, "text/plain", bytes_of_string("at last"));
    struct buffer in = {0};
    run_until(loop, !is_closed(fd, &in) && strstr(buffer_text(&in), "at last") != NULL);
    /* The connection serves the next request. */
    run_until(loop, send(fd, "GET / HTTP/1.1\r\nHost:\r\n\r\n", 25, MSG_NOSIGNAL) > 0);
    run_until(loop, !is_closed(fd, &in) && strstr(buffer_text(&in), "fine") != NULL);
    close(fd);
    run_for(loop, 5000);
    buffer_close(&in);
}

static void call_outlives_its_connection_and_the_server(void **state)
{
    (void)state;
    static const char request[] = "GET /later HTTP/1.1\r\nHost: x\r\n\r\n";
    int fd = connect_raw(http_server_address(server)->port);
    run_until(loop, send(fd, request, sizeof request - 1, MSG_NOSIGNAL) > 0);
    run_until(loop, pending_call != NULL);
    close(fd);
    run_for(loop, 5000);
    http_reply(pending_call, 200, "text/plain", bytes_of_string("to nobody"));

    pending_call = NULL;
    fd = connect_raw(http_server_address(server)->port);
    run_until(loop, send(fd, request, sizeof request - 1, MSG_NOSIGNAL) > 0);
    run_until(loop, pending_call != NULL);
    http_server_close(server);
    server = NULL;
    assert_null(http_header(pending_call, "Host"));
    http_set_header(pending_call, "X", "y");
    http_fail(pending_call, 500, ERR_SHUTDOWN, NULL);
    close(fd);
}

static void on_disconnect(void *ctx, struct http_call *call)
{
    (void)ctx, (void)call;
    disconnects++;
}

static void stream_sends_chunks_and_reports_disconnect(void **state)
{
    (void)state;
    static const char request[] = "GET /later HTTP/1.1\r\nHost: x\r\n\r\n";
    int fd = connect_raw(http_server_address(server)->port);
    run_until(loop, send(fd, request, sizeof request - 1, MSG_NOSIGNAL) > 0);
    run_until(loop, pending_call != NULL);
    http_stream(pending_call, 200, "text/event-stream", on_disconnect, NULL);
    struct buffer in = {0};
    assert_true(http_stream_write(pending_call, bytes_of_string("data: 1\n\n")));
    run_until(loop, !is_closed(fd, &in) && strstr(buffer_text(&in), "data: 1") != NULL);
    assert_true(http_stream_write(pending_call, bytes_of_string("data: 2\n\n")));
    run_until(loop, !is_closed(fd, &in) && strstr(buffer_text(&in), "data: 2") != NULL);
    assert_non_null(strstr(buffer_text(&in), "text/event-stream"));
    close(fd);
    run_until(loop, disconnects == 1);
    assert_false(http_stream_write(pending_call, bytes_of_string("data: 3\n\n")));
    http_stream_end(pending_call);
    buffer_close(&in);
}

static void unread_stream_applies_backpressure(void **state)
{
    (void)state;
    static const char request[] = "GET /later HTTP/1.1\r\nHost: x\r\n\r\n";
    int fd = connect_raw(http_server_address(server)->port);
    run_until(loop, send(fd, request, sizeof request - 1, MSG_NOSIGNAL) > 0);
    run_until(loop, pending_call != NULL);
    http_stream(pending_call, 200, "text/event-stream", NULL, NULL);
    static const uint8_t chunk[100000];
    bool taken = true;
    for (int i = 0; i < 1000 && taken; i++) {
        taken = http_stream_write(pending_call, bytes_of(chunk, sizeof chunk));
        loop_round(loop, 0);
    }
    assert_false(taken);
    http_stream_end(pending_call);
    close(fd);
    run_for(loop, 5000);
}

static void oversized_or_malformed_request_is_rejected(void **state)
{
    (void)state;
    struct buffer in = {0};
    exchange("PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 10001\r\n\r\n", " 413 ", &in);
    buffer_clear(&in);
    exchange("GET /a%00b HTTP/1.1\r\nHost: x\r\n\r\n", " 400 ", &in);
    buffer_clear(&in);
    exchange("BREW /tea HTTP/1.1\r\nHost: x\r\n\r\n", " 501 ", &in);
    buffer_clear(&in);
    struct buffer large = {0};
    buffer_add_format(&large, "GET / HTTP/1.1\r\nX: ");
    for (int i = 0; i < 20000; i++) {
        buffer_add_u8(&large, 'x');
    }
    buffer_add_format(&large, "\r\n\r\n");
    exchange(buffer_text(&large), " 400 ", &in);
    buffer_close(&large);
    buffer_close(&in);
    assert_null(pending_call);
}

/* Asserts the status codes of all responses until the connection closes. The server receives the
 * first `pause` bytes before the rest are sent. */
static void expect_statuses(const char *requests, size_t pause, const char *expected)
{
    struct buffer in = {0}, statuses = {0};
    int fd = connect_raw(http_server_address(server)->port);
    size_t size = strlen(requests);
    run_until(loop, send(fd, requests, pause, MSG_NOSIGNAL) == (ssize_t)pause);
    for (int i = 0; i < 10 && pause > 0; i++) {
        loop_round(loop, 200);
    }
    send_raw(fd, requests + pause, size - pause);
    run_until(loop, is_closed(fd, &in));
    for (const char *at = buffer_text(&in); (at = strstr(at, "HTTP/1.1 ")) != NULL; at += 9) {
        buffer_add_format(&statuses, "%.3s ", at + 9);
    }
    if (strcmp(buffer_text(&statuses), expected) != 0) {
        fail_msg("%sfor: %s", buffer_text(&statuses), requests);
    }
    buffer_close(&in);
    buffer_close(&statuses);
    close(fd);
}

#define GET "GET / HTTP/1.1\r\nHost: a\r\n"
#define PUT "PUT / HTTP/1.1\r\nHost: a\r\n"

static void ambiguous_request_is_rejected_and_connection_closed(void **state)
{
    (void)state;
    static const char get[] = GET;
    static const struct {
        const char *valid, *invalid; /* Valid prefix and invalid remainder. */
    } cases[] = {
        {PUT "Content-Length: 1\r\n", "Content-Length: 45\r\n\r\nx"},
        {PUT, "Transfer-Encoding : chunked\r\n\r\n"},
        {PUT "Transfer-Encoding: chunked\r\nContent-Length: 3\r\n", "\r\n"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n", "1;a=b\r\nx\r\n0\r\n\r\n"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n1\r\nx", "y\r\n0\r\n\r\n"},
        {PUT "Transfer-Encoding: chunked\r\n\r\n0\r\n", "Host: b\r\n\r\n"},
        {"DELETE / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n", "\r\n"},
        {GET, " X: folded\r\n\r\n"},
        {GET, "X: a\nY: b\r\n\r\n"},
        {"GET / HTTP/1.1\r\n", "\r\n"},
        {"", "\r\n\r\n"},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        struct buffer text = {0};
        buffer_add_format(&text, "%s%s%s\r\n", cases[i].valid, cases[i].invalid, get);
        expect_statuses(buffer_text(&text), 0, "400 ");
        expect_statuses(buffer_text(&text), strlen(cases[i].valid), "400 ");
        buffer_clear(&text); /* Earlier pipelined requests are served first. */
        buffer_add_format(&text, "%s\r\n%sContent-Length: 2\r\n\r\nab%s%s%s\r\n", get, PUT,
                          cases[i].valid, cases[i].invalid, get);
        expect_statuses(buffer_text(&text), 0, "200 200 400 ");
        buffer_close(&text);
    }
}

static void get_body_is_not_parsed_as_request(void **state)
{
    (void)state;
    static const char requests[] =
        GET "Content-Length: 18\r\n\r\nGET / HTTP/1.1\r\n\r\n" GET
            "Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n" PUT
            "Content-Length: 2\r\n\r\nab" GET "Connection: close\r\n\r\n";
    for (size_t pause = 0; pause < sizeof requests - 1; pause++) {
        expect_statuses(requests, pause, "200 200 200 200 ");
    }
}

/* Sends the request line by line. Data that arrives after the rejection must not cause the client
 * to lose the response. */
static void client_rejected_mid_request_receives_response(void **state)
{
    (void)state;
    static const char *const lines[] = {
        GET, "Content-Length: 1\r\n", "Content-Length: 2\r\n", "\r\n", "x", GET, "\r\n"};
    struct buffer in = {0};
    int fd = connect_raw(http_server_address(server)->port);
    for (size_t i = 0; i < sizeof lines / sizeof *lines; i++) {
        run_until(loop, send(fd, lines[i], strlen(lines[i]), MSG_NOSIGNAL) > 0);
        run_for(loop, 2000);
    }
    run_until(loop, is_closed(fd, &in));
    assert_non_null(strstr(buffer_text(&in), " 400 "));
    close(fd);
    buffer_close(&in);
}

static void server_survives_garbage(void **state)
{
    (void)state;
    static const struct {
        const char *data;
        size_t size;
    } garbage[] = {
        {"\x94\x00\x01\xa1m\x90\r\n\r\n", 10}, {"\x16\x03\x01\x02\r\n", 6}, {"\0\0\0\n", 4}};
    for (unsigned i = 0; i < sizeof garbage / sizeof garbage[0]; i++) {
        int fd = connect_raw(http_server_address(server)->port);
        run_until(loop, send(fd, garbage[i].data, garbage[i].size, MSG_NOSIGNAL) > 0);
        run_for(loop, 5000);
        close(fd);
    }
    struct buffer in = {0};
    exchange("GET / HTTP/1.1\r\nHost: x\r\n\r\n", "fine", &in);
    buffer_close(&in);
}

static void msgpack_client_gets_wrong_port_error(void **state)
{
    (void)state;
    struct buffer in = {0};
    int fd = connect_raw(http_server_address(server)->port);
    static const char request[] = "\x94\x00\x01\xa6status\x90"; /* No line terminator. */
    run_until(loop, send(fd, request, sizeof request - 1, MSG_NOSIGNAL) > 0);
    run_until(loop, is_closed(fd, &in));
    struct rpc_message m;
    struct rpc_scan scan = {0};
    size_t size;
    assert_int_equal(rpc_scan(&scan, buffer_bytes(&in), in.size, READER_DEPTH_MAX, &size), ERR_OK);
    assert_int_equal(rpc_decode(bytes_of(in.data, size), &m), ERR_OK);
    assert_true(bytes_equal(m.method, bytes_of_string("wrong_port")));
    assert_non_null(memmem(m.params.data, m.params.size, "this is the HTTP port", 21));
    close(fd);
    buffer_close(&in);
}

/* Returns the number that the next descriptor will get. */
static int lowest_free_fd(void)
{
    int next = dup(STDERR_FILENO);
    close(next);
    return next;
}

static void connection_burst_does_not_starve_loop(void **state)
{
    (void)state;
    enum { CLIENTS = 100, PER_ROUND = 32 };
    int fds[CLIENTS];
    for (int i = 0; i < CLIENTS; i++) {
        fds[i] = connect_raw(http_server_address(server)->port);
    }
    int before = lowest_free_fd();
    loop_round(loop, 20000);
    assert_in_range(lowest_free_fd() - before, 1, PER_ROUND);
    run_until(loop, lowest_free_fd() - before == CLIENTS);
    for (int i = 0; i < CLIENTS; i++) {
        close(fds[i]);
    }
}

static void on_spurious_event(evutil_socket_t fd, short what, void *ctx)
{
    (void)ctx;
    fail_msg("descriptor %d got the events %#x of another socket", fd, (unsigned)what);
}

/* The socket of a rejected request stays open under another number while it lingers. */
static void lingering_socket_sends_no_events_to_its_old_descriptor(void **state)
{
    (void)state;
    static const char request[] = "?\r\n\r\n";
    int client = connect_raw(http_server_address(server)->port), accepted = lowest_free_fd();
    char byte;
    run_until(loop, send(client, request, sizeof request - 1, MSG_NOSIGNAL) > 0);
    run_until(loop, recv(client, &byte, 1, MSG_PEEK) == 1 && lowest_free_fd() == accepted);
    int idle = eventfd(0, EFD_CLOEXEC);
    assert_int_equal(idle, accepted);
    struct event *event = event_new(loop_base(loop), idle, EV_READ, on_spurious_event, NULL);
    event_add(event, NULL);
    int before = lowest_free_fd();
    shutdown(client, SHUT_WR);
    run_until(loop, lowest_free_fd() < before);
    close(client);
    event_free(event);
    close(idle);
}

static void unfinished_handshake_times_out_without_an_authenticator(void **state)
{
    (void)state;
    struct buffer pem = {0};
    struct tls_key *key;
    struct http_server *secure;
    struct http_server_options options = {.listen = loopback(0), .request_ms = 1};
    const struct http_server_callbacks callbacks = {.on_request = on_request};
    assert_int_equal(tls_key_generate(&pem, NULL), ERR_OK);
    assert_int_equal(tls_key_open(buffer_bytes(&pem), "", &key, NULL), ERR_OK);
    const struct tls_server_options site = {.key = key};
    assert_int_equal(tls_server_new(&site, &options.tls, NULL), ERR_OK);
    assert_int_equal(http_server_open(loop, &options, &callbacks, NULL, &secure, NULL), ERR_OK);
    int fd = connect_raw(http_server_address(secure)->port);
    run_until(loop, is_closed(fd, NULL));
    close(fd);
    http_server_close(secure);
    tls_server_free(options.tls);
    tls_key_free(key);
    buffer_close(&pem);
}

int main(void)
{
    signal(SIGPIPE, SIG_IGN); /* The node also ignores SIGPIPE. */
#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
    const struct CMUnitTest tests[] = {
        TEST(request_receives_response),
        TEST(request_body_is_delivered),
        TEST(head_response_has_no_body),
        TEST(status_without_body_ends_after_the_headers),
        TEST(error_response_is_json),
        TEST(response_can_be_deferred),
        TEST(call_outlives_its_connection_and_the_server),
        TEST(stream_sends_chunks_and_reports_disconnect),
        TEST(unread_stream_applies_backpressure),
        TEST(oversized_or_malformed_request_is_rejected),
        TEST(msgpack_client_gets_wrong_port_error),
        TEST(ambiguous_request_is_rejected_and_connection_closed),
        TEST(get_body_is_not_parsed_as_request),
        TEST(client_rejected_mid_request_receives_response),
        TEST(server_survives_garbage),
        TEST(connection_burst_does_not_starve_loop),
        TEST(lingering_socket_sends_no_events_to_its_old_descriptor),
        TEST(unfinished_handshake_times_out_without_an_authenticator),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
