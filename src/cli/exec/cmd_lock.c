/* moonkeeper lock: runs a command under a distributed lock, compatible with mk.lock. Each contender
 * creates a leased ticket key, lock/NAME/<index>. The contender with the lowest index holds the
 * lock, and that index serves as the fencing token. It is the index of the log entry that created
 * the ticket. A waiter watches one earlier ticket, its predecessor, until none is left. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "base/min.h"
#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/exec/supervise.h"
#include "os/system_entropy.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    RENEW_US = 1000000,     /* renewal interval of a default lease */
    RECONNECT_US = 1000000, /* time for this client to find a working node after a stall */
    STOP_MS = 5000,         /* default of --stop */
    NAME_MAX_BYTES = 200,
    KEY_MAX_BYTES = NAME_MAX_BYTES + 32,
    INDEX_DIGITS = 16,       /* hexadecimal and zero-padded, so that tickets sort by index */
    REPLY_GRACE_US = 200000, /* transit time allowed for a reply */
    REPLY_US = 1000000,      /* minimum request timeout, regardless of --wait */
    WATCH_US = 5000000,      /* long-poll timeout */
    /* Each renewal costs a log entry, so only this many waiters at the front renew as often as the
     * holder. The rest use at least QUEUE_TTL_US. */
    FRONT_TICKETS = 20,
    QUEUE_TTL_US = 60000000,
    WATCH_FAR_US = 60000000, /* long-poll timeout of the other waiters */
    RETRY_DELAY_US = 100000,
    RELEASE_US = 2000000, /* timeout for revoking the lease */
    CHECK_US = 2000000,   /* longest interval at which the holder reads its ticket */
};

#define TTL_US_MIN UINT64_C(1000000)
#define TTL_US_MAX (UINT64_C(24) * 3600 * 1000000)

/* An earlier ticket, whose deletion a waiter awaits. */
struct predecessor {
    char key[KEY_MAX_BYTES]; /* empty if none is known */
    uint64_t version;
};

struct lock {
    struct supervision hold; /* first, so that the callbacks can convert their argument */
    const char *name;
    uint64_t ttl_us;                 /* TTL at the front and as the holder; 0 until it is known */
    uint64_t renew_interval_us;      /* renewal interval that goes with ttl_us */
    uint64_t queue_ttl_us;           /* TTL while the ticket is far from the front */
    uint64_t wait_until_us;          /* end of --wait, or UINT64_MAX */
    uint64_t lease;                  /* lease ID; 0: none */
    uint64_t current_ttl_us;         /* TTL in use: ttl_us or queue_ttl_us */
    char prefix[NAME_MAX_BYTES + 8]; /* "lock/NAME/" */
    char ticket[KEY_MAX_BYTES];      /* key of our ticket; empty until it is created */
    struct predecessor predecessor;
    /* Next renewal of the held lock. hold.next_us can be earlier, for a check of the ticket. */
    uint64_t renew_at_us;
    bool has_ticket; /* the last search for a predecessor has found our ticket */
    bool is_far;     /* at least FRONT_TICKETS tickets are ahead */
    char holder[64]; /* last known lock holder */
};

/* ---- kv requests ----------------------------------------------------------------------------- */

struct kv_request {
    const char *method;    /* "propose" or "query"; query_local() ignores it */
    const char *name;      /* command or query of the kv state machine */
    struct buffer args;    /* an encoded map */
    const char *id;        /* request ID for deduplication, or NULL */
    bool batchable;        /* may be delayed for batching */
    uint64_t local_index;  /* if nonzero, read locally once this index is applied */
    uint64_t changed_from; /* if nonzero, block until the version differs */
};

static void write_options(struct buffer *params, const struct kv_request *request,
                          uint64_t timeout_us)
{
    struct open_map map = map_begin(params);
    write_u64_field(params, "timeout_ms", timeout_us / 1000);
    if (request->batchable) {
        write_bool_field(params, "batchable", true);
    }
    if (request->id != NULL) {
        write_text_field(params, "idempotency_key", request->id);
    }
    if (request->local_index != 0) {
        write_text_field(params, "read", "local");
        write_u64_field(params, "index", request->local_index);
    }
    if (request->changed_from != 0) {
        write_u64_field(params, "changed_from", request->changed_from);
    }
    map_end(map);
}

