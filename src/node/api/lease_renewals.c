#include "node/api/lease_renewals.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"
#include "machine/kv.h"
#include "node/node_internal.h"
#include "wire/map.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { RENEWALS_MAX = 1024 }; /* Proposing this many takes about a millisecond. */
/* Leases per command. A renewal does not wait behind the user's other writes, but proposals.c
 * treats a command as one only up to RENEWAL_BYTES_MAX, which more IDs could exceed. */
enum { COMBINED_MAX = 16 };

struct renewal {
    struct renewals *all;
    int64_t id;
    uint64_t ttl_ms;         /* 0 until the lease has been renewed */
    uint32_t combined_count; /* number of items in the command that starts with this one */
};

/* One request, which is freed when the last of its commands has finished. */
struct renewals {
    node_reply_fn reply;
    void *ctx;
    uint32_t items_count;
    /* Number of pending commands, plus one while lease_renewals_propose() is still adding them. */
    uint32_t unfinished_count;
    uint32_t result_count; /* position of the first failure, or the number of items */
    uint64_t index;        /* highest log index of the successful commands, or 0 */
    enum err err; /* error code of the first failure; ERR_OK if the caller must repeat it */
    struct errmsg errmsg;
    bool may_combine;
    struct renewal items[];
};

static void write_result(const struct renewals *all, struct buffer *out)
{
    struct open_map map = map_begin(out);
    if (all->index != 0) {
        write_u64_field(out, "index", all->index);
    }
    write_text(out, "ttls_ms");
    write_array(out, all->result_count);
    for (uint32_t i = 0; i < all->result_count; i++) {
        write_u64(out, all->items[i].ttl_ms);
    }
    map_end(map);
}

/* Counts one command as finished. After the last one, replies and frees the request. */
static void finish_one(struct renewals *all)
{
    all->unfinished_count--;
    if (all->unfinished_count > 0) {
        return;
    }
    if (all->result_count == 0 && all->err != ERR_OK) {
        all->reply(all->ctx, &(struct node_reply){.err = all->err, .message = all->errmsg.text});
    } else {
        struct buffer result = {0};
        write_result(all, &result);
        all->reply(all->ctx, &(struct node_reply){.result = buffer_bytes(&result)});
        buffer_close(&result);
    }
    free(all);
}

/* Ends the result before an item, unless it already ends earlier. If reply is not NULL, it has the
 * error of that item. */
static void cut_result(const struct renewal *item, const struct node_reply *reply)
{
    struct renewals *all = item->all;
    const uint32_t position = (uint32_t)(item - all->items);
    if (position >= all->result_count) {
        return;
    }
    all->result_count = position;
    all->err = ERR_OK;
    if (reply != NULL) {
        all->err = err_format(&all->errmsg, reply->err, "%s",
                              reply->message != NULL ? reply->message : err_message(reply->err));
    }
}

static void on_renewed(void *ctx, const struct node_reply *reply)
{
    struct renewal *item = ctx;
    struct renewals *all = item->all;
    if (reply->err == ERR_OK) {
        item->ttl_ms = view_u64(reply->result, "ttl_ms");
        all->index = max_u64(all->index, view_u64(reply->result, "index"));
    } else {
        cut_result(item, reply);
    }
    finish_one(all);
}

/* Returns true if a command has waited in vain for the cluster. Repeating it would keep the client
 * from trying another node. */
static bool is_unanswered(enum err e)
{
    return e == ERR_TIMEOUT || e == ERR_OUTCOME_UNKNOWN || e == ERR_NOT_LEADER;
}

/* A combined command does not tell which lease has caused an error, and reports an expired lease
 * before its keys are deleted. In both cases, the result ends before this command without an error,
 * so that the caller asks about each lease separately. */
