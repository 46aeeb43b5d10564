/* Tests for the asynchronous RPC client over TCP and Unix sockets, and for dial address
 * overrides. */
#include "check.h"

#include <sys/stat.h>

#include "net/peer/dial_map.h"
#include "net/rpc/channel.h"
#include "net/rpc/server.h"

static struct loop *loop;
static struct rpc_server *server;
static struct rpc_channel *channel;
static struct rpc_call *pending_call; /* Call left pending by the "keep" method. */
static unsigned replies, notifies, breaks;
static struct rpc_reply last; /* Last reply; its pointers are not valid. */
static char last_message[256];
static bool close_in_reply;

/* Test methods: "echo" returns its parameters, "fail" returns an error, "notify" also sends a
 * notification, and "keep" leaves the call pending. */
static void on_request(void *ctx, struct rpc_call *call, struct bytes method, struct bytes params)
{
    (void)ctx;
    if (bytes_equal(method, bytes_of_string("fail"))) {
        rpc_fail(call, ERR_NOT_LEADER, "ask n2", "127.0.0.1:7127", (struct bytes){0});
    } else if (bytes_equal(method, bytes_of_string("keep"))) {
        pending_call = call;
    } else {
        if (bytes_equal(method, bytes_of_string("notify"))) {
            rpc_call_notify(call, bytes_of_string("event"), params);
        }
        rpc_reply(call, params);
    }
}

static void on_notify(void *ctx, struct bytes method, struct bytes params)
{
    (void)ctx, (void)params;
    assert_true(bytes_equal(method, bytes_of_string("event")));
    notifies++;
}

static void on_broken(void *ctx)
{
    (void)ctx;
    breaks++;
}

static void on_reply(void *ctx, const struct rpc_reply *reply)
{
    (void)ctx;
    replies++;
    last = *reply;
    snprintf(last_message, sizeof last_message, "%s", reply->message != NULL ? reply->message : "");
    if (close_in_reply) {
        rpc_channel_close(channel);
        channel = NULL;
    }
}

static void open_at(const struct address *listen)
{
    const struct rpc_server_options options = {.listen = *listen};
    const struct rpc_server_callbacks callbacks = {.on_request = on_request};
    struct errmsg errmsg = {""};
    enum err e = rpc_server_open(loop, &options, &callbacks, NULL, &server, &errmsg);
    assert_string_equal(errmsg.text, "");
    assert_int_equal(e, ERR_OK);
    const struct rpc_channel_callbacks heard = {.on_notify = on_notify, .on_broken = on_broken};
    channel = rpc_channel_open(loop, rpc_server_address(server), &heard);
}

static void open_tcp(void)
{
    struct address here = loopback(0);
    open_at(&here);
}

static void send_request(const char *method, uint64_t timeout_us)
{
    rpc_channel_call(channel, method, bytes_of("\x91\x07", 2), timeout_us, on_reply, NULL);
}

static int set_up(void **state)
{
    (void)state;
    loop = loop_new();
    replies = notifies = breaks = 0;
    pending_call = NULL;
    close_in_reply = false;
    return 0;
}

static int tear_down(void **state)
{
    (void)state;
    rpc_channel_close(channel);
    channel = NULL;
    if (pending_call != NULL) {
        rpc_reply(pending_call, (struct bytes){0});
    }
    rpc_server_close(server);
    server = NULL;
    loop_free(loop);
    return 0;
}

static void replies_and_notifications_are_delivered(void **state)
{
    (void)state;
    open_tcp();
    send_request("echo", 0);
    assert_int_equal(replies, 0); /* The callback is never synchronous. */
    run_until(loop, replies == 1);
    assert_int_equal(last.err, ERR_OK);
    assert_int_equal(last.result.size, 2);
    send_request("notify", 0);
    run_until(loop, replies == 2 && notifies == 1);
}

static void errors_include_code_and_message(void **state)
{
    (void)state;
    open_tcp();
    send_request("fail", 0);
    run_until(loop, replies == 1);
    assert_int_equal(last.err, ERR_NOT_LEADER);
    assert_string_equal(last_message, "ask n2");
    assert_non_null(last.leader);
}

static void timeout_does_not_affect_other_calls(void **state)
{
    (void)state;
    open_tcp();
    send_request("keep", 10000);
    run_until(loop, replies == 1 && pending_call != NULL);
    assert_int_equal(last.err, ERR_TIMEOUT);
    rpc_reply(pending_call, (struct bytes){0}); /* The late reply is ignored. */
    pending_call = NULL;
    send_request("echo", 0);
    run_until(loop, replies == 2);
    assert_int_equal(last.err, ERR_OK);
}

