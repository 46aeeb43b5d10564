/* moonkeeper status: one table for all nodes. Each member is asked for itself; what only the leader
 * knows (lag, round trip, lease) comes from the leader. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "cli/apps.h"
#include "cli/cli.h"
#include "cli/client.h"
#include "cli/table.h"
#include "cli/who.h"
#include "wire/membership.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { MEMBER_TIMEOUT_US = 1000000, CLOCK_MS_MAX = 10000 };

/* A member, and its own status if it answered. */
struct row {
    char id[MEMBER_NAME_MAX + 1];
    char client[MEMBER_ADDRESS_MAX + 1];
    bool voter, answered;
    int64_t clock_ms; /* its clock on the wall, as seen by ours; what it took to answer is in it */
    struct buffer status;
};

struct overview {
    struct row rows[RAFT_MEMBERS_MAX];
    uint32_t rows_count;
    const struct row *leader; /* the one that says so of itself in the highest term; or NULL */
    uint32_t answered;
};

/* ---- gathering ------------------------------------------------------------------------------ */

static int by_id(const void *a, const void *b)
{
    return strcmp(((const struct row *)a)->id, ((const struct row *)b)->id);
}

static bool says_it_leads(const struct row *row)
{
    char role[32];
    return row->answered &&
           strcmp(view_text(buffer_bytes(&row->status), "role", role, sizeof role), "leader") == 0;
}

static void note_answer(struct row *row)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    row->answered = true;
    row->clock_ms = (int64_t)view_u64(buffer_bytes(&row->status), "wall_ms") -
                    ((int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000);
}

/* By the node that was asked first, where we are known only to that. */
static void ask_member(struct row *row, const struct cli *cli, uint64_t timeout_us)
{
    struct why why;
    struct buffer params = {0};
    bool is_local = who_is_local(cli);
    if (row->client[0] == 0) {
        return;
    }
    write_array(&params, is_local);
    if (is_local) {
        write_text(&params, row->id);
    }
    if (client_ask(cli, is_local ? who_endpoints(cli) : row->client, "status",
                   buffer_bytes(&params), timeout_us, &row->status, &why) == ERR_OK) {
        note_answer(row);
    }
    buffer_close(&params);
}

/* own: the status of the node that was asked first. */
static void gather(const struct cli *cli, struct bytes own, struct overview *o)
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
            note_answer(row);
        } else {
            ask_member(row, cli, timeout_us < MEMBER_TIMEOUT_US ? timeout_us : MEMBER_TIMEOUT_US);
        }
    }
    if (o->rows_count == 0) { /* it is in no cluster yet */
        struct row *row = &o->rows[o->rows_count++];
        memcpy(row->id, own_id, sizeof row->id);
        view_text(own, "client", row->client, sizeof row->client);
        row->answered = true;
        buffer_add_bytes(&row->status, own);
    }
    qsort(o->rows, o->rows_count, sizeof o->rows[0], by_id);
    for (uint32_t i = 0; i < o->rows_count; i++) {
        const struct row *row = &o->rows[i];
        o->answered += row->answered;
        if (says_it_leads(row) &&
            (o->leader == NULL || view_u64(buffer_bytes(&row->status), "term") >
                                      view_u64(buffer_bytes(&o->leader->status), "term"))) {
            o->leader = row;
        }
    }
}

/* What the leader knows of a member; empty if it is the leader itself, or there is none. */
static struct bytes leaders_view(const struct overview *o, const struct row *row)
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

static enum table_style style_of(const char *role)
{
    return strcmp(role, "leader") == 0     ? TABLE_GOOD
           : strcmp(role, "follower") == 0 ? TABLE_PLAIN
           : strcmp(role, "learner") == 0  ? TABLE_PLAIN
                                           : TABLE_WARN;
}

static void duration_cell(struct table *t, uint64_t ms)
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

