/* A stand-in for the driver's libnvidia-ml.so, with one GPU. With -DSMI, a stand-in for nvidia-smi. */

#include <stdio.h>
#include <unistd.h>

enum { SUCCESS = 0, NOT_SUPPORTED = 3, DRIVER_NOT_LOADED = 9 };

#ifdef SMI

int nvmlInit_v2(void);
int nvmlDeviceGetName(void *device, char *name, unsigned size);

int main(void) {
    char name[96];
    if (nvmlInit_v2() != SUCCESS || access("/dev/nvidia0", R_OK | W_OK) != 0) return 1;
    nvmlDeviceGetName(NULL, name, sizeof name);
    printf("GPU 0: %s\n", name);
    return 0;
}

#else

static int gpu;

static int text(char *buffer, unsigned size, const char *value) {
    snprintf(buffer, size, "%s", value);
    return SUCCESS;
}

/* Like the real library, it fails in a container that lacks the driver's control device. */
int nvmlInit_v2(void) { return access("/dev/nvidiactl", R_OK | W_OK) == 0 ? SUCCESS : DRIVER_NOT_LOADED; }
int nvmlInit(void) { return nvmlInit_v2(); }
int nvmlShutdown(void) { return SUCCESS; }
const char *nvmlErrorString(int code) { return code == DRIVER_NOT_LOADED ? "Driver Not Loaded" : "Not Supported"; }
int nvmlSystemGetDriverVersion(char *buffer, unsigned size) { return text(buffer, size, VERSION); }
int nvmlDeviceGetName(void *device, char *buffer, unsigned size) { return text(buffer, size, "Stand-in"); }
int nvmlDeviceGetUUID(void *device, char *buffer, unsigned size) { return text(buffer, size, "GPU-0123"); }
int nvmlDeviceGetCount(unsigned *count) { *count = 1; return SUCCESS; }
int nvmlDeviceGetHandleByIndex(unsigned index, void **device) { *device = &gpu; return SUCCESS; }
int nvmlDeviceGetHandleByUUID(const char *uuid, void **device) { *device = &gpu; return SUCCESS; }
int nvmlDeviceGetMinorNumber(void *device, unsigned *minor) { *minor = 0; return SUCCESS; }
int nvmlDeviceGetIndex(void *device, unsigned *index) { *index = 0; return SUCCESS; }
int nvmlDeviceIsMigDeviceHandle(void *device, unsigned *is_mig) { *is_mig = 0; return SUCCESS; }
int nvmlDeviceGetMemoryInfo(void *device, unsigned long long *bytes) { bytes[0] = 1 << 30; return SUCCESS; }
int nvmlDeviceGetCudaComputeCapability(void *device, int *major, int *minor) { *major = 9; *minor = 0; return SUCCESS; }
int nvmlDeviceGetPciInfo(void *device, char *info) { return SUCCESS; }
int nvmlDeviceGetMigMode(void *device, unsigned *current, unsigned *pending) { return NOT_SUPPORTED; }
int nvmlEventSetCreate(void **set) { return NOT_SUPPORTED; }

#endif
