/* Tests the HTTP client against the built-in server and against raw canned responses. */
#include "check.h"

#include <dlfcn.h>
#include <netdb.h>
#include <pthread.h>
#include <sched.h>

#include "net/http/calls.h"
#include "net/http/client.h"
#include "net/http/server.h"
#include "wire/http_reply.h"

static struct loop *loop;
static struct http_server *server;
static struct http_client *client;
static struct http_call *pending_call, *held[64];
static unsigned held_count;
static struct buffer seen; /* "POST /path body=..." */

static struct outcome {
    bool done;
    enum err err;
    char message[512];
    int status;
    struct buffer body, fields;
} outcome;

static void on_request(void *ctx, struct http_call *call, const struct http_request *r)
{
    (void)ctx;
    buffer_clear(&seen);
    buffer_add_format(&seen, "%d %s ?%s host=%s agent=%s color=%s body=%.*s", (int)r->method,
                      r->path, r->query, http_header(call, "host"), http_header(call, "user-agent"),
                      http_header(call, "color"), (int)r->body.size, (const char *)r->body.data);
    if (strcmp(r->path, "/later") == 0) {
        pending_call = call;
    } else if (strcmp(r->path, "/hold") == 0) {
        held[held_count++] = call;
    } else if (strcmp(r->path, "/break") == 0) {
        http_abort(call);
    } else {
        http_set_header(call, "X-Node", "n1");
        http_reply(call, 404, "text/plain", bytes_of_string("not here"));
    }
}

static void on_done(void *ctx, enum err err, const char *message, struct bytes reply)
{
    struct outcome *o = ctx;
    assert_false(o->done);
    o->done = true;
    o->err = err;
    snprintf(o->message, sizeof o->message, "%s", message != NULL ? message : "");
    if (err == ERR_OK) {
        struct http_reply a;
        struct reader r;
        assert_int_equal(read_http_reply(reply, &a), ERR_OK);
        o->status = a.status;
        buffer_add_bytes(&o->body, a.body);
        for (uint32_t i = 2 * http_reply_fields(&a, &r); i > 0; i--) {
            buffer_add_bytes(&o->fields, read_str_or_bin(&r, 1000));
            buffer_add_u8(&o->fields, ';');
        }
    }
}

static int set_up(void **state)
{
    (void)state;
    pending_call = NULL;
    loop = loop_new();
    const struct http_server_options options = {.listen = loopback(0)};
    const struct http_server_callbacks callbacks = {.on_request = on_request};
    assert_int_equal(http_server_open(loop, &options, &callbacks, NULL, &server, NULL), ERR_OK);
    client = http_client_new(
        &(struct http_client_options){.loop = loop, .agent = "us/1", .proxies = {.no_proxy = "*"}});
    return 0;
}

static void reset_outcome(void)
{
    buffer_close(&outcome.body);
    buffer_close(&outcome.fields);
    outcome = (struct outcome){0};
}

static int tear_down(void **state)
{
    (void)state;
    http_client_free(client);
    while (held_count > 0) {
        http_abort(held[--held_count]);
    }
    http_server_close(server);
    loop_free(loop);
    buffer_close(&seen);
    reset_outcome();
    return 0;
}

static uint64_t owner;

static struct http_exchange *send_request(const char *method, const char *text, const char *body,
                                          uint64_t timeout_us)
{
    struct url url;
    assert_int_equal(url_parse(text, &url, NULL), ERR_OK);
    const struct http_field fields[] = {{"Color", "blue"}, {"Connection", "keep-alive"}};
    reset_outcome();
    return http_client_send(client,
                            &(struct http_spec){.owner = owner,
                                                .method = method,
                                                .url = &url,
                                                .fields = fields,
                                                .fields_count = 2,
                                                .body = bytes_of_string(body),
                                                .timeout_us = timeout_us,
                                                .reply_bytes_max = 1000},
                            on_done, &outcome);
}

static const char *format_url(const char *host, uint16_t port, const char *target)
{
    static char text[200];
    snprintf(text, sizeof text, "http://%s:%u%s", host, port, target);
    return text;
}

