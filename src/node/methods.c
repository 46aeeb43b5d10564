#include "node/methods.h"

#include <stdio.h>
#include <string.h>

#include "base/alloc.h"
#include "node/node_internal.h"
#include "node/params.h"
#include "rights/token.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum {
    DEFAULT_SNAPSHOT_TIMEOUT_MS = 60000,
    DEFAULT_INVITATION_MINUTES = 24 * 60,
    INVITATION_MINUTES_MAX = 366 * 24 * 60,
    STATUS_TIMEOUT_US = 1000000,
};

struct call {
    struct node *n;
    const struct node_caller *caller;
    const struct node_method *method;
    struct bytes params;
};

static void answer(const struct call *c, const struct node_reply *r)
{
    node_answer_later(c->n, c->caller->reply, c->caller->ctx, r);
}

static void fail(const struct call *c, enum err err, const char *message)
{
    answer(c, &(struct node_reply){.err = err, .message = message});
}

/* The parameters are wrong: why, or (NULL) what the method takes. */
static void refuse(const struct call *c, const char *bad)
{
    struct why why;
    err_why(&why, ERR_INVALID, "%s takes %s", c->method->name,
            *c->method->params != 0 ? c->method->params : "no parameters");
    fail(c, ERR_INVALID, bad != NULL ? bad : why.text);
}

static void answer_buffer(const struct call *c, struct buffer *result)
{
    answer(c, &(struct node_reply){.err = ERR_OK, .result = buffer_bytes(result)});
    buffer_close(result);
}

static const struct option_names proposing = {
    {"timeout_ms", "forward", "patient", "fence", "id"},
    "unknown option: known are timeout_ms, forward, patient, fence and id"};
static const struct option_names reading = {
    {"timeout_ms", "read", "index", "changed_from"},
    "unknown option: known are timeout_ms, read, index and changed_from"};
static const struct option_names loading = {{"timeout_ms", "forward"},
                                            "unknown option: known are timeout_ms and forward"};

/* ---- who asks ------------------------------------------------------------------------------- */

/* Empty: one who may do everything, or nobody in particular. */
static struct bytes user_name(const struct call *c)
{
    const struct user *u = c->caller->user;
    return u == NULL || user_has(u, "admin", (struct bytes){0}) ? (struct bytes){0} : u->name;
}

/* A read: [machine, name, args, user, whom to look up again when it has waited]. */
static void write_query(const struct call *c, const struct machine_question *q, struct buffer *out)
{
    const struct user *u = c->caller->user;
    write_array(out, 5);
    write_str(out, q->machine);
    write_str(out, q->name);
    write_raw(out, q->args);
    write_str(out, user_name(c));
    write_str(out, u == NULL ? (struct bytes){0} : u->token.size > 0 ? u->token : u->name);
}

/* False: the call is answered. */
static bool may_ask(const struct call *c, const struct machine_question *q)
{
    struct why why = {""};
    enum err err =
        c->caller->user != NULL ? users_authorize(c->n, c->caller->user, q, &why) : ERR_OK;
    if (err != ERR_OK) {
        fail(c, err, why.text);
    }
    return err == ERR_OK;
}

/* ---- methods -------------------------------------------------------------------------------- */

static void call_members(const struct call *c, struct params *p)
{
    (void)p;
    struct buffer out = {0};
    status_members(c->n, &out);
    answer_buffer(c, &out);
}

static void call_hooks(const struct call *c, struct params *p)
{
    (void)p;
    if (c->n->scripts == NULL) {
        struct buffer out = {0};
        write_array(&out, 0);
        answer_buffer(c, &out);
        return;
    }
    struct slice hooks = script_host_hooks(c->n->scripts);
    answer(c, &(struct node_reply){.err = ERR_OK, .result = slice_bytes(hooks)});
    slice_close(&hooks);
}

/* A read-only user can only propose a transaction that changes nothing. It runs as a linearizable
 * read, so that such a user cannot fill the log or delay the commands of others. */