/* Encodes the request, and closes its arguments. */
static void write_request_take(struct buffer *params, struct kv_request *request,
                               uint64_t timeout_us)
{
    write_array(params, 4);
    write_text(params, "kv");
    write_text(params, request->name);
    buffer_add_bytes(params, buffer_bytes(&request->args));
    write_options(params, request, timeout_us);
    buffer_close(&request->args);
}

/* Sends a request with retry_call(), and closes its arguments. */
static enum err call_kv(struct lock *l, struct kv_request *request, uint64_t deadline_us,
                        struct buffer *out, uint64_t *sent_us, struct errmsg *errmsg)
{
    uint64_t now_us = retry_now_us();
    uint64_t left_us = deadline_us > now_us ? deadline_us - now_us : 0;
    struct buffer params = {0};
    /* The node gets a slightly shorter timeout than the attempt, so that its reply arrives in
     * time. */
    uint64_t attempt_us = min_u64(left_us, RETRY_ATTEMPT_US);
    write_request_take(&params, request, attempt_us - min_u64(attempt_us / 4, REPLY_GRACE_US));
    enum err e = retry_call(l->hold.retry, request->method, buffer_bytes(&params), deadline_us, out,
                            sent_us, errmsg);
    buffer_close(&params);
    return e;
}

/* Returns the deadline after which the cluster is considered unreachable. */
static uint64_t request_deadline_us(const struct lock *l)
{
    uint64_t now_us = retry_now_us();
    uint64_t timeout_at_us = now_us + l->hold.cli->timeout_ms * 1000;
    return min_u64(timeout_at_us, max_u64(l->wait_until_us, now_us + REPLY_US));
}

/* Returns the time beyond which a request under the lease must not block. */
static uint64_t blocking_limit_us(const struct lock *l)
{
    return l->hold.stop_at_us != 0 ? l->hold.stop_at_us : l->hold.until_us;
}

/* ---- the lease ------------------------------------------------------------------------------- */

/* Returns the part of the TTL on which this client relies, which tolerates 10% of clock drift. */
static uint64_t usable_ttl_us(const struct lock *l)
{
    return l->current_ttl_us - l->current_ttl_us / 10;
}

static bool has_queue_ttl(const struct lock *l)
{
    return l->current_ttl_us > l->ttl_us;
}

/* Updates the expiry and renewal times after a grant or a renewal. They count from the time at
 * which the request was sent, because the TTL cannot have started earlier. */
static void update_deadlines(struct lock *l, uint64_t sent_us)
{
    l->hold.until_us = sent_us + usable_ttl_us(l);
    l->hold.next_us = sent_us + l->renew_interval_us;
    if (has_queue_ttl(l)) { /* Jitter spreads out the waiters' renewals. */
        uint64_t third_us = l->current_ttl_us / 3;
        l->hold.next_us = sent_us + third_us + entropy_u64(system_entropy()) % third_us;
    }
}

static void use_given_ttl(struct lock *l, uint64_t ttl_us)
{
    l->ttl_us = ttl_us;
    l->renew_interval_us = ttl_us / 3;
    l->queue_ttl_us = max_u64(ttl_us, QUEUE_TTL_US);
}

/* Chooses the shortest TTL with which the command gets no signal during an outage of this length. */
static void fit_ttl(struct lock *l, uint64_t outage_us)
{
    /* The longest time from one successful renewal to the next. */
    uint64_t window_us = RENEW_US + outage_us + RECONNECT_US;
    /* supervise.c gives the command at most a third of the lease to stop, which is half as long as
     * the rest of the lease. */
    uint64_t grace_us = min_u64(l->hold.stop_us, window_us / 2);
    l->ttl_us = (window_us + grace_us) * 10 / 9; /* the inverse of usable_ttl_us() */
    l->renew_interval_us = RENEW_US;
    /* At least a fifth of a waiter's TTL remains when its renewal is due, and that must cover the
     * window too. */
    l->queue_ttl_us = max_u64(5 * window_us, QUEUE_TTL_US);
}

