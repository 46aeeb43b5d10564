#include "node/apply/fence_check.h"

#include <string.h>

#include "node/node_internal.h"
#include "wire/fence.h"
#include "wire/view.h"
#include "wire/writer.h"

#define HOLDER_PREFIX "lock/"
enum { HOLDER_KEY_BYTES_MAX = 1024 };

static void write_get_args(struct buffer *args, struct bytes key)
{
    write_map(args, 1);
    write_text(args, "key");
    write_str(args, key);
}

/* Checks that the fence key exists in kv and was created at the index that the fence names. */
static enum err check_holder(struct node *n, const struct entry_origin *origin,
                             const struct machine_position *at, struct errmsg *errmsg)
{
    struct buffer args = {0}, record = {0};
    write_get_args(&args, origin->fence_key);
    const struct machine_query query = {.machine = bytes_of_string("kv"),
                                        .name = bytes_of_string("get"),
                                        .args = buffer_bytes(&args),
                                        .at = *at};
    enum err e = machines_query(n->machines, &query, &record, errmsg);
    bool holds = e == ERR_OK && view_u64(buffer_bytes(&record), "created") == origin->fence;
    buffer_close(&args);
    buffer_close(&record);
    /* ERR_IO means that this node has run out of memory. Reporting that as FENCED would give the
     * command another outcome here than on the other nodes. */
    if (holds || e == ERR_IO) {
        return e;
    }
    return err_format(errmsg, ERR_FENCED,
                      "stale fencing token: the lock or singleton is no longer held");
}

enum err fence_check(struct node *n, const struct entry_origin *origin,
                     const struct machine_position *at, struct errmsg *errmsg)
{
    if (origin->fence == FENCE_TENURE_ENDED) {
        return err_format(errmsg, ERR_FENCED,
                          "stale fence: this run of the leader-only work has ended");
    }
    if (origin->fence_key.size > 0) {
        return check_holder(n, origin, at, errmsg);
    }
    if (origin->fence != 0 && origin->fence != n->apply.fencing_token) {
        return err_format(errmsg, ERR_FENCED, "stale fencing token: leadership has changed");
    }
    return ERR_OK;
}

static bool is_holder_key(struct bytes key)
{
    return key.size >= strlen(HOLDER_PREFIX) && key.size <= HOLDER_KEY_BYTES_MAX &&
           memcmp(key.data, HOLDER_PREFIX, strlen(HOLDER_PREFIX)) == 0;
}

enum err fence_check_proposal(struct node *n, const struct entry_origin *origin,
                              const struct user *user, struct errmsg *errmsg)
{
    struct bytes key = origin->fence_key;
    uint64_t tenure;
    if (key.size == 0 || (origin->fence != 0 && fence_tenure_parse(key, &tenure))) {
        return ERR_OK;
    }
    if (origin->fence == 0 || !is_holder_key(key)) {
        return err_format(errmsg, ERR_INVALID,
                          "option fence_key must be a key under " HOLDER_PREFIX
                          " or the key of a run, and requires the option fence");
    }
    if (user == NULL) {
        return ERR_OK;
    }
    /* The outcome reveals whether the key exists, so the user needs permission to read it. */
    struct buffer args = {0};
    write_get_args(&args, key);
    const struct machine_request read = {.machine = bytes_of_string("kv"),
                                         .name = bytes_of_string("get"),
                                         .args = buffer_bytes(&args),
                                         .is_query = true};
    enum err e = users_authorize(n, user, &read, errmsg);
    buffer_close(&args);
    return e;
}
