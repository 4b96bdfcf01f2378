"""Host memory for the doctor's probe of CUDA-awareness, in place of `aware.DEVICE`."""

HOST = """
import numpy
def make(n): return numpy.full(n, 7, numpy.uint8)
def empty(n): return numpy.zeros(n, numpy.uint8)
def ready(): pass
def right(x): return bool((x == 7).all())
put = get = numpy.array
"""