/* Derives the default TTL from the stall tolerance of a node. */
static enum err choose_default_ttl(struct lock *l, struct errmsg *errmsg)
{
    struct buffer params = {0}, result = {0};
    write_array(&params, 0);
    enum err e = retry_call(l->hold.retry, "timing", buffer_bytes(&params), request_deadline_us(l),
                            &result, NULL, errmsg);
    if (e == ERR_OK) {
        fit_ttl(l, view_u64(buffer_bytes(&result), "outage_ms") * 1000);
    }
    buffer_close(&params);
    buffer_close(&result);
    return e;
}

static enum err grant_lease(struct lock *l, struct errmsg *errmsg)
{
    struct kv_request request = {.method = "propose", .name = "lease_grant"};
    struct buffer result = {0};
    uint64_t sent_us = 0;
    l->current_ttl_us = l->ttl_us;
    write_map(&request.args, 1);
    write_u64_field(&request.args, "ttl_ms", l->ttl_us / 1000);
    enum err e = call_kv(l, &request, request_deadline_us(l), &result, &sent_us, errmsg);
    if (e == ERR_OK) {
        l->lease = view_u64(buffer_bytes(&result), "id");
        update_deadlines(l, sent_us);
    }
    buffer_close(&result);
    return e;
}

/* Tries to renew the lease, and sets hold->next_us to the time of the next attempt. Only a success
 * changes hold->until_us. Sets SUPERVISE_LOST if the lease has ended. */
static void renew_lease(struct lock *l)
{
    struct supervision *hold = &l->hold;
    struct kv_request request = {
        .method = "propose", .name = "lease_keep", .batchable = has_queue_ttl(l)};
    struct buffer result = {0};
    struct errmsg errmsg = {""};
    uint64_t sent_us = 0;
    write_map(&request.args, 2);
    write_u64_field(&request.args, "id", l->lease);
    write_u64_field(&request.args, "ttl_ms", l->current_ttl_us / 1000);
    uint64_t deadline_us = min_u64(blocking_limit_us(l), retry_now_us() + l->ttl_us / 3);
    enum err e = call_kv(l, &request, deadline_us, &result, &sent_us, &errmsg);
    if (e == ERR_OK && view_bool(buffer_bytes(&result), "ended")) {
        hold->state = SUPERVISE_LOST;
    } else if (e == ERR_OK) {
        update_deadlines(l, sent_us);
    } else if (e != ERR_CANCELED) {
        hold->next_us = retry_now_us() + l->renew_interval_us / 10; /* Retry soon. */
    }
    buffer_close(&result);
}

/* Revokes the lease, which deletes its ticket. */
static enum err revoke_lease(struct lock *l, uint64_t deadline_us, struct errmsg *errmsg)
{
    if (l->lease == 0) {
        return ERR_OK;
    }
    struct kv_request request = {.method = "propose", .name = "lease_revoke"};
    struct buffer result = {0};
    write_map(&request.args, 1);
    write_u64_field(&request.args, "id", l->lease);
    enum err e = call_kv(l, &request, deadline_us, &result, NULL, errmsg);
    if (e == ERR_OK) {
        l->lease = 0;
    }
    buffer_close(&result);
    return e;
}

static bool has_lease_ended(const struct lock *l)
{
    return l->hold.state == SUPERVISE_LOST || retry_now_us() >= l->hold.until_us;
}

/* Changes the lease TTL. A shorter TTL applies locally right away, because the change may commit
 * even if the reply is lost. */
static void set_lease_ttl(struct lock *l, uint64_t ttl_us)
{
    if (l->current_ttl_us != ttl_us) {
        l->current_ttl_us = ttl_us;
        l->hold.until_us = min_u64(l->hold.until_us, retry_now_us() + usable_ttl_us(l));
        renew_lease(l);
    }
}

/* ---- waiting in the queue -------------------------------------------------------------------- */

static bool has_predecessor(const struct lock *l)
{
    return l->predecessor.key[0] != 0;
}

static void forget_predecessor(struct lock *l)
{
    l->predecessor.key[0] = 0;
}

