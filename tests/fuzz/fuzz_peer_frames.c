/* Fuzzes node_receive() on a follower of a three-node cluster with a simulated disk. The node may
 * drop frames but must not crash. */
#include <stdlib.h>
#include <string.h>

#include "base/assert.h"
#include "node/node.h"
#include "sim/cluster.h"

static void fill_entropy(void *ctx, void *out, size_t size_bytes)
{
    (void)ctx;
    memset(out, 7, size_bytes);
}

static void drop_frame(void *ctx, uint64_t peer, struct slice frame)
{
    (void)ctx;
    (void)peer;
    (void)frame;
}

static void drop_peers(void *ctx, const struct transport_peer *peers, uint32_t peers_count)
{
    (void)ctx;
    (void)peers;
    (void)peers_count;
}

static void on_job_finished(void *ctx, struct executor_job *job, uint64_t ordinal, bool synced)
{
    (void)ctx;
    (void)ordinal;
    (void)synced;
    job->done(job);
}

static struct node *open_node(const struct node_ports *ports)
{
    struct node_options options = {
        .name = "n1", .id = 1, .cluster = "fuzz", .raft = cluster_defaults(1).raft};
    options.members.count = 3;
    for (uint32_t i = 0; i < 3; i++) {
        options.members.at[i] = (struct membership_member){.id = i + 1, .voter = true};
        memcpy(options.members.at[i].name, (char[]){'n', (char)('1' + i), 0}, 3);
    }
    struct node *n = NULL;
    struct errmsg errmsg = {""};
    enum err err = node_open(&options, ports, &n, &errmsg);
    ASSERT(err == ERR_OK);
    node_start(n);
    return n;
}

/* The node is reused because opening it is much slower than processing an input. */
enum { INPUTS_PER_NODE = 256 };

static struct fixture {
    struct world *world;
    struct sim_clock clock;
    struct sim_fs *fs;
    struct sim_executor executor;
    struct entropy_port entropy;
    struct transport_port transport;
    struct guardian_page page;
    struct node *node;
    int inputs;
} fixture;

static void fixture_close(void)
{
    if (fixture.node != NULL) {
        sim_executor_reset(&fixture.executor);
        sim_fs_crash_process(fixture.fs);
        node_free(fixture.node);
        sim_fs_free(fixture.fs);
        world_free(fixture.world);
    }
    fixture = (struct fixture){0};
}

static void fixture_open(void)
{
    fixture.world = world_new(1);
    const struct sim_clock_setup setup = {.boot_us = 1000000000, .wall_ms = 1700000000000};
    sim_clock_init(&fixture.clock, fixture.world, &setup);
    fixture.fs = sim_fs_new(1, "n1");
    const struct sim_disk_rule rule = {.job = {.min_us = 1, .max_us = 2}};
    sim_executor_init(&fixture.executor, fixture.world, fixture.fs, &rule);
    fixture.executor.finished = on_job_finished;
    fixture.entropy = (struct entropy_port){.fill = fill_entropy};
    fixture.transport = (struct transport_port){.send = drop_frame, .set_peers = drop_peers};
    const struct node_ports ports = {.clock = sim_clock_port(&fixture.clock),
                                     .entropy = &fixture.entropy,
                                     .fs = sim_fs_port(fixture.fs),
                                     .disk = &fixture.executor.port,
                                     .transport = &fixture.transport,
                                     .page = &fixture.page};
    fixture.node = open_node(&ports);
    node_link_up(fixture.node, 2);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    if (fixture.inputs++ % INPUTS_PER_NODE == 0) {
        static bool closes_at_exit;
        if (!closes_at_exit) {
            closes_at_exit = atexit(fixture_close) == 0;
        }
        fixture_close();
        fixture.inputs = 1;
        fixture_open();
    }
    /* Each frame is preceded by a 16-bit big-endian length. */
    static const uint8_t incarnation[32] = {1};
    while (size >= 2) {
        size_t length = (size_t)data[0] << 8 | data[1];
        data += 2;
        size -= 2;
        length = length < size ? length : size;
        struct slice frame = slice_copy(bytes_of(data, length));
        node_receive(fixture.node, 2, incarnation, frame);
        slice_close(&frame);
        node_round_end(fixture.node);
        world_run_until(fixture.world, world_now_us(fixture.world) + 1000);
        if (node_deadline(fixture.node) <= sim_clock_now_us(&fixture.clock)) {
            node_tick(fixture.node);
        }
        data += length;
        size -= length;
    }
    return 0;
}