static void propose_as_read(const struct call *c, const struct machine_question *q,
                            const struct options *o)
{
    if (o->fenced) {
        fail(c, ERR_DENIED, "cannot use the fence option: the user has no write permission");
        return;
    }
    struct buffer query = {0};
    write_query(c, q, &query);
    reads_add(c->n, &(struct read_request){.kind = READ_QUERY,
                                           .level = READ_LINEARIZABLE,
                                           .query = buffer_bytes(&query),
                                           .timeout_us = o->timeout_us,
                                           .caller = *c->caller});
    buffer_close(&query);
}

static void call_propose(const struct call *c, struct params *p)
{
    struct bytes machine = params_text(p, ENTRY_MACHINE_NAME_MAX);
    struct bytes command = params_text(p, COMMAND_NAME_MAX);
    struct bytes args = params_raw(p);
    struct options o = params_options(p, &proposing);
    if (!params_end(p) || o.bad != NULL) {
        refuse(c, o.bad);
        return;
    }
    if (o.fenced && o.fence == 0) { /* what a node that does not lead has for a token */
        fail(c, ERR_FENCED, "0 is the fencing token of no leadership");
        return;
    }
    const struct machine_question q = {.machine = machine, .name = command, .args = args};
    if (!may_ask(c, &q)) {
        return;
    }
    if (c->caller->user != NULL && user_is_read_only(c->caller->user)) {
        propose_as_read(c, &q, &o);
        return;
    }
    struct buffer payload = {0};
    const struct user *user = c->caller->user != NULL ? c->caller->user : &user_owner;
    const struct entry_origin origin = {.fence = o.fence,
                                        .user = user->name,
                                        .is_admin = user_has(user, "admin", (struct bytes){0})};
    entry_begin_command(&origin, &payload);
    write_array(&payload, 2);
    write_str(&payload, command);
    write_raw(&payload, args);
    entry_end_command(&origin, &payload);
    if (o.keyed) {
        params_own_key(&o, origin.user);
    }
    proposals_add(c->n, &(struct proposal){.kind = ENTRY_COMMAND,
                                           .machine = machine,
                                           .payload = buffer_bytes(&payload),
                                           .user = c->caller->user,
                                           .key = o.keyed ? o.key : NULL,
                                           .timeout_us = o.timeout_us,
                                           .forward = o.forward,
                                           .patient = o.patient,
                                           .reply = c->caller->reply,
                                           .ctx = c->caller->ctx});
    buffer_close(&payload);
}

static void call_query(const struct call *c, struct params *p)
{
    struct bytes machine = params_text(p, ENTRY_MACHINE_NAME_MAX);
    struct bytes name = params_text(p, COMMAND_NAME_MAX);
    struct bytes args = params_raw(p);
    struct options o = params_options(p, &reading);
    if (!params_end(p) || o.bad != NULL) {
        refuse(c, o.bad);
        return;
    }
    const struct machine_question q = {
        .machine = machine, .name = name, .args = args, .is_query = true};
    if (!may_ask(c, &q)) {
        return;
    }
    struct buffer query = {0};
    write_query(c, &q, &query);
    reads_add(c->n, &(struct read_request){.kind = READ_QUERY,
                                           .level = o.level,
                                           .query = buffer_bytes(&query),
                                           .index = o.index,
                                           .awaits_change = o.awaits_change,
                                           .version = o.version,
                                           .timeout_us = o.timeout_us,
                                           .caller = *c->caller});
    buffer_close(&query);
}

static void call_changes(const struct call *c, struct params *p)
{
    struct bytes prefix = params_text(p, SIZE_MAX);
    uint64_t from = params_next(p) ? read_u64(&p->r) : 0;
    uint64_t timeout_us = params_timeout_us(p);
    if (!params_end(p) || from == 0) {
        refuse(c, NULL);
        return;
    }
    struct buffer query = {0}, args = {0};
    write_map(&args, 1);
    write_text(&args, "prefix");
    write_str(&args, prefix);
    const struct machine_question q = {.machine = bytes_of_string("kv"),
                                       .name = bytes_of_string("list"),
                                       .args = buffer_bytes(&args),
                                       .is_query = true};
    if (may_ask(c, &q)) {
        write_query(c, &q, &query);
        reads_add(c->n, &(struct read_request){
                            .kind = READ_CHANGES,
                            .level = READ_LOCAL,
                            .query = buffer_bytes(&query),
                            .index = from - 1,
                            .version = from,
                            .awaits_news = timeout_us > 0,
                            .timeout_us = timeout_us > 0 ? timeout_us : DEFAULT_TIMEOUT_MS * 1000,
                            .caller = *c->caller});
    }
    buffer_close(&args);
    buffer_close(&query);
}

