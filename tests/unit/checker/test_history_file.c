/* Histories as text: what is read is what was written, in both formats; the checker says of it what
 * is known, and what it calls the shortest illegal prefix is illegal, and legal without its last
 * event. And what is no history is refused. */
#include <dirent.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

#include "../../lib/generated_history.h"
#include "checker/history_file.h"
#include "checker/linearizability.h"

#define HISTORY_DIR "../shared/histories/"

enum { CLIENTS = 8, SEEDS = 20 };

static struct buffer read_file(const char *name)
{
    char path[256];
    snprintf(path, sizeof path, HISTORY_DIR "%s", name);
    FILE *file = fopen(path, "rb");
    assert_non_null(file);
    struct buffer text = {0};
    size_t size;
    do {
        size = fread(buffer_reserve(&text, 4096), 1, 4096, file);
        text.size += size;
    } while (size > 0);
    fclose(file);
    return text;
}

static struct lin_verdict verdict_of(struct bytes text)
{
    struct kv_history *h;
    enum history_format format;
    struct errmsg errmsg;
    struct lin_verdict v;
    assert_int_equal(history_parse(text, &h, &format, &errmsg), ERR_OK);
    assert_int_equal(
        linearizable_check(h, format == HISTORY_JEPSEN_LOG ? &lin_register : &lin_kv, NULL, &v),
        ERR_OK);
    history_free(h);
    return v;
}

/* Its first lines; all lines of these files are events. */
static struct bytes lines_of(const struct buffer *text, uint32_t lines)
{
    const uint8_t *at = text->data, *end = text->data + text->size;
    for (uint32_t i = 0; i < lines; i++) {
        at = (const uint8_t *)memchr(at, '\n', (size_t)(end - at)) + 1;
    }
    return bytes_of(text->data, (size_t)(at - text->data));
}

static void check_text(const char *name, const struct buffer *text, bool is_legal)
{
    struct lin_verdict v = verdict_of(buffer_bytes(text));
    if (v.result != (is_legal ? LIN_LEGAL : LIN_ILLEGAL)) {
        fail_msg("%s: %s", name, buffer_text(&v.explanation));
    }
    if (!is_legal) {
        struct lin_verdict shorter = verdict_of(lines_of(text, v.events - 1));
        assert_int_equal(shorter.result, LIN_LEGAL);
        struct lin_verdict same = verdict_of(lines_of(text, v.events));
        assert_int_equal(same.result, LIN_ILLEGAL);
        assert_int_equal(same.events, v.events);
        assert_int_equal(same.operation, v.operation);
        lin_verdict_close(&shorter);
        lin_verdict_close(&same);
    }
    lin_verdict_close(&v);
}

/* ---- histories of our own making ------------------------------------------------------------- */

static void add_value(struct buffer *text, const char *value, bool quoted)
{
    const char *quote = quoted && value != NULL ? "\"" : "";
    buffer_add_format(text, "%s%s%s", quote, value == NULL ? "nil" : value, quote);
}

static void add_line(struct buffer *text, const struct made_operation *o, const char *type,
                     enum history_format format)
{
    static const char *const functions[] = {[HISTORY_READ] = "read",
                                            [HISTORY_WRITE] = "write",
                                            [HISTORY_CAS] = "cas",
                                            [HISTORY_APPEND] = "append"};
    bool is_edn = format == HISTORY_EDN_MAPS, is_cas = o->function == HISTORY_CAS;
    buffer_add_format(text,
                      is_edn ? "{:process %u, :type :%s, :f :%s, :key \"k%u\", :value "
                             : "INFO  jepsen.util - %u\t:%s\t:%s\t",
                      o->client, type, functions[o->function], o->key);
    if (is_cas) {
        buffer_add_format(text, "[");
        add_value(text, o->expected, is_edn);
        buffer_add_format(text, " ");
    }
    /* A read has no value before it has returned. */
    bool is_known = o->function != HISTORY_READ || strcmp(type, "ok") == 0;
    add_value(text, is_known ? o->value : NULL, is_edn);
    buffer_add_format(text, "%s%s\n", is_cas ? "]" : "", is_edn ? "}" : "");
}

