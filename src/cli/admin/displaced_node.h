/* Finds a node that still runs although its data directory has been moved aside or deleted. The
 * lock has moved with the directory, and so does not reveal that node. */
#ifndef MK_CLI_ADMIN_DISPLACED_NODE_H
#define MK_CLI_ADMIN_DISPLACED_NODE_H

#include <sys/types.h>

/* Returns the process that has bound the local client socket of this data directory and no longer
 * has that file, or 0. The directory need not exist. Only root and the node's own account can see
 * the process. */
pid_t displaced_node_find(const char *data_dir);

#endif
