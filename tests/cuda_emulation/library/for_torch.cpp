// The calls that only PyTorch makes. Its kernels are machine code, so `pytorch/operators.cpp` replaces them.
#include <dlfcn.h>

#include <stdexcept>

#include "emulation.h"

using namespace emulation;

extern "C" {

void** __cudaRegisterFatBinary(void*) { return &immortal<void*>(); }
void __cudaRegisterFatBinaryEnd() {}
void __cudaUnregisterFatBinary() {}
void __cudaRegisterFunction() {}
void __cudaRegisterVar() {}

// Every `kernel<<<...>>>` begins with this call. The exception reaches Python, whose traceback shows the operator.
void __cudaPushCallConfiguration() {
    throw std::runtime_error("this operator launches machine code; add it to COMPOSITE in the emulation's plugin.py");
}

cudaError_t cudaPeekAtLastError() { return cudaSuccess; }

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
    return cudaEventRecord(event, stream);
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
    *least = 0;
    *greatest = -1;
    return cudaSuccess;
}

#if CUDART_VERSION >= 13000
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long*,
                                     cudaGraph_t*, const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
    return cudaStreamIsCapturing(stream, status);
}
#endif

size_t cudnnGetVersion() { return 92400; }

// Expandable segments. UCX must still find these calls unsupported, hence the prefix.
int torch_cuMemCreate(uint64_t* handle) { return *handle = 1, 0; }
int torch_cuMemMap() { return 0; }
int torch_cuMemSetAccess() { return 0; }
int torch_cuMemUnmap() { return 0; }
int torch_cuMemRelease() { return 0; }
int torch_cuMemAddressFree() { return 0; }

// PyTorch looks up many functions of the driver at once, and calls few of them.
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
    static void* driver = dlopen("libcuda.so.1", RTLD_NOW);
    *function = dlsym(driver, (std::string("torch_") + name).c_str());
    if (!*function) cuGetProcAddress(name, function, CUDA_VERSION, 0, nullptr);
    if (!*function) *function = dlsym(driver, "emulation_not_supported");
    if (result) *result = cudaDriverEntryPointSuccess;
    return cudaSuccess;
}
}
