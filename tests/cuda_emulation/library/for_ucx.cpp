// The calls of the driver API and of NVML that only UCX's CUDA transports make. It can do without most of them.
#include <cstring>

#include "emulation.h"

extern "C" {

CUresult cuDeviceTotalMem(size_t* nbytes, CUdevice) {
    size_t available;
    return CUresult(cudaMemGetInfo(&available, nbytes));
}

// The UUID follows the physical GPU, whatever CUDA_VISIBLE_DEVICES says.
CUresult cuDeviceGetUuid_v2(CUuuid* uuid, CUdevice gpu) {
    *uuid = {};
    return cuDeviceGetPCIBusId(uuid->bytes, sizeof uuid->bytes, gpu);
}

#if CUDA_VERSION < 13000
CUresult cuDeviceGetUuid(CUuuid* uuid, CUdevice gpu) { return cuDeviceGetUuid_v2(uuid, gpu); }
#endif

CUresult cuDeviceGetName(char* name, int length, CUdevice) {
    strncpy(name, "emulated", length);
    return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRelease(CUdevice) { return CUDA_SUCCESS; }

CUresult cuCtxGetId(CUcontext context, unsigned long long* id) {
    *id = reinterpret_cast<uintptr_t>(context);
    return CUDA_SUCCESS;
}

CUresult cuMemcpyDtoDAsync(CUdeviceptr target, CUdeviceptr source, size_t size, CUstream stream) {
    return cuMemcpyAsync(target, source, size, stream);
}

CUresult cuMemcpyHtoD(CUdeviceptr target, const void* source, size_t size) {
    REQUIRE_CONTEXT;
    return CUresult(emulation::copy_on_default_stream(reinterpret_cast<void*>(target), source, size, "mpi_"));
}

int emulation_not_supported() { return CUDA_ERROR_NOT_SUPPORTED; }

// Each is a function of its own, because UCX hooks some of them.
#define NOT_SUPPORTED(name)                   \
    CUresult unsupported_##name() asm(#name); \
    HOOKABLE(unsupported_##name(), CUDA_ERROR_NOT_SUPPORTED)
NOT_SUPPORTED(cuMemAddressFree)
NOT_SUPPORTED(cuMemAddressReserve)
NOT_SUPPORTED(cuMemCreate)
NOT_SUPPORTED(cuMemExportToShareableHandle)
NOT_SUPPORTED(cuMemGetAllocationGranularity)
NOT_SUPPORTED(cuMemImportFromShareableHandle)
NOT_SUPPORTED(cuMemMap)
NOT_SUPPORTED(cuMemPoolDestroy)
NOT_SUPPORTED(cuMemPoolExportPointer)
NOT_SUPPORTED(cuMemPoolExportToShareableHandle)
NOT_SUPPORTED(cuMemPoolImportFromShareableHandle)
NOT_SUPPORTED(cuMemPoolImportPointer)
NOT_SUPPORTED(cuMemPoolSetAccess)
NOT_SUPPORTED(cuMemRangeGetAttribute)
NOT_SUPPORTED(cuMemSetAccess)
NOT_SUPPORTED(cuMemUnmap)
NOT_SUPPORTED(cuStreamAddCallback)

const char* nvmlErrorString(int) { return "NVML is not emulated"; }
}
