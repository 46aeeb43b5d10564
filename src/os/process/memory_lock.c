#include "os/process/memory_lock.h"

#include <errno.h>
#include <gnu/libc-version.h>
#include <link.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/mman.h>

enum { STACK_BYTES = 4096 };

/* Returns 0 or an errno value. Locking also copies the writable pages that are shared since fork(),
 * so that a later write needs no new memory. */
static int lock_range(uintptr_t address, size_t size_bytes)
{
    return mlock((const void *)address, size_bytes) == 0 ? 0 : errno;
}

/* The linker defines the bounds of the section that holds the embedded files; see lua/embed.cmake.
 * Both are NULL in a program without them. */
extern const char embedded_start[] __asm__("__start_embedded_text") __attribute__((weak));
extern const char embedded_end[] __asm__("__stop_embedded_text") __attribute__((weak));

/* Locks a segment without the embedded files, which no supervisor reads. They would take more than
 * a third of the usual RLIMIT_MEMLOCK. Returns 0 or an errno value. */
static int lock_segment(uintptr_t start, uintptr_t end)
{
    uintptr_t gap_start = (uintptr_t)embedded_start;
    uintptr_t gap_end = (uintptr_t)embedded_end;
    if (gap_start < start || gap_end > end) {
        return lock_range(start, end - start);
    }
    int errnum = lock_range(start, gap_start - start);
    return errnum != 0 ? errnum : lock_range(gap_end, end - gap_end);
}

static bool has_address(const struct dl_phdr_info *object, uintptr_t address)
{
    for (size_t i = 0; i < object->dlpi_phnum; i++) {
        const ElfW(Phdr) *segment = &object->dlpi_phdr[i];
        uintptr_t start = object->dlpi_addr + segment->p_vaddr;
        if (segment->p_type == PT_LOAD && address >= start && address < start + segment->p_memsz) {
            return true;
        }
    }
    return false;
}

/* Locks a loaded object if it is the executable or the C library. The other libraries of the main
 * binary would exceed the usual RLIMIT_MEMLOCK of 8 MiB. Returns 0 or an errno value, which ends
 * dl_iterate_phdr(). */
static int lock_object_if_needed(struct dl_phdr_info *object, size_t size, void *ctx)
{
    (void)size, (void)ctx;
    /* Each object is recognized by an address inside it: a function, or the version string. */
    bool is_executable = has_address(object, (uintptr_t)memory_lock);
    bool is_libc = has_address(object, (uintptr_t)gnu_get_libc_version());
    if (!is_executable && !is_libc) {
        return 0;
    }
    int errnum = 0;
    for (size_t i = 0; i < object->dlpi_phnum && errnum == 0; i++) {
        const ElfW(Phdr) *segment = &object->dlpi_phdr[i];
        if (segment->p_type == PT_LOAD) {
            uintptr_t start = object->dlpi_addr + segment->p_vaddr;
            errnum = lock_segment(start, start + segment->p_filesz);
        }
    }
    return errnum;
}

int memory_lock(void)
{
    /* If the limit allows it, no page that is in use goes to swap. Without MCL_ONFAULT, the unused
     * parts of the heap and the stack would be allocated too. */
    mlockall(MCL_CURRENT | MCL_ONFAULT);
    int errnum = lock_range((uintptr_t)__builtin_frame_address(0) - STACK_BYTES, STACK_BYTES);
    if (errnum == 0) {
        /* errno is thread-local, so it lies outside the segments that are locked next. */
        errnum = lock_range((uintptr_t)&errno, sizeof errno);
    }
    if (errnum == 0) {
        errnum = dl_iterate_phdr(lock_object_if_needed, NULL);
    }
    return errnum;
}
