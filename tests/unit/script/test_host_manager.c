/* Tests the requests that the app manager serves for its node. */
#include "fake_files.h"
#include "host_fixture.h"
#include "script/calls/inspect.h"

/* Returns the error of a method for which no handler is registered. */
static enum err call_unhandled(struct fixture *f, const char *method)
{
    struct script_call call = {0};
    snprintf(call.topic, sizeof call.topic, "%s%s", SCRIPT_INSPECT_PREFIX, method);
    struct buffer result = {0};
    struct errmsg errmsg = {""};
    const enum err err = inspect_call(f->host, &call, &result, &errmsg);
    buffer_close(&result);
    return err;
}

/* A node accepts requests before the manager has registered its handlers. Clients retry on busy. */
static void method_is_unknown_only_after_manager_has_started(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    const struct files_port files = fake_files(&f);
    struct script_options options = fixture_options(&f);
    options.files = &files;
    f.host = script_host_new(&options);
    script_host_start_manager(f.host, &(struct script_manager){0});
    assert_int_equal(call_unhandled(&f, "app_scrub"), ERR_BUSY);
    assert_int_equal(call_unhandled(&f, "events"), ERR_BUSY);
    settle(&f);
    assert_int_equal(call_unhandled(&f, "unknown"), ERR_NOT_FOUND);
    assert_int_equal(call_unhandled(&f, "events"), ERR_NOT_FOUND);
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(method_is_unknown_only_after_manager_has_started),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
