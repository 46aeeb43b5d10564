/* Tests that invalid input from clients and peers produces a clear error and does not harm the
 * node. */
#include "rig.h"

#include "node/node_internal.h"

static void method_parameters_are_validated(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(1);
    const struct {
        const char *method, *params;
        enum err err;
        const char *expected;
    } cases[] = {
        {"no_such", "[]", ERR_NOT_FOUND, "unknown method"},
        {"propose", "{}", ERR_INVALID, "must be an array"},
        {"propose", "[]", ERR_INVALID, "propose takes"},
        {"propose", "[\"kv\"]", ERR_INVALID, "propose takes"},
        {"propose", "[1,\"set\"]", ERR_INVALID, "propose takes"},
        {"propose", "[\"kv\",{}]", ERR_INVALID, "propose takes"},
        {"propose", "[\"kv\",\"set\",[],7]", ERR_INVALID, "propose takes"},
        {"propose",
         "[\"0123456789012345678901234567890123456789012345678901234567890123x\",\"set\"]",
         ERR_INVALID, "propose takes"},
        {"propose", "[\"kv\",\"set\",[],{\"tiemout_ms\":1}]", ERR_INVALID,
         "valid options: timeout_ms"},
        {"propose", "[\"kv\",\"set\",[],{\"read\":\"local\"}]", ERR_INVALID,
         "batchable, fence, fence_key and idempotency_key"},
        {"propose", "[\"kv\",\"set\",[],{\"fence_key\":\"lock/a\"}]", ERR_INVALID, "fence_key"},
        {"propose", "[\"kv\",\"set\",[],{\"fence\":1,\"fence_key\":\"a\"}]", ERR_INVALID,
         "under lock/"},
        {"propose", "[\"kv\",\"set\",[],{},1]", ERR_INVALID, "propose takes"},
        {"query", "[\"kv\",\"get\",[],{\"fence\":1}]", ERR_INVALID, "index and changed_from"},
        {"members", "[1]", ERR_INVALID, "no parameters"},
        {"propose", "[\"kv\",\"set\",[],{\"timeout_ms\":\"1\"}]", ERR_INVALID, "wrong type"},
        {"propose", "[\"kv\",\"set\",[],{\"timeout_ms\":-1}]", ERR_INVALID, "wrong type"},
        {"propose", "[\"kv\",\"set\",[],{\"forward\":1}]", ERR_INVALID, "wrong type"},
        {"propose", "[\"kv\",\"no_such\",[]]", ERR_NOT_FOUND, ""},
        {"propose", "[\"no_such\",\"set\",[]]", ERR_NOT_FOUND, ""},
        {"query", "[]", ERR_INVALID, "query takes"},
        {"query", "[\"kv\",\"get\",[],{\"read\":\"dirty\"}]", ERR_INVALID, "\"local\""},
        {"query", "[\"kv\",\"no_such\"]", ERR_NOT_FOUND, ""},
        {"load", "[]", ERR_INVALID, "load takes"},
        {"load", "[\"return 1\"]", ERR_INVALID, ""},
        {"load", "[\"syntax error\"]", ERR_INVALID, ""},
        {"read_index", "[\"soon\"]", ERR_INVALID, "takes"},
        {"barrier", "[100,\"local\"]", ERR_INVALID, "takes"},
        {"transfer", "[7]", ERR_INVALID, "transfer takes"},
        {"transfer", "[\"n9\"]", ERR_NOT_FOUND, "unknown member"},
        {"transfer", "[]", ERR_NOT_FOUND, "no such voter"},
    };
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct reply a = rig_call(c, 0, cases[i].method, cases[i].params);
        if (a.err != cases[i].err || strstr(a.message, cases[i].expected) == NULL) {
            print_error("%s %s: %s, %s\n", cases[i].method, cases[i].params, err_name(a.err),
                        a.message);
        }
        assert_int_equal(a.err, cases[i].err);
        assert_non_null(strstr(a.message, cases[i].expected));
        assert_true(a.message[0] != 0);
    }
    rig_end(c);
}

