/* The linearizability check must exclude keys that unmodeled operations may have changed. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "base/bytes.h"
#include "lua/json.h"
#include "scenario/test_history.h"
#include "wire/writer.h"

/* Records a completed call. The arguments and the result are JSON. */
static void call(struct test_history *h, const char *method, const char *name, const char *args,
                 const char *result)
{
    static uint64_t now_us;
    struct buffer params = {0}, answer = {0};
    write_array(&params, 4);
    write_text(&params, "kv");
    write_text(&params, name);
    assert_int_equal(json_to_msgpack(bytes_of_string(args), &params, NULL), ERR_OK);
    write_nil(&params);
    assert_int_equal(json_to_msgpack(bytes_of_string(result), &answer, NULL), ERR_OK);
    uint32_t number = test_history_begin(h, method, buffer_bytes(&params), ++now_us);
    const struct node_reply reply = {.err = ERR_OK, .result = buffer_bytes(&answer)};
    test_history_end(h, number, &reply, ++now_us);
    buffer_close(&params);
    buffer_close(&answer);
}

/* Checks a history that sets a/1, runs the given command and then finds a/1 missing. */
static bool is_valid_after(const char *name, const char *args)
{
    struct test_history *h = test_history_new();
    struct buffer report = {0};
    call(h, "propose", "set", "{\"key\":\"a/1\",\"value\":1}", "{}");
    call(h, "propose", name, args, "{}");
    call(h, "query", "get", "{\"key\":\"a/1\"}", "{\"index\":9}");
    bool explained = test_history_check(h, &report);
    buffer_close(&report);
    test_history_free(h);
    return explained;
}

static void keys_changed_by_unmodeled_commands_are_excluded(void **ctx)
{
    (void)ctx;
    static const struct {
        const char *name, *args;
        bool explained;
    } cases[] = {
        {"delete", "{\"key\":\"a/1\"}", true},
        {"delete", "{\"key\":\"a/2\"}", false},
        {"delete_range", "{\"prefix\":\"a/\"}", true},
        {"delete_range", "{\"prefix\":\"a/2\"}", false},
        {"delete_range", "{\"from\":\"a\",\"to\":\"b\"}", true},
        {"delete_range", "{\"from\":\"a/1\"}", true},
        {"delete_range", "{\"to\":\"a/1\"}", false},
        {"create", "{\"prefix\":\"a\",\"value\":1}", true},
        {"delete_range", "{}", false},
        {"txn", "{\"ops\":[{\"op\":\"get\",\"key\":\"a/1\"}]}", false},
        {"txn", "{\"ops\":[{\"op\":\"list\",\"prefix\":\"\"}]}", false},
        {"txn", "{\"ops\":[],\"otherwise\":[{\"op\":\"abort\"}]}", false},
        {"txn", "{\"ops\":[{\"op\":\"txn\"}]}", false},
        {"txn", "{\"ops\":[{\"op\":\"delete\",\"key\":\"b\"}]}", false},
        {"txn", "{\"ops\":[{\"op\":\"delete\",\"key\":\"a/1\"}]}", true},
        {"txn", "{\"ops\":[],\"otherwise\":[{\"op\":\"delete\",\"key\":\"a/1\"}]}", true},
        {"txn", "{\"ops\":[{\"op\":\"txn\",\"ops\":[{\"op\":\"delete_range\",\"prefix\":\"\"}]}]}",
         true},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        if (is_valid_after(cases[i].name, cases[i].args) != cases[i].explained) {
            fail_msg("%s %s", cases[i].name, cases[i].args);
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(keys_changed_by_unmodeled_commands_are_excluded)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
