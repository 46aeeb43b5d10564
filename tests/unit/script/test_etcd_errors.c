/* Tests the mapping of every error code to a gRPC code in scripts/etcd/messages.lua. */
#include "host_fixture.h"
#include "net/http/grpc.h"

enum { INVALID_ARGUMENT = 3, NOT_FOUND = 5, FAILED_PRECONDITION = 9 };

/* The errors that every member would return again. */
static const int permanent[ERR_COUNT] = {
    [ERR_INVALID] = INVALID_ARGUMENT,       [ERR_REJECTED] = INVALID_ARGUMENT,
    [ERR_TOO_LARGE] = INVALID_ARGUMENT,     [ERR_TRUNCATED] = INVALID_ARGUMENT,
    [ERR_CONFLICT] = FAILED_PRECONDITION,   [ERR_EXISTS] = FAILED_PRECONDITION,
    [ERR_FENCED] = FAILED_PRECONDITION,     [ERR_NOT_FOUND] = NOT_FOUND,
    [ERR_DENIED] = GRPC_PERMISSION_DENIED,  [ERR_QUOTA_EXCEEDED] = GRPC_RESOURCE_EXHAUSTED,
    [ERR_MACHINE_ERROR] = INVALID_ARGUMENT,
};

static void assert_mapping(const char *name, int grpc_code)
{
    struct fixture f;
    char source[512], expected[64];
    snprintf(source, sizeof source,
             "package.path = 'scripts/?.lua'\n"
             "local messages, name = require 'etcd.messages', '%s'\n"
             "local _, err = messages.try(messages.raise, { code = name, message = 'text' })\n"
             "require('moonkeeper').log.info(name .. ' is ' .. err.grpc_code .. '.')",
             name);
    snprintf(expected, sizeof expected, "%s is %d.", name, grpc_code);
    fixture_open(&f);
    load(&f, source);
    assert_logged(&f, expected);
    fixture_close(&f);
}

static void every_error_that_is_not_permanent_is_unavailable(void **state)
{
    (void)state;
    for (int e = ERR_OK + 1; e < ERR_COUNT; e++) {
        assert_mapping(err_name((enum err)e), permanent[e] != 0 ? permanent[e] : GRPC_UNAVAILABLE);
    }
}

static void unknown_error_is_a_server_error(void **state)
{
    (void)state;
    assert_mapping("added_later", GRPC_INTERNAL);
}

static void overload_and_timeout_of_a_route_are_unavailable(void **state)
{
    (void)state;
    assert_int_equal(grpc_status_from_http(503), GRPC_UNAVAILABLE);
    assert_int_equal(grpc_status_from_http(504), GRPC_UNAVAILABLE);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_error_that_is_not_permanent_is_unavailable),
        cmocka_unit_test(unknown_error_is_a_server_error),
        cmocka_unit_test(overload_and_timeout_of_a_route_are_unavailable),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
