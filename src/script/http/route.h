/* Path patterns for mk.http.route. A pattern consists of slash-separated segments:
 *
 *   :name matches one non-empty segment
 *   *name matches the rest of the path, which may be empty
 *
 * Other segments match literally. Paths are percent-decoded; "/a" and "/a/" are distinct. */
#ifndef MK_SCRIPT_HTTP_ROUTE_H
#define MK_SCRIPT_HTTP_ROUTE_H

#include <stdbool.h>

#include "base/bytes.h"
#include "base/err.h"

enum { ROUTE_BYTES_MAX = 512, ROUTE_NAMES_MAX = 16 };

/* Validates a pattern. Errors: INVALID (syntax), EXISTS (path reserved by the node). */
enum err route_check(const char *pattern, struct errmsg *errmsg);

/* A captured ":name" or "*name" parameter. Points into the pattern and the path. */
struct route_param {
    struct bytes name, value;
};

/* Matches a path against a validated pattern. Returns the number of captures (at most
 * ROUTE_NAMES_MAX), or -1 on mismatch. */
int route_match(const char *pattern, const char *path, struct route_param *parts);

/* Compares patterns by specificity from left to right: literal, then ":name", then "*name". Returns
 * <0 if a is more specific, >0 if b is more specific, or 0 if they are equivalent. */
int route_compare(const char *a, const char *b);

#endif
