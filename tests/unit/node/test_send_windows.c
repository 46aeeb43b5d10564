/* Tests that a backlog of commands stays out of the log, and that lease renewals pass it. */
#include <stdlib.h>
#include <sys/mman.h>

#include "rig.h"

#include "base/min.h"
#include "node/node_internal.h"
#include "wire/writer.h"

enum { MEGABYTE = 1000 * 1000, WRITES = 80 };

#define GRANT   "[\"kv\", \"lease_grant\", {\"id\": 7, \"ttl_ms\": 60000}]"
#define RENEWAL "[\"kv\", \"lease_keep\", {\"id\": 7}]"

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

static struct cluster *start_with_lease(void)
{
    struct cluster *c = rig_start(3);
    assert_int_equal(rig_call(c, cluster_leader(c), "propose", GRANT).err, ERR_OK);
    return c;
}

static struct buffer encode_write(size_t size)
{
    static char text[MEGABYTE];
    struct buffer params = {0};
    write_array(&params, 3);
    write_text(&params, "kv");
    write_text(&params, "set");
    write_map(&params, 2);
    write_text_field(&params, "key", "k");
    write_text(&params, "value");
    write_str(&params, bytes_of(text, size));
    return params;
}

static void send_write(struct node *n, const struct user *user, size_t size, struct reply *a)
{
    struct buffer params = encode_write(size);
    *a = (struct reply){0};
    node_call_from(n, bytes_of_string("propose"), buffer_bytes(&params),
                   &(struct node_caller){.user = user, .reply = rig_on_reply, .ctx = a});
    buffer_close(&params);
}

static void call_as(struct node *n, const struct user *user, const char *json, struct reply *a)
{
    struct buffer params = {0};
    assert_int_equal(json_to_msgpack(bytes_of_string(json), &params, NULL), ERR_OK);
    node_call_from(n, bytes_of_string("propose"), buffer_bytes(&params),
                   &(struct node_caller){.user = user, .reply = rig_on_reply, .ctx = a});
    buffer_close(&params);
}

/* The writes use up the capacity for pending commands. */
static void check_renewal_passes_backlog(bool is_on_leader, const struct user *user)
{
    static struct reply writes[2 * WRITES];
    struct reply grant = {0}, renewal = {0};
    struct cluster *c = rig_start(3);
    const uint32_t host = (cluster_leader(c) + !is_on_leader) % 3;
    struct node *n = node_of(c, host);
    call_as(n, user, GRANT, &grant);
    sim_process_after_event(cluster_host(c, host));
    rig_await(c, &grant, SECOND);

    for (int i = 0; i < 2 * WRITES; i++) {
        send_write(n, user, (size_t)MEGABYTE >> (i < WRITES ? 0 : (i - WRITES) % 20), &writes[i]);
    }
    call_as(n, user, RENEWAL, &renewal);
    sim_process_after_event(cluster_host(c, host));
    rig_await(c, &renewal, SECOND);
    assert_string_equal(renewal.message, "");
    assert_non_null(strstr(renewal.result, "\"ttl_ms\":60000"));
    assert_int_equal(writes[1].count, 0);
    assert_int_equal(writes[WRITES - 1].err, ERR_BUSY);
    rig_end(c);
}

static void renewal_passes_a_backlog_of_large_writes(void **ctx)
{
    (void)ctx;
    const struct user user = {.name = bytes_of_string("app"),
                              .permissions = user_anonymous.permissions};
    for (int is_on_leader = 0; is_on_leader < 2; is_on_leader++) {
        check_renewal_passes_backlog(is_on_leader, NULL);
        check_renewal_passes_backlog(is_on_leader, &user);
    }
}

