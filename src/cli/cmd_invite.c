/* moonkeeper invite: creates a join token. */
#include <inttypes.h>
#include <stdio.h>

#include "cli/cli.h"
#include "cli/client.h"
#include "cli/token_text.h"
#include "raft/raft.h"
#include "wire/writer.h"

enum { MS_PER_MINUTE = 60000, DAY_MINUTES = 24 * 60 };

/* Derives a name such as "invited-3f9a01" for use with `members list` and `members remove`. */
static void format_invitation_name(const uint8_t hash[TOKEN_HASH_BYTES], char out[32])
{
    snprintf(out, 32, "invited-%02x%02x%02x", hash[0], hash[1], hash[2]);
}

int cmd_invite(struct cli *cli, int argc, char **argv)
{
    const char *hosts = "1", *time = NULL;
    const struct flag flags[] = {
        {"hosts", 0, "N", "number of hosts that may use the token (default: 1)", &hosts, NULL},
        {"for", 0, "TIME", "token lifetime, e.g. 90m (default: 24h)", &time, NULL},
    };
    const struct usage usage = {
        .synopsis = "invite [--hosts N] [--for TIME]",
        .description =
            "Create a join token and print the moonkeeper join command for the new host.\n"
            "The token is shown only once. Use moonkeeper members list to see invitations and\n"
            "members remove to revoke them.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
    };
    int exit_code;
    uint64_t count, ms = (uint64_t)DAY_MINUTES * MS_PER_MINUTE;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    if (!cli_parse_number(hosts, RAFT_MEMBERS_MAX, &count) || count == 0) {
        return cli_usage_error(cli, "invalid --hosts \"%s\": must be between 1 and %d", hosts,
                               RAFT_MEMBERS_MAX);
    }
    if (time != NULL && (!cli_parse_duration(time, &ms) || ms < MS_PER_MINUTE)) {
        return cli_usage_error(
            cli, "invalid --for \"%s\": must be a duration of at least 1m, such as 90m or 24h",
            time);
    }
    uint8_t hash[TOKEN_HASH_BYTES];
    char name[32];
    struct buffer token = {0}, params = {0}, result = {0};
    exit_code = token_text_make_invitation(cli, &token, hash);
    if (exit_code == EXIT_OK) {
        format_invitation_name(hash, name);
        write_array(&params, 5);
        write_text(&params, name);
        write_bin(&params, bytes_of(hash, sizeof hash));
        write_u64(&params, count);
        write_u64(&params, ms / MS_PER_MINUTE);
        write_u64(&params, cli->timeout_ms);
        exit_code = client_request(cli, "members_invite", buffer_bytes(&params), &result);
    }
    if (exit_code == EXIT_OK) {
        printf("moonkeeper join %s\n", buffer_text(&token));
        fflush(stdout);
        fprintf(stderr,
                "Run this on the new host, then start its node. The token is valid for %" PRIu64
                " host%s and %" PRIu64 " minutes; to revoke it: moonkeeper members remove %s\n",
                count, count == 1 ? "" : "s", ms / MS_PER_MINUTE, name);
    }
    buffer_close(&token);
    buffer_close(&params);
    buffer_close(&result);
    return exit_code;
}
