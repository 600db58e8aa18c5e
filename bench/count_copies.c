/* Counts the bytes that memcpy and memmove copy, in the file that COPIED_BYTES_FILE names. See large_values.py. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

/* Smaller copies are not those of values, and counting them would slow the nodes down. */
#define COUNTED_BYTES_MIN 2048

static uint64_t *copied_bytes;

__attribute__((constructor)) static void map_counter(void) {
    int file = open(getenv("COPIED_BYTES_FILE"), O_RDWR);
    copied_bytes = mmap(NULL, sizeof *copied_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (copied_bytes == MAP_FAILED) abort();
    close(file);
}

void *memmove(void *target, const void *source, size_t size) {
    static void *(*original)(void *, const void *, size_t);
    if (!original) original = dlsym(RTLD_NEXT, "memmove");
    if (copied_bytes && size >= COUNTED_BYTES_MIN) __atomic_fetch_add(copied_bytes, size, __ATOMIC_RELAXED);
    return original(target, source, size);
}

void *memcpy(void *target, const void *source, size_t size) { return memmove(target, source, size); }