static const char *server_url(const char *target)
{
    return format_url("127.0.0.1", http_server_address(server)->port, target);
}

static void request_and_response_arrive_intact(void **state)
{
    (void)state;
    char expected[200];
    send_request("POST", server_url("/a%20b?c=d"), "hello", TIMEOUT_US);
    assert_false(outcome.done); /* The callback is never synchronous. */
    run_until(loop, outcome.done);
    assert_int_equal(outcome.err, ERR_OK);
    assert_int_equal(outcome.status, 404);
    assert_string_equal(buffer_text(&outcome.body), "not here");
    assert_non_null(strstr(buffer_text(&outcome.fields), "X-Node;n1;"));
    snprintf(expected, sizeof expected,
             "2 /a b ?c=d host=127.0.0.1:%u agent=us/1 color=blue body=hello",
             http_server_address(server)->port);
    assert_string_equal(buffer_text(&seen), expected);
}

static void host_names_are_resolved(void **state)
{
    (void)state;
    send_request("GET", format_url("localhost", http_server_address(server)->port, "/"), "",
                 TIMEOUT_US);
    run_until(loop, outcome.done);
    assert_int_equal(outcome.err, ERR_OK);
    send_request("GET", "http://no-such-host.invalid/", "", TIMEOUT_US);
    run_until(loop, outcome.done);
    assert_int_equal(outcome.err, ERR_UNREACHABLE);
    assert_non_null(strstr(outcome.message, "no-such-host.invalid"));
}

static void head_response_has_no_body(void **state)
{
    (void)state;
    send_request("HEAD", server_url("/"), "", TIMEOUT_US);
    run_until(loop, outcome.done);
    assert_int_equal(outcome.status, 404);
    assert_int_equal(outcome.body.size, 0);
}

static void refused_connection_reports_unreachable(void **state)
{
    (void)state;
    struct address free_port;
    int fd;
    assert_int_equal(address_reserve(&free_port, &fd, NULL), ERR_OK);
    send_request("GET", format_url("127.0.0.1", free_port.port, "/"), "", TIMEOUT_US);
    run_until(loop, outcome.done);
    assert_int_equal(outcome.err, ERR_UNREACHABLE);
    assert_non_null(strstr(outcome.message, "cannot connect to 127.0.0.1:"));
    close(fd);
}

static void broken_connection_reports_unreachable(void **state)
{
    (void)state;
    send_request("GET", server_url("/break"), "", TIMEOUT_US);
    run_until(loop, outcome.done);
    assert_int_equal(outcome.err, ERR_UNREACHABLE);
    assert_non_null(strstr(outcome.message, "was lost"));
}

static void unanswered_request_times_out(void **state)
{
    (void)state;
    enum { REQUEST_TIMEOUT_US = 1000000 }; /* The request must reach the server within this time. */
    uint64_t began_us = now_us();
    send_request("GET", server_url("/later"), "", REQUEST_TIMEOUT_US);
    run_until(loop, outcome.done);
    assert_int_equal(outcome.err, ERR_TIMEOUT);
    assert_true(now_us() - began_us >= REQUEST_TIMEOUT_US);
    assert_non_null(pending_call);
    http_reply(pending_call, 200, "text/plain", bytes_of_string("too late"));
    run_for(loop, 5000);
}

static void canceled_request_closes_its_connection(void **state)
{
    (void)state;
    struct http_exchange *x = send_request("GET", server_url("/later"), "", TIMEOUT_US);
    run_until(loop, pending_call != NULL);
    assert_true(http_is_open(pending_call));
    http_client_cancel(x);
    run_until(loop, !http_is_open(pending_call));
    http_reply(pending_call, 200, "text/plain", bytes_of_string("too late"));
    run_for(loop, 5000);
    assert_false(outcome.done);
}

static pthread_mutex_t lookup_gate = PTHREAD_MUTEX_INITIALIZER;
static _Atomic unsigned slow_lookups;

