/* Makes each pread that misses the page cache take about 1 ms, as on a network volume. See cold_reads.py. */

#define _GNU_SOURCE
#include <sys/resource.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define LATENCY_NS 1000000
#define NS_PER_S 1000000000

static long blocks_read(void) {
    struct rusage usage;
    getrusage(RUSAGE_THREAD, &usage);
    return usage.ru_inblock;
}

ssize_t pread64(int file, void *target, size_t size, off64_t offset) {
    struct timespec end;
    clock_gettime(CLOCK_MONOTONIC, &end);
    end.tv_sec += (end.tv_nsec + LATENCY_NS) / NS_PER_S;
    end.tv_nsec = (end.tv_nsec + LATENCY_NS) % NS_PER_S;

    long blocks_before = blocks_read();
    ssize_t result = syscall(SYS_pread64, file, target, size, offset);
    if (blocks_read() > blocks_before) clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL);
    return result;
}

ssize_t pread(int file, void *target, size_t size, off_t offset) { return pread64(file, target, size, offset); }
