/* Tests migration in steps, removal and the inspection queries. */
#include "machine_fixture.h"

#include "wire/view.h"

enum { STEPS_MAX = 1000 };

static int set_up(void **ctx)
{
    struct host *h = host_new();
    install_m(h, "init = function(st) st.users = {} end, apply = {"
                 "  fill = function(st, a)"
                 "    for i = a[1], a[2] do st.users['user' .. i] = { name = 'n' .. i, n = i } end "
                 "end }, query = { get = function(st, name) return st.users[name] end }");
    *ctx = h;
    return 0;
}

static int tear_down(void **ctx)
{
    host_free(*ctx);
    return 0;
}

static void fill(struct host *h, int count)
{
    for (int first = 1; first <= count; first += 2500) {
        char arguments[32];
        snprintf(arguments, sizeof arguments, "{%d, %d}", first, first + 2499);
        assert_applies(h, "m", "fill", arguments, "nil");
    }
}

/* Installs a version that runs `change` on every user, 1,000 users per step. */
static enum err upgrade(struct host *h, int version, const char *change)
{
    struct buffer source = {0};
    buffer_add_format(&source,
                      "return { name = 'm', version = %d, apply = { f = function() return 1 end },"
                      "migrate = function(st) st.migrations = (st.migrations or 0) + 1 end,"
                      "migrate_step = function(st, from, cursor)"
                      "  local count = 0"
                      "  for key, user in mk.range(st.users, cursor) do"
                      "    if count == 1000 then return key end"
                      "    count = count + 1 %s"
                      "  end "
                      "end, query = { get = function(st, name) return st.users[name] end,"
                      "  migrations = function(st) return st.migrations end } }",
                      version, change);
    enum err e = install(h, buffer_text(&source));
    buffer_close(&source);
    return e;
}

/* Returns the delay that the state machine requests, or -1. */
static int64_t wake_delay_ms(struct host *h)
{
    struct machine_info info;
    const struct machine_position now = {.index = h->index, .cluster_time_ms = cluster_time_ms(h)};
    int64_t in_ms;
    return machines_list(h->machines, 0, &info) &&
                   machines_wake(h->machines, 0, &now, &in_ms, &h->errmsg)
               ? in_ms
               : -1;
}

/* Applies the steps that are due, with a restart before each. Returns their number. */
static int run_steps(struct host *h)
{
    int steps = 0;
    for (; steps < STEPS_MAX && wake_delay_ms(h) == 0; steps++) {
        assert_int_equal(machines_reload(h->machines, &h->errmsg), ERR_OK);
        apply(h, "m", "wake", "nil");
    }
    return steps;
}

static void every_record_is_migrated_once(void **ctx)
{
    struct host *h = *ctx;
    fill(h, 100000);
    assert_int_equal(upgrade(h, 2, "user.n = user.n + from"), ERR_OK);
    assert_rejected(h, "m", "f", "nil", ERR_BUSY, "migrating");
    assert_int_equal(query(h, "m", "get", "'user1'"), ERR_BUSY);
    assert_int_equal(upgrade(h, 3, ""), ERR_BUSY);
    assert_int_equal(run_steps(h), 99);
    assert_replies(h, "m", "mk.status", "nil", "{version=2,state=\"ready\",error=nil}");
    assert_replies(h, "m", "get", "'user1'", "{n=2,name=\"n1\"}");
    assert_replies(h, "m", "get", "'user99999'", "{n=100000,name=\"n99999\"}");
    assert_applies(h, "m", "f", "nil", "1");
}

static void migrate_can_rebuild_a_table_of_moderate_size(void **ctx)
{
    struct host *h = *ctx;
    fill(h, 70000);
    install_ok(h, "return { name = 'm', version = 2, migrate = function(st)"
                  "  local old = st.users st.users = {}"
                  "  for key, user in pairs(old) do st.users[key] = { id = user.n } end "
                  "end, apply = { bump = function(st, key)"
                  "  st.users[key].id = st.users[key].id + 1 return st.users[key] end } }");
    assert_applies(h, "m", "bump", "'user70000'", "{id=70001}");
}

