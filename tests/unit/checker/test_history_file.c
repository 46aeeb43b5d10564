/* Tests for history files in both formats: round trips, known verdicts and syntax errors. Also
 * verifies that the reported illegal prefix is minimal.
 *
 * To test the linearizability checker with third-party histories as well, set `MK_HISTORIES` to
 * their directory. A file's expected verdict is in its name (`NAME-ok.*` or `NAME-bad.*`) or in
 * `verdicts.tsv`, whose lines have a file name, a tab, and `legal` or `illegal`. */
#include <dirent.h>
#include <limits.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "../../lib/generated_history.h"
#include "checker/linearizability.h"
#include "history/history_file.h"

enum { CLIENTS = 8, SEEDS = 20 };

static const char *history_dir; /* MK_HISTORIES, or NULL */

static struct buffer read_file(const char *name)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", history_dir, name);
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

static struct lin_verdict run_checker(struct bytes text)
{
    struct history *h;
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

/* Returns the first `lines` lines of the text. Each line is one event. */
static struct bytes first_lines(const struct buffer *text, uint32_t lines)
{
    const uint8_t *at = text->data, *end = text->data + text->size;
    for (uint32_t i = 0; i < lines; i++) {
        at = (const uint8_t *)memchr(at, '\n', (size_t)(end - at)) + 1;
    }
    return bytes_of(text->data, (size_t)(at - text->data));
}

static void check_text(const char *name, const struct buffer *text, bool is_legal)
{
    struct lin_verdict v = run_checker(buffer_bytes(text));
    if (v.result != (is_legal ? LIN_LEGAL : LIN_ILLEGAL)) {
        fail_msg("%s: %s", name, buffer_text(&v.explanation));
    }
    if (!is_legal) {
        struct lin_verdict shorter = run_checker(first_lines(text, v.events - 1));
        assert_int_equal(shorter.result, LIN_LEGAL);
        struct lin_verdict same = run_checker(first_lines(text, v.events));
        assert_int_equal(same.result, LIN_ILLEGAL);
        assert_int_equal(same.events, v.events);
        assert_int_equal(same.operation, v.operation);
        lin_verdict_close(&shorter);
        lin_verdict_close(&same);
    }
    lin_verdict_close(&v);
}

/* ---- Generated histories --------------------------------------------------------------------- */

static void add_value(struct buffer *text, const char *value, bool quoted)
{
    const char *quote = quoted && value != NULL ? "\"" : "";
    buffer_add_format(text, "%s%s%s", quote, value == NULL ? "nil" : value, quote);
}

static void add_line(struct buffer *text, const struct generated_operation *o, const char *type,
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
    /* A read has a value only in its response. */
    bool is_known = o->function != HISTORY_READ || strcmp(type, "ok") == 0;
    add_value(text, is_known ? o->value : NULL, is_edn);
    buffer_add_format(text, "%s%s\n", is_cas ? "]" : "", is_edn ? "}" : "");
}

/* Formats a history. An unknown outcome is recorded before the client's next invocation. */
static struct buffer format_history(const struct generated_history *h, enum history_format format)
{
    static const char *const types[] = {[HISTORY_OK] = "ok", [HISTORY_FAILED] = "fail"};
    struct buffer text = {0};
    const struct generated_operation **at = alloc_zeroed(h->events, sizeof *at);
    const struct generated_operation *open[CLIENTS] = {NULL};
    for (uint32_t i = 0; i < h->count; i++) {
        at[h->operations[i].invoked] = &h->operations[i];
        if (h->operations[i].returned != UINT32_MAX) {
            at[h->operations[i].returned] = &h->operations[i];
        }
    }
    for (uint32_t event = 0; event < h->events; event++) {
        const struct generated_operation *o = at[event], **current = &open[o->client];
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

static bool is_value(const struct history *h, uint32_t number, const char *value)
{
    return value == NULL ? number == HISTORY_NIL
                         : bytes_equal(history_value(h, number), bytes_of_string(value));
}

static void assert_parsed_history_matches(const struct generated_history *generated,
                                          const struct buffer *text)
{
    struct history *h;
    enum history_format format;
    assert_int_equal(history_parse(buffer_bytes(text), &h, &format, NULL), ERR_OK);
    uint32_t count;
    const struct history_operation *read = history_operations(h, &count);
    assert_int_equal(count, generated->count);
    for (uint32_t i = 0; i < count; i++) {
        const struct generated_operation *o = &generated->operations[i];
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

static void check_round_trip(struct generator_options options, enum history_format format)
{
    for (options.seed = 1; options.seed <= SEEDS; options.seed++) {
        struct generated_history h = generate_history(&options);
        for (int stale = 0; stale < 2; stale++) {
            if (stale) {
                make_read_stale(&h);
            }
            struct buffer text = format_history(&h, format);
            assert_parsed_history_matches(&h, &text);
            check_text(stale ? "with a stale read" : "unmodified", &text, !stale);
            buffer_close(&text);
        }
        generated_history_free(&h);
    }
}

static void register_history_round_trips_as_jepsen_log(void **state)
{
    (void)state;
    check_round_trip((struct generator_options){.clients = CLIENTS,
                                                .operations = 500,
                                                .keys = 1,
                                                .reads = 0.5,
                                                .compares = 0.2,
                                                .failed = 0.05,
                                                .unknown = 0.05,
                                                .late = 0.05},
                     HISTORY_JEPSEN_LOG);
}

static void kv_history_round_trips_as_edn(void **state)
{
    (void)state;
    check_round_trip((struct generator_options){.clients = CLIENTS,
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

/* ---- Reference histories --------------------------------------------------------------------- */

static void check_file(const char *name, bool is_legal)
{
    struct buffer text = read_file(name);
    check_text(name, &text, is_legal);
    buffer_close(&text);
}

/* Uses optional histories from outside the repository. The expected verdict comes from verdicts.tsv
 * or from the file name (NAME-ok, NAME-bad). */
static void reference_histories_have_expected_verdicts(void **state)
{
    (void)state;
    DIR *dir = opendir(history_dir);
    if (dir == NULL) {
        fail_msg("cannot open MK_HISTORIES=%s", history_dir);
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

/* ---- Parsing --------------------------------------------------------------------------------- */

static void expect_rejected(const char *text, const char *reason)
{
    struct history *h;
    enum history_format format;
    struct errmsg errmsg;
    assert_int_equal(history_parse(bytes_of_string(text), &h, &format, &errmsg), ERR_INVALID);
    assert_string_equal(errmsg.text, reason);
}

static void syntax_error_reports_line_number(void **state)
{
    (void)state;
    const char *const types = "line 1: event type must be :invoke, :ok, :fail or :info";
    expect_rejected("", "history contains no events");
    expect_rejected("\n\n", "history contains no events");
    expect_rejected("\nhello\n", "line 2: expected a Jepsen log line or an EDN map");
    expect_rejected("jepsen.util - x :invoke :read nil", "line 1: process must be a number");
    expect_rejected("jepsen.util - 1 :begin :read nil", types);
    expect_rejected("jepsen.util - 1 :invoke :add 1",
                    "line 1: function must be :read, :write, :cas, :get, :put or :append");
    expect_rejected("jepsen.util - 1 :invoke :read", "line 1: a value is missing");
    expect_rejected("jepsen.util - 1 :invoke :read nil nil",
                    "line 1: trailing text after the value");
    expect_rejected("jepsen.util - 1 :invoke :cas [1 2", "line 1: unterminated value pair");
    expect_rejected("jepsen.util - 1 :invoke :cas 1",
                    "line 1: [expected value] is required for :cas and invalid otherwise");
    expect_rejected("jepsen.util - 1 :invoke :write 1\njepsen.util - 1 :invoke :write 1",
                    "line 2: the previous operation of this process has not returned");
    expect_rejected("jepsen.util - 1 :ok :write 1", "line 1: return without a matching invocation");
    expect_rejected("jepsen.util - 1 :invoke :write 1\njepsen.util - 1 :ok :read 1",
                    "line 2: return does not match the invoked function");
    expect_rejected("jepsen.util - 1 :invoke :write 1\n{:process 1, :type :ok, :f :write}",
                    "line 2: format differs from the preceding lines");
    expect_rejected("{:process 1, :type :invoke}",
                    "line 1: event must have :process, :type and :f");
    expect_rejected("{:process 1, :type :invoke, :f :get", "line 1: unterminated map");
    expect_rejected("{:process 1, :key \"a", "line 1: unterminated string");
    expect_rejected("{:process 99999999999999999999}", "line 1: process must be a number");
}

static void edn_map_allows_reordered_and_extra_fields(void **state)
{
    (void)state;
    const char *text = "{:index 0 :error [:a {:b \"}\"}] :value \"a\\\"b\" :f :put :key 7 :type "
                       ":invoke :process 12}\r\n"
                       "{:process :nemesis, :type :info, :f :start, :value \"x\"}\n"
                       "\n"
                       "{:process 12, :type :ok, :f :put, :key 7, :value \"a\\\"b\"}";
    struct history *h;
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

static void process_continues_after_unknown_outcome(void **state)
{
    (void)state;
    const char *text = "jepsen.util - 1 :invoke :write 1\njepsen.util - 1 :info :write :timed-out\n"
                       "jepsen.util - 1 :invoke :read nil\njepsen.util - 1 :ok :read 1\n";
    struct lin_verdict v = run_checker(bytes_of_string(text));
    assert_int_equal(v.result, LIN_LEGAL);
    lin_verdict_close(&v);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(register_history_round_trips_as_jepsen_log),
        cmocka_unit_test(kv_history_round_trips_as_edn),
        cmocka_unit_test(syntax_error_reports_line_number),
        cmocka_unit_test(edn_map_allows_reordered_and_extra_fields),
        cmocka_unit_test(process_continues_after_unknown_outcome),
    };
    const struct CMUnitTest optional_tests[] = {
        cmocka_unit_test(reference_histories_have_expected_verdicts),
    };
    int failures = cmocka_run_group_tests(tests, NULL, NULL);
    history_dir = getenv("MK_HISTORIES");
    if (history_dir != NULL) {
        failures += cmocka_run_group_tests(optional_tests, NULL, NULL);
    }
    return failures;
}
