/* Tests for permission strings, denial messages and tokens. See unit/machine/test_kv_permissions.c
 * for kv authorization. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

#include "auth/permissions.h"
#include "auth/token.h"
#include "wire/writer.h"

static bool has_permission(const char *given, const char *word, const char *argument)
{
    struct buffer permissions = {0};
    write_array(&permissions, 1);
    write_text(&permissions, given);
    const struct user user = {.permissions = buffer_bytes(&permissions)};
    bool found = user_has_permission(&user, word, bytes_of_string(argument));
    buffer_close(&permissions);
    return found;
}

static void permission_matches_by_prefix(void **state)
{
    (void)state;
    assert_true(has_permission("write a/", "write", "a/b") &&
                has_permission("write a/", "read", "a/b"));
    assert_false(has_permission("write a/", "write", "a") ||
                 has_permission("read a/", "write", "a/b"));
    assert_true(has_permission("lock a", "lock", "a") && has_permission("lock a", "lock", "a/b"));
    assert_false(has_permission("lock a", "lock", "ab") || has_permission("write", "lock", "a"));
    assert_true(has_permission("command m", "query", "m") &&
                has_permission("command", "command", "m"));
    assert_false(has_permission("command m", "command", "m2") ||
                 has_permission("query m", "command", "m"));
    assert_false(has_permission("command", "query", AUTH_USERS_MACHINE));
    assert_true(has_permission("admin", "query", AUTH_USERS_MACHINE) &&
                has_permission("admin", "programs", ""));
    assert_false(has_permission("of another version", "observe", ""));
}

static void operate_covers_no_key_that_chooses_a_program_or_its_host(void **state)
{
    (void)state;
    static const char *const allowed[] = {"mk.control/node/n1/drain", "mk.control/worker/worker/a",
                                          "mk.control/singleton/a", "mk.control/service/a"};
    static const char *const read_only[] = {"mk.control/",
                                            "mk.control/node/",
                                            "mk.control/node/n1/",
                                            "mk.control/node/n1/labels",
                                            "mk.control/node/n1/account=root",
                                            "mk.control/node/n1/account=a/drain",
                                            "mk.control/node/n1/drain/labels",
                                            "mk.control/other/a",
                                            "tasks/task/1",
                                            "cron/jobs/a",
                                            "worker/workers/a",
                                            "lock/singleton/a/holder"};
    for (size_t i = 0; i < sizeof allowed / sizeof *allowed; i++) {
        assert_true(has_permission("operate", "write", allowed[i]));
    }
    for (size_t i = 0; i < sizeof read_only / sizeof *read_only; i++) {
        assert_true(has_permission("operate", "read", read_only[i]));
        assert_false(has_permission("operate", "write", read_only[i]));
    }
    assert_true(has_permission("operate", "observe", ""));
    assert_false(has_permission("operate", "read", "notify/a") ||
                 has_permission("operate", "lead", ""));
}

static void singleton_keys_require_programs(void **state)
{
    (void)state;
    const char *key = "lock/singleton/vip/10.0.0.100/holder";
    assert_false(has_permission("lock", "write", key));
    assert_false(has_permission("lock singleton", "write", key));
    assert_false(has_permission("write", "write", key));
    assert_true(has_permission("programs", "write", key));
    assert_true(has_permission("lock", "write", "lock/singletons/0001"));
}

static void locks_of_tasks_require_programs(void **state)
{
    (void)state;
    assert_false(has_permission("lock", "write", "lock/tasks/7/0001"));
    assert_true(has_permission("programs", "write", "lock/tasks/7/0001"));
    assert_false(has_permission("lock", "write", "lock/template/web/0001"));
    /* A node of release 0.6 may have admitted this write, and applies it. */
    struct user committed = user_anonymous;
    committed.is_applying = true;
    assert_true(
        user_has_permission(&committed, "write", bytes_of_string("lock/template/web/0001")));
    assert_false(has_permission("write mk.", "write", "mk.control/node/n1/drain"));
    assert_true(has_permission("programs", "write", "mk.control/node/n1/drain"));
    assert_true(has_permission("lock backup", "write", "lock/backup/0001"));
}

static void keys_of_timers_require_programs(void **state)
{
    (void)state;
    const char *key = "mk.timer/app/purge";
    assert_false(has_permission("write", "write", key));
    assert_false(has_permission("write mk.timer/", "write", key));
    assert_false(has_permission("operate", "write", key));
    assert_true(has_permission("programs", "write", key));
    assert_true(has_permission("write", "read", key));
    assert_true(has_permission("write", "write", "mk.timers/a"));
    /* A node of release 0.10 may have admitted this write, and applies it. */
    struct user committed = user_anonymous;
    committed.is_applying = true;
    committed.cluster_version = 6;
    assert_true(user_has_permission(&committed, "write", bytes_of_string(key)));
    /* Once no such node is left, a write that "programs" has admitted must also be applied. */
    committed.cluster_version = 7;
    assert_false(user_has_permission(&committed, "write", bytes_of_string(key)));
    committed.permissions = bytes_of_string("\x91\xa8programs");
    assert_true(user_has_permission(&committed, "write", bytes_of_string(key)));
}

