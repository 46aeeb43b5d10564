/* Error reporting and exit codes. */
#include <stdarg.h>
#include <stdio.h>

#include "cli/cli.h"
#include "lua/json.h"

int cli_exit_code(enum err e)
{
    switch (e) {
    case ERR_OK:
        return EXIT_OK;
    case ERR_NOT_LEADER:
        return EXIT_NO_LEADER;
    case ERR_UNREACHABLE:
        return EXIT_UNREACHABLE;
    case ERR_TIMEOUT:
    case ERR_OUTCOME_UNKNOWN:
        return EXIT_OUTCOME_UNKNOWN;
    case ERR_CONFLICT:
    case ERR_FENCED:
        return EXIT_CONFLICT;
    default:
        return EXIT_ERROR;
    }
}

static void print_json(const char *code, const char *errmsg, const char *hint)
{
    struct buffer text = {0};
    buffer_add_format(&text, "{\"error\":{\"code\":\"%s\",\"message\":", code);
    json_add_text(&text, bytes_of_string(errmsg));
    if (hint != NULL) {
        buffer_add_format(&text, ",\"try\":");
        json_add_text(&text, bytes_of_string(hint));
    }
    buffer_add_format(&text, "}}\n");
    fputs(buffer_text(&text), stderr);
    buffer_close(&text);
}

int cli_fail(const struct cli *cli, enum err e, const char *errmsg, const char *hint)
{
    if (errmsg == NULL || *errmsg == 0) {
        errmsg = err_message(e);
    }
    char whole[1200];
    if (cli->node != NULL) {
        snprintf(whole, sizeof whole, "%s: %s", cli->node, errmsg);
        errmsg = whole;
    }
    if (cli->output == OUTPUT_JSON) {
        print_json(err_name(e), errmsg, hint);
        return cli_exit_code(e);
    }
    fflush(stdout); /* The error must follow earlier output if both streams go to one place. */
    const char *red = cli->color_err ? "\033[31m" : "", *off = cli->color_err ? "\033[0m" : "";
    struct buffer text = {0};
    buffer_add_format(&text, "%smoonkeeper %s:%s ", red, cli->subcommand, off);
    text_add_printable(&text, bytes_of_string(errmsg), TEXT_MULTILINE);
    if (hint != NULL) {
        buffer_add_format(&text, "\n  hint: ");
        text_add_printable(&text, bytes_of_string(hint), TEXT_MULTILINE);
    }
    fprintf(stderr, "%s\n", buffer_text(&text));
    buffer_close(&text);
    return cli_exit_code(e);
}

int cli_fail_rejected(const struct cli *cli, const char *code, const char *errmsg)
{
    if (cli->output == OUTPUT_JSON) {
        print_json(code, errmsg, NULL);
        return cli_exit_code(ERR_REJECTED);
    }
    struct errmsg text;
    return cli_fail(cli, err_format(&text, ERR_REJECTED, "%s: %s", code, errmsg), text.text, NULL);
}

int cli_usage_error(const struct cli *cli, const char *format, ...)
{
    char text[512];
    va_list args;
    va_start(args, format);
    vsnprintf(text, sizeof text, format, args);
    va_end(args);
    cli_fail(cli, ERR_INVALID, text, NULL);
    return EXIT_USAGE;
}
