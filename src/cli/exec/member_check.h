/* Decides which members may receive the bearer token that the proxy of `moonkeeper run` forwards.
 *
 * A removed member whose key is still pinned could obtain that token by listing itself. The check
 * therefore collects the member lists of witnesses: nodes with a pinned or confirmed key. A member
 * is confirmed while more than half of the responding witnesses list it. Initial confirmation
 * requires two witnesses, unless only one key is trusted. Without pinned keys there is nothing to
 * check. */
#ifndef MK_CLI_EXEC_MEMBER_CHECK_H
#define MK_CLI_EXEC_MEMBER_CHECK_H

#include "base/bytes.h"
#include "cli/cli.h"
#include "net/tls/key.h"
#include "raft/raft.h"

enum { MEMBER_CHECK_WITNESSES_MAX = 2 * RAFT_MEMBERS_MAX };

struct member_witness {
    char key[TLS_HASH_TEXT_MAX]; /* Key that the node has presented in its TLS handshake. */
    struct buffer members;       /* Its result of the `members` method. */
};

/* Zero-initialize before use. A round queries every endpoint once and can span several calls. */
struct member_check {
    struct buffer claimed;   /* Member list that started the latest round. */
    struct buffer confirmed; /* Encoded like a result of the `members` method. */
    struct buffer pending;   /* Endpoints left in this round, each followed by a comma. */
    struct member_witness witnesses[MEMBER_CHECK_WITNESSES_MAX];
    uint32_t witnesses_count;
    uint64_t next_round_us;
};

/* Returns the confirmed members. The result is valid until the next call. members is an unverified
 * list from one node. A new round starts periodically and whenever that list changes. The function
 * returns early if cancel_fd becomes readable, or if an endpoint times out and at least one member
 * is already confirmed. */
struct bytes member_check_filter(struct member_check *check, const struct cli *cli,
                                 struct bytes members, int cancel_fd);
void member_check_close(struct member_check *check);

#endif
