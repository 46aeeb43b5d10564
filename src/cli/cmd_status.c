/* moonkeeper status: queries every member and prints one table. Lag, round-trip time and lease come
 * from the leader. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "cli/apps.h"
#include "cli/cli.h"
#include "cli/client.h"
#include "cli/credentials.h"
#include "cli/table.h"
#include "wire/membership.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { MEMBER_TIMEOUT_US = 1000000, CLOCK_MS_MAX = 10000 };

/* A member and its status reply, if any. */
struct row {
    char id[MEMBER_NAME_MAX + 1];
    char client[MEMBER_ADDRESS_MAX + 1];
    bool voter, replied;
    int64_t clock_ms; /* wall clock offset from this host, including reply latency */
    struct buffer status;
};

struct overview {
    struct row rows[RAFT_MEMBERS_MAX];
    uint32_t rows_count;
    const struct row *leader; /* self-reported leader with the highest term, or NULL */
    uint32_t replied;
};

/* ---- gathering ------------------------------------------------------------------------------ */

static int compare_ids(const void *a, const void *b)
{
    return strcmp(((const struct row *)a)->id, ((const struct row *)b)->id);
}

static bool claims_leadership(const struct row *row)
{
    char role[32];
    return row->replied &&
           strcmp(view_text(buffer_bytes(&row->status), "role", role, sizeof role), "leader") == 0;
}

static void record_reply(struct row *row)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    row->replied = true;
    row->clock_ms = (int64_t)view_u64(buffer_bytes(&row->status), "wall_ms") -
                    ((int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000);
}

/* Fetches a member's status. A local client goes through the local node, the only one that can
 * authenticate it. */
static void fetch_member_status(struct row *row, const struct cli *cli, uint64_t timeout_us)
{
    struct errmsg errmsg;
    struct buffer params = {0};
    bool is_local = credentials_is_local(cli);
    if (row->client[0] == 0) {
        return;
    }
    write_array(&params, is_local);
    if (is_local) {
        write_text(&params, row->id);
    }
    if (client_call(cli, is_local ? credentials_endpoints(cli) : row->client, "status",
                    buffer_bytes(&params), timeout_us, &row->status, &errmsg) == ERR_OK) {
        record_reply(row);
    }
    buffer_close(&params);
}

/* Collects all members' statuses, starting from the reply of the first contacted node. */
static void collect_statuses(const struct cli *cli, struct bytes own, struct overview *o)
{
    char own_id[64];
    struct bytes members = view_get(own, "members");
    uint64_t timeout_us = cli->timeout_ms * 1000;
    view_text(own, "id", own_id, sizeof own_id);
    o->rows_count = view_count(members);
    o->rows_count = o->rows_count < RAFT_MEMBERS_MAX ? o->rows_count : RAFT_MEMBERS_MAX;
    for (uint32_t i = 0; i < o->rows_count; i++) {
        struct bytes m = view_at(members, i);
        struct row *row = &o->rows[i];
        view_text(m, "id", row->id, sizeof row->id);
        view_text(m, "client", row->client, sizeof row->client);
        row->voter = view_bool(m, "voter");
        if (strcmp(row->id, own_id) == 0) {
            buffer_add_bytes(&row->status, own);
            record_reply(row);
        } else {
            fetch_member_status(row, cli,
                                timeout_us < MEMBER_TIMEOUT_US ? timeout_us : MEMBER_TIMEOUT_US);
        }
    }
    if (o->rows_count == 0) { /* The node has not joined a cluster yet. */
        struct row *row = &o->rows[o->rows_count++];
        memcpy(row->id, own_id, sizeof row->id);
        view_text(own, "client", row->client, sizeof row->client);
        row->replied = true;
        buffer_add_bytes(&row->status, own);
    }
    qsort(o->rows, o->rows_count, sizeof o->rows[0], compare_ids);
    for (uint32_t i = 0; i < o->rows_count; i++) {
        const struct row *row = &o->rows[i];
        o->replied += row->replied;
        if (claims_leadership(row) &&
            (o->leader == NULL || view_u64(buffer_bytes(&row->status), "term") >
                                      view_u64(buffer_bytes(&o->leader->status), "term"))) {
            o->leader = row;
        }
    }
}