static void call_load(const struct call *c, struct params *p)
{
    struct bytes source = params_text(p, MACHINE_SOURCE_BYTES_MAX);
    struct options o = params_options(p, &loading);
    if (!params_end(p) || o.bad != NULL) {
        refuse(c, o.bad);
        return;
    }
    struct machine_info info;
    struct why why = {""};
    page_work_begins(c->n, GUARDIAN_WORK_QUERY);
    enum err err = machines_check(source, &info, &why);
    page_work_begins(c->n, GUARDIAN_WORK_NONE);
    if (err != ERR_OK) {
        fail(c, err, why.text);
        return;
    }
    proposals_add(c->n, &(struct proposal){.kind = ENTRY_MACHINE,
                                           .payload = source,
                                           .timeout_us = o.timeout_us,
                                           .forward = o.forward,
                                           .reply = c->caller->reply,
                                           .ctx = c->caller->ctx});
}

static void call_machines(const struct call *c, struct params *p)
{
    (void)p;
    reads_add(c->n, &(struct read_request){.kind = READ_MACHINES,
                                           .level = READ_LOCAL,
                                           .timeout_us = params_timeout_of(DEFAULT_TIMEOUT_MS),
                                           .caller = *c->caller});
}

static void call_read(const struct call *c, struct params *p, enum read_kind kind)
{
    uint64_t timeout_us = params_timeout_us(p);
    struct options o = {.level = READ_LINEARIZABLE};
    if (params_next(p)) {
        o.level = params_level(&o, read_str_or_bin(&p->r, COMMAND_NAME_MAX));
    }
    if (!params_end(p) || o.bad != NULL || o.level == READ_LOCAL) {
        refuse(c, NULL);
        return;
    }
    reads_add(c->n,
              &(struct read_request){
                  .kind = kind, .level = o.level, .timeout_us = timeout_us, .caller = *c->caller});
}

static void call_read_index(const struct call *c, struct params *p)
{
    call_read(c, p, READ_INDEX);
}

static void call_barrier(const struct call *c, struct params *p)
{
    call_read(c, p, READ_BARRIER);
}

/* The member of that name. False, and the call is answered, if there is none. */
static bool find_target(const struct call *c, struct bytes name, raft_id *out)
{
    *out = 0;
    if (name.size == 0) {
        return true;
    }
    const struct membership *members = members_now(c->n);
    for (uint32_t i = 0; i < members->count; i++) {
        if (bytes_is(name, members->at[i].name)) {
            *out = members->at[i].id;
            return true;
        }
    }
    char message[MEMBER_NAME_MAX + 64];
    snprintf(message, sizeof message, "there is no member \"%.*s\"", (int)name.size,
             (const char *)name.data);
    fail(c, ERR_NOT_FOUND, message);
    return false;
}

static void call_status(const struct call *c, struct params *p)
{
    struct node *n = c->n;
    struct bytes name =
        params_next(p) ? read_str_or_bin(&p->r, MEMBER_NAME_MAX) : (struct bytes){0};
    raft_id member;
    if (!params_end(p)) {
        refuse(c, NULL);
        return;
    }
    if (!find_target(c, name, &member)) {
        return;
    }
    if (member == 0 || member == n->id) {
        struct buffer out = {0};
        node_status(n, &out);
        answer_buffer(c, &out);
        return;
    }
    const struct outlet *o = sender_outlet(n, member);
    if (o == NULL || !o->up) {
        fail(c, ERR_UNREACHABLE, "there is no link to that node");
        return;
    }
    if (share_id_of(c->caller->user) == SHARE_EXEMPT ? relay_is_full(n) : relay_is_half_full(n)) {
        fail(c, ERR_BUSY, NULL);
        return;
    }
    relay_request(n, member, "status", (struct bytes){0}, STATUS_TIMEOUT_US, c->caller->reply,
                  c->caller->ctx);
}

