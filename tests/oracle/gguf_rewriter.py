"""Copy a GGUF file with other tensors or metadata."""

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Type


def rewrite(source, target, convert_tensor=lambda _, values: {_: (values, Type.F32)}, changes=()):
    """Copy a float32 file. `convert_tensor` returns the tensors that replace one, and None in `changes` drops a key."""
    reader = gguf.GGUFReader(source)
    fields = {key: field for key, field in reader.fields.items() if not key.startswith("GGUF.")}
    writer, changes = gguf.GGUFWriter(target, fields.pop("general.architecture").contents()), dict(changes)
    for key, field in fields.items():
        if (value := changes.pop(key, field.contents())) is not None:
            writer.add_key_value(key, value, *field.types)
    for key, value in changes.items():
        if value is not None:
            writer.add_key_value(key, value, gguf.GGUFValueType.get_type(value))
    for tensor in reader.tensors:
        for name, (data, kind) in convert_tensor(tensor.name, np.array(tensor.data)).items():
            writer.add_tensor(name, data, raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return target
