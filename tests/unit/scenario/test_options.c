/* Tests the defaults and error messages of t.cluster options. */
#include "../net/check.h"

#include "scenario/options.h"
#include "wire/writer.h"

/* Reads { key = value }; value is MessagePack. */
static enum err read_one(const char *key, const struct buffer *value, struct target_options *o,
                         struct errmsg *errmsg)
{
    struct buffer map = {0};
    write_map(&map, 1);
    write_text(&map, key);
    buffer_add_bytes(&map, buffer_bytes(value));
    enum err err = options_read(buffer_bytes(&map), 7, o, errmsg);
    buffer_close(&map);
    return err;
}

static void assert_rejected(const char *key, struct buffer *value, const char *expected)
{
    struct target_options o;
    struct errmsg errmsg = {""};
    assert_int_equal(read_one(key, value, &o, &errmsg), ERR_INVALID);
    assert_string_equal(errmsg.text, expected);
    target_options_close(&o);
    buffer_close(value);
}

static void omitted_options_have_defaults(void **state)
{
    (void)state;
    struct buffer none = {0};
    write_map(&none, 0);
    struct target_options o;
    struct errmsg errmsg = {""};
    assert_int_equal(options_read(buffer_bytes(&none), 7, &o, &errmsg), ERR_OK);
    assert_int_equal(o.nodes, 3);
    assert_int_equal(o.spares, 0);
    assert_int_equal(o.seed, 7);
    assert_int_equal(o.node.raft.election_min_us, 1000000);
    assert_int_equal(o.node.raft.election_max_us, 1200000);
    assert_int_equal(o.node.raft.heartbeat_us, 100000);
    assert_int_equal(o.latency.min_us, 1000);
    assert_int_equal(o.latency.max_us, 3000);
    assert_true(o.node.raft.prevote && o.node.raft.check_quorum && o.node.raft.fast_failover);
    target_options_close(&o);
    buffer_close(&none);
}

static void single_number_sets_both_range_bounds(void **state)
{
    (void)state;
    struct buffer value = {0};
    write_f64(&value, 2.5);
    struct target_options o;
    struct errmsg errmsg = {""};
    assert_int_equal(read_one("latency_ms", &value, &o, &errmsg), ERR_OK);
    assert_int_equal(o.latency.min_us, 2500);
    assert_int_equal(o.latency.max_us, 2500);
    target_options_close(&o);
    buffer_close(&value);
}

static void unknown_option_is_rejected_with_nearest_name(void **state)
{
    (void)state;
    struct buffer value = {0};
    write_u64(&value, 3);
    assert_rejected("latancy_ms", &value,
                    "t.cluster: unknown option \"latancy_ms\"; did you mean \"latency_ms\"?");
    write_u64(&value, 3);
    assert_rejected("zzz", &value, "t.cluster: unknown option \"zzz\"");
}

static void list_is_rejected_unless_it_is_empty(void **state)
{
    (void)state;
    struct buffer list = {0};
    struct target_options o;
    struct errmsg errmsg = {""};
    write_array(&list, 0);
    assert_int_equal(options_read(buffer_bytes(&list), 7, &o, &errmsg), ERR_OK);
    target_options_close(&o);
    buffer_clear(&list);
    write_array(&list, 1);
    write_u64(&list, 5);
    assert_int_equal(options_read(buffer_bytes(&list), 7, &o, &errmsg), ERR_INVALID);
    assert_string_equal(errmsg.text, "t.cluster expects a table of named options");
    target_options_close(&o);
    buffer_close(&list);
}