/* Returns the leader's peer record for a member. Empty for the leader itself or if there is no
 * leader. */
static struct bytes find_peer_record(const struct overview *o, const struct row *row)
{
    if (o->leader == NULL) {
        return bytes_of(NULL, 0);
    }
    struct bytes peers = view_get(buffer_bytes(&o->leader->status), "peers");
    for (uint32_t i = 0; i < view_count(peers); i++) {
        struct bytes peer = view_at(peers, i);
        char id[64];
        if (strcmp(view_text(peer, "id", id, sizeof id), row->id) == 0) {
            return peer;
        }
    }
    return bytes_of(NULL, 0);
}

/* ---- printing ------------------------------------------------------------------------------- */

static enum table_style role_style(const char *role)
{
    return strcmp(role, "leader") == 0     ? TABLE_GOOD
           : strcmp(role, "follower") == 0 ? TABLE_PLAIN
           : strcmp(role, "learner") == 0  ? TABLE_PLAIN
                                           : TABLE_WARN;
}

static void add_duration_cell(struct table *t, uint64_t ms)
{
    uint64_t s = ms / 1000;
    if (s < 60) {
        table_cell(t, TABLE_PLAIN, "%.1f s", (double)ms / 1e3);
    } else if (s < 3600) {
        table_cell(t, TABLE_PLAIN, "%" PRIu64 " m %02" PRIu64 " s", s / 60, s % 60);
    } else {
        table_cell(t, TABLE_PLAIN, "%" PRIu64 " h %02" PRIu64 " m", s / 3600, s / 60 % 60);
    }
}

static void add_rtt_cell(struct table *t, struct bytes known, uint64_t us)
{
    if (view_is_nil(known)) {
        table_cell(t, TABLE_DIM, "-");
    } else {
        table_cell(t, TABLE_PLAIN, "%.2f ms", (double)us / 1e3);
    }
}

static void add_unreachable_row(struct table *t, const struct row *row)
{
    table_cell(t, TABLE_BAD, "%s", row->client[0] != 0 ? "unreachable" : "unknown");
    for (int i = 0; i < 6; i++) {
        table_cell(t, TABLE_DIM, "-");
    }
    table_cell(t, TABLE_PLAIN, "%s", row->client);
}

static void print_row(struct table *t, const struct overview *o, const struct row *row)
{
    table_cell(t, TABLE_PLAIN, "%s", row->id);
    if (!row->replied) {
        add_unreachable_row(t, row);
        return;
    }
    struct bytes s = buffer_bytes(&row->status), seen = find_peer_record(o, row);
    char role[32];
    view_text(s, "role", role, sizeof role);
    table_cell(t, role_style(role), "%s", role);
    table_cell(t, TABLE_PLAIN, "%" PRIu64, view_u64(s, "term"));
    table_cell(t, TABLE_PLAIN, "%" PRIu64, view_u64(s, "commit_index"));
    if (seen.size > 0) {
        uint64_t lag = view_u64(seen, "lag");
        table_cell(t, lag > 1000 ? TABLE_WARN : TABLE_PLAIN, "%" PRIu64, lag);
        add_rtt_cell(t, view_get(seen, "rtt_us"), view_u64(seen, "rtt_us"));
    } else {
        table_cell(t, TABLE_DIM, "-");
        table_cell(t, TABLE_DIM, "-");
    }
    if (row == o->leader) {
        table_cell(t, TABLE_PLAIN, "%" PRIu64 " ms", view_u64(s, "lease_remaining_ms"));
    } else {
        table_cell(t, TABLE_DIM, "-");
    }
    add_duration_cell(t, view_u64(s, "uptime_ms"));
    table_cell(t, TABLE_PLAIN, "%s", row->client);
}

static bool has_full_disk(struct bytes status)
{
    return view_bool(view_get(status, "disk"), "full");
}

