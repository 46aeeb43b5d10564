/* Process exit codes. These are part of the public interface. */
#ifndef MK_BASE_EXIT_CODES_H
#define MK_BASE_EXIT_CODES_H

enum exit_code {
    EXIT_OK = 0,
    EXIT_ERROR = 1,
    EXIT_USAGE = 2,
    EXIT_NO_LEADER = 3,
    EXIT_UNREACHABLE = 4,
    EXIT_OUTCOME_UNKNOWN = 5,
    EXIT_CONFLICT = 6, /* Version conflict or stale fencing token. */
    EXIT_LOST = 7,     /* Lock lost. */
    /* Disk failure (start subcommand only). The guardian does not restart the node, because an
     * operator must check the disk first. */
    EXIT_STORAGE = 8,
    EXIT_DEGRADED = 9, /* Only redundancy is lost (status subcommand only). */
};

#endif