static void malformed_peer_frames_have_no_effect(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c);
    struct node *n = sim_process_node(cluster_host(c, leader));
    raft_id peer = node_id(n) == 1 ? 2 : 1;
    static const uint8_t incarnation[32] = {1};
    const char *texts[] = {
        "[2,\"append\",[1,2,3]]",
        "[2,\"append\",{}]",
        "[2,\"about\",[1,2]]",
        "[2,\"refused\",[\"\",0,\"no_space\"]]",
        "[1,99,null,7]",
        "[1,99,{\"code\":7},null]",
        "[0,1,\"read_index\",{}]",
        "[0,2,\"nonsense\",[]]",
        "[0]",
        "[16]",
        "[17,1,2,3,4,5,6,7,8,9,10]",
        "[2,\"refused\",[]]",
        "[0,3,\"transfer\",[\"n1\",-1]]",
        "7",
    };
    for (size_t i = 0; i < sizeof texts / sizeof texts[0]; i++) {
        struct buffer encoded = {0};
        assert_int_equal(json_to_msgpack(bytes_of_string(texts[i]), &encoded, NULL), ERR_OK);
        for (size_t size = 0; size <= encoded.size; size++) { /* Include every truncation. */
            struct slice frame = slice_copy(bytes_of(encoded.data, size));
            node_receive(n, peer, incarnation, frame);
            slice_close(&frame);
        }
        buffer_close(&encoded);
    }
    assert_true(cluster_run(c, SECOND));
    assert_int_equal(cluster_leader(c), leader);
    assert_int_equal(
        rig_call(c, leader, "propose", "[\"kv\",\"set\",{\"key\":\"a\",\"value\":1}]").err, ERR_OK);
    rig_end(c);
}

static unsigned lines;
static char last_line[512];

static void capture_line(void *sink, const char *line, size_t size_bytes)
{
    (void)sink;
    lines++;
    snprintf(last_line, sizeof last_line, "%.*s", (int)size_bytes, line);
}

static int64_t zero_clock(void *clock)
{
    (void)clock;
    return 0;
}

static void receive_bytes(struct node *n, raft_id from, const char *bytes, size_t size)
{
    static const uint8_t incarnation[32] = {1};
    struct slice frame = slice_copy(bytes_of(bytes, size));
    node_receive(n, from, incarnation, frame);
    slice_close(&frame);
}

static void malformed_frame_warnings_are_rate_limited(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c);
    struct node *n = sim_process_node(cluster_host(c, leader));
    raft_id peer = node_id(n) == 1 ? 2 : 1;
    const struct log log = {.format = LOG_LOGFMT,
                            .level = LOG_LEVEL_WARN,
                            .wall_ms = zero_clock,
                            .write = capture_line};
    n->ports.log = &log;
    lines = 0;
    for (int i = 0; i < 1000; i++) {
        receive_bytes(n, peer, "\x93\x10", 2); /* Truncated Raft message. */
        receive_bytes(n, peer, "\x93\x00", 2); /* Truncated RPC request. */
        receive_bytes(n, peer, "\xc1", 1);     /* Unknown frame type. */
    }
    assert_int_equal(lines, 1);
    assert_non_null(strstr(last_line, members_name(n, peer)));
    assert_true(cluster_run(c, 11 * SECOND));
    receive_bytes(n, peer, "\xc1", 1); /* The warning is repeated periodically. */
    assert_int_equal(lines, 2);
    assert_non_null(strstr(last_line, "suppressed=2999"));
    rig_end(c);
}