static void print_disk(const struct cli *cli, struct bytes status)
{
    char id[64];
    if (has_full_disk(status)) {
        printf("%s%s: disk is full; the node rejects commands and avoids leadership until space is "
               "freed%s\n",
               cli->color ? "\033[31m" : "", view_text(status, "id", id, sizeof id),
               cli->color ? "\033[0m" : "");
    }
}

static void print_quota_warnings(const struct cli *cli, struct bytes status)
{
    struct bytes warnings = view_get(view_get(view_get(status, "state"), "quota"), "warnings");
    for (uint32_t i = 0; i < view_count(warnings); i++) {
        char id[64];
        struct reader r = reader_of(view_at(warnings, i));
        struct bytes text = read_str(&r, SIZE_MAX);
        printf("%s%s: %.*s%s\n", cli->color ? "\033[33m" : "",
               view_text(status, "id", id, sizeof id), (int)text.size, (const char *)text.data,
               cli->color ? "\033[0m" : "");
    }
}

static int compare_clocks(const void *a, const void *b)
{
    int64_t left = *(const int64_t *)a, right = *(const int64_t *)b;
    return (left > right) - (left < right);
}

/* Warns about wall clocks far from the median. Skew affects only timestamps and cron schedules. */
static void print_clock_skew(const struct cli *cli, const struct overview *o)
{
    int64_t clocks_ms[RAFT_MEMBERS_MAX];
    uint32_t count = 0;
    for (uint32_t i = 0; i < o->rows_count; i++) {
        if (o->rows[i].replied && view_u64(buffer_bytes(&o->rows[i].status), "wall_ms") > 0) {
            clocks_ms[count++] = o->rows[i].clock_ms;
        }
    }
    qsort(clocks_ms, count, sizeof clocks_ms[0], compare_clocks);
    for (uint32_t i = 0; i < o->rows_count && count > 0; i++) {
        const struct row *row = &o->rows[i];
        int64_t ahead_ms = row->clock_ms - clocks_ms[count / 2];
        if (row->replied && view_u64(buffer_bytes(&row->status), "wall_ms") > 0 &&
            llabs(ahead_ms) > CLOCK_MS_MAX) {
            printf("%s%s: clock is %lld s %s the other nodes; synchronize it (timedatectl), "
                   "because cron schedules use the leader's time%s\n",
                   cli->color ? "\033[33m" : "", row->id, llabs(ahead_ms) / 1000,
                   ahead_ms > 0 ? "ahead of" : "behind", cli->color ? "\033[0m" : "");
        }
    }
}

/* Warns if too few voters have disk space to commit a command. */
static void print_writes_blocked(const struct cli *cli, const struct overview *o)
{
    uint32_t voters = 0, full = 0;
    for (uint32_t i = 0; i < o->rows_count; i++) {
        const struct row *row = &o->rows[i];
        voters += row->voter;
        full += row->voter && row->replied && has_full_disk(buffer_bytes(&row->status));
    }
    if (full > 0 && voters - full <= voters / 2) {
        printf("%swrites are blocked: the disks of %" PRIu32 " of %" PRIu32 " voters are full%s\n",
               cli->color ? "\033[31m" : "", full, voters, cli->color ? "\033[0m" : "");
    }
}

/* Prints hints about unreachable members. */
static void print_hints(const struct overview *o, struct bytes own)
{
    uint64_t quorum = view_u64(own, "quorum");
    if (!view_is_nil(view_get(own, "wait_reason"))) {
        return; /* there is no cluster yet */
    }
    if (o->replied < quorum) {
        printf("  try: starting nodes until %" PRIu64
               " are reachable, and moonkeeper status on another host in case this one is "
               "partitioned. Only if a majority is permanently lost: moonkeeper recover\n",
               quorum);
    }
    for (uint32_t i = 0; i < o->rows_count && o->leader != NULL; i++) {
        if (!o->rows[i].replied) {
            printf("  try: starting %s and checking its log. If its host or disk is permanently "
                   "lost: moonkeeper members replace %s\n",
                   o->rows[i].id, o->rows[i].id);
        }
    }
}

