"""Write GGUF files with llama.cpp's `gguf` package, which shares no code with our reader."""

from contextlib import contextmanager


@contextmanager
def create_gguf(path, architecture, **split_options):
    """Yield a `GGUFWriter`, and write the file when the block ends."""
    import gguf

    writer = gguf.GGUFWriter(path, architecture, **split_options)
    yield writer
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def add_metadata(writer, key, value):
    """Add a value other than None to a `GGUFWriter`. A NumPy array is written as unsigned 64-bit integers."""
    import numpy as np
    from gguf import GGUFValueType

    if type(value) is int and value >= 0:  # llama.cpp rejects signed counts.
        writer.add_uint32(key, value)
    elif isinstance(value, np.ndarray):
        writer.add_key_value(key, value.tolist(), GGUFValueType.ARRAY, GGUFValueType.UINT64)
    elif value is not None:
        writer.add_key_value(key, value, GGUFValueType.get_type(value))


def write_gguf(path, architecture, metadata, tensors, **split_options):
    """Write a file. A tensor is an array, or a pair of an array and its GGML type. Metadata that is None is omitted."""
    import numpy as np

    with create_gguf(path, architecture, **split_options) as writer:
        for key, value in metadata.items():
            add_metadata(writer, key, value)
        for name, tensor in tensors.items():
            data, kind = tensor if isinstance(tensor, tuple) else (tensor, None)
            writer.add_tensor(name, np.asarray(data), raw_dtype=kind)
    return path
