// The calls of the driver API that hpcdist's C interpreter makes, besides launches. MPI libraries make most of them too.
#include <dlfcn.h>

#include <cstring>

#include "emulation.h"

using namespace emulation;

static bool is_in_interpreter(const void* address) {
    Dl_info found;
    return dladdr(address, &found) && strstr(found.dli_fname, "/_engine.");
}

// Returns whether the variable EMULATED_BROKEN_CALL asks for this fault, such as "cuEventQuery fails".
static bool is_broken(const std::string& fault, const void* caller) {
    const char* wanted = getenv("EMULATED_BROKEN_CALL");
    return wanted && wanted == fault && is_in_interpreter(caller);
}

#define CALLER __builtin_return_address(0)
#define MAY_BE_BROKEN                                                                \
    if (is_broken(__func__ + std::string(" fails"), CALLER)) return CUDA_ERROR_UNKNOWN; \
    if (is_broken(__func__ + std::string(" does nothing"), CALLER)) return CUDA_SUCCESS

extern "C" {

CUresult cuCtxSetCurrent(CUcontext context) {
    MAY_BE_BROKEN;
    if (context) return CUresult(cudaSetDevice(reinterpret_cast<long>(context) - 1));
    unbind_context();
    return CUDA_SUCCESS;
}

CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode* mode) {
    return CUresult(cudaThreadExchangeStreamCaptureMode(reinterpret_cast<cudaStreamCaptureMode*>(mode)));
}

CUresult cuEventQuery(CUevent event) {
    if (stands_in_for(EVENT)) return CUDA_SUCCESS;
    REQUIRE_CONTEXT;
    MAY_BE_BROKEN;
    return CUresult(cudaEventQuery(event));
}

CUresult cuEventRecord(CUevent event, CUstream stream) {
    if (stands_in_for(EVENT)) return CUDA_SUCCESS;
    REQUIRE_CONTEXT;
    MAY_BE_BROKEN;
    if (is_in_interpreter(CALLER)) {
        Lock lock;
        counter("compiled_events")++;
    }
    return CUresult(cudaEventRecord(event, stream));
}

CUresult cuStreamWaitEvent(CUstream stream, CUevent event, unsigned flags) {
    if (stands_in_for(EVENT)) return CUDA_SUCCESS;
    REQUIRE_CONTEXT;
    MAY_BE_BROKEN;
    return CUresult(cudaStreamWaitEvent(stream, event, flags));
}

CUresult cuMemcpyAsync(CUdeviceptr to, CUdeviceptr from, size_t size, CUstream stream) {
    if (stands_in_for(COPY)) return CUDA_SUCCESS;
    REQUIRE_CONTEXT;
    MAY_BE_BROKEN;
    const char* by = is_in_interpreter(CALLER) ? "" : "mpi_";
    return CUresult(copy(reinterpret_cast<void*>(to), reinterpret_cast<void*>(from), size, stream, by));
}
}