/* A node of release 0.11 denies the command when it applies it, and all nodes must agree. */
static void committed_add_needs_write_and_cluster_version_8(void **state)
{
    (void)state;
    struct user user = {.name = bytes_of_string("ann"),
                        .permissions = bytes_of_string("\x91\xa5write"),
                        .cluster_version = 7};
    struct buffer args = {0};
    write_map(&args, 2);
    write_text_field(&args, "key", "n");
    write_u64_field(&args, "amount", 1);
    const struct machine_request add = {.machine = bytes_of_string("kv"),
                                        .name = bytes_of_string("add"),
                                        .args = buffer_bytes(&args)};
    struct errmsg errmsg = {""};
    assert_int_equal(user_authorize(&user, &add, &errmsg), ERR_OK);
    user.is_applying = true;
    assert_int_equal(user_authorize(&user, &add, &errmsg), ERR_DENIED);
    user.cluster_version = 8;
    assert_int_equal(user_authorize(&user, &add, &errmsg), ERR_OK);
    user.permissions = bytes_of_string("\x91\xa7write a");
    assert_int_equal(user_authorize(&user, &add, &errmsg), ERR_DENIED);
    buffer_close(&args);
}

static const char *denial_message(const struct user *user, const char *word, const char *argument)
{
    static struct errmsg errmsg;
    assert_int_equal(user_require(user, word, bytes_of_string(argument), &errmsg), ERR_DENIED);
    return errmsg.text;
}

static void denial_names_required_permission(void **state)
{
    (void)state;
    struct buffer permissions = {0};
    write_array(&permissions, 1);
    write_text(&permissions, "observe");
    const struct user user = {.permissions = buffer_bytes(&permissions)};
    assert_non_null(strstr(denial_message(&user, "write", "a/b"), "\"write a/b\""));
    assert_non_null(strstr(denial_message(&user, "write", "lock/a/b/0001"), "\"lock a/b\""));
    assert_non_null(strstr(denial_message(&user, "write", "tasks/task/"), "\"programs\""));
    assert_non_null(strstr(denial_message(&user, "query", AUTH_USERS_MACHINE), "\"admin\""));
    assert_non_null(strstr(denial_message(&user, "read", "mk.users"), "\"read mk.users\""));
    assert_non_null(strstr(denial_message(&user, "query", "mk.users"), "\"admin\""));
    assert_non_null(strstr(denial_message(&user, "command", "mk.users"), "\"admin\""));
    assert_non_null(strstr(denial_message(&user_unauthenticated, "observe", ""), "token"));
    assert_non_null(strstr(denial_message(&user_anonymous, "programs", ""), "\"programs\""));
    const struct machine_request dump = {
        .machine = bytes_of_string("m"), .name = bytes_of_string("mk.dump"), .is_query = true};
    struct errmsg errmsg;
    assert_int_equal(user_authorize(&user, &dump, &errmsg), ERR_DENIED);
    assert_non_null(strstr(errmsg.text, "\"admin\""));
    buffer_close(&permissions);
}

static void invalid_permission_is_reported(void **state)
{
    (void)state;
    struct errmsg errmsg;
    assert_int_equal(permission_validate("write a/", &errmsg), ERR_OK);
    assert_int_equal(permission_validate("wirte a/", &errmsg), ERR_INVALID);
    assert_non_null(strstr(errmsg.text, "did you mean write"));
    assert_int_equal(permission_validate("admin a/", &errmsg), ERR_INVALID);
}

static struct bytes token_from_header(const char *header, struct buffer *out)
{
    buffer_clear(out);
    return token_from_authorization(header, out) ? buffer_bytes(out) : (struct bytes){0};
}

static void token_is_identified_by_its_secret(void **state)
{
    (void)state;
    const uint8_t random[TOKEN_RANDOM_BYTES] = {1, 2, 3, [31] = 255};
    char secret[TOKEN_SECRET_MAX], text[200];
    uint8_t a[TOKEN_HASH_BYTES], b[TOKEN_HASH_BYTES];
    struct buffer out = {0};
    token_make(random, secret);
    assert_int_equal(strlen(secret), 46);
    snprintf(text, sizeof text, "%s@h:1,i:2#abc", secret);
    token_hash(bytes_of_string(secret), a);
    token_hash(bytes_of_string(text), b);
    assert_true(token_hash_equal(a, b));
    b[31] ^= 1;
    assert_false(token_hash_equal(a, b));
    assert_true(bytes_is(token_nodes(bytes_of_string(text)), "h:1,i:2"));
    assert_true(bytes_is(token_keys(bytes_of_string(text)), "abc"));
    assert_int_equal(token_nodes(bytes_of_string(secret)).size, 0);
    assert_true(bytes_is(token_from_header("bearer  abc", &out), "abc"));
    assert_true(bytes_is(token_from_header("Basic bWU6YTpi", &out), "a:b"));
    assert_int_equal(
        token_from_header("Basic bWU", &out).size + token_from_header("Basic !", &out).size, 0);
    assert_int_equal(token_from_header("", &out).size + token_from_header("Digest abc", &out).size,
                     0);
    buffer_close(&out);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(permission_matches_by_prefix),
        cmocka_unit_test(operate_covers_no_key_that_chooses_a_program_or_its_host),
        cmocka_unit_test(singleton_keys_require_programs),
        cmocka_unit_test(locks_of_tasks_require_programs),
        cmocka_unit_test(keys_of_timers_require_programs),
        cmocka_unit_test(committed_add_needs_write_and_cluster_version_8),
        cmocka_unit_test(denial_names_required_permission),
        cmocka_unit_test(invalid_permission_is_reported),
        cmocka_unit_test(token_is_identified_by_its_secret),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
