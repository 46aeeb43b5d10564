/* moonkeeper propose and moonkeeper query: send commands and queries to state machines. */
#include <stdio.h>
#include <stdlib.h>

#include "cli/cli.h"
#include "cli/client.h"
#include "lua/json.h"
#include "wire/writer.h"

/* Writes the state machine name, operation name and optional JSON arguments. The caller appends the
 * options. */
static int begin_params(const struct cli *cli, int count, char **argv, struct buffer *params)
{
    struct errmsg errmsg = {""};
    struct buffer text = {0};
    write_array(params, 4);
    write_text(params, argv[0]);
    write_text(params, argv[1]);
    if (count < 3) {
        write_nil(params);
        return EXIT_OK;
    }
    int exit_code = cli_read_argument(cli, argv[2], &text);
    if (exit_code == EXIT_OK && json_to_msgpack(buffer_bytes(&text), params, &errmsg) != ERR_OK) {
        exit_code = cli_usage_error(cli, "ARGS: %s; for example '{\"key\":\"a\"}'", errmsg.text);
    }
    buffer_close(&text);
    return exit_code;
}

static int call_and_print(const struct cli *cli, const char *method, struct bytes params)
{
    struct buffer result = {0};
    int exit_code = client_request(cli, method, params, &result);
    if (exit_code == EXIT_OK) {
        exit_code = client_print(cli, buffer_bytes(&result));
    }
    buffer_close(&result);
    return exit_code;
}

int cmd_propose(struct cli *cli, int argc, char **argv)
{
    const char *fence = NULL, *id = NULL;
    bool no_forward = false;
    const struct flag flags[] = {
        {"fence", 0, "TOKEN", "reject the command if a newer fencing token exists", &fence, NULL},
        {"id", 0, "KEY", "idempotency key, remembered for one hour (up to the newest 100,000 keys)",
         &id, NULL},
        {"no-forward", 0, NULL, "fail if the contacted node is not the leader", NULL, &no_forward},
    };
    const struct usage usage = {
        .synopsis = "propose MACHINE COMMAND [ARGS]",
        .description = "Replicate a command, apply it to a state machine and print the result.\n"
                       "ARGS is JSON, or - to read JSON from stdin.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 2,
        .arguments_max = 3,
    };
    struct buffer params = {0};
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    uint64_t token = 0;
    if (fence != NULL && !cli_parse_number(fence, UINT64_MAX, &token)) {
        return cli_usage_error(cli, "invalid --fence \"%s\": must be an integer fencing token",
                               fence);
    }
    exit_code = begin_params(cli, count, argv, &params);
    if (exit_code == EXIT_OK) {
        client_write_command_options(cli, 1u + (fence != NULL), id, &params);
        write_text(&params, "forward");
        write_bool(&params, !no_forward);
        if (fence != NULL) {
            write_text(&params, "fence");
            write_u64(&params, token);
        }
        exit_code = call_and_print(cli, "propose", buffer_bytes(&params));
    }
    buffer_close(&params);
    return exit_code;
}

int cmd_query(struct cli *cli, int argc, char **argv)
{
    const char *level = NULL;
    const struct flag flags[] = {
        {"read", 0, "LEVEL", "linearizable (default), lease or local", &level, NULL},
    };
    const struct usage usage = {
        .synopsis = "query MACHINE NAME [ARGS]",
        .description =
            "Query a state machine and print the result. ARGS is JSON, or - to read from stdin.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 2,
        .arguments_max = 3,
    };
    struct buffer params = {0};
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    exit_code = begin_params(cli, count, argv, &params);
    if (exit_code == EXIT_OK) {
        client_write_options(cli, level != NULL, &params);
        if (level != NULL) {
            write_text(&params, "read");
            write_text(&params, level);
        }
        exit_code = call_and_print(cli, "query", buffer_bytes(&params));
    }
    buffer_close(&params);
    return exit_code;
}
