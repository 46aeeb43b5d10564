/* Includes xxHash for code that hashes every write. If the library offers it, the XXH3 functions
 * then use the widest vector instructions of the processor. Their results are the same. */
#ifndef MK_BASE_CHECKSUM_H
#define MK_BASE_CHECKSUM_H

#include <xxhash.h>

#ifdef MK_HAVE_XXH_DISPATCH
#include <xxh_x86dispatch.h>
#endif

#endif
