"""What `make dist` builds, and the last commit, install outside the clone and run the tutorial."""

import contextlib
import os
import subprocess
import sys
import zipfile

import pytest

from libevrpc import __version__
from unit_test.support.manual import ROOT, TUTORIAL, Reader

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.spread, pytest.mark.timeout(600)]

ABI = f"cp3{sys.version_info.minor}{sys.abiflags}"
WHEEL = f"libevrpc-{__version__}-cp3*-{ABI}-*manylinux_2_17_*.whl"
PURE_WHEEL = f"libevrpc-{__version__}-py3-none-any.whl"
SDIST = f"libevrpc-{__version__}.tar.gz"


def built(pattern):
    found = list((ROOT / "dist").glob(pattern))
    assert len(found) == 1, f"`make test-dist` builds dist/{pattern}"
    return found[0]


@pytest.mark.parametrize(
    ("source", "compiler", "plane"),
    [
        pytest.param(WHEEL, "false", "C", id="wheel without a compiler"),
        pytest.param(PURE_WHEEL, "false", "Python...", id="pure wheel"),
        pytest.param(SDIST, "cc", "C", id="sdist"),
        pytest.param(SDIST, "false", "Python...", id="sdist without a compiler"),
        pytest.param(f"git+{ROOT.as_uri()}", "cc", "C", id="git"),
    ],
)
def test_an_install_runs_the_cluster_of_the_tutorial(source, compiler, plane, tmp_path):
    python = tmp_path / "venv/bin/python"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    install = [sys.executable, "-m", "pip", "--python", python, "install", "--no-compile"]
    install.append(source if "://" in source else built(source))
    # A shared cache would give this install the wheel that another compiler has built.
    own = {"CC": compiler, "PIP_CACHE_DIR": str(tmp_path / "cache")}
    subprocess.run(install, cwd=tmp_path, env=os.environ | own, check=True)
    with contextlib.closing(Reader(tmp_path, python)) as reader:
        reader.run("python -c 'import libevrpc; print(libevrpc.__file__)'", f"{tmp_path}/venv/...")
        reader.run("libevrpc --version", f"libevrpc {__version__}\ndata plane: {plane}")
        reader.run("python -c 'import httptools, rich; print(1)'", "1")  # These need no extra.
        for page in TUTORIAL[:2]:  # the third page needs an extra
            reader.follow((ROOT / page).read_text())


def test_the_wheel_has_every_file_of_the_packages_and_no_path_of_this_machine():
    listed = subprocess.check_output(["git", "ls-files", "libevrpc", "center"], cwd=ROOT, text=True)
    with zipfile.ZipFile(built(WHEEL)) as wheel:
        names = {x for x in wheel.namelist() if ".dist-info/" not in x and not x.endswith("/")}
        (extension,) = (name for name in names if name.endswith(".so"))
        assert f"{sys.base_prefix}/lib".encode() not in wheel.read(extension)
    assert names - {extension} == {x for x in listed.split() if not x.endswith((".c", ".h", ".md"))}


def test_the_description_has_no_link_into_the_clone():
    with zipfile.ZipFile(built(WHEEL)) as wheel:
        text = wheel.read(f"libevrpc-{__version__}.dist-info/METADATA").decode()
    assert "The installation guide lists" in text
    assert "](docs/" not in text