static void call_transfer(const struct call *c, struct params *p)
{
    struct node *n = c->n;
    struct bytes name =
        params_next(p) ? read_str_or_bin(&p->r, MEMBER_NAME_MAX) : (struct bytes){0};
    uint64_t timeout_us = params_timeout_us(p);
    raft_id target;
    if (!params_end(p)) {
        refuse(c, NULL);
        return;
    }
    if (!find_target(c, name, &target)) {
        return;
    }
    if (node_is_leader(n)) {
        transfer_begin(n, target, timeout_us, c->caller->reply, c->caller->ctx);
        return;
    }
    const struct outlet *o = sender_outlet(n, raft_leader(n->raft));
    if (o == NULL || !o->up) {
        fail(c, ERR_NOT_LEADER, "there is no leader to ask");
        return;
    }
    if (relay_is_full(n)) {
        fail(c, ERR_BUSY, NULL);
        return;
    }
    struct buffer params = {0};
    write_array(&params, 2);
    if (name.size > 0) {
        write_str(&params, name);
    } else {
        write_nil(&params);
    }
    write_u64(&params, timeout_us / 1000);
    relay_order(n, o->id, "transfer", buffer_bytes(&params), timeout_us, c->caller->reply,
                c->caller->ctx);
    buffer_close(&params);
}

/* Text without a zero byte for a member of struct wish; at most size - 1 bytes. */
static void next_name(struct params *p, char *out, size_t size)
{
    struct bytes text = params_text(p, size - 1);
    if (text.size > 0 && memchr(text.data, 0, text.size) == NULL) {
        memcpy(out, text.data, text.size);
    } else {
        reader_fail(&p->r, ERR_INVALID);
    }
}

static void next_hash(struct params *p, uint8_t out[MEMBER_KEY_BYTES])
{
    if (params_next(p)) {
        read_fixed_bin(&p->r, out, MEMBER_KEY_BYTES);
    }
}

static void change_members(const struct call *c, struct params *p, const struct wish *wish)
{
    struct change_request q = {.wish = *wish,
                               .method = c->method->name,
                               .params = c->params,
                               .reply = c->caller->reply,
                               .ctx = c->caller->ctx};
    q.timeout_us = params_timeout_us(p);
    if (!params_end(p)) {
        refuse(c, NULL);
        return;
    }
    change_begin(c->n, &q);
}

static void call_members_add(const struct call *c, struct params *p)
{
    struct wish wish = {.kind = WISH_ADD};
    next_name(p, wish.name, sizeof wish.name);
    next_name(p, wish.address, sizeof wish.address);
    change_members(c, p, &wish);
}

static void call_members_update(const struct call *c, struct params *p)
{
    struct wish wish = {.kind = WISH_UPDATE};
    next_name(p, wish.name, sizeof wish.name);
    next_name(p, wish.address, sizeof wish.address);
    change_members(c, p, &wish);
}

static void call_members_promote(const struct call *c, struct params *p)
{
    struct wish wish = {.kind = WISH_PROMOTE};
    next_name(p, wish.name, sizeof wish.name);
    change_members(c, p, &wish);
}

static void call_members_remove(const struct call *c, struct params *p)
{
    struct wish wish = {.kind = WISH_REMOVE};
    next_name(p, wish.name, sizeof wish.name);
    change_members(c, p, &wish);
}

/* When a token ends that is handed out now. */
static int64_t next_end_ms(const struct call *c, struct params *p)
{
    uint64_t minutes = params_next(p) ? read_u64(&p->r) : DEFAULT_INVITATION_MINUTES;
    if (minutes > INVITATION_MINUTES_MAX) {
        reader_fail(&p->r, ERR_INVALID);
        return 0;
    }
    return node_elapsed_ms(c->n) + (int64_t)minutes * 60 * 1000;
}

static void call_members_replace(const struct call *c, struct params *p)
{
    struct wish wish = {.kind = WISH_REPLACE};
    next_name(p, wish.name, sizeof wish.name);
    next_hash(p, wish.token);
    wish.end_ms = next_end_ms(c, p);
    change_members(c, p, &wish);
}

