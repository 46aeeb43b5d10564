/* Converts the text of a flag or an argument to a value. The functions are declared in cli.h. */
#include <ctype.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "cli/cli.h"
#include "os/read_file.h"

enum { STDIN_BYTES_MAX = 64 << 20 };

/* Converts a number with an optional unit to milliseconds. Returns false on invalid input. */
static bool scan_duration(const char *text, double *out_ms, bool *has_unit)
{
    static const struct {
        const char *unit;
        double ms;
    } units[] = {{"", 1}, {"ms", 1}, {"s", 1000}, {"m", 60000}, {"h", 3600000}, {"d", 86400000}};
    const double max_ms = 1e15; /* A double represents all integers up to here exactly. */
    char *end;
    double number = strtod(text, &end);
    /* In a hexadecimal number, the unit d would count as a digit. */
    if (!isdigit((unsigned char)*text) || strpbrk(text, "xX") != NULL) {
        return false;
    }
    for (size_t i = 0; i < sizeof units / sizeof units[0]; i++) {
        if (strcmp(end, units[i].unit) == 0 && number * units[i].ms < max_ms) {
            *out_ms = number * units[i].ms;
            *has_unit = *end != 0;
            return true;
        }
    }
    return false;
}

int cli_parse_duration(const struct cli *cli, const char *flag, const char *text, uint64_t *out_ms)
{
    double ms;
    bool has_unit;
    if (text == NULL) {
        return EXIT_OK;
    }
    if (!scan_duration(text, &ms, &has_unit)) {
        return cli_usage_error(
            cli, "invalid --%s \"%s\": must be a duration such as 500ms, 30s, 10m, 2h or 7d", flag,
            text);
    }
    if (!has_unit && ms > 0) {
        /* A small number was probably meant as seconds, as for sleep and flock. */
        if (ms < 1000) {
            return cli_usage_error(cli, "invalid --%s \"%s\": add a unit, as in %ss or %sms", flag,
                                   text, text, text);
        }
        fprintf(stderr, "warning: --%s %s has no unit and means milliseconds; write %sms\n", flag,
                text, text);
    }
    *out_ms = (uint64_t)ms;
    return EXIT_OK;
}

bool cli_parse_number(const char *text, uint64_t max, uint64_t *out)
{
    char *end;
    errno = 0;
    unsigned long long number = strtoull(text, &end, 10);
    if (!isdigit((unsigned char)*text) || *end != 0 || errno != 0 || number > max) {
        return false;
    }
    *out = number;
    return true;
}

int cli_read_argument(const struct cli *cli, const char *argument, struct buffer *out)
{
    if (strcmp(argument, "-") != 0) {
        buffer_add_bytes(out, bytes_of_string(argument));
        return EXIT_OK;
    }
    struct errmsg errmsg = {""};
    enum err e = read_file_or_stdin("-", STDIN_BYTES_MAX, out, &errmsg);
    if (e == ERR_TOO_LARGE) {
        return cli_fail(cli, e, errmsg.text,
                        "Send less data on standard input or, if the command takes a file, pass "
                        "its name instead of -");
    }
    return e == ERR_OK ? EXIT_OK : cli_fail(cli, e, errmsg.text, NULL);
}