static void disconnect_fails_pending_calls(void **state)
{
    (void)state;
    open_tcp();
    send_request("keep", 0);
    run_until(loop, pending_call != NULL);
    rpc_server_close(server);
    server = NULL;
    run_until(loop, breaks == 1);
    assert_int_equal(replies, 1);
    assert_int_equal(last.err, ERR_UNREACHABLE);
    send_request("echo", 0);
    run_until(loop, replies == 2);
    assert_int_equal(last.err, ERR_UNREACHABLE);
    assert_int_equal(breaks, 1);
}

static void connect_failure_is_reported_once(void **state)
{
    (void)state;
    open_tcp();
    rpc_channel_close(channel);
    struct address nowhere = loopback(1);
    const struct rpc_channel_callbacks heard = {.on_broken = on_broken};
    channel = rpc_channel_open(loop, &nowhere, &heard);
    send_request("echo", 0);
    run_until(loop, breaks == 1);
    assert_int_equal(last.err, ERR_UNREACHABLE);
}

static void channel_can_be_closed_in_reply_callback(void **state)
{
    (void)state;
    open_tcp();
    close_in_reply = true;
    send_request("echo", 0);
    send_request("keep", 0);
    run_until(loop, replies == 2);
    assert_int_equal(last.err, ERR_UNREACHABLE);
}

static void unix_socket_is_private_and_replaces_stale_file(void **state)
{
    (void)state;
    char directory[] = "/tmp/moonkeeper-XXXXXX", path[64];
    assert_non_null(mkdtemp(directory));
    snprintf(path, sizeof path, "%s/socket", directory);
    FILE *left = fopen(path, "w"); /* Stale file from a killed process. */
    assert_non_null(left);
    fclose(left);
    struct address local;
    assert_int_equal(address_from_path(path, &local, NULL), ERR_OK);
    open_at(&local);
    struct stat st;
    assert_int_equal(stat(path, &st), 0);
    assert_true(S_ISSOCK(st.st_mode));
    assert_int_equal(st.st_mode & 0777, 0600);
    send_request("echo", 0);
    run_until(loop, replies == 1);
    assert_int_equal(last.err, ERR_OK);
    unlink(path);
    rmdir(directory);
}

static void oversized_socket_path_is_reported(void **state)
{
    (void)state;
    char path[200];
    memset(path, 'x', sizeof path);
    path[0] = '/';
    path[sizeof path - 1] = 0;
    struct address local;
    struct errmsg errmsg = {""};
    assert_int_equal(address_from_path(path, &local, &errmsg), ERR_INVALID);
    assert_non_null(strstr(errmsg.text, "too long"));
}

static void dial_overrides_are_selected_by_name(void **state)
{
    (void)state;
    struct dial_map map;
    struct errmsg errmsg = {""};
    assert_int_equal(dial_map_parse("n2=127.0.0.1:7200,n3=[::1]:7201", &map, &errmsg), ERR_OK);
    assert_string_equal(dial_map_address(&map, "n2", "a:1"), "127.0.0.1:7200");
    assert_string_equal(dial_map_address(&map, "n3", "a:1"), "[::1]:7201");
    assert_string_equal(dial_map_address(&map, "n4", "a:1"), "a:1");
    assert_string_equal(dial_map_address(NULL, "n2", "a:1"), "a:1");
    static const char *const bad[] = {"n2", "=127.0.0.1:1", "n2=127.0.0.1", "n2=a:1,n3"};
    for (size_t i = 0; i < sizeof bad / sizeof bad[0]; i++) {
        assert_int_equal(dial_map_parse(bad[i], &map, &errmsg), ERR_INVALID);
    }
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
    const struct CMUnitTest tests[] = {
        TEST(replies_and_notifications_are_delivered),
        TEST(errors_include_code_and_message),
        TEST(timeout_does_not_affect_other_calls),
        TEST(disconnect_fails_pending_calls),
        TEST(connect_failure_is_reported_once),
        TEST(channel_can_be_closed_in_reply_callback),
        TEST(unix_socket_is_private_and_replaces_stale_file),
        cmocka_unit_test(oversized_socket_path_is_reported),
        cmocka_unit_test(dial_overrides_are_selected_by_name),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