static void invalid_values_have_specific_errors(void **state)
{
    (void)state;
    struct buffer value = {0};
    write_text(&value, "three");
    assert_rejected("n", &value, "t.cluster: n must be a node count between 0 and 32");
    write_u64(&value, 0);
    assert_rejected("n", &value, "t.cluster: n plus spares must be between 1 and 32");
    write_u64(&value, 33);
    assert_rejected("n", &value, "t.cluster: n must be a node count between 0 and 32");
    write_f64(&value, 1.5);
    assert_rejected("loss", &value, "t.cluster: loss must be a probability between 0 and 1");
    write_u64(&value, 1);
    assert_rejected("prevote", &value, "t.cluster: prevote must be true or false, not a number");
    write_u64(&value, 2000);
    assert_rejected(
        "heartbeat_ms", &value,
        "t.cluster: heartbeat_ms is 2000, which must be below the minimum of election_ms (1000); "
        "one third is recommended");
    write_array(&value, 2);
    write_u64(&value, 300);
    write_u64(&value, 150);
    assert_rejected(
        "election_ms", &value,
        "t.cluster: election_ms is {300, 150}; the first (minimum) must be below the second "
        "(maximum)");
    write_text(&value, "fast");
    assert_rejected("config", &value,
                    "t.cluster: config must be a table (passed to scripts as mk.config)");
    write_array(&value, 1);
    write_map(&value, 2);
    write_text(&value, "script");
    write_text(&value, "a.lua");
    write_text(&value, "lua_path");
    write_text(&value, "?.lua;lib");
    assert_rejected(
        "scripts", &value,
        "t.cluster: scripts must be a list whose lua_path templates each contain \"?\", such as "
        "\"lib/?.lua;lib/?/init.lua\"");
    write_map(&value, 1);
    write_text(&value, "entires");
    write_u64(&value, 1);
    assert_rejected("snapshot", &value, "t.cluster: unknown option \"snapshot.entires\"");
}

static void node_settings_are_accepted_as_options(void **state)
{
    (void)state;
    struct buffer value = {0};
    write_map(&value, 1);
    write_text(&value, "proposal_bytes");
    write_u64(&value, 4096);
    struct target_options o;
    struct errmsg errmsg = {""};
    assert_int_equal(read_one("limits", &value, &o, &errmsg), ERR_OK);
    assert_int_equal(o.node.proposal_bytes_max, 4096);
    assert_string_equal(buffer_text(&o.settings), "limits = {proposal_bytes = 4096, }, ");
    target_options_close(&o);
    buffer_clear(&value);
    /* The test target controls the identity and location of each node. */
    write_text(&value, "/tmp");
    assert_rejected("data_dir", &value, "t.cluster: unknown option \"data_dir\"");
}

static void preset_logs_are_validated(void **state)
{
    (void)state;
    struct buffer value = {0};
    write_array(&value, 1);
    write_array(&value, 2);
    write_u64(&value, 2);
    write_u64(&value, 1);
    assert_rejected(
        "logs", &value,
        "t.cluster: logs must be a list of positive, non-decreasing terms for each node");
    write_map(&value, 1);
    write_u64(&value, 4);
    write_array(&value, 1);
    write_u64(&value, 1);
    assert_rejected("logs", &value, "t.cluster: logs: node 4 does not exist");
}

static void script_is_named_after_its_file(void **state)
{
    (void)state;
    struct buffer value = {0};
    write_array(&value, 2);
    write_text(&value, "scripts/worker.lua");
    write_map(&value, 2);
    write_text(&value, "script");
    write_text(&value, "x.lua");
    write_text(&value, "name");
    write_text(&value, "other");
    struct target_options o;
    struct errmsg errmsg = {""};
    assert_int_equal(read_one("scripts", &value, &o, &errmsg), ERR_OK);
    assert_int_equal(o.scripts_count, 2);
    assert_string_equal(o.scripts[0].name, "worker");
    assert_string_equal(o.scripts[0].path, "scripts/worker.lua");
    assert_string_equal(o.scripts[1].name, "other");
    target_options_close(&o);
    buffer_close(&value);
}

static void truncated_input_is_rejected(void **state)
{
    (void)state;
    struct buffer map = {0};
    write_map(&map, 2);
    write_text(&map, "logs");
    write_array(&map, 1);
    write_array(&map, 3);
    write_u64(&map, 1);
    write_u64(&map, 1);
    write_u64(&map, 2);
    write_text(&map, "scripts");
    write_array(&map, 1);
    write_text(&map, "a.lua");
    for (size_t size = 0; size < map.size; size++) {
        struct target_options o;
        struct errmsg errmsg = {""};
        assert_int_equal(options_read(bytes_of(map.data, size), 1, &o, &errmsg), ERR_INVALID);
        target_options_close(&o);
    }
    buffer_close(&map);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(omitted_options_have_defaults),
        cmocka_unit_test(single_number_sets_both_range_bounds),
        cmocka_unit_test(unknown_option_is_rejected_with_nearest_name),
        cmocka_unit_test(list_is_rejected_unless_it_is_empty),
        cmocka_unit_test(invalid_values_have_specific_errors),
        cmocka_unit_test(node_settings_are_accepted_as_options),
        cmocka_unit_test(preset_logs_are_validated),
        cmocka_unit_test(script_is_named_after_its_file),
        cmocka_unit_test(truncated_input_is_rejected),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