/* Replaces the C library's function. Resolves fast.test to loopback, and slow.test likewise as soon as
 * the test does not hold the gate. */
__attribute__((visibility("default"))) int getaddrinfo(const char *name, const char *service,
                                                       const struct addrinfo *req,
                                                       struct addrinfo **pai)
{
    if (name != NULL && strcmp(name, "slow.test") == 0) {
        /* Since 8.20, libcurl makes one call for each address family. */
        slow_lookups += req->ai_family != AF_INET6;
        pthread_mutex_lock(&lookup_gate);
        pthread_mutex_unlock(&lookup_gate);
    }
    if (name != NULL && strstr(name, ".test") != NULL) {
        name = "127.0.0.1";
    }
    __typeof__(&getaddrinfo) resolve = dlsym(RTLD_NEXT, "getaddrinfo");
    return resolve(name, service, req, pai);
}

static void request_canceled_during_its_lookup_neither_blocks_nor_connects(void **state)
{
    (void)state;
    uint16_t port = http_server_address(server)->port;
    pthread_mutex_lock(&lookup_gate);
    struct http_exchange *x =
        send_request("GET", format_url("slow.test", port, "/later"), "", TIMEOUT_US);
    run_until(loop, slow_lookups > 0);
    http_client_cancel(x);
    send_request("GET", server_url("/"), "", TIMEOUT_US);
    run_until(loop, outcome.done);

    pthread_mutex_unlock(&lookup_gate);
    send_request("GET", format_url("slow.test", port, "/"), "", TIMEOUT_US);
    run_until(loop, outcome.done);
    assert_int_equal(outcome.status, 404);
    assert_null(pending_call);
}

static enum err get_root(void)
{
    uint16_t port = http_server_address(server)->port;
    send_request("GET", format_url("fast.test", port, "/"), "", TIMEOUT_US);
    run_until(loop, outcome.done);
    return outcome.err;
}

static void abandoned_lookups_are_limited_for_each_owner(void **state)
{
    (void)state;
    enum { LIMIT = 64 };
    slow_lookups = 0;
    pthread_mutex_lock(&lookup_gate);
    for (unsigned i = 1; i <= LIMIT; i++) {
        struct http_exchange *x = send_request("GET", "http://slow.test:1/", "", TIMEOUT_US);
        run_until(loop, slow_lookups == i);
        http_client_cancel(x);
    }
    assert_int_equal(get_root(), ERR_BUSY);
    owner++;
    assert_int_equal(get_root(), ERR_OK);
    owner--;
    pthread_mutex_unlock(&lookup_gate);
    while (get_root() == ERR_BUSY) {
    }
}

/* ---- Canned responses ------------------------------------------------------------------------ */

static void reply_raw(const char *reply, bool close_after)
{
    int listener, fd = -1;
    struct address at;
    struct address any = loopback(0);
    assert_int_equal(address_listen(&any, &listener, &at, NULL), ERR_OK);
    send_request("GET", format_url("127.0.0.1", at.port, "/"), "", 300000);
    run_until(loop, (fd = accept(listener, NULL, NULL)) >= 0);
    send_raw(fd, reply, strlen(reply));
    if (close_after) {
        shutdown(fd, SHUT_WR); /* With the request unread, close() would reset the connection. */
    }
    run_until(loop, outcome.done);
    close(fd);
    close(listener);
}

static void chunked_response_is_reassembled(void **state)
{
    (void)state;
    reply_raw(
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n2\r\n !\r\n0\r\n\r\n",
        false);
    assert_int_equal(outcome.err, ERR_OK);
    assert_string_equal(buffer_text(&outcome.body), "hello !");
}

static void response_can_be_delimited_by_close(void **state)
{
    (void)state;
    reply_raw("HTTP/1.1 200 OK\r\n\r\nall of it", true);
    assert_int_equal(outcome.err, ERR_OK);
    assert_string_equal(buffer_text(&outcome.body), "all of it");
}