static void failure_of_the_first_step_rejects_the_upgrade(void **ctx)
{
    struct host *h = *ctx;
    fill(h, 2500);
    struct state_hash before = state_hash(h->state);
    assert_int_equal(upgrade(h, 2, "user.n = user.missing + 1"), ERR_REJECTED);
    assert_true(state_hash_equal(before, state_hash(h->state)));
    assert_replies(h, "m", "get", "'user1'", "{n=1,name=\"n1\"}");
}

static void corrected_version_continues_a_failed_migration(void **ctx)
{
    struct host *h = *ctx;
    fill(h, 2500);
    assert_int_equal(upgrade(h, 2, "user.n = -user.n if key == 'user999' then return nil, 'x' end"),
                     ERR_OK);
    assert_int_equal(run_steps(h), 2);
    assert_int_equal(wake_delay_ms(h), 10000);
    assert_replies(h, "m", "mk.status", "nil", "{version=2,state=\"migrating\",error=\"x\"}");
    assert_int_equal(install(h, "return { name = 'm', version = 3, apply = {} }"), ERR_INVALID);

    assert_int_equal(upgrade(h, 3, "user.n = -user.n * from"), ERR_OK);
    assert_int_equal(wake_delay_ms(h), -1);
    assert_replies(h, "m", "get", "'user1'", "{n=-1,name=\"n1\"}");
    assert_replies(h, "m", "get", "'user998'", "{n=-998,name=\"n998\"}");
    assert_replies(h, "m", "migrations", "nil", "1");
}

static void migration_waits_for_the_quota(void **ctx)
{
    struct host *h = *ctx;
    fill(h, 2500);
    assert_int_equal(upgrade(h, 2, "user.added = true"), ERR_OK);
    const struct machine_quota quota = {.limit_bytes = state_charged_bytes(h->state)};
    h->quota = &quota;
    assert_int_equal(apply(h, "m", "wake", "nil"), ERR_QUOTA_EXCEEDED);
    h->quota = NULL;
    h->passed_ms += 10000;
    assert_int_equal(run_steps(h), 2);
    assert_replies(h, "m", "get", "'user999'", "{added=true,n=999,name=\"n999\"}");
}

static void migration_that_adds_no_data_ignores_the_quota(void **ctx)
{
    struct host *h = *ctx;
    h->quota = &(const struct machine_quota){.limit_bytes = 1};
    install_ok(h, "return { name = 'm', version = 2, apply = {}, migrate_step = function(_, _, c)"
                  "  return c ~= 'xxx' and (c or '') .. 'x' end }");
    assert_int_equal(run_steps(h), 3);
    assert_int_equal(wake_delay_ms(h), -1);
}

static void step_without_progress_fails(void **ctx)
{
    struct host *h = *ctx;
    fill(h, 2500);
    assert_int_equal(upgrade(h, 2, "do return 'user1' end"), ERR_OK);
    assert_int_equal(apply(h, "m", "wake", "nil"), ERR_REJECTED);
    assert_non_null(strstr(h->errmsg.text, "neither its cursor nor st"));
}

static void removal_deletes_everything_in_bounded_steps(void **ctx)
{
    struct host *h = *ctx;
    fill(h, 20000);
    install_ok(h,
               "return { name = 'm2', version = 1, init = function(st) st.n = 1 end, apply = {} }");
    h->user = bytes_of_string("ann");
    assert_rejected(h, "m", "mk.remove", "nil", ERR_DENIED, "admin");
    assert_int_equal(query(h, "m", "mk.dump", "nil"), ERR_DENIED);
    h->user = (struct bytes){0};

    assert_applies(h, "m", "mk.remove", "nil", "nil");
    assert_rejected(h, "m", "fill", "{1, 1}", ERR_BUSY, "being removed");
    assert_int_equal(query(h, "m", "mk.dump", "nil"), ERR_BUSY);
    assert_int_equal(install(h, "return { name = 'm', version = 1, apply = {} }"), ERR_BUSY);
    assert_int_equal(run_steps(h), 2);
    assert_int_equal(state_count(h->state), 3); /* the cluster version, m2 and its element */
    install_m(h, "apply = {}");
    h->index = 100;
    assert_replies(h, "m", "mk.dump", "nil", "{index=100,entries=[],next=nil}");
    assert_replies(h, "m2", "mk.dump", "nil", "{index=100,entries=[[[\"n\"],1,false]],next=nil}");

    install_kv(h);
    assert_rejected(h, "kv", "mk.remove", "nil", ERR_INVALID, "part of moonkeeper");
}