static void call_members_invite(const struct call *c, struct params *p)
{
    struct wish wish = {.kind = WISH_INVITE};
    next_name(p, wish.name, sizeof wish.name);
    next_hash(p, wish.token);
    wish.uses = params_next(p) ? read_u32_max(&p->r, RAFT_MEMBERS_MAX) : 1;
    if (wish.uses == 0) {
        reader_fail(&p->r, ERR_INVALID);
    }
    wish.end_ms = next_end_ms(c, p);
    change_members(c, p, &wish);
}

/* The token is all that this one needs. */
static void call_members_join(const struct call *c, struct params *p)
{
    struct wish wish = {.kind = WISH_JOIN};
    struct bytes token = params_text(p, TOKEN_TEXT_MAX);
    wish.id = params_next(p) ? read_u64(&p->r) : 0;
    if (params_next(p)) {
        read_text(&p->r, wish.address, sizeof wish.address);
    }
    next_hash(p, wish.key);
    struct bytes name =
        params_next(p) ? read_str_or_bin(&p->r, MEMBER_NAME_MAX) : (struct bytes){0};
    if (wish.id == 0 || (name.size > 0 && memchr(name.data, 0, name.size) != NULL)) {
        reader_fail(&p->r, ERR_INVALID);
    } else if (name.size > 0) {
        memcpy(wish.name, name.data, name.size);
    }
    token_hash(token, wish.token);
    change_members(c, p, &wish);
}

static void call_snapshot_read(const struct call *c, struct params *p)
{
    struct snapshot_part part = {0};
    uint64_t *const numbers[] = {&part.min, &part.last.index, &part.last.term, &part.offset_bytes};
    for (size_t i = 0; i < sizeof numbers / sizeof numbers[0]; i++) {
        *numbers[i] = params_next(p) ? read_u64(&p->r) : 0;
    }
    if (!params_end(p)) {
        refuse(c, NULL);
        return;
    }
    adopt_lend(c->n, &part, c->caller->reply, c->caller->ctx);
}

static void call_snapshot_adopt(const struct call *c, struct params *p)
{
    struct why why = {""};
    enum err err = params_end(p) ? stuck_ask(c->n, &why) : ERR_INVALID;
    fail(c, err, err != ERR_OK ? why.text : NULL);
}

static void call_log_skip(const struct call *c, struct params *p)
{
    struct node *n = c->n;
    struct skip_request q = {.reply = c->caller->reply, .ctx = c->caller->ctx};
    q.of = params_next(p) ? read_u64(&p->r) : 0;
    q.force = params_next(p) && read_bool(&p->r);
    q.timeout_us = params_timeout_us(p);
    if (!params_end(p) || q.of == 0) {
        refuse(c, NULL);
        return;
    }
    if (node_is_leader(n)) {
        skip_begin(n, &q);
        return;
    }
    const struct outlet *o = sender_outlet(n, raft_leader(n->raft));
    if (o == NULL || !o->up || relay_is_full(n)) {
        fail(c, ERR_NOT_LEADER, "there is no leader to ask");
        return;
    }
    struct buffer params = {0};
    write_array(&params, 3);
    write_u64(&params, q.of);
    write_bool(&params, q.force);
    write_u64(&params, q.timeout_us / 1000);
    relay_order(n, o->id, "log_skip", buffer_bytes(&params), q.timeout_us, q.reply, q.ctx);
    buffer_close(&params);
}

static void call_step_down(const struct call *c, struct params *p)
{
    (void)p;
    struct node *n = c->n;
    if (!node_is_leader(n)) {
        fail(c, ERR_NOT_LEADER, NULL);
        return;
    }
    struct raft_event event = {.type = RAFT_EVENT_STEP_DOWN,
                               .now_us = node_now(n),
                               .step_down = {.reason = RAFT_STEP_DOWN_REQUESTED}};
    node_turn(n, &event);
    fail(c, n->turn_result, NULL);
}

static void call_lead(const struct call *c, struct params *p)
{
    uint64_t holder = params_next(p) ? read_u64(&p->r) : 0;
    bool has_word = params_next(p);
    bool done = has_word && bytes_is(read_str_or_bin(&p->r, 16), "done");
    struct buffer result = {0};
    if (!params_end(p) || holder == 0 || has_word != done) {
        refuse(c, NULL);
        return;
    }
    enum err err = lending_ask(c->n, holder, done, &result);
    if (err == ERR_OK) {
        answer_buffer(c, &result);
    } else {
        fail(c, err, "too many programs work for this leadership: end one, or wait until one ends");
    }
}