/* A client whose operation has no known outcome says so before it begins another one. */
static struct buffer text_of(const struct made_history *h, enum history_format format)
{
    static const char *const types[] = {[HISTORY_OK] = "ok", [HISTORY_FAILED] = "fail"};
    struct buffer text = {0};
    const struct made_operation **at = alloc_zeroed(h->events, sizeof *at);
    const struct made_operation *open[CLIENTS] = {NULL};
    for (uint32_t i = 0; i < h->count; i++) {
        at[h->operations[i].invoked] = &h->operations[i];
        if (h->operations[i].returned != UINT32_MAX) {
            at[h->operations[i].returned] = &h->operations[i];
        }
    }
    for (uint32_t event = 0; event < h->events; event++) {
        const struct made_operation *o = at[event], **current = &open[o->client];
        if (event == o->returned) {
            add_line(&text, o, types[o->outcome], format);
            *current = NULL;
            continue;
        }
        if (*current != NULL) {
            add_line(&text, *current, "info", format);
        }
        add_line(&text, o, "invoke", format);
        *current = o;
    }
    free(at);
    return text;
}

static bool is_value(const struct kv_history *h, uint32_t number, const char *value)
{
    return value == NULL ? number == HISTORY_NIL
                         : bytes_equal(history_value(h, number), bytes_of_string(value));
}

static void assert_read_as_made(const struct made_history *made, const struct buffer *text)
{
    struct kv_history *h;
    enum history_format format;
    assert_int_equal(history_parse(buffer_bytes(text), &h, &format, NULL), ERR_OK);
    uint32_t count;
    const struct history_operation *read = history_operations(h, &count);
    assert_int_equal(count, made->count);
    for (uint32_t i = 0; i < count; i++) {
        const struct made_operation *o = &made->operations[i];
        enum history_outcome outcome = o->returned == UINT32_MAX ? HISTORY_UNKNOWN : o->outcome;
        bool has_value = o->function != HISTORY_READ || outcome == HISTORY_OK;
        assert_int_equal(read[i].client, o->client);
        assert_int_equal(read[i].function, o->function);
        assert_int_equal(read[i].outcome, outcome);
        assert_true(!has_value || is_value(h, read[i].value, o->value));
        assert_true(o->function != HISTORY_CAS || is_value(h, read[i].expected, o->expected));
    }
    history_free(h);
}

static void what_is_written_is_read(struct made_options options, enum history_format format)
{
    for (options.seed = 1; options.seed <= SEEDS; options.seed++) {
        struct made_history h = made_history(&options);
        for (int stale = 0; stale < 2; stale++) {
            if (stale) {
                made_stale(&h);
            }
            struct buffer text = text_of(&h, format);
            assert_read_as_made(&h, &text);
            check_text(stale ? "with a stale read" : "as made", &text, !stale);
            buffer_close(&text);
        }
        made_free(&h);
    }
}

static void a_register_as_jepsens_log(void **state)
{
    (void)state;
    what_is_written_is_read((struct made_options){.clients = CLIENTS,
                                                  .operations = 500,
                                                  .keys = 1,
                                                  .reads = 0.5,
                                                  .compares = 0.2,
                                                  .failed = 0.05,
                                                  .unknown = 0.05,
                                                  .late = 0.05},
                            HISTORY_JEPSEN_LOG);
}

static void keys_as_edn_maps(void **state)
{
    (void)state;
    what_is_written_is_read((struct made_options){.clients = CLIENTS,
                                                  .operations = 1000,
                                                  .keys = 4,
                                                  .reads = 0.5,
                                                  .compares = 0.1,
                                                  .appends = 0.2,
                                                  .failed = 0.05,
                                                  .unknown = 0.05,
                                                  .late = 0.05},
                            HISTORY_EDN_MAPS);
}

/* ---- histories that were given to us --------------------------------------------------------- */

static void check_file(const char *name, bool is_legal)
{
    struct buffer text = read_file(name);
    check_text(name, &text, is_legal);
    buffer_close(&text);
}

/* What is in no repository but may lie beside it: verdicts.tsv has file and verdict, and files
 * named NAME-ok and NAME-bad say it themselves. */
static void known_verdicts_agree_where_there_are_any(void **state)
{
    (void)state;
    DIR *dir = opendir(HISTORY_DIR);
    if (dir == NULL) {
        print_message("skipped: the optional reference histories are not in " HISTORY_DIR "\n");
        skip();
        return;
    }
    struct buffer verdicts = read_file("verdicts.tsv");
    for (const struct dirent *entry; (entry = readdir(dir)) != NULL;) {
        const char *name = entry->d_name, *listed = strstr(buffer_text(&verdicts), name);
        bool is_ok = strstr(name, "-ok.") != NULL;
        if (is_ok || strstr(name, "-bad.") != NULL) {
            check_file(name, is_ok);
        } else if (listed != NULL && name[0] != '.') {
            check_file(name, strncmp(listed + strlen(name), "\tlegal", 6) == 0);
        }
    }
    closedir(dir);
    buffer_close(&verdicts);
}

/* ---- the two formats ------------------------------------------------------------------------- */

