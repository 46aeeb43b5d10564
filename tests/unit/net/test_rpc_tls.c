/* TLS-specific tests for the client port. See test_rpc_server.c for transport-independent
 * behavior. */
#include "check.h"

#include <pthread.h>

#include "net/rpc/client.h"
#include "net/rpc/server.h"
#include "net/tls/tls.h"
#include "wire/writer.h"

static struct tls_key *key;
static struct tls *tls;
static struct tls_hashes trusted, other_keys;
static struct loop *loop;
static struct rpc_server *server;
static struct test_log test_log;

static void on_request(void *ctx, struct rpc_call *call, struct bytes method, struct bytes params)
{
    (void)ctx, (void)method;
    rpc_reply(call, params);
}

static int make_key(void **state)
{
    (void)state;
    char text[TLS_HASH_TEXT_MAX];
    struct buffer pem = {0};
    assert_int_equal(tls_key_generate(&pem, NULL), ERR_OK);
    assert_int_equal(tls_key_open(buffer_bytes(&pem), "", &key, NULL), ERR_OK);
    assert_int_equal(tls_new(key, &tls, NULL), ERR_OK);
    assert_int_equal(tls_hashes_add(&trusted, tls_hash_text(tls_key_hash(key), text), NULL),
                     ERR_OK);
    text[0] = text[0] == '0' ? '1' : '0';
    assert_int_equal(tls_hashes_add(&other_keys, text, NULL), ERR_OK);
    buffer_close(&pem);
    return 0;
}

static int free_key(void **state)
{
    (void)state;
    tls_hashes_close(&trusted);
    tls_hashes_close(&other_keys);
    tls_free(tls);
    tls_key_free(key);
    return 0;
}

static void open_server(struct rpc_server_options options)
{
    struct errmsg errmsg = {""};
    options.listen = loopback(0);
    test_log_init(&test_log);
    loop = loop_new();
    assert_int_equal(rpc_server_open(loop, &options,
                                     &(struct rpc_server_callbacks){.on_request = on_request},
                                     &test_log.log, &server, &errmsg),
                     ERR_OK);
}

static void close_server(void)
{
    rpc_server_close(server);
    loop_free(loop);
}

/* ---- Blocking client with the server on another thread --------------------------------------- */

static void *run_server(void *arg)
{
    loop_run(arg);
    return NULL;
}

/* Sends `size` bytes to the server and checks that they are echoed. */
static enum err call_echo(const struct tls_hashes *keys, size_t size, struct errmsg *errmsg)
{
    pthread_t thread;
    struct rpc_client *c = NULL;
    struct rpc_outcome outcome;
    struct buffer params = {0}, data = {0};
    memset(buffer_reserve(&data, size + 1), 7, size + 1);
    write_array(&params, 1);
    write_bin(&params, bytes_of(data.data, size));
    pthread_create(&thread, NULL, run_server, loop);
    enum err e = rpc_client_open(rpc_server_address(server),
                                 (struct rpc_client_keys){.trusted = keys}, TIMEOUT_US, &c, errmsg);
    if (e == ERR_OK) {
        e = rpc_client_call(c, "echo", buffer_bytes(&params), TIMEOUT_US, &outcome, errmsg);
        assert_true(e != ERR_OK || bytes_equal(outcome.result, buffer_bytes(&params)));
    }
    rpc_client_close(c);
    buffer_close(&params);
    buffer_close(&data);
    loop_stop(loop);
    pthread_join(thread, NULL);
    return e;
}

static void requests_of_all_sizes_are_served(void **state)
{
    (void)state;
    static const size_t sizes[] = {0, 16300, 16384, 32768, 3000000};
    for (unsigned i = 0; i < sizeof sizes / sizeof sizes[0]; i++) {
        struct errmsg errmsg = {""};
        open_server((struct rpc_server_options){.tls = tls});
        assert_int_equal(call_echo(&trusted, sizes[i], &errmsg), ERR_OK);
        assert_string_equal(errmsg.text, "");
        close_server();
    }
}

static void untrusted_server_key_is_rejected(void **state)
{
    (void)state;
    struct errmsg errmsg = {""};
    open_server((struct rpc_server_options){.tls = tls});
    assert_int_equal(call_echo(&other_keys, 1, &errmsg), ERR_UNREACHABLE);
    assert_non_null(strstr(errmsg.text, "untrusted key"));
    assert_int_equal(rpc_server_requests_total(server), 0);
    close_server();
}

static void tls_and_plaintext_mismatch_is_reported(void **state)
{
    (void)state;
    struct errmsg errmsg = {""};
    open_server((struct rpc_server_options){.tls = tls});
    assert_int_equal(call_echo(NULL, 1, &errmsg), ERR_UNREACHABLE);
    assert_non_null(strstr(errmsg.text, "requires TLS"));
    assert_non_null(strstr(test_log.last, "client did not use TLS"));
    close_server();
    open_server((struct rpc_server_options){0});
    assert_int_equal(call_echo(&trusted, 1, &errmsg), ERR_UNREACHABLE);
    assert_non_null(strstr(errmsg.text, "peer does not use TLS"));
    close_server();
}

/* ---- Unauthenticated connections ------------------------------------------------------------- */

/* Opens a connection and sends a partial ClientHello. */
static int send_partial_hello(void)
{
    int fd = connect_raw(rpc_server_address(server)->port);
    run_until(loop, send(fd, "\x16\x03\x01\x02", 4, MSG_NOSIGNAL) > 0);
    return fd;
}

static void stalled_handshakes_do_not_block_clients(void **state)
{
    (void)state;
    enum { MAX = 10, STALLED_CLIENTS = 50 };
    int fds[STALLED_CLIENTS];
    struct errmsg errmsg = {""};
    open_server((struct rpc_server_options){.tls = tls, .connections_max = MAX});
    for (int i = 0; i < STALLED_CLIENTS; i++) {
        fds[i] = send_partial_hello();
    }
    run_until(loop, is_closed(fds[STALLED_CLIENTS - MAX - 1], NULL));
    assert_int_equal(rpc_server_connections(server), MAX);
    assert_int_equal(call_echo(&trusted, 1, &errmsg), ERR_OK);
    for (int i = 0; i < STALLED_CLIENTS; i++) {
        close(fds[i]);
    }
    close_server();
}

static void handshake_times_out(void **state)
{
    (void)state;
    open_server((struct rpc_server_options){.tls = tls, .request_ms = 10});
    int silent = connect_raw(rpc_server_address(server)->port), half = send_partial_hello();
    run_until(loop, is_closed(silent, NULL) && is_closed(half, NULL));
    close(silent);
    close(half);
    close_server();
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(requests_of_all_sizes_are_served),
        cmocka_unit_test(untrusted_server_key_is_rejected),
        cmocka_unit_test(tls_and_plaintext_mismatch_is_reported),
        cmocka_unit_test(stalled_handshakes_do_not_block_clients),
        cmocka_unit_test(handshake_times_out),
    };
    return cmocka_run_group_tests(tests, make_key, free_key);
}