static void print_not_joined(const struct cli *cli, struct bytes status)
{
    char id[64], reason[1024];
    struct bytes waits = view_get(status, "wait_reason");
    if (!view_is_nil(waits)) {
        printf("%s%s has not joined a cluster: %s%s\n", cli->color ? "\033[33m" : "",
               view_text(status, "id", id, sizeof id),
               view_text(status, "wait_reason", reason, sizeof reason),
               cli->color ? "\033[0m" : "");
    }
}

/* Prints a member's error as seen by the leader, or by the contacted node if there is no leader. */
static void print_peer_error(const struct cli *cli, struct bytes own, const struct overview *o,
                             const struct row *row)
{
    struct bytes leader_status = o->leader != NULL ? buffer_bytes(&o->leader->status) : own;
    char reason[1024];
    struct bytes peers = view_get(leader_status, "peers");
    for (uint32_t i = 0; i < view_count(peers); i++) {
        struct bytes peer = view_at(peers, i);
        char id[64];
        if (strcmp(view_text(peer, "id", id, sizeof id), row->id) == 0 &&
            !view_is_nil(view_get(peer, "error"))) {
            printf("%s%s is unhealthy: %s%s\n", cli->color ? "\033[31m" : "", row->id,
                   view_text(peer, "error", reason, sizeof reason), cli->color ? "\033[0m" : "");
        }
    }
}

/* Reports a node that cannot apply the next log entry. */
static void print_stuck(const struct cli *cli, struct bytes status)
{
    char id[64], message[1024];
    struct bytes stuck = view_get(status, "stuck");
    if (!view_is_nil(stuck)) {
        printf("%s%s is stuck: %s%s\n", cli->color ? "\033[31m" : "",
               view_text(status, "id", id, sizeof id),
               view_text(stuck, "message", message, sizeof message), cli->color ? "\033[0m" : "");
    }
}

static void print_quarantine(const struct cli *cli, struct bytes status)
{
    char id[64], message[1024];
    struct bytes quarantine = view_get(status, "quarantine");
    if (!view_is_nil(quarantine)) {
        printf("%s%s is quarantined: %s%s\n", cli->color ? "\033[31m" : "",
               view_text(status, "id", id, sizeof id),
               view_text(quarantine, "message", message, sizeof message),
               cli->color ? "\033[0m" : "");
    }
}

static void print_duplicates(const struct cli *cli, const struct row *row)
{
    struct bytes peers = view_get(buffer_bytes(&row->status), "peers");
    for (uint32_t i = 0; i < view_count(peers); i++) {
        char report[1024];
        if (*view_text(view_at(peers, i), "duplicate", report, sizeof report) != 0) {
            printf("%s%s rejected a clone: %s%s\n", cli->color ? "\033[33m" : "", row->id, report,
                   cli->color ? "\033[0m" : "");
        }
    }
}

static void print_divergence(const struct cli *cli, struct bytes status)
{
    char message[1024];
    struct bytes differs = view_get(status, "diverged");
    if (!view_is_nil(differs)) {
        printf("%s%s%s\n", cli->color ? "\033[31m" : "",
               view_text(differs, "message", message, sizeof message), cli->color ? "\033[0m" : "");
    }
}

