/* The cost of a command must not depend on node-local caches, and must cover hostile arguments. */
#include "machine_fixture.h"

#include "machine/kv.h"

static uint64_t cost_of_run(struct host *h)
{
    if (apply(h, "m", "run", "nil") != ERR_OK) {
        fail_msg("%s", h->errmsg.text);
    }
    return machines_last_cost(h->machines);
}

/* A restarted node has cold caches. If it counted differently, it could reject a command near the
 * instruction limit that the other nodes apply. */
static void cost_is_independent_of_earlier_commands(void **ctx)
{
    (void)ctx;
    static const char *const expressions[] = {
        "st.small[1]",
        "st.large[2]",
        "mk.size({})",
        "('x'):rep(5000)",
        "('a b'):gsub('%a', '%0%0')",
        "('%5d %q'):format(1, 'x')",
        "table.concat({('x'):rep(5000), 2})",
        "table.sort({2, 1})",
        "pcall(error, {})",
        "pcall(mk.copy, {error})",
        "pairs({a = 1}) and 1",
    };
    int differences = 0;
    for (size_t i = 0; i < sizeof expressions / sizeof *expressions; i++) {
        char fields[512];
        snprintf(fields, sizeof fields,
                 "init = function(st) st.small = {1}; local t = {};"
                 "  for i = 1, 5000 do t[i] = i end; st.large = t end,"
                 "apply = { run = function(st) return %s end }",
                 expressions[i]);
        struct host *h = host_new();
        install_m(h, fields);
        uint64_t cold = cost_of_run(h), warm = cost_of_run(h);
        if (cold != warm) {
            print_error("%s costs %d, then %d\n", expressions[i], (int)cold, (int)warm);
            differences++;
        }
        host_free(h);
    }
    assert_int_equal(differences, 0);
}

/* Passes a map with the given key expression as the arguments, or nested in them. */
static enum err apply_map(struct host *h, const char *key, bool nested)
{
    char arguments[256];
    snprintf(arguments, sizeof arguments,
             "(function() local t = {} for i = 1, 4000 do t[%s] = 1 end return %s end)()", key,
             nested ? "{map = t}" : "t");
    return apply(h, "m", "run", arguments);
}

static void maps_with_colliding_keys_are_rejected(void **ctx)
{
    (void)ctx;
    struct host *h = host_new();
    install_m(h, "apply = { run = function(_, args) return (args.map or args)[1] end }");
    for (int nested = 0; nested <= 1; nested++) {
        assert_int_equal(apply_map(h, "i * 60000", nested), ERR_OK);
        assert_int_equal(apply_map(h, "i / 7", nested), ERR_OK);
        assert_int_not_equal(apply_map(h, "i * 4095", nested), ERR_OK);
        assert_int_not_equal(apply_map(h, "1 + i * 2^-50", nested), ERR_OK);
        assert_int_not_equal(apply_map(h, "i < 1960 and i or i * 2047", nested), ERR_OK);
    }
    host_free(h);
}

/* The fast path is not metered, so it must not parse values. This one is invalid MessagePack. */
static void the_kv_fast_path_treats_values_as_opaque(void **ctx)
{
    (void)ctx;
    struct buffer out = {0};
    machine_kv_write_record(bytes_of_string("\x95\x07\x07\x01\xc2\xc1"), &out);
    assert_non_null(strstr(buffer_text(&out), "value\xc1"));
    buffer_close(&out);
}

/* A precision of 16 has the same effect as that width with zeros, but takes no shortcut. */
static void sortable_formats_match_the_library(void **ctx)
{
    (void)ctx;
    static const char *const calls[] = {
        "('%016x'):format(0)",
        "('%016x'):format(-1)",
        "('%016x'):format(2.0)",
        "('%016x'):format('17')",
        "('%016x'):format(1, 2)",
        "('%016x%016x'):format(math.mininteger, 0x123456789abcdef)",
        "select(2, pcall(string.format, '%016x%016x', 1))",
        "select(2, pcall(string.format, '%016x%016x', 1, 0.5))",
    };
    for (size_t i = 0; i < sizeof calls / sizeof *calls; i++) {
        char fields[128];
        snprintf(fields, sizeof fields, "apply = { run = function() return %s end }", calls[i]);
        struct host *fast = host_new(), *plain = host_new();
        install_m(fast, fields);
        for (char *at = fields; (at = strstr(at, "%016x")) != NULL;) {
            at[1] = '.';
        }
        install_m(plain, fields);
        assert_int_equal(cost_of_run(fast), cost_of_run(plain));
        assert_true(bytes_equal(buffer_bytes(&fast->result), buffer_bytes(&plain->result)));
        host_free(fast);
        host_free(plain);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(cost_is_independent_of_earlier_commands),
        cmocka_unit_test(maps_with_colliding_keys_are_rejected),
        cmocka_unit_test(the_kv_fast_path_treats_values_as_opaque),
        cmocka_unit_test(sortable_formats_match_the_library),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