static void on_combined(void *ctx, const struct node_reply *reply)
{
    struct renewal *first = ctx;
    struct renewals *all = first->all;
    struct reader ttls = reader_of(view_get(reply->result, "ttls_ms"));
    const bool has_renewed_all = reply->err == ERR_OK &&
                                 view_count(view_get(reply->result, "missing")) == 0 &&
                                 read_array(&ttls) == first->combined_count;
    if (has_renewed_all) {
        for (uint32_t i = 0; i < first->combined_count; i++) {
            first[i].ttl_ms = read_u64(&ttls);
        }
        all->index = max_u64(all->index, view_u64(reply->result, "index"));
    } else {
        cut_result(first, is_unanswered(reply->err) ? reply : NULL);
    }
    finish_one(all);
}

static void write_arguments(const struct renewal *items, uint32_t count, struct buffer *out)
{
    write_map(out, 1);
    if (count == 1) {
        write_text(out, "id");
        write_i64(out, items->id);
        return;
    }
    write_text(out, "ids");
    write_array(out, count);
    for (uint32_t i = 0; i < count; i++) {
        write_i64(out, items[i].id);
    }
}

static void propose_command(struct node *n, struct node_caller caller, struct renewal *items,
                            uint32_t count)
{
    struct buffer params = {0};
    write_array(&params, 3);
    write_text(&params, "kv");
    write_text(&params, "lease_keep");
    write_arguments(items, count, &params);
    caller.reply = count == 1 ? on_renewed : on_combined;
    caller.ctx = items;
    items->combined_count = count;
    items->all->unfinished_count++;
    node_call_from(n, bytes_of_string("propose"), buffer_bytes(&params), &caller);
    buffer_close(&params);
}

/* Both versions are checked, because an upgrade raises the cluster version first, and installs the
 * new kv in a later entry. */
static bool can_combine(const struct node *n)
{
    return n->cluster_version.current >= AUTH_LEASE_IDS_CLUSTER_VERSION &&
           script_leases_kv_version(n) >= MACHINE_KV_OPTIONAL_TTLS_VERSION;
}

/* Returns the number of items in the next command. The ID 0 is never combined. */
static uint32_t count_combinable(const struct renewal *items, uint32_t left)
{
    uint32_t count = 0;
    while (count < left && count < COMBINED_MAX && items[count].id != 0) {
        count++;
    }
    return count > 0 ? count : 1;
}

/* Returns NULL if the parameters are invalid. */
static struct renewals *read_renewals(struct bytes params)
{
    struct reader r = reader_of(params);
    const bool has_flag = read_array(&r) == 2;
    const uint32_t count = read_array(&r);
    if (count == 0 || count > RENEWALS_MAX) {
        return NULL;
    }
    struct renewals *all = alloc_zeroed(1, sizeof *all + count * sizeof all->items[0]);
    all->items_count = count;
    all->result_count = count;
    for (uint32_t i = 0; i < count; i++) {
        all->items[i] = (struct renewal){.all = all, .id = read_i64(&r)};
    }
    all->may_combine = has_flag && read_bool(&r);
    if (reader_end(&r) != ERR_OK) {
        free(all);
        return NULL;
    }
    return all;
}

void lease_renewals_propose(struct node *n, struct bytes params, const struct node_caller *caller)
{
    struct renewals *all = read_renewals(params);
    if (all == NULL) {
        struct errmsg errmsg;
        err_format(&errmsg, ERR_INVALID, "renew_leases takes 1 to %d lease IDs", RENEWALS_MAX);
        caller->reply(caller->ctx,
                      &(struct node_reply){.err = ERR_INVALID, .message = errmsg.text});
        return;
    }
    all->reply = caller->reply;
    all->ctx = caller->ctx;
    all->unfinished_count = 1;
    const bool combines = all->may_combine && can_combine(n);
    for (uint32_t i = 0; i < all->items_count;) {
        const uint32_t count =
            combines ? count_combinable(&all->items[i], all->items_count - i) : 1;
        /* The command would reject the ID 0. Skipping it leaves a TTL of 0, as for any unknown
         * ID. */
        if (all->items[i].id != 0) {
            propose_command(n, *caller, &all->items[i], count);
        }
        i += count;
    }
    finish_one(all);
}