static void truncated_response_is_an_error(void **state)
{
    (void)state;
    reply_raw("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf", true);
    assert_int_equal(outcome.err, ERR_UNREACHABLE);
}

static void oversized_response_is_rejected(void **state)
{
    (void)state;
    reply_raw("HTTP/1.1 200 OK\r\nContent-Length: 1001\r\n\r\n", false);
    assert_int_equal(outcome.err, ERR_TOO_LARGE);
    assert_non_null(strstr(outcome.message, "1000 bytes"));
}

static void non_http_response_is_reported(void **state)
{
    (void)state;
    reply_raw("220 mail.example ESMTP\r\n\r\n", false);
    assert_int_equal(outcome.err, ERR_IO);
    assert_non_null(strstr(outcome.message, "not HTTP"));
}

static void redirect_is_not_followed(void **state)
{
    (void)state;
    reply_raw("HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: 0\r\n\r\n",
              false);
    assert_int_equal(outcome.err, ERR_OK);
    assert_int_equal(outcome.status, 302);
}

static void interim_responses_are_skipped(void **state)
{
    (void)state;
    reply_raw("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
              "HTTP/1.1 200 OK\r\nEmpty:\r\nContent-Length: 2\r\n\r\nok",
              false);
    assert_int_equal(outcome.status, 200);
    assert_string_equal(buffer_text(&outcome.fields), "Empty;;Content-Length;2;");
}

static void headers_are_unfolded_and_trailers_are_ignored(void **state)
{
    (void)state;
    reply_raw("HTTP/1.1 200 OK\r\nA:  b:c\r\n d \r\nTransfer-Encoding: chunked\r\n\r\n"
              "0\r\nLate: e\r\n\r\n",
              false);
    assert_string_equal(buffer_text(&outcome.fields), "A;b:c d;Transfer-Encoding;chunked;");
}

static void chunk_extensions_are_ignored(void **state)
{
    (void)state;
    reply_raw("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;a=b\r\nok\r\n0\r\n\r\n",
              false);
    assert_string_equal(buffer_text(&outcome.body), "ok");
}

static void body_limit_applies_without_content_length(void **state)
{
    (void)state;
    char response[1100];
    snprintf(response, sizeof response, "HTTP/1.1 200 OK\r\n\r\n%01001d", 0);
    reply_raw(response, false);
    assert_int_equal(outcome.err, ERR_TOO_LARGE);
}

/* ---- Proxies ---- */

/* Sends a request that reaches the test server unless it is routed through the proxy. */
static void get_with_proxy(struct http_proxy_settings proxies, const char *url)
{
    http_client_free(client);
    client =
        http_client_new(&(struct http_client_options){.loop = loop,
                                                      .agent = "us/1",
                                                      .proxies = proxies,
                                                      .connect_to = http_server_address(server)});
    send_request("GET", url, "", TIMEOUT_US);
    run_until(loop, outcome.done);
}

static void invalid_proxy_is_reported_without_its_password(void **state)
{
    (void)state;
    static const char *const proxies[] = {"gopher://me:secret@127.0.0.1:1",
                                          "me:secret@127.0.0.1:port"};
    for (size_t i = 0; i < sizeof proxies / sizeof *proxies; i++) {
        get_with_proxy((struct http_proxy_settings){.http = proxies[i], .no_proxy = ""},
                       "http://a/");
        assert_non_null(strstr(outcome.message, "check http_proxy"));
        assert_null(strstr(outcome.message, "secret"));
    }
}

