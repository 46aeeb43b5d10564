/* Tests for command-line parsing, environment variables and usage errors. */
#include "check.h"

#include "cli/client/client.h"

static const char *limit;
static bool json;

static const struct flag flags[] = {
    {"limit", 'l', "N", "maximum results", &limit, NULL},
    {"json", 0, NULL, "as JSON", NULL, &json},
};
static const struct usage usage = {
    .synopsis = "pick KEY [VALUE]",
    .description = "Pick one.",
    .flags = flags,
    .flags_count = sizeof flags / sizeof flags[0],
    .arguments_min = 1,
    .arguments_max = 2,
};

enum { WORDS_MAX = 12 };

struct parsed {
    struct cli cli;
    char *argv[WORDS_MAX];
    char text[256];
    int count, exit_code;
    struct printed printed;
};

/* Parses a command line such as "pick a --limit 3". */
static void parse(struct parsed *p, const char *line)
{
    *p = (struct parsed){.cli = {.subcommand = "pick", .timeout_ms = 5000}};
    limit = "100"; /* a default, which the environment must override */
    json = false;
    int argc = 0;
    snprintf(p->text, sizeof p->text, "%s", line);
    for (char *word = strtok(p->text, " "); word != NULL; word = strtok(NULL, " ")) {
        p->argv[argc++] = word;
    }
    capture_begin(&p->printed);
    p->count = cli_parse(&p->cli, argc, p->argv, &usage, &p->exit_code);
    capture_end(&p->printed);
}

static void assert_usage_error(const char *line, const char *message)
{
    struct parsed p;
    parse(&p, line);
    assert_int_equal(p.count, -1);
    assert_int_equal(p.exit_code, EXIT_USAGE);
    char expected[300];
    snprintf(expected, sizeof expected, "moonkeeper pick: %s\n", message);
    assert_string_equal(p.printed.err, expected);
    assert_string_equal(p.printed.out, "");
    capture_free(&p.printed);
}

static void flags_are_accepted_in_any_position(void **state)
{
    (void)state;
    static const char *const lines[] = {"pick --limit 3 a b --json", "pick a -l3 b --json",
                                        "pick a b --json --limit=3", "pick --json -l 3 a -- b"};
    for (size_t i = 0; i < sizeof lines / sizeof lines[0]; i++) {
        struct parsed p;
        parse(&p, lines[i]);
        assert_int_equal(p.count, 2);
        assert_string_equal(p.argv[0], "a");
        assert_string_equal(p.argv[1], "b");
        assert_string_equal(limit, "3");
        assert_true(json);
        capture_free(&p.printed);
    }
}

static void double_dash_ends_flag_parsing(void **state)
{
    (void)state;
    struct parsed p;
    parse(&p, "pick -- --json -");
    assert_int_equal(p.count, 2);
    assert_string_equal(p.argv[0], "--json");
    assert_string_equal(p.argv[1], "-");
    assert_false(json);
    capture_free(&p.printed);
}

static void global_flags_are_accepted(void **state)
{
    (void)state;
    struct parsed p;
    parse(&p, "pick a -o json -e h:1,h:2 --timeout 2s --color always");
    assert_int_equal(p.count, 1);
    assert_int_equal(p.cli.output, OUTPUT_JSON);
    assert_string_equal(p.cli.endpoints, "h:1,h:2");
    assert_int_equal(p.cli.timeout_ms, 2000);
    assert_true(p.cli.color && p.cli.color_err);
    capture_free(&p.printed);
}

static void flags_override_environment(void **state)
{
    (void)state;
    struct parsed p;
    setenv("MOONKEEPER_LIMIT", "7", 1);
    setenv("MOONKEEPER_TIMEOUT", "1m", 1);
    setenv("MOONKEEPER_OUTPUT", "", 1); /* Empty is equivalent to unset. */
    parse(&p, "pick a");
    assert_string_equal(limit, "7");
    assert_int_equal(p.cli.timeout_ms, 60000);
    capture_free(&p.printed);
    parse(&p, "pick a --limit 8");
    assert_string_equal(limit, "8");
    capture_free(&p.printed);
    unsetenv("MOONKEEPER_LIMIT");
    unsetenv("MOONKEEPER_TIMEOUT");
    unsetenv("MOONKEEPER_OUTPUT");
}

