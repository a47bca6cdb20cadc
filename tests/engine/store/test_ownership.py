"""exo deletes and replaces only the model files that it wrote."""

import pytest

from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.store.models import ModelStore


def test_folder_that_is_no_model_is_not_removed(tmp_path):
    photo = tmp_path / "disk/photos/cat.jpg"
    photo.parent.mkdir(parents=True)
    photo.write_bytes(b"cat")
    store = ModelStore(tmp_path / "models", {"HOME": str(tmp_path), "EXO_MODELS_DIRS": str(tmp_path / "disk")})
    with pytest.raises(NotFoundError):
        store.remove("photos")
    assert list(photo.parent.iterdir()) == [photo]
