/* Allocation functions that never fail. Callers check sizes against limits first, so running out of
 * memory aborts the process. Release the memory with free(). */
#ifndef MK_BASE_ALLOC_H
#define MK_BASE_ALLOC_H

#include <stddef.h>

void *alloc_bytes(size_t size_bytes);
void *alloc_zeroed(size_t count, size_t size_bytes);
/* Resizes an array to count elements. */
void *alloc_resize(void *old, size_t count, size_t size_bytes);
char *alloc_string(const char *text);

#define NEW(type) ((type *)alloc_zeroed(1, sizeof(type)))

/* Makes room for one more element in an array that holds count elements. If the array is full, its
 * capacity is doubled, or set to first_capacity if it was 0, and the elements may move. array and
 * capacity are lvalues that are evaluated more than once. */
#define ARRAY_MAKE_ROOM(array, count, capacity, first_capacity)                \
    do {                                                                       \
        if ((count) == (capacity)) {                                           \
            (capacity) = (capacity) == 0 ? (first_capacity) : 2 * (capacity);  \
            (array) = alloc_resize(array, capacity, sizeof(typeof(*(array)))); \
        }                                                                      \
    } while (0)

#endif
