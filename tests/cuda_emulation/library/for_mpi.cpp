// The calls of the driver API that only a CUDA-aware Open MPI 5 makes. Most map to the runtime API.
#include <cstring>

#include "emulation.h"

using namespace emulation;

namespace {

void *pointer(CUdeviceptr address) { return reinterpret_cast<void *>(address); }
CUcontext context_of(int gpu) { return reinterpret_cast<CUcontext>(gpu + 1L); }

} // namespace

extern "C" {

// --- contexts and devices ---

CUresult cuCtxGetDevice(CUdevice *gpu) {
    *gpu = current_device();
    return has_context() ? CUDA_SUCCESS : CUDA_ERROR_INVALID_CONTEXT;
}

thread_local CUcontext below; // Open MPI pushes only one

CUresult cuCtxPushCurrent(CUcontext context) {
    cuCtxGetCurrent(&below);
    return cuCtxSetCurrent(context);
}

CUresult cuCtxPopCurrent(CUcontext *context) {
    if (context)
        cuCtxGetCurrent(context);
    return cuCtxSetCurrent(below);
}

CUresult cuDeviceGetAttribute(int *value, CUdevice_attribute attribute, CUdevice gpu) {
    *value = 0; // for the features that the emulation lacks
    cudaDeviceGetAttribute(value, cudaDeviceAttr(attribute), gpu);
    return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice gpu, unsigned *flags, int *active) {
    Lock lock;
    *flags = 0;
    *active = counter("contexts") >> gpu & 1;
    return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext *context, CUdevice gpu) {
    *context = context_of(gpu);
    return CUDA_SUCCESS;
}

// --- streams and events ---

CUresult cuStreamCreateWithPriority(CUstream *stream, unsigned flags, int) { return cuStreamCreate(stream, flags); }

CUresult cuStreamCreate(CUstream *stream, unsigned flags) {
    REQUIRE_CONTEXT;
    return CUresult(cudaStreamCreateWithPriority(stream, flags, 0));
}
CUresult cuStreamDestroy(CUstream stream) { return CUresult(cudaStreamDestroy(stream)); }
CUresult cuStreamSynchronize(CUstream stream) {
    REQUIRE_CONTEXT;
    return CUresult(cudaStreamSynchronize(stream));
}
CUresult cuEventCreate(CUevent *event, unsigned flags) {
    REQUIRE_CONTEXT;
    return CUresult(cudaEventCreateWithFlags(event, flags));
}
CUresult cuEventDestroy(CUevent event) { return CUresult(cudaEventDestroy(event)); }

// Open MPI sends such a handle, but never opens it.
CUresult cuIpcGetEventHandle(CUipcEventHandle *handle, CUevent) {
    *handle = {};
    return CUDA_SUCCESS;
}

// --- memory ---

CUresult cuMemHostRegister(void *, size_t, unsigned) { return CUDA_SUCCESS; }
CUresult cuMemHostUnregister(void *) { return CUDA_SUCCESS; }
CUresult cuPointerSetAttribute(const void *, CUpointer_attribute, CUdeviceptr) { return CUDA_SUCCESS; }
CUresult cuIpcCloseMemHandle(CUdeviceptr address) { return CUresult(cudaIpcCloseMemHandle(pointer(address))); }

CUresult cuIpcGetMemHandle(CUipcMemHandle *handle, CUdeviceptr address) {
    REQUIRE_CONTEXT;
    return CUresult(cudaIpcGetMemHandle(reinterpret_cast<cudaIpcMemHandle_t *>(handle), pointer(address)));
}

CUresult cuIpcOpenMemHandle(CUdeviceptr *address, CUipcMemHandle handle, unsigned flags) {
    REQUIRE_CONTEXT;
    cudaIpcMemHandle_t same;
    memcpy(&same, &handle, sizeof same);
    return CUresult(cudaIpcOpenMemHandle(reinterpret_cast<void **>(address), same, flags));
}

CUresult cuPointerGetAttributes(unsigned n, CUpointer_attribute *attributes, void **values, CUdeviceptr address) {
    cudaPointerAttributes found;
    cudaPointerGetAttributes(&found, pointer(address));
    const bool is_managed = found.type == cudaMemoryTypeManaged, is_pinned = found.type == cudaMemoryTypeHost;
    const int type = !found.type ? 0 : is_pinned ? CU_MEMORYTYPE_HOST : CU_MEMORYTYPE_DEVICE;
    for (unsigned i = 0; i < n; i++) {
        auto *word = static_cast<int *>(values[i]);
        switch (attributes[i]) {
        case CU_POINTER_ATTRIBUTE_MEMORY_TYPE: *word = type; break;
        case CU_POINTER_ATTRIBUTE_IS_MANAGED: *word = is_managed; break;
        case CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL: *word = found.device; break;
        case CU_POINTER_ATTRIBUTE_CONTEXT:
            *static_cast<CUcontext *>(values[i]) = type ? context_of(found.device) : nullptr;
            break;
        default: cuPointerGetAttribute(values[i], attributes[i], address);
        }
    }
    return CUDA_SUCCESS;
}

// The emulation has no virtual memory management, so no address belongs to it.
CUresult cuMemGetAccess(unsigned long long *, const CUmemLocation *, CUdeviceptr) { return CUDA_ERROR_INVALID_VALUE; }
CUresult cuMemGetAllocationPropertiesFromHandle(CUmemAllocationProp *, CUmemGenericAllocationHandle) {
    return CUDA_ERROR_INVALID_VALUE;
}
CUresult cuMemPoolGetAccess(CUmemAccess_flags *, CUmemoryPool, CUmemLocation *) { return CUDA_ERROR_INVALID_VALUE; }
CUresult cuMemRelease(CUmemGenericAllocationHandle) { return CUDA_ERROR_INVALID_VALUE; }
CUresult cuMemRetainAllocationHandle(CUmemGenericAllocationHandle *, void *) { return CUDA_ERROR_INVALID_VALUE; }
}