static void variable_for_programs_is_not_a_flag(void **state)
{
    (void)state;
    const char *node = NULL;
    const struct flag flag = {"node", 0, "ID", "member to contact", &node, NULL};
    const struct usage restart = {.flags = &flag, .flags_count = 1};
    char name[] = "restart", *argv[] = {name, NULL};
    struct cli cli = {.subcommand = name};
    int exit_code;
    setenv("MOONKEEPER_NODE", "n1", 1);
    assert_int_equal(cli_parse(&cli, 1, argv, &restart, &exit_code), 0);
    assert_null(node);
    unsetenv("MOONKEEPER_NODE");
}

static void usage_errors_are_one_line(void **state)
{
    (void)state;
    assert_usage_error("pick", "missing argument; usage: moonkeeper pick KEY [VALUE]");
    assert_usage_error("pick a b c", "too many arguments; usage: moonkeeper pick KEY [VALUE]");
    assert_usage_error("pick a --limt 3",
                       "unknown flag --limt; did you mean --limit? See moonkeeper pick --help");
    assert_usage_error("pick a --quux", "unknown flag --quux; see moonkeeper pick --help");
    assert_usage_error("pick a -q", "unknown flag -q; see moonkeeper pick --help");
    assert_usage_error("pick a --limit", "--limit requires a value: N");
    assert_usage_error("pick a --json=yes", "--json takes no value");
    assert_usage_error("pick a -o xml", "invalid --output \"xml\": must be table, json or simple");
    assert_usage_error(
        "pick a --timeout soon",
        "invalid --timeout \"soon\": must be a duration such as 500ms, 30s, 10m, 2h or 7d");
    assert_usage_error("pick a --color maybe",
                       "invalid --color \"maybe\": must be auto, always or never");
}

static void help_lists_subcommand_flags_first(void **state)
{
    (void)state;
    struct parsed p;
    parse(&p, "pick --help");
    assert_int_equal(p.count, -1);
    assert_int_equal(p.exit_code, EXIT_OK);
    static const char expected[] =
        "Usage: moonkeeper pick KEY [VALUE]\n\n"
        "Pick one.\n\n"
        "Flags:\n"
        "  -l, --limit N                  maximum results\n"
        "      --json                     as JSON\n\n"
        "Global flags:\n"
        "  -e, --endpoints HOST:PORT,...  node client addresses, tried in order\n";
    assert_memory_equal(p.printed.out, expected, sizeof expected - 1);
    capture_free(&p.printed);
}

static void durations_have_units(void **state)
{
    (void)state;
    static const struct {
        const char *text;
        uint64_t ms;
        bool warns;
    } good[] = {{"0", 0, false},         {"1000", 1000, true},  {"500ms", 500, false},
                {"1.5s", 1500, false},   {"2m", 120000, false}, {"1h", 3600000, false},
                {"2d", 172800000, false}};
    struct parsed p;
    char line[64];
    for (size_t i = 0; i < sizeof good / sizeof good[0]; i++) {
        snprintf(line, sizeof line, "pick a --timeout=%s", good[i].text);
        parse(&p, line);
        assert_int_equal(p.cli.timeout_ms, good[i].ms);
        assert_int_equal(strstr(p.printed.err, "warning: --timeout") != NULL, good[i].warns);
        capture_free(&p.printed);
    }
    static const char *const bad[] = {"",    "s",   "-1s",    "1\ts", "1w", "1e99s",
                                      "nan", "inf", "0x100d", "0.5",  "1",  "999"};
    for (size_t i = 0; i < sizeof bad / sizeof bad[0]; i++) {
        snprintf(line, sizeof line, "pick a --timeout=%s", bad[i]);
        parse(&p, line);
        assert_int_equal(p.exit_code, EXIT_USAGE);
        capture_free(&p.printed);
    }
    assert_usage_error("pick a --timeout 30",
                       "invalid --timeout \"30\": add a unit, as in 30s or 30ms");
}

static void numbers_must_be_integers_in_range(void **state)
{
    (void)state;
    static const char *const bad[] = {"",    "-1",   "+1",  " 1", "1 ",
                                      "12x", "0x10", "1.5", "x",  "18446744073709551616"};
    uint64_t n = 7;
    for (size_t i = 0; i < sizeof bad / sizeof bad[0]; i++) {
        assert_false(cli_parse_number(bad[i], UINT64_MAX, &n));
    }
    assert_false(cli_parse_number("11", 10, &n));
    assert_int_equal(n, 7);
    assert_true(cli_parse_number("10", 10, &n));
    assert_int_equal(n, 10);
    assert_true(cli_parse_number("18446744073709551615", UINT64_MAX, &n));
    assert_true(n == UINT64_MAX);
}