/* Accepting a huge term could leave no higher term for future elections. */
static void implausible_term_is_rejected(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c);
    struct node *n = sim_process_node(cluster_host(c, leader));
    raft_term term = raft_current_term(n->raft);
    raft_id peer = node_id(n) == 1 ? 2 : 1;
    static const uint8_t incarnation[32] = {1};
    /* Format: [type, from, to, term, cluster time, ...]. The cases are granted votes and an append
     * with a lease. */
    static const char *const texts[] = {
        "[19,1,1,4611686018427387903,0,true,false]",
        "[19,1,1,1099511640000,0,true,false]",
        "[19,1,1,1,9000000000000000000,true,false]",
        "[16,1,1,1,0,0,0,0,4000000000000,1,1,[]]", /* a lease of 46 days */
    };
    for (size_t i = 0; i < sizeof texts / sizeof *texts; i++) {
        struct buffer frame = {0};
        assert_int_equal(json_to_msgpack(bytes_of_string(texts[i]), &frame, NULL), ERR_OK);
        struct slice slice = slice_copy(buffer_bytes(&frame));
        assert_false(node_receive(n, peer, incarnation, slice));
        slice_close(&slice);
        buffer_close(&frame);
    }
    assert_true(cluster_run(c, SECOND));
    assert_int_equal(cluster_leader(c), leader);
    assert_int_equal(raft_current_term(n->raft), term);
    rig_end(c);
}

static void guessed_token_causes_no_log_write(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    struct node *n = sim_process_node(cluster_host(c, cluster_leader(c)));
    raft_index last = node_last_pos(n).index;
    for (uint32_t host = 0; host < 3; host++) {
        struct reply a = rig_call(c, host, "members_join", "[\"a guess\",7,\"10.0.0.9:7118\"]");
        assert_rejected(a, ERR_DENIED);
        assert_non_null(strstr(a.message, "moonkeeper invite"));
    }
    assert_int_equal(node_last_pos(n).index, last);
    rig_end(c);
}

static void pending_calls_are_limited(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    uint32_t leader = cluster_leader(c);
    for (uint32_t i = 0; i < 3; i++) {
        cluster_isolate(c, i);
    }
    enum { PENDING_MAX = 65536, EXCESS = 3 };
    static struct reply a[PENDING_MAX + EXCESS];
    /* Calls that share a key count individually. */
    for (int i = 0; i < PENDING_MAX + EXCESS; i++) {
        rig_send(c, leader, "propose",
                 "[\"kv\",\"set\",{\"key\":\"a\",\"value\":1},{\"idempotency_key\":1,\"timeout_"
                 "ms\":100}]",
                 &a[i]);
    }
    assert_true(cluster_run(c, 50 * MS));
    for (int i = 0; i < EXCESS; i++) {
        assert_int_equal(a[PENDING_MAX + i].count, 1);
        assert_int_equal(a[PENDING_MAX + i].err, ERR_BUSY);
    }
    assert_true(cluster_run(c, SECOND));
    for (int i = 0; i < PENDING_MAX; i++) {
        assert_int_equal(a[i].count, 1);
    }
    rig_end(c);
}

/* A membership with duplicate IDs cannot be decoded. */
static void bootstrap_rejects_duplicate_member_ids(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(1);
    o.bootstrap = true;
    struct cluster *c = cluster_new(&o);
    sim_process_boot(cluster_host(c, 0));
    assert_true(cluster_run(c, SECOND));
    struct node *n = sim_process_node(cluster_host(c, 0));
    struct node_peer peer = {.id = 77, .bootstrap_hash = n->bootstrap.bootstrap_hash};
    struct buffer none = {0};
    for (uint32_t i = 1; i < 3; i++) {
        peer.name = n->bootstrap.initial.at[i].name;
        assert_false(node_on_new_peer(n, &peer, &none));
    }
    /* Bootstrap still waits for this member. */
    assert_non_null(strstr(node_wait_reason(n), peer.name));
    peer.id = 78;
    assert_false(node_on_new_peer(n, &peer, &none));
    assert_null(node_wait_reason(n));
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(method_parameters_are_validated),
        cmocka_unit_test(malformed_peer_frames_have_no_effect),
        cmocka_unit_test(malformed_frame_warnings_are_rate_limited),
        cmocka_unit_test(implausible_term_is_rejected),
        cmocka_unit_test(guessed_token_causes_no_log_write),
        cmocka_unit_test(pending_calls_are_limited),
        cmocka_unit_test(bootstrap_rejects_duplicate_member_ids),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