static void round_trip_cell(struct table *t, struct bytes known, uint64_t us)
{
    if (view_is_nil(known)) {
        table_cell(t, TABLE_DIM, "-");
    } else {
        table_cell(t, TABLE_PLAIN, "%.2f ms", (double)us / 1e3);
    }
}

static void absent_row(struct table *t, const struct row *row)
{
    table_cell(t, TABLE_BAD, "%s", row->client[0] != 0 ? "no answer" : "not heard of");
    for (int i = 0; i < 6; i++) {
        table_cell(t, TABLE_DIM, "-");
    }
    table_cell(t, TABLE_PLAIN, "%s", row->client);
}

static void print_row(struct table *t, const struct overview *o, const struct row *row)
{
    table_cell(t, TABLE_PLAIN, "%s", row->id);
    if (!row->answered) {
        absent_row(t, row);
        return;
    }
    struct bytes s = buffer_bytes(&row->status), seen = leaders_view(o, row);
    char role[32];
    view_text(s, "role", role, sizeof role);
    table_cell(t, style_of(role), "%s", role);
    table_cell(t, TABLE_PLAIN, "%" PRIu64, view_u64(s, "term"));
    table_cell(t, TABLE_PLAIN, "%" PRIu64, view_u64(s, "commit_index"));
    if (seen.size > 0) {
        uint64_t lag = view_u64(seen, "lag");
        table_cell(t, lag > 1000 ? TABLE_WARN : TABLE_PLAIN, "%" PRIu64, lag);
        round_trip_cell(t, view_get(seen, "rtt_us"), view_u64(seen, "rtt_us"));
    } else {
        table_cell(t, TABLE_DIM, "-");
        table_cell(t, TABLE_DIM, "-");
    }
    if (row == o->leader) {
        table_cell(t, TABLE_PLAIN, "%" PRIu64 " ms", view_u64(s, "lease_remaining_ms"));
    } else {
        table_cell(t, TABLE_DIM, "-");
    }
    duration_cell(t, view_u64(s, "uptime_ms"));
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
        printf("%s%s: its disk is full: it takes no commands, and leaves leadership to nodes "
               "that have room. Make room there%s\n",
               cli->colour ? "\033[31m" : "", view_text(status, "id", id, sizeof id),
               cli->colour ? "\033[0m" : "");
    }
}

static void print_quota_warnings(const struct cli *cli, struct bytes status)
{
    struct bytes warnings = view_get(view_get(view_get(status, "state"), "quota"), "warnings");
    for (uint32_t i = 0; i < view_count(warnings); i++) {
        char id[64];
        struct reader r = reader_of(view_at(warnings, i));
        struct bytes text = read_str(&r, SIZE_MAX);
        printf("%s%s: %.*s%s\n", cli->colour ? "\033[33m" : "",
               view_text(status, "id", id, sizeof id), (int)text.size, (const char *)text.data,
               cli->colour ? "\033[0m" : "");
    }
}

static int by_clock(const void *a, const void *b)
{
    int64_t left = *(const int64_t *)a, right = *(const int64_t *)b;
    return (left > right) - (left < right);
}

/* Whose clock is far from that in the middle. Nothing in the cluster needs it but people, and what
 * runs at set times. */
static void print_clocks(const struct cli *cli, const struct overview *o)
{
    int64_t clocks_ms[RAFT_MEMBERS_MAX];
    uint32_t count = 0;
    for (uint32_t i = 0; i < o->rows_count; i++) {
        if (o->rows[i].answered && view_u64(buffer_bytes(&o->rows[i].status), "wall_ms") > 0) {
            clocks_ms[count++] = o->rows[i].clock_ms;
        }
    }
    qsort(clocks_ms, count, sizeof clocks_ms[0], by_clock);
    for (uint32_t i = 0; i < o->rows_count && count > 0; i++) {
        const struct row *row = &o->rows[i];
        int64_t ahead_ms = row->clock_ms - clocks_ms[count / 2];
        if (row->answered && view_u64(buffer_bytes(&row->status), "wall_ms") > 0 &&
            llabs(ahead_ms) > CLOCK_MS_MAX) {
            printf(
                "%s%s: its clock is %lld s %s those of the others; set it right (timedatectl), for "
                "what runs at set times follows the leader's%s\n",
                cli->colour ? "\033[33m" : "", row->id, llabs(ahead_ms) / 1000,
                ahead_ms > 0 ? "ahead of" : "behind", cli->colour ? "\033[0m" : "");
        }
    }
}

