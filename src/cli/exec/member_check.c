#include "cli/exec/member_check.h"

#include <string.h>

#include "cli/client/client.h"
#include "cli/client/credentials.h"
#include "cli/client/retry.h"
#include "net/rpc/client.h"
#include "net/stream.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { QUERY_TIMEOUT_US = 500000, ROUND_INTERVAL_US = 10000000 };

/* Returns the key of a record in a member list. The list also has invitations, whose key is
 * empty. */
static struct bytes key_of(struct bytes member)
{
    struct reader r = reader_of(view_get(member, "key"));
    return read_str(&r, SIZE_MAX);
}

/* Returns the length of a member list, or 0 if no cluster can have that many members. This limits
 * the work that a malicious list can cause. */
static uint32_t count_members(struct bytes members)
{
    return view_count(members) <= RAFT_MEMBERS_MAX ? view_count(members) : 0;
}

/* Returns the member with this key, or empty bytes. */
static struct bytes find_member(const struct buffer *members, struct bytes key)
{
    if (key.size == 0) {
        return (struct bytes){0};
    }
    for (uint32_t i = 0; i < view_count(buffer_bytes(members)); i++) {
        struct bytes member = view_at(buffer_bytes(members), i);
        if (bytes_equal(key_of(member), key)) {
            return member;
        }
    }
    return (struct bytes){0};
}

static bool has_confirmed(const struct member_check *check)
{
    return view_count(buffer_bytes(&check->confirmed)) > 0;
}

/* ---- counting witnesses --------------------------------------------------------------------- */

/* Applies the rule in member_check.h. required is the number of votes for an initial
 * confirmation. */
static bool is_confirmed(const struct member_check *check, struct bytes key, uint32_t required)
{
    uint32_t votes = 0;
    for (uint32_t i = 0; i < check->witnesses_count; i++) {
        if (find_member(&check->witnesses[i].members, key).size > 0) {
            votes++;
        }
    }
    const bool has_majority = 2 * votes > check->witnesses_count;
    const bool was_confirmed = find_member(&check->confirmed, key).size > 0;
    return has_majority && (votes >= required || was_confirmed);
}

/* Chooses which record to use for a member. The record that the member itself reported is
 * preferred, because other nodes may not know the member's address. */
static struct bytes choose_record(const struct member_check *check, struct bytes key)
{
    struct bytes chosen = {0};
    for (uint32_t i = 0; i < check->witnesses_count; i++) {
        char http[ADDRESS_TEXT_MAX];
        struct bytes record = find_member(&check->witnesses[i].members, key);
        if (record.size == 0) {
            continue;
        }
        const bool is_own_record = bytes_is(key, check->witnesses[i].key);
        const bool lacks_address = *view_text(chosen, "http", http, sizeof http) == 0;
        if (is_own_record || lacks_address) {
            chosen = record;
        }
    }
    return chosen;
}

static void update_confirmed(struct member_check *check, uint32_t required)
{
    struct buffer records = {0};
    uint32_t count = 0;
    for (uint32_t w = 0; w < check->witnesses_count; w++) {
        struct bytes members = buffer_bytes(&check->witnesses[w].members);
        for (uint32_t i = 0; i < view_count(members); i++) {
            struct bytes record = view_at(members, i), key = key_of(record);
            /* Several witnesses list the same member, which must be added only once. */
            const bool is_chosen = choose_record(check, key).data == record.data;
            if (is_chosen && is_confirmed(check, key, required)) {
                write_raw(&records, record);
                count++;
            }
        }
    }
    buffer_clear(&check->confirmed);
    write_array(&check->confirmed, count);
    buffer_add_bytes(&check->confirmed, buffer_bytes(&records));
    buffer_close(&records);
}

/* ---- querying witnesses --------------------------------------------------------------------- */

/* Counts each key once, even if it is presented at several addresses. */
static void add_witness(struct member_check *check, const struct tls_stream *session,
                        struct bytes members)
{
    uint8_t hash[TLS_HASH_BYTES];
    if (session == NULL || !tls_stream_key(session, hash) || count_members(members) == 0 ||
        check->witnesses_count == MEMBER_CHECK_WITNESSES_MAX) {
        return;
    }
    struct member_witness *witness = &check->witnesses[check->witnesses_count];
    tls_hash_text(hash, witness->key);
    for (uint32_t i = 0; i < check->witnesses_count; i++) {
        if (strcmp(check->witnesses[i].key, witness->key) == 0) {
            return;
        }
    }
    buffer_clear(&witness->members);
    buffer_add_bytes(&witness->members, members);
    check->witnesses_count++;
}

