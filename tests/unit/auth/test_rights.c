/* Rights as texts, refusals that name what is missing, and tokens. What kv needs is tried on the
 * machine itself: unit/machine/test_kv_rights. */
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

static bool has(const char *given, const char *word, const char *argument)
{
    struct buffer permissions = {0};
    write_array(&permissions, 1);
    write_text(&permissions, given);
    const struct user user = {.permissions = buffer_bytes(&permissions)};
    bool found = user_has_permission(&user, word, bytes_of_string(argument));
    buffer_close(&permissions);
    return found;
}

static void a_right_is_for_what_begins_so(void **state)
{
    (void)state;
    assert_true(has("write a/", "write", "a/b") && has("write a/", "read", "a/b"));
    assert_false(has("write a/", "write", "a") || has("read a/", "write", "a/b"));
    assert_true(has("lock a", "lock", "a") && has("lock a", "lock", "a/b"));
    assert_false(has("lock a", "lock", "ab") || has("write", "lock", "a"));
    assert_true(has("command m", "query", "m") && has("command", "command", "m"));
    assert_false(has("command m", "command", "m2") || has("query m", "command", "m"));
    assert_false(has("command", "query", AUTH_USERS_MACHINE));
    assert_true(has("admin", "query", AUTH_USERS_MACHINE) && has("admin", "programs", ""));
    assert_false(has("of another version", "observe", ""));
}

static const char *rejection(const struct user *user, const char *word, const char *argument)
{
    static struct errmsg errmsg;
    assert_int_equal(user_require(user, word, bytes_of_string(argument), &errmsg), ERR_DENIED);
    return errmsg.text;
}

static void a_rejection_names_the_right_that_would_do(void **state)
{
    (void)state;
    struct buffer permissions = {0};
    write_array(&permissions, 1);
    write_text(&permissions, "observe");
    const struct user user = {.permissions = buffer_bytes(&permissions)};
    assert_non_null(strstr(rejection(&user, "write", "a/b"), "\"write a/b\""));
    assert_non_null(strstr(rejection(&user, "write", "lock/a/b/0001"), "\"lock a/b\""));
    assert_non_null(strstr(rejection(&user, "write", "tasks/task/"), "\"programs\""));
    assert_non_null(strstr(rejection(&user, "query", AUTH_USERS_MACHINE), "\"admin\""));
    assert_non_null(strstr(rejection(&user_unauthenticated, "observe", ""), "token"));
    assert_non_null(strstr(rejection(&user_anonymous, "programs", ""), "\"programs\""));
    buffer_close(&permissions);
}

static void a_mistyped_right_is_told(void **state)
{
    (void)state;
    struct errmsg errmsg;
    assert_int_equal(permission_validate("write a/", &errmsg), ERR_OK);
    assert_int_equal(permission_validate("wirte a/", &errmsg), ERR_INVALID);
    assert_non_null(strstr(errmsg.text, "did you mean write"));
    assert_int_equal(permission_validate("admin a/", &errmsg), ERR_INVALID);
}

static struct bytes shown(const char *header, struct buffer *out)
{
    buffer_clear(out);
    return token_from_authorization(header, out) ? buffer_bytes(out) : (struct bytes){0};
}

static void a_token_is_known_by_its_secret_alone(void **state)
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
    assert_true(bytes_is(shown("bearer  abc", &out), "abc"));
    assert_true(bytes_is(shown("Basic bWU6YTpi", &out), "a:b"));
    assert_int_equal(shown("Basic bWU", &out).size + shown("Basic !", &out).size, 0);
    assert_int_equal(shown("", &out).size + shown("Digest abc", &out).size, 0);
    buffer_close(&out);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_right_is_for_what_begins_so),
        cmocka_unit_test(a_rejection_names_the_right_that_would_do),
        cmocka_unit_test(a_mistyped_right_is_told),
        cmocka_unit_test(a_token_is_known_by_its_secret_alone),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