static void call_snapshot(const struct call *c, struct params *p)
{
    uint64_t timeout_us =
        params_timeout_of(params_next(p) ? read_u64(&p->r) : DEFAULT_SNAPSHOT_TIMEOUT_MS);
    if (!params_end(p)) {
        refuse(c, NULL);
        return;
    }
    snapshot_take_ask(c->n, timeout_us, c->caller->reply, c->caller->ctx);
}

/* ---- the methods ---------------------------------------------------------------------------- */

#define OPTIONS_OF_PROPOSE                                                                       \
    "options: timeout_ms; forward (true: a follower forwards it); fence, a token; id, a key of " \
    "yours: the same one takes effect once; patient: it may wait a moment for others"
#define OPTIONS_OF_QUERY                                                                       \
    "options: timeout_ms; read: \"linearizable\", \"lease\" or \"local\"; index: answer once " \
    "this "                                                                                    \
    "entry is applied; changed_from, a version: answer once the result has another"

const struct node_method node_methods[] = {
    {"propose", "any", "machine, command, [args], [options]", "what the command returned",
     "have a state machine carry out a command. " OPTIONS_OF_PROPOSE, call_propose, 0},
    {"query", "any", "machine, name, [args], [options]", "what the query returned",
     "ask a state machine. " OPTIONS_OF_QUERY, call_query, 0},
    {"changes", "any", "prefix, from, [timeout_ms]",
     "{changes = [{index, key, after, before}, ...], next}, or {compacted}",
     "what has changed in kv from the entry `from` on, under a prefix, as this node has applied "
     "it; wait "
     "for the first of it, with timeout_ms = 0 for nothing. next: where to go on. compacted: some "
     "of it "
     "is forgotten, and this is the first entry from which nothing is",
     call_changes, 0},
    {"status", "observe", "[id of a member]", "a map", "of this node, or of that member",
     call_status, METHOD_DIAGNOSTIC},
    {"members", "any", "", "[{id, peer, client, http, voter}, ...]", "who is in the cluster",
     call_members, METHOD_DIAGNOSTIC},
    {"members_add", "admin", "id, peer address, [timeout_ms]", "the members",
     "add a member, which does not vote yet", call_members_add, METHOD_FOR_LEADER},
    {"members_update", "admin", "id, peer address, [timeout_ms]", "the members",
     "change the peer address of a member", call_members_update, METHOD_FOR_LEADER},
    {"members_promote", "admin", "id, [timeout_ms]", "the members",
     "let a member vote, once it has caught up", call_members_promote, METHOD_FOR_LEADER},
    {"members_remove", "admin", "id, [timeout_ms]", "the members", "remove a member",
     call_members_remove, METHOD_FOR_LEADER},
    {"members_replace", "admin", "id, hash of a token, [minutes], [timeout_ms]", "the members",
     "let another data directory take the place of a dead member", call_members_replace,
     METHOD_FOR_LEADER},
    {"members_invite", "admin", "name, hash of a token, [how many], [minutes], [timeout_ms]",
     "the members", "let so many nodes join that show the token", call_members_invite,
     METHOD_FOR_LEADER},
    {"members_join", NULL, "token, id, [peer address], [hash of the key], [name], [timeout_ms]",
     "{cluster, name, founding}",
     "Join the cluster, or without an address, refresh a member's list of peers", call_members_join,
     METHOD_FOR_LEADER},
    {"machines", "observe", "", "[{name, version, hash}, ...]", "the state machines of the cluster",
     call_machines, 0},
    {"load", "admin", "source, [options]", "{name, version}",
     "install a state machine. options: timeout_ms, forward", call_load, 0},
    {"barrier", "any", "[timeout_ms]", "an index",
     "answered when all that was committed before is applied on this node", call_barrier, 0},
    {"read_index", "any", "[timeout_ms], [\"linearizable\" or \"lease\"]", "an index",
     "what a read must see", call_read_index, METHOD_FOR_LEADER},
    {"transfer", "lead", "[id], [timeout_ms]", "the new leader",
     "hand leadership over, to the best node or this one", call_transfer, METHOD_FOR_LEADER},
    {"step_down", "lead", "", "nil", "lead no more; only the leader itself can be asked",
     call_step_down, 0},
    {"lead", "lead", "a number of your own, [\"done\"]",
     "{leads, ending, node, leader, term, token, for_us}",
     "whether this node leads, for a program that works for its leadership", call_lead, 0},
    {"snapshot", "backup", "[timeout_ms]", "{index, term, bytes}",
     "have this node save a snapshot of all that it has applied", call_snapshot, 0},
    {"snapshot_read", "backup", "[min], [index], [term], [offset]", "[index, term, end, bytes]",
     "a piece of the snapshot that ends with entry index, or of the newest if that holds entry min",
     call_snapshot_read, 0},
    {"snapshot_adopt", "admin", "", "nil", "have this node take over the state of another",
     call_snapshot_adopt, 0},
    {"log_skip", "admin", "index, [force], [timeout_ms]", "{index, at}",
     "have all nodes refuse an entry that none of them can apply", call_log_skip,
     METHOD_FOR_LEADER},
    {"hooks", "observe", "", "[{app, event, name, state, ...}, ...]",
     "what the scripts of this node listen to", call_hooks, METHOD_DIAGNOSTIC},
    {0},
};

