"""Build IDs, and the detection of a package that changes on disk."""

import os
import shutil

from exo_cli.engine.system.software.build import SOURCE_FOLDERS, Package


def write_package(root):
    (root / "sub" / "__pycache__").mkdir(parents=True)
    (root / "__init__.py").write_text("version = 1\n")
    (root / "sub" / "a.py").write_text("x = 1\n")
    return root


def test_build_depends_only_on_the_source(tmp_path):
    package = Package(write_package(tmp_path / "one"))
    shutil.rmtree(tmp_path / "one")
    (write_package(tmp_path / "one") / "sub" / "__pycache__" / "a.pyc").write_bytes(b"compiled")
    assert package.describe_change() is None
    assert package.build == Package(write_package(tmp_path / "two")).build is not None


def test_upgrade_that_keeps_the_version_size_and_mtime_is_a_change(tmp_path):
    package, module = Package(write_package(tmp_path)), tmp_path / "sub" / "a.py"
    (replacement := tmp_path / "new").write_text("x = 2\n")
    os.utime(replacement, ns=(module.stat().st_atime_ns, module.stat().st_mtime_ns))
    replacement.replace(module)
    installed = Package(tmp_path).build
    assert package.describe_change() == f"the node runs build {package.build}, but build {installed} is installed"


def test_removed_package_is_a_change(tmp_path):
    package = Package(write_package(tmp_path / "package"))
    shutil.rmtree(tmp_path / "package")
    assert package.describe_change().endswith("the package was removed")


def test_changed_or_removed_kernels_are_a_change(tmp_path):
    folders = [write_package(tmp_path / folder.name) for folder in SOURCE_FOLDERS]
    package = Package(*folders)
    (tmp_path / "exo_kernels" / "sub" / "a.py").write_text("x = 22\n")
    assert package.describe_change().endswith("is installed")
    shutil.rmtree(tmp_path / "exo_kernels")
    assert package.describe_change().endswith("the package was removed")
