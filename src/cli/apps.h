/* Reports application errors found in node status replies. */
#ifndef MK_CLI_APPS_H
#define MK_CLI_APPS_H

#include "base/bytes.h"
#include "cli/cli.h"

/* Prints application load errors and alerts to stdout, merging identical messages from different
 * nodes. statuses holds the concatenated status replies. */
void apps_print_failed(const struct cli *cli, struct bytes statuses);

#endif