const struct node_method *node_method_find(struct bytes name)
{
    const struct node_method *m = node_methods;
    while (m->name != NULL && !bytes_is(name, m->name)) {
        m++;
    }
    return m->name != NULL ? m : NULL;
}

void node_call(struct node *n, struct bytes method, struct bytes params, node_reply_fn reply,
               void *ctx)
{
    node_call_from(n, method, params, &(struct node_caller){.reply = reply, .ctx = ctx});
}

static void refuse_unknown(const struct call *c)
{
    struct why why;
    struct buffer known = {0};
    for (const struct node_method *m = node_methods; m->name != NULL; m++) {
        buffer_add_format(&known, "%s%s", m == node_methods ? "" : ", ", m->name);
    }
    err_why(&why, ERR_NOT_FOUND, "unknown method; known are %s", buffer_text(&known));
    fail(c, ERR_NOT_FOUND, why.text);
    buffer_close(&known);
}

/* Also for unknown methods: a caller without any right does not learn which methods exist. */
static enum err may_call(const struct call *c, struct why *why)
{
    const char *right = c->method != NULL ? c->method->right : "any";
    if (right == NULL) {
        return ERR_OK;
    }
    return user_require(c->caller->user, right, (struct bytes){0}, why);
}

/* Records which client requested an administrative method. The resulting log entries, such as
 * membership changes, are created by the leader and carry no user name. */
static void log_admin_request(const struct call *c, struct params p)
{
    const struct node_method *m = c->method;
    if (c->caller->user == NULL || m->right == NULL || strcmp(m->right, "admin") != 0) {
        return;
    }
    bool names_member = strncmp(m->name, "members_", strlen("members_")) == 0;
    struct bytes member = names_member ? params_text(&p, MEMBER_NAME_MAX) : bytes_of_string("");
    log_info(c->n->ports.log, "administrative request", log_text("method", m->name),
             log_raw("member", member), users_log_actor(c->caller->user->name));
}

void node_call_from(struct node *n, struct bytes method, struct bytes params,
                    const struct node_caller *caller)
{
    struct call c = {
        .n = n, .caller = caller, .method = node_method_find(method), .params = params};
    struct params p = {.r = reader_of(params)};
    p.left = params.size > 0 ? read_array(&p.r) : 0;
    struct why why = {""};
    enum err allowed = caller->user != NULL ? may_call(&c, &why) : ERR_OK;
    if (allowed != ERR_OK) {
        fail(&c, allowed, why.text);
    } else if (p.r.err != ERR_OK) {
        fail(&c, ERR_INVALID, "params must be an array");
    } else if (c.method == NULL) {
        refuse_unknown(&c);
    } else if (node_quarantine(n) != NULL && (c.method->traits & METHOD_DIAGNOSTIC) == 0) {
        fail(&c, ERR_STUCK, node_quarantine(n));
    } else if (*c.method->params == 0 && !params_end(&p)) {
        refuse(&c, NULL);
    } else {
        log_admin_request(&c, p);
        c.method->call(&c, &p);
    }
}
