/* moonkeeper check-history: checks a client history for linearizability. */
#include <stdio.h>
#include <string.h>

#include "checker/history_file.h"
#include "checker/linearizability.h"
#include "cli/cli.h"
#include "cli/read_file.h"
#include "lua/json.h"

enum { FILE_MAX_BYTES = 256 << 20 };

static enum err load_history(const char *path, struct history **history,
                             enum history_format *format, struct errmsg *errmsg)
{
    struct buffer text = {0};
    struct errmsg reason = {0};
    enum err e = read_file(path, FILE_MAX_BYTES, &text, errmsg);
    if (e == ERR_OK) {
        e = history_parse(buffer_bytes(&text), history, format, &reason);
        if (e != ERR_OK) {
            err_format(errmsg, e, "%s: %s", path, reason.text);
        }
    }
    buffer_close(&text);
    return e;
}

static const char *const verdict_names[] = {
    [LIN_LEGAL] = "legal", [LIN_ILLEGAL] = "illegal", [LIN_GAVE_UP] = "gave up"};

static void print_json(const struct history *history, const struct lin_model *model,
                       struct lin_verdict *v)
{
    struct buffer out = {0};
    uint32_t operations_count, events_count;
    history_operations(history, &operations_count);
    const struct history_event *events = history_events(history, &events_count);
    buffer_add_format(
        &out, "{\"verdict\":\"%s\",\"model\":\"%s\",\"operations\":%u,\"events\":%u,\"steps\":%llu",
        verdict_names[v->result], lin_model_name(model), operations_count, events_count,
        (unsigned long long)v->steps);
    if (v->result == LIN_ILLEGAL) {
        buffer_add_format(&out, ",\"prefix_events\":%u,\"line\":%llu,\"shortest\":%s", v->events,
                          (unsigned long long)events[v->events - 1].position,
                          v->is_shortest ? "true" : "false");
    }
    if (v->explanation.size > 0) {
        buffer_add_format(&out, ",\"explanation\":");
        json_add_text(&out, buffer_bytes(&v->explanation));
    }
    printf("%s}\n", buffer_text(&out));
    buffer_close(&out);
}

static void print_verdict(const struct cli *cli, const struct history *history,
                          const struct lin_model *model, struct lin_verdict *v)
{
    if (cli->output == OUTPUT_JSON) {
        print_json(history, model, v);
    } else if (cli->output == OUTPUT_SIMPLE) {
        puts(verdict_names[v->result]);
    } else {
        const char *color = v->result == LIN_LEGAL ? "\033[32m" : "\033[31m";
        printf("%s%s%s\n%s", cli->color ? color : "", verdict_names[v->result],
               cli->color ? "\033[0m" : "", buffer_text(&v->explanation));
    }
}

/* Reports bad input as a usage error, because exit code 1 means "not linearizable". */
static int fail(const struct cli *cli, enum err e, const char *errmsg)
{
    cli_fail(cli, e, errmsg, NULL);
    return EXIT_USAGE;
}

static int check(const struct cli *cli, const struct history *history,
                 const struct lin_model *model, const char *path)
{
    static const int exit_codes[] = {
        [LIN_LEGAL] = EXIT_OK, [LIN_ILLEGAL] = EXIT_ERROR, [LIN_GAVE_UP] = EXIT_OUTCOME_UNKNOWN};
    struct lin_verdict verdict;
    enum err e = linearizable_check(history, model, NULL, &verdict);
    int exit_code;
    if (e != ERR_OK) {
        struct errmsg errmsg;
        err_format(&errmsg, e, "%s: %s", path, buffer_text(&verdict.explanation));
        exit_code = fail(cli, e, errmsg.text);
    } else {
        print_verdict(cli, history, model, &verdict);
        exit_code = exit_codes[verdict.result];
    }
    lin_verdict_close(&verdict);
    return exit_code;
}

int cmd_check_history(struct cli *cli, int argc, char **argv)
{
    const char *model_name = NULL;
    const struct flag flags[] = {
        {"model", 'm', "MODEL", "register or kv (default: inferred from the file format)",
         &model_name, NULL},
    };
    const struct usage usage = {
        .synopsis = "check-history FILE [--model register|kv]",
        .description =
            "Check whether a client history of a register or key-value store is linearizable,\n"
            "that is, whether some sequential order is consistent with all responses and with\n"
            "real-time order. If not, report the first inconsistent response.\n\n"
            "FILE (- for standard input) has one event per line, in either format:\n"
            "  INFO  jepsen.util - 3 :invoke :cas [1 4]\n"
            "  {:process 3, :type :invoke, :f :append, :key \"a\", :value \"x\"}\n"
            "Failed operations (:fail) had no effect. Indeterminate operations (:info) may take\n"
            "effect at any later time.\n\n"
            "Exit code: 0 legal, 1 illegal, 2 invalid input, 5 search limit exceeded.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 1,
        .arguments_max = 1,
    };
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    const struct lin_model *model = model_name == NULL ? NULL : lin_model_find(model_name);
    if (model_name != NULL && model == NULL) {
        return cli_usage_error(cli, "invalid --model \"%s\": must be register or kv", model_name);
    }
    struct history *history;
    enum history_format format;
    struct errmsg errmsg = {0};
    enum err e = load_history(argv[0], &history, &format, &errmsg);
    if (e != ERR_OK) {
        return fail(cli, e, errmsg.text);
    }
    if (model == NULL) {
        model = format == HISTORY_JEPSEN_LOG ? &lin_register : &lin_kv;
    }
    exit_code = check(cli, history, model, argv[0]);
    history_free(history);
    return exit_code;
}
