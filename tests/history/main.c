/* check_history FILE: checks a client history for linearizability, and reports the first
 * inconsistent response. history_file.h describes the formats. A Jepsen log is checked as a
 * register, and EDN as a key-value store.
 *
 * Exit code: 0 legal, 1 illegal, 2 invalid input, 5 search limit exceeded. */
#include <stdio.h>

#include "base/exit_codes.h"
#include "checker/linearizability.h"
#include "history/history_file.h"
#include "os/read_file.h"

enum { FILE_MAX_BYTES = 256 << 20 };

static enum err load_history(const char *path, struct history **history,
                             enum history_format *format, struct errmsg *errmsg)
{
    struct buffer text = {0};
    struct errmsg reason = {0};
    enum err e = read_file_or_stdin(path, FILE_MAX_BYTES, &text, errmsg);
    if (e == ERR_OK) {
        e = history_parse(buffer_bytes(&text), history, format, &reason);
        if (e != ERR_OK) {
            err_format(errmsg, e, "%s: %s", path, reason.text);
        }
    }
    buffer_close(&text);
    return e;
}

static int check(const struct history *history, const struct lin_model *model, const char *path)
{
    static const char *const verdict_names[] = {
        [LIN_LEGAL] = "legal", [LIN_ILLEGAL] = "illegal", [LIN_GAVE_UP] = "gave up"};
    static const int exit_codes[] = {
        [LIN_LEGAL] = EXIT_OK, [LIN_ILLEGAL] = EXIT_ERROR, [LIN_GAVE_UP] = EXIT_OUTCOME_UNKNOWN};
    struct lin_verdict verdict;
    int exit_code = EXIT_USAGE;
    if (linearizable_check(history, model, NULL, &verdict) != ERR_OK) {
        fprintf(stderr, "check_history: %s: %s\n", path, buffer_text(&verdict.explanation));
    } else {
        printf("%s\n%s", verdict_names[verdict.result], buffer_text(&verdict.explanation));
        exit_code = exit_codes[verdict.result];
    }
    lin_verdict_close(&verdict);
    return exit_code;
}

int main(int argc, char **argv)
{
    if (argc != 2) {
        fputs("Usage: check_history FILE\n", stderr);
        return EXIT_USAGE;
    }
    struct history *history;
    enum history_format format;
    struct errmsg errmsg = {0};
    if (load_history(argv[1], &history, &format, &errmsg) != ERR_OK) {
        fprintf(stderr, "check_history: %s\n", errmsg.text);
        return EXIT_USAGE;
    }
    int exit_code = check(history, format == HISTORY_JEPSEN_LOG ? &lin_register : &lin_kv, argv[1]);
    history_free(history);
    return exit_code;
}
