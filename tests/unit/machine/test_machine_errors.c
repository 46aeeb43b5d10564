/* Tests the distinction between the rejections and the bugs of a state machine. */
#include "machine_fixture.h"

/* The command is defined in line 1, and its body is line 2. line is 0 for a rejection. */
static const struct {
    const char *body;
    int line;
} cases[] = {
    {"error 'no'", 0},
    {"error { message = 'no' }", 0},
    {"assert(st.missing, 'no')", 0},
    {"return nil, 'no'", 0},
    {"mk.only({ a = 1 }, 'b')", 0},
    {"mk.only(nil, 'b')", 0},
    {"error(select(2, pcall(function() return st.missing + 1 end)))", 0},
    {"return st.missing + 1", 2},
    {"return ('x'):rep()", 2},
    {"assert(true) return st.missing + 1", 2},
    {"pcall(error, 'no') return st.missing + 1", 2},
    {"while true do end", 2},
    {"local s = 'x' while true do s = s .. s end", 2},
    {"xpcall(error, function() while true do end end)", 2},
    {"return type", 1},
    {"st.a = {} st.b = st.a", 1},
};

static struct host *install_case(size_t i, uint32_t cluster_version)
{
    struct host *h = host_new();
    struct buffer fields = {0};
    machines_set_cluster_version(h->machines, cluster_version);
    buffer_add_format(&fields, "apply = { run = function(st)\n%s\nend }", cases[i].body);
    install_m(h, buffer_text(&fields));
    buffer_close(&fields);
    return h;
}

static void only_deliberate_errors_are_rejections_and_bugs_have_a_line(void **ctx)
{
    (void)ctx;
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        struct host *h = install_case(i, MACHINES_CLUSTER_VERSION);
        const enum err e = apply(h, "m", "run", "nil");
        char location[16];
        snprintf(location, sizeof location, "m:%d: ", cases[i].line);
        machines_locate_error(h->machines, bytes_of_string("m"), &h->errmsg);
        const bool is_located = strstr(h->errmsg.text, location) == h->errmsg.text &&
                                strstr(h->errmsg.text + 1, location) == NULL;
        if (cases[i].line == 0 ? e != ERR_REJECTED : e != ERR_MACHINE_ERROR || !is_located) {
            fail_msg("%s: %s: %s", cases[i].body, err_name(e), h->errmsg.text);
        }
        host_free(h);
    }
}

static void cluster_version_3_differs_only_in_the_code(void **ctx)
{
    (void)ctx;
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        struct host *old = install_case(i, 3), *new = install_case(i, 4);
        assert_int_equal(apply(old, "m", "run", "nil"), ERR_REJECTED);
        apply(new, "m", "run", "nil");
        assert_string_equal(old->errmsg.text, new->errmsg.text);
        host_free(old);
        host_free(new);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_deliberate_errors_are_rejections_and_bugs_have_a_line),
        cmocka_unit_test(cluster_version_3_differs_only_in_the_code),
    };
    return cmocka_run_group_tests_name("machine/errors", tests, NULL, NULL);
}
