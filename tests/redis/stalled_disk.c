// For LD_PRELOAD: syncs hang while the working directory has a file named "stall".
#include <sys/syscall.h>
#include <unistd.h>

static int stalled(long call, int file) {
    while (access("stall", F_OK) == 0) usleep(10000);
    return syscall(call, file);
}

int fsync(int file) { return stalled(SYS_fsync, file); }
int fdatasync(int file) { return stalled(SYS_fdatasync, file); }
