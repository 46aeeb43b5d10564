/* Tests how a commit hook that has fallen behind reads the log from the disk. The simulator
 * continuously checks that hooks receive each index once and in order, and that their queue is
 * bounded. */
#include "rig.h"

#include "node/node_internal.h"

enum { COMMANDS = 300, COMMITS_MAX = 4 };

/* Slow hook that handles 200 commits per second. */
static const struct script_app slow_hook = {
    .name = "slow",
    .path = "slow.lua",
    .source = "local mk = require 'moonkeeper'\n"
              "mk.on('commit', function(ev) mk.task.sleep(5) mk.emit('my.fed') end,\n"
              "  {include_rejected = true, on_gap = function() mk.emit('my.gap') end})\n",
};

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

/* Starts a single node with a tiny log cache and commits far ahead of the hook. */
static struct cluster *start_ahead_of_the_hook(void)
{
    struct cluster_options o = cluster_defaults(3);
    o.nodes = 1;
    o.cache_bytes_max = 256;
    o.segment_bytes = 16 << 10;
    o.scripts = &slow_hook;
    o.scripts_count = 1;
    o.script_limits.commits_max = COMMITS_MAX;
    struct cluster *c = rig_start_with(&o);
    static struct reply a[COMMANDS];
    for (int i = 0; i < COMMANDS; i++) {
        rig_send(c, 0, "propose", "[\"kv\",\"set\",{\"key\":\"k\",\"value\":1}]", &a[i]);
        assert_true(cluster_run(c, MS / 2));
    }
    rig_await(c, &a[COMMANDS - 1], SECOND);
    return c;
}

static uint64_t count_delivered(const struct cluster *c)
{
    const struct events *e = cluster_events(c);
    uint64_t count = 0;
    for (uint64_t i = events_begin(e); i < events_end(e); i++) {
        assert_string_not_equal(events_at(e, i)->name, "my.gap");
        count += strcmp(events_at(e, i)->name, "my.fed") == 0;
    }
    return count;
}

static void slow_hook_reads_the_disk_without_loss(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_ahead_of_the_hook();
    const struct node *n = node_of(c, 0);
    assert_null(log_cache_at(&n->log, count_delivered(c) + 1));
    assert_true(cluster_run(c, COMMANDS * 8 * MS));
    assert_int_equal(count_delivered(c), n->apply.last_applied);
    rig_end(c);
}

static void failed_read_is_retried_without_loss(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_ahead_of_the_hook();
    const struct node *n = node_of(c, 0);
    sim_fs_fail(sim_process_disk(cluster_host(c, 0)), SIM_FS_READ, 1, ERR_BUSY);
    assert_true(cluster_run(c, 500 * MS));
    const uint64_t before = count_delivered(c);
    assert_true(cluster_run(c, 400 * MS)); /* The retry is delayed. */
    assert_int_equal(count_delivered(c), before);
    assert_true(before < COMMANDS);
    assert_true(cluster_run(c, SECOND));
    assert_true(cluster_run(c, COMMANDS * 8 * MS));
    assert_int_equal(count_delivered(c), n->apply.last_applied);
    /* The node still accepts commands. */
    assert_int_equal(rig_call(c, 0, "propose", "[\"kv\",\"set\",{\"key\":\"k\",\"value\":2}]").err,
                     ERR_OK);
    rig_end(c);
}

static void unreadable_log_is_repaired_and_reported_as_a_gap(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_ahead_of_the_hook();
    sim_fs_fail(sim_process_disk(cluster_host(c, 0)), SIM_FS_READ, 1, ERR_IO);
    assert_true(cluster_run(c, 2 * SECOND + COMMANDS * 8 * MS));
    assert_int_equal(node_of(c, 0)->repair.completed, 1);
    const struct events *e = cluster_events(c);
    uint64_t gaps = 0;
    for (uint64_t i = events_begin(e); i < events_end(e); i++) {
        gaps += strcmp(events_at(e, i)->name, "my.gap") == 0;
    }
    assert_int_equal(gaps, 1);
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(slow_hook_reads_the_disk_without_loss),
        cmocka_unit_test(failed_read_is_retried_without_loss),
        cmocka_unit_test(unreadable_log_is_repaired_and_reported_as_a_gap),
    };
    return cmocka_run_group_tests_name("node/commit_feed", tests, NULL, NULL);
}