/* Joins the queue. Sets l->ticket and the fencing token. Errors: EXPIRED if the lease has ended. */
static enum err create_ticket(struct lock *l, struct errmsg *errmsg)
{
    char id[CLIENT_ID_BYTES], host[200] = "?", owner[256];
    client_make_id(id);
    gethostname(host, sizeof host - 1);
    snprintf(owner, sizeof owner, "%s, process %d", host, (int)getpid());
    struct kv_request request = {.method = "propose", .name = "create", .id = id};
    struct buffer result = {0};
    write_map(&request.args, 3);
    write_text_field(&request.args, "prefix", l->prefix);
    write_text_field(&request.args, "value", owner);
    write_u64_field(&request.args, "lease", l->lease);
    enum err e = call_kv(l, &request, min_u64(l->hold.until_us, request_deadline_us(l)), &result,
                         NULL, errmsg);
    if (e == ERR_OK) {
        view_text(buffer_bytes(&result), "key", l->ticket, sizeof l->ticket);
        l->hold.token = view_u64(buffer_bytes(&result), "index");
    }
    const bool lacks_lease = e == ERR_NOT_FOUND && has_lease_ended(l);
    buffer_close(&result);
    return lacks_lease ? ERR_EXPIRED : e;
}

/* Checks the key length, because tickets of lock "a/b" share the prefix of lock "a". */
static bool is_ticket(const struct lock *l, const char *key)
{
    return strlen(key) == strlen(l->prefix) + INDEX_DIGITS;
}

/* Scans a page of keys, and records the last ticket before ours as the predecessor. If there was no
 * predecessor yet, the first ticket is recorded as the holder. Sets after to the next cursor, or to
 * "" once our ticket or the end of the list is reached. */
static void scan_page(struct lock *l, struct bytes page, char after[KEY_MAX_BYTES])
{
    struct bytes items = view_get(page, "items");
    char key[KEY_MAX_BYTES] = "";
    for (uint32_t i = 0; i < view_count(items); i++) {
        struct bytes item = view_at(items, i);
        view_text(item, "key", key, sizeof key);
        if (strcmp(key, l->ticket) >= 0) {
            l->has_ticket = strcmp(key, l->ticket) == 0;
            after[0] = 0;
            return;
        }
        if (is_ticket(l, key)) {
            if (!has_predecessor(l)) {
                view_text(item, "value", l->holder, sizeof l->holder);
            }
            memcpy(l->predecessor.key, key, sizeof key);
            l->predecessor.version = view_u64(item, "version");
        }
    }
    view_text(page, "next", after, KEY_MAX_BYTES);
}

/* Runs a local read on any node that has applied our ticket, and closes its arguments. Stale reads
 * are safe because earlier tickets can only disappear. */
static enum err query_local(struct lock *l, struct kv_request *request, uint64_t wait_us,
                            struct buffer *result, struct errmsg *errmsg)
{
    struct buffer params = {0};
    request->local_index = l->hold.token;
    write_request_take(&params, request, wait_us);
    enum err e = retry_wait(l->hold.retry, "query", buffer_bytes(&params), wait_us + REPLY_GRACE_US,
                            result, errmsg);
    buffer_close(&params);
    return e;
}

/* Reads up to limit keys that follow the cursor `after`, and passes them to scan_page(). */
static enum err scan_tickets(struct lock *l, uint64_t limit, char after[KEY_MAX_BYTES],
                             struct errmsg *errmsg)
{
    struct kv_request request = {.name = "list"};
    struct buffer result = {0};
    write_map(&request.args, 3);
    write_text_field(&request.args, "prefix", l->prefix);
    write_u64_field(&request.args, "limit", limit);
    write_text_field(&request.args, "after", after);
    enum err e = query_local(l, &request, REPLY_US, &result, errmsg);
    if (e == ERR_OK) {
        scan_page(l, buffer_bytes(&result), after);
    }
    buffer_close(&result);
    return e;
}

/* Replaces a predecessor at the front of the queue with one just before our ticket, so that the
 * waiters do not all watch the same key. Searches only the indexes just below ours, to avoid
 * reading the whole queue. If they have no ticket, any earlier one is safe to wait on. */
static enum err find_nearer_predecessor(struct lock *l, struct errmsg *errmsg)
{
    static const uint64_t distances[] = {64, 512};
    const uint64_t known_version = l->predecessor.version, token = l->hold.token;
    for (size_t i = 0; i < sizeof distances / sizeof distances[0]; i++) {
        char after[KEY_MAX_BYTES];
        const uint64_t from = token > distances[i] ? token - distances[i] : 0;
        snprintf(after, sizeof after, "%s%016" PRIx64, l->prefix, from);
        enum err e = scan_tickets(l, distances[i], after, errmsg);
        const bool has_found_nearer = l->predecessor.version != known_version;
        if (e != ERR_OK || has_found_nearer) {
            return e;
        }
    }
    return ERR_OK;
}