static const char *hoist_subcommand(char **argv, int argc)
{
    return cli_hoist_subcommand(argc, argv);
}

static void subcommand_is_moved_before_flags(void **state)
{
    (void)state;
    char program[] = "moonkeeper", o[] = "-o", format[] = "json", e[] = "--endpoints=h:1",
         subcommand[] = "kv", action[] = "get", stray[] = "--strange", dash[] = "-";
    char *argv[] = {program, o, format, e, subcommand, action, NULL};
    assert_string_equal(hoist_subcommand(argv, 6), "kv");
    char *expected[] = {program, subcommand, o, format, e, action};
    for (size_t i = 0; i < 6; i++) {
        assert_ptr_equal(argv[i], expected[i]);
    }
    char *unknown[] = {program, stray, subcommand, NULL};
    assert_null(hoist_subcommand(unknown, 3)); /* The next argument could be the flag's value. */
    char *only_flags[] = {program, o, format, NULL};
    assert_null(hoist_subcommand(only_flags, 3));
    char *stdin_word[] = {program, dash, NULL};
    assert_string_equal(hoist_subcommand(stdin_word, 2), "-");
}

static void errors_are_printed_as_text_or_json(void **state)
{
    (void)state;
    struct printed p = {0};
    struct cli cli = {.subcommand = "pick"};
    capture_begin(&p);
    assert_int_equal(cli_fail(&cli, ERR_UNREACHABLE, "no \"way\"", "Pick another one"),
                     EXIT_UNREACHABLE);
    cli.output = OUTPUT_JSON;
    assert_int_equal(cli_fail(&cli, ERR_CONFLICT, NULL, NULL), EXIT_CONFLICT);
    capture_end(&p);
    assert_string_equal(
        p.err, "moonkeeper pick: no \"way\"\n  hint: Pick another one\n"
               "{\"error\":{\"code\":\"conflict\",\"message\":\"the expected version does not "
               "match\"}}\n");
    capture_free(&p);
    assert_int_equal(cli_exit_code(ERR_NOT_LEADER), EXIT_NO_LEADER);
    assert_int_equal(cli_exit_code(ERR_TIMEOUT), EXIT_OUTCOME_UNKNOWN);
    assert_int_equal(cli_exit_code(ERR_FENCED), EXIT_CONFLICT);
    assert_int_equal(cli_exit_code(ERR_IO), EXIT_ERROR);
}

static void invalid_endpoints_are_a_usage_error(void **state)
{
    (void)state;
    static const struct {
        const char *endpoints;
        int exit_code;
    } cases[] = {{NULL, EXIT_OK},          {"h", EXIT_OK},      {"h:1,[::1]:2", EXIT_OK},
                 {"h:70000", EXIT_USAGE},  {"h:x", EXIT_USAGE}, {",", EXIT_USAGE},
                 {"a:1,,b:1", EXIT_USAGE}, {"h:-1", EXIT_USAGE}};
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct printed p = {0};
        struct cli cli = {.subcommand = "status", .endpoints = cases[i].endpoints};
        capture_begin(&p);
        int exit_code = client_check_endpoints(&cli);
        capture_end(&p);
        assert_int_equal(exit_code, cases[i].exit_code);
        capture_free(&p);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(flags_are_accepted_in_any_position),
        cmocka_unit_test(double_dash_ends_flag_parsing),
        cmocka_unit_test(global_flags_are_accepted),
        cmocka_unit_test(flags_override_environment),
        cmocka_unit_test(variable_for_programs_is_not_a_flag),
        cmocka_unit_test(usage_errors_are_one_line),
        cmocka_unit_test(help_lists_subcommand_flags_first),
        cmocka_unit_test(durations_have_units),
        cmocka_unit_test(numbers_must_be_integers_in_range),
        cmocka_unit_test(subcommand_is_moved_before_flags),
        cmocka_unit_test(errors_are_printed_as_text_or_json),
        cmocka_unit_test(invalid_endpoints_are_a_usage_error),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
