/* Tests flow control and disk reads in the feed of committed entries to commit hooks. The simulator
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
              "mk.on('commit', function(ev) mk.task.sleep(5) mk.emit('my.fed') end)\n",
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
    for (int i = 0; i < 100 && node_of(c, 0)->commit_feed.active; i++) {
        assert_true(cluster_run(c, MS)); /* Let the pending queue refill finish. */
    }
    return c;
}

static uint64_t count_delivered(const struct cluster *c)
{
    const struct events *e = cluster_events(c);
    uint64_t count = 0;
    for (uint64_t i = events_begin(e); i < events_end(e); i++) {
        assert_string_not_equal(events_at(e, i)->name, "gap");
        count += strcmp(events_at(e, i)->name, "my.fed") == 0;
    }
    return count;
}

static void slow_hook_throttles_feed_without_loss(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_ahead_of_the_hook();
    const struct node *n = node_of(c, 0);
    assert_false(n->commit_feed.active); /* The queue is full, so the feed is paused. */
    assert_in_range(n->commit_feed.next, 1, COMMANDS / 2);
    assert_null(log_cache_at(&n->log, n->commit_feed.next)); /* The next entry is only on disk. */
    assert_true(cluster_run(c, COMMANDS * 8 * MS));
    assert_int_equal(n->commit_feed.next, n->apply.last_applied + 1);
    assert_true(count_delivered(c) >= COMMANDS);
    rig_end(c);
}

static void failed_read_is_retried_without_loss(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_ahead_of_the_hook();
    const struct node *n = node_of(c, 0);
    for (int times = 0; times < 3; times++) {
        sim_fs_fail(sim_process_disk(cluster_host(c, 0)), SIM_FS_READ, 1, ERR_IO);
        assert_true(cluster_run(c, 100 * MS));
        assert_true(n->commit_feed.failing);
        uint64_t before = count_delivered(c);
        assert_true(cluster_run(c, 500 * MS)); /* Retries are delayed. */
        assert_int_equal(count_delivered(c), before);
        assert_true(cluster_run(c, 500 * MS));
        assert_false(n->commit_feed.failing);
        assert_true(count_delivered(c) > before);
    }
    assert_true(cluster_run(c, COMMANDS * 8 * MS));
    assert_int_equal(n->commit_feed.next, n->apply.last_applied + 1);
    assert_true(count_delivered(c) >= COMMANDS);
    /* The node still accepts commands. */
    assert_int_equal(rig_call(c, 0, "propose", "[\"kv\",\"set\",{\"key\":\"k\",\"value\":2}]").err,
                     ERR_OK);
    rig_end(c);
}

/* A stale deadline would make the event loop spin. */
static void unneeded_retry_sets_no_deadline(void **ctx)
{
    (void)ctx;
    struct cluster *c = start_ahead_of_the_hook();
    struct node *n = node_of(c, 0);
    n->commit_feed.active = true;
    n->commit_feed.failing = true;
    n->commit_feed.retry_us = node_now(n);
    assert_true(node_deadline(n) <= node_now(n));
    commit_feed_tick(n, node_now(n));
    assert_true(node_deadline(n) > node_now(n));
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(slow_hook_throttles_feed_without_loss),
        cmocka_unit_test(failed_read_is_retried_without_loss),
        cmocka_unit_test(unneeded_retry_sets_no_deadline),
    };
    return cmocka_run_group_tests_name("node/commit_feed", tests, NULL, NULL);
}