/* Finds a preceding ticket, and updates is_far and has_ticket. Concludes that none exists only
 * after scanning from the head of the queue to our ticket. */
static enum err find_predecessor(struct lock *l, struct errmsg *errmsg)
{
    char after[KEY_MAX_BYTES] = "";
    const struct predecessor previous = l->predecessor;
    enum err e;
    forget_predecessor(l);
    l->has_ticket = false;
    do {
        e = scan_tickets(l, FRONT_TICKETS, after, errmsg);
    } while (e == ERR_OK && after[0] != 0 && !has_predecessor(l));
    l->is_far = after[0] != 0; /* The scan has stopped before our ticket. */
    if (!l->is_far) {
        return e;
    }
    if (previous.key[0] != 0) { /* It may still exist, which saves a search. */
        l->predecessor = previous;
        return e;
    }
    if (e != ERR_OK) {
        return e;
    }
    return find_nearer_predecessor(l, errmsg);
}

/* Returns the timeout of the next long poll, or 0 if a renewal is due or --wait has expired. */
static uint64_t watch_timeout_us(const struct lock *l)
{
    uint64_t now_us = retry_now_us();
    uint64_t until_us = now_us + (l->is_far ? WATCH_FAR_US : WATCH_US);
    until_us = min_u64(until_us, min_u64(l->wait_until_us, l->hold.next_us));
    return until_us > now_us ? until_us - now_us : 0;
}

/* Waits for the preceding ticket to be deleted, so each release wakes only one waiter. Errors:
 * TIMEOUT if a renewal is due or --wait has expired. */
static enum err wait_for_predecessor(struct lock *l, struct errmsg *errmsg)
{
    for (uint64_t wait_us = watch_timeout_us(l); wait_us > 0; wait_us = watch_timeout_us(l)) {
        struct kv_request request = {.name = "get", .changed_from = l->predecessor.version};
        struct buffer result = {0};
        write_map(&request.args, 1);
        write_text_field(&request.args, "key", l->predecessor.key);
        enum err e = query_local(l, &request, wait_us, &result, errmsg);
        buffer_close(&result);
        if (e != ERR_TIMEOUT) {
            return e;
        }
    }
    return ERR_TIMEOUT;
}

/* Renews the lease if that is due. Errors: CONFLICT if --wait has expired, EXPIRED. */
static enum err keep_waiting(struct lock *l, struct errmsg *errmsg)
{
    struct supervision *hold = &l->hold;
    if (retry_now_us() >= l->wait_until_us) {
        return err_format(errmsg, ERR_CONFLICT, "the lock %s is held by %s", l->name,
                          l->holder[0] != 0 ? l->holder : "another client");
    }
    if (retry_now_us() >= hold->next_us) {
        renew_lease(l);
    }
    if (has_lease_ended(l)) {
        return err_format(errmsg, ERR_EXPIRED, "lease expired while waiting for the lock");
    }
    return ERR_OK;
}

/* A search from far back in the queue stops before our ticket, and so proves nothing about it. */
static bool is_ticket_missing(const struct lock *l)
{
    return !l->is_far && !l->has_ticket;
}

static bool is_acquired(const struct lock *l)
{
    return !has_predecessor(l) && !has_lease_ended(l);
}

/* Takes the result of a request. Returns it if it is a permanent error. After a transient one,
 * sleeps so that the caller does not spin, unless a timeout has already taken its time. */
static enum err back_off(struct lock *l, enum err e, struct errmsg *errmsg)
{
    if (e != ERR_OK && !retry_is_transient(e)) {
        return e;
    }
    if (e == ERR_OK || e == ERR_TIMEOUT) {
        return ERR_OK;
    }
    if (!retry_sleep(l->hold.retry, retry_now_us() + RETRY_DELAY_US)) {
        return err_format(errmsg, ERR_CANCELED, "canceled");
    }
    return ERR_OK;
}

