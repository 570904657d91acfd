/* The clock of a node, and its waits for events. See shim.h. */
#undef _FORTIFY_SOURCE
#include "shim.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <poll.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int64_t shim_ahead;
uint64_t shim_waits, shim_spins;

static int64_t *wall_ahead;

__attribute__((constructor)) static void map_clock(void) {
    if (!getenv("SHIM_CLOCK")) return;
    int file = (int)syscall(SYS_openat, AT_FDCWD, getenv("SHIM_CLOCK"), O_RDONLY);
    wall_ahead = mmap(NULL, sizeof *wall_ahead, PROT_READ, MAP_SHARED, file, 0);
    if (wall_ahead == MAP_FAILED) shim_die("SHIM_CLOCK: no such file");
    syscall(SYS_close, file);
}

int clock_gettime(clockid_t clock, struct timespec *out) {
    static int (*next)(clockid_t, struct timespec *);
    if (!next) *(void **)&next = dlsym(RTLD_NEXT, "clock_gettime");
    int result = next(clock, out);
    int64_t *ahead = clock == CLOCK_BOOTTIME ? &shim_ahead : clock == CLOCK_REALTIME ? wall_ahead : NULL;
    if (result == 0 && ahead) {
        int64_t now = out->tv_sec * 1000000000LL + out->tv_nsec + __atomic_load_n(ahead, __ATOMIC_SEQ_CST);
        out->tv_sec = now / 1000000000;
        out->tv_nsec = now % 1000000000;
    }
    return result;
}

static int counted(int n, int timeout) {
    static __thread int in_vain; /* waits in a row that did not sleep and brought nothing */
    __atomic_add_fetch(&shim_waits, 1, __ATOMIC_SEQ_CST);
    in_vain = timeout == 0 && n == 0 ? in_vain + 1 : 0;
    if (in_vain > 2) __atomic_add_fetch(&shim_spins, 1, __ATOMIC_SEQ_CST);
    return n;
}

int epoll_wait(int epoll, struct epoll_event *events, int count, int timeout) {
    return counted((int)syscall(SYS_epoll_pwait, epoll, events, count, timeout, NULL, 8), timeout);
}

/* With the portable calls, the engine waits here. The name is that of poll() under _FORTIFY_SOURCE. */
int __poll_chk(struct pollfd *fds, nfds_t count, int timeout, size_t room) {
    (void)room;
    return counted(poll(fds, count, timeout), timeout);
}
