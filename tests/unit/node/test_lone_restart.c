/* Tests what a node knows and serves if it returns alone after a power cut of all hosts. */
#include "rig.h"

#include "auth/token.h"
#include "lua/embed.h"
#include "node/node_internal.h"
#include "wire/writer.h"

/* A restarted node has every change that it had applied for this long. */
enum { RECORDED_US = 5 * SECOND };

#define READ_LOCAL_KEY "[\"kv\",\"get\",{\"key\":\"a\"},{\"read\":\"local\"}]"

static struct node *node_of(struct cluster *c, uint32_t host)
{
    return sim_process_node(cluster_host(c, host));
}

static void write_key(struct cluster *c)
{
    assert_int_equal(rig_call(c, 0, "propose", "[\"kv\",\"set\",{\"key\":\"a\",\"value\":1}]").err,
                     ERR_OK);
}

/* Returns as soon as the first host has a node again, which has run for only one round. */
static void restart_alone(struct cluster *c)
{
    for (uint32_t host = 0; host < cluster_nodes(c); host++) {
        sim_process_terminate(cluster_host(c, host), SIM_END_HOST);
    }
    sim_process_boot(cluster_host(c, 0));
    while (node_of(c, 0) == NULL) {
        assert_true(world_step(cluster_world(c), UINT64_MAX));
    }
}

static void check_state_survives(uint64_t heartbeat_us, uint64_t delay_us, bool has_load)
{
    struct cluster_options o = cluster_defaults(7);
    o.raft.heartbeat_us = heartbeat_us;
    o.raft.election_min_us = 10 * heartbeat_us;
    o.raft.election_max_us = 12 * heartbeat_us;
    struct cluster *c = cluster_new(&o);
    cluster_boot_all(c);
    assert_int_not_equal(cluster_await_leader(c, 100 * heartbeat_us), CLUSTER_NO_HOST);
    assert_true(cluster_run(c, SECOND + delay_us));
    write_key(c);
    const raft_index applied = node_last_applied(node_of(c, 0));
    for (int i = 0; i < 10; i++) {
        if (has_load) {
            write_key(c);
        }
        assert_true(cluster_run(c, RECORDED_US / 10));
    }
    restart_alone(c);
    assert_true(cluster_run(c, SECOND));
    assert_in_range(node_last_applied(node_of(c, 0)), applied, UINT64_MAX);
    rig_end(c);
}

/* The delays cover the period of the disk probe, which depends on the heartbeat. */
static void changes_of_five_seconds_ago_are_applied(void **ctx)
{
    (void)ctx;
    for (uint64_t i = 0; i < 8; i++) {
        const bool has_load = i >= 4;
        check_state_survives(100 * MS, i * 500 * MS, has_load);
        check_state_survives(2 * SECOND, i * 10 * SECOND, has_load);
    }
}

static void local_reads_wait_for_a_leader(void **ctx)
{
    (void)ctx;
    struct cluster *c = rig_start(3);
    write_key(c);
    assert_true(cluster_run(c, RECORDED_US));
    restart_alone(c);
    assert_rejected(rig_call(c, 0, "query", READ_LOCAL_KEY), ERR_BUSY);
    cluster_boot_all(c);
    assert_true(cluster_await_convergence(c, 20 * SECOND));
    assert_int_equal(rig_call(c, 0, "query", READ_LOCAL_KEY).err, ERR_OK);
    rig_end(c);
}

static enum err find_user(struct cluster *c, const char *name)
{
    struct user user;
    struct errmsg errmsg = {""};
    return node_find_user_by_name(node_of(c, 0), bytes_of_string(name), &user, &errmsg);
}

static enum err begin_backup(struct cluster *c)
{
    struct buffer chunk = {0};
    struct errmsg errmsg = {""};
    const enum err err =
        state_export_read(node_of(c, 0), &(struct snapshot_chunk_request){0}, &chunk, &errmsg);
    buffer_close(&chunk);
    return err;
}

static void install_users(struct cluster *c)
{
    struct buffer params = {0};
    write_array(&params, 1);
    write_str(&params, embed_find("moonkeeper/machines/users.sm.lua"));
    struct reply loaded = {0};
    assert_true(sim_process_call(cluster_host(c, 0), bytes_of_string("load"), buffer_bytes(&params),
                                 rig_on_reply, &loaded));
    rig_await(c, &loaded, SECOND);
    assert_int_equal(loaded.err, ERR_OK);
    buffer_close(&params);
}

static void add_user(struct cluster *c, const char *name)
{
    char params[256];
    snprintf(params, sizeof params,
             "[\"mk.users\",\"add\",{\"name\":\"%s\",\"hash\":\"%*s\",\"permissions\":[]}]", name,
             TOKEN_HASH_BYTES, name);
    assert_int_equal(rig_call(c, 0, "propose", params).err, ERR_OK);
}

/* The snapshot has the removed user, so its state must not be used even briefly. */
static void snapshot_serves_neither_tokens_nor_backups(void **ctx)
{
    (void)ctx;
    struct cluster_options o = cluster_defaults(7);
    o.cache_bytes_max = 1; /* The replay must wait for the disk. */
    struct cluster *c = rig_start_with(&o);
    install_users(c);
    add_user(c, "removed");
    add_user(c, "kept");
    assert_int_equal(rig_call(c, 0, "snapshot", "[]").err, ERR_OK);
    const char *removal = "[\"mk.users\",\"remove\",{\"name\":\"removed\"}]";
    assert_int_equal(rig_call(c, 0, "propose", removal).err, ERR_OK);
    write_key(c);
    assert_true(cluster_run(c, RECORDED_US));
    restart_alone(c);
    assert_int_equal(find_user(c, "removed"), ERR_BUSY);
    assert_int_equal(begin_backup(c), ERR_BUSY);
    assert_true(cluster_run(c, SECOND));
    assert_int_equal(find_user(c, "removed"), ERR_BUSY);
    assert_int_equal(find_user(c, "kept"), ERR_OK);
    assert_int_equal(begin_backup(c), ERR_OK);
    rig_end(c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(changes_of_five_seconds_ago_are_applied),
        cmocka_unit_test(local_reads_wait_for_a_leader),
        cmocka_unit_test(snapshot_serves_neither_tokens_nor_backups),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
