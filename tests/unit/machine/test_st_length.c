/* Tests the length of lists in st, and its cost in each cluster version. */
#include "machine_fixture.h"

static struct host *start(uint32_t cluster_version)
{
    struct host *h = host_new();
    machines_set_cluster_version(h->machines, cluster_version);
    install_m(h, "init = function(st) st.t = {} end, apply = {\n"
                 "fill = function(st, n) for i = n - 4999, n do st.t[i] = i end end,\n"
                 "append = function(st) table.insert(st.t, 0) return #st.t end,\n"
                 "punch = function(st, i) st.t[i] = nil return #st.t end,\n"
                 "scatter = function(st)\n"
                 "  for i = 0, 62 do st.t[1 << i], st.t[math.maxinteger >> i << i] = 0, 0 end\n"
                 "  return #st.t == math.maxinteger\n"
                 "end }");
    return h;
}

static void fill(struct host *h, int count)
{
    for (int last = 5000; last <= count; last += 5000) {
        char text[16];
        snprintf(text, sizeof text, "%d", last);
        assert_int_equal(apply(h, "m", "fill", text), ERR_OK);
    }
}

static void append_is_cheap_at_any_length(void **ctx)
{
    (void)ctx;
    struct host *h = start(MACHINES_CLUSTER_VERSION);
    for (int length = 1; length <= 70; length++) {
        char text[16];
        snprintf(text, sizeof text, "%d", length);
        assert_applies(h, "m", "append", "nil", text);
    }
    fill(h, 130000);
    assert_applies(h, "m", "append", "nil", "130001");
    assert_in_range(machines_last_cost(h->machines), 1, 2000);
    host_free(h);
}

static void search_ends_at_the_largest_integer(void **ctx)
{
    (void)ctx;
    struct host *h = start(MACHINES_CLUSTER_VERSION);
    assert_applies(h, "m", "scatter", "nil", "true");
    host_free(h);
}

static void cluster_version_4_walks_to_the_first_hole(void **ctx)
{
    (void)ctx;
    struct host *h = start(4);
    fill(h, 5000);
    assert_applies(h, "m", "punch", "3001", "3000");
    assert_in_range(machines_last_cost(h->machines), 8 * 3000, 9 * 3000);
    machines_set_cluster_version(h->machines, 5);
    assert_applies(h, "m", "punch", "3001", "5000");
    host_free(h);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(append_is_cheap_at_any_length),
        cmocka_unit_test(search_ends_at_the_largest_integer),
        cmocka_unit_test(cluster_version_4_walks_to_the_first_hole),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
