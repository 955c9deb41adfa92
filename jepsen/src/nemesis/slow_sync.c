// For LD_PRELOAD: delays each sync by the milliseconds in the file $SYNC_DELAY_FILE.
// After each delay, it appends a space to that file, as evidence.
// While the file starts with "h", syncs hang.
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delayed(long call, int file) {
    const char *path = getenv("SYNC_DELAY_FILE");
    int control = path ? open(path, O_RDWR | O_APPEND | O_CLOEXEC) : -1;
    if (control >= 0) {
        char text[16] = {0};
        while (pread(control, text, 1, 0) > 0 && text[0] == 'h') {
            usleep(10000);
        }
        if (read(control, text, sizeof text - 1) > 0) {
            usleep(1000 * atoi(text));
            (void)!write(control, " ", 1);
        }
        close(control);
    }
    return syscall(call, file);
}

int fsync(int file) { return delayed(SYS_fsync, file); }
int fdatasync(int file) { return delayed(SYS_fdatasync, file); }