static void expect_rejected(const char *text, const char *reason)
{
    struct kv_history *h;
    enum history_format format;
    struct errmsg errmsg;
    assert_int_equal(history_parse(bytes_of_string(text), &h, &format, &errmsg), ERR_INVALID);
    assert_string_equal(errmsg.text, reason);
}

static void what_is_no_history_is_rejected_with_its_line(void **state)
{
    (void)state;
    const char *const types = "line 1: the type of an event is :invoke, :ok, :fail or :info";
    expect_rejected("", "there is no event in it");
    expect_rejected("\n\n", "there is no event in it");
    expect_rejected("\nhello\n", "line 2: neither a line of Jepsen's log nor an EDN map");
    expect_rejected("jepsen.util - x :invoke :read nil", "line 1: the process is no number");
    expect_rejected("jepsen.util - 1 :begin :read nil", types);
    expect_rejected("jepsen.util - 1 :invoke :add 1",
                    "line 1: a function is :read, :write, :cas, :get, :put or :append");
    expect_rejected("jepsen.util - 1 :invoke :read", "line 1: a value is missing");
    expect_rejected("jepsen.util - 1 :invoke :read nil nil", "line 1: something follows the value");
    expect_rejected("jepsen.util - 1 :invoke :cas [1 2", "line 1: a pair of values does not end");
    expect_rejected("jepsen.util - 1 :invoke :cas 1",
                    "line 1: [expected value] belongs to :cas, and :cas to it");
    expect_rejected("jepsen.util - 1 :invoke :write 1\njepsen.util - 1 :invoke :write 1",
                    "line 2: the process has not returned from its last operation");
    expect_rejected("jepsen.util - 1 :ok :write 1",
                    "line 1: the process returns from an operation that it did not begin");
    expect_rejected("jepsen.util - 1 :invoke :write 1\njepsen.util - 1 :ok :read 1",
                    "line 2: the process began another function than it returns from");
    expect_rejected("jepsen.util - 1 :invoke :write 1\n{:process 1, :type :ok, :f :write}",
                    "line 2: the lines before were in another format");
    expect_rejected("{:process 1, :type :invoke}",
                    "line 1: an event has a :process, a :type and an :f");
    expect_rejected("{:process 1, :type :invoke, :f :get", "line 1: the map does not end");
    expect_rejected("{:process 1, :key \"a", "line 1: a string does not end");
    expect_rejected("{:process 99999999999999999999}", "line 1: the process is no number");
}

static void fields_of_an_edn_map_may_come_in_any_order_with_others(void **state)
{
    (void)state;
    const char *text = "{:index 0 :error [:a {:b \"}\"}] :value \"a\\\"b\" :f :put :key 7 :type "
                       ":invoke :process 12}\r\n"
                       "{:process :nemesis, :type :info, :f :start, :value \"x\"}\n"
                       "\n"
                       "{:process 12, :type :ok, :f :put, :key 7, :value \"a\\\"b\"}";
    struct kv_history *h;
    enum history_format format;
    assert_int_equal(history_parse(bytes_of_string(text), &h, &format, NULL), ERR_OK);
    assert_int_equal(format, HISTORY_EDN_MAPS);
    uint32_t count;
    const struct history_operation *o = history_operations(h, &count);
    assert_int_equal(count, 1);
    assert_int_equal(o->client, 12);
    assert_int_equal(o->function, HISTORY_WRITE);
    assert_int_equal(o->outcome, HISTORY_OK);
    assert_true(bytes_equal(history_value(h, o->key), bytes_of_string("7")));
    assert_true(bytes_equal(history_value(h, o->value), bytes_of_string("a\"b")));
    const struct history_event *events = history_events(h, &count);
    assert_int_equal(count, 2);
    assert_int_equal(events[0].position, 1);
    assert_int_equal(events[1].position, 4);
    history_free(h);
}

static void a_process_goes_on_after_an_unknown_outcome(void **state)
{
    (void)state;
    const char *text = "jepsen.util - 1 :invoke :write 1\njepsen.util - 1 :info :write :timed-out\n"
                       "jepsen.util - 1 :invoke :read nil\njepsen.util - 1 :ok :read 1\n";
    struct lin_verdict v = verdict_of(bytes_of_string(text));
    assert_int_equal(v.result, LIN_LEGAL);
    lin_verdict_close(&v);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_register_as_jepsens_log),
        cmocka_unit_test(keys_as_edn_maps),
        cmocka_unit_test(known_verdicts_agree_where_there_are_any),
        cmocka_unit_test(what_is_no_history_is_rejected_with_its_line),
        cmocka_unit_test(fields_of_an_edn_map_may_come_in_any_order_with_others),
        cmocka_unit_test(a_process_goes_on_after_an_unknown_outcome),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