static enum err wait_for_lock(struct lock *l, struct errmsg *errmsg)
{
    for (;;) {
        enum err e = find_predecessor(l, errmsg);
        if (e == ERR_OK && is_ticket_missing(l) && has_lease_ended(l)) {
            return err_format(errmsg, ERR_EXPIRED, "lease expired while waiting for the lock");
        }
        if (e == ERR_OK && is_ticket_missing(l)) {
            return err_format(errmsg, ERR_FENCED,
                              "the key %s was deleted while waiting for the lock", l->ticket);
        }
        if (e == ERR_OK) {
            set_lease_ttl(l, l->is_far ? l->queue_ttl_us : l->ttl_us);
            if (is_acquired(l)) {
                return ERR_OK;
            }
            e = wait_for_predecessor(l, errmsg);
            if (e != ERR_TIMEOUT) { /* It may be gone, so find_predecessor() must not reuse it. */
                forget_predecessor(l);
            }
        }
        e = back_off(l, e, errmsg);
        if (e != ERR_OK) {
            return e;
        }
        e = keep_waiting(l, errmsg);
        if (e != ERR_OK) {
            return e;
        }
    }
}

/* ---- holding --------------------------------------------------------------------------------- */

/* An operator can delete the ticket, which admits the next holder although the lease is still valid.
 * A failed read proves nothing. */
static void check_ticket(struct lock *l)
{
    struct kv_request request = {.method = "query", .name = "get", .local_index = l->hold.token};
    struct buffer result = {0};
    struct errmsg errmsg = {""};
    write_map(&request.args, 1);
    write_text_field(&request.args, "key", l->ticket);
    /* The read should end by the next renewal, but gets at least the time for a reply. */
    const uint64_t deadline_us =
        min_u64(max_u64(l->renew_at_us, retry_now_us() + REPLY_GRACE_US), blocking_limit_us(l));
    enum err e = call_kv(l, &request, deadline_us, &result, NULL, &errmsg);
    const bool is_deleted = e == ERR_OK && view_u64(buffer_bytes(&result), "version") == 0;
    if (is_deleted) {
        l->hold.state = SUPERVISE_LOST;
    }
    buffer_close(&result);
}

static void schedule_maintenance(struct lock *l)
{
    l->hold.next_us = min_u64(l->renew_at_us, retry_now_us() + CHECK_US);
}

/* Renews the lease of the held lock if that is due, and checks that the ticket still exists. */
static void maintain(struct supervision *hold)
{
    struct lock *l = (struct lock *)hold;
    bool has_renewal_failed = false;
    if (retry_now_us() >= l->renew_at_us) {
        const uint64_t until_us = hold->until_us;
        renew_lease(l);
        l->renew_at_us = hold->next_us;
        has_renewal_failed = hold->until_us == until_us;
    }
    if (!has_renewal_failed) { /* Otherwise, the read would delay the next attempt. */
        check_ticket(l);
    }
    schedule_maintenance(l);
}