static void print_table(const struct cli *cli, struct bytes own, const struct overview *o)
{
    struct table *t =
        table_new("NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS", cli->color);
    for (uint32_t i = 0; i < o->rows_count; i++) {
        print_row(t, o, &o->rows[i]);
    }
    table_print(t, stdout);
    table_free(t);
    char cluster[64];
    printf("\n"
           "cluster %s: %" PRIu32 " of %" PRIu32 " nodes reachable, quorum is %" PRIu64 "%s\n",
           view_text(own, "cluster", cluster, sizeof cluster), o->replied, o->rows_count,
           view_u64(own, "quorum"), o->leader == NULL ? "; there is no leader" : "");
    print_divergence(cli, own);
    print_writes_blocked(cli, o);
    print_clock_skew(cli, o);
    struct buffer statuses = {0};
    for (uint32_t i = 0; i < o->rows_count; i++) {
        print_peer_error(cli, own, o, &o->rows[i]);
        if (o->rows[i].replied) {
            print_not_joined(cli, buffer_bytes(&o->rows[i].status));
            print_disk(cli, buffer_bytes(&o->rows[i].status));
            print_quarantine(cli, buffer_bytes(&o->rows[i].status));
            print_duplicates(cli, &o->rows[i]);
            print_quota_warnings(cli, buffer_bytes(&o->rows[i].status));
            print_stuck(cli, buffer_bytes(&o->rows[i].status));
            buffer_add_bytes(&statuses, buffer_bytes(&o->rows[i].status));
        }
    }
    apps_print_failed(cli, buffer_bytes(&statuses));
    buffer_close(&statuses);
    print_hints(o, own);
}

static int print_json(const struct cli *cli, struct bytes own, const struct overview *o)
{
    struct buffer out = {0};
    char text[64];
    write_map(&out, 3);
    write_text(&out, "cluster");
    write_text(&out, view_text(own, "cluster", text, sizeof text));
    write_text(&out, "leader");
    if (o->leader != NULL) {
        write_text(&out, o->leader->id);
    } else {
        write_nil(&out);
    }
    write_text(&out, "nodes");
    write_array(&out, o->rows_count);
    for (uint32_t i = 0; i < o->rows_count; i++) {
        if (o->rows[i].replied) {
            write_raw(&out, buffer_bytes(&o->rows[i].status));
        } else {
            write_map(&out, 3);
            write_text(&out, "id");
            write_text(&out, o->rows[i].id);
            write_text(&out, "client");
            write_text(&out, o->rows[i].client);
            write_text(&out, "role");
            write_nil(&out);
        }
    }
    int exit_code = client_print(cli, buffer_bytes(&out));
    buffer_close(&out);
    return exit_code;
}

static void print_simple(const struct overview *o)
{
    for (uint32_t i = 0; i < o->rows_count; i++) {
        char role[32];
        const struct row *row = &o->rows[i];
        printf("%s %s\n", row->id,
               row->replied ? view_text(buffer_bytes(&row->status), "role", role, sizeof role)
                            : "unreachable");
    }
}

static bool are_all_healthy(const struct overview *o)
{
    for (uint32_t i = 0; i < o->rows_count; i++) {
        const struct row *row = &o->rows[i];
        struct bytes status = buffer_bytes(&row->status);
        if (!row->replied || !view_is_nil(view_get(status, "wait_reason")) ||
            has_full_disk(status) || !view_is_nil(view_get(status, "quarantine"))) {
            return false;
        }
    }
    return true;
}

int cmd_status(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {
        .synopsis = "status",
        .description =
            "Show all nodes: role, term, log positions, lag, round trip and lease. Any node\n"
            "can be asked; it names the others, and why one does not take part. Exits with\n"
            "3 when there is no leader, with 1 when a member is missing, quarantined or\n"
            "out of disk space.",
    };
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    struct buffer own = {0};
    struct overview o = {.rows_count = 0};
    exit_code = client_request(cli, "status", bytes_of(NULL, 0), &own);
    if (exit_code == EXIT_OK) {
        client_trust_members(cli, buffer_bytes(&own));
        collect_statuses(cli, buffer_bytes(&own), &o);
        if (cli->output == OUTPUT_TABLE) {
            print_table(cli, buffer_bytes(&own), &o);
        } else if (cli->output == OUTPUT_JSON) {
            exit_code = print_json(cli, buffer_bytes(&own), &o);
        } else {
            print_simple(&o);
        }
        if (exit_code == EXIT_OK && o.leader == NULL) {
            exit_code = EXIT_NO_LEADER;
        } else if (exit_code == EXIT_OK && !are_all_healthy(&o)) {
            exit_code = EXIT_ERROR;
        }
    }
    for (uint32_t i = 0; i < o.rows_count; i++) {
        buffer_close(&o.rows[i].status);
    }
    buffer_close(&own);
    return exit_code;
}