/* A leader alone is not enough: a command is committed when most voters have written it. */
static void print_no_room(const struct cli *cli, const struct overview *o)
{
    uint32_t voters = 0, full = 0;
    for (uint32_t i = 0; i < o->rows_count; i++) {
        const struct row *row = &o->rows[i];
        voters += row->voter;
        full += row->voter && row->answered && has_full_disk(buffer_bytes(&row->status));
    }
    if (full > 0 && voters - full <= voters / 2) {
        printf("%snothing can be written: the disks of %" PRIu32 " of %" PRIu32
               " voters are full%s\n",
               cli->colour ? "\033[31m" : "", full, voters, cli->colour ? "\033[0m" : "");
    }
}

/* What to do about members that do not answer. */
static void print_advice(const struct overview *o, struct bytes own)
{
    uint64_t quorum = view_u64(own, "quorum");
    if (!view_is_nil(view_get(own, "waits"))) {
        return; /* there is no cluster yet */
    }
    if (o->answered < quorum) {
        printf("  try: starting nodes until %" PRIu64
               " answer, and moonkeeper status on another host: "
               "this one may be cut off. Only if most are lost for good: moonkeeper recover\n",
               quorum);
    }
    for (uint32_t i = 0; i < o->rows_count && o->leader != NULL; i++) {
        if (!o->rows[i].answered) {
            printf(
                "  try: starting %s; its log says why it does not run. If its machine or disk is "
                "lost for good: moonkeeper members replace %s\n",
                o->rows[i].id, o->rows[i].id);
        }
    }
}

/* It is in no cluster yet. */
static void print_waits(const struct cli *cli, struct bytes status)
{
    char id[64], reason[1024];
    struct bytes waits = view_get(status, "waits");
    if (!view_is_nil(waits)) {
        printf("%s%s is in no cluster: %s%s\n", cli->colour ? "\033[33m" : "",
               view_text(status, "id", id, sizeof id),
               view_text(status, "waits", reason, sizeof reason), cli->colour ? "\033[0m" : "");
    }
}

/* Why a member does not take part, as the node that was asked sees it, or the leader. */
static void print_trouble(const struct cli *cli, struct bytes own, const struct overview *o,
                          const struct row *row)
{
    struct bytes of_leader = o->leader != NULL ? buffer_bytes(&o->leader->status) : own;
    char reason[1024];
    struct bytes peers = view_get(of_leader, "peers");
    for (uint32_t i = 0; i < view_count(peers); i++) {
        struct bytes peer = view_at(peers, i);
        char id[64];
        if (strcmp(view_text(peer, "id", id, sizeof id), row->id) == 0 &&
            !view_is_nil(view_get(peer, "trouble"))) {
            printf("%s%s does not take part: %s%s\n", cli->colour ? "\033[31m" : "", row->id,
                   view_text(peer, "trouble", reason, sizeof reason), cli->colour ? "\033[0m" : "");
        }
    }
}

/* It cannot apply the log any further. */
static void print_stuck(const struct cli *cli, struct bytes status)
{
    char id[64], message[1024];
    struct bytes stuck = view_get(status, "stuck");
    if (!view_is_nil(stuck)) {
        printf("%s%s is stuck: %s%s\n", cli->colour ? "\033[31m" : "",
               view_text(status, "id", id, sizeof id),
               view_text(stuck, "message", message, sizeof message), cli->colour ? "\033[0m" : "");
    }
}

