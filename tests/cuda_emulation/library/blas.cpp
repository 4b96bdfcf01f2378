// The matrix products of cuBLAS that CuPy calls. Matrices are in column-major order.
#include <library_types.h>

#include <vector>

#include "emulation.h"

using namespace emulation;

constexpr int SUCCESS = 0, NOT_SUPPORTED = 15;  // cublasStatus_t

struct Handle {
    cudaStream_t stream = nullptr;
};

// A batch of matrices, possibly transposed.
struct Operand {
    const void* address;
    long leading, stride;
    bool is_transposed = false;

    template <typename T> T& at(long matrix, long row, long column) const {
        return on_host<T>(address)[matrix * stride + (is_transposed ? row * leading + column : column * leading + row)];
    }
};

struct Product {
    int rows, columns, depth, matrices;
    Operand a, b, c;

    // Enqueues c = alpha * a * b + beta * c for elements of type T, accumulating in the type of alpha and beta.
    template <typename T, typename Sum> int start(Handle* handle, const void* alpha, const void* beta) const {
        Lock lock;
        enqueue(handle->stream, [product = *this, alpha = *static_cast<const Sum*>(alpha),
                                 beta = *static_cast<const Sum*>(beta)] { product.run<T>(alpha, beta); });
        return SUCCESS;
    }

    template <typename T, typename Sum> void run(Sum alpha, Sum beta) const {
        for (long matrix = 0; matrix < matrices; matrix++) {
            for (long j = 0; j < columns; j++) {
                std::vector<Sum> sums(rows);
                for (long k = 0; k < depth; k++) {
                    const Sum factor = b.at<T>(matrix, k, j);
                    for (long i = 0; i < rows; i++) sums[i] += Sum(a.at<T>(matrix, i, k)) * factor;
                }
                for (long i = 0; i < rows; i++) {
                    T& result = c.at<T>(matrix, i, j);
                    result = alpha * sums[i] + (beta ? beta * Sum(result) : 0);
                }
            }
        }
    }
};

// Enqueues one product for each entry of three arrays of addresses, which are in device memory themselves.
template <typename T> int start_each(Handle* handle, Product all, T alpha, T beta) {
    Lock lock;
    enqueue(handle->stream, [=] {
        for (int matrix = 0; matrix < all.matrices; matrix++) {
            Product one = all;
            one.matrices = 1;
            for (Operand* each : {&one.a, &one.b, &one.c}) each->address = on_host<void*>(each->address)[matrix];
            one.run<T>(alpha, beta);
        }
    });
    return SUCCESS;
}

extern "C" {

int cublasCreate_v2(Handle** handle) {
    *handle = new Handle;
    return SUCCESS;
}

int cublasDestroy_v2(Handle* handle) {
    delete handle;
    return SUCCESS;
}

int cublasSetStream_v2(Handle* handle, cudaStream_t stream) {
    handle->stream = stream;
    return SUCCESS;
}

int cublasGetVersion_v2(Handle*, int* version) {
    *version = 130000;
    return SUCCESS;
}

int cublasGetMathMode(Handle*, int* mode) {
    *mode = 0;
    return SUCCESS;
}

int cublasSetMathMode(Handle*, int) { return SUCCESS; }

int cublasGemmStridedBatchedEx(Handle* handle, int transpose_a, int transpose_b, int m, int n, int k, const void* alpha,
                               const void* a, cudaDataType type, int lda, long stride_a, const void* b, cudaDataType,
                               int ldb, long stride_b, const void* beta, void* c, cudaDataType type_c, int ldc,
                               long stride_c, int matrices, int, int) {
    const Operand left{a, lda, stride_a, transpose_a != 0}, right{b, ldb, stride_b, transpose_b != 0};
    const Product product{m, n, k, matrices, left, right, {c, ldc, stride_c}};
    if (type != type_c) return NOT_SUPPORTED;
    if (type == CUDA_R_64F) return product.start<double, double>(handle, alpha, beta);
    if (type == CUDA_R_32F) return product.start<float, float>(handle, alpha, beta);
    if (type == CUDA_R_16F) return product.start<_Float16, float>(handle, alpha, beta);
    return NOT_SUPPORTED;
}

int cublasGemmEx(Handle* handle, int transpose_a, int transpose_b, int m, int n, int k, const void* alpha,
                 const void* a, cudaDataType type, int lda, const void* b, cudaDataType type_b, int ldb,
                 const void* beta, void* c, cudaDataType type_c, int ldc, int compute, int algorithm) {
    return cublasGemmStridedBatchedEx(handle, transpose_a, transpose_b, m, n, k, alpha, a, type, lda, 0, b, type_b, ldb,
                                      0, beta, c, type_c, ldc, 0, 1, compute, algorithm);
}

int cublasSgemmBatched(Handle* handle, int transpose_a, int transpose_b, int m, int n, int k, const float* alpha,
                       const void* a, int lda, const void* b, int ldb, const float* beta, void* c, int ldc,
                       int matrices) {
    const Operand left{a, lda, 0, transpose_a != 0}, right{b, ldb, 0, transpose_b != 0};
    return start_each(handle, {m, n, k, matrices, left, right, {c, ldc, 0}}, *alpha, *beta);
}

int cublasDgemmBatched(Handle* handle, int transpose_a, int transpose_b, int m, int n, int k, const double* alpha,
                       const void* a, int lda, const void* b, int ldb, const double* beta, void* c, int ldc,
                       int matrices) {
    const Operand left{a, lda, 0, transpose_a != 0}, right{b, ldb, 0, transpose_b != 0};
    return start_each(handle, {m, n, k, matrices, left, right, {c, ldc, 0}}, *alpha, *beta);
}
}