static void no_proxy_matches_domains_networks_and_ports(void **state)
{
    (void)state;
    static const struct {
        const char *no_proxy, *url;
        bool direct;
    } cases[] = {
        {"*", "http://a.example/", true},
        {"example", "http://a.example/", true},
        {".example", "http://a.example/", true},
        {".example", "http://example/", true},
        {"ample", "http://a.example/", false},
        {"b, A.Example", "http://a.example/", true},
        {"a.example:80", "http://a.example/", true},
        {"a.example:81", "http://a.example/", false},
        {"a.example:81", "http://a.example:81/", true},
        {"127.0.0.1", "http://127.0.0.1:9/", true},
        {"0.0.1", "http://127.0.0.1:9/", false},
        {"127.0.0.0/8", "http://127.1.2.3/", true},
        {"10.0.0.0/9", "http://10.128.0.1/", false},
        {"10.0.0.0/33", "http://10.0.0.0/", false},
        {"::1", "http://[::1]/", true},
        {"[::1]:80", "http://[::1]/", true},
        {"[::1]:81", "http://[::1]/", false},
        {"fd00::/8", "http://[fd12::1]/", true},
        {"", "http://a/", false},
        {" , ", "http://a/", false},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        get_with_proxy(
            (struct http_proxy_settings){.http = "127.0.0.1:1", .no_proxy = cases[i].no_proxy},
            cases[i].url);
        if ((outcome.err == ERR_OK) != cases[i].direct) {
            fail_msg("no_proxy=%s %s", cases[i].no_proxy, cases[i].url);
        }
    }
}

/* ---- HTTP port interface --------------------------------------------------------------------- */

static _Atomic unsigned replies;

static void on_call_replied(void *ctx, uint64_t call, enum err err, const char *message,
                            struct slice result)
{
    (void)ctx, (void)message;
    assert_true(call == 1 || call == 3);
    assert_int_equal(err, ERR_OK);
    assert_true(result.size > 0);
    slice_close(&result);
    replies++;
}

static void port_completes_uncanceled_calls_and_stops(void **state)
{
    (void)state;
    struct http_calls *calls = http_calls_new(&(struct http_calls_options){
        .agent = "us/1", .proxies = {.no_proxy = "*"}, .reply = on_call_replied});
    const struct http_port *port = http_calls_port(calls);
    struct url url;
    struct http_spec spec = {
        .method = "GET", .url = &url, .timeout_us = TIMEOUT_US, .reply_bytes_max = 1000};
    replies = 0;
    assert_int_equal(url_parse(server_url("/later"), &url, NULL), ERR_OK);
    port->request(port->ctx, 2, &spec);
    run_until(loop, pending_call != NULL);
    assert_int_equal(url_parse(server_url("/now"), &url, NULL), ERR_OK);
    port->request(port->ctx, 1, &spec);
    port->cancel(port->ctx, 2);
    port->cancel(port->ctx, 99);
    run_until(loop, !http_is_open(pending_call));
    port->request(port->ctx, 3, &spec);
    run_until(loop, replies == 2);
    http_reply(pending_call, 200, "text/plain", bytes_of_string("too late"));
    pending_call = NULL;
    assert_int_equal(url_parse(server_url("/later"), &url, NULL), ERR_OK);
    port->request(port->ctx, 4, &spec);
    run_until(loop, pending_call != NULL);
    http_calls_free(calls);
    http_abort(pending_call);
    run_for(loop, 5000);
    assert_int_equal(replies, 2);
}

static _Atomic bool is_spec_overwritten;

/* Keeps the HTTP thread from reading the next request. */
static void on_reply_wait(void *ctx, uint64_t call, enum err err, const char *message,
                          struct slice result)
{
    (void)ctx, (void)call, (void)err, (void)message;
    slice_close(&result);
    replies++;
    while (!is_spec_overwritten) {
        sched_yield();
    }
}

static void port_copies_the_request(void **state)
{
    (void)state;
    struct http_calls *calls = http_calls_new(&(struct http_calls_options){
        .agent = "us/1", .proxies = {.no_proxy = "*"}, .reply = on_reply_wait});
    const struct http_port *port = http_calls_port(calls);
    struct url url;
    assert_int_equal(url_parse(server_url("/now"), &url, NULL), ERR_OK);
    char text[] = "PUT";
    const struct http_spec spec = {.method = text,
                                   .url = &url,
                                   .fields = &(struct http_field){"Color", text},
                                   .fields_count = 1,
                                   .body = bytes_of_string(text),
                                   .timeout_us = TIMEOUT_US,
                                   .reply_bytes_max = 1000};
    replies = 0;
    port->request(port->ctx, 1, &spec);
    run_until(loop, replies == 1);
    char first[200];
    snprintf(first, sizeof first, "%s", buffer_text(&seen));
    buffer_clear(&seen);
    port->request(port->ctx, 2, &spec);
    strcpy(text, "GET");
    url = (struct url){0};
    is_spec_overwritten = true;
    run_until(loop, replies == 2);
    http_calls_free(calls);
    assert_string_equal(buffer_text(&seen), first);
}

