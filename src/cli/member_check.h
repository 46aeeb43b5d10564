/* Cross-checks one node's member list against the other endpoints.
 *
 * The proxy of `moonkeeper run` forwards its program's bearer token to the members. A removed member
 * whose key is still pinned could obtain that token by listing itself, so a member is accepted only
 * if every reachable endpoint lists its key. Without pinned keys there is nothing to check. */
#ifndef MK_CLI_MEMBER_CHECK_H
#define MK_CLI_MEMBER_CHECK_H

#include "base/bytes.h"
#include "cli/cli.h"

/* Zero-initialize before use. */
struct member_check {
    struct buffer claimed;   /* Member list that was checked last. */
    struct buffer confirmed; /* Subset of it that no endpoint contradicted. */
    uint64_t expires_us;
};

/* Returns the confirmed subset of members, a result of the `members` method. The subset is valid
 * until the next call. Queries the endpoints if the list has changed or the last check has expired. */
struct bytes member_check_filter(struct member_check *check, const struct cli *cli,
                                 struct bytes members);
void member_check_close(struct member_check *check);

#endif
