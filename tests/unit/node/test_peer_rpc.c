/* Tests that requests between nodes go to the leader once and are never forwarded again. See
 * test_late_replies.c for replies that cross a restart. */
#include "rig.h"

#include "node/node_internal.h"
#include "wire/writer.h"

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

/* Starts three nodes and stops their health reports, which would count as RPC frames. */
static struct cluster *start(void)
{
    struct cluster *c = rig_start(3);
    for (uint32_t host = 0; host < 3; host++) {
        node_of(c, host)->health.sample_us = UINT64_MAX;
    }
    return c;
}

/* Returns the number of RPC frames sent from one node to another. */
static uint64_t rpc_frames_sent(struct cluster *c, uint32_t from, uint32_t to)
{
    return sim_net_sent(cluster_net(c), from, to, SIM_FRAME_RPC).frames;
}

static void receive(struct node *n, raft_id from, const char *text)
{
    static const uint8_t incarnation[32] = {1};
    struct buffer encoded = {0};
    assert_int_equal(json_to_msgpack(bytes_of_string(text), &encoded, NULL), ERR_OK);
    struct slice frame = slice_copy(buffer_bytes(&encoded));
    node_receive(n, from, incarnation, frame);
    slice_close(&frame);
    buffer_close(&encoded);
}

/* Otherwise two nodes that each consider the other the leader would forward the request forever. */
static void leader_requests_travel_one_hop(void **ctx)
{
    (void)ctx;
    struct cluster *c = start();
    uint32_t leader = cluster_leader(c), receiver = (leader + 1) % 3, requester = (leader + 2) % 3;
    static const char *const requests[] = {
        "[0,1,\"read_index\",[1000,\"linearizable\"]]",
        "[0,2,\"transfer\",[\"n1\",1000]]",
        "[0,3,\"members_add\",[\"n9\",\"127.0.0.1:1\",1000]]",
        "[0,4,\"members_promote\",[\"n1\",1000]]",
        "[0,5,\"members_remove\",[\"n1\",1000]]",
    };
    struct node *n = node_of(c, receiver);
    for (size_t i = 0; i < sizeof requests / sizeof requests[0]; i++) {
        uint64_t onward = rpc_frames_sent(c, receiver, leader),
                 back = rpc_frames_sent(c, receiver, requester);
        receive(n, node_id(node_of(c, requester)), requests[i]);
        sim_process_after_event(cluster_host(c, receiver));
        assert_true(cluster_run(c, 200 * MS));
        assert_int_equal(rpc_frames_sent(c, receiver, leader), onward);
        /* The follower replies with an error. */
        assert_int_equal(rpc_frames_sent(c, receiver, requester), back + 1);
        assert_true(TAILQ_EMPTY(&n->peer_rpc.waiting));
    }
    assert_int_equal(cluster_leader(c), leader);
    rig_end(c);
}

/* The originating node is responsible for finding the leader and resending the command. */
static void follower_drops_forwarded_command(void **ctx)
{
    (void)ctx;
    struct cluster *c = start();
    uint32_t leader = cluster_leader(c), receiver = (leader + 1) % 3, requester = (leader + 2) % 3;
    struct node *n = node_of(c, receiver);
    struct buffer entry = {0}, frame = {0};
    node_test_entry_encode(bytes_of_string("x"), &entry);
    write_array(&frame, 3);
    write_u64(&frame, 2);
    write_text(&frame, "append");
    write_array(&frame, 1);
    write_bin(&frame, buffer_bytes(&entry));
    struct slice received = slice_copy(buffer_bytes(&frame));
    static const uint8_t incarnation[32] = {1};
    uint64_t before =
        rpc_frames_sent(c, receiver, leader) + rpc_frames_sent(c, receiver, requester);
    raft_index last = raft_last_index(node_raft(node_of(c, leader)));
    node_receive(n, node_id(node_of(c, requester)), incarnation, received);
    sim_process_after_event(cluster_host(c, receiver));
    assert_true(cluster_run(c, SECOND));
    assert_int_equal(n->proposals.forwarded_count, 0);
    assert_int_equal(rpc_frames_sent(c, receiver, leader) + rpc_frames_sent(c, receiver, requester),
                     before);
    assert_int_equal(raft_last_index(node_raft(node_of(c, leader))), last);
    slice_close(&received);
    buffer_close(&frame);
    buffer_close(&entry);
    rig_end(c);
}

/* At most one ReadIndex request is in flight, and more reads do not increase the retry rate. */
static void follower_reads_share_one_read_index_request(void **ctx)
{
    (void)ctx;
    enum { READS = 1000 };
    struct cluster *c = start();
    uint32_t leader = cluster_leader(c), receiver = (leader + 1) % 3;
    static struct reply a[READS];
    const char *get = "[\"kv\",\"get\",{\"key\":\"k\"},{\"timeout_ms\":9000}]";
    uint64_t before = rpc_frames_sent(c, receiver, leader);
    for (int i = 0; i < READS; i++) {
        rig_send(c, receiver, "query", get, &a[i]);
    }
    assert_true(cluster_run(c, 200 * MS));
    for (int i = 0; i < READS; i++) {
        assert_no_value(a[i]);
    }
    assert_int_equal(rpc_frames_sent(c, receiver, leader), before + 1);
    const struct sim_net_drop mute = {
        .types = 1 << SIM_FRAME_RPC, .probability = 1, .count = UINT64_MAX};
    sim_net_drop(cluster_net(c), leader, receiver, &mute);
    before = rpc_frames_sent(c, receiver, leader);
    for (int i = 0; i < READS; i++) {
        rig_send(c, receiver, "query", get, &a[i]);
        assert_true(cluster_run(c, 5 * MS));
    }
    assert_in_range(rpc_frames_sent(c, receiver, leader), before + 1,
                    before + 6); /* once a second */
    sim_net_drop(cluster_net(c), leader, receiver,
                 &(struct sim_net_drop){.types = 1 << SIM_FRAME_RPC});
    assert_true(cluster_run(c, 2 * SECOND));
    for (int i = 0; i < READS; i++) {
        assert_no_value(a[i]);
    }
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(leader_requests_travel_one_hop),
        cmocka_unit_test(follower_drops_forwarded_command),
        cmocka_unit_test(follower_reads_share_one_read_index_request),
    };
    return cmocka_run_group_tests_name("node/peer_rpc", tests, NULL, NULL);
}
