/* AddressSanitizer tracks only whole allocations, so allocators that subdivide them must poison
 * their free blocks explicitly. The macros do nothing in other builds. */
#ifndef MK_BASE_POISON_H
#define MK_BASE_POISON_H

#ifdef __SANITIZE_ADDRESS__
#include <sanitizer/asan_interface.h>
#else
#define ASAN_POISON_MEMORY_REGION(at, size)   ((void)(at), (void)(size))
#define ASAN_UNPOISON_MEMORY_REGION(at, size) ((void)(at), (void)(size))
#endif

#endif