static uint64_t dumped_index(struct host *h, const char *machine)
{
    assert_int_equal(query(h, machine, "mk.dump", "nil"), ERR_OK);
    return view_u64(buffer_bytes(&h->result), "index");
}

static void index_of_a_dump_changes_with_the_data(void **ctx)
{
    struct host *h = *ctx;
    install_kv(h);
    const uint64_t first = dumped_index(h, "m");
    assert_int_equal(dumped_index(h, "kv"), first);
    assert_int_equal(apply(h, "kv", "set", "{ key = 'a', value = 1 }"), ERR_OK);
    assert_int_equal(dumped_index(h, "kv"), h->index);
    assert_int_equal(apply(h, "m", "fill", "nil"), ERR_MACHINE_ERROR);
    assert_int_equal(dumped_index(h, "m"), first);

    fill(h, 2500);
    assert_int_equal(dumped_index(h, "m"), h->index);
    assert_int_equal(upgrade(h, 2, "user.n = 0"), ERR_OK);
    assert_int_equal(dumped_index(h, "m"), h->index);
    assert_applies(h, "m", "wake", "nil", "nil");
    assert_int_equal(dumped_index(h, "m"), h->index);
}

static void bundled_machine_cannot_use_maintenance_fields(void **ctx)
{
    assert_int_equal(
        install(*ctx, "return { name = 'mk.apps', version = 2, compatible_from = 1, apply = {} }"),
        ERR_INVALID);
}

static void assert_incompatibility(struct host *h, const char *fields, const char *expected)
{
    char arguments[256];
    snprintf(arguments, sizeof arguments, "{ source = [[return { name = 'm', %s }]] }", fields);
    assert_int_equal(query(h, "m", "mk.status", arguments), ERR_OK);
    assert_non_null(strstr(show(h, buffer_bytes(&h->result)), expected));
}

static void status_explains_why_an_earlier_caller_is_incompatible(void **ctx)
{
    struct host *h = *ctx;
    install_ok(h, "return { name = 'm', version = 3, compatible_from = 2,"
                  "  apply = { a = type, b = type } }");
    assert_incompatibility(h, "version = 2, apply = { a = type, wake = type }", "error=nil}");
    assert_incompatibility(h, "version = 2, apply = { d = type, c = type }", "no command \"c\"");
    assert_incompatibility(h, "version = 2, apply = {}, query = { a = type }", "no query \"a\"");
    assert_incompatibility(h, "version = 1, apply = {}", "compatible_from = 2");
    assert_int_equal(
        install(h, "return { name = 'm', version = 4, compatible_from = 5, apply = {} }"),
        ERR_INVALID);
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
    const struct CMUnitTest tests[] = {
        TEST(every_record_is_migrated_once),
        TEST(migrate_can_rebuild_a_table_of_moderate_size),
        TEST(failure_of_the_first_step_rejects_the_upgrade),
        TEST(corrected_version_continues_a_failed_migration),
        TEST(migration_waits_for_the_quota),
        TEST(migration_that_adds_no_data_ignores_the_quota),
        TEST(step_without_progress_fails),
        TEST(removal_deletes_everything_in_bounded_steps),
        TEST(index_of_a_dump_changes_with_the_data),
        TEST(bundled_machine_cannot_use_maintenance_fields),
        TEST(status_explains_why_an_earlier_caller_is_incompatible),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