/* Removes the first pending endpoint, and adds its node as a witness if it replies. */
static enum err query_next_endpoint(struct member_check *check, const struct cli *cli,
                                    int cancel_fd)
{
    char endpoint[ADDRESS_TEXT_MAX];
    const char *list = buffer_text(&check->pending), *rest = list;
    client_next_endpoint(&rest, endpoint);
    buffer_consume(&check->pending, (size_t)(rest - list));

    struct rpc_client *client = NULL;
    struct rpc_outcome outcome;
    struct errmsg errmsg = {""};
    enum err e = client_open(cli, endpoint, QUERY_TIMEOUT_US, cancel_fd, &client, &errmsg);
    if (e == ERR_OK) {
        e = rpc_client_call(client, "members", (struct bytes){0}, QUERY_TIMEOUT_US, &outcome,
                            &errmsg);
    }
    if (e == ERR_OK) {
        add_witness(check, rpc_client_stream(client)->tls, outcome.result);
    }
    rpc_client_close(client);
    return e;
}

/* Adds an endpoint to the round unless it is already pending. Rejects socket paths, because a login
 * without TLS reveals the token, and commas, which could smuggle one into the list. */
static void add_endpoint(struct member_check *check, const char *endpoint)
{
    char listed[ADDRESS_TEXT_MAX];
    for (const char *rest = buffer_text(&check->pending); client_next_endpoint(&rest, listed);) {
        if (strcmp(listed, endpoint) == 0) {
            return;
        }
    }
    if (*endpoint != 0 && strpbrk(endpoint, "/,") == NULL) {
        buffer_add_format(&check->pending, "%s,", endpoint);
    }
}

/* Stores an unverified member list, and returns true if it differs from the previous one.
 * Invitations are ignored, because their remaining time changes constantly. */
static bool update_claimed(struct member_check *check, struct bytes members)
{
    struct buffer claimed = {0};
    for (uint32_t i = 0; i < count_members(members); i++) {
        if (key_of(view_at(members, i)).size > 0) {
            write_raw(&claimed, view_at(members, i));
        }
    }
    bool changed = !bytes_equal(buffer_bytes(&claimed), buffer_bytes(&check->claimed));
    buffer_close(&check->claimed);
    check->claimed = claimed;
    return changed;
}

static void start_round(struct member_check *check, const struct cli *cli, struct bytes members)
{
    char endpoint[ADDRESS_TEXT_MAX];
    for (const char *rest = credentials_endpoints(cli); client_next_endpoint(&rest, endpoint);) {
        add_endpoint(check, endpoint);
    }
    for (uint32_t i = 0; i < count_members(members); i++) {
        add_endpoint(check, view_text(view_at(members, i), "client", endpoint, sizeof endpoint));
    }
    check->witnesses_count = 0;
    check->next_round_us = retry_now_us() + ROUND_INTERVAL_US;
}

/* Queries the pending endpoints. Once some member is confirmed, the proxy can work, so a slow round
 * is left for the next call. */
static void continue_round(struct member_check *check, const struct cli *cli, int cancel_fd)
{
    /* A witness may have a pinned key or the key of a confirmed member. */
    struct tls_hashes keys = {{0}};
    struct cli witness_cli = *cli;
    witness_cli.trusted = &keys;
    buffer_add_bytes(&keys.all, buffer_bytes(&cli->trusted->all));
    struct bytes confirmed = buffer_bytes(&check->confirmed);
    for (uint32_t i = 0; i < view_count(confirmed); i++) {
        char key[TLS_HASH_TEXT_MAX];
        (void)tls_hashes_add(&keys, view_text(view_at(confirmed, i), "key", key, sizeof key), NULL);
    }
    const bool trusts_several_keys =
        cli->trusted->all.size > TLS_HASH_BYTES || view_count(confirmed) > 1;
    const uint32_t required = trusts_several_keys ? 2 : 1;
    uint64_t yield_us = retry_now_us() + QUERY_TIMEOUT_US;
    while (check->pending.size > 0) {
        enum err e = query_next_endpoint(check, &witness_cli, cancel_fd);
        /* An existing result is replaced only when all witnesses have been heard. The first result
         * is wanted as early as possible. */
        const bool is_update_due = check->pending.size == 0 || !has_confirmed(check);
        if (check->witnesses_count > 0 && is_update_due) {
            update_confirmed(check, required);
        }
        if (e == ERR_CANCELED || (has_confirmed(check) && retry_now_us() >= yield_us)) {
            break;
        }
    }
    tls_hashes_close(&keys);
}

struct bytes member_check_filter(struct member_check *check, const struct cli *cli,
                                 struct bytes members, int cancel_fd)
{
    if (cli->trusted == NULL) {
        return members;
    }
    if (check->pending.size == 0) {
        const bool has_changed = update_claimed(check, members);
        if (has_changed || !has_confirmed(check) || retry_now_us() >= check->next_round_us) {
            start_round(check, cli, members);
        }
    }
    continue_round(check, cli, cancel_fd);
    return buffer_bytes(&check->confirmed);
}

void member_check_close(struct member_check *check)
{
    buffer_close(&check->claimed);
    buffer_close(&check->confirmed);
    buffer_close(&check->pending);
    for (uint32_t i = 0; i < MEMBER_CHECK_WITNESSES_MAX; i++) {
        buffer_close(&check->witnesses[i].members);
    }
}