static void print_quarantine(const struct cli *cli, struct bytes status)
{
    char id[64], message[1024];
    struct bytes quarantine = view_get(status, "quarantine");
    if (!view_is_nil(quarantine)) {
        printf("%s%s is quarantined: %s%s\n", cli->colour ? "\033[31m" : "",
               view_text(status, "id", id, sizeof id),
               view_text(quarantine, "message", message, sizeof message),
               cli->colour ? "\033[0m" : "");
    }
}

static void print_duplicates(const struct cli *cli, const struct row *row)
{
    struct bytes peers = view_get(buffer_bytes(&row->status), "peers");
    for (uint32_t i = 0; i < view_count(peers); i++) {
        char report[1024];
        if (*view_text(view_at(peers, i), "duplicate", report, sizeof report) != 0) {
            printf("%s%s rejected a clone: %s%s\n", cli->colour ? "\033[33m" : "", row->id, report,
                   cli->colour ? "\033[0m" : "");
        }
    }
}

/* Nodes have different states. */
static void print_differs(const struct cli *cli, struct bytes status)
{
    char message[1024];
    struct bytes differs = view_get(status, "differs");
    if (!view_is_nil(differs)) {
        printf("%s%s%s\n", cli->colour ? "\033[31m" : "",
               view_text(differs, "message", message, sizeof message),
               cli->colour ? "\033[0m" : "");
    }
}

static void print_table(const struct cli *cli, struct bytes own, const struct overview *o)
{
    struct table *t = table_new(
        "NODE|ROLE|>TERM|>COMMIT|>LAG|>ROUND TRIP|>LEASE|>UP|CLIENT ADDRESS", cli->colour);
    for (uint32_t i = 0; i < o->rows_count; i++) {
        print_row(t, o, &o->rows[i]);
    }
    table_print(t, stdout);
    table_free(t);
    char cluster[64];
    printf("\ncluster %s: %" PRIu32 " of %" PRIu32 " nodes answer, a quorum is %" PRIu64 "%s\n",
           view_text(own, "cluster", cluster, sizeof cluster), o->answered, o->rows_count,
           view_u64(own, "quorum"), o->leader == NULL ? "; there is no leader" : "");
    print_differs(cli, own);
    print_no_room(cli, o);
    print_clocks(cli, o);
    struct buffer statuses = {0};
    for (uint32_t i = 0; i < o->rows_count; i++) {
        print_trouble(cli, own, o, &o->rows[i]);
        if (o->rows[i].answered) {
            print_waits(cli, buffer_bytes(&o->rows[i].status));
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
    print_advice(o, own);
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
        if (o->rows[i].answered) {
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
               row->answered ? view_text(buffer_bytes(&row->status), "role", role, sizeof role)
                             : "unreachable");
    }
}

static bool all_take_part(const struct overview *o)
{
    for (uint32_t i = 0; i < o->rows_count; i++) {
        const struct row *row = &o->rows[i];
        struct bytes status = buffer_bytes(&row->status);
        if (!row->answered || !view_is_nil(view_get(status, "waits")) || has_full_disk(status) ||
            !view_is_nil(view_get(status, "quarantine"))) {
            return false;
        }
    }
    return true;
}

int cmd_status(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {
        .synopsis = "status",
        .about = "Show all nodes: role, term, log positions, lag, round trip and lease. Any node\n"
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
        gather(cli, buffer_bytes(&own), &o);
        if (cli->output == OUTPUT_TABLE) {
            print_table(cli, buffer_bytes(&own), &o);
        } else if (cli->output == OUTPUT_JSON) {
            exit_code = print_json(cli, buffer_bytes(&own), &o);
        } else {
            print_simple(&o);
        }
        if (exit_code == EXIT_OK && o.leader == NULL) {
            exit_code = EXIT_NO_LEADER;
        } else if (exit_code == EXIT_OK && !all_take_part(&o)) {
            exit_code = EXIT_ERROR;
        }
    }
    for (uint32_t i = 0; i < o.rows_count; i++) {
        buffer_close(&o.rows[i].status);
    }
    buffer_close(&own);
    return exit_code;
}
