#include "cli/kv_watch.h"

#include <inttypes.h>
#include <stdio.h>

#include "cli/client.h"
#include "lua/json.h"
#include "wire/view.h"
#include "wire/writer.h"

/* Sets *from to the first index after the current commit index. */
static int find_start_index(const struct cli *cli, uint64_t *from)
{
    struct buffer params = {0}, index = {0};
    write_array(&params, 1);
    write_u64(&params, cli->timeout_ms);
    int exit_code = client_request(cli, "barrier", buffer_bytes(&params), &index);
    *from = view_as_u64(buffer_bytes(&index)) + 1;
    buffer_close(&params);
    buffer_close(&index);
    return exit_code;
}

static int fetch_changes(const struct cli *cli, const char *prefix, uint64_t from,
                         struct buffer *reply)
{
    struct buffer params = {0};
    write_array(&params, 3);
    write_text(&params, prefix);
    write_u64(&params, from);
    write_u64(&params, cli->timeout_ms / 2 + 1);
    int exit_code = client_request(cli, "changes", buffer_bytes(&params), reply);
    buffer_close(&params);
    return exit_code;
}

static void print_changes(struct bytes changes)
{
    for (uint32_t i = 0; i < view_count(changes); i++) {
        struct buffer line = {0};
        json_from_msgpack(view_at(changes, i), &(struct json_style){.lenient = true}, &line, NULL);
        puts(buffer_text(&line));
        buffer_close(&line);
    }
    fflush(stdout);
}

int kv_watch(struct cli *cli, int argc, char **argv)
{
    const char *from_text = NULL;
    const struct flag flags[] = {
        {"from", 0, "REVISION", "log index to start from", &from_text, NULL},
    };
    const struct usage usage = {
        .synopsis = "kv watch [PREFIX]",
        .description =
            "Stream changes to keys that start with PREFIX. Each change is a JSON line with the\n"
            "old record, the new record and the log index. To resume without gaps, pass the\n"
            "last index plus 1 to --from.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_max = 1,
    };
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    uint64_t from = 0;
    if (count < 0) {
        return exit_code;
    }
    if (from_text != NULL && (!cli_parse_number(from_text, UINT64_MAX, &from) || from == 0)) {
        return cli_usage_error(cli, "invalid --from \"%s\": must be a log index", from_text);
    }
    exit_code = from == 0 ? find_start_index(cli, &from) : EXIT_OK;
    while (exit_code == EXIT_OK) {
        struct buffer reply = {0};
        exit_code = fetch_changes(cli, count == 1 ? argv[0] : "", from, &reply);
        uint64_t first = view_u64(buffer_bytes(&reply), "compacted");
        if (exit_code == EXIT_OK && first > 0) {
            char message[128];
            snprintf(message, sizeof message,
                     "changes before revision %" PRIu64 " have been compacted; read the keys again",
                     first);
            exit_code = cli_fail(cli, ERR_NOT_FOUND, message, NULL);
        } else if (exit_code == EXIT_OK) {
            print_changes(view_get(buffer_bytes(&reply), "changes"));
            from = view_u64(buffer_bytes(&reply), "next");
        }
        buffer_close(&reply);
    }
    return exit_code;
}
