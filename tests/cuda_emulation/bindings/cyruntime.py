"""Redirect the runtime calls of `cuda-bindings` to the emulation. `build.py` installs this over the module `cyruntime`.

Cython modules import C functions from the capsules in `__pyx_capi__`. The real module provides their signatures.
"""

import ctypes
import sysconfig
from importlib.util import module_from_spec, spec_from_file_location

_spec = spec_from_file_location(__name__, __path__[0] + sysconfig.get_config_var("EXT_SUFFIX"))  # noqa: F821
_real = module_from_spec(_spec)
_spec.loader.exec_module(_real)
_driver = ctypes.CDLL("libcuda.so.1")
_signature = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object)(("PyCapsule_GetName", ctypes.pythonapi))
_capsule = ctypes.PYFUNCTYPE(ctypes.py_object, *[ctypes.c_void_p] * 3)(("PyCapsule_New", ctypes.pythonapi))

__pyx_capi__ = {
    name: _capsule(ctypes.c_void_p.in_dll(_driver, f"address_of_{name}"), _signature(capsule), None)
    if name.startswith("cuda")
    else capsule
    for name, capsule in _real.__pyx_capi__.items()
}
