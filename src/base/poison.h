/* AddressSanitizer tracks only whole allocations, so allocators that subdivide them must poison
 * their free blocks explicitly. The macros do nothing in other builds. */
#ifndef MK_BASE_POISON_H
#define MK_BASE_POISON_H

#if defined(__has_feature)
#if __has_feature(address_sanitizer)
#define WITH_ASAN
#endif
#elif defined(__SANITIZE_ADDRESS__)
#define WITH_ASAN
#endif
#ifdef WITH_ASAN
#include <sanitizer/asan_interface.h>
#else
#define ASAN_POISON_MEMORY_REGION(at, size)   ((void)(at), (void)(size))
#define ASAN_UNPOISON_MEMORY_REGION(at, size) ((void)(at), (void)(size))
#endif

#endif