/* Joins the end of the queue with a new lease, and waits for the lock. */
static enum err try_acquire(struct lock *l, struct errmsg *errmsg)
{
    enum err e = l->ttl_us == 0 ? choose_default_ttl(l, errmsg) : ERR_OK;
    if (e != ERR_OK) {
        return e;
    }
    /* Cluster time stops during an outage, so the ticket of the last attempt may still exist. */
    e = revoke_lease(l, request_deadline_us(l), errmsg);
    if (e != ERR_OK) {
        return e;
    }
    l->hold.state = SUPERVISE_HELD;
    forget_predecessor(l);
    e = grant_lease(l, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = create_ticket(l, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    return wait_for_lock(l, errmsg);
}

/* Returns true if an attempt has failed because of an outage, and --wait has not expired. */
static bool should_retry(const struct lock *l, enum err e)
{
    if (!retry_has_reached_node(l->hold.retry)) {
        return false; /* The endpoints are probably wrong. */
    }
    if (e == ERR_NO_SPACE || e == ERR_STUCK) {
        return false; /* These last until an operator acts. */
    }
    return (e == ERR_EXPIRED || retry_is_transient(e)) && retry_now_us() < l->wait_until_us;
}

static enum err acquire(struct supervision *hold, struct errmsg *errmsg)
{
    struct lock *l = (struct lock *)hold;
    enum err e = try_acquire(l, errmsg);
    if (should_retry(l, e)) {
        fprintf(stderr, "moonkeeper: %s; retrying\n", errmsg->text);
    }
    while (should_retry(l, e)) {
        e = try_acquire(l, errmsg);
    }
    if (e != ERR_OK) {
        return e == ERR_EXPIRED ? ERR_FENCED : e;
    }
    l->renew_at_us = hold->next_us;
    schedule_maintenance(l);
    supervise_setenv(hold, "MOONKEEPER_LOCK", l->name);
    supervise_setenv_u64(hold, "MOONKEEPER_FENCE", hold->token);
    supervise_setenv(hold, "MOONKEEPER_FENCE_KEY", l->ticket);
    return ERR_OK;
}

static void release(struct supervision *hold)
{
    struct errmsg errmsg = {""};
    /* If the request fails, the lease simply expires. */
    revoke_lease((struct lock *)hold, retry_now_us() + RELEASE_US, &errmsg);
}

/* ---- subcommand ------------------------------------------------------------------------------ */

int cmd_lock(struct cli *cli, int argc, char **argv)
{
    const char *ttl = NULL, *wait = NULL, *stop = NULL;
    const struct flag flags[] = {
        {"ttl", 0, "TIME",
         "time until an unresponsive holder loses the lock (default: "
         "enough to survive the nodes' stall_tolerance_ms, normally 21s)",
         &ttl, NULL},
        {"wait", 0, "TIME", "maximum wait for the lock; 0: do not wait (default: unlimited)", &wait,
         NULL},
        {"stop", 0, "TIME",
         "delay between SIGTERM and SIGKILL, on lock loss or for leftover processes (default: 5s)",
         &stop, NULL},
    };
    const struct usage usage = {
        .synopsis = "lock NAME [-- COMMAND ...]",
        .description =
            "Acquire the lock NAME and run COMMAND with the fencing token in MOONKEEPER_FENCE.\n"
            "Exits with the status of COMMAND (128 + signal if killed), 6 if --wait expires, or\n"
            "7 if the lock is lost. In that case COMMAND and all its descendants are terminated\n"
            "before another client can acquire the lock. Once a node has replied, the wait\n"
            "continues through outages.\n\n"
            "Without COMMAND, print the token and hold the lock until EOF on stdin. If stdin is\n"
            "/dev/null or closed, as in a background job, hold it until a signal arrives or the\n"
            "parent exits.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 1,
        .arguments_max = 4096,
        .before_min = 1,
    };
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    struct lock l = {.name = argv[0]};
    char loss[NAME_MAX_BYTES + 16];
    uint64_t ttl_us = 0, wait_us = UINT64_MAX;
    l.hold = (struct supervision){.cli = cli,
                                  .loss_message = loss,
                                  .wake_fd = -1,
                                  .stop_us = STOP_MS * UINT64_C(1000),
                                  .acquire = acquire,
                                  .renew = maintain,
                                  .release = release};
    if (supervise_parse_duration(cli, "ttl", ttl, &ttl_us) != EXIT_OK ||
        supervise_parse_duration(cli, "wait", wait, &wait_us) != EXIT_OK ||
        supervise_parse_duration(cli, "stop", stop, &l.hold.stop_us) != EXIT_OK ||
        client_check_endpoints(cli) != EXIT_OK) {
        return EXIT_USAGE;
    }
    if (argv[0][0] == 0 || strlen(argv[0]) > NAME_MAX_BYTES) {
        return cli_usage_error(cli, "lock name must be 1 to %d bytes long", NAME_MAX_BYTES);
    }
    if (ttl != NULL) {
        if (ttl_us < TTL_US_MIN || ttl_us > TTL_US_MAX) {
            return cli_usage_error(cli, "--ttl must be between 1s and 24h");
        }
        use_given_ttl(&l, ttl_us);
    }
    uint64_t now_us = retry_now_us();
    l.wait_until_us = wait_us > UINT64_MAX - now_us ? UINT64_MAX : now_us + wait_us;
    snprintf(loss, sizeof loss, "lost the lock %s", l.name);
    snprintf(l.prefix, sizeof l.prefix, "lock/%s/", l.name);
    return supervise_run(&l.hold, count > 1 ? argv + 1 : NULL);
}