static _Atomic unsigned rejected;

static void on_rejected(void *ctx, uint64_t call, enum err err, const char *message,
                        struct slice result)
{
    (void)ctx, (void)call, (void)message;
    assert_int_equal(err, ERR_BUSY);
    slice_close(&result);
    rejected++;
}

/* The total budget is 512 MiB, and each response can use up to 16 MiB. */
static void request_memory_is_bounded(void **state)
{
    (void)state;
    struct http_calls *calls = http_calls_new(&(struct http_calls_options){
        .agent = "us/1", .proxies = {.no_proxy = "*"}, .reply = on_rejected});
    const struct http_port *port = http_calls_port(calls);
    struct url url;
    assert_int_equal(url_parse(server_url("/hold"), &url, NULL), ERR_OK);
    const struct http_spec spec = {.method = "GET",
                                   .url = &url,
                                   .timeout_us = TIMEOUT_US,
                                   .reply_bytes_max = HTTP_BODY_BYTES_MAX};
    rejected = 0;
    for (uint64_t call = 1; call <= 34; call++) {
        port->request(port->ctx, call, &spec);
    }
    run_until(loop, rejected == 2);
    port->cancel(port->ctx, 1);
    port->request(port->ctx, 35, &spec);
    port->request(port->ctx, 36, &spec);
    run_until(loop, rejected == 3);
    http_calls_free(calls);
}

/* A node stops this thread before its scripts, which must not see a spurious failure. */
static void request_after_a_stop_gets_no_reply(void **state)
{
    (void)state;
    struct http_calls *calls = http_calls_new(&(struct http_calls_options){
        .agent = "us/1", .proxies = {.no_proxy = "*"}, .reply = on_rejected});
    const struct http_port *port = http_calls_port(calls);
    struct url url;
    assert_int_equal(url_parse(server_url("/now"), &url, NULL), ERR_OK);
    rejected = 0;
    http_calls_stop(calls);
    port->request(port->ctx, 1, &(struct http_spec){.method = "GET", .url = &url});
    assert_int_equal(rejected, 0);
    http_calls_free(calls);
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
    const struct CMUnitTest tests[] = {
        TEST(request_and_response_arrive_intact),
        TEST(host_names_are_resolved),
        TEST(head_response_has_no_body),
        TEST(refused_connection_reports_unreachable),
        TEST(broken_connection_reports_unreachable),
        TEST(unanswered_request_times_out),
        TEST(canceled_request_closes_its_connection),
        TEST(request_canceled_during_its_lookup_neither_blocks_nor_connects),
        TEST(abandoned_lookups_are_limited_for_each_owner),
        TEST(headers_are_unfolded_and_trailers_are_ignored),
        TEST(chunked_response_is_reassembled),
        TEST(response_can_be_delimited_by_close),
        TEST(truncated_response_is_an_error),
        TEST(oversized_response_is_rejected),
        TEST(non_http_response_is_reported),
        TEST(redirect_is_not_followed),
        TEST(interim_responses_are_skipped),
        TEST(chunk_extensions_are_ignored),
        TEST(body_limit_applies_without_content_length),
        TEST(invalid_proxy_is_reported_without_its_password),
        TEST(no_proxy_matches_domains_networks_and_ports),
        TEST(port_copies_the_request),
        TEST(request_memory_is_bounded),
        TEST(request_after_a_stop_gets_no_reply),
        TEST(port_completes_uncanceled_calls_and_stops),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
