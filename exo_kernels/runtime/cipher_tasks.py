"""AES-256-GCM as thread pool tasks, through the OpenSSL that Python is linked to.

The weights evict the interpreter from the caches between all-reduces, so returning to it costs more than the cipher.
"""

import ctypes
import errno
import importlib
from functools import cache

from exo_kernels.codegen.jit import Array, TaskFunction, buffer_address, compile_task
from exo_kernels.runtime.thread_pool import build_tasks

_EVP_CTRL_GCM_GET_TAG, _EVP_CTRL_GCM_SET_TAG = 0x10, 0x11
_TASK_FUNCTIONS = ("EVP_CipherInit_ex", "EVP_CipherUpdate", "EVP_CipherFinal_ex", "EVP_CIPHER_CTX_ctrl")
_TASK_ARGS = ("status", "context", "nonce", "source", "target", "size", *_TASK_FUNCTIONS)
_ARG_TYPES_IR = ", ".join("i64" if name == "size" else "ptr" for name in _TASK_ARGS)
_UNPACK_ARGS_IR = "\n  ".join(f"%{name} = extractvalue %Args %args, {index}" for index, name in enumerate(_TASK_ARGS))


@cache
def load_openssl() -> ctypes.CDLL | None:
    """Return OpenSSL, or None if this Python does not export it."""
    try:
        library = ctypes.CDLL(getattr(importlib.import_module("_ssl"), "__file__", None))
        library.EVP_CIPHER_CTX_new.restype = library.EVP_aes_256_gcm.restype = ctypes.c_void_p
    except OSError, AttributeError:
        return None
    return library if all(hasattr(library, name) for name in _TASK_FUNCTIONS) else None


def _generate_final_calls(*, encrypts: bool, tag_bytes: int) -> str:
    """Return the LLVM IR that finalizes a message, and gets its authentication tag or sets the tag to verify."""
    tag_command = _EVP_CTRL_GCM_GET_TAG if encrypts else _EVP_CTRL_GCM_SET_TAG
    tag_call = f"%tag_ok = call i32 %EVP_CIPHER_CTX_ctrl(ptr %context, i32 {tag_command}, i32 {tag_bytes}, ptr %tag)"
    final_call = "%final_ok = call i32 %EVP_CipherFinal_ex(ptr %context, ptr %scratch, ptr %written)"
    # Encryption gets the tag after finalizing. Decryption sets the tag first, because finalizing verifies the tag.
    return "\n  ".join([final_call, tag_call] if encrypts else [tag_call, final_call])


@cache
def _compile_cipher_task(*, encrypts: bool, tag_bytes: int) -> TaskFunction:
    """Compile a task that encrypts or decrypts a message, and advances the nonce.

    `_UNPACK_ARGS_IR` defines the task's arguments: %status (the address of an error code), OpenSSL's cipher %context,
    the %nonce, the %source, the %target, the plaintext's %size, and a pointer to each %EVP_ function of OpenSSL.
    """
    ciphertext = "%target" if encrypts else "%source"  # The authentication tag is stored right after the ciphertext.
    return compile_task(f"""
%Args = type {{{_ARG_TYPES_IR}}}
define void @task(ptr %args_ptr, ptr %scratch) {{
  %written = alloca i32
  %args = load %Args, ptr %args_ptr
  {_UNPACK_ARGS_IR}
  %length = trunc i64 %size to i32
  %tag = getelementptr i8, ptr {ciphertext}, i64 %size
  ; Set only the nonce. The nulls keep the context's cipher, engine and key, and -1 keeps its direction.
  %init_ok = call i32 %EVP_CipherInit_ex(ptr %context, ptr null, ptr null, ptr null, ptr %nonce, i32 -1)
  atomicrmw add ptr %nonce, i64 1 monotonic
  %update_ok = call i32 %EVP_CipherUpdate(ptr %context, ptr %target, ptr %written, ptr %source, i32 %length)
  ; These two calls define %final_ok and %tag_ok. Each OpenSSL function returns 1 on success.
  {_generate_final_calls(encrypts=encrypts, tag_bytes=tag_bytes)}
  %started = and i32 %init_ok, %update_ok
  %finished = and i32 %final_ok, %tag_ok
  %all = and i32 %started, %finished
  %is_ok = icmp eq i32 %all, 1
  br i1 %is_ok, label %end, label %fail
fail:
  ; Store the error code, unless an earlier task has already stored one.
  cmpxchg ptr %status, i64 0, i64 {errno.EBADMSG} monotonic monotonic
  br label %end
end:
  ret void
}}
""")


class NativeCipher:
    """Encrypts (`seals`) or decrypts messages, and advances `nonce` in place. Its context is never freed."""

    def __init__(self, library: ctypes.CDLL, key: bytes, nonce: Array, *, seals: bool, tag_bytes: int) -> None:
        self.tag_bytes = tag_bytes
        self._nonce = nonce
        self._task = _compile_cipher_task(encrypts=seals, tag_bytes=tag_bytes)
        self._context = library.EVP_CIPHER_CTX_new()
        self._functions = [ctypes.cast(library[name], ctypes.c_void_p).value or 0 for name in _TASK_FUNCTIONS]
        context = ctypes.c_void_p(self._context)
        algorithm = ctypes.c_void_p(library.EVP_aes_256_gcm())
        engine = first_nonce = None  # Use OpenSSL's default engine. Each task sets its own nonce.
        if not self._context or library.EVP_CipherInit_ex(context, algorithm, engine, key, first_nonce, seals) != 1:
            raise OSError("OpenSSL cannot set up AES-256-GCM")

    def plan(self, status: Array, source: Array, target: Array, size_bytes: int) -> Array:
        """Return the task for a plaintext of `size_bytes`. A failure stores an errno in `status`, unless it has one."""
        addresses = map(buffer_address, (self._nonce, source, target))
        return build_tasks(self._task, buffer_address(status), self._context, *addresses, size_bytes, *self._functions)