/* Most of the value is in unreadable memory. */
static void rejected_write_is_not_copied(void **ctx)
{
    (void)ctx;
    enum { READABLE_BYTES = 64 << 10 }; /* a multiple of the page size */
    static struct reply writes[WRITES];
    const struct user user = {.name = bytes_of_string("app"),
                              .permissions = user_anonymous.permissions};
    struct cluster *c = rig_start(3);
    struct node *n = node_of(c, cluster_leader(c));
    for (int i = 0; i < WRITES; i++) {
        send_write(n, &user, MEGABYTE, &writes[i]);
    }
    struct buffer params = encode_write(MEGABYTE);
    void *pages = mmap(NULL, params.size, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    assert_int_equal(mprotect(pages, READABLE_BYTES, PROT_READ | PROT_WRITE), 0);
    memcpy(pages, params.data, READABLE_BYTES);
    struct reply last = {0};
    node_call_from(n, bytes_of_string("propose"), bytes_of(pages, params.size),
                   &(struct node_caller){.user = &user, .reply = rig_on_reply, .ctx = &last});
    sim_process_after_event(cluster_host(c, cluster_leader(c)));
    rig_await(c, &last, SECOND);
    assert_int_equal(last.err, ERR_BUSY);
    munmap(pages, params.size);
    buffer_close(&params);
    rig_end(c);
}

static void combined_renewal_of_a_client_counts_once_for_each_lease(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_with_lease();
    struct node *n = node_of(c, cluster_leader(c));
    struct reply flood = {0};
    for (int i = 0; i < 1024; i++) {
        call_as(n, &user_anonymous, "[\"kv\", \"lease_keep\", {\"ids\": [1,2,3,4,5,6,7,8]}]",
                &flood);
    }
    assert_true(n->proposals.windows.waiting_count > 0);
    rig_end(c);
}

static void renewal_of_a_script_passes_those_of_clients(void **ctx)
{
    (void)ctx;
    enum { PENDING = 8000 }; /* more than a window */
    struct cluster_options o = cluster_defaults(7);
    o.pending_max = PENDING;
    struct cluster *c = rig_start_with(&o);
    struct node *n = node_of(c, cluster_leader(c));
    struct reply flood = {0}, own = {0};
    for (int i = 0; i < PENDING; i++) {
        call_as(n, &user_anonymous, RENEWAL, &flood);
    }
    const uint32_t waiting_count = n->proposals.windows.waiting_count;
    assert_true(waiting_count > 0);
    call_as(n, NULL, RENEWAL, &own);
    assert_int_equal(n->proposals.count, PENDING + 1);
    assert_int_equal(n->proposals.windows.waiting_count, waiting_count);
    rig_end(c);
}

/* The later call inherits the command of the call that times out. */
static void renewal_and_write_with_the_same_key_release_their_capacity(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(7);
    struct cluster *c = cluster_new(&o);
    sim_process_boot(cluster_host(c, 0)); /* There is no quorum. */
    assert_true(cluster_run(c, 20 * MS));
    struct reply first, second;
    rig_send(c, 0, "propose",
             "[\"kv\", \"lease_keep\", {}, {\"idempotency_key\": \"k\", \"timeout_ms\": 50}]",
             &first);
    rig_send(c, 0, "propose",
             "[\"kv\", \"set\", {}, {\"idempotency_key\": \"k\", \"timeout_ms\": 500}]", &second);
    rig_await(c, &second, SECOND);
    assert_int_equal(node_of(c, 0)->proposals.bytes, 0);
    rig_end(c);
}

/* ---- the limit on bytes ---------------------------------------------------------------------- */

enum { COMMANDS = 1000, COMMAND_BYTES = 100 * 1000, ROUND_TRIP_US = 10 * MS };

/* Sends a backlog over a link that transmits one command per command_us. Returns the duration, and
 * stores the longest time that a command spent in the log. */
static uint64_t send_backlog(struct send_windows *all, uint64_t start_us, uint64_t command_us,
                             uint64_t *delay_us)
{
    static struct pending commands[COMMANDS];
    int admitted = 0;
    for (int i = 0; i < COMMANDS; i++) {
        commands[i] = (struct pending){.content.size = COMMAND_BYTES};
        admitted += send_window_enter(all, SHARE_EXEMPT, NULL, &commands[i], start_us);
    }
    uint64_t link_us = start_us, now_us = start_us;
    *delay_us = 0;
    for (int i = 0; i < COMMANDS; i++) {
        assert_true(i < admitted);
        link_us = max_u64(link_us, commands[i].slot.admitted_us) + command_us;
        now_us = link_us + ROUND_TRIP_US;
        *delay_us = max_u64(*delay_us, now_us - commands[i].slot.admitted_us);
        send_window_leave(all, &commands[i], now_us);
        const struct pending *next;
        while ((next = send_windows_admit(all, now_us)) != NULL) {
            assert_ptr_equal(next, &commands[admitted++]);
        }
    }
    return now_us - start_us;
}

static void log_stays_short_and_the_link_stays_busy_at_any_speed(void **ctx)
{
    (void)ctx;
    struct send_windows all;
    send_windows_init(&all);
    uint64_t now_us = 0, delay_us;
    for (uint64_t command_us = MS; command_us <= 100 * MS; command_us *= 10) {
        const uint64_t duration_us = send_backlog(&all, now_us, command_us, &delay_us);
        assert_in_range(duration_us, 0, COMMANDS * command_us * 11 / 10);
        assert_in_range(delay_us, 0, 700 * MS);
        now_us += duration_us + SECOND;
    }
}

static void users_take_turns_and_small_commands_do_not_wait(void **ctx)
{
    (void)ctx;
    const struct machine_request request = {.machine = bytes_of_string("kv"),
                                            .name = bytes_of_string("create")};
    const share_id users[] = {10, 10, 10, 11, 12};
    struct pending commands[5];
    struct send_windows all;
    send_windows_init(&all);
    for (int i = 0; i < 5; i++) {
        commands[i] = (struct pending){.content.size = i < 4 ? MEGABYTE : 100};
        assert_int_equal(send_window_enter(&all, users[i], &request, &commands[i], 0), i % 4 == 0);
    }
    send_window_leave(&all, &commands[4], 0);
    const int order[] = {0, 1, 3, 2};
    for (int i = 0; i < 4; i++) {
        const uint64_t now_us = (uint64_t)(i + 1) * 10 * SECOND;
        assert_null(send_windows_admit(&all, now_us));
        send_window_leave(&all, &commands[order[i]], now_us);
        assert_ptr_equal(send_windows_admit(&all, now_us), i < 3 ? &commands[order[i + 1]] : NULL);
    }
}

static void timeouts_do_not_release_a_backlog_into_the_log(void **ctx)
{
    (void)ctx;
    struct reply writes[5];
    struct cluster *c = rig_start(3);
    const uint32_t host = (cluster_leader(c) + 1) % 3;
    const struct sim_net_drop forwarded = {1 << SIM_FRAME_RPC, 1, UINT64_MAX};
    sim_net_drop(cluster_net(c), host, cluster_leader(c), &forwarded);
    for (int i = 0; i < 5; i++) {
        send_write(node_of(c, host), NULL, MEGABYTE, &writes[i]);
        sim_process_after_event(cluster_host(c, host));
        assert_true(cluster_run(c, 100 * MS));
    }
    for (int i = 0; i < 5; i++) {
        rig_await(c, &writes[i], 10 * SECOND);
        assert_int_equal(writes[i].err, i == 0 ? ERR_OUTCOME_UNKNOWN : ERR_TIMEOUT);
    }
    rig_end(c);
}

/* ---- apps ------------------------------------------------------------------------------------ */

enum { BACKLOG = 200 };

#define MACHINE(version)                                                                         \
    "[\"return { name = 'm', version = " version ", query = { spin = function() for _ = 1, 9e5 " \
    "do end end }, apply = { add = type, run = function(_, n) for _ = 1, n do end end } }\"]"

static void call_from_app(struct node *n, const char *app, const char *method, const char *json,
                          struct reply *a)
{
    struct buffer params = {0};
    *a = (struct reply){0};
    assert_int_equal(json_to_msgpack(bytes_of_string(json), &params, NULL), ERR_OK);
    const struct node_caller caller = {
        .app = share_id_of_app(app), .is_script = true, .reply = rig_on_reply, .ctx = a};
    node_call_from(n, bytes_of_string(method), buffer_bytes(&params), &caller);
    buffer_close(&params);
}

/* Returns how many commands of a backlog enter the log at once. All of them must succeed. */
static uint32_t count_admitted(struct cluster *c, const char *method, const char *json)
{
    static struct reply replies[BACKLOG];
    struct node *n = node_of(c, 0);
    for (int i = 0; i < BACKLOG; i++) {
        call_from_app(n, "faulty", method, json, &replies[i]);
    }
    const uint32_t waiting_count = n->proposals.windows.waiting_count;
    struct reply other;
    call_from_app(n, "healthy", "propose", "[\"m\", \"add\"]", &other);
    assert_int_equal(n->proposals.windows.waiting_count, waiting_count);
    sim_process_after_event(cluster_host(c, 0));
    for (int i = 0; i < BACKLOG; i++) {
        rig_await(c, &replies[i], 5 * SECOND);
        assert_int_equal(replies[i].err, ERR_OK);
    }
    return BACKLOG - waiting_count;
}

/* If the first call is fenced, the other sends its own command, so only a copy may join it. */
static void only_a_copy_of_a_command_bypasses_the_window(void **ctx)
{
    (void)ctx;
    static struct reply replies[BACKLOG];
    struct reply first, copy, other;
    const char *write = "[\"kv\", \"set\", {\"key\": \"a\", \"value\": 1}, "
                        "{\"idempotency_key\": \"k\"}]";
    struct cluster *c = rig_start(1);
    struct node *n = node_of(c, 0);
    assert_int_equal(rig_call(c, 0, "load", MACHINE("1")).err, ERR_OK);
    call_from_app(n, "faulty", "propose", write, &first);
    for (int i = 0; i < BACKLOG; i++) {
        call_from_app(n, "faulty", "propose", "[\"m\", \"add\"]", &replies[i]);
    }
    const uint32_t waiting_count = n->proposals.windows.waiting_count;
    call_from_app(n, "faulty", "propose", write, &copy);
    assert_int_equal(n->proposals.windows.waiting_count, waiting_count);
    call_from_app(n, "faulty", "propose", "[\"m\", \"run\", 400000, {\"idempotency_key\": \"k\"}]",
                  &other);
    assert_int_equal(n->proposals.windows.waiting_count, waiting_count + 1);
    sim_process_after_event(cluster_host(c, 0));
    rig_await(c, &other, 5 * SECOND);
    assert_int_equal(copy.err, ERR_OK);
    rig_end(c);
}

static void window_of_an_app_follows_the_cost_of_its_commands(void **ctx)
{
    (void)ctx;
    const char *cheap = "[\"m\", \"run\", 1]", *expensive = "[\"m\", \"run\", 400000]";
    struct cluster *c = rig_start(1);
    assert_int_equal(rig_call(c, 0, "load", MACHINE("1")).err, ERR_OK);
    assert_int_equal(count_admitted(c, "propose", "[\"m\", \"add\"]"), 3);
    assert_int_equal(count_admitted(c, "propose", cheap), 3); /* Each name has its own estimate. */
    assert_in_range(count_admitted(c, "propose", cheap), 32, 64);
    assert_in_range(count_admitted(c, "propose", expensive), 32, 64);
    assert_in_range(count_admitted(c, "propose", cheap), 5, 6);

    assert_int_equal(count_admitted(c, "load", MACHINE("1")), 1);
    assert_in_range(count_admitted(c, "propose", cheap), 32, 64);
    assert_int_equal(rig_call(c, 0, "load", MACHINE("2")).err, ERR_OK);
    assert_int_equal(count_admitted(c, "propose", cheap), 3);

    /* Neither an earlier backlog nor occasional commands open the window for a burst. */
    assert_true(cluster_run(c, SECOND));
    assert_int_equal(count_admitted(c, "propose", cheap), 3);
    for (int i = 0; i < 30; i++) {
        struct reply a;
        call_from_app(node_of(c, 0), "faulty", "propose", cheap, &a);
        sim_process_after_event(cluster_host(c, 0));
        rig_await(c, &a, SECOND);
    }
    assert_in_range(count_admitted(c, "propose", cheap), 4, 5);
    assert_int_equal(
        count_admitted(c, "propose", "[\"kv\", \"set\", {\"key\": \"k\", \"value\": 1}]"), BACKLOG);
    rig_end(c);
}

static void expect_early_reply(void *ctx, const struct node_reply *reply)
{
    assert_int_equal(reply->err, ERR_OK);
    struct reply *backlog = ctx;
    assert_int_equal(backlog[2].count, 0);
    backlog[BACKLOG].count++;
}

static void query_of_an_app_passes_the_backlog_of_another(void **ctx)
{
    (void)ctx;
    static struct reply replies[BACKLOG + 1];
    const char *json = "[\"m\", \"spin\"]";
    struct cluster *c = rig_start(1);
    assert_int_equal(rig_call(c, 0, "load", MACHINE("1")).err, ERR_OK);
    for (int i = 0; i < 10; i++) {
        call_from_app(node_of(c, 0), "faulty", "query", json, &replies[i]);
    }
    struct buffer params = {0};
    assert_int_equal(json_to_msgpack(bytes_of_string(json), &params, NULL), ERR_OK);
    const struct node_caller caller = {
        .app = share_id_of_app("healthy"), .reply = expect_early_reply, .ctx = replies};
    node_call_from(node_of(c, 0), bytes_of_string("query"), buffer_bytes(&params), &caller);
    buffer_close(&params);
    sim_process_after_event(cluster_host(c, 0));
    rig_await(c, &replies[9], SECOND);
    assert_int_equal(replies[BACKLOG].count, 1);
    rig_end(c);
}

/* ---- renewal notices ------------------------------------------------------------------------- */

static bool is_always_congested(void *ctx, uint64_t peer)
{
    (void)ctx, (void)peer;
    return true;
}

static void follower_behind_a_congested_link_learns_only_of_its_renewals(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_with_lease();
    const uint32_t leader = cluster_leader(c), follower = (leader + 1) % 3;
    struct transport_port congested = *node_of(c, leader)->ports.transport;
    congested.is_congested = is_always_congested;
    congested.send_urgent = congested.send;
    node_of(c, leader)->ports.transport = &congested;
    const struct sim_net_drop appends = {1 << RAFT_MESSAGE_APPEND, 1, UINT64_MAX};
    sim_net_drop(cluster_net(c), leader, follower, &appends);

    struct reply write, ended, renewal, combined;
    rig_send(c, follower, "propose", "[\"kv\", \"set\", {\"key\": \"k\", \"value\": 1}]", &write);
    rig_send(c, follower, "propose", "[\"kv\", \"lease_keep\", {\"id\": 8}]", &ended);
    rig_send(c, follower, "propose", RENEWAL, &renewal);
    rig_await(c, &renewal, 100 * MS);
    assert_non_null(strstr(renewal.result, "\"ttl_ms\":60000"));
    rig_send(c, follower, "propose",
             "[\"kv\", \"lease_keep\", {\"ids\": [7, 8], \"ttls_ms\": [60000, 60000]}]", &combined);
    rig_await(c, &combined, 100 * MS);
    assert_non_null(strstr(combined.result, "\"missing\":[2]"));
    assert_int_equal(write.count + ended.count, 0);

    sim_net_drop(cluster_net(c), leader, follower, &(struct sim_net_drop){.types = appends.types});
    rig_await(c, &ended, 2 * SECOND);
    assert_true(cluster_run(c, 100 * MS));
    assert_int_equal(write.err, ERR_OK);
    assert_int_equal(renewal.count, 1);
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(renewal_passes_a_backlog_of_large_writes),
        cmocka_unit_test(rejected_write_is_not_copied),
        cmocka_unit_test(combined_renewal_of_a_client_counts_once_for_each_lease),
        cmocka_unit_test(renewal_of_a_script_passes_those_of_clients),
        cmocka_unit_test(renewal_and_write_with_the_same_key_release_their_capacity),
        cmocka_unit_test(log_stays_short_and_the_link_stays_busy_at_any_speed),
        cmocka_unit_test(users_take_turns_and_small_commands_do_not_wait),
        cmocka_unit_test(timeouts_do_not_release_a_backlog_into_the_log),
        cmocka_unit_test(only_a_copy_of_a_command_bypasses_the_window),
        cmocka_unit_test(window_of_an_app_follows_the_cost_of_its_commands),
        cmocka_unit_test(query_of_an_app_passes_the_backlog_of_another),
        cmocka_unit_test(follower_behind_a_congested_link_learns_only_of_its_renewals),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
